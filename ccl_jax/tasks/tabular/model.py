"""The second stage of the preprocessing, and the model that follows it.

experiments/results/tables/README.md tells how the constants were chosen.
"""

import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn

from ccl_jax.tasks.tabular.preprocessing import Penalties, Preprocessing

Inputs = Mapping[str, jax.Array]
"""The result of `encoding.inputs`."""

LEARNING_RATE, USUAL_STEPS, HIDDEN_UNITS = 0.01, 300, 64
INITIAL_SCALES = {"linear": 0.0, "first": 0.05, "second": 0.1, "last": 0.05, "baseline": 0.0}

_LARGEST_SCORE = 3.0
_SCALE_OF_BINS = 0.7
# A slope then learns faster and costs less than the bins, which cannot continue a trend.
_SCALE_OF_TREND = 3.0

_RIDGE_OF_NUMBERS, _RIDGE_OF_CATEGORIES = 10.0, 4.0
_RIDGE_OF_NETWORK, _LASSO_OF_COLUMNS, _MEDIUM_ROWS = 4.45e-4, 2.67e-3, 3000

# In a private run; see experiments/results/privacy/shared_noise.md.
_CONSTANT_INPUT, _RATE_OF_CONSTANT = 0.3, 16.0
_RATE_FOR_CLASSES, _RATE_FOR_NUMBERS = 15.0, 2.5


class Features(NamedTuple):
    """Features of one kind.

    Attributes:
      values: `[rows, features]`.
      columns: `[features]`, the position of each one's column; the numeric columns come first.
      ridge: The usual penalty of their squared linear weights.
      are_bins: Whether they are bins.
    """

    values: jax.Array
    columns: np.ndarray
    ridge: float
    are_bins: bool = False


@jax.numpy_rank_promotion("allow")
def features(preprocessing: Preprocessing, inputs: Inputs) -> list[Features]:
    """Returns the standard scores, the bins, the marks of missing values, and the one-hot categories."""
    found = []
    if numeric := preprocessing.numeric:
        means, deviations = _scales(preprocessing)
        values = jnp.where(inputs["missing"], means, inputs["numbers"])
        largest = 1.0 if preprocessing.is_public else _LARGEST_SCORE  # The bounds score -1 and 1.
        scores = (values - means) / deviations
        if preprocessing.is_public or not preprocessing.is_linear:
            scores = jnp.clip(scores, -largest, largest)
        found.append(Features(scores, np.arange(len(numeric)), _RIDGE_OF_NUMBERS))
        if bins := [(k, *x) for k, y in enumerate(numeric) for x in itertools.pairwise(y.edges)]:
            # Each bin rises linearly between its edges (Gorishniy et al., arXiv:2203.05556).
            columns, lows, highs = map(np.array, zip(*bins, strict=True))
            lows, widths = lows.astype(np.float32), (highs - lows).astype(np.float32)
            at_mean = np.clip((means[columns] - lows) / widths, 0, 1)
            ramps = jnp.clip((values[:, columns] - lows) / widths, 0, 1) - at_mean
            found.append(Features(_SCALE_OF_BINS * ramps, columns, _RIDGE_OF_NUMBERS / 2, True))
        if (columns := np.flatnonzero([x.marks_missing for x in numeric])).size:
            marks = inputs["missing"][:, columns].astype(jnp.float32)
            found.append(Features(marks, columns, _RIDGE_OF_CATEGORIES))
    if categorical := preprocessing.categorical:
        pairs = [(k, x) for k, y in enumerate(categorical) for x in range(len(y.categories))]
        columns, indices = np.array(pairs, np.int32).T
        one_hot = (inputs["categories"][:, columns] == indices).astype(jnp.float32)
        found.append(Features(one_hot, len(numeric) + columns, _RIDGE_OF_CATEGORIES))
    return found


def design(preprocessing: Preprocessing, inputs: Inputs) -> jax.Array:
    """Returns the inputs of a linear model: a constant, the `features`, and marks for "other"."""
    columns = [kind.values for kind in features(preprocessing, inputs)]
    if preprocessing.categorical:
        columns.append((inputs["categories"] < 0).astype(jnp.float32))
    return jnp.concatenate([jnp.ones_like(columns[0][:, :1]), *columns], axis=1)


