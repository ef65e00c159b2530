"""What a result depends on beside its settings: JAX's own, and the processor."""

import os
import re
import subprocess
import sys

import jax
import pytest

import ccl_jax
from ccl_jax.devices import environment
from ccl_jax.runs.preparation import provenance
from tests.support.messages import assert_mentions

MADE = {
    "jax": "1",
    "device": "cpu x 1",
    "jax_settings": {"jax_enable_x64": True},
    "xla_flags": "",
    "instruction_set": "x86_64 AVX2",
    "command": ["a"],
}


def test_settings_that_differ_from_the_default_are_told():
    found = provenance.jax_settings()
    # Those of conftest.py.
    assert found["jax_numpy_dtype_promotion"] == "strict"
    assert "jax_enable_x64" not in found and "jax_default_prng_impl" not in found
    before = jax.config.values["jax_default_prng_impl"]
    jax.config.update("jax_default_prng_impl", "rbg")
    try:
        changed = provenance.jax_settings()
    finally:
        jax.config.update("jax_default_prng_impl", before)
    assert changed == found | {"jax_default_prng_impl": "rbg"}


@pytest.mark.slow
def test_settings_of_the_environment_are_told_too():
    untold = {k: v for k, v in os.environ.items() if not k.startswith("JAX_")}
    program = "from ccl_jax.runs.preparation import provenance; print(provenance.jax_settings())"
    done = subprocess.run(
        [sys.executable, "-c", program],
        env=untold | {"JAX_ENABLE_X64": "1", "JAX_DEFAULT_PRNG_IMPL": "rbg", "JAX_DEBUG_NANS": "0"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout == "{'jax_default_prng_impl': 'rbg', 'jax_enable_x64': True}\n"


@pytest.mark.parametrize(
    "name, bad, good",
    [("jax_disable_jit", True, False), ("jax_transfer_guard_host_to_device", "disallow", "allow")],
)
def test_settings_with_which_jax_cannot_train_are_refused(name, bad, good, tmp_path):
    before = jax.config.values[name]
    jax.config.update(name, bad)
    try:
        with pytest.raises(ValueError) as refused:
            ccl_jax.prepare(ccl_jax.Config(dataset="digits", workdir=str(tmp_path / "run")))
    finally:
        jax.config.update(name, before)
    assert_mentions(
        refused.value, f"{name}={bad}", name.upper(), f'jax.config.update("{name}", {good!r})'
    )
    environment.check_jax()


def test_the_instruction_set_is_the_machines():
    assert re.fullmatch(r"\S+( (SSE4_2|AVX\w*|AMX\w*))?", provenance.instruction_set())


def test_differences():
    assert provenance.differences(MADE, MADE | {"command": ["b"]}) == []
    now = MADE | {"xla_flags": "--xla_x", "jax_settings": {"jax_default_prng_impl": "rbg"}}
    assert provenance.differences(MADE, now) == [
        "jax_default_prng_impl default -> rbg",
        "jax_enable_x64 True -> default",
        "xla_flags default -> --xla_x",
    ]
    # An older run tells less, or settings of JAX that change no numbers.
    guarded = {"jax_settings": {"jax_transfer_guard": "log"}}
    assert provenance.differences(MADE | guarded, MADE | {"jax_settings": {}}) == []
    assert provenance.differences(MADE, MADE | {"plain_layers": True}) == []
    assert provenance.differences({"jax": "0"}, MADE) == ["jax 0 -> 1"]
