"""The systemd unit in docs/site_operation.md."""

import configparser
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from tests.support import real_sites

ROOT = Path(__file__).parents[2]


@pytest.fixture
def unit():
    (text,) = re.findall(
        r"```ini\n(.*?)```", (ROOT / "docs/site_operation.md").read_text(), re.DOTALL
    )
    return text.replace("/srv/ccl/venv/bin/python", sys.executable)


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd is not installed")
def test_systemd_accepts_the_unit(unit, tmp_path):
    (file := tmp_path / "ccl-site.service").write_text(unit)
    done = subprocess.run(["systemd-analyze", "verify", file], capture_output=True, text=True)
    assert done.returncode == 0 and file.name not in done.stderr


@pytest.mark.slow
def test_its_command_has_the_exit_codes_that_the_unit_expects(unit, tmp_path, monkeypatch):
    parser = configparser.ConfigParser()
    parser.read_string(unit)
    service = parser["Service"]
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    real_sites.write_site_file(tmp_path, ["berlin", "oslo"])
    small = ["--model=digits-cnn", "--image_size=8", "--epochs=100000", "--nofigures"]
    small.append("--trust_peers")  # There are only two sites.
    small.append("--checkpoint_every=5")

    def start(name):
        command = shlex.split(service["ExecStart"].replace("berlin", name))
        quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
        return subprocess.Popen([*command, *small], cwd=tmp_path, **quiet)

    def saved_step():
        log = tmp_path / "runs/berlin/site.log"
        text = log.read_text() if log.exists() else ""
        return max(map(int, re.findall(r"Saved the checkpoint of step (\d+)", text)), default=0)

    assert start("berlin").wait(120) == int(service["RestartPreventExitStatus"])  # No images.
    for number, pixels in enumerate(
        np.random.default_rng(0).integers(0, 256, (20, 8, 8), np.uint8)
    ):
        (folder := tmp_path / f"images/{number % 2}").mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(folder / f"{number}.png")
    with real_sites.Processes(tmp_path) as sites:
        for name in ("berlin", "oslo"):
            (tmp_path / f"{name}.log").touch()
            sites.running[name] = start(name)
        sites.wait_until(lambda: saved_step() > 10)
        sites.running["berlin"].terminate()  # As `systemctl stop` does.
        assert sites.running["berlin"].wait(60) == int(service["SuccessExitStatus"])
        stopped_at = saved_step()
        sites.running["berlin"] = start("berlin")
        sites.wait_until(lambda: saved_step() > stopped_at + 10)
