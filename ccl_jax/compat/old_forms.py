"""The forms in which programs written for earlier releases give methods and their messages.

Methods of 2e3e69d exchange bare arrays (`network.mix(params)`), and their `communicate` returns two
values. `install` replaces the functions by which programs come in; what they give is translated there
once, and a `DeprecationWarning` names the new form. The package itself calls what is behind them.
"""

import dis
import functools
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, Self

import jax
import numpy as np

from ccl_jax import algorithms, losses, training
from ccl_jax.algorithms import Algorithm, Method, base
from ccl_jax.losses import needs
from ccl_jax.network import Memory, Network
from ccl_jax.network import round as today
from ccl_jax.network.messages import Message
from ccl_jax.training import Objective, step

PyTree = Any


def warn(old: str, new: str, stacklevel: int = 3) -> None:
    """Tells a program what to write instead; shown by Python where the program's own code is run."""
    warnings.warn(f"{old} is now {new}", DeprecationWarning, stacklevel=stacklevel)


class Traffic(NamedTuple):
    """What a round of bare arrays has sent.

    Attributes:
      message_bytes: `[exchanges]` int32, the size of one message of each exchange.
      messages: `[exchanges, agents]` int32, how many of them each agent sent.
      lost: `[exchanges, agents]` int32, how many of these did not arrive; None without faults.
    """

    message_bytes: jax.Array
    messages: jax.Array
    lost: jax.Array | None = None

    def bytes_sent(self) -> np.ndarray:
        """`[..., agents]` int64 bytes that each agent sent."""
        sizes = np.asarray(self.message_bytes, np.int64)[..., None]
        return (sizes * np.asarray(self.messages, np.int64)).sum(axis=-2)


class Round(today.Round):
    """A round that also takes bare arrays, which it sends when they are first used."""

    _bare: tuple[Message, ...] = ()
    _replies = 0

    @classmethod
    def of(cls, talk: Any) -> Any:
        """The same round for a function of a program; anything else stays as it is."""
        if type(talk) is not today.Round:
            return talk
        own = cls.__new__(cls)
        own.__dict__ = talk.__dict__  # What is sent through one is sent.
        return own

    def mix(self, message: Message | PyTree) -> PyTree:
        return super().mix(self.message(message, compress=True))

    def approach(self, message: Message | PyTree, rate: jax.Array | float) -> tuple[PyTree, PyTree]:
        return super().approach(self.message(message, compress=True), rate)

    def gather(self, message: Message | PyTree) -> PyTree:
        return super().gather(self.message(message))

    def cross(  # type: ignore[override]  # In the old form `message` comes last.
        self,
        fn: Callable[[PyTree, PyTree], PyTree],
        models: Message | PyTree = None,
        data: PyTree = None,
        *,
        message: Message | PyTree = None,
        per_sample: bool = False,
    ) -> PyTree:
        if models is None:  # Today it is called `message`.
            models, message = message, None
        if message is not None:  # What was sent so that neighbours know the models.
            sent = self.message(message)
            models = Message(models, self._known(models), None, None, sent.sources)
        return super().cross(fn, self.message(models), data, per_sample=per_sample)

    def reply(
        self,
        name: str | PyTree,
        tree: PyTree = None,
        *,
        compress: bool | None = None,
        **options: Any,
    ) -> PyTree:
        if not isinstance(name, str):
            warn("reply(values)", "reply(name, values)")
            self._replies += 1
            name, tree, compress = f"bare reply {self._replies}", name, bool(compress)
        return super().reply(name, tree, compress=compress is not False, **options)

    def unmetered(self) -> Self:
        warn("unmetered()", "measuring()")
        return self.measuring()

    def traffic(self) -> Any:
        found = super().traffic()
        if not (self._bare or self._replies):
            return found
        lost = None if found.lost is None else found.lost.T
        return Traffic(found.message_bytes[0], found.messages.T, lost)

    def message(self, values: Message | PyTree, *, compress: bool = False) -> Message:
        """Values as a message; what is new of bare arrays is sent, once."""
        if isinstance(values, Message):
            return values
        if (sent := self.sent(values)) is not None:
            return sent
        warn("an exchange of bare arrays", "one of what `send(name, values)` returns", stacklevel=4)
        new = [x for x in jax.tree.leaves(values) if self._at(x) is None]
        if len(new) == len(jax.tree.leaves(values)):
            new = values
        if jax.tree.leaves(new):
            sent = self.send(f"bare {len(self._bare)}", new, compress=compress)
            self._bare = (*self._bare, sent)
        if new is values:
            return self._bare[-1]
        sources = tuple(name for message in self._bare for name in message.sources)
        return Message(values, self._known(values), None, None, sources)

    def _known(self, values: PyTree) -> PyTree:
        """What receivers know of bare arrays."""
        return jax.tree.map(lambda x: x if (at := self._at(x)) is None else at, values)

    def _at(self, leaf: jax.Array) -> jax.Array | None:
        for message in self._sent:
            pairs = zip(jax.tree.leaves(message.own), jax.tree.leaves(message.known), strict=True)
            for own, known in pairs:
                if own is leaf:
                    return known
        return None


