"""What an agent minimises: the cross-entropy, and feature losses beside it."""

import dataclasses
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

import jax
import jax.numpy as jnp

from ccl_jax import losses, privacy
from ccl_jax._core import ranges
from ccl_jax._core.names import look_up
from ccl_jax._core.settings import METHOD, check, in_group, listed
from ccl_jax.algorithms import Method
from ccl_jax.network import Network

if TYPE_CHECKING:
    from ccl_jax.privacy import Mechanism

# The losses of the paper, which have settings of their own.
LAMBDAS = {"model_variant": "lambda_m", "data_variant": "lambda_d"}

setting = in_group(METHOD)


@dataclasses.dataclass(frozen=True)
class LossSettings:
    """What users set of an objective."""

    lambda_m: float = setting(
        0.0, "weight of CCL's model-variant contrastive loss", ranges.NOT_NEGATIVE
    )
    lambda_d: float = setting(
        0.0, "weight of CCL's data-variant contrastive loss", ranges.NOT_NEGATIVE
    )
    distance: str = setting("mse", f"distance of features: {listed(losses.DISTANCES)}")
    clip_norm: float | None = setting(
        None,
        "largest l2 norm of each agent's gradient; tree-all-reduce and all-reduce clip the mean; "
        "default: no clipping",
        ranges.POSITIVE,
    )
    _: dataclasses.KW_ONLY
    sam_rho: float = setting(0.0, "SAM radius rho; 0 for plain gradients", ranges.NOT_NEGATIVE)
    sam_adaptive: bool = setting(False, "adaptive SAM (ASAM)")
    label_smoothing: float = setting(
        0.0, "fraction of each label that is spread over all classes, in [0, 1)", ranges.BELOW_1
    )
    cross_neighbors: int | None = setting(
        None,
        "number of neighbours with which an agent computes cross-features in each step, in turn; "
        "omit it to use all neighbours, as in the CCL paper",
        ranges.WHOLE_COUNT,
    )
    logit_adjustment: float = setting(
        0.0,
        "strength tau of logit adjustment for skewed labels: during training, each agent adds tau "
        "times the logarithm of its own class frequencies to its logits; 0 disables it",
        ranges.NOT_NEGATIVE,
    )


def _as_python(value: Any) -> Any:
    """The step branches on its settings, and jit would trace the comparison of a JAX scalar."""
    is_concrete = isinstance(value, jax.Array) and not isinstance(value, jax.core.Tracer)
    return value.item() if is_concrete and value.ndim == 0 else value


@dataclasses.dataclass(frozen=True)
class _Classes:
    num_classes: int


