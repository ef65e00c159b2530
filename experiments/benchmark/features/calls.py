"""The features as calls in Python, and comparable calls of other libraries."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import networkx as nx
import numpy as np
from flax import linen as nn
from PIL import Image
from sklearn.ensemble import HistGradientBoostingClassifier
from sklearn.neural_network import MLPClassifier

import ccl_jax
from ccl_jax.runs.storage import saved_settings
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.tasks import heart
from experiments.benchmark.features.inputs import SITES, Case

_BATCH_SIZE = 32


def train(case: Case) -> None:
    """Repeats the command's run."""
    settings = saved_settings.stored_settings(case.output)
    settings["batch_size"] = RunDirectory(case.output).settings()["batch_size"]
    ccl_jax.train(ccl_jax.Config(**settings, workdir=str(case.folder / "function")))


def boosting(case: Case) -> None:
    """Reads the table, and trains and tests scikit-learn's gradient boosting on the pooled rows."""
    cells = np.loadtxt(case.table, str, delimiter=",", skiprows=1)
    x = np.column_stack([cells[:, :13].astype(float), np.unique_inverse(cells[:, 13])[1]])
    y, end = cells[:, -1], len(cells) * 4 // 5
    HistGradientBoostingClassifier().fit(x[:end], y[:end]).score(x[end:], y[end:])


def predict_table(case: Case) -> None:
    run: Any = ccl_jax.load_run(str(case.run))
    np.asarray(run.predict(case.table))


def predict_images(case: Case) -> None:
    images = [Image.open(file).resize((16, 16)) for file in case.images.glob("*/*.png")]
    np.asarray(ccl_jax.load_run(str(case.run)).predict(np.array(images)))


def graph(case: Case) -> float:
    return ccl_jax.graphs.make("ring", case.size).spectral_gap


def networkx_graph(case: Case) -> np.ndarray:
    return nx.laplacian_spectrum(nx.cycle_graph(case.size))


def library_loop(case: Case) -> None:
    """Trains a perceptron on a ring of eight agents."""
    x, y = case.rows(8 * _BATCH_SIZE * 10)
    model = nn.Sequential([nn.Dense(64), nn.relu, lambda x: (x, nn.Dense(2)(x))])
    init, step = ccl_jax.make_train_step(
        model.apply, ccl_jax.graphs.make("ring", 8), "qg-dsgdm-n", learning_rate=0.05
    )
    state, compiled = init(model.init(jax.random.key(0), x[:1]), x[:1]), jax.jit(step)
    partition = ccl_jax.data.partition.make("iid", y, agents=8, seed=0)
    for batch in ccl_jax.batches(x, y, partition, batch_size=_BATCH_SIZE, epochs=case.size // 10):
        state, _ = compiled(state, batch)
    jax.block_until_ready(state)


def perceptron(case: Case) -> None:
    """Trains one such perceptron with scikit-learn, on the batches of all agents together."""
    epochs = case.size // 10
    options = {"batch_size": 8 * _BATCH_SIZE, "max_iter": epochs, "n_iter_no_change": epochs}
    MLPClassifier([64], solver="sgd", **options).fit(*case.rows(8 * _BATCH_SIZE * 10))


def train_at_sites(case: Case) -> None:
    """Trains the heart model at sites that are threads, for as many steps as the command."""
    x, y = case.rows(488)
    steps, ring = case.size * 16, ccl_jax.graphs.make("ring", len(SITES))

    def at_site(name: str) -> None:
        _, step = ccl_jax.make_train_step(
            heart.MODEL.apply, ring, loss_fn=heart.logistic_loss, **ccl_jax.recommended(steps)
        )
        ccl_jax.train_at_site(
            step,
            heart.MODEL.init(jax.random.key(0), x[:1]),
            (x, y),
            batch_size=_BATCH_SIZE,
            steps=steps,
            sites=case.sites,
            name=name,
            workdir=case.folder / "function" / name,
            trust_peers=True,
            ledger=case.folder / "ledger.jsonl",
        )

    with ThreadPoolExecutor(len(SITES)) as pool:
        list(pool.map(at_site, SITES))
