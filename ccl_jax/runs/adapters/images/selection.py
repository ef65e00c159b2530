"""Applies the rules of `data.splits` to a dataset of images."""

import dataclasses
from collections.abc import Mapping
from typing import Any

import numpy as np

from ccl_jax.data import image_readers, splits
from ccl_jax.data.dataset import Dataset, Origins
from ccl_jax.data.examples import Examples
from ccl_jax.data.sets import spelling
from ccl_jax.runs.adapters.images import in_memory, sources
from ccl_jax.runs.adapters.images.sources import AnyDataset
from ccl_jax.runs.config import BY_CLIENT, IN_MEMORY, OWN, Config


def select(config: Config, dataset: Any, omits_tests: bool = True) -> Any:
    """Returns the images that a run trains on and is evaluated on; see `splits.Rules`."""
    rules = _rules(config, dataset, omits_tests)
    # A reader's draw takes a fifth of each class, so removing one image would move others across it.
    is_redrawn = rules.is_private and dataset.drawn_test
    if is_redrawn:
        dataset = dataset.pooled()
    train, test = _examples(dataset, rules.separates, rules.is_private)
    notes = []
    if is_redrawn:
        train, test = splits.hold_out_test(train, rules)
        notes.append(_describe_redraw(dataset, train, test))
    selected = splits.select(train, test, rules)
    dataset = _with_examples(dataset, selected._replace(notes=(*notes, *selected.notes)))
    if is_redrawn and not rules.validation:
        return dataclasses.replace(dataset, drawn_test=True)
    return dataset


def validation_split(config: Config, dataset: Dataset) -> tuple[np.ndarray, np.ndarray]:
    """Returns the positions of the training images that `validation` keeps, and of the others."""
    rules = _rules(config, dataset, omits_tests=True)
    selected = splits.select(*_examples(dataset, rules.separates), rules)
    return selected.train.rows, selected.test.rows


def _rules(config: Config, dataset: Any, omits_tests: bool) -> splits.Rules:
    return dataclasses.replace(
        config.split_rules(),
        is_private=config.dp_epsilon is not None and isinstance(dataset, Dataset),
        fewest_clients=config.agents if config.partition in BY_CLIENT else 0,
        separates=_is_own(config, dataset),
        moves_copies=isinstance(dataset, in_memory.FloatDataset),
        omits_tests=omits_tests,
    )


def apart_from_each_other(
    config: Config, datasets: Mapping[str, Dataset], kind: str, shares_groups: bool = False
) -> dict[str, Dataset]:
    """Separates the images of several datasets, as `select` does within one.

    Args:
      config: The settings.
      datasets: The results of `select`, by name.
      kind: What messages call the datasets, such as "sites".
      shares_groups: Whether the name of a group has the same meaning in all of them.
    """
    is_private = config.dp_epsilon is not None
    separate = splits.omit_tests if is_private else splits.omit_training
    examples = {name: _examples(dataset, with_copies=True) for name, dataset in datasets.items()}
    separated = {}
    for name, dataset in datasets.items():
        subject = f"{name}, compared with the other {kind}"
        elsewhere = [pair[0 if is_private else 1] for x, pair in examples.items() if x != name]
        if not shares_groups:
            elsewhere = [dataclasses.replace(x, groups=None) for x in elsewhere]
        try:
            selected = separate(*examples[name], *elsewhere)
        except ValueError as error:
            raise ValueError(f"{subject}: {error}") from None
        notes = tuple(f"{subject}: {note}" for note in selected.notes)
        separated[name] = _with_examples(dataset, selected._replace(notes=notes))
    return separated


def _examples(
    dataset: AnyDataset, with_copies: bool, with_names: bool = False
) -> tuple[Examples, Examples]:
    train, test = image_readers.examples_of(dataset)
    if isinstance(dataset, in_memory.FloatDataset):
        train.noun = test.noun = "example"
    if with_copies:
        train.contents, test.contents = image_readers.find_copies(dataset)
    if with_names and dataset.train_origins is not None:
        # The usual spelling of an identifier depends on other images, but its key does not.
        _, _, identifiers = dataset.train_origins.group_columns()
        train.names = np.array(
            [spelling.key(x) if x else None for x in identifiers.tolist()], object
        )
    return train, test


def _with_examples(dataset: Any, selected: splits.Selection) -> Any:
    train, test, notes = selected
    if train.groups is None and dataset.train_groups is not None:  # The split has dissolved them.
        origins = Origins(dataset.train_origins.files)
        dataset = dataclasses.replace(dataset, train_origins=origins)
    if test.source is train.source:
        dataset = dataset.select(train.rows, test.rows)
    else:
        dataset = dataset if train.is_whole else dataset.select(train.rows)
        dataset = dataset if test.is_whole else dataset.select_test(test.rows)
    return dataclasses.replace(dataset, notes=(*dataset.notes, *notes)) if notes else dataset


def _is_own(config: Config, dataset: AnyDataset) -> bool:
    """Built-in datasets keep their published splits, and so does a `Dataset` that a user has built."""
    if isinstance(dataset, in_memory.FloatDataset):
        is_on_training = dataset.test_images is dataset.train_images
        return sources.separates_copies(config) and not is_on_training
    is_array = dataset.name == IN_MEMORY and getattr(dataset, "measured_constants", False)
    return is_array or dataset.name in OWN or dataset.name.startswith("hub:")


def _describe_redraw(pooled: Dataset, train: Examples, test: Examples) -> str:
    unit = "image" if train.groups is None else "patient"
    if pooled.train_origins is not None and (units := pooled.train_origins.units) is not None:
        unit = " or ".join(np.unique(units[train.rows]))
    return (
        f"Because the run is private, each {unit} is held out with probability {splits.TEST_PART:.0%}, "
        f"independently of the others. This gives {train.size:,} training and {test.size:,} test images."
    )
