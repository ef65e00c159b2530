"""Secure sums are as precise as plain ones for any mixture of magnitudes."""

import fractions

import jax.numpy as jnp
import networkx as nx
import numpy as np
import pytest

from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.driver.step import secure_sums
from tests.sites.test_sums import sum_rows
from tests.support.site_queues import Sites


def single_sum(values):
    sites = Sites(nx.star_graph(len(values) - 1), is_secure=True)
    return sites.run(lambda x: secure_sums.total(x, "x", [values[x.site]], Protection.NONE))[0][0]


def sums_of_step(*arrays, gradients=1):
    """Sums arrays `[sites, ...]`."""
    sites = Sites(nx.star_graph(len(arrays[0]) - 1), is_secure=True)
    return sum_rows(sites, arrays, gradients=gradients)[0]


def sum_of_step(values):
    return sums_of_step(values)[0]


def assert_is_sum(total, values):
    columns = values.astype(np.float64).T.tolist()
    exact = [float(sum(map(fractions.Fraction, column))) for column in columns]
    assert total.dtype == values.dtype
    tolerance = 2 * float(jnp.finfo(values.dtype).eps)
    np.testing.assert_allclose(total.astype(np.float64), exact, rtol=tolerance, atol=0)


@pytest.fixture
def attempts(monkeypatch):
    """The number of entries in each attempt at a sum, without the flags."""
    sizes, compute = [], secure_sums.SecureSums._sum

    def record(self, name, summands, attached):
        if self._exchange.site == 0:
            sizes.append(sum(x.values.size for x in summands[:-attached]))
        return compute(self, name, summands, attached)

    monkeypatch.setattr(secure_sums.SecureSums, "_sum", record)
    return sizes


@pytest.mark.parametrize("sites", [3, 4, 17])
@pytest.mark.parametrize(
    "add, dtype, digits",
    [
        (single_sum, np.float16, 2),
        (single_sum, jnp.bfloat16, 30),
        (single_sum, np.float32, 30),
        (single_sum, np.float64, 300),
        (sum_of_step, np.float32, 30),
        (sum_of_step, np.float64, 300),
    ],
)
def test_every_entry_has_the_precision_of_its_type(add, dtype, digits, sites):
    random = np.random.default_rng(0)
    values = random.normal(size=(sites, 200)) * np.logspace(-digits, digits, 200)
    values[:, 0::4] = random.permuted(values[:, 0::4], axis=1)  # The sites differ in magnitude.
    values[0, 0::8] = -values[1, 0::8]
    values[random.random(values.shape) < 0.2] = 0
    assert_is_sum(add(values.astype(dtype)), values.astype(dtype))


@pytest.mark.parametrize("add", [single_sum, sum_of_step])
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize(
    "column",
    [(1e-20, 0, 0), (3e-20, -1e-20, 0), (3e38, -3e38, 1e-37), (1, -0.5, -0.5 + 2**-53), (0, 0, 0)],
)
def test_one_unusual_entry_is_precise(add, dtype, column):
    values = np.array([[1, 2, 3], column], dtype).T
    assert_is_sum(add(values), values)


def test_a_large_variance_leaves_the_mean_and_the_batch_weight_precise():
    gradient, weight = np.ones((3, 1), np.float32), np.float32([[0.3], [32], [7]])
    statistics = np.float32([[1e15, 10.1], [2e15, 20.2], [3e15, 60.3]])
    arrays = (gradient, statistics, weight)
    for total, values in zip(sums_of_step(*arrays), arrays, strict=True):
        assert_is_sum(total, values)


def test_a_gradient_that_is_small_throughout_is_precise():
    values = np.random.default_rng(0).uniform(1e-9, 2e-9, (3, 10)).astype(np.float32)
    assert_is_sum(sum_of_step(values), values)


def test_zeros_and_ordinary_small_entries_need_no_repetition(attempts):
    values = np.random.default_rng(0).uniform(1, 2, (4, 100)) * np.logspace(-11, 3, 100)
    values[:, 0::3] = 0
    total = sum_of_step(values.astype(np.float32))
    assert attempts == [100]
    np.testing.assert_allclose(total, values.sum(axis=0), rtol=2e-7, atol=3e-13)


def test_only_the_small_entries_are_summed_again(attempts):
    values = np.ones((3, 1000), np.float32)
    values[:, :500], values[0, :2] = 0, 1e-14
    assert_is_sum(sum_of_step(values), values)
    assert attempts == [1000, 2]
