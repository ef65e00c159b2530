"""The compiled programs of a run: one step or a chunk of several, from a feed's items to metrics."""

import concurrent.futures
import itertools
import operator
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

import jax
import numpy as np

from ccl_jax._core import randomness
from ccl_jax._core.batch import Batch
from ccl_jax._core.constants import Jit
from ccl_jax.data.feeds import Feed
from ccl_jax.devices.parallel import Plan
from ccl_jax.training.state import TrainState
from ccl_jax.training.step_metrics import StepMetrics

Step = Callable[..., tuple[TrainState, StepMetrics]]
BeginChunk = Callable[[TrainState, list[Any]], tuple[TrainState, Callable[[], list[StepMetrics]]]]


def prepared(
    batch: Batch, prepare: Callable[[Any, jax.Array], Any], state: TrainState, agents: Any
) -> Batch:
    """Applies `prepare(inputs, key)` to the batches of these agents, with a new key for each."""
    step_key = randomness.step_key(state.key, randomness.Stream.AUGMENTATION, state.step)
    keys = jax.vmap(jax.random.fold_in, in_axes=(None, 0))(step_key, agents)
    return batch._replace(inputs=jax.vmap(prepare)(batch.inputs, keys))


def in_chunks(items: Iterable[Any], size: int) -> Iterator[list[Any]]:
    """So many items at a time; fewer in the end."""
    items = iter(items)
    while chunk := list(itertools.islice(items, size)):
        yield chunk


def chunk_lengths(feed: Feed, size: int, start: int) -> set[int]:
    """Returns the lengths of all chunks, if the first epoch continues from its step `start`."""
    epoch_lengths = getattr(feed, "epoch_lengths", {feed.steps})  # They differ under a time budget.
    rests = {(steps - first) % size for steps in epoch_lengths for first in (0, start)}
    return {size, *rests} - {0}


def compile_chunks(
    data_step: Step,
    lengths: Collection[int],
    state: TrainState,
    constants: Any,
    item: Any,
    plan: Plan,
    meanwhile: Callable[[], None] = lambda: None,
) -> BeginChunk:
    """Compiles programs of several steps, whose metrics are fetched together.

    `lengths` are those of the chunks that there will be, `item` has the shapes of one item of the feed.
    On a CPU, the programs compile in other threads, while this one calls `meanwhile`.

    Returns:
      `begin_chunk(state, items) -> (state, read)`, which takes the state's buffers and does not wait
      for the steps; `read()` does, and returns the metrics of each, on the host.
    """
    step = Jit(data_step, donate_argnums=(0,), place=plan.replicate)
    compilers = [_lower(step, n, state, constants, item, plan) for n in lengths]
    # Other work would disturb the timing by which a GPU's compiler selects its kernels.
    if plan.platform == "cpu":
        with concurrent.futures.ThreadPoolExecutor(len(compilers)) as pool:
            compiled = pool.map(operator.call, compilers)
            meanwhile()
    else:
        compiled = map(operator.call, compilers)
    programs = dict(zip(lengths, compiled, strict=True))

    def begin_chunk(state: TrainState, items: list[Any]) -> tuple[TrainState, Callable[[], Any]]:
        if len(items) == 1:
            state, metrics = programs[1](state, constants, plan.put_items(items[0]))
            metrics = plan.begin_fetch(metrics)
            return state, lambda: [jax.device_get(metrics)]
        stacked = plan.put_items(jax.tree.map(lambda *x: np.stack(x), *items), axis=1)
        state, metrics = programs[len(items)](state, constants, stacked)
        metrics = plan.begin_fetch(metrics)
        return state, lambda: _unstack(jax.device_get(metrics), len(items))

    return begin_chunk


def _lower(
    step: Jit, length: int, state: TrainState, constants: Any, item: Any, plan: Plan
) -> Callable[[], Step]:
    """Returns the result of `Jit.lower` for so many steps."""
    if length == 1:
        return step.lower(state, constants, plan.items(item))

    def scan(state, constants, items):
        return jax.lax.scan(lambda state, item: step(state, constants, item), state, items)

    stack = lambda x: jax.ShapeDtypeStruct((length, *x.shape), x.dtype)
    stacked_item = plan.items(jax.tree.map(stack, item), axis=1)
    return Jit(scan, donate_argnums=(0,), place=plan.replicate).lower(
        state, constants, stacked_item
    )


def _unstack(metrics: StepMetrics, length: int) -> list[StepMetrics]:
    """Metrics of each of so many steps, whose leaves lead with them."""
    return [jax.tree.map(lambda x, k=k: x[k], metrics) for k in range(length)]
