"""Draws the data, the method and further settings of a run from their declarations.

A new field of `Config` is drawn automatically if it is boolean or declares its range. Any other field
must be listed in `TEXTS` or `NOT_DRAWN`, which a test checks.
"""

import dataclasses
import re
import typing

import numpy as np
from flax import linen as nn

import ccl_jax
from ccl_jax import algorithms, graphs, losses, models, tasks
from ccl_jax._core import ranges
from ccl_jax._core.settings import OUTPUT
from ccl_jax.data import augment, feature_shift, partition
from ccl_jax.graphs.weights import WEIGHTS
from ccl_jax.network import compression
from ccl_jax.training import schedules
from tests.tasks import conftest as regression

AGENTS, EPOCHS = 4, 3
FIELDS = {field.name: field for field in dataclasses.fields(ccl_jax.Config)}

_NUMBERS = {float: (0.02, 0.3), int: (1, 2, 3)}

# Values of the settings that declare no range, or for which the usual numbers make no sense.
TEXTS = {
    "partition": partition.NAMES,
    "feature_shift": [(f"{kind}:0.3",) for kind in feature_shift.KINDS],
    "label_noise": ("0.2", "0:0.4"),
    "train_samples": (50,),
    "test_samples": (12,),
    "steps_per_epoch": (1, 5),
    "topology": [graph.example or name for name, graph in graphs.GRAPHS.items()],
    "weights": tuple(WEIGHTS),
    "compression": [f"{name}:0.3" if name == "top-k" else name for name in compression.NAMES],
    "drop": (0.3,),
    "drop_burst": (3.0,),
    "offline": ("0.3:2",),
    "straggle": ("0.3:2",),
    "seconds_per_step": (0.1, "0.1,0.1,0.3,0.1", "1,0.05,0.05,0.05"),
    "bandwidth_mbps": (0.5, "5,0.2,5,5"),
    "latency_ms": (30.0,),
    "budget_seconds": (4.0, 15.0),
    "gossip_rate": (0.5, "ars:0.3:1.2"),
    "feature_loss": [(f"{name}:0.1",) for name in losses.REGISTRY],
    "norm": models.NORMS,
    "merge_at": (1, 2, 3),
    "schedule": tuple(schedules.SCHEDULES),
    "batch_size": (0, 3, 64),
    "augment": augment.NAMES,
    "class_weights": ("balanced", "1:3"),
    "distance": tuple(losses.DISTANCES),
    "spmd": ("pmap",),
    "devices": (2, 4),
    "dp_epsilon": (3.0,),
    "dp_unit": ("patient",),
}

NOT_DRAWN = {
    # `subject` and `method` choose these.
    *("dataset", "task", "model", "algorithm", "hparam", "agents", "epochs"),
    # They need files, a pretrained model, a server or several processes.
    *("data_dir", "domain", "image_size", "mirror", "labels", "label_column", "group_column"),
    *("site_column", "class_names", "regression", "skip", "train", "init_from", "compile_cache"),
    *("coordinator", "num_processes", "process_id", "distributed", "join_seconds"),
    *("verify_checksums", "workers", "max_unreadable", "download", "schema"),
    *("time_column", "text_column", "prompt_column", "max_length"),
    # They make several runs, or a run that is meant to be unrepeatable.
    *("seeds", "dp_secret"),
    # It needs privacy and masked sums, which a draw would almost never combine.
    "dp_noise",
    *(name for name, field in FIELDS.items() if field.metadata["group"] == OUTPUT),
} - {"eval_every", "measure_heterogeneity", "on_divergence", "checkpoint_every", "keep"}

# A setting that needs another one is drawn together with it, so that it is not always refused.
_PARTNERS = {
    "budget_seconds": {"seconds_per_step": 0.1},
    "site_batch_size": {"seconds_per_step": "1,0.05,0.05,0.05"},
    "optimizer_share": {"seconds_per_step": "1,0.05,0.05,0.05", "site_batch_size": "auto"},
    "drop_burst": {"drop": 0.3},
    "drop_one_way": {"drop": 0.3},
    "sam_adaptive": {"sam_rho": 0.02},
    "cross_neighbors": {"lambda_m": 0.02},
    "batch_devices": {"devices": 4},
    **{name: {"dp_epsilon": 3.0, "dp_secret": False} for name in FIELDS if name.startswith("dp_")},
}

