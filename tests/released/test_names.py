"""Public names of earlier releases are there still, and take the arguments that they took."""

import dataclasses
import importlib
import inspect
import json
from pathlib import Path

import pytest

import ccl_jax
from ccl_jax import compat
from ccl_jax._deprecation import TRANSLATORS
from ccl_jax.compat import _positions
from ccl_jax.runs.directory import RunDirectory
from ccl_jax.training import Objective
from experiments.study import catalogue
from experiments.study.plan import Study

RELEASES = sorted(path.parent for path in Path(__file__).parent.glob("*/names.json"))

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

# Only benchmarks import these packages, and the tests do not install them.
OPTIONAL_PACKAGES = ("torch", "peft", "transformers")

# Internal names that are gone or have changed, and why. None was in the public API of its release.
BY_PLACE = "called by place; the names of its arguments are others"
BY_NAME = "has new arguments in between; the old ones are given by name"
STATE = "a state or count that the package makes and no program does"
PART = "one part of the package called it in another; what programs call gives the same"
COMMAND = "inside of a command, which runs as before"
PAGE = (
    "parts of report.html; its tables and figures are in results.md, which the same command writes"
)
INSIDE = "between parts of the package; programs call prepare, execute, train and train_seeds"
LOST = {
    "ccl_jax.compat.forecast.MOST_STEPS": "the forecast takes all steps",
    "ccl_jax.runs.forecast.MOST_STEPS": "the forecast takes all steps",
    "ccl_jax.compat.old_forms.without_objective": "how an old form was taken, which still is",
    "ccl_jax.algorithms.d2.D2State": STATE,
    "ccl_jax.data.base.Part": PART,
    "ccl_jax.data.base.Relabelled": PART,
    "ccl_jax.data.cifar.Format": "how the package finds files; CIFAR10 and CIFAR100 are there",
    "ccl_jax.data.cifar.MAX_MEMBER_BYTES": PART,
    "ccl_jax.data.cifar.missing": PART,
    "ccl_jax.data.dataset.Part": PART,
    "ccl_jax.data.dataset.Relabelled": PART,
    "ccl_jax.data.datasets.PUBLISHED_SIZES": PART,
    "ccl_jax.data.idx.MAX_BYTES": PART,
    "ccl_jax.data.images.Header": PART,
    "ccl_jax.data.images.read_header": PART,
    "ccl_jax.data.published_dirichlet.deal": PART,
    "ccl_jax.data.users.deal": PART,
    **{
        f"ccl_jax.data.sets.{name}": PART
        for name in (
            *(
                "archives.read",
                "arrays.to_texts",
                "forms.Found",
                "forms.is_file_of_one",
                "forms.read",
            ),
            *("cifar.MAX_MEMBER_BYTES", "cifar.Format"),
            *("cifar.missing", "cifar.read_with_names", "fmnist.AnyPath", "fmnist.Arrays"),
            *("fmnist.MAX_BYTES", "folders.with_images", "folders.only_folder", "folders.classes"),
            *(
                "listed.find",
                "pickles.read",
                "tables.WORDS",
                "tables.are_parts",
                "tables.EncodedImages",
                "columns.Columns",
                "csv_files.NO_VALUES",
            ),
        )
    },
    "ccl_jax.models.layers.Conv": BY_NAME,
    "ccl_jax.network.Round": STATE,
    "ccl_jax.progress.Totals": STATE,
    **{
        f"ccl_jax.runs.{module}.{name}": "how settings are read; a Config does it"
        for module in ("fields", "settings")
        for name in (
            *("names", "check_types", "check_ranges", "feature_loss", "count_or_auto"),
            *("number_or_schedule", "named_values"),
        )
    },
    "ccl_jax.runs.forward.features_and_logits": BY_PLACE,
    "ccl_jax.runs.trackers.Tracker": "says what a tracker has; no program made one",
    **dict.fromkeys(
        (
            "ccl_jax.runs.trainer.make_autosave",
            "ccl_jax.training.ledger.Ledger",
            *(f"ccl_jax.training.loop.{name}" for name in ("is_evaluated", "run_epoch", "Take")),
            *(
                f"ccl_jax.training.loop.{name}"
                for name in ("Start", "Callbacks", "Feeds", "fit_all")
            ),
            *(f"ccl_jax.training.pack.{name}" for name in ("Take", "Feeds", "fit")),
            *(f"ccl_jax.runs.packed.{name}" for name in ("obstacle", "program_of")),
            *(f"ccl_jax.runs.sweep.{name}" for name in ("obstacle", "program_of", "tell_next")),
            *(f"ccl_jax.runs.{name}.has_ended" for name in ("runner", "trainer")),
            "ccl_jax.compat.functions.fit_together",
            *(f"ccl_jax.runs.{name}.Reporter" for name in ("reporter", "console")),
        ),
        INSIDE,
    ),
    "ccl_jax.training.StepMetrics": STATE,
    "ccl_jax.training.TrainState": STATE,
    **{
        f"experiments.{name}": COMMAND
        for name in (
            *(f"benchmark.{name}" for name in ("check", "help_text", "make_workload", "scales")),
            *("benchmark.compare", "benchmark.compare_scales", "benchmark.table"),
            *("benchmark.title", "benchmark.why_not_torch"),
            *("benchmark.command.check", "benchmark.command.compare"),
            *("benchmark.command.compare_scales", "benchmark.command.make_workload"),
            *("benchmark.command.scales", "benchmark.command.show_profiles"),
            *("benchmark.command.start", "benchmark.command.title"),
            *("benchmark.command.why_not_torch", "benchmark.compiled.prepare"),
            *("benchmark.compiled.variants", "benchmark.hlo.CALLS", "benchmark.hlo.KINDS"),
            *("benchmark.profile.at_full_speed", "benchmark.tables.cells"),
            *("benchmark.tables.table", "benchmark.whole.Run", "benchmark.workload.make_step"),
            *("benchmark.workload.of", "shown.Arrays", "shown.Files", "topologies.help_text"),
            *(
                f"{home}workload.{name}"
                for home in ("", "benchmark.")
                for name in ("LEARNING_RATE", "Program", "Workload", "step_gflop")
            ),
            *(
                f"{home}torch_loop.{name}"
                for home in ("", "benchmark.")
                for name in ("Contender", "Loop")
            ),
        )
    },
    "experiments.compare.Row": COMMAND,
    "experiments.compare.shared_points": COMMAND,
    "experiments.idea.define_flags": COMMAND,
    "experiments.make_presets.FOLDER": COMMAND,
    "experiments.make_presets.forward_flop": COMMAND,
    "experiments.make_presets.preset": COMMAND,
    "experiments.make_presets.presets": COMMAND,
    "experiments.methods.Cost": COMMAND,
    **{
        f"experiments.parity.{name}": COMMAND
        for name in (
            *("compressed.KINDS", "compressed.VARIANTS", "compressed.refusal", "dpa.SOURCE"),
            *("matrices.recognises", "newton_schulz.TOLERANCE", "newton_schulz.recognises"),
            *("newton_schulz.replay", "variants.Compression", "variants.Variant"),
        )
    },
    **dict.fromkeys(
        (
            *("experiments.report_figures", "experiments.report_page"),
            *(
                f"experiments.{package}.{module}"
                for package in ("report", "study")
                for module in ("comparisons", "figures", "made", "page", "panels")
            ),
            *(
                f"experiments.study.beside_published.{name}"
                for name in ("READING", "Compared", "compare")
            ),
        ),
        PAGE,
    ),
    "experiments.study.outcome.WIDEST_POINTS": COMMAND,
    "experiments.study.parse": COMMAND,
    **{
        f"experiments.{module}.{name}": COMMAND
        for module in ("pool", "study.pool")
        for name in ("Make", "Pack", "Done", "run_all")
    },
    "experiments.study.records.run_together": COMMAND,
    "experiments.tuning.Rates": COMMAND,
    "experiments.tuning.chosen_rates": COMMAND,
    "experiments.wall_clock.forward_flops": BY_PLACE,
}


