"""Test settings: eight virtual CPU devices, strict dtypes and ranks, warnings as errors.

The environment is set before jax is imported anywhere, as XLA reads it once.
"""

import gc
import itertools
import os
import socket
import sys
import threading
from importlib import metadata

os.environ["JAX_PLATFORMS"] = os.environ.get("CCL_TEST_PLATFORM", "cpu")
os.environ["MPLBACKEND"] = "agg"
# PyTorch computes reference values. With several threads, its first call of a function such as tanh
# sometimes has low accuracy: https://github.com/pytorch/pytorch/issues/188792
os.environ["MKL_NUM_THREADS"] = "1"
# Most of the time goes into compiling programs that run for a few steps: compile them quickly. To test
# what users run, `JAX_DISABLE_MOST_OPTIMIZATIONS=0 pytest`; the parity tests have a process that always
# does. `XLA_FLAGS=--xla_cpu_max_isa=SSE4_2 pytest` (or AVX, AVX2) compiles for a smaller processor.
os.environ.setdefault("JAX_DISABLE_MOST_OPTIMIZATIONS", "1")
# Converting the deep stacks of pytest into source locations takes a tenth of the time.
os.environ.setdefault("JAX_TRACEBACK_IN_LOCATIONS_LIMIT", "0")
# XLA's code for fusions without MLIR, which JAX 0.11 no longer has, takes a third of the time.
os.environ["XLA_FLAGS"] = os.environ.get("XLA_FLAGS", "") + (
    " --xla_cpu_use_fusion_emitters=false --xla_cpu_parallel_codegen_split_count=1"
    if os.environ["JAX_DISABLE_MOST_OPTIMIZATIONS"] == "1" and metadata.version("jax") < "0.11"
    else ""
)

import jax
import pytest

# No test asks a published server for data, nor does a program that it starts: downloads are off, and
# where a test has them on, its own server answers, or this socket of the tests, which refuses.
nobody = socket.socket()
nobody.bind(("127.0.0.1", 0))
os.environ["CCL_DOWNLOAD"] = "0"
os.environ["CCL_MIRROR"] = f"http://127.0.0.1:{nobody.getsockname()[1]}"
nobody.detach()  # Open until the process ends.

# Tracing makes many objects that live for long: to look through them as often as Python does by default
# takes a twentieth of the time.
gc.freeze()
gc.set_threshold(200_000, 20, 100)

jax.config.update("jax_num_cpu_devices", 8)
jax.config.update("jax_numpy_dtype_promotion", "strict")
jax.config.update("jax_numpy_rank_promotion", "raise")

_states = itertools.count()


@pytest.fixture(scope="session", autouse=True)
def eight_devices():
    """JAX starts before a test's run can ask it for fewer devices, which all later tests would have."""
    assert jax.device_count() == 8 or jax.default_backend() != "cpu"


@pytest.fixture(scope="session", autouse=True)
def no_data_of_this_machine():
    """What a developer keeps where datasets usually lie is not found by tests."""
    from ccl_jax.data import fetch

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fetch, "usual_places", list)
        yield


