"""The registry that gives every method a name, and the parts that many methods share.

A method imports only this module, which also exports the names of `ccl_jax.algorithms.algorithm`.
"""

import dataclasses
import inspect
import itertools
from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ccl_jax import trees
from ccl_jax._core import messages, signatures
from ccl_jax._core.names import check_free, look_up_own
from ccl_jax.algorithms import _exact, contracts, graph_checks
from ccl_jax.algorithms.algorithm import (  # noqa: F401 (public names of this module)
    Algorithm,
    GossipRate,
    gossip,
    heavy_ball,
    no_rate,
    rate_at,
    safe_previous,
)
from ccl_jax.graphs.topology import Stochastic, Topology
from ccl_jax.network import Message, Round

PyTree = Any


class Advance(NamedTuple):
    """What one step of a method gives.

    Attributes:
      params: What agents send next, leaves `[agents, ...]`.
      state: Of the method.
      grads: The gradients that the local step used.
      aux: What `gradient` returned beside them.
    """

    params: PyTree
    state: PyTree
    grads: PyTree
    aux: Any


def advance(
    algorithm: Algorithm,
    params: PyTree,
    state: PyTree,
    talk: Round,
    lr: jax.Array,
    gradient: Callable[[PyTree, Message | None], tuple[PyTree, Any]],
    cross_gradient: Callable[[Message], PyTree] | None = None,
) -> Advance:
    """Takes one step of an algorithm on any objective: exchange, gradient, local update.

    Args:
      algorithm: The `Algorithm`.
      params: The agents' parameters, with leaves `[agents, ...]`.
      state: The algorithm's state.
      talk: The `Round` of the step.
      lr: The learning rate, a scalar.
      gradient: `gradient(eval_params, models) -> (grads, aux)` computes every agent's gradient on its
        own data. `models` is the `Message` with the agents' models, or None if none were sent.
      cross_gradient: `cross_gradient(models) -> grads` computes the gradients of the neighbours' models
        on each agent's data, `[agents, degree, ...]`. Only cross-gradient algorithms need it.

    Returns:
      A named tuple of the new `params`, the new `state`, the `grads` that were used, and `aux`.

    Example:
      >>> dsgd = ccl_jax.algorithms.create("dsgd", weight_decay=0.0)
      >>> comm = ccl_jax.network.Network(ccl_jax.graphs.make("ring", 4)).round(0)
      >>> x, optima = jnp.zeros(4), jnp.array([2.0, 4.0, 6.0, 8.0])
      >>> def gradient(x, models):
      ...     return x - optima, None
      >>> print(ccl_jax.algorithms.advance(dsgd, x, dsgd.init(x, comm), comm, 0.5, gradient).params)
      [1. 2. 3. 4.]
    """
    before = params, state
    result = algorithm.communicate(params, state, talk, lr)
    eval_params, state, models = contracts.of_communicate(result, params, talk)
    grads, aux = gradient(eval_params, models)
    talk.record_computation()
    if algorithm.combine is not None:
        result = algorithm.combine(grads, cross_gradient(models), state, talk)
        grads, state = contracts.of_combine(result)
    result = algorithm.update(grads, eval_params, state, talk, lr)
    params, state = contracts.of_update(result, before)
    return Advance(params, state, grads, aux)


@dataclasses.dataclass(frozen=True)
class Capabilities:
    """The network conditions that an algorithm supports, declared when it is registered.

    Unsupported settings are rejected with an error. A field that holds a reason is a phrase that
    follows the algorithm's name in that error; an empty string means that there is no restriction.

    Attributes:
      how: "gossip" if it mixes, "average" for an exact mean, "relay" along a tree, "events" if it is
        asynchronous, or "none".
      rarely: Whether it supports local steps between exchanges.
      by_chance: Whether these exchanges happen at random steps.
      uncompressed: The reason why its messages must not be compressed.
      lossless: The reason why no message may be dropped, or a function of the hyperparameters that
        returns the reason.
      keeps_sums: Whether it relies on a conserved sum over all agents, which stale messages break.
      adds_up: Whether it accumulates received values, so that noise would grow without bound, as in
        gradient tracking, bias correction and push-sum.
      unmixed: Whether it always takes the gradient before mixing.
      noiseless: Any other reason why its messages must be free of noise.
      float64: Whether it needs float64, which TPUs do not have.
      along_tree: Whether it communicates only through `Round.tree_sum` in its update. It then supports
        dropped messages and int8 compression, and its local steps come before each exchange.

    Example:
      >>> capabilities = ccl_jax.algorithms.Capabilities(lossless="needs all of its neighbours")
      >>> capabilities.how, capabilities.rarely
      ('gossip', True)
    """

    how: Literal["gossip", "average", "relay", "events", "none"] = "gossip"
    rarely: bool = True
    by_chance: bool = False
    uncompressed: str = ""
    lossless: str | Callable[[dict[str, Any]], str] = ""
    keeps_sums: bool = False
    adds_up: bool = False
    unmixed: bool = False
    noiseless: str = ""
    float64: bool = False
    along_tree: bool = False

    @property
    def averages_every_step(self) -> bool:
        """Whether all agents take the same step with an exact mean, and so hold the same model."""
        return self.how == "average" and not self.rarely


