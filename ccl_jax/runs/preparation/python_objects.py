"""The Python objects that `train` accepts in place of names.

A `Config` can be stored, so it holds only a placeholder for each object. Resuming or loading such a
run needs the objects again.
"""

import dataclasses
from collections.abc import Sequence
from fractions import Fraction
from typing import Any

import jax
import jax.numpy as jnp
import networkx as nx
import optax
from flax import linen as nn

from ccl_jax import algorithms, graphs, models
from ccl_jax.graphs.topology import Topology
from ccl_jax.models import nnx_models
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation._workdir import as_begun
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.training import procedure
from ccl_jax.training.library.arguments import topology_for

PLACEHOLDER = "object"
_MODEL_PREFIX = f"{PLACEHOLDER}:"
_OPTIMIZER_HPARAM = f"optimizer={PLACEHOLDER}"
_WITH_OPTIMIZER = ("optax", "tree-all-reduce", "diloco", "isolated", "fedavg")


@dataclasses.dataclass(frozen=True)
class Objects:
    """Parts of a run that are given as objects; None for those that the settings name."""

    model: Any = None
    optimizer: optax.GradientTransformation | None = None
    schedule: optax.Schedule | None = None
    topology: Topology | None = None

    def check_complete(self, config: Config) -> None:
        """Raises ValueError if the settings have a placeholder whose object is missing."""
        if missing := [name for name in placeholders(config) if getattr(self, name) is None]:
            keywords = ", ".join(f"{name}=..." for name in missing)
            raise ValueError(
                f"These settings belong to a run that was given its {' and '.join(missing)} in "
                f"Python. Pass the same again: ccl_jax.train(config, {keywords})."
            )

    def algorithm(
        self, config: Config, epoch_steps: int | Fraction = 1, sizes: Sequence[int] | None = None
    ) -> tuple[procedure.AlgorithmLike, dict[str, Any]]:
        """Returns the algorithm and its hyperparameters, for agents with so many training examples."""
        options = config.hyperparameters(epoch_steps)
        if "client_sizes" in algorithms.get(config.algorithm).hyperparameters:
            # Before the data are read, the algorithm is only built to check its settings.
            options.setdefault("client_sizes", tuple(sizes or [1] * config.agents))
        if self.optimizer is None:
            return config.algorithm, options
        if config.algorithm != "optax":
            return config.algorithm, options | {"optimizer": self.optimizer}
        return self.optimizer, {name: options[name] for name in options.keys() & {"gossip_rate"}}

    def make_algorithm(self, config: Config) -> algorithms.Algorithm:
        """Builds the algorithm before the data are read."""
        return procedure.build_algorithm(*self.algorithm(config))


def placeholders(config: Config) -> list[str]:
    """Returns the arguments of `train` for which the settings hold a placeholder."""
    is_placeholder = {
        "model": config.model.startswith(_MODEL_PREFIX),
        "optimizer": config.algorithm in _WITH_OPTIMIZER and _OPTIMIZER_HPARAM in config.hparam,
        "schedule": config.schedule == PLACEHOLDER,
        "topology": config.topology == PLACEHOLDER,
    }
    return [name for name in is_placeholder if is_placeholder[name]]


def collect(
    config: Config, model: Any, optimizer: Any, schedule: Any, topology: Any
) -> tuple[Config, Objects]:
    """Checks the arguments of `train`; returns the settings with placeholders, and the objects."""
    given = {"model": model, "schedule": schedule, "topology": topology}
    names = {name: value for name, value in given.items() if isinstance(value, str)}
    config = config.replace(**names)
    objects: dict[str, Any] = {}
    if model is not None and "model" not in names:
        objects["model"] = as_model(model)
        _check_unset(config, "model", ("norm", "dtype"), "Set it in the module")
        freeze = "Freeze layers with jax.lax.stop_gradient and weight_decay=0"
        _check_unset(config, "model", ("train",), freeze)
        config = config.replace(model=_MODEL_PREFIX + models._name(objects["model"]))
    if optimizer is not None:
        if schedule is not None:
            raise ValueError(
                "schedule cannot be combined with an Optax optimizer. Pass it to the optimizer, for "
                "example optax.adam(schedule)."
            )
        optimizer = algorithms.unwrap_optimizer(optimizer)
        config = _with_optimizer(config, optimizer)
        objects["optimizer"] = optimizer
    if schedule is not None and "schedule" not in names:
        objects["schedule"] = _as_schedule(schedule)
        if "schedule" not in placeholders(config):
            _check_unset(
                config, "schedule", ("lr", "schedule", "warmup_epochs"), "Set it in the schedule"
            )
        config = config.replace(schedule=PLACEHOLDER)
    if topology is not None and "topology" not in names:
        if config.resume and config.weights == Config.weights:
            config = as_begun(config, RunDirectory(str(config.workdir)), ["weights"])
        objects["topology"] = graph = _as_topology(config, topology)
        config = config.replace(topology=PLACEHOLDER, agents=graph.agents)
    return config, Objects(**objects)


