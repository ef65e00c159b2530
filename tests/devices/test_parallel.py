"""The sharded step against the step on one device: equal numbers, and only what must move moves."""

import functools
import os
import re
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen as nn

from ccl_jax import algorithms, consensus_distance, graphs, training
from ccl_jax.devices import parallel
from ccl_jax.network import Network, compression, device_blocks
from ccl_jax.network.faults import Faults
from ccl_jax.training import Objective, recipe
from experiments.benchmark.hlo import Hlo
from tests.support.messages import assert_mentions
from tests.support.tiny import CLASSES, IMAGE, TinyModel, batch, spread

AGENTS = 8
MODEL = TinyModel()
CCL = Objective(CLASSES, 0.05, 0.05, clip_norm=0.1)
KEY = jax.random.key(0)
# Graphs that suit methods which do not take a ring of eight.
SUITABLE = {"relaysgd": "chain", "fedavg": "star", "sgp": "one-peer-exponential", "d2": "full"}
SUITABLE["edm"] = "full"


class Normalised(nn.Module):
    """With batch norm, whose statistics are sums over a batch."""

    @nn.compact
    def __call__(self, images, train):
        x = nn.Dense(6)(images.reshape(images.shape[0], -1))
        features = nn.tanh(nn.BatchNorm(use_running_average=not train, momentum=0.9)(x))
        return features, nn.Dense(CLASSES)(features)


def run(
    name,
    devices,
    form="shard_map",
    graph=None,
    steps=20,
    objective=CCL,
    model=MODEL,
    batch_devices=1,
    size=8,
    precision=jnp.float32,
    hyperparameters=None,
    **options,
):
    """Parameters, metrics and algorithm state after some steps."""
    method = algorithms.get(name)
    graph = graph or SUITABLE.get(name, "ring")
    made = graphs.make(graph, AGENTS, stochastic=method.stochastic)
    algorithm = algorithms.create(name, **(hyperparameters or {}))
    network = Network(made, devices=devices, **options)
    plan = parallel.Plan(devices * batch_devices, form, batch_devices)
    step = plan.wrap(
        training.make_step(model, algorithm, network, objective, lambda t: jnp.float32(0.02))
    )
    state = training.init_state(model, algorithm, network, objective, IMAGE, KEY)
    # Compression and exact averages need equal models.
    if not options and name != "tree-all-reduce":
        state = state._replace(params=spread(state.params, 0.1))
    precise = lambda tree: jax.tree.map(
        lambda x: x.astype(precision) if x.dtype == jnp.float32 else x, tree
    )
    jitted = jax.jit(step)
    # Learning rates and weights of losses stay float32.
    rules = "standard" if precision == jnp.float64 else "strict"
    with jax.enable_x64(precision == jnp.float64), jax.numpy_dtype_promotion(rules):
        state = plan.put(precise(state))
        for t in range(steps):
            own = precise(batch(AGENTS, size, seed=t, padded=t % 3))
            state, metrics = jitted(state, plan.put(own))
        return plan.fetch(state._replace(key=())), plan.fetch(metrics)


@functools.cache
def run_alone(name, **options):
    """The run on one device that several others are compared with."""
    return run(name, 1, **options)


def mixed(network, x):
    """The gossip average of one message."""
    talk = network.round(0)
    return talk.mix(talk.send("x", x))


def assert_equal(a, b, tolerance=1e-5):
    close = functools.partial(np.testing.assert_allclose, rtol=tolerance, atol=tolerance)
    jax.tree.map(close, a, b)


@pytest.mark.parametrize(
    "name, objective, hyperparameters",
    [
        pytest.param("qg-dsgdm-n", Objective(CLASSES), {}, id="default"),
        pytest.param("qg-dsgdm-n", CCL, {}, id="ccl"),
        pytest.param(
            "tree-all-reduce", Objective(CLASSES), recipe.HYPERPARAMETERS, id="recommended"
        ),
    ],
)
def test_the_main_methods_are_the_same_on_four_devices(name, objective, hyperparameters):
    # SOAP's eigenvectors are ill-conditioned while its statistics have low rank, which amplifies
    # rounding errors to thousands of ulps. In float64, a bound of 1e-9 still excludes any real error.
    options = {"objective": objective, "hyperparameters": hyperparameters, "precision": jnp.float64}
    one, four = (run(name, devices, **options)[0] for devices in (1, 4))
    assert all(np.isfinite(x).all() for x in jax.tree.leaves(one.params))
    assert_equal(four.params, one.params, tolerance=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(algorithms.REGISTRY))
