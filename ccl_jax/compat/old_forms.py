"""Translates calls in the forms of earlier releases; a `DeprecationWarning` names the new form.

The current API is not replaced. Its functions detect an old call themselves (`ccl_jax._deprecation`)
and pass it to one of the translators that `install` registers. A translator receives the current
function, followed by the arguments of the call.

Methods of 2e3e69d exchange bare arrays (`network.mix(params)`), and their `communicate` returns two
values.
"""

import dis
import functools
import inspect
import sys
import types
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from ccl_jax._deprecation import TRANSLATORS
from ccl_jax.algorithms import Algorithm, base
from ccl_jax.compat import _positions
from ccl_jax.network import Memory, Network
from ccl_jax.network import round as today
from ccl_jax.network._turns import Turn
from ccl_jax.network.messages import Message
from ccl_jax.training import Objective

PyTree = Any


def warn(old: str, new: str, stacklevel: int = 3) -> None:
    """Tells a program what to write instead; shown by Python where the program's own code is run."""
    frame: types.FrameType | None = sys._getframe(1)
    level = 2
    # The warning points at the program, however many of our own functions the call passed through.
    while frame is not None and (level < stacklevel or _is_ours(frame)):
        frame, level = frame.f_back, level + 1
    warnings.warn(f"{old} is deprecated; use {new} instead.", DeprecationWarning, stacklevel=level)


def _is_ours(frame: types.FrameType) -> bool:
    return frame.f_globals.get("__name__", "").startswith("ccl_jax.")


def renamed(**names: str) -> Callable[..., Callable[..., Any]]:
    """Takes arguments by their old names, too, as `renamed(old="new")`."""

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def call(*args: Any, **given: Any) -> Any:
            for old in names.keys() & given.keys():
                warn(f"{function.__name__}({old}=...)", f"{names[old]}=...")
                given[names[old]] = given.pop(old)
            return function(*args, **given)

        return call

    return decorate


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
        """Turns a current round into one of this class, in place; returns anything else unchanged."""
        if type(talk) is today.Round:
            talk.__class__ = cls  # The program keeps using the object that it already has.
        return talk

    @renamed(tree="message")
    def mix(self, message: Message | PyTree) -> PyTree:
        return super().mix(self.message(message, compress=True))

    def approach(self, message: Message | PyTree, rate: jax.Array | float) -> tuple[PyTree, PyTree]:
        return super().approach(self.message(message, compress=True), rate)

    @renamed(tree="message")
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
        turn: Turn | None = None,
    ) -> PyTree:
        if models is None:  # Today it is called `message`.
            models, message = message, None
        if message is not None:  # What was sent so that neighbours know the models.
            sent = self.message(message)
            models = Message(models, self._known(models), None, None, sent.sources)
        return super().cross(fn, self.message(models), data, per_sample=per_sample, turn=turn)

    def reply(
        self,
        name: str | PyTree = None,
        tree: PyTree = None,
        *,
        compress: bool | None = None,
        **options: Any,
    ) -> PyTree:
        if not isinstance(name, str):
            warn("reply(values)", "reply(name, values)")
            self._replies += 1
            tree = tree if name is None else name
            name, compress = f"bare reply {self._replies}", bool(compress)
        return super().reply(name, tree, compress=compress is not False, **options)

    def traffic(self) -> Any:
        found = super().traffic()
        # The training step needs the current layout, also when its method sends bare arrays.
        if not (self._bare or self._replies) or _is_ours(sys._getframe(1)):
            return found
        lost = None if found.lost is None else found.lost.T
        return Traffic(found.message_bytes[0], found.messages.T, lost)

    def message(self, values: Message | PyTree, *, compress: bool = False) -> Message:
        """Values as a message; what is new of bare arrays is sent, once."""
        if isinstance(values, Message):
            return values
        if (sent := self.sent(values)) is not None:
            return sent
        warn(
            "Exchanging plain arrays", "the message returned by `send(name, values)`", stacklevel=4
        )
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
    """A method whose `communicate` returns three values, whichever form it is written in."""

    @functools.wraps(given.communicate)
    def communicate(params: PyTree, state: PyTree, talk: Round, lr: jax.Array) -> Any:
        returned = given.communicate(params, state, talk, lr)
        return exchanged(returned, given, params, state, talk)

    return given._replace(communicate=communicate)


def make(name: str, **hyperparameters: Any) -> Algorithm:
    """`algorithms.create` for programs that unpack two or three values from `communicate`."""
    algorithm = method(base.create(name, **hyperparameters))
    return algorithm._replace(communicate=two_or_three(algorithm.communicate))


