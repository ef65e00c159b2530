"""The device check passes on a healthy machine, and each check fails for an injected fault."""

import json

import pytest

from experiments.check_device import command
from experiments.check_device._anonymize import anonymize

# An extension with which the default device runs the code for TPUs, and has a fault.
EMULATED_TPU = """
import multiprocessing, os, time
import jax, jax.numpy as jnp
from ccl_jax import lowering
from ccl_jax.runs.checkpoints import Checkpoints
from experiments.check_device import _tasks

def distort(owner, name, change):
    usual = getattr(owner, name)
    setattr(owner, name, lambda *args, **kwargs: change(usual(*args, **kwargs)))

def scaled(factor):
    return lambda tree: jax.tree.map(lambda x: factor * x if x.dtype == "float32" else x, tree)

if multiprocessing.current_process().name == "device":
    lowering.platform = lambda: "tpu"
    {}
"""
WRONG_GRADIENT = "distort(lowering, 'unfold_kernels', scaled(1.05))"
FAULTS = {
    "parity-lenet5": "distort(lowering, 'unfused', scaled(1.01))",
    "parity-resnet20": WRONG_GRADIENT,
    "ccl": WRONG_GRADIENT,
    "relaysgd": WRONG_GRADIENT,
    "soap": "distort(jnp.linalg, 'eigh', lambda x: (x[0], x[1].mT))",
    "groups": "distort(jax.lax, 'map', scaled(1.05))",
    "devices": "[distort(jax.lax, x, scaled(0.99)) for x in ('ppermute', 'all_gather')]",
    "resume": "distort(Checkpoints, 'read', lambda x: x._replace(algorithm=scaled(0.9)(x.algorithm)))",
}


@pytest.fixture
def check(tmp_path, registries, optimized):
    """Runs the command; returns its exit code and the checks in its report.

    Without optimizations, the code for TPUs runs several times more slowly on a CPU.
    """

    def run(*flags, fault=None):
        if fault:
            (tmp_path / "fault.py").write_text(EMULATED_TPU.format(fault))
            flags += (f"--extension={tmp_path / 'fault.py'}",)
        code = command.main(["check_device", f"--output={tmp_path / 'report.json'}", *flags])
        text = (tmp_path / "report.json").read_text()
        assert str(tmp_path) not in text
        return code, json.loads(text)["checks"]

    return run


def test_a_cpu_reports_the_comparisons_that_it_cannot_make(check, capsys):
    code, checks = check("--only=ccl,relaysgd,soap,groups")
    assert code == 0 and [x["status"] for x in checks.values()] == ["skipped"] * 4
    assert "no accelerator to compare" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("name", FAULTS)
def test_a_comparison_fails_only_with_a_fault(name, check):
    code, checks = check(f"--only={name}", fault="pass")
    assert (code, checks[name]["status"]) == (0, "passed")
    code, checks = check(f"--only={name}", fault=FAULTS[name])
    assert (code, checks[name]["status"]) == (1, "FAILED") and "differ" in checks[name]["message"]


@pytest.mark.slow
def test_the_speed_check_estimates_the_main_run_and_fails_for_a_nan(check):
    small = "_tasks.presets.PRESETS['cifar10/ring16/0.01']['model'] = 'digits-cnn'"
    code, checks = check("--only=speed", fault=small)
    speed = checks["speed"]["details"]
    # 200 epochs of 98 steps.
    assert code == 0 and speed["main_run_hours"] == 19_600 * speed["seconds_per_step"] / 3600
    fault = f"{small}; distort(lowering, 'fold_kernels', scaled(float('nan')))"
    code, checks = check("--only=speed", fault=fault)
    assert code == 1 and "not finite" in checks["speed"]["message"]


@pytest.mark.slow
def test_the_other_checks_run_after_a_hang_and_a_crash(check):
    fault = (
        "_tasks.traces.load = lambda path: time.sleep(1e4) if 'lenet5' in path.name else os._exit(7); "
        "_tasks.workload.prepare = lambda config: open(__file__ + '.missing')"
    )
    code, checks = check(
        "--only=parity-lenet5,parity-resnet20,speed", "--timeout_seconds=40", fault=fault
    )
    hang, crash, error = checks.values()
    assert code == 1 and "No result after 40 seconds" in hang["message"]
    assert "fault.py" in hang["details"]["log"]
    assert "exit code 7" in crash["message"] and "FileNotFoundError" in error["message"]


@pytest.mark.slow
def test_a_report_is_written_if_jax_cannot_start(check, monkeypatch):
    monkeypatch.setenv("JAX_PLATFORMS", "missing")
    code, checks = check()
    assert code == 1 and "JAX cannot start" in checks["start"]["message"]


@pytest.mark.parametrize("flag", ["--only=sope", "--timeout_seconds=0", "--output=."])
def test_a_bad_flag_is_refused_before_any_check(flag, capsys):
    assert command.main(["check_device", flag]) == 2
    printed = capsys.readouterr()
    assert printed.out == "" and printed.err.count("\n") == 1


def test_the_report_has_no_user_or_host_names(monkeypatch):
    monkeypatch.setattr("getpass.getuser", lambda: "ada")
    monkeypatch.setattr("socket.gethostname", lambda: "node7.example.org")
    log = (
        'File "/home/Ada King/a.py": ada@node7.example.org, NODE7:1 --to=/scratch/king/x adam 1/2/3'
    )
    expected = 'File ".../a.py": <name>@<name>, <name>:1 --to=.../x adam 1/2/3'
    assert anonymize({"check": {"log": log, "n": 1}}) == {"check": {"log": expected, "n": 1}}
