"""What the system refuses a command is one line with a path and a remedy."""

import errno
import os
import resource

import pytest

from ccl_jax.runs import directory, trainer
from experiments import commands
from tests.support import tiny_main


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

    assert answer(start, capsys) == (
        2,
        "error: JAX cannot start with JAX_PLATFORMS=cpu,cuda: Unable to initialize backend 'cuda': "
        "none; set JAX_PLATFORMS=cpu to use the CPU, or unset it to let JAX choose the device",
    )


@pytest.mark.slow
def test_a_folder_for_figures_that_cannot_be_made_is_a_warning(tmp_path, capsys):
    (tmp_path / "figures").write_text("a file")
    flags = ["--algorithm=dsgd", "--agents=2", "--epochs=1", f"--workdir={tmp_path}", "--quiet"]
    assert tiny_main.main(["digits", *flags]) == 0
    assert [line.partition(": [")[0] for line in capsys.readouterr().err.splitlines()] == [
        f"warning: the figure {tmp_path}/figures/{name}.png could not be drawn"
        for name in ("partition", "accuracy")
    ]


def test_a_current_folder_that_was_removed(tmp_path, monkeypatch, capsys):
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    assert answer(os.getcwd, capsys) == (
        1,
        "error: No such file or directory; check the path, and that the current directory still exists",
    )


def test_a_disk_that_fills_up_while_metrics_are_written(tmp_path, capsys):
    """Files end at 100 bytes here; a run that has begun fails with 1, as it can go on."""
    run = directory.RunDirectory(tmp_path)
    limit = resource.getrlimit(resource.RLIMIT_FSIZE)

    def train():
        with trainer.writing_to(tmp_path):
            run.log({"epoch": 1, "text": 200 * "x"})

    resource.setrlimit(resource.RLIMIT_FSIZE, (100, limit[1]))
    try:
        code = commands.guard(train)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limit)
    assert (code, capsys.readouterr().err) == (
        1,
        f"error: {tmp_path} could not be written to (File too large). Free some space, then add "
        "--resume to continue from the last checkpoint.\n",
    )
