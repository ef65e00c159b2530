"""The compiled training step of a site."""

import itertools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax.network import Network
from ccl_jax.network.low_bit import Codec
from ccl_jax.privacy import Mechanism
from ccl_jax.sites.driver.step import tree
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.sites.driver.step.round import SiteNetwork
from ccl_jax.sites.driver.step.routing import ANY_ROUND, Request, Router, Tables, Transfer
from ccl_jax.sites.driver.step.stages import Call, ShardingOf, Staged
from ccl_jax.training.state import TrainState
from ccl_jax.training.step_metrics import StepMetrics

PyTree = Any
Copies = dict[str, PyTree]

Answers = list[list[np.ndarray]]
"""The results of the calls of one pause in the step."""

_TRIAL_START = 100


class Program(NamedTuple):
    """A training step that can run on the network of a site.

    Attributes:
      function: `function(network, state, constants, item) -> (state, metrics)`, for one agent.
      network: The network of all agents.
      constants: The arrays that are the same in every step, such as frozen parameters.
      item: The shapes and dtypes of the data of one step, with leaves `[1, ...]`.
      sharding_of: Places arrays on the site's devices; None uses the default device.
      donates: Whether a step reuses the memory of its state, which must then not be used again.
      privacy: The mechanism of a private step.
    """

    function: Callable[[Network, TrainState, PyTree, PyTree], tuple[TrainState, StepMetrics]]
    network: Network
    constants: PyTree
    item: PyTree
    sharding_of: ShardingOf | None = None
    donates: bool = False
    privacy: Mechanism | None = None


class SiteStep:
    """Compiles the step, and runs it.

    Args:
      program: The step.
      exchange: Moves the messages.
      state: A state of this site, for its shapes.

    Attributes:
      network: The network of all agents.
      requests: The communications of a step, with a list for each time that it waits.
      sums: Carries out the step's sums over all sites.
      copies: The site's copies of the neighbours' compressed messages. They are not part of a
        `TrainState`, which holds each copy once, at its sender. If they are None, the next step
        requests them from the neighbours.
    """

    def __init__(self, program: Program, exchange: Exchange, state: TrainState) -> None:
        self._program, self._exchange, self.network = program, exchange, program.network
        exchange.privacy = program.privacy
        self._router = Router(self.network.topology, exchange)
        self._item = jax.eval_shape(lambda item: item, program.item)
        self._staged, self._copy_shapes = self._compile(state)
        self.requests: list[list[Request]] = self._staged.requests
        self.sums = self._router.sums
        self.copies: Copies | None = None
        self._without_update: Staged | None = None
        assert exchange.is_secure == self.network.secure_sums
        for request in itertools.chain(*self.requests):
            assert not exchange.is_secure or (request.kind == "sum" and not request.compression)
            if request.compression is not None:
                request.compression.compile()

    @property
    def rounds(self) -> int:
        """The number of messages of an exchange that follow each other."""
        of_sum = 2 * tree.shallowest(self._exchange.members).height
        return sum(
            of_sum if any(x.needs_all_sites for x in pause) else 1 for pause in self.requests
        )

    def zero_copies(self) -> Copies:
        """Returns the copies before the first step."""
        return jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), self._copy_shapes)

    def __call__(self, state: TrainState, item: PyTree) -> tuple[TrainState, StepMetrics]:
        """Runs one step. If it raises, `state` and `copies` are unchanged."""
        return self._run(self._staged, state, item, self._communicate)

    def without_update(
        self, state: TrainState, item: PyTree
    ) -> tuple[TrainState, StepMetrics, list[Answers]]:
        """Runs a step that keeps the model and the optimizer's state; also returns what it received."""
        if self._without_update is None:
            no, yes = (jax.tree.map(lambda _, x=x: x, state) for x in (False, True))
            is_kept = no._replace(params=yes.params, algorithm=yes.algorithm)
            self._without_update = self._staged.keeping(is_kept)
        received = []

        def communicate(calls: list[Call]) -> Answers:
            received.append(self._communicate(calls))
            return received[-1]

        return *self._run(self._without_update, state, item, communicate), received

    def repeat_update(self, state: TrainState, received: list[Answers]) -> TrainState:
        """Computes the update that `without_update` has omitted. The rest of the state is invalid."""
        answers = iter(received)
        if self._program.donates:
            state = jax.tree.map(lambda x: jnp.copy(x) if np.ndim(x) else x, state)
        return self._run(self._staged, state, self._placeholder_item(), lambda _: next(answers))[0]

    def trial_steps(self, state: TrainState) -> Iterator[np.ndarray]:
        """Takes steps without data or messages; yields the seconds of each gradient and of the rest."""

        def later(x: jax.Array) -> jax.Array:
            return x + _TRIAL_START if jnp.issubdtype(x.dtype, jnp.integer) else x

        # SOAP's first updates are slower than its later ones.
        state = state._replace(algorithm=jax.tree.map(later, state.algorithm))
        rest = (self._router.tables(), self._program.constants, self._placeholder_item())
        copies = self.zero_copies()
        while True:
            (state, _, copies), seconds = self._staged.timed(state, copies, *rest)
            yield seconds

    def _compile(self, state: TrainState) -> tuple[Staged, Copies]:
        """Returns the compiled step, and the shapes of the copies."""
        program, copies = self._program, {}

        def step(
            state: TrainState, copies: Copies, tables: Tables, constants: PyTree, item: PyTree
        ) -> tuple[TrainState, StepMetrics, Copies]:
            network = SiteNetwork(program.network, tables, copies)
            return *program.function(network, state, constants, item), network.copies

        rest = (self._router.tables(), program.constants, self._item)
        # Messages to neighbours have copies, but sums do not. The codecs apply only to sums.
        if program.network.compressor and not isinstance(program.network.compressor, Codec):
            copies = jax.eval_shape(step, state, {}, *rest)[2]
        staged = Staged(
            step, state, copies, *rest, sharding_of=program.sharding_of, donates=program.donates
        )
        return staged, copies

    def _placeholder_item(self) -> PyTree:
        return jax.tree.map(lambda x: np.ones(x.shape, x.dtype), self._item)

    def _run(
        self,
        staged: Staged,
        state: TrainState,
        item: PyTree,
        communicate: Callable[[list[Call]], Answers],
    ) -> tuple[TrainState, StepMetrics]:
        copies = self._request_copies(state) if self.copies is None else self.copies
        running = staged.run(state, copies, self._router.tables(), self._program.constants, item)
        answers: Any = None
        while True:
            try:
                calls = running.send(answers)
            except StopIteration as finished:
                state, metrics, self.copies = finished.value
                return state, jax.device_get(metrics)
            answers = communicate(calls)

    def _communicate(self, calls: list[Call]) -> Answers:
        """`round` passes the operands in this order."""
        transfers = [
            Transfer(request, int(graph_round), bool(is_active), list(map(np.asarray, arrays)))
            for request, (graph_round, is_active, *arrays) in calls
        ]
        return self._router.communicate(transfers)

    def _request_copies(self, state: TrainState) -> Copies:
        copies = {}
        for name in self._copy_shapes:
            leaves, structure = jax.tree.flatten(state.memory.messages[name][0])
            request = Request(f"copies of {name}", "send")
            (rows,) = self._router.communicate(
                [Transfer(request, ANY_ROUND, True, jax.device_get(leaves))]
            )
            copies[name] = jax.tree.unflatten(structure, rows)
        return copies


def is_donated(state: TrainState) -> bool:
    """Whether a step has reused the memory of a state."""
    return any(isinstance(x, jax.Array) and x.is_deleted() for x in jax.tree.leaves(state))