# Hyperparameters whose defaults do not show their possible values.
_HYPERPARAMETERS = {
    "weighting": ("samples", "agents"),
    "clients_per_round": (2,),
    "client_fraction": (0.5,),
    "optimizer": ("sgd", "adamw", "muon", "soap"),
}

# Most faults arise where these meet other features, so they are drawn more often.
_FREQUENT = (
    *("seconds_per_step", "bandwidth_mbps", "latency_ms", "budget_seconds", "local_steps"),
    *("topology", "compression", "offline", "merge_at", "final_merge", "lambda_m"),
)


class Classifier(nn.Module):
    num_classes: int
    norm: str = "none"
    dtype: typing.Any = None

    @nn.compact
    def __call__(self, x, train=False):
        x = nn.Dense(6, dtype=self.dtype)(x.reshape(len(x), -1))
        if self.norm == "batch":
            x = nn.BatchNorm(use_running_average=not train)(x)
        features = nn.tanh(x).astype("float32")
        return features, nn.Dense(self.num_classes)(features)


def _classes_of_unequal_clients(_):
    clients = np.repeat(np.arange(6), [50, 14, 9, 4, 2, 1])
    x = np.random.default_rng(0).normal(size=(len(clients), 3)) + clients[:, None] % 3
    return tasks.TaskData((x, x.argmax(axis=1)), train_clients=clients)


def register():
    """Registers the model and the tasks that `subject` uses."""
    models.register("small")(Classifier)
    tasks.register("classes", model=Classifier(3), metrics=["accuracy", "auc"])(
        _classes_of_unequal_clients
    )
    tasks.register(
        "regression",
        model=regression.Net(),
        loss_fn=regression.squared_error,
        metrics=regression.METRICS,
    )(lambda _: regression.make_data())


def subject(rng):
    """Returns the settings of a short run on images or on a task."""
    images = {"dataset": "digits", "model": "small", "train_samples": 160, "test_samples": 40}
    data = _choose(rng, [images, images, {"task": "classes"}, {"task": "regression"}])
    return data | {
        "agents": AGENTS,
        "epochs": EPOCHS,
        "batch_size": 8,
        "lr": 0.02,
        "eval_every": 1,
        "devices": 1,
        "seed": int(rng.integers(1000)),
    }


def method(rng):
    """Returns a method. Most methods gossip, so half of the draws first choose a way to communicate."""
    families = {}
    for name, entry in algorithms.REGISTRY.items():
        capabilities = entry.capabilities
        families.setdefault((capabilities.how, capabilities.along_tree), []).append(name)
    by_family = _choose(rng, _choose(rng, list(families.values())))
    return _choose(rng, [by_family, _choose(rng, list(algorithms.REGISTRY))])


def further_settings(rng, algorithm, count):
    """Yields dictionaries that each change one setting or hyperparameter, and its partners."""
    hyperparameters = [
        f"{name}={value}".lower()
        for name, default in algorithms.get(algorithm).hyperparameters.items()
        for value in _HYPERPARAMETERS.get(name, [not default] * isinstance(default, bool))
    ]
    if hyperparameters:
        chosen = (_choose(rng, hyperparameters) for _ in range(rng.integers(3)))
        yield {"hparam": tuple({text.partition("=")[0]: text for text in chosen}.values())}
    names = [name for name in FIELDS if name not in NOT_DRAWN]
    for _ in range(count):
        name = _choose(rng, _choose(rng, [names, _FREQUENT]))
        yield _PARTNERS.get(name, {}) | {name: _choose(rng, values_of(name))}


def values_of(name):
    """Returns the values that are drawn for a setting; none if its declaration shows none."""
    if name in TEXTS:
        return list(TEXTS[name])
    field = FIELDS[name]
    if field.type is bool:
        return [not field.default]
    allowed: ranges.Range | None = field.metadata["allowed"]
    if allowed is None:
        return []
    kinds = typing.get_args(field.type) or [field.type]
    candidates = [number for kind in kinds for number in _NUMBERS.get(kind, ())]
    if not candidates:
        candidates = re.findall(r"[\w-]+", allowed.allowed)
    return [value for value in candidates if allowed.holds(value) and value != field.default]


def _choose(rng, options):
    return options[rng.integers(len(options))]
