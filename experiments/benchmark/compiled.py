"""Compiles the step of a run for chips that are not here, and reads what their compiler says.

Cycles are estimates of the TPU compiler's cost model, not measurements; for GPUs there are none. By
JAX_EXEC_TIME_OPTIMIZATION_EFFORT the TPU compiler takes less time for a slower program. ResNet-8 on one
chip: 75 CPU seconds and 14.8 million cycles by default, 33 and 29.6 at -0.5, 15 and 64.1 at -1.
"""

import dataclasses
import sys
import time
from typing import Any

import jax
import jax.numpy as jnp
from absl import flags

from ccl_jax import Batch, lowering
from ccl_jax._core import ranges
from ccl_jax._core.settings import METHOD, NETWORK
from ccl_jax.devices.parallel import Plan
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import Run
from experiments import cli
from experiments._support import workload
from experiments._support.workload import CCL
from experiments.benchmark import hlo, record, targets

CHIPS = (1, 4, 8)
DTYPES = ("float32", "bfloat16")

_of_group = lambda group: [
    f.name for f in dataclasses.fields(Config) if f.metadata["group"] == group
]
METHOD_SETTINGS = frozenset(_of_group(METHOD))
# Settings of a run that change its step, beside those that the benchmark has for all that it does.
SETTINGS = (
    *(name for name in _of_group(NETWORK) if name not in ("agents", "topology")),
    *_of_group(METHOD),
    *("precision", "gossip_batch_stats"),
)


def with_method(config: Config, values: flags.FlagValues) -> Config:
    """Settings with those that were given of a run; CCL where no method and no loss is among them."""
    given = cli.given_settings(values, SETTINGS)
    return config.replace(**(given if given.keys() & METHOD_SETTINGS else CCL | given))


def lower(run: Run) -> jax.stages.Lowered:
    """The step of a run whose plan is among chips, ready to be compiled."""
    learner, shape = run.problem.learner, (run.config.agents, run.config.batch_size)
    batch = Batch(
        jax.ShapeDtypeStruct((*shape, *learner.inputs.shape[1:]), learner.inputs.dtype),
        jax.ShapeDtypeStruct(shape, jnp.int32),
        jax.ShapeDtypeStruct(shape, bool),
    )
    with lowering.compiled_for(run.plan.platform):
        state = run.parts.state_shapes(learner.shapes, learner.inputs)
        frozen = jax.eval_shape(lambda: learner.frozen)
        return workload.lower(run, *run.plan.expected((state, batch)), frozen)


def _fit_into(run: Run, gigabytes: float | None) -> Run:
    """Returns the run with the `agents_at_once` that training would choose for this much memory."""
    if gigabytes is None or run.config.agents_at_once is not None:
        return run
    chosen = run.step_memory().agents_at_once(1e9 * gigabytes)
    return dataclasses.replace(run, config=run.config.replace(agents_at_once=chosen))


def facts(run: Run) -> dict[str, Any]:
    """Compiles a run's step: seconds, bytes a chip, a TPU's estimated cycles, and collectives.

    Where the compiler fails, there is only `error`, a line.
    """
    began = time.perf_counter()
    try:
        lowered = lower(run)
        traced = time.perf_counter()
        compiled = lowered.compile()
    except (jax.errors.JaxRuntimeError, NotImplementedError) as error:
        return {"error": " ".join(str(error).split())[:300]}
    seconds = time.perf_counter() - traced
    program = hlo.Hlo(compiled.as_text())
    collectives = program.collectives()
    return {
        "seconds_trace": traced - began,
        "seconds_compile": seconds,
        "chip_bytes": workload.program_bytes(compiled),
        "temporary_bytes": compiled.memory_analysis().temp_size_in_bytes,
        "cycles": program.cycles() or None,
        "collectives": {name: number for name, (number, _) in collectives.items()},
        "collective_count": sum(number for number, _ in collectives.values()),
        "collective_bytes": sum(size for _, size in collectives.values()),
    }


def compile_for(values: flags.FlagValues, config: Config) -> None:
    """Compiles a step for the chips of --compile_for, and prints a table of what their compiler says."""
    target, agents = values.compile_for, config.agents
    ranges.check_range("--memory_gb", values.memory_gb, ranges.POSITIVE)
    among, compiler = targets.chips(target), targets.compiler(target)
    config, log = with_method(config, values), record.make_log(values)
    counts = [config.devices or n for n in CHIPS if n <= len(among) and agents % n == 0]
    if (left := sorted(set(CHIPS) - set(counts))) and not config.devices:
        why = (
            f"{target} has {len(among)} chips, and the number used must divide the {agents} agents"
        )
        print(f"Skipping {left} chips: {why}", file=sys.stderr)
    rows = {}
    for n in dict.fromkeys(counts):
        for dtype in [config.dtype] if values["dtype"].present else DTYPES:
            plan = Plan(n, config.spmd, among=among)
            run = workload.prepare(config.replace(dtype=dtype), plan, values.classes)
            run = _fit_into(run, values.memory_gb)
            name = f"{n} x {dtype}"
            print(f"Compiling for {name}", file=sys.stderr)
            settings = {name: getattr(run.config, name) for name in SETTINGS}
            about = {"target": target, **compiler, "method": config.label, "settings": settings}
            about |= {"classes": values.classes, "agents_at_once": run.agents_at_once}
            rows[name] = log("compiled", run, **about, **facts(run))
    made_by = " ".join(*compiler.items())
    print(
        f"{config.label}: {config.model}, {config.topology}, {agents} agents x {config.batch_size} "
        f"samples; {target} with {made_by} and JAX {jax.__version__}. Memory, estimated cycles and "
        "collectives are per chip"
    )
    print(record.table("chips", rows))
    if errors := [f"{name}: {row['error']}" for name, row in rows.items() if "error" in row]:
        raise ValueError("Compilation failed: " + "; ".join(errors))
