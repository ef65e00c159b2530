"""The formula of earlier releases, which their programs still use, by hand."""

import jax
import pytest

from ccl_jax import algorithms
from experiments import digits, flops, methods
from experiments.study import outcome, wall_clock
from tests.support.reported import made_up

pytestmark = pytest.mark.filterwarnings("ignore:experiments.study.wall_clock:DeprecationWarning")


def test_an_outcome_accepts_a_link(study):
    job = study.jobs()[0]
    with pytest.warns(DeprecationWarning, match="use ccl_jax.Speeds instead"):
        link = wall_clock.Link(bandwidth_mbps=8, seconds_per_step=1.0)
    times = outcome.Outcome(study, [(job, made_up(job))], link).along(made_up(job), "seconds")
    assert times == pytest.approx([12 * 1.01 + 1, 24 * 1.01 + 2.5])


def test_modelled_time_by_hand():
    cost = wall_clock.Cost(flops=2e9, exchanges=3)
    link = wall_clock.Link(bandwidth_mbps=8, latency_ms=20, gflops=10)
    # 5 rounds of 0.2 s and 3 x 20 ms; 4 MB at 1 MB/s.
    assert link.seconds(cost, 5, 4e6) == pytest.approx(5 * (0.2 + 0.06) + 4)
    assert link._replace(seconds_per_step=1.0).seconds(cost, 5, 0) == pytest.approx(5 * 1.06)
    assert link._replace(seconds_per_step=0.0).seconds(cost, 5, 0) == pytest.approx(5 * 0.06)


def test_a_method_for_other_graphs_than_small_ones_is_measured_on_its_own(registries):
    def even(topology, hyperparameters):
        if topology.agents % 2:
            raise ValueError("give an even number of agents")

    enter = algorithms.register("even-dsgd", summary="-", reference="-", check=(even,))
    enter(lambda: algorithms.make("dsgd"))
    config = digits.DEFAULTS.replace(agents=6)
    cost = lambda name: wall_clock.cost(config.replace(algorithm=name), 10, (8, 8, 1))
    assert cost("even-dsgd") == cost("dsgd")
    assert "not measured" in methods.table([algorithms.get("even-dsgd")])
    details = methods.details(algorithms.get("even-dsgd")).split()
    assert " ".join(details).startswith("even-dsgd: - rounds: not measured")


def test_cost_of_a_round():
    config = digits.DEFAULTS.replace(algorithm="dsgdm-n", agents=6, batch_size=4)
    shape = (10, (8, 8, 1))
    plain = wall_clock.cost(config, *shape)
    # The two convolutions alone: 36 of 64 positions of the first see 9 pixels ... in all (3*8-2)^2 = 484
    # and (3*4-2)^2 = 100 pairs of position and tap, for 1 x 16 and 16 x 64 channels; 2 flops each.
    convolutions = 2 * (484 * 16 + 100 * 16 * 64)
    forward = plain.flops / (3 * 4)
    assert convolutions < forward < 1.25 * convolutions
    # Two neighbours: two forward passes beside three for the gradient; L_dv has a reply.
    ccl = wall_clock.cost(config.replace(lambda_d=0.1), *shape)
    assert ccl.flops / plain.flops == pytest.approx(5 / 3)
    assert (plain.exchanges, ccl.exchanges) == (1, 2)
    assert wall_clock.cost(config.replace(lambda_m=0.1), *shape).exchanges == 1
    # Prototypes go with the models, and take no forward pass.
    assert wall_clock.cost(config.replace(feature_loss=("prototype:0.1",)), *shape) == plain
    passes = lambda changed: wall_clock.cost(changed, *shape).flops / (4 * forward)
    moon = config.replace(feature_loss=("moon:1",))
    assert passes(moon) == pytest.approx(3 + 2 + 1)
    assert passes(moon.replace(local_steps=2)) == pytest.approx(3 + 2)  # both models are its own
    assert passes(config.replace(feature_loss=("logit_distillation:1",))) == pytest.approx(3 + 2)
    assert passes(config.replace(sam_rho=0.1)) == pytest.approx(6)
    assert passes(config.replace(sam_rho=0.1, lambda_m=0.1)) == pytest.approx(6 + 2)
    assert passes(config.replace(sam_rho=0.1, algorithm="ngc")) == pytest.approx(18)
    # With local steps neighbours are heard, and shown images, in every second step only.
    rare = wall_clock.cost(config.replace(local_steps=2, lambda_d=0.1), *shape)
    assert rare.flops / plain.flops == pytest.approx(4 / 3) and rare.exchanges == 1
    assert passes(config.replace(algorithm="ngc", local_steps=2)) == pytest.approx(3 * (1 + 1))
    # All-reduce and RelaySGD do not send neighbours their models, which L_mv needs.
    exchanges = lambda **changes: wall_clock.cost(config.replace(**changes), *shape).exchanges
    assert exchanges(algorithm="all-reduce") == 10  # 2 (N - 1)
    assert exchanges(algorithm="tree-all-reduce") == 6  # Twice the radius of the ring.
    assert exchanges(algorithm="all-reduce", lambda_m=0.1) == 11
    assert exchanges(algorithm="all-reduce", lambda_d=0.1) == 12
    relay = {"algorithm": "relaysgd", "topology": "chain"}
    assert (exchanges(**relay), exchanges(**relay, lambda_d=0.1)) == (1, 3)
    isolated = {"algorithm": "isolated"}
    assert exchanges(**isolated) == 0
    assert exchanges(**isolated, feature_loss=("prototype:0.1",)) == 1
    # Agents mix three times; replies come once.
    assert exchanges(gossip_steps=3, lambda_d=0.1) == 4
    assert exchanges(algorithm="ngc", gossip_steps=3) == 4
    crossed = wall_clock.cost(config.replace(algorithm="ngc"), *shape)
    assert crossed.flops / plain.flops == pytest.approx(3) and crossed.exchanges == 2


def test_operations_are_counted_beside_a_gpu(monkeypatch):
    """There JAX counts none before it compiles, but for its CPU."""
    count, ask = flops.forward_by_xla.__wrapped__, jax.stages.Lowered.cost_analysis
    digits_cnn = ("digits-cnn", 10, (8, 8, 1))
    known = count(*digits_cnn)
    on_cpu = lambda self: ask(self) if jax.config.jax_default_device is not None else None
    monkeypatch.setattr(jax.stages.Lowered, "cost_analysis", on_cpu)
    assert count(*digits_cnn) == known
    # With JAX_PLATFORMS=cuda there is no CPU.
    monkeypatch.setattr(jax, "local_devices", lambda backend: jax.devices("no such platform"))
    assert count(*digits_cnn) == flops.forward(*digits_cnn)


def test_a_mistake_in_a_method_is_not_taken_for_a_graph_that_does_not_fit(registries):
    wrong = algorithms.make("dsgd")._replace(communicate=lambda params, state, talk, lr: (params,))
    algorithms.register("wrong-dsgd", summary="-", reference="-")(lambda: wrong)
    with pytest.raises(ValueError, match="communicate of the method returns 1 value"):
        methods.table([algorithms.get("wrong-dsgd")])