def test_every_algorithm_is_the_same_on_four_devices(name):
    # CCL's own exchange is the same for all; it joins some.
    objective = CCL if name in ("relaysgd", "sgp", "dsgt") else Objective(CLASSES)
    one, metrics = run(name, 1, objective=objective)
    four, sharded = run(name, 4, objective=objective)
    assert_equal(four.params, one.params)
    np.testing.assert_array_equal(sharded.traffic.bytes_sent(), metrics.traffic.bytes_sent())
    assert_equal(sharded.losses, metrics.losses)


@pytest.mark.parametrize("form", parallel.FORMS)
@pytest.mark.parametrize("devices", [2, pytest.param(8, marks=pytest.mark.slow)])
def test_both_forms_on_two_and_eight_devices(form, devices):
    # In float64: this momentum is a difference of parameters over the learning rate, which makes their
    # rounding 50 times as large.
    one, metrics = run_alone("qg-dsgdm-n", precision=jnp.float64)
    many, sharded = run("qg-dsgdm-n", devices, form, precision=jnp.float64)
    assert many.params["Dense_0"]["kernel"].dtype == np.float64
    assert_equal(many, one, 1e-12)
    assert_equal(sharded, metrics, 1e-12)


FAULTS = Faults(drop=0.3, drop_burst=2.0, offline=0.1, offline_length=3, straggle=0.3, seed=5)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name, form, options",
    [
        *(
            ("dsgdm-n", "shard_map", {"graph": graph})
            for graph in ("torus:2x4", "random-matching", "star", "circulant:1,3")
        ),
        ("proxskip", "shard_map", {"local_steps": 2, "coins": 5}),
        *(("qg-dsgdm-n", form, {"faults": FAULTS}) for form in parallel.FORMS),
    ],
)
def test_graphs_coins_and_faults_are_the_same_on_four_devices(name, form, options):
    one, metrics = run_alone(name, **options)
    four, sharded = run(name, 4, form, **options)
    assert_equal(four, one)
    assert_equal(sharded.traffic, metrics.traffic, tolerance=0)


@pytest.mark.slow
def test_pmap_with_state_in_the_network():
    # Not rounding: there a difference in the last bit can become a whole level.
    options = {"compressor": compression.top_k(0.5), "local_steps": 2}
    one, _ = run("dsgt", 1, **options)
    assert_equal(run("dsgt", 4, "pmap", **options)[0], one)
    assert_equal(run("dsgt", 4, **options)[0], one)


@pytest.mark.parametrize(
    "name, blocks, options",
    [
        pytest.param("qg-dsgdm-n", 2, {}, marks=pytest.mark.slow),
        pytest.param(
            "dsgdm-n",
            1,
            {"objective": Objective(CLASSES), "model": Normalised()},
            marks=pytest.mark.slow,
        ),
        pytest.param("ngc", 2, {"objective": Objective(CLASSES)}, marks=pytest.mark.slow),
    ],
)
def test_devices_that_share_batches(name, blocks, options):
    one, metrics = run(name, 1, **options) if options else run_alone(name)
    many, sharded = run(name, blocks, batch_devices=4, **options)
    assert_equal(many, one)
    assert_equal(sharded, metrics)


@pytest.mark.parametrize(
    "name, devices, options",
    [
        pytest.param("dsgd", 4, {}, marks=pytest.mark.slow),
        ("isolated", 2, {"local_steps": 2}),
        pytest.param("sgp", 4, {"faults": Faults(drop=0.3)}, marks=pytest.mark.slow),
        pytest.param("sgp", 2, {"form": "pmap", "local_steps": 2}, marks=pytest.mark.slow),
        pytest.param("dsgd", 2, {"batch_devices": 4}, marks=pytest.mark.slow),
    ],
)
def test_feature_losses_and_sharpness_are_the_same_wherever_the_agents_are(name, devices, options):
    chosen = (
        ("prototype", 0.5),
        ("moon", 0.5),
        ("logit_distillation", 0.1),
        ("feature_norm", 0.01),
    )
    settings = {"objective": Objective(CLASSES, feature_losses=chosen, sam_rho=0.1)}
    network = {k: v for k, v in options.items() if k in ("local_steps", "faults")}
    one, metrics = run(name, 1, steps=5, **settings, **network)
    many, sharded = run(name, devices, steps=5, **settings, **options)
    assert_equal(many, one)
    assert_equal(sharded, metrics)
    assert (metrics.losses["prototype"] > 0).any()


