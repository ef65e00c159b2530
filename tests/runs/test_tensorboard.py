"""Rows of metrics as TensorBoard reads them."""

import pytest

import ccl_jax
from ccl_jax.runs import trainer
from ccl_jax.training import loop
from tests.runs.test_trackers import train
from tests.support import tiny_main
from tests.support.events import shown


def test_a_resumed_run_replaces_the_numbers_after_its_checkpoint(tmp_path):
    """Three sessions within a second. The first continued to step 40 after a checkpoint at 20."""
    board = tmp_path / "tensorboard"
    for after, steps in ((0, (10, 20, 30, 40)), (20, (30,)), (0, (10, 20))):
        others = {"epoch": 1, "undefined": None, "diverged": "text"}
        rows = [{"step": step, "lr": step + after, **others} for step in steps]
        train(tmp_path, [{"step": after}], *rows, name="tensorboard")
        if after:
            assert shown(board) == {"lr": [(10, 10.0), (20, 20.0), (30, 50.0)]}
    assert shown(board) == {"lr": [(10, 10.0), (20, 20.0)]}
    assert len(list(board.iterdir())) == 3


@pytest.mark.slow
def test_a_run_that_goes_back_shows_every_step_once(tmp_path, monkeypatch):
    """It diverges once after its third epoch, and goes back to the checkpoint after the second."""
    config = tiny_main.DEFAULTS.replace(
        algorithm="dsgd", epochs=3, on_divergence="rollback", checkpoint_every=2, tensorboard=True
    )
    run = ccl_jax.prepare(config.replace(workdir=str(tmp_path / "run")))
    fit, attempts = loop.fit, []

    def diverging(*args, start, on_epoch, **options):
        attempts.append(start.epoch)

        def told(row):
            on_epoch(row)
            if len(attempts) == 1 and row["epoch"] == 3:  # Before that epoch is saved.
                raise loop.Diverged("agent 0")

        return fit(*args, start=start, on_epoch=told, **options)

    monkeypatch.setattr(loop, "fit", diverging)
    trainer.execute(run)
    assert attempts == [1, 3]
    rows = run.directory.read_metrics()
    assert [step for step, _ in shown(tmp_path / "run" / "tensorboard")["lr"]] == [
        row["step"] for row in rows
    ]
    assert len(rows) == 3