GOSSIP = Capabilities()
# Recursions over steps, published for one graph that is used in every step.
EVERY_STEP = Capabilities(
    rarely=False,
    lossless=(
        "requires a static graph, but dropped messages make it time-varying. Remove --drop and "
        "--offline"
    ),
    adds_up=True,
)
# Trackers, whose sum over all agents is that of what they track.
TRACKING = Capabilities(keeps_sums=True, adds_up=True)
# The same, with the gradient at the model that is sent.
TRACKING_UNMIXED = dataclasses.replace(TRACKING, unmixed=True)

# `check(topology, hyperparameters)` of a graph raises ValueError where the method does not work, and
# says what to do instead; see `ccl_jax.algorithms.graph_checks`. Beside the hyper-parameters it may be
# given the network's `gossip_steps`.
Check = Callable[[Topology, dict[str, Any]], None]


@dataclasses.dataclass(frozen=True)
class Method:
    """A named entry of the registry.

    Attributes:
      name: What users call it.
      build: Builder; its arguments are the hyper-parameters.
      fixed: Hyper-parameters that the name stands for and that cannot be changed.
      summary: One line.
      reference: Where it was published.
      graph: What it needs of the graph, in words.
      checks: The same, as code.
      stochastic: Whether its mixing matrices have rows ("row") or columns that sum to 1.
      capabilities: How it talks and what it bears; None where nobody has declared it.
    """

    name: str
    build: Callable[..., Algorithm]
    fixed: dict[str, Any]
    summary: str
    reference: str
    graph: str
    checks: tuple[Check, ...]
    stochastic: Stochastic
    capabilities: Capabilities | None

    @property
    def hyperparameters(self) -> dict[str, Any]:
        """The hyper-parameters a user may set, with their defaults."""
        return signatures.options(self.name, self.build, given=self.fixed)

    @property
    def gossips(self) -> bool:
        """Whether the method uses the mixing weights, as one without capabilities is assumed to."""
        return self.capabilities is None or self.capabilities.how == "gossip"

    @property
    def ignores_graph(self) -> bool:
        """Whether the method sends nothing, or sends between agents that need not be neighbours."""
        how = self.capabilities.how if self.capabilities else "gossip"
        return how in ("average", "none") and not self.checks

    def check(self, topology: Topology, **hyperparameters: Any) -> None:
        """Makes sure that the method works on a graph.

        Raises:
          ValueError: It does not; the message says why and what to take instead.
        """

        def check_all(graph: Topology) -> None:
            for check in self.checks:
                check(graph, self.hyperparameters | self.fixed | hyperparameters)

        try:
            check_all(topology)
        except graph_checks._UnsuitableGraph as error:
            # A graph that passes the failed check may still fail another check of this method.
            accepted = graph_checks._accepted_graphs(check_all, topology.agents, self.stochastic)
            graphs = " or ".join(itertools.islice(accepted, 2))
            raise ValueError(f"{self.name}: {error.recommending(graphs)}") from error
        except ValueError as error:
            raise ValueError(f"{self.name}: {error}") from error

    def make(self, **hyperparameters: Any) -> Algorithm:
        """Builds the method; see `ccl_jax.algorithms.create`."""
        check_hyperparameters(self.name, hyperparameters)
        built = self.build(**self.fixed, **hyperparameters)
        if not isinstance(built, Algorithm):
            raise ValueError(
                f"The builder of {self.name} returns {type(built).__name__}. It must return an "
                "Algorithm."
            )
        contracts.check_functions(self.name, built)
        return Created.of(built, self, hyperparameters)


