"""The registry of algorithms, its errors, and the arithmetic that methods share."""

import re
from functools import partial

import jax.numpy as jnp
import numpy as np
import pytest

from ccl_jax import algorithms, graphs
from ccl_jax.algorithms import base, dsgd, graph_checks
from ccl_jax.network import Network
from tests.support.rounds import talk


def test_the_base_methods_have_names_and_say_what_they_are():
    names = {"dsgd", "dsgdm", "dsgdm-n", "qg-dsgdm", "qg-dsgdm-n"}
    assert names | {"qg-dsgdm-ema", "qg-dsgdm-n-ema"} <= set(algorithms.REGISTRY)
    for name, method in algorithms.REGISTRY.items():
        assert method.name == name
        assert method.summary and method.reference and method.graph
        assert "\n" not in method.summary
        assert method.capabilities, f"{name} declares no capabilities; see docs/extending.md"
        assert isinstance(algorithms.create(name), algorithms.Algorithm)


def test_methods_are_imported_after_what_they_use():
    """A method written as an extension, with `algorithms.register`, then works in the package, too."""
    names = list(vars(algorithms._built_in))  # In the order of definition.
    assert names.index("register") < names.index("adagossip")


def test_a_name_fixes_what_it_stands_for():
    assert algorithms.get("dsgdm-n").fixed == {"nesterov": True}
    assert "nesterov" not in algorithms.get("dsgdm-n").hyperparameters
    assert algorithms.get("dsgdm").hyperparameters["momentum"] == 0.9
    with pytest.raises(ValueError, match=r"dsgd has no hyperparameter momentum.* are: weight"):
        algorithms.create("dsgd", momentum=0.5)


@pytest.mark.parametrize(
    "wrong, right",
    [("dsgdm_n", "dsgdm-n"), ("qg-dsgdmn", "qg-dsgdm-n"), ("DSGD", "dsgd"), ("dgsd", "dsgd")],
)
def test_an_unknown_name_is_answered_with_the_nearest(wrong, right):
    with pytest.raises(ValueError, match=f"unknown algorithm '{wrong}': did you mean '{right}'"):
        algorithms.create(wrong)


@pytest.mark.parametrize("name", ["ccl", "CCL"])
def test_ccl_is_explained(name):
    with pytest.raises(ValueError, match=r"loss that can be added to any .* lambda_m and lambda_d"):
        algorithms.create(name)


def test_the_rate_to_divide_by_is_never_zero():
    safe = lambda previous, now: float(base.safe_previous(jnp.float32(previous), jnp.float32(now)))
    assert safe(0.1, 0.01) == pytest.approx(0.1)
    assert safe(0.0, 0.01) == pytest.approx(0.01)  # the first step
    assert safe(0.0, 1e-9) == pytest.approx(1e-8)
    assert safe(0.0, 0.0) == np.inf  # a warm-up's first step


@pytest.mark.parametrize(
    "name, wrong",
    [
        ("dsgdm-n", {"momentum": "abc"}),
        ("qg-dsgdm-n-ema", {"ema_factor": -1.0}),
        ("qg-dsgdm-n-ema", {"ema_factor": float("nan")}),
        ("ngc", {"quasi_global_momentum": 1}),
        ("relaysgd", {"fill": 3}),
        ("dsgdm", {"momentum": 1.0}),
        ("adam", {"b2": 1.0}),
        ("qg-dsgdm-n-ema", {"ema_factor": 1.5}),
        ("dsgd", {"gossip_rate": 0.0}),
        ("led", {"correction_rate": 0.0}),
        ("k-gt", {"server_step_size": -0.5}),
        ("relaysgd", {"overlap": 1}),
        ("cga", {"margin": -0.5}),
        ("gut", {"tracking_scale": -0.1}),
        ("muon", {"newton_schulz_steps": 2.5}),
    ],
)
def test_a_value_of_the_wrong_kind_is_refused(name, wrong):
    (key,) = wrong
    with pytest.raises(ValueError, match=f"{key} of {name} is .* it must be"):
        algorithms.create(name, **wrong)


