"""What the system refuses a command is one line with a path and a remedy."""

import errno
import os
import resource

import pytest

from ccl_jax.runs.storage import directory
from experiments._support import commands
from tests.support.messages import assert_mentions


def answer(body, capsys) -> tuple[int, str]:
    code = commands.guard(body)
    (line,) = capsys.readouterr().err.splitlines()
    return code, line


@pytest.mark.parametrize(
    "number, remedy",
    [
        (
            errno.ENOSPC,
            "No space left on device; free some space on that disk, or choose a path on another one",
        ),
        (errno.EROFS, "Read-only file system; choose a writable path"),
        (errno.EACCES, "Permission denied; change its permissions, or choose another path"),
        (errno.EIO, "Input/output error"),
    ],
)
def test_what_the_system_refuses(number, remedy, capsys):
    def fail(*path):
        raise OSError(number, os.strerror(number), *path)

    assert answer(lambda: fail("/data/x"), capsys) == (1, f"error: /data/x: {remedy}")
    assert answer(fail, capsys) == (1, f"error: {remedy}")


def test_a_platform_that_is_missing_among_others(monkeypatch, capsys):
    """JAX says it once, and then goes on with the others."""
    monkeypatch.setenv("JAX_PLATFORMS", "cpu,cuda")

    def start():
        raise RuntimeError("Unable to initialize backend 'cuda': none")

    code, line = answer(start, capsys)
    assert code == 2
    assert_mentions(line, "JAX_PLATFORMS=cpu,cuda", "backend 'cuda'", "set JAX_PLATFORMS=cpu ")


def test_a_current_folder_that_was_removed(tmp_path, monkeypatch, capsys):
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    code, line = answer(os.getcwd, capsys)
    assert code == 1
    assert_mentions(line, "No such file", "current directory")


def test_a_disk_that_fills_up_while_metrics_are_written(tmp_path, capsys):
    """Files end at 100 bytes here; a run that has begun fails with 1, as it can go on."""
    run = directory.RunDirectory(tmp_path)
    limit = resource.getrlimit(resource.RLIMIT_FSIZE)

    def train():
        with directory.writing_to(tmp_path):
            run.log({"epoch": 1, "text": 200 * "x"})

    resource.setrlimit(resource.RLIMIT_FSIZE, (100, limit[1]))
    try:
        code = commands.guard(train)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limit)
    assert code == 1
    assert_mentions(capsys.readouterr().err, "error:", tmp_path, "File too large", "--resume")