# Dataclasses have the fields of the last base first: the number of classes, which has no default.
@dataclasses.dataclass(frozen=True)
class Objective(LossSettings, _Classes):
    """Cross-entropy + lambda_m L_mv + lambda_d L_dv + other feature losses.

    Weight 0 leaves a loss out.

    Attributes:
      measure: Report L_mv and L_dv even where their weight is 0. They are then measured in evaluation
        mode. This costs forward passes, changes no result and is not counted as traffic.
      lambda_warmup_steps: Steps at the start over which all weights rise linearly from 0.
      feature_losses: (name, weight) of others, names of `losses.REGISTRY`.
      loss_options: By name, options of losses, such as a temperature; default: each loss's own.
      local_steps: Steps from one exchange to the next, the network's: a loss may need other things
        where agents work alone. `on` gives an objective that of a network.
      class_weights: The weight of each class in the cross-entropy; () weights all classes equally.
        The reported cross-entropy is always unweighted.
      privacy: The mechanism that makes the gradient differentially private; None for the exact one.
      loss_fn: The loss that replaces the cross-entropy; see `ccl_jax.make_train_step`.
      microbatch_size: The largest number of examples that are differentiated at once, or None.

    Raises:
      ValueError: A negative weight, norm or number of steps, or an unknown loss, option or distance.
    """

    measure: bool = False
    lambda_warmup_steps: int = 0
    feature_losses: tuple[tuple[str, float], ...] = ()
    loss_options: Mapping[str, Mapping[str, Any]] = dataclasses.field(default_factory=dict)
    local_steps: int = 1
    class_weights: tuple[float, ...] = dataclasses.field(default=(), kw_only=True)
    privacy: "Mechanism | None" = dataclasses.field(default=None, kw_only=True)
    loss_fn: Callable[..., Any] | None = dataclasses.field(default=None, kw_only=True)
    microbatch_size: int | None = dataclasses.field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        for field in dataclasses.fields(self):
            object.__setattr__(self, field.name, _as_python(getattr(self, field.name)))
        weighted = tuple((name, _as_python(weight)) for name, weight in self.feature_losses)
        object.__setattr__(self, "feature_losses", weighted)
        check(self)
        ranges.check_range("lambda_warmup_steps", self.lambda_warmup_steps, ranges.at_least(0))
        ranges.check_range("local_steps", self.local_steps, ranges.COUNT)
        if self.class_weights and len(self.class_weights) != self.num_classes:
            raise ValueError(
                f"class_weights has {len(self.class_weights)} entries. Pass one weight for each of the "
                f"{self.num_classes} classes."
            )
        if self.loss_fn is not None and (self.class_weights or self.label_smoothing):
            raise ValueError(
                "class_weights and label_smoothing apply to the built-in cross-entropy, which loss_fn "
                "replaces. Apply them inside loss_fn."
            )
        if self.loss_fn is not None and self.logit_adjustment:
            raise ValueError(
                "--logit_adjustment applies to the built-in cross-entropy, which loss_fn replaces. "
                "Remove --logit_adjustment, or use the default loss."
            )
        names = [name for name, _ in self.feature_losses]
        for name, weight in self.feature_losses:
            entry = losses.get(name)
            for need in (*entry.needs, *(entry.apart or ())):
                look_up("need of a feature loss", need, losses.NEEDS)
            ranges.check_range(f"the weight of feature loss {name}", weight, ranges.NOT_NEGATIVE)
            if name in LAMBDAS:
                raise ValueError(
                    f"{name} cannot be listed as a feature loss. Set its weight with {LAMBDAS[name]}."
                )
            if names.count(name) > 1:
                raise ValueError(f"feature loss {name} is given twice. List it only once.")
        for name, options in self.loss_options.items():
            losses.get(name).check_options(options)
        look_up("distance", self.distance, losses.DISTANCES)
        ranges.check_range("microbatch_size", self.microbatch_size, ranges.COUNT)
        if self.microbatch_size is not None and (self.reported or self.privacy is not None):
            raise ValueError(
                "microbatch_size cannot be combined with feature losses, which need the whole batch, "
                "or with privacy, which splits the batch itself. Remove microbatch_size."
            )
        if self.privacy is not None:
            privacy.check_objective(self.weights, self.sam_rho, self.measure, self.logit_adjustment)

    def check_cross_neighbors(self) -> None:
        """Raises ValueError if `cross_neighbors` would scale a loss by an unknown factor."""
        for name in self.weights if self.cross_neighbors is not None else ():
            needs, over_neighbors = self.needs_of(name), losses.get(name).over_neighbors
            if "class_sums" in needs and over_neighbors != "mean":
                raise ValueError(
                    f"The feature loss {name} must be declared as a mean, because its class_sums come "
                    "from a varying number of neighbours. Divide the sums by their counts and register "
                    "the loss with over_neighbors='mean', or remove --cross_neighbors."
                )
            if losses.needs.foreign(needs) and over_neighbors is None:
                raise ValueError(
                    f"The feature loss {name} does not declare how it combines the neighbours, so it "
                    "cannot be rescaled for a selection of them. Register it with "
                    "over_neighbors='sum' or 'mean', or remove --cross_neighbors."
                )

    def check_method(self, method: Method, hyperparameters: Mapping[str, Any]) -> None:
        """Refuses a loss that compares with the mixed model beside a method that never sees it there.

        Args:
          method: The method.
          hyperparameters: Those that are given.

        Raises:
          ValueError: There is such a loss; the message names it.
        """
        settings = method.hyperparameters | method.fixed | hyperparameters
        choosable = settings.get("gradient_at") == "unmixed"
        always = method.capabilities is not None and method.capabilities.unmixed
        if "mixed_features" in self.needs and (choosable or always):
            remedy = "Pass --hparam=gradient_at=mixed, or remove" if choosable else "Remove"
            names = [name for name in self.weights if "mixed_features" in self.needs_of(name)]
            raise ValueError(
                f"With local_steps={self.local_steps}, the feature loss {', '.join(names)} requires the "
                f"features of the mixed model, but {method.name} computes its gradient before mixing. "
                f"{remedy} the loss."
            )

    def on(self, network: Network) -> "Objective":
        """The same on a network, which says how rarely agents talk."""
        return dataclasses.replace(self, local_steps=network.local_steps)

    @property
    def weights(self) -> dict[str, float]:
        """By name, the weights of the losses that count."""
        paper = {name: getattr(self, setting) for name, setting in LAMBDAS.items()}
        return {k: w for k, w in (paper | dict(self.feature_losses)).items() if w > 0}

    @property
    def needs(self) -> frozenset[str]:
        """What these losses need to receive."""
        return self._needs(self.weights)

    @property
    def reported(self) -> tuple[str, ...]:
        """Names of the losses in the metrics."""
        return tuple(dict.fromkeys((*self.weights, *(LAMBDAS if self.measure else ()))))

    @property
    def reported_needs(self) -> frozenset[str]:
        """The needs of all losses in the metrics."""
        return self._needs(self.reported)

    @property
    def measured_needs(self) -> frozenset[str]:
        """What is computed for the report alone."""
        return self._needs(self.reported) - self.needs

    def passes(self, neighbors: int, crossed: bool, exchanges: float = 1.0) -> float:
        """Forward passes that a step is worth to an agent, on each sample of its batch.

        A gradient, as always, is worth three.

        Args:
          neighbors: The largest number of an agent.
          crossed: Whether the method takes gradients of the neighbours' models, too.
          exchanges: Part of the steps that have an exchange, and with it foreign models.
        """
        received = self.needs | self.measured_needs
        there = exchanges * neighbors
        gradients = (1 + crossed * there) * (2 if self.sam_rho else 1)
        selected = min(neighbors, self.cross_neighbors or neighbors)
        foreign = exchanges * selected if losses.needs.foreign(received) else 0
        return 3 * gradients + foreign + len(losses.needs.own_models(received))

    def rise(self, step: jax.Array) -> jax.Array:
        """The scalar in [0, 1] by which all weights are multiplied after `step` steps."""
        if self.lambda_warmup_steps == 0:
            return jnp.float32(1.0)
        return jnp.minimum(1.0, step.astype(jnp.float32) / self.lambda_warmup_steps)

    def needs_of(self, name: str) -> tuple[str, ...]:
        """What a loss needs to receive."""
        return losses.get(name).needs_with(self.local_steps)

    def memories(self, own: losses.Own) -> dict[str, Any]:
        """By loss, what one agent remembers before its first step.

        Args:
          own: Shapes and dtypes of its forward pass.

        Raises:
          ValueError: It is not of numbers.
        """
        entries = map(losses.get, self.weights)
        return {entry.name: entry.start(own) for entry in entries if entry.memory is not None}

    def _needs(self, names: Iterable[str]) -> frozenset[str]:
        return frozenset(need for name in names for need in self.needs_of(name))
