"""Sites on one machine do not each claim its accelerator."""

import os
import types

import pytest

from ccl_jax.devices import gpus, sharing


@pytest.mark.parametrize(
    "address, before, after, preallocate, note",
    [
        ("127.0.0.1:9911", "cuda", "cuda", "false", "share the GPU"),
        ("localhost:9911", "tpu,cpu", "cpu", None, "use the CPU"),
        ("localhost:9911", "tpu", "tpu", None, ""),
        ("localhost:9911", "cpu", "cpu", None, ""),
        ("site.example.org:9911", "cuda", "cuda", None, ""),
    ],
)
def test_local_sites_share_a_gpu_or_use_the_cpu(
    address, before, after, preallocate, note, monkeypatch, capsys
):
    values = {"jax_platforms": before}
    config = types.SimpleNamespace(values=values, update=values.__setitem__)
    monkeypatch.setattr(sharing, "jax", types.SimpleNamespace(config=config))
    monkeypatch.setattr(gpus, "supported", lambda: before == "cuda")
    monkeypatch.setattr(os, "environ", {})
    sharing.share_if_local([None, address])
    assert values["jax_platforms"] == after
    assert os.environ.get("XLA_PYTHON_CLIENT_PREALLOCATE") == preallocate
    printed = capsys.readouterr().err
    assert note in printed and bool(printed) == bool(note)
