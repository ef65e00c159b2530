"""Tests a site and its task without training, for --check."""

from collections.abc import Collection, Sequence
from typing import Any

import numpy as np

from ccl_jax.runs.adapters.tasks import TaskProblem, reading
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import Run
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport import frames
from ccl_jax.sites.driver import rehearsal
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.sites.joint_run import check as checking
from ccl_jax.sites.joint_run import stopping
from ccl_jax.sites.tasks import _disclosure, _setup
from ccl_jax.sites.tasks._setup import Numbers

_FACT_TYPES: dict[str, type] = {"examples": int, "validation": int}


def check(config: Config, given: Collection[str], connection: Connection) -> rehearsal.Findings:
    """Rehearses the start of `train`. Nothing is summed, so the task's sums cover only this site."""
    config = _setup.with_defaults(config, given, len(connection.entries))
    config, connection = stopping.apply(config, connection)
    messages = _disclosure.TaskMessages(config, connection)
    rehearsal.check_disk(RunDirectory(config.workdir or "").path, needed_bytes=0)
    place = _setup.site_of(config, connection)._replace(is_check=True)
    dataset = _setup.read(config, connection, place)
    dataset, held_out = _setup.hold_out(config, dataset, connection)
    own_facts = {
        "examples": dataset.select(config.split_rules()).train.size,
        "validation": held_out.examples.size if held_out else 0,
    }
    planned = messages.of_run(dataset)

    def build(facts: Sequence[checking.Facts]) -> tuple[Run, Disclosure]:
        sizes = np.array([x["examples"] for x in facts])

        def count(config: Config, problem: TaskProblem) -> Numbers:
            return {
                "examples": sizes,
                "protected": sizes,
                "classes": np.ones(len(problem.class_names) or 1, int),
            }

        joint = dataset.for_rows(sum(x["examples"] + x["validation"] for x in facts))
        chosen = reading.with_choices(config, joint, given)
        run = _setup.build(chosen, given, joint, connection, count)
        return run, messages.with_guarantee(planned, run.data)

    settings = _setup.must_agree(config, connection) | _setup.schema_of(dataset)
    plan = checking.Plan(settings, planned, own_facts, _is_valid_facts, build)
    return checking.rehearse(config, connection, plan)


def _is_valid_facts(facts: Any) -> bool:
    return frames.has_fields(facts, _FACT_TYPES) and 0 < facts["examples"] < 2**31
