"""What `train_at_site` needs for large models: one copy, short restarts, several devices, lazy data."""

import gc
import json
import shutil

import grain
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import ccl_jax
from ccl_jax._core import memory_limit
from ccl_jax.sites._transport import payloads
from ccl_jax.sites._transport.formats import Arrays, Spec
from ccl_jax.sites.arrays._data import SiteData
from ccl_jax.sites.driver import fingerprints, reductions
from ccl_jax.sites.driver.step import stages
from tests.support.array_sites import (
    NAMES,
    RING,
    STEPS,
    Crash,
    X,
    Y,
    assert_close,
    at_all_sites,
    classifier,
    crash_at,
    mlp,
    mlp_params,
    simulate,
    train,
)

slow = pytest.mark.slow
ONLY_HEAD = {"hidden": False, "head": True}


def test_frozen_parameters_are_held_once_and_never_saved(folder):
    program, params = classifier(trainable=ONLY_HEAD), jax.device_put(mlp_params())
    addresses = set()

    def on_step(state, _):
        addresses.add(state.params["hidden"].unsafe_buffer_pointer())

    consensus, *_ = at_all_sites(train, program, folder, state=params, on_step=on_step)[0]
    assert_close(consensus[0], ccl_jax.consensus(simulate(program).params))
    addresses.add(consensus[0]["hidden"].unsafe_buffer_pointer())
    assert addresses == {params["hidden"].unsafe_buffer_pointer()}
    for file in (folder / "a").rglob("*.npz"):
        with np.load(file) as arrays:
            assert all(x.shape[-2:] != (10, 6) for x in arrays.values())
    assert_close(ccl_jax.load_site_model(folder / "a", params), consensus, atol=0)
    other = params | {"hidden": params["hidden"].at[0, 0].mul(1 + 2e-7)}
    with pytest.raises(ValueError, match="omits the frozen parameter params/hidden"):
        ccl_jax.load_site_model(folder / "a", other)
    with pytest.raises(ValueError, match="one of the frozen parameters is not the same"):
        train(program, folder, "a", state=other)


def test_a_step_reuses_its_memory_and_the_arrays_of_a_callback_stay_valid(folder, monkeypatch):
    monkeypatch.setattr(stages, "_RECYCLED_VALUES", 1)
    monkeypatch.setattr(payloads, "_RECYCLED_BYTES", 1)
    program, kept, addresses = classifier(), {}, {}
    ways_to_keep = {
        3: lambda x: x,
        5: np.asarray,
        7: lambda x: jax.device_put(x, jax.devices("cpu")[0]),
        9: lambda x: x.addressable_data(0),
    }

    def on_step(state, _):
        addresses[int(state.step)] = state.params["head"].unsafe_buffer_pointer()
        if keep := ways_to_keep.get(int(state.step)):
            kept[int(state.step)] = keep(state.params["head"])

    def run(site):
        return train(
            program, folder, site, state=mlp_params(), on_step=on_step if site == "a" else None
        )

    kept[STEPS] = at_all_sites(run)[0].state.params["head"]
    assert len(kept) == 5
    for step, head in kept.items():
        assert_close(head[0], simulate(program, step).params["head"][0])
    assert addresses[3] != addresses[4] == addresses[5] != addresses[6] == addresses[7]


def test_the_memory_of_a_message_is_reused_only_when_nothing_refers_to_it():
    recycler = payloads.Recycler()

    def receive():
        return jax.device_put(np.frombuffer(recycler.allocate(1 << 21)[64:], np.float32))

    first, second = receive(), receive()
    address = first.unsafe_buffer_pointer()
    assert second.unsafe_buffer_pointer() != address
    del first
    gc.collect()  # JAX releases NumPy arrays lazily.
    assert receive().unsafe_buffer_pointer() == address


@slow
def test_a_run_from_a_whole_state_saves_a_whole_model_and_accepts_other_sites(folder):
    program = classifier(trainable=ONLY_HEAD)

    def run(site):
        return train(program, folder, site, **{} if site == "a" else {"state": mlp_params()})

    consensus, *_ = at_all_sites(run)[0]
    assert_close(ccl_jax.load_site_model(folder / "a", mlp_params(seed=1)), consensus, atol=0)


@pytest.mark.slow_except("tree-all-reduce-9")
@pytest.mark.parametrize(
    ("name", "continues_after"), [("tree-all-reduce", 9), ("all-reduce", 9), ("dsgd", 7)]
)
@pytest.mark.filterwarnings("ignore:all-reduce weights")
def test_a_restart_repeats_steps_only_if_the_states_differ(name, continues_after, folder):
    program, steps = classifier(name), {site: [] for site in NAMES}

    def run(site):
        def record(state, _):
            steps[site].append(int(state.step))

        if site == "a":
            with pytest.raises(Crash):
                train(program, folder, site, checkpoint_every=7, on_step=crash_at(9))
            shutil.rmtree(folder / "a/checkpoints/9")  # As if the site had been killed.
        return train(program, folder, site, checkpoint_every=7, on_step=record)

    (params, _), _, summary = at_all_sites(run)[0]
    assert_close(params, ccl_jax.consensus(simulate(program).params))
    assert summary["complete"] and steps["a"] == list(range(continues_after + 1, STEPS + 1))
    assert steps["b"] == steps["c"] == [*range(1, 10), *steps["a"]]
    assert ("Received the model" in (folder / "a/site.log").read_text()) == (name != "dsgd")