def lost(module: str, name: str, arguments: list[str]) -> str | None:
    """What a program that uses a name would miss."""
    try:
        there = getattr(importlib.import_module(module), name)
    except ModuleNotFoundError as error:
        return None if error.name in OPTIONAL_PACKAGES else str(error)
    except (ImportError, AttributeError) as error:
        return str(error)
    if not arguments or not callable(there):
        return None
    parameters = list(inspect.signature(there).parameters.values())
    if any(p.kind in (p.VAR_KEYWORD, p.VAR_POSITIONAL) for p in parameters):
        return None
    problems = [mismatch(arguments, form) for form in (parameters, *old_forms(there, parameters))]
    return problems[0] if all(problems) else None


def old_forms(function, current: list[inspect.Parameter]) -> list[list[inspect.Parameter]]:
    """The other parameter lists that `compat` accepts for a function; test_old_forms.py calls them."""

    def reordered(order):
        kind = inspect.Parameter.POSITIONAL_OR_KEYWORD
        by_name = {parameter.name: parameter for parameter in current}
        return [by_name[name].replace(kind=kind) for name in order] + [
            parameter for parameter in current if parameter.name not in order
        ]

    if function is ccl_jax.Config:
        return [reordered(order.split()) for order in _positions._CONFIG.values()]
    if function is Objective:
        return [reordered(_positions.OBJECTIVE)]
    if function is Study:
        return [[p.replace(name="target") if p.name == "targets" else p for p in current]]
    translator = getattr(function, "old_form", None)
    if translator == "heard":
        return [[p.replace(name="heard") if p.name == "received" else p for p in current]]
    if translator is not None:
        return [list(inspect.signature(TRANSLATORS[translator]).parameters.values())[1:]]
    return []


