"""Tests a site and its task without training, for --check."""

from collections.abc import Collection
from typing import Any

import numpy as np

from ccl_jax.runs import preparation
from ccl_jax.runs.adapters.tasks import TaskProblem, reading
from ccl_jax.runs.config import Config
from ccl_jax.runs.storage.directory import RunDirectory, plain
from ccl_jax.sites._transport import frames
from ccl_jax.sites.driver import fingerprints, rehearsal, run_identity
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.life import Site
from ccl_jax.sites.driver.site_log import SiteLog
from ccl_jax.sites.driver.step.routing import graph_of_sites
from ccl_jax.sites.tasks import _disclosure, _setup
from ccl_jax.sites.tasks._setup import Numbers

_FACT_TYPES: dict[str, type] = {"agents": int, "examples": int, "validation": int}


def check(
    config: Config, given: Collection[str], connection: Connection, code: Collection[str]
) -> rehearsal.Findings:
    """Rehearses the start of `train`. Nothing is summed, so the task's sums cover only this site."""
    config = _setup.with_defaults(config, given, len(connection.entries))
    config, connection = _setup.with_stopping(config, connection)
    directory, messages = (
        RunDirectory(config.workdir or ""),
        _disclosure.Messages(config, connection),
    )
    rehearsal.check_disk(directory.path, needed_bytes=0)
    place = _setup.site_of(config, connection)._replace(is_check=True)
    dataset = _setup.read(config, connection, place)
    dataset, stopping = _setup.hold_out(config, dataset, connection)
    facts = {
        "agents": 1,
        "examples": dataset.select(config.split_rules()).train.size,
        "validation": stopping.examples.size if stopping else 0,
    }

    def prepare(entries: run_identity.Entries) -> dict[str, Any]:
        known = dict(zip(connection.names, (entry["facts"] for entry in entries), strict=True))
        sizes = np.array([x["examples"] for x in known.values()])
        held_out = [x["validation"] for x in known.values()]

        def count(config: Config, problem: TaskProblem) -> Numbers:
            return {
                "examples": sizes,
                "protected": sizes,
                "classes": np.ones(len(problem.class_names) or 1, int),
            }

        joint = dataset.for_rows(int(sizes.sum()) + sum(held_out))
        run = _setup.build(
            reading.with_choices(config, joint, given), given, joint, connection, count
        )
        site.declare(messages.with_guarantee(site.disclosure, run.data))
        return {}

    settings: dict[str, Any] = {"program": "the check of a task", **fingerprints.versions()}
    settings["early_stopping"] = stopping and stopping.epochs
    site = Site(
        connection,
        directory,
        SiteLog(None),
        graph=graph_of_sites(preparation.make_topology(config), np.arange(config.agents)),
        settings=plain(settings | _setup.must_agree(config, code, dataset)),
        record=None,
        is_valid_facts=_is_valid_facts,
        has_common_state=False,
        disclosure=messages.of_run(dataset),
    )
    own = run_identity.OwnData("", facts, {}, connection)
    return rehearsal.check(site, own, prepare, all_have_data=True)


def _is_valid_facts(facts: Any) -> bool:
    return frames.has_fields(facts, _FACT_TYPES) and 0 < facts["examples"] < 2**31
