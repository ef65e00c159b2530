"""Chooses the penalties, the network and the length of training on the validation rows of all sites.

Trial models train on part of each site's training rows. After each round, the sites average these
models and sum their losses on the remaining rows. The run itself then trains on all training rows.
"""

import dataclasses
import functools
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ccl_jax.data import splits
from ccl_jax.devices.compilation import quick_jit
from ccl_jax.tasks.tabular import model
from ccl_jax.tasks.tabular._fitting import Sites
from ccl_jax.tasks.tabular.preprocessing import Penalties, Preprocessing

PyTree = Any

# experiments/results/tables/README.md tells how these values were chosen.
_ADDITIVE = tuple(Penalties(*x, network=None) for x in [(1, 1), (1, 10), (0.1, 0.1), (0.1, 100)])
_WITH_NETWORK = (Penalties(), Penalties(network=0.3, dropout=0.3))
# A network, and each further round, must lower the loss by these shares.
_COST_OF_NETWORK, _COST_OF_ROUND = 0.01, 0.001
_STEPS_PER_ROUND, _MOST_ROUNDS, _PATIENCE = 100, 12, 3
# A fifth of the rows is held out. Small tables repeat this with other fifths.
_FOLDS, _REPEATS, _SMALL_ROWS = 5, 3, 6000
# Trials need enough rows to be informative, and few enough weights to be quick.
_FEWEST_ROWS, _MOST_WEIGHTS = 200, 150_000
_LARGE_ROWS = 20_000
_LARGEST_GAIN, _BALANCED_FEATURES = 3.0, 1000
# A simulation with more sites unites some, to save time.
_MOST_TRAINERS = 8
_ROWS_AT_ONCE, _MOST_VALIDATION_ROWS = 512, 10_000

_OPTIMIZER = optax.adam(model.LEARNING_RATE)


class _Trainer(NamedTuple):
    """The training rows of a site, and for each repeat those to fit and those to validate on."""

    fitted: list[np.ndarray]
    validated: list[np.ndarray]
    rng: np.random.Generator


