"""Tests a site and its connections without training, for --check."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from ccl_jax.runs import preparation
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import Run
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites.driver import fingerprints, rehearsal
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.sites.driver.step.routing import graph_of_sites
from ccl_jax.sites.joint_run import sums

Facts = Mapping[str, Any]


class Plan(NamedTuple):
    """The part of a check that depends on the kind of data.

    Attributes:
      settings: The values that must be equal at all sites, by name.
      disclosure: The messages of the run, as far as they are known without the other sites.
      facts: Everything that the other sites learn about the data; None to test only the links.
      is_valid_facts: Whether a value from another site could be its facts.
      build: Returns the run and its messages, given the facts of all sites.
    """

    settings: Mapping[str, Any]
    disclosure: Disclosure
    facts: Facts | None
    is_valid_facts: Callable[[Any], bool]
    build: Callable[[Sequence[Facts]], tuple[Run, Disclosure]]


def rehearse(config: Config, connection: Connection, plan: Plan) -> rehearsal.Findings:
    """Connects to the neighbours, and builds the run if the facts of all sites arrive."""

    def prepare(facts: Sequence[Facts]) -> Disclosure:
        if not all(map(plan.is_valid_facts, facts)):
            raise ValueError("A site has sent invalid sizes. Use the same version at all sites.")
        return plan.build(facts)[1]

    return rehearsal.check(
        connection,
        RunDirectory(config.workdir or ""),
        graph_of_sites(preparation.make_topology(config)),
        fingerprints.versions() | sums.as_flags(plan.settings),
        None if plan.facts is None else dict(plan.facts),
        plan.disclosure,
        prepare,
    )
