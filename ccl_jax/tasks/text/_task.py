"""Registers the task, whose model and loss depend on the settings of the run."""

import dataclasses
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ccl_jax.models import finetuning
from ccl_jax.tasks._definition import REGISTRY, PreparedData, Task
from ccl_jax.tasks._reading import Site
from ccl_jax.tasks.tabular.preprocessing import Label
from ccl_jax.tasks.text._setup import NAME, Setup
from ccl_jax.training import FunctionalModel
from ccl_jax.training.metrics import BUILT_IN, Metric


def read(
    data_dir: Path | None,
    sum_over_sites: Callable[[Any], Any],
    place: Site,
    model: str,
    train: str,
    text_column: str | None,
    prompt_column: str | None,
    max_length: int | None,
    label_column: str | None,
    site_column: str | None,
    group_column: str | None,
    class_names: str | None,
    dp_epsilon: float | None,
) -> PreparedData:
    """Reads one table, or a folder with a file or subfolder for each site."""
    if data_dir is None or text_column is None or not model.startswith("hub:"):
        raise ValueError(
            f"The task {NAME} needs a pretrained model, a table and its column of texts. Pass "
            "--model=hub:NAME, --data_dir=FILE_OR_FOLDER and --text_column=NAME."
        )
    if label_column is None and (class_names or train == finetuning.HEAD):
        flag = "--class_names" if class_names else f"--train={train}"
        raise ValueError(f"{flag} applies only to a classifier. Remove it, or pass --label_column.")
    if label_column is not None and prompt_column is not None:
        raise ValueError(
            "--prompt_column applies only to a language model. Remove --label_column, or classify "
            f"pairs with --text_column={prompt_column},{text_column}."
        )
    from ccl_jax.tasks.tabular import texts
    from ccl_jax.tasks.text import checkpoint, examples

    length, is_private = checkpoint.checked_length(model, max_length), dp_epsilon is not None
    first, *others = texts.headers(data_dir, text_column)
    if len(others) > (label_column is not None):
        raise ValueError(
            f"--text_column={text_column} names too many columns. Pass one, or two with "
            "--label_column. To train a language model on answers, pass --prompt_column."
        )
    setup = Setup(first, length, None, model, second=next(iter(others), None), prompt=prompt_column)
    columns = texts.Columns(setup.columns, label_column, site_column, group_column, class_names)
    table = texts.read(data_dir, place, sum_over_sites, columns, is_private)
    setup = dataclasses.replace(setup, label=table.label)
    # Otherwise, training skips the padding.
    pads_all = is_private or place.name is not None
    return examples.prepare(setup, table, is_private, pads_all)


def next_token_loss(outputs: tuple[Any, Any], targets: jax.Array | np.ndarray) -> jax.Array:
    """Returns the mean cross-entropy of each text, over the targets that are not -1."""
    losses = optax.softmax_cross_entropy_with_integer_labels(outputs[1], jnp.maximum(targets, 0))
    mask = (targets >= 0).astype(losses.dtype)
    return (mask * losses).sum(axis=1) / jnp.maximum(mask.sum(axis=1), 1)


def learning_rate(train: str, is_adaptive: bool) -> float:
    """Returns the default rate of Adam or of SGD. Pretrained weights need a far lower one."""
    is_pretrained = train != finetuning.HEAD and not finetuning.rank(train)
    return (1e-4 if is_pretrained else 1e-2) * (1 if is_adaptive else 10)


class _Text(Task):
    """`Task` documents the methods."""

    def for_labels(
        self, regression: bool | None, label_column: str | None, time_column: str | None
    ) -> Task:
        if label_column is not None:
            return self
        metrics = (Metric("loss", higher_is_better=False, unit="nats"),)
        # The logits of a language model are large.
        return dataclasses.replace(
            self, loss_fn=next_token_loss, metrics=metrics, eval_batch_size=4
        )

    def for_data(self, preprocessing: Mapping[str, Any] | None) -> Task:
        assert preprocessing is not None
        stored = preprocessing["label"]
        label = Label(stored["name"], tuple(stored["classes"])) if stored else None
        setup = Setup(**{**preprocessing, "label": label})
        task = self.for_labels(None, label.name if label else None, None)
        return dataclasses.replace(task, model=setup)

    def for_model(self, model: str, train: str) -> Task:
        setup = dataclasses.replace(self.model, model=model, train=train)
        return dataclasses.replace(self, model=setup)

    def init(self, key: jax.Array, inputs: Any) -> tuple[FunctionalModel, Any, Any]:
        from ccl_jax.tasks.text import model

        return model.init(self.model, key)


REGISTRY[NAME] = _Text(
    name=NAME,
    read=read,
    model=None,
    params=None,
    model_state=None,
    loss_fn=None,
    metrics=tuple(BUILT_IN[name] for name in ("accuracy", "balanced_accuracy", "loss")),
    num_classes=None,
    trainable=None,
    eval_batch_size=16,
    download=None,
    settings={"train": "lora:8", "epochs": 3, "batch_size": 4},
    method={
        "algorithm": "tree-all-reduce",
        "hparam": ("optimizer=adam",),
        "schedule": "late-decay",
    },
)
