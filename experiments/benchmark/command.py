"""Times one training step of DSGDm-N, QG-DSGDm-N and CCL on the available devices.

    python -m experiments.benchmark --model=resnet20 --agents=16 --batch_size=32

The methods are timed in alternating rounds on random images. If PyTorch is installed, the fastest
variant of a PyTorch loop over agents is checked for equal results and timed as well. Each measurement is
appended to --output as a JSON line that includes versions, device and command. --cross_neighbors=K adds
the method "ccl-K", which computes only the model-variant loss, with K neighbours per step.

In the table, "CPU ms" is the processor time of all threads, which is the least sensitive to other load.
"GFLOP/s" counts convolutions and matrix products, and "of matmul" is that rate as a fraction of the
rate of a large matrix product.

Other modes:

    --features     times each feature's command and function, at a usual size and at ten times that size
    --compile_for  compiles a step for an accelerator without needing one, such as tpu:v5e:2x4 (pip
                   install 'jax[tpu]') or gpu:h100:8 (pip install 'jax[cuda12]'), and reports memory,
                   collectives and estimated TPU cycles; the default method is CCL on QG-DSGDm-N
    --table        runs all measurements for one table of the benchmark
"""

import importlib.util
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from absl import flags

from ccl_jax._core import launcher
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import Run
from experiments import cli
from experiments._support import commands, machine, workload
from experiments._support.commands import FlagValues
from experiments._support.workload import CCL, METHODS, STEP, Program
from experiments.benchmark import compiled, record
from experiments.benchmark.features import timing

# The largest difference from PyTorch's update, relative to its norm. bfloat16 rounds every activation
# by up to 0.4%, and the two libraries round at different places.
_TOLERANCES = {"float32": 1e-4, "bfloat16": 0.01}

# Tables that take several measurements, by the flags of each.
TABLES = {
    "steps": (
        "--model=lenet5 --repeats=15",
        "--model=resnet20 --repeats=15 --steps=1",
        "--model=mobilenetv2 --agents=4 --repeats=7 --steps=1",
    ),
    "neighbors": tuple(
        f"--model=resnet8 --batch_size=8 {graph} --cross_neighbors=1 --devices=1 --notorch --steps=1"
        for graph in (
            "--topology=ring --agents=16",
            "--topology=dyck --agents=32",
            "--topology=circulant-torus --agents=32",
        )
    ),
    "chips": tuple(
        f"--model={model} --compile_for={chips}"
        for model in ("lenet5", "resnet20")
        for chips in ("tpu:v5e:2x4", "gpu:h100:8")
    ),
    # The largest step of each row of the paper. By default, JAX uses 12 GB of a GPU with 16 GB.
    "memory": tuple(
        f"{row} --compile_for=gpu:h100:1 --devices=1 --dtype=float32 --memory_gb=12"
        for row in (
            "--model=resnet18 --classes=1000",
            "--model=mobilenetv2",
            "--model=resnet20 --agents=32 --topology=circulant-torus",
            "--model=resnet20 --agents=40",
            "--model=resnet20 --classes=100",
            "--model=lenet5",
        )
    ),
}

# Settings of the step that is measured or compiled.
_STEP = (
    *("model", "norm", "dtype", "agents", "batch_size", "topology"),
    *("devices", "spmd", "agents_at_once"),
)


def define_flags() -> flags.FlagValues:
    """The flags of this main, in a set of their own."""
    values = FlagValues()
    here = {"flag_values": values}
    count = here | {"lower_bound": 1}
    cli.define_settings(values, STEP, _STEP)
    flags.DEFINE_integer("repeats", 7, "number of timing rounds per method", **count)
    flags.DEFINE_integer("steps", 2, "training steps per measurement", **count)
    flags.DEFINE_bool("torch", True, "compare with PyTorch if it is installed", **here)
    flags.DEFINE_integer("torch_threads", os.cpu_count(), "number of PyTorch threads", **count)
    text = "compile for this accelerator instead of timing, e.g. tpu:v5e:2x4"
    flags.DEFINE_string("compile_for", None, text, **here)
    text = "with --compile_for: number of classes"
    flags.DEFINE_integer("classes", workload.CLASSES, text, lower_bound=2, **here)
    text = "with --compile_for: choose --agents_at_once for this many GB of usable memory per chip"
    flags.DEFINE_float("memory_gb", None, text, **here)
    text = f"time these features, or all: {', '.join(timing.FEATURES)}"
    flags.DEFINE_list("features", None, text, **here)
    flags.DEFINE_enum("table", None, list(TABLES), "table to measure", **here)
    flags.DEFINE_string("output", "runs/benchmark.jsonl", "JSON Lines file to append to", **here)
    cli.define_settings(values, Config(), ["cross_neighbors"])
    only_compiled = [name for name in compiled.SETTINGS if name not in values]
    cli.define_settings(values, Config(), only_compiled, "with --compile_for: ")
    return values