@pytest.fixture(scope="session", autouse=True)
def one_compilation_at_a_time():
    """Sites in threads need the same programs at once. If they take turns, all but one use the cache."""
    from jax._src import compiler

    lock, compile_or_get_cached = threading.RLock(), compiler.compile_or_get_cached

    def in_turn(*args, **kwargs):
        with lock:
            return compile_or_get_cached(*args, **kwargs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(compiler, "compile_or_get_cached", in_turn)
        yield


def ledgers_in(factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(factory.getbasetemp() / f"state-{next(_states)}"))
        yield


@pytest.fixture(scope="session", autouse=True)
def ledgers_of_fixtures(tmp_path_factory):
    """Sites that a shared fixture starts must not write to the developer's ledgers."""
    yield from ledgers_in(tmp_path_factory)


@pytest.fixture(autouse=True)
def ledgers_of_test(tmp_path_factory):
    """Every test begins with empty default ledgers."""
    yield from ledgers_in(tmp_path_factory)


@pytest.fixture(scope="module", autouse=True)
def forget():
    """Frees a module's compiled functions, and undoes the `compile_cache` setting of its last run."""
    from ccl_jax.devices import environment

    yield
    jax.clear_caches()
    environment.keep_programs(None)


@pytest.fixture
def registries():
    """What a test registers, or runs as an extension, is forgotten after it."""
    from ccl_jax import algorithms, graphs, losses, models, tasks
    from ccl_jax.data import datasets
    from ccl_jax.models import pretrained
    from ccl_jax.network import compression
    from ccl_jax.runs import trackers
    from ccl_jax.training import metrics
    from experiments import extensions

    tables = [module.REGISTRY for module in (algorithms, datasets, losses, metrics, tasks)]
    tables += [graphs.GRAPHS, models.MODELS, compression.REGISTRY]
    tables += [trackers.REGISTRY, pretrained.REGISTRY]
    before, loaded, path = [table.copy() for table in tables], [*extensions.LOADED], [*sys.path]
    yield
    for table, entries in zip(tables, before, strict=True):
        table.clear()
        table.update(entries)
    extensions.LOADED[:], sys.path[:] = loaded, path


@pytest.fixture
def optimized(monkeypatch):
    """Compiles with all optimizations, for tests of small differences and of large models."""
    monkeypatch.setenv("JAX_DISABLE_MOST_OPTIMIZATIONS", "0")  # For processes that the test starts.
    quickly = jax.config.values["jax_disable_most_optimizations"]
    jax.config.update("jax_disable_most_optimizations", False)
    yield
    jax.config.update("jax_disable_most_optimizations", quickly)


@pytest.fixture
def float64():
    """In double precision, for limits, rates and identities: what is left of an error is the code's."""
    with jax.enable_x64(True):
        yield


@pytest.fixture(params=["float64", pytest.param("float32", marks=pytest.mark.slow)])
def eps(request):
    """In single and in double precision: what rounding adds to 1. An identity holds to some of it."""
    with jax.enable_x64(request.param == "float64"):
        yield float(jax.numpy.finfo(request.param).eps)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--kills", type=int, default=1, help="how often test_kill.py kills each of its runs"
    )
    parser.addoption("--seeds", type=int, help="the number of seeds in tests of seeded properties")
    parser.addoption(
        "--measure",
        action="store_true",
        help="run separate hosts at the published size, and check times; needs an idle machine",
    )


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    """Applies `slow_except` to the cases of a test function, and checks the ids that it names."""
    cases = yield
    marker = isinstance(cases, list) and cases[0].get_closest_marker("slow_except")
    if not marker:
        return cases
    fast = {case.callspec.id for case in cases if not case.get_closest_marker("slow")}
    if wrong := set(marker.args) - fast:
        pytest.fail(
            f"{cases[0].originalname}: the cases {sorted(wrong)} do not exist or are marked as slow. "
            f"In slow_except, choose from {sorted(fast)}.",
            pytrace=False,
        )
    for case in cases:
        if case.callspec.id not in marker.args:
            case.add_marker(pytest.mark.slow)
    return cases


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Starts with the folder of the longest files, which one worker would otherwise finish alone."""
    items.sort(key=lambda item: item.path.parent.name != "training")


def pytest_configure(config: pytest.Config) -> None:
    # Most of the time goes into compiling, and much of it into programs compiled before. All workers
    # share one cache. JAX does not lock it, but it compiles again if it reads an unfinished entry.
    for name, value in (
        ("jax_compilation_cache_dir", str(config.cache.mkdir("jax"))),
        ("jax_persistent_cache_min_compile_time_secs", 0),
        ("jax_persistent_cache_min_entry_size_bytes", -1),
    ):
        jax.config.update(name, value)
        os.environ[name.upper()] = str(value)  # for the processes that tests start
    config.addinivalue_line("filterwarnings", "error")
    # Other people's warnings that we can do nothing about are named here, one by one.
    config.addinivalue_line("filterwarnings", "ignore::DeprecationWarning:tensorflow_datasets")
    config.addinivalue_line("filterwarnings", "ignore:jax.sharding.Single:DeprecationWarning:orbax")
    config.addinivalue_line("filterwarnings", "ignore:jax.array:DeprecationWarning:flax")
    # A run that was killed while writing leaves a damaged entry, which is compiled anew.
    config.addinivalue_line("filterwarnings", "default:Error reading persistent compilation cache")
