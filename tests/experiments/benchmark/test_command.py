"""The benchmark: what it writes and prints, its counts, and that PyTorch computes the same."""

import importlib.util
import json
import time
import types

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from experiments import benchmark, flops
from experiments._support import workload
from experiments._support.workload import METHODS, STEP, Seconds
from experiments.benchmark import command

QUICK = ("--agents=2", "--devices=2", "--batch_size=2", "--repeats=2", "--steps=1")


def prepared(method, **settings):
    """A run of a method, on one device."""
    return workload.prepare(STEP.replace(batch_size=2, devices=1, **METHODS[method], **settings))


def run(tmp_path, *given):
    """Exit code and JSON lines."""
    output = tmp_path / "results" / "lines.jsonl"
    code = command.main(["benchmark", *QUICK, f"--output={output}", *given])
    return code, [json.loads(line) for line in output.read_text().splitlines()]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning:torch")  # Of its compiler, by itself.
def test_methods_and_pytorch_side_by_side(tmp_path, capsys):
    """Where PyTorch is installed, this also sees that LeNet-5 computes the same there."""
    code, lines = run(tmp_path, "--model=lenet5")
    printed = capsys.readouterr().out
    assert code == 0
    assert lines[0]["kind"] == "matmul"
    steps = [line for line in lines if line["kind"] == "step"]
    assert [line["method"] for line in steps] == ["dsgdm-n", "qg-dsgdm-n", "ccl"]
    for line in lines:
        assert line["model"] == "lenet5" and line["agents"] == 2 and line["devices"] == 2
        assert line["made_with"]["jax"] == jax.__version__ and line["date"].startswith("20")
    for line in lines[1:]:
        assert len(line["seconds"]) == 2 and line["cpu_seconds_median"] > 0
        assert 0 < line["seconds_min"] <= line["seconds_median"] <= line["seconds_max"]
        np.testing.assert_allclose(line["matmul_share"], line["gflops"] / lines[0]["gflops"])
    for line in steps:
        assert line["seconds_compile"] > 0
        assert line["program_bytes"] > 2 * 4 * 61_706  # Both agents' parameters, at least.
        assert line["device_peak_bytes"] is None  # A CPU does not count.
        assert line["rss_peak_bytes"] > 1e7
    assert steps[1]["ratio_to_qg"] == 1
    assert "/ QG" in printed and "2 agents x 2 samples" in printed
    if importlib.util.find_spec("torch"):
        assert len(lines) == 6
        assert steps[1]["torch_error"] < 1e-5 and steps[2]["torch_error"] < 1e-5
        assert steps[2]["ratio_to_torch"] > 0 and "/ torch" in printed
        for line in lines[4:]:
            assert line["torch_form"] == min(line["torch_forms"], key=line["torch_forms"].get)
            assert {"eager", "channels-last"} <= set(line["torch_forms"])
            assert f"torch {line['method']}, {line['torch_form']} " in printed
    else:
        assert "Skipping the comparison with PyTorch: it is not installed" in printed


def test_why_there_is_no_comparison(monkeypatch):
    work = prepared("ccl", agents=3, norm="group")
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    assert "not installed" in command.why_not_torch(work)
    monkeypatch.undo()
    pytest.importorskip("torch")
    for other in (work, prepared("ccl", agents=3, model="vgg11")):
        assert "the loop supports only lenet5, " in command.why_not_torch(other)


@pytest.mark.slow
@pytest.mark.parametrize("model", ["resnet8", "mobilenetv2"])
def test_pytorch_computes_the_same(model):
    """Two steps of CCL on a ring of three, where everyone hears everyone."""
    torch_loop = pytest.importorskip("experiments.benchmark.torch_loop", exc_type=ImportError)
    program = workload.Program(prepared("ccl", model=model, agents=3))
    start = program.parameters()
    loops = [torch_loop.Loop(program, start, form) for form in ("eager", "channels-last")]
    program.run(2)
    for loop in loops:
        loop.run(2)
        assert command.difference(start, program.parameters(), loop.parameters()) < 2e-5


