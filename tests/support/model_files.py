"""Runs commands on a model from a file, each as if it were a new process."""

import sys
from pathlib import Path

import pytest

from ccl_jax.models import model_files
from experiments import cli, digits

QUICK = ("--agents=2", "--alpha=1", "--epochs=1", "--train_samples=128", "--batch_size=32")


def train(argv):
    """`experiments.digits`, with a short run of one method."""
    flags = [*QUICK, "--algorithm=qg-dsgdm-n", "--devices=1", "--noprogress", "--nofigures"]
    return cli.run_main(digits.main, digits.DEFAULTS, "", [argv[0], *flags, *argv[1:]])


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


@pytest.fixture
def command(tmp_path, monkeypatch, capsys, registries):
    """`command(main, *flags, code=0)` runs in an empty folder, and returns all that it printed."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # Edits come within a second.

    def restart():
        model_files._IMPORTED.clear()
        for name, module in list(sys.modules.items()):
            if Path(vars(module).get("__file__") or "/").is_relative_to(tmp_path):
                del sys.modules[name]

    def command(main, *flags, code=0):
        restart()
        returned = main(["command", *flags])
        printed = "".join(capsys.readouterr())
        assert returned == code, printed
        assert printed.count("error: ") == bool(code) and "Traceback" not in printed
        return printed

    yield command
    restart()
