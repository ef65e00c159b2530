"""Every method by its name on the command line, with CCL, on real digits."""

import json

import pytest

from ccl_jax import algorithms
from experiments import cli, digits
from tests.support import tiny_main  # noqa: F401 (registers the model mlp)
from tests.support.methods import ASYNCHRONOUS

WITHOUT_MOMENTUM = ["--lr=0.5"]
# The published coefficients of DPA are for thousands of steps.
FASTER = ["--lr=0.3", "--momentum=0.5", "--hparam=a_start=0.1", "--hparam=a_end=0.1"]
COMPRESSED = ["--compression=int8"]
# What each needs besides the defaults: a graph that it takes, or a rate that suits it.
NEEDS = {
    "relaysgd": ["--topology=chain"],
    "fedavg": ["--topology=star", *WITHOUT_MOMENTUM],
    "sgp": ["--topology=one-peer-exponential"],
    "d2": ["--weights=lazy", *WITHOUT_MOMENTUM],
    "dsgd": WITHOUT_MOMENTUM,
    "choco-sgd": [*WITHOUT_MOMENTUM, *COMPRESSED, "--gossip_rate=0.8"],
    "beer": [*WITHOUT_MOMENTUM, *COMPRESSED, "--gossip_rate=0.8"],
    "motef": [*WITHOUT_MOMENTUM, *COMPRESSED, "--gossip_rate=0.8"],
    "adagossip": [*COMPRESSED, "--gossip_rate=0.1"],
    "exact-diffusion": WITHOUT_MOMENTUM,
    "edm": ["--weights=lazy", *WITHOUT_MOMENTUM],
    **dict.fromkeys(
        ("ed", "nids", "led", "proxskip", "extra", "k-gt", "atc-gt", "aug-dgm"), WITHOUT_MOMENTUM
    ),
    "simplegt": ["--lr=0.3", "--epochs=30"],  # noise of gradients drives its agents apart
    "gut": WITHOUT_MOMENTUM,
    "dpa": FASTER,
    "dpa-1g": FASTER,
    "adam": ["--lr=0.003"],
    "adamw": ["--lr=0.003"],
    "qg-adam": ["--lr=0.003"],
    "optax": ["--lr=0.003"],
    "diloco": ["--lr=0.003", "--local_steps=6"],
    "muon": ["--lr=0.02"],
    "demuon": ["--lr=0.02"],
}
# IID data and few rounds: what is tested is that all of them learn, not how well.
LEARN = ["--model=mlp", "--devices=1", "--alpha=100", "--epochs=10", "--batch_size=16"]
QUIET = ["--eval_every=10", "--noprogress", "--nofigures"]


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(algorithms.REGISTRY))
def test_it_learns_digits(tmp_path, name):
    workdir = tmp_path / "run"
    with_ccl = [] if name in ASYNCHRONOUS else ["--lambda_m=0.05", "--lambda_d=0.05"]
    flags = [f"--algorithm={name}", *with_ccl, *LEARN, *QUIET]
    argv = ["digits", f"--workdir={workdir}", *flags, *NEEDS.get(name, [])]
    assert cli.run_main(digits.main, digits.DEFAULTS, digits.__doc__, argv) == 0
    summary = json.loads((workdir / "summary.json").read_text())
    # Knowing nothing gives 0.1.
    assert summary["local_accuracy_mean"] > 0.5, summary