def choose(
    sites: Sites, fitted: Preprocessing, examples: tuple[PyTree, np.ndarray], contents: np.ndarray
) -> Preprocessing:
    """Returns the preprocessing with the choices, which are the same at every site.

    Args:
      sites: The rows.
      fitted: The result of `_fitting.fit`.
      examples: The inputs and the targets of all rows.
      contents: The keys of their copies.
    """
    features = sum(len(x.edges) + 1 for x in fitted.numeric)
    features += sum(len(x.categories) for x in fitted.categorical)
    classes = len(fitted.label.classes)
    # Adam moves every weight equally fast, which is too slow for few features and too fast for many.
    gain = round(min(_LARGEST_GAIN, (_BALANCED_FEATURES / features) ** 0.5), 2)
    fitted = dataclasses.replace(fitted, gain=gain, has_trend=fitted.is_regression)
    weights = (features + 2 * model.HIDDEN_UNITS) * (model.HIDDEN_UNITS + classes)
    if fitted.rows < _FEWEST_ROWS or weights > _MOST_WEIGHTS or sites.place.is_check:
        family = _WITH_NETWORK if fitted.rows >= max(_FEWEST_ROWS, features) else _ADDITIVE
        steps = max(model.USUAL_STEPS, fitted.rows // 100)
        return dataclasses.replace(fitted, penalties=family[0], steps=steps)

    trainers = _trainers(sites, contents, _REPEATS if fitted.rows < _SMALL_ROWS else 1)
    steps = _STEPS_PER_ROUND * int(np.clip(fitted.rows / _LARGE_ROWS, 1, 4))
    candidates = _ADDITIVE + _WITH_NETWORK
    with jax.enable_x64(False), jax.numpy_dtype_promotion("standard"):  # Optax mixes types.
        losses = _validation_losses(sites, fitted, examples, trainers, steps)
    rounds, best = _best(losses)
    return dataclasses.replace(fitted, penalties=candidates[best], steps=(rounds + 1) * steps)


def _best(losses: list[np.ndarray]) -> tuple[int, int]:
    """Returns the indices of the best round and candidate."""
    has_network = np.repeat([0, 1], [len(_ADDITIVE), len(_WITH_NETWORK)])
    costs = _COST_OF_NETWORK * has_network + _COST_OF_ROUND * np.arange(len(losses))[:, None]
    scores = np.nan_to_num(np.array(losses) + np.abs(losses) * costs, nan=np.inf)
    return divmod(int(scores.argmin()), len(has_network))


def _trainers(sites: Sites, contents: np.ndarray, repeats: int) -> list[_Trainer]:
    trainers = []
    for number in range(min(len(sites.names), _MOST_TRAINERS)):
        rows = np.flatnonzero(sites.is_training & (sites.of_row % _MOST_TRAINERS == number))
        if not len(rows):
            continue
        units = splits.clusters(
            contents[rows], None if sites.groups is None else sites.groups[rows]
        )
        units = np.unique(units, return_inverse=True)[1]
        rng = np.random.default_rng(sites.place.number + number)
        folds = rng.permutation(units.max() + 1)[units] % _FOLDS if units.any() else units - 1
        kept = [rows[folds != fold] for fold in range(repeats)]
        held = [rng.permutation(rows[folds == fold]) for fold in range(repeats)]
        trainers.append(_Trainer(kept, [x[:_MOST_VALIDATION_ROWS] for x in held], rng))
    return trainers


def _validation_losses(
    sites: Sites,
    fitted: Preprocessing,
    examples: tuple[PyTree, np.ndarray],
    trainers: list[_Trainer],
    steps: int,
) -> list[np.ndarray]:
    """Returns the summed loss of each candidate after each round, until none improves any more."""
    trial = _Trial(fitted)
    train = quick_jit(_Trial.train, level=1, static_argnums=0)
    validate = quick_jit(_Trial.validate, level=1, static_argnums=0)
    all_trainers = min(len(sites.names) * sites.place.sites, _MOST_TRAINERS)
    batch_size = int(np.clip(fitted.rows / 10, 64, 512) / all_trainers)

    def take(rows: np.ndarray) -> tuple[PyTree, np.ndarray]:
        return jax.tree.map(lambda x: x[rows], examples)

    params, state = trial.init(take(np.zeros(1, int))[0], repeats=len(trainers[0].fitted))
    states, losses = [state] * len(trainers), list[np.ndarray]()
    while not losses or len(losses) < min(_MOST_ROUNDS, _best(losses)[0] + 1 + _PATIENCE):
        weighted = []
        for number, (kept, _, rng) in enumerate(trainers):
            rows = np.array([_draw(rng, x, (steps, batch_size)) for x in kept])
            seed = rng.integers(2**31, dtype=np.int32)
            own, states[number] = train(trial, params, states[number], take(rows), seed)
            share = len(kept[0]) / fitted.rows
            weighted.append((share, jax.tree.map(lambda x, y=share: y * np.asarray(x, float), own)))
        share, summed = sites.total(jax.tree.map(lambda *x: sum(x), *weighted))
        params = jax.tree.map(lambda x, y=share: (x / y).astype(np.float32), summed)

        loss = np.zeros(len(_ADDITIVE) + len(_WITH_NETWORK))
        for _, held, _ in trainers:
            rows = _padded(held)
            for some in np.split(rows, range(_ROWS_AT_ONCE, rows.shape[1], _ROWS_AT_ONCE), axis=1):
                loss += np.asarray(validate(trial, params, take(some), some >= 0), float)
        losses.append(sites.total(np.nan_to_num(loss, nan=1e9, posinf=1e9)))
    return losses


def _draw(rng: np.random.Generator, rows: np.ndarray, shape: tuple[int, int]) -> np.ndarray:
    """Fills a shape with random orders of the rows."""
    passes = -(-shape[0] * shape[1] // len(rows))
    return np.resize(rng.permuted(np.tile(rows, (passes, 1)), axis=1), shape)


def _zeros(like: jax.ShapeDtypeStruct) -> np.ndarray:
    return np.zeros(like.shape, like.dtype)


def _padded(held: list[np.ndarray]) -> np.ndarray:
    """Stacks lists of rows, and fills them with -1 to a multiple of `_ROWS_AT_ONCE`."""
    size = -(-max(1, *map(len, held)) // _ROWS_AT_ONCE) * _ROWS_AT_ONCE
    return np.array([np.pad(x, (0, size - len(x)), constant_values=-1) for x in held])


@dataclasses.dataclass(frozen=True)
class _Trial:
    """Trains all candidates at once.

    Parameters and states are a pair, for the additive models and for those with a network. Their leaves
    are `[repeats, candidates, ...]`, and those of the examples are `[repeats, ...]`.
    """

    fitted: Preprocessing

    @property
    def _families(self) -> list[Penalties]:
        return [
            jax.tree.map(lambda *x: np.array(x, np.float32), *family)
            for family in (_ADDITIVE, _WITH_NETWORK)
        ]

    def _losses(
        self, params: PyTree, penalties: Penalties, batch: PyTree, key: jax.Array | None = None
    ) -> jax.Array:
        inputs, targets = batch
        rngs = None if key is None else {"dropout": key}
        outputs: Any = model.Model(self.fitted).apply(
            params, inputs, key is not None, penalties, rngs=rngs
        )
        if (loss_fn := model.loss_of(self.fitted)) is None:
            return optax.softmax_cross_entropy_with_integer_labels(outputs[1], targets)
        return loss_fn(outputs, targets)

    def init(self, inputs: Mapping[str, np.ndarray], repeats: int) -> tuple[list[PyTree], PyTree]:
        """Draws the weights with NumPy, because compiling JAX's generator would take seconds."""
        rng, params, states = np.random.default_rng(0), [], []
        for family in (_ADDITIVE, _WITH_NETWORK):
            init = functools.partial(model.Model(self.fitted).init, penalties=family[0])
            layers = jax.eval_shape(lambda init=init: init(jax.random.key(0), inputs))["params"]
            for name, layer in layers.items():
                layer |= jax.tree.map(_zeros, layer)
                layer["kernel"] += rng.normal(0, model.INITIAL_SCALES[name], layer["kernel"].shape)
            own = {"params": layers}
            state = jax.tree.map(_zeros, jax.eval_shape(_OPTIMIZER.init, own))
            copies = repeats, len(family)
            own, state = jax.tree.map(
                lambda x, y=copies: np.broadcast_to(x, y + x.shape), (own, state)
            )
            params.append(own)
            states.append(state)
        return params, states

    def train(
        self, params: list[PyTree], states: list[PyTree], batches: PyTree, seed: jax.Array
    ) -> tuple[list[PyTree], list[PyTree]]:
        """Returns a moving average of the parameters, which stands in for a decay of the rate."""

        def one(penalties: Penalties, params: PyTree, state: PyTree, batches: PyTree) -> PyTree:
            def step(carry: PyTree, batch_and_key: PyTree) -> tuple[PyTree, None]:
                params, state, average = carry
                gradient = jax.grad(lambda x: self._losses(x, penalties, *batch_and_key).mean())
                updates, state = _OPTIMIZER.update(gradient(params), state)
                params = optax.apply_updates(params, updates)
                return (params, state, optax.incremental_update(params, average, 0.04)), None

            keys = jax.random.split(jax.random.key(seed, impl="unsafe_rbg"), len(batches[1]))
            (_, state, average), _ = jax.lax.scan(step, (params, state, params), (batches, keys))
            return average, state

        every = jax.vmap(jax.vmap(one, (0, 0, 0, None)), (None, 0, 0, 0))
        results = [every(*x, batches) for x in zip(self._families, params, states, strict=True)]
        return [x[0] for x in results], [x[1] for x in results]

    def validate(self, params: list[PyTree], batch: PyTree, mask: jax.Array) -> jax.Array:
        """Returns `[candidates]`, the losses summed over the repeats and the rows."""
        every = jax.vmap(jax.vmap(self._losses, (0, 0, None)), (0, None, 0))
        losses = [every(*x, batch) for x in zip(params, self._families, strict=True)]
        return jnp.where(mask[:, None], jnp.concatenate(losses, axis=1), 0).sum(axis=(0, 2))