def _scales(preprocessing: Preprocessing) -> np.ndarray:
    return np.array([(x.mean, x.deviation or 1) for x in preprocessing.numeric], np.float32).T


@jax.numpy_rank_promotion("allow")
def _with_trend(preprocessing: Preprocessing, inputs: Inputs, x: jax.Array) -> jax.Array:
    """Replaces the clipped scores, which are the first features, by the whole ones."""
    means, deviations = _scales(preprocessing)
    scores = jnp.where(inputs["missing"], 0, (inputs["numbers"] - means) / deviations)
    return jnp.concatenate([_SCALE_OF_TREND * scores, x[:, len(means) :]], axis=1)


class Model(nn.Module):
    """The sum of an additive model and, unless validation has rejected it, a network.

    The network has two hidden layers, from which a group lasso removes single columns. The model returns
    `(hidden features, outputs)`. The outputs are logits, predicted numbers, or the hazards that
    `survival` describes. Without a network, the features are the outputs of the linear layer.
    """

    preprocessing: Preprocessing

    @nn.compact
    def __call__(
        self, inputs: Inputs, train: bool = False, penalties: Penalties | None = None
    ) -> tuple[jax.Array, jax.Array]:
        """Applies the model. Other `penalties` than those of the preprocessing may be traced."""
        fitted, penalties = self.preprocessing, penalties or self.preprocessing.penalties
        label, kinds = fitted.label, features(fitted, inputs)
        size = len(label.classes) if len(label.classes) > 2 else 1
        x = jnp.concatenate([kind.values for kind in kinds], axis=1)
        linear, network = _layer("linear", size), list[nn.Dense]()
        if penalties.network is not None:
            network = [_layer("first", HIDDEN_UNITS), _layer("second", HIDDEN_UNITS)]
            network.append(_layer("last", size, use_bias=False))
            units = nn.relu(network[0](x))
            if train:
                kept = 1 - penalties.dropout
                is_kept = jax.random.bernoulli(self.make_rng("dropout"), kept, units.shape)
                units = jnp.where(is_kept, units / kept, 0)
            hidden = jnp.concatenate([units, nn.relu(network[1](units))], axis=1)
        outputs = linear(
            _with_trend(fitted, inputs, x) if fitted.has_trend and fitted.numeric else x
        )
        if fitted.gain != 1:
            outputs *= fitted.gain
        if network:
            outputs += network[2](hidden)
        else:
            hidden = outputs
        if fitted.survival:
            baseline = _layer("baseline", len(fitted.survival.starts), use_bias=False)
            outputs = outputs + baseline(jnp.ones_like(outputs))
        if train:
            penalty = fitted.gain**2 * _additive_penalty(linear, kinds, penalties) / fitted.rows
            if penalties.network is not None:
                penalty += penalties.network * _network_penalty(network, kinds, fitted.rows)
            outputs = _with_penalty(outputs, penalty)
        return hidden, _predictions(fitted, outputs)


class FittedModel(Model):
    """The model of --model=linear, which Newton's method has fitted. Training does not change it."""

    @nn.compact
    def __call__(
        self, inputs: Inputs, train: bool = False, penalties: Penalties | None = None
    ) -> tuple[jax.Array, jax.Array]:
        fitted = self.preprocessing
        weights = self.param("weights", lambda _: jnp.array(fitted.weights, jnp.float32))
        x = design(fitted, inputs)
        outputs = jnp.matmul(x, jax.lax.stop_gradient(weights), precision="highest")
        if fitted.survival:
            outputs = outputs + np.zeros((1, len(fitted.survival.starts)), np.float32)
        elif len(fitted.label.classes) > 2:
            outputs = jnp.concatenate([jnp.zeros_like(outputs[:, :1]), outputs], axis=1)
        return x, _predictions(fitted, outputs)