class Created(Algorithm):
    """An `Algorithm` that remembers its entry of the registry, so that it is checked like its name.

    Attributes:
      method: The entry.
      hyperparameters: The hyperparameters that were passed.
      inner: The result of the entry's builder, which may itself come from `create`.
    """

    method: Method
    hyperparameters: Mapping[str, Any]
    inner: Algorithm

    @classmethod
    def of(cls, inner: Algorithm, method: Method, hyperparameters: Mapping[str, Any]) -> "Created":
        created = cls(*inner)
        created.method, created.hyperparameters, created.inner = method, hyperparameters, inner
        return created

    @property
    def capabilities(self) -> Capabilities | None:
        """The declared capabilities, or else those of the algorithm that the builder wraps."""
        return self.method.capabilities or getattr(self.inner, "capabilities", None)

    def _replace(self, **functions: Any) -> "Created":
        return self.of(self.inner._replace(**functions), self.method, self.hyperparameters)


REGISTRY: dict[str, Method] = {}

LOADERS: list[Callable[[], None]] = []
"""Functions that register further methods. They are called if a name is not yet in the registry."""


def register(
    name: str,
    *,
    summary: str,
    reference: str,
    graph: str = "any",
    check: Check | tuple[Check, ...] = (),
    stochastic: Stochastic = "row",
    capabilities: Capabilities | None = None,
    **fixed: Any,
) -> Callable[[Callable[..., Algorithm]], Callable[..., Algorithm]]:
    """Registers an algorithm under a name, for `make_train_step`, `Config` and the commands.

    The decorated function returns an `Algorithm`. Its arguments are the hyperparameters, and all of
    them need defaults.

    Args:
      name: The algorithm's name.
      summary: One line that describes it.
      reference: Its citation.
      graph: Its requirements on the graph, in words.
      check: One or several functions `check(topology, hyperparameters)` that raise a ValueError for an
        unsuitable graph.
      stochastic: "row", or "column" for push-sum.
      capabilities: Its `Capabilities`. Without them, local steps, several gossip steps, compression,
        faults, noise and exact averages are rejected.
      **fixed: Hyperparameters whose values this name fixes.

    Returns:
      A decorator that returns the function unchanged.

    Raises:
      ValueError: If another module has registered the name, or a hyperparameter has no default.

    Example:
      >>> @ccl_jax.algorithms.register("lazy-sgd", summary="half a gossip step", reference="none")
      ... def lazy_sgd(*, momentum=0.5):
      ...     return ccl_jax.algorithms.create("dsgdm", momentum=momentum, gossip_rate=0.5)
      >>> algorithm = ccl_jax.algorithms.create("lazy-sgd", momentum=0.9)
    """
    choice(f"stochastic of {name}", stochastic, ("row", "column"))
    if not (capabilities is None or isinstance(capabilities, Capabilities)):
        raise ValueError(
            f"capabilities of {name} is {capabilities!r:.40}. Pass an instance of "
            "ccl_jax.algorithms.Capabilities."
        )
    checks = (check,) if callable(check) or isinstance(check, str) else tuple(check or ())
    for function in checks:
        signatures.check_callable(f"check of {name}", function, "topology", "hyperparameters")

    def enter(build: Callable[..., Algorithm]) -> Callable[..., Algorithm]:
        builders = {key: method.build for key, method in REGISTRY.items()}
        check_free("algorithm", name, build.__module__, builders)
        options = signatures.options(name, build, given=fixed)
        unknown = sorted(set(fixed) - set(inspect.signature(build).parameters))
        if unknown and not signatures.takes_any(build):
            raise ValueError(
                f"{name} is registered with a fixed value for {', '.join(unknown)}, which its builder "
                f"does not accept. The builder's other arguments are: {', '.join(options) or 'none'}."
            )
        REGISTRY[name] = Method(
            name, build, fixed, summary, reference, graph, checks, stochastic, capabilities
        )
        return build

    return enter


