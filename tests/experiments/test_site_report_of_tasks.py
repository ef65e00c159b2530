"""The comparison of training alone and together, for tasks."""

import numpy as np
import pandas as pd
import pytest
from flax import linen as nn
from scipy import stats
from sklearn.metrics import roc_auc_score

import ccl_jax
from ccl_jax.runs.reporting import comparison
from ccl_jax.training.metrics import LOSS
from experiments.site_report import command


def test_the_interval_of_a_mean_is_that_of_a_paired_t_test():
    before, after = np.random.default_rng(0).normal([[2], [1]], 0.3, size=(2, 10))

    def measured(x, is_enough=True):
        return comparison.Measured(x.mean(), x, 100, is_enough)

    found = comparison.compare(LOSS, measured(before), measured(after))
    wanted = stats.ttest_rel(after, before).confidence_interval()
    assert found.difference[2:4] == pytest.approx(tuple(wanted))
    assert found.verdict == "better together"
    assert (
        comparison.compare(LOSS, measured(before, False), measured(after)).verdict == "cannot tell"
    )


def test_a_site_with_one_class_gains_on_the_others(tmp_path, registries):
    x = np.random.default_rng(0).normal(size=(600, 2))
    y = (x[:, 0] > 0).astype(int)
    clients = np.where((y == 1) & (np.arange(600) % 3 == 0), "ill", "mixed")

    @ccl_jax.tasks.register("halves", model=nn.Dense(2), metrics=["auc"])
    def read(data_dir):
        parts = (x[:400], y[:400]), (x[400:], y[400:]), clients[:400], clients[400:]
        return ccl_jax.tasks.TaskData(*parts)

    assert command.main(["report", "--task=halves", "--epochs=3", f"--workdir={tmp_path}/r"]) == 0
    rows = pd.read_csv(tmp_path / "r/sites.csv", index_col=["site", "tested_on"])
    assert np.isnan(rows.alone["ill", "own"]) and rows.verdict["ill", "own"] == "cannot tell"
    is_mixed = (clients == "mixed") & (np.arange(600) >= 400)
    logits = np.asarray(ccl_jax.load_run(tmp_path / "r/together").predict(x[is_mixed]))
    auc = roc_auc_score(y[is_mixed], logits[:, 1] - logits[:, 0])
    assert rows.together["mixed", "own"] == pytest.approx(auc)
    assert rows.together["ill", "others"] == pytest.approx(auc)
    assert rows.alone["ill", "others"] < rows.alone["mixed", "own"]


@pytest.mark.slow
def test_a_private_report_compares_the_kinds_of_noise(tmp_path, capsys):
    pytest.importorskip("dp_accounting")
    x = np.random.default_rng(0).uniform(-1, 1, size=600)
    table = {"x": x, "site": np.tile(list("abc"), 200), "ill": np.where(x > 0, "yes", "no")}
    pd.DataFrame(table).to_csv(tmp_path / "rows.csv", index=False)
    (tmp_path / "schema.toml").write_text('ill = ["no", "yes"]\nx = { min = -1, max = 1 }\n')
    flags = [f"--data_dir={tmp_path}/rows.csv", f"--schema={tmp_path}/schema.toml", "--epochs=5"]
    flags += ["--label_column=ill", "--site_column=site", "--dp_epsilon=3", "--dp_noise=shared"]
    assert command.main(["report", *flags, f"--workdir={tmp_path}/r"]) == 0
    rows = pd.read_csv(tmp_path / "r/noise.csv", index_col="noise")
    assert rows.index.tolist() == ["full noise", "shared noise", "trusted server"]
    assert (
        rows.without_privacy.tolist() == [1, 1, 1] and "trusted server" in capsys.readouterr().out
    )
    assert rows.epsilon.tolist() == [3] * 3 and rows.delta.tolist() == [1e-5] * 3
    report = " ".join((tmp_path / "r/report.txt").read_text().split())
    assert "trained together is differentially private with epsilon 3 and delta 1e-05" in report
    folders = ("together", "noise/full-noise", "noise/trusted-server", "noise/without-privacy")
    shared, full, server, plain = (ccl_jax.load_run(tmp_path / "r" / x).privacy for x in folders)
    assert "noise is shared" in shared.statement and "trusted server" in server.statement
    assert full.epsilon == 3 and full.epsilon_if_all_collude is None and plain is None
