"""SOAP limits the threads of the LAPACK that JAX calls, and never those of NumPy."""

import jax.numpy as jnp
import pytest
import scipy.linalg
import threadpoolctl

from ccl_jax.algorithms import _lapack_threads, soap


def threads_of(package):
    libraries = threadpoolctl.ThreadpoolController().select(internal_api="openblas").info()
    return [x["num_threads"] for x in libraries if f"/{package}.libs/" in x["filepath"]]


def one_update():
    optimizer, params = soap(1.0), jnp.ones((2, 2))
    optimizer.update(params, optimizer.init(params), params)


@pytest.fixture(autouse=True)
def two_threads(monkeypatch):
    if not threads_of("numpy") or not threads_of("scipy"):
        pytest.skip("NumPy and SciPy are not Linux wheels with OpenBLAS")
    monkeypatch.delenv("OPENBLAS_NUM_THREADS", raising=False)
    _lapack_threads.limit.cache_clear()
    with threadpoolctl.threadpool_limits(2, "blas"):
        yield
    _lapack_threads.limit.cache_clear()


def test_only_the_library_of_jax_is_limited():
    one_update()
    assert (threads_of("numpy"), threads_of("scipy")) == ([2], [1])


def test_the_environment_takes_precedence(monkeypatch):
    monkeypatch.setenv("OPENBLAS_NUM_THREADS", "2")
    one_update()
    assert (threads_of("numpy"), threads_of("scipy")) == ([2], [2])


def test_a_library_that_numpy_may_share_is_left_alone(monkeypatch, tmp_path):
    monkeypatch.setattr(scipy, "__file__", str(tmp_path / "scipy/__init__.py"))
    with pytest.warns(UserWarning, match="OPENBLAS_NUM_THREADS=1"):
        one_update()
    assert (threads_of("numpy"), threads_of("scipy")) == ([2], [2])
