"""The megabytes that a run will send, forecast from one step, are those that it sends."""

import jax
import pytest

from ccl_jax import training
from ccl_jax.compat import forecast
from ccl_jax.runs import preparation, trainer
from tests.support import tiny_main

SENT = {
    "plain": {"algorithm": "dsgd"},
    "ccl": {"algorithm": "qg-dsgdm-n", "lambda_m": 0.1, "lambda_d": 0.1},
    "measured, which is free": {"algorithm": "dsgd", "measure_heterogeneity": True},
    "models that are sent for a loss": {"algorithm": "fedavg", "topology": "star", "lambda_m": 0.1},
    "prototypes": {"algorithm": "dsgd", "feature_loss": ("prototype:0.1",)},
    "compressed": {"algorithm": "dsgd", "compression": "top-k:0.1", "gossip_rate": 0.3},
    "sometimes": {"algorithm": "dsgd", "local_steps": 4},
    "by chance": {"algorithm": "proxskip", "local_steps": 3, "lambda_d": 0.1, "lambda_m": 0.1},
    "often": {"algorithm": "dsgd", "gossip_steps": 3},
    "over time": {"algorithm": "sgp", "topology": "one-peer-exponential", "agents": 5},
    "relayed": {"algorithm": "relaysgd", "topology": "chain"},
    "two variables": {"algorithm": "dsgt"},
    "cross-gradients": {"algorithm": "comp-cga", "compression": "sign"},
    "lost": {"algorithm": "dsgd", "drop": 0.5},
    "late": {"algorithm": "dsgd", "straggle": "0.5:2"},
    "merged": {"algorithm": "dsgd", "local_steps": 4, "final_merge": True},
    "averaged": {"algorithm": "sgp", "topology": "one-peer-exponential", "agents": 5}
    | {"local_steps": 4, "epochs": 3, "merge_at": 2, "lambda_d": 0.1, "model": "mlp"},
    "nothing": {"algorithm": "isolated"},
}


@pytest.mark.slow_except("plain")
@pytest.mark.parametrize("case", SENT)
def test_what_will_be_sent_is_what_is_sent(case, tmp_path):
    """Exactly, where it is not a matter of chance; 13 steps are no multiple of what repeats."""
    config = tiny_main.DEFAULTS.replace(
        **{"epochs": 1, "batch_size": 37, "devices": 1, "figures": False, **SENT[case]},
        workdir=str(tmp_path / "run"),
    )
    ready = preparation.prepare(config)
    state = training.init_state(
        ready.model,
        ready.algorithm,
        ready.network,
        ready.objective,
        (8, 8, 1),
        jax.random.key(0),
    )
    summary = trainer.execute(ready)
    assert forecast.bytes_sent(ready, state, summary["steps"]) == summary["bytes_sent_per_agent"]
    assert (summary["bytes_sent_per_agent"] > 0) == (case != "nothing")


@pytest.mark.slow
def test_of_agents_that_are_offline_it_is_about_what_is_sent(tmp_path):
    config = tiny_main.DEFAULTS.replace(
        algorithm="dsgd", epochs=20, devices=1, figures=False, offline="0.5:1", eval_every=20,
        workdir=str(tmp_path / "run"),
    )  # fmt: skip
    ready = preparation.prepare(config)
    state = training.init_state(
        ready.model, ready.algorithm, ready.network, ready.objective, (8, 8, 1), jax.random.key(0)
    )
    sent = trainer.execute(ready)["bytes_sent_per_agent"]
    assert forecast.bytes_sent(ready, state, 300) == pytest.approx(sent, rel=0.1)
