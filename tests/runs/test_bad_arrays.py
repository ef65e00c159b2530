"""`train` names bad values in arrays and tables, instead of training a wrong model."""

import numpy as np
import pandas as pd
import pytest
from flax import linen as nn

import ccl_jax
from tests.runs.test_objects import CONFIG, LABELS, VECTORS, LinenNet

TABLE = pd.DataFrame(VECTORS, columns=list("abcd"))


def train(*data):
    return ccl_jax.train(CONFIG.replace(epochs=1), data, model=LinenNet(), save=False)


@pytest.mark.parametrize("dtype", [object, "string", "category", float])
def test_a_missing_label_does_not_become_a_class(dtype):
    labels = pd.Series(LABELS if dtype is float else np.array(["no", "yes"])[LABELS], dtype=dtype)
    labels[50] = None
    with pytest.raises(ValueError, match="y_train has a missing label in row 50"):
        train(VECTORS, labels)


@pytest.mark.parametrize("gap", ["", np.nan, pd.NA])
def test_a_missing_label_that_became_a_string_is_no_class(gap, tmp_path):
    labels = np.array(["no", "yes"], object)[LABELS]
    labels[50] = gap
    labels = labels.astype(str)
    with pytest.raises(ValueError, match="y_train has a missing label in row 50"):
        train(VECTORS, labels)
    np.savez(tmp_path / "a.npz", images=np.full((len(labels), 4, 4), 9, np.uint8), labels=labels)
    with pytest.raises(ValueError, match="stands for a missing value"):
        ccl_jax.data.datasets.load("npz", data_dir=tmp_path)


def test_reordered_columns_are_refused_and_renamed_ones_are_reported():
    with pytest.raises(ValueError, match="x_train and x_test have different columns"):
        train(TABLE, LABELS, TABLE[list("dcba")], LABELS)
    with pytest.warns(UserWarning, match="x_train and x_test have different columns"):
        train(TABLE, LABELS, -TABLE.rename(columns=str.upper), LABELS)


@pytest.mark.parametrize("is_task", [False, True])
def test_a_huge_code_for_missing_values_is_not_blamed_on_the_learning_rate(is_task, registries):
    class Linear(nn.Module):
        @nn.compact
        def __call__(self, x):
            return x, nn.Dense(2)(x)

    vectors = VECTORS.copy()
    vectors[50, 1] = 1e30
    config, arguments = CONFIG, {"data": (vectors, LABELS, -VECTORS, LABELS), "model": Linear()}
    if is_task:
        data = ccl_jax.tasks.TaskData((vectors, LABELS), (-VECTORS, LABELS))
        ccl_jax.tasks.register("huge", model=Linear())(lambda data_dir: data)
        config, arguments = ccl_jax.Config(task="huge", agents=2, devices=1), {}
    with pytest.raises(ValueError, match=r"row 50 of (x_)?train.*has the value 1[.\d]*e\+30"):
        ccl_jax.train(config, **arguments, save=False)
