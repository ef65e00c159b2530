"""A new run that starts from the model of an earlier one."""

import numpy as np
import pytest
from flax import linen as nn

import ccl_jax
from experiments import export

CONFIG = ccl_jax.Config(agents=2, devices=1, partition="iid", epochs=1, quiet=True, figures=False)
X = np.random.default_rng(0).normal(size=(90, 4)).astype(np.float32)


class Net(nn.Module):
    classes: int
    width: int = 5

    @nn.compact
    def __call__(self, x):
        features = nn.Dense(self.width)(x)
        return features, nn.Dense(self.classes, name="head")(features)


def train(classes, width=5, **settings):
    data = (X, np.resize(classes, len(X)))
    return ccl_jax.train(CONFIG.replace(**settings), data, model=Net(len(classes), width))


def test_an_export_starts_a_run_with_other_agents_and_classes(tmp_path, capsys):
    earlier = train(["cat", "dog"])
    path = str(export.export(earlier.run, "npz", path=tmp_path / "earlier.npz"))
    later = train(["ant", "cat", "dog"], agents=3, seed=1, lr=1e-9, init_from=path)
    np.testing.assert_allclose(later.run.logits(X)[:, 1:], earlier.run.logits(X), atol=1e-5)
    assert "New classes: ant." in capsys.readouterr().err
    private = train(["cat", "dog"], init_from=path, dp_epsilon=3.0, dp_sample_rate=1.0)
    assert not private["privacy"]["private"]
    with pytest.raises(ValueError, match=r"Dense_0/bias is \[5\] in .*, but \[6\] in this run"):
        train(["cat", "dog"], width=6, init_from=path)
    with pytest.raises(ValueError, match="neither a run directory nor an npz export"):
        train(["cat", "dog"], init_from=f"{path}.json")