def begin(network: Network, step: jax.Array | int, memory: Memory | tuple[()] = ()) -> Round:
    """`Network.round` with a round that accepts bare arrays from the start."""
    return Round.of(network.round(step, memory or Memory()))


def _bare_arrays(current: Callable[..., Any], talk: today.Round, *args: Any, **kwargs: Any) -> Any:
    """Translates a method of `Round` that is passed arrays instead of a message."""
    if type(talk) is not today.Round:
        return current(talk, *args, **kwargs)
    return getattr(Round.of(talk), current.__name__)(*args, **kwargs)


def _unmetered(talk: today.Round) -> today.Round:
    warn("unmetered()", "measuring()")
    return talk.measuring()


def _empty_memory(
    current: Callable[..., today.Round], network: Network, step: jax.Array | int, memory: Any = ()
) -> today.Round:
    """Translates `Network.round` of 2e3e69d, whose memory before the first step was `()`."""
    return current(network, step, memory or Memory())


def _gossip_keywords(
    current: Callable[..., Any], network: today.Round, params: PyTree, gossip_rate: Any
) -> Any:
    """Translates the keyword arguments of `algorithms.base.gossip` of 2e3e69d."""
    warn("gossip(network=, params=)", "gossip(talk=, message=)")
    return current(network, params, gossip_rate)


def _heard(current: Callable[..., Any], *args: Any, heard: Any, **kwargs: Any) -> Any:
    """Translates the keyword argument `heard` of the losses of 66217f7."""
    warn(f"{current.__name__}(heard=...)", "received=...")
    return current(*args, received=heard, **kwargs)


def _without_objective(
    current: Callable[..., Any],
    model: Any,
    algorithm: Algorithm,
    network: Network,
    image_shape: tuple[int, ...],
    key: jax.Array,
    **options: Any,
) -> Any:
    """Translates `init_state` of 2e3e69d, which had no objective."""
    if (
        isinstance(image_shape, Objective) or "objective" in options
    ):  # A current call with a mistake.
        return current(model, algorithm, network, image_shape, key, **options)
    warn(
        "init_state(model, algorithm, network, image_shape, key)",
        "init_state(model, algorithm, network, objective, image_shape, key)",
    )
    # The losses of that release kept nothing between steps, and neither does this objective.
    objective = Objective(num_classes=1)
    return current(model, algorithm, network, objective, image_shape, key, **options)


def _positional_objective(
    current: Callable[..., None], objective: Objective, *args: Any, **kwargs: Any
) -> None:
    """Translates `Objective` of 66217f7 and 26427b1, where the SAM settings were positional."""
    if not len(_positions.OBJECTIVE) - 2 < len(args) <= len(_positions.OBJECTIVE):
        return current(objective, *args, **kwargs)
    warn("Objective with positional SAM settings", "Objective(..., sam_rho=, sam_adaptive=)")
    return current(objective, **dict(zip(_positions.OBJECTIVE, args, strict=False)), **kwargs)


def _positional_config(args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """The settings of a `Config` by name, from the positional arguments of any release."""
    release, named = _positions.name_config_arguments(args, kwargs)
    last = list(named)[-1]
    warn(
        f"Config with {len(args)} positional settings (read in the order of release {release}, "
        f"in which the last one is {last})",
        "keyword arguments",
    )
    return {**named, **kwargs}


def _prepared_run(current: Callable[..., Any], run: Any, stop: Callable[[], int]) -> Any:
    """Translates `trainer.train` of 66217f7, which trained a run whose directory was already open."""
    from ccl_jax.runs import Run, trainer  # The library does not load the trainer.

    if not isinstance(run, Run):
        return current(run, stop)
    warn("trainer.train(run, stop)", "ccl_jax.execute(run)")
    return trainer._train(run, stop)


def _one_target(current: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    """Translates `Study` of 2e3e69d, whose 15th argument was one `target` or None."""
    names = list(inspect.signature(current).parameters)
    arguments = dict(zip(names, args, strict=False)) | kwargs
    target = arguments.pop("target") if "target" in arguments else arguments.get("targets", ())
    if isinstance(target, int | float | None):
        warn("Study(target=...)", "targets=(...)")
        arguments["targets"] = () if target is None else (target,)
    return current(**arguments)


def install() -> None:
    """Registers the translators, and adds the methods that current classes no longer have."""
    TRANSLATORS.update(
        bare_arrays=_bare_arrays,
        empty_memory=_empty_memory,
        gossip_keywords=_gossip_keywords,
        heard=_heard,
        one_target=_one_target,
        positional_config=_positional_config,
        positional_objective=_positional_objective,
        prepared_run=_prepared_run,
        without_models=exchanged,
        without_objective=_without_objective,
    )
    setattr(today.Round, "unmetered", _unmetered)  # noqa: B010
