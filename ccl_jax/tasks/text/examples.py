"""Turns the texts in tables into the inputs and targets of the model."""

import dataclasses
from typing import NamedTuple

import numpy as np

from ccl_jax.tasks._definition import PreparedData
from ccl_jax.tasks.tabular import encoding, texts
from ccl_jax.tasks.tabular.files import Rows
from ccl_jax.tasks.text import checkpoint, tokens
from ccl_jax.tasks.text._setup import Setup

_TEXTS_AT_ONCE = 4096


class Tokenized(NamedTuple):
    """Rows of a table as arrays `[rows, max_length]`.

    Attributes:
      inputs: The inputs of the model, padded on the right.
      next_tokens: The targets of a language model: the token after each position, or -1.
      notes: A note if rows are truncated.
    """

    inputs: dict[str, np.ndarray]
    next_tokens: np.ndarray
    notes: list[str]


def prepare(setup: Setup, table: texts.Texts, is_private: bool, pads_all: bool) -> PreparedData:
    """Returns all rows as training examples, of which the run holds out its test examples."""
    inputs, targets, notes = tokenize(setup, table.rows)
    if pads_all and 2 * (longest := inputs["attention_mask"].sum(axis=1).max()) <= setup.max_length:
        notes.append(f"No text here has over {longest} tokens, so a lower --max_length is faster.")
    if setup.label:
        targets = encoding.targets(table.rows, setup.label.column)
    data = PreparedData((inputs, targets), train_clients=table.clients, train_groups=table.groups)
    stored = dataclasses.asdict(setup)
    optional = [name for name in ("second", "prompt") if stored[name]]
    data.preprocessing = {x: stored[x] for x in ("column", "max_length", "label", *optional)}
    data.notes, data.is_public, data.group = (*table.notes, *notes), is_private, table.group
    data.contents = (table.contents,)
    return data


def tokenize(setup: Setup, rows: Rows) -> Tokenized:
    """Tokenizes rows that have all their texts."""
    tokenizer = checkpoint.load_tokenizer(setup.model)
    columns = [texts.of(rows, name) for name in setup.columns]
    shape, names = (len(rows), setup.max_length), tokens.input_names(tokenizer, setup)
    inputs = {name: np.zeros(shape, np.int32) for name in (*names, "attention_mask")}
    inputs["input_ids"][:] = tokenizer.pad_token_id
    targets, is_truncated = np.full(shape, -1, np.int32), np.zeros(len(rows), bool)
    for start in range(0, len(rows), _TEXTS_AT_ONCE):
        some = [column[start : start + _TEXTS_AT_ONCE] for column in columns]
        for row, found in enumerate(tokens.of_rows(tokenizer, setup, some), start):
            ids, first = found.inputs["input_ids"], max(found.prompt_length, 1)
            for name, values in (found.inputs | {"attention_mask": 1}).items():
                inputs[name][row, : len(ids)] = values
            targets[row, first - 1 : max(len(ids), 1) - 1] = ids[first:]
            is_truncated[row] = found.is_truncated
    note = (
        f"{is_truncated.sum():,} of {len(rows):,} texts are truncated to the run's --max_length of "
        f"{setup.max_length:,} tokens, starting with {rows.locate(int(is_truncated.argmax()))}."
    )
    return Tokenized(inputs, targets, [note] if is_truncated.any() else [])
