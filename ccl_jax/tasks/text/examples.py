"""Turns the texts in tables into the inputs and targets of the model."""

import dataclasses

import numpy as np

from ccl_jax.tasks._definition import PreparedData
from ccl_jax.tasks.tabular import encoding, texts
from ccl_jax.tasks.tabular.files import Rows
from ccl_jax.tasks.text import checkpoint
from ccl_jax.tasks.text._setup import Setup

_TEXTS_AT_ONCE = 4096


def prepare(setup: Setup, table: texts.Texts, is_private: bool) -> PreparedData:
    """Returns all rows as training examples, of which the run holds out its test examples."""
    inputs, notes = tokenize(setup, table.rows)
    if 2 * (longest := inputs["attention_mask"].sum(axis=1).max()) <= setup.max_length:
        notes.append(f"No text here has over {longest} tokens, so a lower --max_length is faster.")
    targets = (
        encoding.targets(table.rows, setup.label.column) if setup.label else next_tokens(inputs)
    )
    data = PreparedData((inputs, targets), train_clients=table.clients, train_groups=table.groups)
    stored = dataclasses.asdict(setup)
    data.preprocessing = {name: stored[name] for name in ("column", "max_length", "label")}
    data.notes, data.is_public, data.group = (*table.notes, *notes), is_private, table.group
    data.contents = (table.contents,)
    return data


def tokenize(setup: Setup, rows: Rows) -> tuple[dict[str, np.ndarray], list[str]]:
    """Returns the inputs of the model, and a note if texts are truncated."""
    tokenizer, strings = checkpoint.load_tokenizer(setup.model), texts.of(rows, setup.column)
    end = "" if setup.label else tokenizer.eos_token or ""  # A language model learns when to stop.
    shape, lengths = (len(rows), setup.max_length), np.zeros(len(rows), int)
    inputs = {name: np.empty(shape, np.int32) for name in ("input_ids", "attention_mask")}
    for start in range(0, len(rows), _TEXTS_AT_ONCE):
        part = slice(start, start + _TEXTS_AT_ONCE)
        some = [text + end for text in strings[part]]
        lengths[part] = list(map(len, tokenizer(some)["input_ids"]))
        tokens = tokenizer(some, padding="max_length", truncation=True, max_length=setup.max_length)
        for name, array in inputs.items():
            array[part] = tokens[name]
    if not (is_long := lengths > setup.max_length).any():
        return inputs, []
    return inputs, [
        f"{is_long.sum():,} of {len(rows):,} texts are truncated to the run's --max_length of "
        f"{setup.max_length:,} tokens, starting with {rows.locate(int(is_long.argmax()))}. The "
        f"longest has {lengths.max():,} tokens."
    ]


def next_tokens(inputs: dict[str, np.ndarray]) -> np.ndarray:
    """Returns the targets of a language model: the token after each position, or -1."""
    padded = np.where(inputs["attention_mask"], inputs["input_ids"], -1)
    return np.pad(padded[:, 1:], [(0, 0), (0, 1)], constant_values=-1)
