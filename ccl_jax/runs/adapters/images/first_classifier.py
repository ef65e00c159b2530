"""The start of fine-tuning, which the agents compute together before the first step.

If layers below the classifier are trained, the classifier starts as a ridge regression on the features.
A private linear classifier is instead centred by the noisy mean of the features.
"""

from typing import Any

import numpy as np

from ccl_jax.data.dataset import Dataset, DatasetInfo, StreamedDataset
from ccl_jax.devices import hosts
from ccl_jax.models import pretrained
from ccl_jax.models.finetuning import HEAD, FineTuned
from ccl_jax.network.traffic import all_reduce_bytes
from ccl_jax.privacy import centring
from ccl_jax.runs.adapters.images.predictor import make_apply
from ccl_jax.runs.config import Config
from ccl_jax.runs.fine_tuning.backbones import Activations, Seen, activations_of
from ccl_jax.runs.preparation.run_data import Data
from ccl_jax.training import ridge

PyTree = Any


def initial_params(config: Config, seen: Seen, data: Data) -> PyTree | None:
    """Returns one agent's trained parameters before the first step; None if they are drawn."""
    model, dataset = seen
    if not isinstance(model, FineTuned):
        return None
    if not _is_fitted(config, seen):
        return model.start
    assert isinstance(dataset, Dataset)
    held = np.concatenate(data.partition.indices)
    held = held[held < len(dataset.train_labels)]  # Of sites, those that are here.
    if not isinstance(dataset, Activations) and model.has_layers:
        made = activations_of(config, model.pixels, dataset, layers=-1)
        features = made.train_images.reshape(
            len(made.train_labels), -1, made.train_images.shape[-1]
        )
    else:
        info, variables = DatasetInfo.of(dataset), {"params": model.start}
        views = dataset.train_images.reshape(len(dataset.train_labels), -1, *info.image_shape)
        # One view of all images at a time, as all together are large.
        apply = make_apply(model, info)
        features = np.stack([apply(variables, view)[0] for view in views.swapaxes(0, 1)], axis=1)
    features = features[held]
    kernel, bias = data.location.fit_classifier(
        features.reshape(-1, features.shape[-1]),
        np.repeat(dataset.train_labels[held], features.shape[1]),
        dataset.num_classes,
    )
    return model.start | {HEAD: {"kernel": kernel, "bias": bias}}


def initial_kept(config: Config, seen: Seen, data: Data) -> dict[str, PyTree]:
    """Returns further entries of `TrainState.kept`, for one agent."""
    return {centring.CENTRE: _centre(config, seen, data)} if config.dp_centring else {}


def message_bytes(config: Config, seen: Seen) -> int:
    """Returns the bytes that each agent sends for both functions above, in an all-reduce."""
    if config.dp_centring:
        return all_reduce_bytes(4 * (_features(seen).shape[-1] + 2), config.agents)
    if not _is_fitted(config, seen):
        return 0
    size = ridge.message_bytes(*seen.model.start[HEAD]["kernel"].shape)
    return all_reduce_bytes(size, config.agents)


def may_be_fitted(config: Config) -> bool:
    """Whether the settings start the classifier from `ridge`, which reads the images without noise."""
    needs_start = (
        pretrained.source_of(config.model) and config.train != HEAD and not config.init_from
    )
    return bool(needs_start) and config.dp_epsilon is None


def _is_fitted(config: Config, seen: Seen) -> bool:
    model, dataset = seen
    is_streamed = isinstance(dataset, StreamedDataset)
    return isinstance(model, FineTuned) and may_be_fitted(config) and not is_streamed


def _centre(config: Config, seen: Seen, data: Data) -> np.ndarray:
    """Returns `[F]`. Each agent adds its own noise, and only the total of all agents is used."""
    features, mechanism = _features(seen), data.privacy
    assert mechanism is not None
    share, parts = mechanism.noise_share, {}
    for agent, shard in enumerate(data.partition.indices):
        # The images of other real sites have positions beyond those that this process has read.
        if shard.max() >= len(features):
            continue
        groups = None if data.protected_groups is None else data.protected_groups[shard]
        units = len(shard if groups is None else np.unique(groups))
        rows = features[shard].mean(axis=1)
        total = centring.noisy_sum(mechanism, rows, groups, config.seed, agent, share)
        parts[agent] = [total, np.array([units], np.int32), np.array([share], np.float32)]
    std = centring.noise_std(mechanism, features.shape[-1])
    total, (units,), (shares,) = data.location.add_private_sums(parts, std)
    return centring.centre(mechanism, total, int(units), float(shares))


def _features(seen: Seen) -> np.ndarray:
    """Returns `[n, views, F]`, the inputs of the classifier for the training images."""
    model, dataset = seen
    if hosts.count() > 1:
        raise ValueError(
            "--dp_centring is not supported with several JAX processes. Pass --dp_centring=0."
        )
    head = model.start[HEAD]
    is_linear = head.keys() == {"kernel", "bias"} and isinstance(dataset, Activations)
    if not is_linear or np.prod(dataset.image_shape) != len(head["kernel"]):
        raise ValueError(
            "--dp_centring requires the backbone's features in memory. They are not available for a "
            "streamed or very large dataset, a feature shift, or a model without `layers`. Pass "
            "--dp_centring=0."
        )
    assert isinstance(dataset, Activations)
    return dataset.train_images.reshape(len(dataset.train_labels), -1, len(head["kernel"]))