def as_model(model: Any) -> Any:
    """Returns a Linen or NNX module with Linen's interface."""
    if isinstance(model, nn.Module):
        return model
    if nnx_models.is_module_class(type(model)):
        return nnx_models.NnxModel.from_instance(model)
    what = f"the class {model.__name__}" if isinstance(model, type) else f"a {type(model).__name__}"
    raise ValueError(
        f"model is {what}. Pass an instance of flax.linen.Module or flax.nnx.Module; for a plain "
        "function, use ccl_jax.make_train_step."
    )


def _check_unset(config: Config, argument: str, names: tuple[str, ...], fix: str) -> None:
    """Raises ValueError if a setting is changed although an object would ignore it."""
    for name in names:
        if (value := getattr(config, name)) != getattr(Config, name):
            raise ValueError(
                f"{name}={value!r} has no effect if `{argument}` is an object. {fix}, and remove "
                f"`{name}` from the Config."
            )


def _with_optimizer(config: Config, optimizer: Any) -> Config:
    """The settings of a run with an Optax optimizer, whose updates are not rescaled."""
    if not isinstance(optimizer, optax.GradientTransformation):
        raise ValueError(
            f"optimizer is a {type(optimizer).__name__}. Pass an Optax optimizer such as "
            "optax.adam(1e-3), or name an algorithm with Config(algorithm=...)."
        )
    _check_arguments(optimizer)
    if "optimizer" in placeholders(config):
        return config
    if config.algorithm not in (Config.algorithm, *_WITH_OPTIMIZER):
        raise ValueError(
            f"algorithm={config.algorithm!r} has its own update rule, which an Optax optimizer "
            "would replace. Remove either the algorithm or the optimizer."
        )
    ignored = ("lr", "schedule", "warmup_epochs", "momentum", "weight_decay", "hparam")
    # These belong to the average, not to the optimizer.
    of_average = ("weighting=", "clients_per_round=", "client_fraction=", "proximal=")
    has_average = config.algorithm in ("tree-all-reduce", "diloco", "fedavg")
    others = tuple(x for x in config.hparam if not (has_average and x.startswith(of_average)))
    _check_unset(config.replace(hparam=others), "optimizer", ignored, "Set it in the optimizer")
    algorithm = config.algorithm if config.algorithm in _WITH_OPTIMIZER else "optax"
    return config.replace(
        algorithm=algorithm, hparam=(_OPTIMIZER_HPARAM, *config.hparam), lr=1.0, schedule="constant"
    )


def _check_arguments(optimizer: optax.GradientTransformation) -> None:
    """Raises ValueError for an optimizer that needs more than the gradient and the loss."""
    try:
        algorithms.needs_loss(optimizer, {"kernel": jax.ShapeDtypeStruct((1, 2, 2), jnp.float32)})
    except Exception as error:  # An optimizer with masks may fail on these made-up parameters.
        if isinstance(error.__cause__, TypeError):
            raise


def _as_schedule(schedule: Any) -> optax.Schedule:
    """A schedule whose values are float32, like those of the built-in schedules."""
    if not callable(schedule):
        raise ValueError(
            f"schedule is a {type(schedule).__name__}. Pass a function of the step, such as "
            "optax.constant_schedule(0.1)."
        )

    def learning_rate(step: Any) -> jax.Array:
        with jax.numpy_dtype_promotion("standard"):  # Optax mixes integer steps and floats.
            return jnp.asarray(schedule(step), jnp.float32)

    return learning_rate


def weights_for(config: Config, method: algorithms.Method) -> str:
    """Returns the setting `weights`. A method that does not use them records the plainest ones."""
    return "uniform" if config.weights == Config.weights and not method.gossips else config.weights


def _as_topology(config: Config, topology: Any) -> Topology:
    """Converts a networkx graph, with the weights that the settings name, or a mixing matrix."""
    method = algorithms.get(config.algorithm)
    if isinstance(topology, nx.Graph):
        weights = weights_for(config, method)
        graph = graphs.from_networkx(topology, weights=weights, stochastic=method.stochastic)
    else:
        graph = topology_for(method, topology)
        if config.weights not in (
            graph.default_weights,
            "uniform",
        ):  # As a stored run records them.
            _check_unset(config, "topology", ("weights",), "Set the weights in the matrix")
    if config.agents not in (Config.agents, graph.agents):
        raise ValueError(
            f"agents is {config.agents}, but the graph has {graph.agents} nodes. Remove agents from "
            "the Config."
        )
    return graph