@messages.python_names(messages.LIBRARY_SPELLINGS)
def create(name: str, **hyperparameters: Any) -> Algorithm:
    """Builds a registered algorithm.

    Args:
      name: Its name. `python -m experiments.methods` lists all names and hyperparameters.
      **hyperparameters: Values that replace the defaults.

    Returns:
      The `Algorithm`. Its attribute `capabilities` holds the declared `Capabilities`, and
      `make_train_step` checks it as it checks the name.

    Raises:
      ValueError: If the name or a hyperparameter is unknown, or a value is out of range.

    Example:
      >>> algorithm = ccl_jax.algorithms.create("qg-dsgdm-n", momentum=0.9, gossip_rate=0.5)
      >>> comm = ccl_jax.network.Network(ccl_jax.graphs.make("ring", 4)).round(0)
      >>> algorithm.init(jnp.zeros((4, 3)), comm).momentum.shape
      (4, 3)
    """
    return get(name).make(**hyperparameters)


def check_hyperparameters(name: str, hyperparameters: Mapping[str, Any]) -> None:
    """What can be said of hyper-parameters without building the method, which may start JAX.

    Raises:
      ValueError: Unknown method or hyper-parameter, or a value of the wrong kind.
    """
    method = get(name)
    unknown = sorted(set(hyperparameters) - set(method.hyperparameters))
    # Further options belong to an optimizer, so a method that can have none refuses them without one.
    lacks_optimizer = (method.hyperparameters | dict(hyperparameters)).get("optimizer", "") is None
    is_built_in = method.build.__module__.startswith("ccl_jax.")
    if unknown and (not signatures.takes_any(method.build) or (lacks_optimizer and is_built_in)):
        raise ValueError(
            f"{name} has no hyperparameter {', '.join(unknown)}. Remove the setting. The "
            f"hyperparameters of {name} are: {', '.join(method.hyperparameters) or 'none'}."
        )
    declared = inspect.signature(method.build).parameters
    for key, value in hyperparameters.items():
        annotation = declared[key].annotation if key in declared else None
        contracts.check_value(name, key, value, method.hyperparameters.get(key), annotation)


def get(name: str) -> Method:
    """The registry's entry of that name.

    Raises:
      ValueError: Unknown name; the message has the nearest right one.
    """
    if name.lower() == "ccl":
        raise ValueError(
            "ccl is not an algorithm but a loss that can be added to any algorithm. Choose an "
            "algorithm (the paper uses qg-dsgdm-n) and set lambda_m and lambda_d."
        )
    return find(name) or look_up_own("algorithm", name, REGISTRY)


def find(name: str) -> Method | None:
    """Like `get`, but returns None for an unknown name."""
    if name not in REGISTRY:
        for load in LOADERS:
            load()
    return REGISTRY.get(name)


# What many methods share.


def choice(name: str, value: str, allowed: tuple[str, ...]) -> str:
    """Returns `value`, or raises ValueError if it is not among `allowed`."""
    if value not in allowed:
        raise ValueError(f"{name} is {value!r}; it must be {' or '.join(allowed)}")
    return value


def each_agent(transform: optax.GradientTransformation) -> optax.GradientTransformation:
    """An optax transform that treats each agent of a stack on its own."""
    return optax.GradientTransformation(jax.vmap(transform.init), jax.vmap(transform.update))


def clip(algorithm: Algorithm, largest: float | None) -> Algorithm:
    """Limits the l2 norm of each agent's gradient, or with exact averages of the mean gradient."""
    if largest is None:
        return algorithm

    def clipping(update):
        def clipped_update(grads, *arguments):
            norms = jax.vmap(optax.tree.norm)(grads)
            scale = jnp.minimum(1.0, largest / jnp.maximum(norms, 1e-12))
            grads = jax.tree.map(lambda g: g * trees.per_agent(scale.astype(g.dtype), g), grads)
            return update(grads, *arguments)

        return clipped_update

    update = algorithm.update
    if isinstance(update, _exact.ExactUpdate):
        return algorithm._replace(update=dataclasses.replace(update, apply=clipping(update.apply)))
    return algorithm._replace(update=clipping(update))


def sgd_direction(
    momentum: float = 0.0, nesterov: bool = False, weight_decay: float = 0.0
) -> optax.GradientTransformation:
    """PyTorch's SGD without the learning rate: u = g + lam x; m <- beta m + u; d = u + beta m or m."""
    return each_agent(sgd_of_one_agent(momentum, nesterov, weight_decay))


def sgd_of_one_agent(
    momentum: float, nesterov: bool, weight_decay: float
) -> optax.GradientTransformation:
    """Returns `sgd_direction` for values without an agents axis."""
    steps = [optax.add_decayed_weights(weight_decay)] if weight_decay else []
    steps += [optax.trace(momentum, nesterov)] if momentum else []
    return optax.chain(*steps) if steps else optax.identity()