@pytest.mark.parametrize(
    ("groups", "files"),
    [
        ("0::/jobs/7", {"jobs/7/memory.max": "max", "jobs/memory.max": "1000"}),
        ("3:cpu:/\n2:memory:/docker/7", {"memory/memory.limit_in_bytes": "1000"}),
    ],
)
def test_the_limit_of_a_container_is_found(groups, files, tmp_path):
    assert memory_limit.total_bytes(tmp_path) > 1e8
    texts = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (texts | {"proc/self/cgroup": groups}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert memory_limit.total_bytes(tmp_path) == 1000


def test_a_large_message_refers_to_its_arrays():
    arrays = [np.arange(size, dtype=np.float32) for size in (300_000, 0, 5, 100)]
    payload = Arrays(tuple(map(Spec.of, arrays))).encode(arrays)
    whole = b"".join(x.tobytes() for x in arrays)
    for start, stop in [(0, 10), (1_199_990, 1_200_030), (1_200_000, 2_000_000)]:
        assert b"".join(payloads.between(payload, start, stop)) == whole[start:stop]
    assert np.shares_memory(payloads.between(payload, 0, 8)[0], arrays[0])


@pytest.mark.parametrize("position", [0, 5000, 9999])
def test_the_quick_checksum_notices_one_bit(position):
    values = np.ones(10_000, np.float32)
    changed = values.copy()
    changed[position] = np.nextafter(values[0], 2 * values[0])
    assert fingerprints.quick_digest([values]) != fingerprints.quick_digest([changed])


def test_devices_reduce_a_model_as_the_host_does(monkeypatch):
    monkeypatch.setattr(reductions, "_MAX_ROWS", 3)
    arrays = [np.float32(np.random.default_rng(0).normal(size=(n, 2))) for n in (20_001, 4096, 3)]
    mesh = jax.make_mesh((2,), ("model",), (AxisType.Auto,), devices=jax.devices()[:2])
    sharded = jax.device_put(arrays, NamedSharding(mesh, P(None, "model")))
    assert fingerprints.quick_digest(sharded) == fingerprints.quick_digest(arrays)
    assert reductions.all_finite(sharded)
    assert not reductions.all_finite([*sharded, sharded[0].at[7, 1].set(jnp.inf)])


@slow
def test_each_of_several_devices_holds_the_frozen_parameters_once(folder):
    def addresses(params):
        return [x.data.unsafe_buffer_pointer() for x in params["hidden"].addressable_shards]

    mesh = jax.make_mesh((2,), ("data",), (AxisType.Auto,), devices=jax.devices()[:2])
    params = jax.device_put(mlp_params(), NamedSharding(mesh, P()))
    program = classifier(trainable=ONLY_HEAD)

    def run(site):
        return train(
            program, folder, site, **{"state": params, "devices": 2} if site == "a" else {}
        )

    consensus, state, _ = at_all_sites(run)[0]
    assert addresses(state.params) == addresses(consensus[0]) == addresses(params)


def test_sites_with_different_numbers_of_devices_divide_their_batches(folder):
    shards = set()

    def observed(params, x):
        jax.debug.inspect_array_sharding(x, callback=lambda s: shards.add(s.shard_shape((8, 10))))
        return mlp(params, x)

    _, step = ccl_jax.make_train_step(observed, RING, "tree-all-reduce", learning_rate=0.05)
    program = classifier()

    def run(site):
        devices = {"a": 1, "b": 4, "c": jax.devices()[6:]}[site]
        return train(program, folder, site, step=step, state=mlp_params(), devices=devices)

    for consensus, _, _ in at_all_sites(run):
        assert_close(consensus[0], ccl_jax.consensus(simulate(program).params))
    assert {(2, 10), (4, 10)} <= shards


@slow
@pytest.mark.parametrize("axis_type", [AxisType.Auto, AxisType.Explicit])
@pytest.mark.parametrize("algorithm", ["tree-all-reduce", "diloco", "qg-dsgdm-n"])
def test_sharded_parameters_stay_sharded_after_a_restart(algorithm, axis_type, folder):
    program = classifier(algorithm, local_steps=3 if algorithm == "diloco" else 1)
    mesh = jax.make_mesh((3, 2), ("data", "model"), (axis_type,) * 2, devices=jax.devices()[:6])
    shardings = {"hidden": NamedSharding(mesh, P(None, "model")), "head": NamedSharding(mesh, P())}
    sharded = {"state": jax.device_put(mlp_params(), shardings), "devices": None}

    def run(site):
        options = {"validation": (X, Y)} | (sharded if site == "b" else {})
        if site == "b":
            with pytest.raises(Crash), jax.set_mesh(mesh):
                train(program, folder, site, on_step=crash_at(5), **options)
        return train(program, folder, site, **options)

    (params, _), state, _ = at_all_sites(run)[1]
    assert_close(params, ccl_jax.consensus(simulate(program).params))
    assert params["hidden"].sharding == shardings["hidden"]
    like_hidden = [x for x in jax.tree.leaves(state) if x.shape == (1, 10, 6)]
    assert len(like_hidden) > 1 and all(
        x.sharding.shard_shape(x.shape) == (1, 10, 3) for x in like_hidden
    )


class Lazy:
    """Like an array of HDF5 or Zarr, which must not be read whole."""

    def __init__(self, array):
        self._array, self.shape, self.rows_read = array, array.shape, 0

    def __getitem__(self, index):
        self.rows_read += 1 if isinstance(index, int) else len(self._array[index])
        return self._array[index]

    def __array__(self, *_, **__):
        pytest.fail("The whole array was read.")


def site_data(data):
    return SiteData(data, None, None, batch_size=8, seed=0, privacy=None)


def test_sources_and_lazy_arrays_yield_the_batches_of_arrays():
    lazy, source = Lazy(X), grain.MapDataset.range(60).map(lambda i: ({"x": X[i]}, Y[i]))
    arrays, *others = map(site_data, [({"x": X}, Y), ({"x": lazy}, list(Y)), source])
    lazy.rows_read = 0
    for other in others:
        found, wanted = (
            next(x.batches([60, 70], site=0, steps=range(11, 12))) for x in (other, arrays)
        )
        assert_close(found, wanted, atol=0)
        assert other.scan.largest_label == 1
    assert lazy.rows_read == 8 and others[0].digest == arrays.digest
    assert site_data(source.map(lambda x: (x[0], 1 - x[1]))).digest != others[1].digest


@pytest.mark.parametrize(
    ("element", "message"),
    [
        (lambda i: {"x": X[i], "y": Y[i]}, r"data\[0\] is a dict that is not a pair"),
        (lambda i: (X[i, : 10 - i], Y[i]), r"data\[1\] is .*Pad or convert"),
        (lambda i: (X[i], Y[i], -1), "weights contains a negative"),
        (lambda i: (X[i], "cat"), "Convert it to numbers"),
    ],
)
def test_a_source_with_unusable_elements_is_refused(element, message):
    with pytest.raises(ValueError, match=message):
        site_data(grain.MapDataset.range(5).map(element))


def with_optimizer(algorithm, optimizer, **options):
    if algorithm == "optax":
        return classifier(optimizer, **options)
    return classifier(
        algorithm, learning_rate=None, hyperparameters={"optimizer": optimizer}, **options
    )


def with_schedule():
    return optax.sgd(optax.linear_schedule(0.1, 0.01, STEPS))


OPTIMIZERS = {
    "apply_if_finite": lambda: optax.apply_if_finite(optax.adam(0.01), 5),
    "zero_nans": lambda: optax.chain(optax.zero_nans(), with_schedule()),
}


@pytest.mark.parametrize(
    ("name", "algorithm"),
    [
        ("apply_if_finite", "tree-all-reduce"),
        pytest.param("zero_nans", "tree-all-reduce", marks=slow),
        pytest.param("apply_if_finite", "diloco", marks=slow),
        pytest.param("apply_if_finite", "optax", marks=slow),
    ],
)
def test_an_optimizer_skips_the_same_gradients_as_in_a_simulation(name, algorithm, folder):
    step, state, _ = with_optimizer(algorithm, OPTIMIZERS[name]())
    program = (step, state, (np.where(np.arange(60)[:, None] == 3, np.float32("nan"), X), Y))
    (params, _), _, summary = at_all_sites(train, program, folder)[0]
    with pytest.warns(UserWarning, match="is nan"):
        assert_close(params, ccl_jax.consensus(simulate(program).params))
    rows = map(json.loads, (folder / "a/metrics.jsonl").read_text().splitlines())
    assert summary["complete"] and any(row["loss"] is None for row in rows)


@slow
@pytest.mark.parametrize("algorithm", ["tree-all-reduce", "diloco", "optax"])
def test_a_site_without_its_directory_has_the_counters_of_the_others(algorithm, folder):
    optimizer = optax.apply_if_finite(optax.MultiSteps(with_schedule(), 3), 5)
    local_steps = 4 if algorithm == "diloco" else 1
    program = with_optimizer(algorithm, optimizer, local_steps=local_steps)

    def run(site):
        if site == "b":
            with pytest.raises(Crash):
                train(program, folder, site, steps=31, checkpoint_every=2, on_step=crash_at(18))
            shutil.rmtree(folder / site)
        state = train(program, folder, site, steps=31, checkpoint_every=2).state
        return [int(x[0]) for x in jax.tree.leaves(state.algorithm) if x.dtype == jnp.int32]

    # No skipped steps, 1 step of the 11th accumulation, and 10 updates of the schedule.
    assert at_all_sites(run) == [[0, 0, 1, 10, 10]] * 3
