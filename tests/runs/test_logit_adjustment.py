"""Logit adjustment in the trainer."""

import numpy as np
import pytest

import ccl_jax
from ccl_jax.runs.checkpoints import Checkpoints
from experiments import cli, digits
from tests.support import tiny_main


@pytest.mark.slow
def test_the_counts_of_an_extended_run_on_two_devices_are_those_of_the_partition(tmp_path):
    config = tiny_main.DEFAULTS.replace(
        agents=4, epochs=1, devices=2, logit_adjustment=1.0, workdir=str(tmp_path), figures=False
    )
    ccl_jax.train(config)
    result = ccl_jax.train(config.replace(epochs=2, resume=True))
    arrays = Checkpoints(tmp_path / "checkpoints").arrays(result["steps"])
    run = ccl_jax.prepare(config.replace(workdir=None))
    labels = [run.dataset.train_labels[shard] for shard in run.partition.indices]
    expected = [2 * np.bincount(own, minlength=10) for own in labels]
    np.testing.assert_array_equal(arrays[".kept['class_counts']"], expected)


def test_the_baseline_has_no_adjustment_and_balanced_weights_get_a_note(tmp_path, capsys):
    flags = ["--logit_adjustment=1", "--class_weights=balanced", "--baseline", "--epochs=1"]
    argv = ["digits", f"--workdir={tmp_path}", "--nofigures", "--devices=1", *flags]
    assert cli.run_main(digits.main, tiny_main.DEFAULTS, "", argv) == 0
    assert capsys.readouterr().err.count("favours rare classes a second time") == 1
    assert ccl_jax.load_run(tmp_path / "baseline").config.logit_adjustment == 0
    assert ccl_jax.load_run(tmp_path).config.label == "logit adjustment + qg-dsgdm-n"
