"""Estimates the time of a study's missing runs from training steps on this device.

Each method's step is timed once per study. Its rate in floating-point operations per second is then
applied to the other grid points, and to the forward passes of the evaluations.
"""

import itertools
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from ccl_jax.runs import api, preparation
from ccl_jax.runs.config import Config
from ccl_jax.runs.fitting import Fitter
from ccl_jax.runs.preparation import Run
from ccl_jax.training import programs
from experiments import flops
from experiments.study import command, inputs, reuse, tuning
from experiments.study.plan import Job, Study

# Steps are timed until this many seconds have passed, and at least one chunk of steps has run.
_SECONDS_TO_MEASURE = 2.0


class Speed(NamedTuple):
    """The measurement of one method."""

    compile_seconds: float
    flops_per_second: float


def missing_jobs(study: Study, results: Path) -> list[Job]:
    """Returns the runs that remain, each once.

    Runs that wait for tuning have the plan's learning rate, which does not affect their time.
    """
    known = reuse.preview(study, results)
    jobs = list(itertools.chain(*command.called_for(study, results, known).values()))
    if study.tune is not None:
        chosen = tuning.choices(study, known)
        jobs += [
            x for x in study.jobs() if (x.method, study.tuning_cell(x.cell, x.method)) not in chosen
        ]
    return list({job.identity: job for job in jobs if job.identity not in known}.values())


def seconds(jobs: Sequence[Job]) -> float:
    """Returns the time that the runs of one study take, one after another."""
    speeds: dict[str, Speed] = {}
    work: dict[tuple[str, tuple[str, ...], bool], float] = {}
    total = 0.0
    with tempfile.TemporaryDirectory() as directory:
        for job in jobs:
            # The seed and the learning rate do not change the work, but tuning runs are shorter.
            kind = (job.method, job.cell, bool(job.candidate))
            if kind not in work:
                run = _prepare(job.config, directory)
                work[kind] = _run_flops(run)
                if job.method not in speeds:
                    speeds[job.method] = _measure(run)
            speed = speeds[job.method]
            total += speed.compile_seconds + work[kind] / speed.flops_per_second
    return total


def _prepare(config: Config, directory: str) -> Run:
    config = config.replace(workdir=directory, quiet=True)
    return api.prepare(config, inputs.dataset(config))


def _forward_flops(run: Run) -> float:
    config, dataset = run.config, run.dataset
    return flops.forward_by_xla(config.model, dataset.num_classes, dataset.image_shape, config.norm)


def _step_flops(run: Run) -> float:
    per_agent = flops.of_step(run.config, run.dataset.num_classes, _forward_flops(run))
    return run.config.agents * per_agent


def _run_flops(run: Run) -> float:
    """Counts the operations of all training steps and evaluations."""
    options = Fitter(run).options
    evaluations = sum(map(options.evaluates, range(1, run.config.epochs + 1)))
    evaluations += options.evaluate_gossiped is not None
    images = evaluations * run.examples_per_evaluation
    return run.steps * _step_flops(run) + images * _forward_flops(run)


def _measure(run: Run) -> Speed:
    """Compiles the step as the trainer does, and times it on the run's own batches."""
    fitter = Fitter(run)
    feed, plan = fitter.feed, run.plan
    length = min(fitter.chunk_steps(), feed.steps)
    with preparation.precision(run.config):
        start = time.perf_counter()
        state, constants = plan.put(fitter.first_state()), plan.replicate(feed.constants)
        step = fitter.make_data_step()
        begin_chunk = programs.compile_chunks(step, {length}, state, constants, feed.item, plan)
        compile_seconds = time.perf_counter() - start

        items = itertools.chain.from_iterable(feed.epoch(n, 0) for n in itertools.count(1))
        chunks = programs.in_chunks(items, length)
        # The first call also allocates memory and fills the input pipeline.
        state, wait = begin_chunk(state, next(chunks))
        wait()
        start, steps = time.perf_counter(), 0
        while (elapsed := time.perf_counter() - start) < _SECONDS_TO_MEASURE:
            state, wait = begin_chunk(state, next(chunks))
            wait()
            steps += length
    return Speed(compile_seconds, steps * _step_flops(run) / elapsed)
