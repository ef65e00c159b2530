"""Quick compilation works with every supported version of JAX."""

import pytest

from ccl_jax.devices import compilation


@pytest.mark.parametrize("option", ["xla_cpu_use_fusion_emitters", "an_option_that_xla_removed"])
def test_a_function_is_compiled_whether_or_not_xla_has_the_option(option, monkeypatch):
    monkeypatch.setattr(compilation, "_WITHOUT_FUSION_EMITTERS", {option: False})
    uncached = compilation._has_simpler_generator.__wrapped__
    monkeypatch.setattr(compilation, "_has_simpler_generator", uncached)
    power = compilation.quick_jit(lambda x, n: x**n, level=0, static_argnums=1)
    assert power(3.0, 2) == 9