def mismatch(arguments: list[str], parameters: list[inspect.Parameter]) -> str | None:
    """Why a function with these parameters does not accept the stored arguments, if it does not."""
    by_place = [p.name for p in parameters if p.kind is p.POSITIONAL_OR_KEYWORD]
    placed = arguments[: arguments.index("*")] if "*" in arguments else arguments
    missing = set(arguments) - {"*"} - {p.name for p in parameters}
    if missing:
        return f"does not take {', '.join(sorted(missing))}"
    return None if by_place[: len(placed)] == placed else f"takes {by_place}, not {placed}"


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_names_and_their_arguments_are_there(release):
    names = json.loads((release / "names.json").read_text())
    assert sum(map(len, names.values())) > 500
    found = {
        f"{module}.{name}: {problem}"
        for module, own in names.items()
        for name, arguments in own.items()
        if not {module, f"{module}.{name}"} & LOST.keys()
        and (problem := lost(module, name, arguments))
    }
    assert found == set()


@pytest.mark.parametrize(
    "file", sorted(Path(__file__).parent.glob("*/exports.json")), ids=lambda x: x.parent.name
)
def test_exported_names_have_no_exemptions(file):
    stored = file.with_name("names.json")
    defined = json.loads(stored.read_text()) if stored.exists() else {}
    for package, names in json.loads(file.read_text()).items():
        inside = [own for module, own in defined.items() if f"{module}.".startswith(f"{package}.")]
        for name in names:
            # One of the definitions with this name is the exported one.
            forms = [own[name] for own in inside if name in own] or [[]]
            assert not all(lost(package, name, form) for form in forms), (package, name)


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_star_imports_from_moved_modules_provide_their_names(release):
    defined = json.loads((release / "names.json").read_text())
    for module in defined.keys() & compat.MODULES.keys():
        namespace = {}
        try:
            exec(f"from {module} import *", namespace)
        except ModuleNotFoundError as error:
            assert error.name in OPTIONAL_PACKAGES
            continue
        assert {x for x in defined[module] if not lost(module, x, [])} <= namespace.keys(), module


def test_a_study_accepts_one_target():
    study = catalogue.load("rounds")
    assert dataclasses.replace(study, target=0.5).targets == (0.5,)
    assert Study(*list(vars(study).values())[:14], None).target is None


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_modules_that_are_gone_are_attributes_of_their_packages():
    assert ccl_jax.loop.fit is ccl_jax.training.loop.fit
    assert ccl_jax.data.base.Dataset is ccl_jax.data.dataset.Dataset


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_several_seeds_are_prepared_and_claimed_as_they_were(tmp_path):
    config = ccl_jax.Config(dataset="digits", agents=4, seed=3, seeds=2)
    runs = ccl_jax.runs.seeds.prepare(config, ccl_jax.runs.seeds.of(config), tmp_path / "two")
    claimed = ccl_jax.runs.seeds.claim(RunDirectory(tmp_path / "two"), runs)
    assert [run.config.seed for run in claimed] == [3, 4]
    assert claimed[1].directory.path == tmp_path / "two/seed-4"