def test_the_fastest_form_that_runs_is_taken(monkeypatch, capsys):
    class Loop:
        def __init__(self, program, start, form):
            self.form, self.x = form, start["w"]

        def parameters(self):
            return {"w": self.x}

        def run(self, steps):
            if self.form == "compiled":
                raise RuntimeError("no C++ compiler\nand more lines")
            time.sleep(0.1 * steps * (self.form == "slow"))
            self.x = self.x + np.float32(steps)

    forms = {
        name: types.SimpleNamespace(compiled=name == "compiled")
        for name in ("slow", "compiled", "fast")
    }
    stub = types.SimpleNamespace(FORMS=forms, Loop=Loop)
    monkeypatch.setitem(vars(benchmark), "torch_loop", stub)
    ours = Loop(None, {"w": np.float32(1)}, "ours")
    fastest = command.fastest_loop(ours, "ccl", steps=1, repeats=2)
    assert fastest.form == "fast" and fastest.error == 0
    assert list(fastest.forms) == ["slow", "fast"] and fastest.forms["slow"] >= 0.1
    assert capsys.readouterr().out == (
        "ccl: skipping the PyTorch variant 'compiled': no C++ compiler\n"
    )


def test_a_difference_from_pytorch_is_refused():
    start, ours, theirs = ({"w": np.float32(x)} for x in (1, 3, 5))
    with pytest.raises(ValueError, match=r"differ from PyTorch's by 5.0e-01 of the update's norm"):
        command.difference(start, ours, theirs)


@pytest.mark.slow
def test_a_table_takes_all_its_measurements(monkeypatch, tmp_path, capfd):
    """Each in a process of its own; one that fails does not keep the others from being made."""
    for rows in command.TABLES.values():
        for given in rows:
            command.define_flags()(["benchmark", *given.split()])
    quick = "--model=digits-cnn --agents=2 --batch_size=2 --repeats=1 --notorch"
    monkeypatch.setitem(command.TABLES, "steps", ("--model=lenet6", quick))
    output = tmp_path / "lines.jsonl"
    assert command.main(["benchmark", "--table=steps", f"--output={output}"]) == 1
    said = capfd.readouterr()
    assert "did you mean 'lenet5'" in said.err and "1 of 2 measurements failed" in said.err
    assert f"experiments.benchmark {quick} --output={output}" in said.out
    kinds = [json.loads(line)["kind"] for line in output.read_text().splitlines()]
    assert kinds == ["matmul", "step", "step", "step"]


def test_grouped_convolutions_count_their_group():
    fn = lambda x, k: jax.lax.conv_general_dilated(
        x, k, (1, 1), "SAME", feature_group_count=4, dimension_numbers=("NHWC", "HWIO", "NHWC")
    )
    jaxpr = jax.make_jaxpr(jax.jit(fn))(jnp.ones((2, 5, 5, 4)), jnp.ones((3, 3, 1, 4)))
    assert flops.count(jaxpr.jaxpr) == 2 * 9 * (2 * 5 * 5 * 4)


def test_peak_memory_is_in_bytes_on_every_system(monkeypatch):
    for system, size in (("linux", 2 * 2**20), ("darwin", 2048)):
        monkeypatch.setattr(workload.sys, "platform", system)
        assert workload.peak_bytes(types.SimpleNamespace(ru_maxrss=2048)) == size


def test_ratios_are_taken_round_by_round():
    """The machine is three times slower in the second round."""
    slow = Seconds([2.0, 6.0, 2.2], [0.0] * 3)
    assert slow.ratio_to(Seconds([1.0, 3.0, 1.0], [0.0] * 3)) == 2.0


@pytest.mark.parametrize(
    ("flag", "message"),
    [
        ("--model=lenet6", "did you mean 'lenet5'"),
        ("--agents=0", "agents is 0; it must be 1 to 10000"),
        ("--devices=9", "9 devices were requested"),
        ("--devices=2", "3 agents cannot be divided evenly"),
        ("--dtype=float16", "float16"),
        ("--topology=rign", "ring"),
        ("--output=/dev/null/x", "/dev/null is not writable. Choose another"),
        ("more", "'more' is not a flag"),
        ("--table=steps", "--agents has no effect with --table"),
        ("--algorithm=d2", "--algorithm has no effect without --compile_for"),
    ],
)
def test_bad_input(flag, message, capsys, tmp_path):
    given = ["--agents=3", "--devices=1", f"--output={tmp_path}/x", flag]
    assert command.main(["benchmark", *given]) == 2
    error = capsys.readouterr().err
    assert message in error and error.count("\n") == 1
