import jax
import pytest

from tests.support import array_sites, digits_of_sites, real_sites


@pytest.fixture(scope="session")
def digits(tmp_path_factory):
    """Returns a function of site names, such as "abc", that gives a folder with their images."""

    def folder_of(names):
        folder = tmp_path_factory.mktemp("digits")
        digits_of_sites.write(folder, names)
        return folder

    return folder_of


@pytest.fixture
def promotion_in_threads():
    """Flax and Optax rely on JAX's default rules. A context would not reach the sites' threads."""
    jax.config.update("jax_numpy_dtype_promotion", "standard")
    jax.config.update("jax_numpy_rank_promotion", "allow")
    yield
    jax.config.update("jax_numpy_dtype_promotion", "strict")
    jax.config.update("jax_numpy_rank_promotion", "raise")


@pytest.fixture
def folder(tmp_path, promotion_in_threads):
    """Has the site file and keys of `array_sites`."""
    real_sites.write_site_file(tmp_path, array_sites.NAMES)
    return tmp_path


@pytest.fixture
def measure(pytestconfig):
    """Whether to repeat the published measurements, instead of running shorter versions."""
    return pytestconfig.getoption("measure")
