"""Prepares a table as one site would without the others, from the encoded rows of a joint run."""

import dataclasses

import numpy as np

from ccl_jax.data.examples import Examples
from ccl_jax.tasks._reading import Site
from ccl_jax.tasks.tabular import _fitting, _linear, _selection
from ccl_jax.tasks.tabular.preprocessing import Preprocessing
from ccl_jax.training.library import examples as example_readers


def fit(joint: Preprocessing, train: Examples) -> Preprocessing:
    """Chooses the columns, the bins and the model for the training rows of one site, without privacy."""
    inputs, targets = train.take(np.arange(train.size))
    schema = dataclasses.replace(joint.schema, times=())  # The site may have a shorter follow-up.
    columns = {
        column.name: np.where(inputs["missing"][:, k], np.nan, inputs["numbers"][:, k])
        for k, column in enumerate(joint.numeric)
    }
    columns[schema.outcome[-1].name] = targets[:, 0] if joint.survival else targets
    absent, zeros = np.full(train.size, np.nan), np.zeros(train.size, int)
    sites = _fitting.Sites(
        numbers=lambda name: columns.get(name, absent),
        names=[""],
        of_row=zeros,
        groups=train.groups,
        is_training=zeros == 0,
        place=Site(),
        total=lambda values: values,
    )
    own = _fitting.fit(sites, schema, targets, joint.is_linear)
    inputs, _ = encoded(train, joint, own).take(np.arange(train.size))
    if own.is_linear:
        return _linear.fit(sites, own, (inputs, targets))[0]
    assert train.contents is not None
    return _selection.choose(sites, own, (inputs, targets), train.contents)


def encoded(examples: Examples, joint: Preprocessing, own: Preprocessing) -> Examples:
    """Converts examples to the inputs of the site's own model, which may omit numeric columns."""
    rows = np.arange(examples.size)
    inputs, targets = examples.take(rows)
    is_kept = np.isin([x.name for x in joint.numeric], [x.name for x in own.numeric])
    inputs = {name: x if name == "categories" else x[:, is_kept] for name, x in inputs.items()}
    inputs = {name: x for name, x in inputs.items() if x.shape[1]}
    source = example_readers.of(examples.name, (inputs, targets))
    return dataclasses.replace(examples, source=source, rows=rows)