def main(argv: Sequence[str] | None = None) -> int:
    """Measures, prints a table and writes JSON lines; returns the exit code."""
    values = define_flags()

    def body() -> None:
        kind = next(name for name in _KINDS if not name or values[name].value)
        measure, taken = _KINDS[kind]
        for name in values:
            if values[name].present and name not in (kind, *taken, "output", "extension"):
                home = next(k for k, (_, its) in _KINDS.items() if name in (k, *its))
                where = f"with --{kind}" if kind else f"without --{home}"
                raise ValueError(f"--{name} has no effect {where}. Remove it.")
        measure(values, STEP.replace(**cli.given_settings(values, _STEP)))
        print(f"JSON lines: {values.output}")

    return commands.run(body, values, argv, __doc__)


def make_table(values: flags.FlagValues, _: Config) -> None:
    """Makes the measurements of a table one after another, each in a process of its own."""
    failed = 0
    for given in TABLES[values.table]:
        words = [*launcher.words("benchmark"), *given.split(), f"--output={values.output}"]
        print(f"\n{' '.join(words)}", flush=True)
        failed += subprocess.call([sys.executable, *words[1:]]) != 0
    if failed:
        raise ChildProcessError(f"{failed} of {len(TABLES[values.table])} measurements failed")


def compare(values: flags.FlagValues, config: Config) -> None:
    """The three methods, and PyTorch where it can be, in turns."""
    methods = dict(METHODS)
    if (count := values.cross_neighbors) is not None:
        methods[f"ccl-{count}"] = CCL | {"lambda_d": 0.0, "cross_neighbors": count}
    runs = {name: workload.prepare(config.replace(**own)) for name, own in methods.items()}
    gflop = {method: workload.step_gflop(run) for method, run in runs.items()}
    log, rate = record.make_log(values), workload.matmul_gflops(config.dtype)
    log("matmul", runs["ccl"], gflops=rate)
    programs = {method: Program(run) for method, run in runs.items()}
    loops = {}
    if values.torch and (reason := why_not_torch(runs["ccl"])):
        print(f"Skipping the comparison with PyTorch: {reason}")
    elif values.torch:
        from experiments.benchmark import torch_loop  # Needs PyTorch, an optional extra.

        torch_loop.torch.set_num_threads(values.torch_threads)
        about = {
            "torch_version": torch_loop.torch.__version__,
            "torch_threads": values.torch_threads,
        }
        for method in ("qg-dsgdm-n", "ccl"):
            loops[f"torch {method}"] = fastest_loop(
                programs[method], method, values.steps, dtype=config.dtype
            )
    contenders = {name: each.run for name, each in (programs | loops).items()}
    times = workload.alternate(contenders, values.repeats, values.steps)

    rows = {}
    for name, seconds in times.items():
        method = name.removeprefix("torch ")
        fields = {"method": method, **seconds.row(), "gflops": gflop[method] / seconds.median}
        fields["matmul_share"] = fields["gflops"] / rate
        fields["ratio_to_qg"] = seconds.ratio_to(times[name.replace(method, "qg-dsgdm-n")])
        if loop := loops.get(f"torch {method}"):
            fields |= about | {"torch_form": loop.form, "torch_forms": loop.forms}
            fields["torch_error"] = loop.error
        if name in loops:
            rows[f"{name}, {loop.form}"] = log("torch", runs[method], **fields)
            continue
        if loop:
            fields["ratio_to_torch"] = seconds.ratio_to(times[f"torch {method}"])
        rows[name] = log("step", runs[method], **fields, **programs[name].facts())
    print(title(runs["ccl"]))
    print(f"Matrix products run at {rate:.0f} GFLOP/s in {config.dtype} on this device")
    print(record.table("method", rows))


