"""From 49ae896d on, the documented API defines compatibility. There are no exemptions."""

import json
from pathlib import Path

import pytest

from tests.released import documented

ROOT = Path(__file__).parents[2]
SNAPSHOTS = {
    path.parent.name: json.loads(path.read_text())
    for path in sorted(Path(__file__).parent.glob("*/api.json"))
}

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def incompatibility(before, now):
    """Why a call that matched the signature `before` may fail with the signature `now`, or None."""

    def positional(signature):
        return [name.rstrip("=") for name in signature[: [*signature, "*"].index("*")]]

    if missing := {name.rstrip("=") for name in before} - {"*", *(x.rstrip("=") for x in now)}:
        return f"lacks {sorted(missing)}"
    if required := {name for name in now if name[-1] not in "=*"} - set(before):
        return f"requires {sorted(required)}"
    if positional(now)[: len(positional(before))] != positional(before):
        return f"has the positional arguments {positional(now)}"
    return None


@pytest.mark.parametrize(
    ("now", "is_compatible"),
    [
        (["x", "y=", "new=", "*", "z=", "other="], True),
        (["x=", "y=", "z="], True),
        (["x", "y", "*", "z="], False),
        (["x", "new=", "y=", "*", "z="], False),
        (["x", "*", "y=", "z="], False),
        (["x", "y="], False),
        (["x", "y=", "*", "z=", "new"], False),
    ],
)
def test_the_comparison_of_signatures(now, is_compatible):
    assert (incompatibility(["x", "y=", "*", "z="], now) is None) == is_compatible


@pytest.mark.parametrize("release", SNAPSHOTS)
def test_names_accept_their_arguments(release):
    names = SNAPSHOTS[release]["names"]
    assert {"ccl_jax.make_train_step", "ccl_jax.network.Round.send"} <= names.keys()
    problems = {
        name: incompatibility(before, documented.signature_of(documented.resolve(name)))
        for name, before in names.items()
    }
    assert {name: problem for name, problem in problems.items() if problem} == {}


@pytest.mark.parametrize("release", SNAPSHOTS)
def test_commands_accept_their_flags(release):
    commands = SNAPSHOTS[release]["commands"]
    assert all(commands.values())
    lost = {name: set(flags) - set(documented.flags_of(name)) for name, flags in commands.items()}
    assert {name: flags for name, flags in lost.items() if flags} == {}


def test_the_reference_lists_every_name_that_is_taught():
    taught = documented.taught_names(ROOT)
    assert {"ccl_jax.trees.axpy", "ccl_jax.algorithms.base.gossip"} <= set(taught)
    assert set(taught) - set(documented.listed_names(ROOT)) == set()