@pytest.mark.parametrize("form", parallel.FORMS)
def test_agents_that_send_nothing_are_spread_too(form):
    one, _ = run("isolated", 1, objective=Objective(CLASSES))
    two, metrics = run("isolated", 2, form=form, objective=Objective(CLASSES))
    assert_equal(two, one)
    assert metrics.traffic.messages.shape == (AGENTS, 0)


@pytest.mark.slow
def test_each_step_with_int8_is_the_same_on_four_devices():
    """From the same state. What is then quantized is the same to the bit, and so are its levels.

    Two runs of their own part after some steps by one whole level of one value (1/127 of the largest),
    where rounding of the last bit has moved it past the middle between two levels.
    """
    options = {"compressor": compression.INT8, "local_steps": 2}
    algorithm = algorithms.create("dsgt")
    plan = parallel.Plan(4)
    plain, sharded = (
        training.make_step(
            MODEL,
            algorithm,
            Network(graphs.make("ring", AGENTS), devices=devices, **options),
            Objective(CLASSES),
            lambda t: jnp.float32(0.02),
        )
        for devices in (1, 4)
    )
    network = Network(graphs.make("ring", AGENTS), **options)
    state = training.init_state(MODEL, algorithm, network, Objective(CLASSES), IMAGE, KEY)
    one, four = jax.jit(plain), jax.jit(plan.wrap(sharded))
    for t in range(20):
        data = batch(AGENTS, seed=t, padded=t % 3)
        found, _ = four(plan.put(state), plan.put(data))
        state, _ = one(state, data)
        assert_equal(found._replace(key=()), plan.fetch(state._replace(key=())))
    assert consensus_distance(state.params) > 1e-3  # Something was there to be sent.


def test_each_device_sees_its_part_of_a_batch():
    """8 agents x 8 samples over 2 x 4 devices: the forward pass of each is on 2 samples, 4 times."""
    network = Network(graphs.make("ring", AGENTS), devices=2)
    plan = parallel.Plan(8, batch_devices=4)
    algorithm = algorithms.create("dsgd")
    objective = Objective(CLASSES)
    step = training.make_step(MODEL, algorithm, network, objective, lambda t: 0.1)
    state = training.init_state(MODEL, algorithm, network, objective, IMAGE, KEY)
    batches = batch(AGENTS, 8)
    text = jax.jit(plan.wrap(step)).lower(plan.put(state), batches).compile().as_text()
    # The hidden layer has 6 units.
    assert re.search(r"f32\[2,6\]\S* (dot|fusion)\(", text)
    assert not re.search(r"f32\[(4|8),8,6\]", text)


def test_all_parameters_cross_together_one_buffer_a_direction():
    made = graphs.make("ring", 8)
    network = Network(made, devices=4)
    plan = parallel.Plan(4)
    spec = jax.sharding.PartitionSpec(device_blocks.AXIS)
    params = {"kernel": jnp.zeros((8, 3, 5)), "bias": jnp.zeros((8, 5)), "scale": jnp.zeros(8)}
    params["counts"] = jnp.zeros((8, 2), jnp.bfloat16)
    mix = jax.shard_map(lambda x: mixed(network, x), mesh=plan.mesh, in_specs=spec, out_specs=spec)
    text = jax.jit(mix).lower(params).compile().as_text()
    moved = re.findall(r"= (f32|bf16)\[1,(\d+)\]\S* collective-permute(?:-start)?\(", text)
    # XLA's CPU compiler may compute in another type than bfloat16, but moves no more buffers.
    assert sorted(int(size) for _, size in moved) == [2, 2, 21, 21]


