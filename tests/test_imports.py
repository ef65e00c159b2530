"""Imports go one way, which docs/code.md says; those inside of functions, too."""

import ast
import functools
import graphlib
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[1]
FILES = {
    ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): file
    for top in ("ccl_jax", "experiments")
    for file in ROOT.glob(f"{top}/**/*.py")
}
# By which programs and the command line come in, to everything.
DOORS = {"ccl_jax", "ccl_jax.__main__"}


def imports(node: ast.AST) -> Iterator[str]:
    """The modules of ours that are imported, including those for type annotations."""
    if isinstance(node, ast.Import):
        yield from (each.name for each in node.names if each.name in FILES)
    elif isinstance(node, ast.ImportFrom):
        assert node.level == 0
        found = {f"{node.module}.{each.name}" for each in node.names}
        yield from found & FILES.keys() or {node.module} & FILES.keys()
    for child in ast.iter_child_nodes(node):
        yield from imports(child)


@functools.cache
def imports_of(module: str) -> set[str]:
    return set(imports(ast.parse(FILES[module].read_text())))


def room(module: str) -> str:
    top, *folders = FILES[module].relative_to(ROOT).parts[:-1]
    return top if top == "experiments" else folders[0] if folders else "files"


def test_they_go_the_way_that_the_docs_say():
    page = (ROOT / "docs/code.md").read_text()
    said = re.search(r"Imports go one way: (.*?`_core`)", page, re.DOTALL)[1]
    rows = [re.findall(r"`(\w+)`", row) or ["files"] for row in said.split("→")]
    depth = {room: number for number, row in enumerate(rows) for room in row}
    inside = FILES.keys() - DOORS
    assert {room(module) for module in inside} == depth.keys()
    across = [(a, b) for a in inside for b in imports_of(a) if room(a) != room(b)]
    assert [(a, b) for a, b in across if depth[room(a)] >= depth[room(b)]] == []


def test_each_layer_of_sites_imports_only_the_layers_below_it():
    def imported_by(layer):
        prefix = f"ccl_jax.sites.{layer}"
        found = set().union(*(imports_of(module) for module in FILES if module.startswith(prefix)))
        return {
            module.removeprefix("ccl_jax.") for module in found if not module.startswith(prefix)
        }

    assert imported_by("_transport") == {"_core.limits"}
    allowed = ("runs.checkpoints", "runs.storage", "data.site_batches")
    higher = {x for x in imported_by("driver") if x.startswith(("sites", "runs", "data"))}
    assert higher and all(x.startswith(("sites._transport", *allowed)) for x in higher), higher
    assert not [x for x in imported_by("arrays") if x.startswith(("sites.images", "runs.config"))]
    assert not [x for x in imported_by("images") if x.startswith("sites.arrays")]


def test_the_trainer_imports_no_adapter_and_never_asks_for_the_kind_of_data():
    entries = ["trainer", "fitting", "loading", "preparation.building"]
    reached = {f"ccl_jax.runs.{name}" for name in entries}
    while new := set().union(*map(imports_of, reached)) - reached:
        reached |= new
    assert [module for module in reached if ".adapters" in module] == []
    names = (
        "trainer|fitting|loading|loaded_run|results|personal|problem|preparation|fine_tuning.pin"
    )
    trainer = [module for module in FILES if re.match(rf"ccl_jax\.runs\.({names})", module)]
    asks = re.compile(r"\.task\b|isinstance\([\w.]*(problem|dataset)")
    assert len(trainer) > 20
    assert [module for module in trainer if asks.search(FILES[module].read_text())] == []


def test_private_modules_stay_inside_their_package():
    def is_visible(module, importer):
        package, separator, _ = module.replace("._core", ".core").rpartition("._")
        return not separator or f"{importer}.".replace("._core", ".core").startswith(f"{package}.")

    importers = FILES.keys() - DOORS
    assert [(a, b) for a in importers for b in imports_of(a) if not is_visible(b, a)] == []


def test_the_trainer_datasets_and_sites_load_on_first_use():
    program = """
import sys, ccl_jax
late = ["runs", "sites", "data.sets", "data.datasets"]
assert not [name for name in late if f"ccl_jax.{name}" in sys.modules]
assert "cifar10" in ccl_jax.data.datasets.REGISTRY and ccl_jax.tasks.heart
assert "grpc" not in sys.modules and "train_at_site" in dir(ccl_jax)
import ccl_jax.sites.driver.call, ccl_jax.sites.driver.meeting
assert not {"ccl_jax.runs.trainer", "ccl_jax.runs.config"} & set(sys.modules)
from ccl_jax import *
"""
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)


def test_an_image_run_loads_no_code_of_sites_tasks_or_folders(tmp_path):
    program = f"""
import sys
from ccl_jax.runs import Config, sweep
from experiments import cifar10, cli
flags = ["--dataset=digits", "--agents=2", "--epochs=1", "--devices=1", "--nofigures"]
assert cli.run_main(sweep.main, Config(), None, ["", *flags, "--workdir={tmp_path}/run"]) == 0
unused = ("sites", "tasks.t", "tasks._definition", "data.sets.folders.", "algorithms._built_in")
assert not [x for x in sys.modules if x.removeprefix("ccl_jax.").startswith(unused)], list(sys.modules)
"""
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)


def test_the_page_lists_every_package():
    listed = set(re.findall(r"`([\w/]+)/`", (ROOT / "docs/code.md").read_text()))
    package = ROOT / "ccl_jax"
    found = {str(file.parent.relative_to(package)) for file in package.glob("*/**/__init__.py")}
    assert listed - {"ccl_jax", "experiments", "experiments/_support", "tests"} == found


def test_no_import_is_hidden_in_a_string():
    hiding = {module for module, file in FILES.items() if "import_module(" in file.read_text()}
    assert {module for module in hiding if module.startswith("ccl_jax")} == {"ccl_jax._core.lazy"}


def test_none_goes_in_a_circle():
    graphlib.TopologicalSorter({module: imports_of(module) for module in FILES}).prepare()


def test_only_one_module_compares_format_numbers():
    of_format = re.compile(r"formats\.(of\(|FORMAT)|(\.format|'format'(, \d+)?[])]) [<>=!]+ \d")
    comparisons = [
        f"{module}: {ast.unparse(node)}"
        for module, file in FILES.items()
        if module != "ccl_jax.runs.storage.formats"
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Compare) and of_format.search(ast.unparse(node))
    ]
    assert comparisons == []