@pytest.fixture
def own(registries):
    """Registers a method with options of its own."""

    def build(*, shift=-0.5, momentum=-1.0, hops=3, rounds: int = 1, scale=1, power: float = 2):
        return dsgd.dsgd()

    base.register("own", summary="-", reference="-")(build)


@pytest.mark.parametrize(
    "given",
    [
        *({"shift": -0.5}, {"shift": -2}, {"shift": 0.5}, {"momentum": -1.0}, {"hops": -2}),
        *({"rounds": 4}, {"scale": 0.5}, {"power": 2.5}),
    ],
)
def test_options_may_be_what_their_defaults_may_be(own, given):
    base.create("own", **given)


@pytest.mark.parametrize(
    "given, says",
    [
        ({"hops": 2.5}, "hops of own is 2.5; it must be a whole number"),
        ({"rounds": 0.5}, "rounds of own is 0.5; it must be a whole number"),
        ({"shift": float("nan")}, "shift of own is nan; it must be a number"),
        ({"scale": "large"}, "scale of own is 'large'; it must be a number"),
    ],
)
def test_options_of_another_kind_are_refused(own, given, says):
    with pytest.raises(ValueError, match=f"^{re.escape(says)}$"):
        base.create("own", **given)


def test_one_check_of_the_graph_needs_no_tuple(registries):
    enter = partial(base.register, "own", summary="-", reference="-")
    enter(check=graph_checks.star)(dsgd.dsgd)
    with pytest.raises(ValueError, match="own: the algorithm needs a star"):
        base.get("own").check(graphs.make("ring", 5))
    enter(check=None)(dsgd.dsgd)
    base.get("own").check(graphs.make("ring", 5))
    with pytest.raises(
        ValueError, match=r"own must accept the arguments \(topology, hyperparameters\)"
    ):
        enter(check=lambda topology: None)


@pytest.mark.parametrize(
    "wrong, says",
    [
        ({"stochastic": "col"}, "stochastic of own is 'col'; it must be row or column"),
        ({"capabilities": "gossip"}, "capabilities of own is 'gossip'. Pass an instance of"),
        ({"check": "star"}, "check of own is 'star'; it must be a function"),
        (
            {"momentun": 0.5},
            "own is registered with a fixed value for momentun, which its builder does not accept. "
            "The builder's other arguments are: momentum",
        ),
    ],
)
def test_wrong_registrations_are_refused_at_once(registries, wrong, says):
    with pytest.raises(ValueError, match=says):
        base.register("own", summary="-", reference="-", **wrong)(dsgd.dsgd)


def test_models_that_were_sent_are_not_sent_again_where_the_method_returns_none():
    method = dsgd.dsgd()
    silent = method._replace(
        communicate=lambda *given: (*method.communicate(*given)[:2], None),
    )

    def step(now, x):
        gradient = lambda at, models: (at, now.gather(models))
        new = base.advance(silent, x, method.init(x, now), now, jnp.float32(0.1), gradient)
        return new.aux

    heard, sent = talk(Network(graphs.make("ring", 4)), step, np.ones((4, 3), np.float32))
    assert heard.shape == (4, 2, 3)
    assert sent.tolist() == [2 * 12] * 4  # 3 numbers to 2 neighbours


@pytest.mark.parametrize("graph", ["random-matching", "exponential", "star"])
def test_every_graph_that_a_refusal_recommends_is_accepted(graph):
    recommended = {}
    for name, method in algorithms.REGISTRY.items():
        try:
            method.check(graphs.make(graph, 8, weights="uniform", stochastic=method.stochastic))
        except ValueError as error:
            advice = str(error).partition("does not provide. Use ")[2]
            recommended[name] = re.findall(
                r"(ring|torus|chain|star)( with --weights=lazy)?", advice
            )
    for name, choices in recommended.items():
        for other, lazy in choices:
            algorithms.get(name).check(graphs.make(other, 8, weights="lazy" if lazy else "uniform"))
    assert recommended["d2"] == [("ring", " with --weights=lazy")]
    if graph != "star":
        assert recommended["relaysgd"] == [("chain", ""), ("star", "")]
        assert recommended["fedavg"] == [("star", "")]