@pytest.mark.slow_except("objective0-1-shard_map")
@pytest.mark.parametrize("form", parallel.FORMS)
@pytest.mark.parametrize("objective, messages", [(Objective(CLASSES), 1), (CCL, 5)])
def test_a_step_on_a_ring_crosses_twice_for_each_kind_of_message(objective, messages, form):
    """One buffer a direction: gossip and cross-features share the models' crossing."""
    network = Network(graphs.make("ring", AGENTS), devices=4)
    plan, algorithm = parallel.Plan(4, form), algorithms.create("qg-dsgdm-n")
    step = training.make_step(MODEL, algorithm, network, objective, lambda t: jnp.float32(0.02))
    state = training.init_state(MODEL, algorithm, network, objective, IMAGE, KEY)
    program = jax.jit(plan.wrap(step)).lower(plan.put(state), plan.put(batch(AGENTS, 5)))
    # Numbers of one agent: its model; 5 images of 9 pixels; and for each of two neighbours 6 features
    # of 5 images, sums of the features of 4 classes, and how many samples they are of.
    numbers = [9 * 6 + 6 + 6 * 4 + 4, 5 * 9, 2 * 5 * 6, 2 * 4 * 6, 2 * 4][:messages]
    expected = {"collective-permute": (2 * messages, 2 * 4 * sum(numbers))}
    assert Hlo(program.compile().as_text()).collectives() == expected


@pytest.mark.slow
@pytest.mark.parametrize("name", ["qg-dsgdm-n", "ngc"])
def test_sites_compute_what_a_simulation_does(name):
    assert_equal(run(name, 4, sites=True), run_alone(name, gossip_steps=1))


def test_images_stay_at_their_site():
    network = Network(graphs.make("ring", AGENTS), devices=4, sites=True)
    plan, algorithm = parallel.Plan(4), algorithms.create("qg-dsgdm-n")
    step = training.make_step(MODEL, algorithm, network, CCL, lambda t: jnp.float32(0.02))
    state = training.init_state(MODEL, algorithm, network, CCL, IMAGE, KEY)
    program = jax.jit(plan.wrap(step)).lower(plan.put(state), plan.put(batch(AGENTS, 5)))
    # As above, without images and features of each: the model, sums of features, and counts.
    numbers = [9 * 6 + 6 + 6 * 4 + 4, 2 * 4 * 6, 2 * 4]
    expected = {"collective-permute": (2 * 3, 2 * 4 * sum(numbers))}
    assert Hlo(program.compile().as_text()).collectives() == expected


def test_more_devices_than_there_are_is_refused():
    with pytest.raises(ValueError, match="8 are available"):
        parallel.Plan(9)
    with pytest.raises(ValueError, match="divides 6"):
        Network(graphs.make("ring", 6), devices=4)
    with pytest.raises(ValueError, match="shard_map or pmap"):
        parallel.Plan(2, "xmap")


def test_what_a_program_has_to_expect_is_what_put_gives():
    """Among devices of one's own choice, which only a description has to be there of."""
    plan = parallel.Plan(2, among=jax.devices()[4:])
    assert list(plan.mesh.devices.flat) == jax.devices()[4:6] and plan.processes == 1
    tree = {"params": jnp.zeros((4, 3)), "step": jnp.int32(0), "key": KEY}
    expected, given = plan.expected(jax.eval_shape(lambda: tree)), plan.put(tree)
    for name, x in given.items():
        assert (expected[name].shape, expected[name].dtype) == (x.shape, x.dtype)
        assert expected[name].sharding.is_equivalent_to(x.sharding, x.ndim)
    with pytest.raises(ValueError, match="5 devices were requested, but 4 are available"):
        parallel.Plan(5, among=jax.devices()[4:])


class Settings:
    """JAX's, before it has started."""

    def __init__(self, number):
        self.values = {"jax_num_cpu_devices": number}

    def update(self, name, value):
        self.values[name] = value


@pytest.mark.parametrize("number, flags, last", [(-1, "", 6), (3, "", 3), (-1, "=3", -1)])
def test_a_number_of_cpu_devices_that_the_user_has_set_stays(number, flags, last, monkeypatch):
    """By JAX_NUM_CPU_DEVICES or `jax.config`, and by XLA_FLAGS, which JAX asks where it has -1."""
    monkeypatch.setattr(jax, "config", Settings(number))
    monkeypatch.setattr(parallel, "_requested", -1)
    monkeypatch.setenv(
        "XLA_FLAGS", f"--xla_force_host_platform_device_count{flags}" if flags else ""
    )
    for count in (4, 6):
        parallel.request_cpu_devices(count)
    assert jax.config.values == {"jax_num_cpu_devices": last}


