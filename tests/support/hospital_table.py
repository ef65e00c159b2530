"""A small table of patients, and a run of the task "tabular" on it."""

import numpy as np
import pandas as pd

import ccl_jax


def patients(rows, seed=0):
    rng = np.random.default_rng(seed)
    age, ward = rng.integers(30, 80, rows), rng.choice(["Große Halle", "a+b (x)", "2", None], rows)
    table = {
        "patient_id": [f"{k:04}" for k in range(rows)],
        "age": age,
        "chol": np.where(rng.random(rows) < 0.2, np.nan, rng.normal(240, 50, rows).round(1)),
        "ward": ward,
        "ill": np.where(age + 20 * (ward == "2") + rng.normal(0, 12, rows) > 60, "yes", "=no"),
    }
    return pd.DataFrame(table)


def train(folder, label="ill"):
    patients(240).to_csv(folder / "train.csv", index=False)
    data = {"task": "tabular", "data_dir": str(folder / "train.csv"), "label_column": label}
    config = ccl_jax.Config(agents=2, epochs=3, devices=1, quiet=True, figures=False, **data)
    ccl_jax.train(config.replace(workdir=str(folder / "run")))
    return ccl_jax.load_run(folder / "run")
