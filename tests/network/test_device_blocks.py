"""Blocks: which rows a device holds and receives, by hand, and that they are what it then has."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import Mesh, PartitionSpec

from ccl_jax import graphs
from ccl_jax.network import device_blocks


def test_a_ring_passes_the_ends_of_its_blocks():
    schedule = device_blocks.make_schedule(graphs.make("ring", 8), 4)
    # The last agent of the block before, then the first of the block after.
    assert [shift.rows.tolist() for shift in schedule.shifts] == [[[1]] * 4, [[0]] * 4]
    np.testing.assert_array_equal(schedule.place[0, [0, 1, 7, 2]], [0, 1, 2, 3])
    assert schedule.rows_moved == 2


def test_a_dense_graph_is_gathered():
    schedule = device_blocks.make_schedule(graphs.make("full", 6), 2)
    assert schedule.shifts is None and schedule.rows_moved == 3


@pytest.mark.parametrize("devices", [0, 2, 3, 4])
def test_agents_that_cannot_be_divided_are_refused(devices):
    with pytest.raises(ValueError, match=f"5 agents cannot be divided evenly among {devices} dev"):
        device_blocks.make_schedule(graphs.make("ring", 5), devices)


@pytest.mark.parametrize(
    "name, agents, devices",
    [("chain", 6, 3), ("full", 4, 2), ("torus", 16, 8), ("one-peer-exponential", 16, 8)],
)
def test_devices_collect_their_senders_and_receivers_of_all_rounds(name, agents, devices):
    graph = graphs.make(name, agents)
    schedule = device_blocks.make_schedule(graph, devices)
    x = jnp.arange(1.0, agents + 1)

    def collect(x):
        block = device_blocks.Block(schedule)
        return block.ids, block.collect(x)[block.place][None], block.mean(x)[None]

    mesh = Mesh(np.array(jax.devices()[:devices]), (device_blocks.AXIS,))
    split = PartitionSpec(device_blocks.AXIS)
    ids, known, mean = jax.jit(jax.shard_map(collect, mesh=mesh, in_specs=split, out_specs=split))(
        x
    )
    np.testing.assert_array_equal(ids, np.arange(agents))
    i, j = np.nonzero(graph.weights.sum(axis=0) + graph.weights.sum(axis=0).T)
    np.testing.assert_array_equal(known[i // (agents // devices), j], j + 1)
    np.testing.assert_allclose(mean, x.mean(), rtol=1e-6)


def test_sites_send_to_neighbours_only():
    """A star's centre hears all others, and they hear the centre."""
    star = graphs.make("star", 4)
    assert device_blocks.make_schedule(star, 4).shifts is None
    schedule = device_blocks.make_schedule(star, 4, sites=True)
    pairs = {pair for shift in schedule.shifts for pair in shift.pairs}
    assert pairs == {(0, 1), (0, 2), (0, 3), (1, 0), (2, 0), (3, 0)}