def exchanged(returned: Any, algorithm: Any, params: PyTree, state: PyTree, talk: Round) -> Any:
    """What `communicate` has returned, with the message that its old form leaves out."""
    if not isinstance(returned, tuple) or len(returned) != 2:
        return returned
    warn(
        "communicate() -> (eval_params, state)", "communicate() -> (eval_params, state, models)", 4
    )
    models = talk.sent(params)
    return *returned, models and models.map(lambda x: algorithm.models(x, state))


@jax.tree_util.register_pytree_node_class
class _Exchanged(tuple):
    """(eval_params, state, models), of which `eval_params, state = ...` takes the first two."""

    def __iter__(self) -> Iterator[Any]:
        caller = sys._getframe(1)
        code, at = caller.f_code.co_code, caller.f_lasti
        two = dis.opname[code[at]] == "UNPACK_SEQUENCE" and code[at + 1] == 2
        if two:
            warn("eval_params, state = communicate(...)", "eval_params, state, models = ...")
        return iter(self[:2] if two else self[:])

    def tree_flatten(self) -> tuple[tuple[Any, ...], None]:
        return self[:], None

    @classmethod
    def tree_unflatten(cls, aux: None, children: Sequence[Any]) -> "_Exchanged":
        return cls(children)


def two_or_three(communicate: Callable[..., Any]) -> Callable[..., Any]:
    """`communicate` for callers that expect two values of it as for those that expect three."""

    @functools.wraps(communicate)
    def exchange(*args: Any) -> Any:
        returned = communicate(*args)
        three = isinstance(returned, tuple) and len(returned) == 3
        return _Exchanged(returned) if three else returned

    return exchange


def method(given: Algorithm) -> Algorithm:
    """A program's method as today's."""

    def translated(function: Callable[..., Any]) -> Callable[..., Any]:
        return functools.wraps(function)(lambda *args: function(*map(Round.of, args)))

    def communicate(params: PyTree, state: PyTree, talk: Round, lr: jax.Array) -> Any:
        talk = Round.of(talk)
        returned = given.communicate(params, state, talk, lr)
        return exchanged(returned, given, params, state, talk)

    return given._replace(
        init=translated(given.init),
        communicate=communicate,
        update=translated(given.update),
        combine=given.combine and translated(given.combine),
    )


class _Method(Method):
    """One that a program has registered."""

    def make(self, **hyperparameters: Any) -> Algorithm:
        return method(super().make(**hyperparameters))


# The package's own, which stand behind those that follow.
_register = base.register


@functools.wraps(_register)
def register(name: str, **about: Any) -> Callable[..., Any]:
    enter = _register(name, **about)

    def entered(build: Callable[..., Algorithm]) -> Callable[..., Algorithm]:
        enter(build)
        base.REGISTRY[name] = _Method(**vars(base.REGISTRY[name]))
        return build

    return entered


def make(name: str, **hyperparameters: Any) -> Algorithm:
    """`algorithms.create` for programs that unpack two or three values from `communicate`."""
    algorithm = base.create(name, **hyperparameters)
    return algorithm._replace(communicate=two_or_three(algorithm.communicate))


def begin(network: Network, step: jax.Array | int, memory: Memory | tuple[()] = ()) -> Round:
    """The communication of one step; see `Network.round`."""
    return Round(network, step, memory or Memory())


@functools.wraps(step.init_state)
def init_state(
    model: Any, algorithm: Algorithm, network: Network, *args: Any, **named: Any
) -> step.TrainState:
    if "objective" not in named and not (args and isinstance(args[0], Objective)):
        warn("init_state(model, algorithm, network, image_shape, key)", "given the objective, too")
        args = (Objective(num_classes=1), *args)  # Which keeps nothing from step to step.
    return step.init_state(model, method(algorithm), network, *args, **named)


@functools.wraps(step.make_step)
def make_step(model: Any, algorithm: Algorithm, *args: Any, **named: Any) -> step.Step:
    return step.make_step(model, method(algorithm), *args, **named)


def renamed(**names: str) -> Callable[..., Callable[..., Any]]:
    """Takes arguments by their old names, too, as `renamed(old="new")`."""

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def call(*args: Any, **given: Any) -> Any:
            for old in names.keys() & given.keys():
                warn(f"{function.__name__}({old}=...)", f"{names[old]}=...")
                given[names[old]] = given.pop(old)
            return function(*args, **given)

        setattr(call, "renamed", names)  # noqa: B010
        return call

    return decorate


def install() -> None:
    """Puts these where programs come in. Modules of the package call what is behind them."""
    take_heard = renamed(heard="received")
    own_losses = [entry.loss for entry in losses.REGISTRY.values()]
    for place, name, function in (
        *((module, "register", register) for module in (algorithms, base)),
        *((module, "make", make) for module in (algorithms, base)),
        (Network, "round", begin),
        (training, "init_state", init_state),
        (training, "make_step", make_step),
        *((module, "collect", take_heard(needs.collect)) for module in (losses, needs)),
        *((sys.modules[loss.__module__], loss.__name__, take_heard(loss)) for loss in own_losses),
    ):
        setattr(place, name, function)
