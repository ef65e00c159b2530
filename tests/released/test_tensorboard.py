"""The TensorBoard log that earlier releases had as a function."""

import resource
import sys

import pytest

from ccl_jax.compat import functions
from tests.support.messages import assert_mentions


@pytest.mark.parametrize("place", ["a full disk", "a file"])
def test_a_log_that_cannot_be_written_is_one_warning(place, tmp_path, capsys):
    """Here files end at 100 bytes, or the folder cannot be made."""
    (tmp_path / "file").write_text("")
    with functions.scalars(tmp_path / "before"):
        pass  # Else Python would write the packages' bytecode with this limit, and not whole.
    path = tmp_path / ("log" if place == "a full disk" else "file/log")
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100, before[1]))
    try:
        with functions.scalars(path) as write:
            for step in range(9):
                write({"step": step, "lr": 0.5, "loss": 2.0})
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    reason = "File too large" if place == "a full disk" else "Not a directory"
    assert_mentions(
        capsys.readouterr().err, "warning:", "TensorBoard", path, reason, "metrics.jsonl"
    )


def test_without_the_package_it_says_what_to_install(monkeypatch):
    functions.check_tensorboard()
    monkeypatch.setitem(sys.modules, "tensorboardX", None)
    with pytest.raises(ValueError, match="pip install 'tensorboardX>=2'"):
        functions.check_tensorboard()
