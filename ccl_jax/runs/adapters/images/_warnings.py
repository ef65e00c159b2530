"""Choices of a model with which runs on images are known to lose accuracy: see docs/method.md."""

from collections.abc import Iterator

import jax

from ccl_jax import models
from ccl_jax.models import finetuning, pretrained
from ccl_jax.runs.adapters.images import in_memory
from ccl_jax.runs.adapters.images.model import torch_model_of
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import Run
from ccl_jax.training import as_functional, batch_statistics, known_problems

# The label divergence above which data count as skewed. Random shards of digits stay below it.
_SKEWED = 0.25


def of(run: Run) -> Iterator[str]:
    """Yields the warnings, one line each."""
    choices, model = run.procedure.choices, run.model
    yield from of_fine_tuning(run.config, choices)
    yield from models.mode_problems(
        model.model if isinstance(model, in_memory.VectorModel) else model
    )
    if torch_model := torch_model_of(model):
        yield from torch_model.notes()
    if _is_skewed(run) and _has_batch_statistics(run):
        flag = " For this model, pass --norm=group." if models.is_built_in(model) else ""
        yield from (x + flag for x in known_problems.batch_statistics(choices, run.config.agents))


def of_fine_tuning(config: Config, choices: known_problems.Choices) -> Iterator[str]:
    """Yields a warning if the learning rate is too high for a pretrained model."""
    usual = finetuning.learning_rate(config.train)
    # The rates below were measured with SGD, and do not apply to Adam or Muon.
    # Clipping shrinks private gradients, which therefore need a higher learning rate.
    is_plain = not choices.is_adaptive and config.dp_epsilon is None
    is_high = (choices.learning_rate or 0) >= 10 * usual
    if pretrained.source_of(config.model) and is_plain and is_high:
        risk = "a linear classifier trains unstably"
        if config.train != finetuning.HEAD:
            risk = "fine-tuning destroys the pretrained features"
        yield f"lr is {config.lr:g}: at {10 * usual:g} or more, {risk}. Use --lr={usual:g}."


def _is_skewed(run: Run) -> bool:
    config, data = run.config, run.data
    has_sources = data.sites is not None or config.domain or config.partition in ("sites", "users")
    has_skewed_labels = config.partition != "iid" and data.report["label_divergence"] > _SKEWED
    return bool(has_sources or config.feature_shift or has_skewed_labels)


def _has_batch_statistics(run: Run) -> bool:
    if models.is_built_in(run.model):  # Tracing these models can take seconds.
        return run.config.norm == "batch"
    shape = run.dataset.image_shape
    images = jax.ShapeDtypeStruct((2, *shape), "float32")
    variables = models.shapes(run.model, shape)
    return bool(batch_statistics.batch_statistics(as_functional(run.model), *variables, images))