class PrivateModel(Model):
    """The model of a private run, in which each further weight would add noise."""

    @nn.compact
    def __call__(
        self, inputs: Inputs, train: bool = False, penalties: Penalties | None = None
    ) -> tuple[jax.Array, jax.Array]:
        fitted = self.preprocessing
        label, kinds = fitted.label, features(fitted, inputs)
        size = len(label.classes) if len(label.classes) > 2 else 1
        # Rows have a norm of about 1, so that the default clipping hardly biases the probabilities.
        scale = len(fitted.input_names) ** -0.5
        x = scale * jnp.concatenate([kind.values for kind in kinds], axis=1)
        x = jnp.concatenate([x, jnp.full_like(x[:, :1], _CONSTANT_INPUT)], axis=1)
        linear = nn.Dense(size, False, kernel_init=nn.initializers.zeros, name="linear")
        # Such small inputs need a higher learning rate. The factors must not enlarge the gradient.
        factors = np.full(
            (1, x.shape[1]), _RATE_FOR_NUMBERS if fitted.is_regression else _RATE_FOR_CLASSES
        )
        # Adam moves all weights equally fast. Unless the constant is faster, the uncentred inputs
        # learn the prevalence of a rare class in its place, and then rank the rows badly.
        factors[0, -1] *= _RATE_OF_CONSTANT
        rest = jax.lax.stop_gradient(linear(x * (factors - 1).astype(np.float32)))
        outputs = linear(x) + rest
        if fitted.survival:
            baseline = _layer("baseline", len(fitted.survival.starts), use_bias=False)(x[:, -1:])
            outputs = outputs + baseline + (_RATE_FOR_CLASSES - 1) * jax.lax.stop_gradient(baseline)
        return x, _predictions(fitted, outputs)


def loss_of(fitted: Preprocessing) -> Callable[[Any, jax.Array], jax.Array] | None:
    """Returns the loss of each row; None for the cross-entropy."""
    if fitted.is_regression:
        return functools.partial(squared_error, fitted.label.deviation)
    return fitted.survival.loss if fitted.survival else None


def squared_error(deviation: float, outputs: tuple[Any, Any], targets: jax.Array) -> jax.Array:
    """The loss of a regression, in standard deviations of the label."""
    return ((outputs[1] - targets) / deviation) ** 2


def _predictions(fitted: Preprocessing, outputs: jax.Array) -> jax.Array:
    if fitted.is_regression:
        return fitted.label.mean + fitted.label.deviation * outputs[:, 0]
    if len(fitted.label.classes) == 2:
        return jnp.concatenate([-outputs / 2, outputs / 2], axis=1)
    return outputs


def _layer(name: str, size: int, use_bias: bool = True) -> nn.Dense:
    scale = INITIAL_SCALES[name]
    init = nn.initializers.normal(scale) if scale else nn.initializers.zeros
    return nn.Dense(size, use_bias, kernel_init=init, name=name)


def _squares(layer: nn.Dense) -> jax.Array:
    """Returns the squared norm of the weights of each input."""
    return jnp.square(layer.variables["params"]["kernel"]).sum(axis=1)


def _additive_penalty(layer: nn.Dense, kinds: list[Features], penalties: Penalties) -> jax.Array:
    ridges = [
        jnp.full(len(x.columns), x.ridge * (penalties.bins if x.are_bins else penalties.linear))
        for x in kinds
    ]
    return jnp.concatenate(ridges).astype(jnp.float32) @ _squares(layer)


def _network_penalty(layers: Sequence[nn.Dense], kinds: list[Features], rows: int) -> jax.Array:
    columns = np.concatenate([x.columns for x in kinds])
    by_column = jax.ops.segment_sum(_squares(layers[0]), columns, int(columns.max()) + 1)
    ridge = sum(_squares(layer).sum() for layer in layers)
    # A lasso must follow the noise of the gradient. Small tables need even more, to stay nearly linear.
    strength = (_MEDIUM_ROWS / rows) ** (0.5 if rows > _MEDIUM_ROWS else 0.9)
    return strength * (
        _RIDGE_OF_NETWORK * ridge + _LASSO_OF_COLUMNS * jnp.sqrt(by_column + 1e-8).sum()
    )


@jax.custom_vjp
def _with_penalty(outputs: jax.Array, penalty: jax.Array) -> jax.Array:
    """Returns the outputs, and adds the gradient of a penalty to that of any mean loss of them.

    The penalty thus applies with every optimizer, and the recorded loss does not include it.
    """
    return outputs


_with_penalty.defvjp(
    lambda outputs, penalty: (outputs, jnp.ones_like(penalty)),
    lambda one, cotangent: (cotangent, one),
)