class Running(Settings):
    """JAX's, once it has started."""

    def update(self, name, value):
        raise RuntimeError(f"{name} should be updated before backends are initialized")


@pytest.mark.parametrize(
    "requested, count, notes",
    [(-1, 9, 1), (-1, 8, 0), (4, 9, 0)],  # There are 8; the last follows a run on 4.
)
def test_too_few_cpu_devices_are_said_once(requested, count, notes, monkeypatch, capsys):
    monkeypatch.setattr(jax, "config", Running(requested))
    monkeypatch.setattr(parallel, "_requested", requested)
    monkeypatch.setenv("XLA_FLAGS", "")
    parallel._say_too_few.cache_clear()
    parallel.request_cpu_devices(count)
    parallel.request_cpu_devices(count)
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == notes
    assert all("with 8 CPU devices" in line and "JAX_NUM_CPU_DEVICES=9" in line for line in lines)


PREPARING = """
from ccl_jax import Config, prepare

config = Config(algorithm="optax", agents=6, devices=3, workdir="nowhere")
print(prepare(config).plan.devices)
"""


@pytest.mark.slow
def test_a_method_that_starts_jax_has_its_virtual_devices():
    """optax tries its optimizer on two numbers before data are read."""
    own = {k: v for k, v in os.environ.items() if k not in ("XLA_FLAGS", "JAX_NUM_CPU_DEVICES")}
    done = subprocess.run(
        [sys.executable, "-c", PREPARING], env=own, capture_output=True, text=True, check=True
    )
    assert done.stdout == "3\n"


def test_too_many_devices_are_refused_with_the_setting_that_limits_them(monkeypatch):
    monkeypatch.setenv("XLA_FLAGS", "--xla_force_host_platform_device_count=8")
    monkeypatch.setattr(parallel, "_requested", jax.config.values["jax_num_cpu_devices"])
    setting = "--xla_force_host_platform_device_count"
    with pytest.raises(
        ValueError, match=f"8 are available. Use 1 to 8, or set {setting} to another"
    ):
        parallel.Plan(9)
    with pytest.raises(ValueError, match=f"at most 8, or set {setting} to another"):
        parallel.usable_devices(1, batch_devices=9)


def test_usable_devices_divide_the_agents():
    assert [parallel.usable_devices(n) for n in (1, 6, 7, 8, 12, 16)] == [1, 6, 7, 8, 6, 8]


def test_virtual_devices_share_what_all_have():
    """A training set for each of fifty devices would fill the memory."""
    images = jnp.arange(1000, dtype=jnp.uint8)
    everywhere = parallel.Plan(4).replicate({"images": images})["images"]
    places = {shard.data.unsafe_buffer_pointer() for shard in everywhere.addressable_shards}
    assert len(everywhere.addressable_shards) == 4 and len(places) == 1
    np.testing.assert_array_equal(everywhere, images)


def test_stacks_are_divided_without_a_program_for_each_shape(caplog):
    models = jnp.arange(4 * 17.0).reshape(4, 17)
    with jax.log_compiles():
        placed = parallel.Plan(2).put(models)
    assert len(placed.devices()) == 2 and "compil" not in caplog.text.lower()
    np.testing.assert_array_equal(placed, models)


@pytest.mark.parametrize(
    "agents, processes, devices",
    [
        (16, 1, 4),
        (15, 1, 5),  # 4 do not divide 15.
        (2, 1, 2),
        (1000, 1, 4),
        (16, 2, 8),
        (
            134,
            1,
            2,
        ),  # Its other divisors are 67 and 134, and more than 64 take long to compile for.
    ],
)
def test_virtual_devices_for_four_processors(agents, processes, devices, monkeypatch):
    monkeypatch.setattr(parallel.os, "sched_getaffinity", lambda _: range(4), raising=False)
    assert parallel.cpu_devices(agents, processes) == devices


def test_devices_that_stay_idle_are_said(monkeypatch, capsys):
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    assert [parallel.usable_devices(n) for n in (16, 6)] == [8, 6]
    (line,) = capsys.readouterr().err.splitlines()
    assert_mentions(line, "note:", "6 of 8 devices", "6 agents")
