"""The benchmarks of compressed sums."""

import math
import os

import pytest

from experiments.benchmark import compression, separate_hosts
from experiments.benchmark.slow_links import _launch, command


@pytest.mark.parametrize("best", [0.25, 1, 8])
@pytest.mark.parametrize("fewest_steps", [50, 5000])
def test_tuning_finds_the_best_rate_even_if_no_run_reaches_the_target(best, fewest_steps):
    def train(lr, max_steps):
        needed = fewest_steps + 10 * abs(math.log2(lr / best))
        steps = min(needed, max_steps)
        return {"lr": lr, "steps": steps, "loss": None if lr > 8 else 2.5 + needed - steps}

    assert command.tune(train, 1.0) == best


def test_the_table_of_accuracies_pairs_runs_by_seed():
    runs = [("none", 0, 2.0, 80), ("none", 1, 3.0, 80), ("int2", 1, 3.25, 8)]
    keys = ("compression", "seed", "loss", "bytes_sent_per_agent")
    records = [dict(zip(keys, run, strict=True), task="GPT, SOAP") for run in runs]
    assert compression.table(records)[1] == [["GPT, SOAP", "loss 3.000", "int2", "10.0×", "+0.250"]]


@pytest.mark.slow
def test_both_libraries_train_the_same_model_over_limited_links():
    if not separate_hosts.is_supported():
        pytest.skip("needs network namespaces")
    if "CCL_TORCH_PYTHON" not in os.environ:
        pytest.importorskip("torch")
    methods = [("ccl_jax", "adamw", "none"), ("PyTorch", "adamw", "float16")]
    ours, theirs = (_launch.train(_launch.Method(*x), 0, 0.004, 5, True) for x in methods)
    assert ours["start_seconds"] > 0 and ours["curve"][0] == pytest.approx(
        theirs["curve"][0], abs=2e-4
    )
    assert ours["loss"] == pytest.approx(theirs["loss"], abs=0.1)  # Their batches differ.
    # Each of the three sites sends a third of the bytes.
    assert ours["seconds"] > 0.9 * 8 * ours["megabytes"] / 3 / _launch.MEGABITS
    assert ours["megabytes"] == pytest.approx(2 * theirs["megabytes"], rel=0.1)
