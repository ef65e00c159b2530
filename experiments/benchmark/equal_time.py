"""Measures the `seconds_per_step` of the studies `equal_time_rivals` and `slow_agents`.

    taskset -c 0 python -m experiments.benchmark.equal_time step_times.json

One agent alone computes its gradient and its update. The cost of compression and of CCL is the extra
time of a step of all 16 agents, divided by 16. All steps are timed in alternating rounds, and scaled so
that the reference step takes `REFERENCE_SECONDS`, whatever the speed of the machine.

The recommended preset computes eigenvectors more often in its first steps. Their extra time is measured
separately, and the plan spreads it over the steps of each run.
"""

import argparse
import dataclasses
import json
import time
from pathlib import Path

import numpy as np

from ccl_jax.runs import api
from ccl_jax.runs.config import Config
from experiments._support import workload
from experiments.study import catalogue

NETWORKS = ("regions", "slow-links", "slow-agents")

# Five times this step's time on one core of a 2.0 GHz Xeon, to represent small devices.
REFERENCE_SECONDS = 0.09
_REFERENCE = Config(
    model="resnet8",
    image_size=16,
    agents=1,
    partition="iid",
    algorithm="qg-dsgdm-n",
    batch_size=32,
    lr=0.001,
    schedule="constant",
    devices=1,
)

_ROUNDS = 5
# This covers SOAP's longest interval between eigendecompositions, and whole rounds of local steps.
_STEPS = 40
# The cost of compression does not depend on the batch, and is easier to see next to a small one.
_SMALL_BATCH = 8

FIRST_STEPS = "extra time of the recommended preset's first steps"
# SOAP's intervals have reached their full length by then.
_FIRST_STEP_COUNT = 120


def own_step(config: Config) -> Config:
    """Returns the settings that determine an agent's computation in a run."""
    if config.algorithm in ("ad-psgd", "gossip-learning"):
        # These take a step of SGD with momentum. The rest of their time is the simulator's.
        config = config.replace(algorithm=_REFERENCE.algorithm)
    names = ("algorithm", "hparam", "batch_size", "local_steps", "logit_adjustment")
    names_with_neighbors = ("compression", "lambda_m", "lambda_d")
    return _REFERENCE.replace(**{x: getattr(config, x) for x in names + names_with_neighbors})


def name_of(step: Config) -> str:
    """Returns the key of a step in the file of results."""
    changed = {name: x for name, x in vars(step).items() if x != getattr(_REFERENCE, name)}
    flags = {"algorithm": step.algorithm, "batch_size": step.batch_size} | changed
    return " ".join(
        f"{name}={','.join(x) if isinstance(x, tuple) else x}" for name, x in flags.items()
    )


def planned() -> list[Config]:
    """Returns the settings of all candidates of the study."""
    return [
        job.config for x in NETWORKS for job in catalogue.load("equal_time_rivals", x).tuning_jobs()
    ]


def _terms(step: Config) -> list[tuple[float, Config]]:
    """Returns the programs, and the weights with which their times add up to that of a step."""
    plain = step.replace(compression=_REFERENCE.compression, lambda_m=0.0, lambda_d=0.0)
    if plain == step:
        return [(1, plain)]
    ring = {"agents": 16, "batch_size": step.batch_size if step.lambda_m else _SMALL_BATCH}
    return [(1, plain), (1 / 16, step.replace(**ring)), (-1 / 16, plain.replace(**ring))]


def _program(config: Config) -> workload.Program:
    dataset = workload.noise(config.model, config.agents * config.batch_size)
    small = {x: getattr(dataset, x)[:, :16, :16] for x in ("train_images", "test_images")}
    run = api.prepare(config, dataclasses.replace(dataset, **small))
    return workload.Program(run, apart=0)


def measure() -> dict[str, dict[str, float]]:
    """Returns the measured milliseconds and the modelled seconds of each step of the study."""
    steps = {name_of(step): _terms(step) for step in map(own_step, planned())}
    configs = {name_of(config): config for terms in steps.values() for _, config in terms}
    programs = {name: _program(config).run for name, config in configs.items()}
    for run in programs.values():
        run(_STEPS)  # SOAP's first steps are more expensive.
    times = workload.alternate(programs, _ROUNDS, _STEPS)
    seconds = {name: float(np.median(x.cpu)) for name, x in times.items()}
    results = {}
    for name, terms in steps.items():
        own = sum(weight * seconds[name_of(config)] for weight, config in terms)
        modelled = REFERENCE_SECONDS * own / seconds[name_of(_REFERENCE)]
        results[name] = {
            "measured_ms": round(1000 * own, 2),
            "seconds_per_step": round(modelled, 3),
        }
    return results


def measure_first_steps(results: dict[str, dict[str, float]]) -> dict[str, float]:
    """Returns the modelled seconds by which the preset's first steps exceed as many later steps."""
    steps = (own_step(x) for x in planned() if "optimizer=soap" in x.hparam)
    step = next(x for x in steps if x.batch_size == _REFERENCE.batch_size and len(_terms(x)) == 1)
    program = _program(step)
    program.run(1)  # The first call of any program is slow.
    ratios = []
    for _ in range(3 * _ROUNDS):
        program.restart()
        first, later = (_processor_seconds(program, _FIRST_STEP_COUNT) for _ in range(2))
        ratios.append(first / later)
    extra_steps = _FIRST_STEP_COUNT * (float(np.median(ratios)) - 1)
    return {"seconds": round(extra_steps * results[name_of(step)]["seconds_per_step"], 2)}


def _processor_seconds(program: workload.Program, steps: int) -> float:
    start = time.process_time()
    program.run(steps)
    return time.process_time() - start


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Times the steps of the studies at equal time.")
    parser.add_argument("file", type=Path, help="the JSON file to write")
    file = parser.parse_args().file
    step_times = measure()
    step_times[FIRST_STEPS] = measure_first_steps(step_times)
    file.write_text(json.dumps(step_times, indent=1) + "\n")
