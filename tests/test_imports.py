"""Imports go one way, which docs/code.md says; those inside of functions, too."""

import ast
import functools
import graphlib
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.support import small_files

ROOT = Path(__file__).parents[1]
FILES = {
    ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): file
    for top in ("ccl_jax", "experiments")
    for file in ROOT.glob(f"{top}/**/*.py")
}
# By which programs and the command line come in, to everything.
DOORS = {"ccl_jax", "ccl_jax.__main__"}
# The code of sites, tables, texts and folders, and that of the other algorithms.
BESIDE_THE_CORE = re.compile(
    r"sites|.*\.site_|tasks\.(?!_names)|runs\.adapters\.tasks\.|.*\.(tables|spreadsheets)$"
    r"|data\.sets\.folders|algorithms\._built_in"
)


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


def loaded_by(program: str) -> dict[str, int]:
    """Runs a program in a new process, and returns the lines of the package's modules that it loads."""
    report = "\nimport json, sys\nprint(json.dumps(list(sys.modules)))"
    command = [sys.executable, "-c", program + report]
    output = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout
    modules = [x for x in json.loads(output.splitlines()[-1]) if x.partition(".")[0] == "ccl_jax"]
    return {x.removeprefix("ccl_jax."): len(FILES[x].read_text().splitlines()) for x in modules}


def test_the_program_of_the_readme_loads_only_the_core():
    program = re.search(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)[1]
    lines = loaded_by(program)
    assert "training.step" in lines
    assert [
        x for x in lines if BESIDE_THE_CORE.match(x) or x.startswith(("runs", "data.sets"))
    ] == []
    assert sum(lines.values()) <= 20_000, lines


def test_a_cifar10_run_loads_only_the_core_and_the_trainer(tmp_path):
    small_files.cifar10(tmp_path, a_batch=32)
    flags = ["--preset=ring16/0.01", "--model=resnet8", "--agents=4", "--epochs=1", "--devices=1"]
    flags += [f"--data_dir={tmp_path}", f"--workdir={tmp_path}/run"]
    lines = loaded_by(f"""
import contextlib, runpy, sys
sys.argv[1:] = {flags}
with contextlib.suppress(SystemExit):
    runpy.run_module("experiments.cifar10", run_name="__main__", alter_sys=True)
""")
    assert (tmp_path / "run/summary.json").exists()
    assert [x for x in lines if BESIDE_THE_CORE.match(x)] == []
    assert sum(lines.values()) <= 40_000, lines


def test_optional_modules_exist_and_register_nothing():
    optional = [
        f"{package}.{name}"
        for package, file in FILES.items()
        if file.name == "__init__.py"
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.keyword) and node.arg == "optional"
        for name in ast.literal_eval(node.value)
    ]
    assert "ccl_jax.runs.personal" in optional and set(optional) <= FILES.keys()
    registers = re.compile(r"^@?[\w.]*register\(", re.MULTILINE)
    assert [module for module in optional if registers.search(FILES[module].read_text())] == []


def test_an_optional_module_loads_on_first_use_and_can_be_patched():
    program = """
import sys
from unittest import mock
from ccl_jax.devices import gpus
assert "ccl_jax.devices.gpus" not in sys.modules
assign = gpus.assign
module = sys.modules["ccl_jax.devices.gpus"]
with mock.patch.object(gpus, "assign", "patched"):
    assert module.assign == "patched"
assert module.assign is assign
"""
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)


def test_modules_can_be_loaded_while_a_function_is_traced():
    """An array that a module created at that time would be a tracer, and useless afterwards."""
    packages = ("_core", "algorithms", "data", "graphs", "losses", "models", "network", "privacy")
    modules = [x for x in FILES if x.removeprefix("ccl_jax.").startswith((*packages, "training"))]
    modules = [x for x in modules if ".pytorch" not in x]  # These need an optional package.
    program = f"""
import importlib, jax
def load():
    for module in {modules}:
        importlib.import_module(module)
assert not jax.make_jaxpr(load)().eqns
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
