"""Recurrent layers as loops, and packed sequences with static shapes.

Here a packed sequence keeps its padding: its data are `[steps * batch, ...]`, and its batch sizes tell
which rows are real.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import torch
from torchax.tensor import Tensor

State = tuple[jax.Array, ...]
Cell = Callable[[State, jax.Array, jax.Array], State]
"""Returns the next state, given the projections of the input and of the hidden state."""


def _lstm(state: State, of_input: jax.Array, of_hidden: jax.Array) -> State:
    write, keep, candidate, read = jnp.split(of_input + of_hidden, 4, axis=-1)
    memory = jax.nn.sigmoid(keep) * state[1] + jax.nn.sigmoid(write) * jnp.tanh(candidate)
    return jax.nn.sigmoid(read) * jnp.tanh(memory), memory


def _gru(state: State, of_input: jax.Array, of_hidden: jax.Array) -> State:
    inputs, hidden = jnp.split(of_input, 3, axis=-1), jnp.split(of_hidden, 3, axis=-1)
    reset, keep = jax.nn.sigmoid(inputs[0] + hidden[0]), jax.nn.sigmoid(inputs[1] + hidden[1])
    candidate = jnp.tanh(inputs[2] + reset * hidden[2])
    return (candidate + keep * (state[0] - candidate),)


def _tanh(state: State, of_input: jax.Array, of_hidden: jax.Array) -> State:
    return (jnp.tanh(of_input + of_hidden),)


def _relu(state: State, of_input: jax.Array, of_hidden: jax.Array) -> State:
    return (jax.nn.relu(of_input + of_hidden),)


def _direction(
    cell: Cell,
    x: jax.Array,
    is_real: jax.Array | None,
    state: State,
    weights: list[jax.Array],
    reverse: bool,
) -> tuple[State, jax.Array]:
    """Runs one direction of one layer over `x`, which is `[steps, batch, features]`."""
    biases: list[Any] = [x for x in weights if x.ndim == 1] or [0.0, 0.0]
    of_input, of_hidden, *projection = (x.T for x in weights if x.ndim == 2)

    def step(state: State, inputs: tuple[jax.Array, jax.Array | None]) -> tuple[State, jax.Array]:
        projected, is_real = inputs
        hidden, *others = cell(state, projected + biases[0], state[0] @ of_hidden + biases[1])
        new = (hidden @ projection[0] if projection else hidden, *others)
        if is_real is not None:
            new = tuple(jnp.where(is_real[:, None], a, b) for a, b in zip(new, state, strict=True))
        return new, new[0]

    return jax.lax.scan(step, state, (x @ of_input, is_real), reverse=reverse)


def _layers(cell: Cell, x: Tensor, *arguments: Any) -> tuple[Tensor, ...]:
    """`torch.lstm` and its relatives, for a padded or a packed sequence."""
    env, is_real, batch_first = x._env, None, False
    is_packed = isinstance(arguments[0], BatchSizes)
    if is_packed:
        sizes, initial, weights, _, layers, dropout, training, bidirectional = arguments
        is_real = sizes.is_real()
        x = x.reshape(*is_real.shape, -1)
    else:
        initial, weights, _, layers, dropout, training, bidirectional, batch_first = arguments
        x = x.transpose(0, 1) if batch_first else x
    initial, weights = jax.tree.leaves(env.t2j_iso(initial)), env.t2j_iso(list(weights))
    directions = 2 if bidirectional else 1
    count = len(weights) // (layers * directions)

    finals = []
    for layer in range(layers):
        if layer:
            x = torch.nn.functional.dropout(x, dropout, training)
        outputs = []
        for direction in range(directions):
            k = layer * directions + direction
            state, own = tuple(part[k] for part in initial), weights[k * count : (k + 1) * count]
            final, output = _direction(cell, x.jax(), is_real, state, own, reverse=direction == 1)
            finals.append(final)
            outputs.append(output)
        x = Tensor(jnp.concatenate(outputs, axis=-1), env)

    x = x.flatten(0, 1) if is_packed else x.transpose(0, 1) if batch_first else x
    return x, *(Tensor(jnp.stack(parts), env) for parts in zip(*finals, strict=True))


class _Longest(int):
    """Stands for the length of the longest sequence, which is not known while tracing."""


class BatchSizes(Tensor):
    """The number of sequences that reach each step. PyTorch reads two sizes from it."""

    batch: int

    def __getitem__(self, index: Any) -> Any:
        if index != 0:
            raise NotImplementedError("the batch sizes of a packed sequence depend on the data")
        return self.batch

    def size(self, dim: Any = None) -> Any:
        """`pad_packed_sequence` calls this if it has no `total_length`."""
        return _Longest(self.shape[0])

    def is_real(self) -> jax.Array:
        """Returns `[steps, batch]`: whether each position is part of its sequence."""
        return jnp.arange(self.batch) < self.jax()[:, None]


def _pack(x: Tensor, lengths: Tensor, batch_first: bool) -> tuple[Tensor, BatchSizes]:
    x = x.transpose(0, 1) if batch_first else x
    sizes = BatchSizes((jnp.arange(x.shape[0])[:, None] < lengths.jax()).sum(axis=1), x._env)
    sizes.batch = x.shape[1]
    return x.flatten(0, 1), sizes


def _pad(
    data: Tensor, sizes: BatchSizes, batch_first: bool, value: float, length: int
) -> tuple[Tensor, Tensor]:
    env, is_real = data._env, sizes.is_real()
    env.pads_to_longest |= isinstance(length, _Longest)
    steps = data.jax().reshape(*is_real.shape, *data.shape[1:])
    padding = jnp.asarray(value, steps.dtype)
    steps = jnp.where(jnp.expand_dims(is_real, range(2, steps.ndim)), steps, padding)
    steps = jax.lax.pad(steps, padding, [(0, length - len(steps), 0)] + [(0, 0, 0)] * data.ndim)
    return env.j2t_iso((steps.swapaxes(0, 1) if batch_first else steps, is_real.sum(axis=0)))


OPERATIONS: dict[Any, Callable[..., Any]] = {
    torch.lstm: functools.partial(_layers, _lstm),
    torch.gru: functools.partial(_layers, _gru),
    torch.rnn_tanh: functools.partial(_layers, _tanh),
    torch.rnn_relu: functools.partial(_layers, _relu),
    torch._pack_padded_sequence: _pack,
    torch._pad_packed_sequence: _pad,
}