def why_not_torch(run: Run) -> str | None:
    """Why this cannot be compared with PyTorch; None if it can."""
    if importlib.util.find_spec("torch") is None:
        return "it is not installed (pip install torch)"
    from experiments.benchmark import torch_loop

    config, topology = run.config, run.network.topology
    same = config.model in torch_loop.MODELS and config.norm is None
    if same and run.plan.platform == "cpu" and topology.rounds == 1 and not topology.directed:
        return None
    return (
        f"the loop supports only {', '.join(torch_loop.MODELS)} with the published normalisation, "
        "on a CPU and on static undirected graphs"
    )


class FastestLoop(NamedTuple):
    """The fastest form of the PyTorch loop.

    Attributes:
      form: Its name.
      run: Takes so many steps.
      error: How far its parameters are from ours, as `difference` returns it.
      forms: Shortest seconds per step that were measured of each form.
    """

    form: str
    run: Callable[[int], Any]
    error: float
    forms: dict[str, float]


def fastest_loop(
    program: Program, method: str, steps: int, repeats: int = 3, dtype: str = "float32"
) -> FastestLoop:
    """Compares each form of the PyTorch loop with our parameters after two steps, then times them."""
    from experiments.benchmark import torch_loop  # Needs PyTorch, an optional extra.

    start = program.parameters()
    program.run(2)
    ours, runs, errors = program.parameters(), {}, {}
    for form, how in torch_loop.FORMS.items():
        loop = torch_loop.Loop(program, start, form)
        try:
            loop.run(2)
        except RuntimeError as error:  # The compiler's errors are of this type.
            if not how.compiled:
                raise
            reason = next(iter(str(error).splitlines()), type(error).__name__)
            print(f"{method}: skipping the PyTorch variant '{form}': {reason}")
            continue
        errors[form] = difference(start, ours, loop.parameters(), dtype)
        runs[form] = loop.run
    times = workload.alternate(runs, repeats, steps)
    # The shortest: with few rounds, a slow moment of the machine must not decide.
    forms = {form: min(seconds.wall) for form, seconds in times.items()}
    best = min(forms, key=forms.__getitem__)
    return FastestLoop(best, runs[best], errors[best], forms)


def difference(start: dict, ours: dict, theirs: dict, dtype: str = "float32") -> float:
    """How far parameters are apart, relative to how far they moved; a mistake is a ValueError."""
    norm = lambda a, b: float(optax.tree.norm(jax.tree.map(np.subtract, a, b)))
    error = norm(ours, theirs) / norm(theirs, start)
    if not error <= _TOLERANCES[dtype]:
        raise ValueError(
            f"After two steps, the parameters differ from PyTorch's by {error:.1e} of the update's "
            f"norm; the tolerance is {_TOLERANCES[dtype]}. Please report this bug. --notorch skips the "
            "comparison."
        )
    return error


def title(run: Run) -> str:
    """One line that says what was measured on what."""
    config, plan = run.config, run.plan
    devices = f"{jax.devices()[0].device_kind} x {plan.devices} ({plan.form})"
    return (
        f"{config.model}, {config.dtype}, {config.topology}, {config.agents} agents x "
        f"{config.batch_size} samples; {devices}, {os.cpu_count()} cores of {machine.cpu_name()}"
    )


# Each kind of measurement, and the flags that it takes beside its own and --output.
_KINDS: dict[str, tuple[Callable[[flags.FlagValues, Config], None], tuple[str, ...]]] = {
    "table": (make_table, ()),
    "features": (lambda values, _: timing.measure_all(values), ()),
    "compile_for": (compiled.compile_for, (*_STEP, *compiled.SETTINGS, "classes", "memory_gb")),
    "": (compare, (*_STEP, "repeats", "steps", "torch", "torch_threads", "cross_neighbors")),
}
