"""The training step of the sites in this process, computed for one site's agents at a time."""

import itertools
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax._core.constants import Jit
from ccl_jax.network import Network
from ccl_jax.network.low_bit import Codec
from ccl_jax.privacy import Mechanism
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.sites.driver.step.round import SiteNetwork
from ccl_jax.sites.driver.step.routing import Request, Router, Tables, Transfer
from ccl_jax.sites.driver.step.stages import Call, ShardingOf, Staged
from ccl_jax.training.state import TrainState
from ccl_jax.training.step_metrics import StepMetrics
from ccl_jax.trees import map_stacked

PyTree = Any
Copies = dict[str, PyTree]

# By site, the calls of one pause in the step, and their results.
Calls = Mapping[int, list[Call]]
Answers = Mapping[int, Any]

_TRIAL_START = 100


class Program(NamedTuple):
    """A training step that can run on the network of a site.

    Attributes:
      function: `function(network, state, constants, item) -> (state, metrics)`, for the agents
        `network.block().ids`.
      network: The network of all agents.
      constants: The arrays that are the same in every step, such as frozen parameters.
      item: The shapes and dtypes of the data of one step, with leaves `[agents, ...]`.
      sharding_of: Places arrays on the site's devices; None uses the default device.
      donates: Whether a step reuses the memory of its state, which must then not be used again.
      batch_sizes: By site, the length to which the second axis of its items is cut, if any.
      privacy: The mechanism of a private step.
    """

    function: Callable[[Network, TrainState, PyTree, PyTree], tuple[TrainState, StepMetrics]]
    network: Network
    constants: PyTree
    item: PyTree
    sharding_of: ShardingOf | None = None
    donates: bool = False
    batch_sizes: Mapping[int, int] = {}
    privacy: Mechanism | None = None


class SiteStep:
    """Compiles the step, and runs it for each site in this process.

    Args:
      program: The step.
      site_of_agent: `[agents]`, the site of every agent of the run.
      exchange: Moves the messages.
      state: A state of the agents in this process, for its shapes.

    Attributes:
      network: The network of all agents.
      requests: The communications of a step, with a list for each time that it waits.
      sums: Carries out the step's sums over all sites.
      copies: For each site, its copies of the neighbours' compressed messages. They are not part of a
        `TrainState`, which holds each copy once, at its sender. If they are None, the next step
        requests them from the neighbours.
    """

    def __init__(
        self, program: Program, site_of_agent: np.ndarray, exchange: Exchange, state: TrainState
    ) -> None:
        self._program, self._exchange, self.network = program, exchange, program.network
        exchange.privacy = program.privacy
        self._router = Router(self.network.topology, site_of_agent, exchange)
        sizes = np.bincount(site_of_agent)[list(exchange.here)].tolist()
        ends = np.cumsum(sizes).tolist()
        self._rows = {
            site: slice(end - size, end)
            for site, size, end in zip(exchange.here, sizes, ends, strict=True)
        }
        self._copy_shapes: Copies = {}
        sizes = list(zip(sizes, map(program.batch_sizes.get, exchange.here), strict=True))
        site_by_size = dict(zip(sizes, exchange.here, strict=True))
        programs = {size: self._compile(site, state) for size, site in site_by_size.items()}
        self._programs = {site: programs[x] for site, x in zip(exchange.here, sizes, strict=True)}
        self.requests: list[list[Request]] = programs[sizes[0]].requests
        self.sums = self._router.sums
        self.copies: dict[int, Copies] | None = None
        self._without_update: Staged | None = None
        assert exchange.is_secure == self.network.secure_sums
        for request in itertools.chain(*self.requests):
            assert not exchange.is_secure or (request.kind == "sum" and not request.compression)
            if request.compression is not None:
                request.compression.compile()

    @property
    def rounds(self) -> int:
        """The number of messages of an exchange that follow each other."""
        of_sum = 2 * self._exchange.tree.height
        return sum(
            of_sum if any(x.needs_all_sites for x in pause) else 1 for pause in self.requests
        )

    def zero_copies(self) -> dict[int, Copies]:
        """Returns the copies before the first step."""
        zeros = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), self._copy_shapes)
        return dict.fromkeys(self._exchange.here, zeros)

    def expendable(self, state: TrainState) -> TrainState:
        """Returns a state for a step that must leave this one intact."""
        if not self._program.donates:
            return state
        return jax.tree.map(lambda x: jnp.copy(x) if np.ndim(x) else x, state)

    def __call__(self, state: TrainState, item: PyTree) -> tuple[TrainState, StepMetrics]:
        """Runs one step. If it raises, `state` and `copies` are unchanged."""
        return self._run(self._programs, state, item, self._communicate)

    def without_update(
        self, state: TrainState, item: PyTree
    ) -> tuple[TrainState, StepMetrics, list[Answers]]:
        """Runs a step that keeps the model and the optimizer's state; also returns what it received."""
        site, staged = self._only_site()
        if self._without_update is None:
            no, yes = (jax.tree.map(lambda _, x=x: x, state) for x in (False, True))
            is_kept = no._replace(params=yes.params, algorithm=yes.algorithm)
            self._without_update = staged.keeping(is_kept)
        received = []

        def communicate(calls: Calls) -> Answers:
            received.append(self._communicate(calls))
            return received[-1]

        return *self._run({site: self._without_update}, state, item, communicate), received

    def repeat_update(self, state: TrainState, received: list[Answers]) -> TrainState:
        """Computes the update that `without_update` has omitted. The rest of the state is invalid."""
        answers, item = iter(received), self._placeholder_item()
        return self._run(self._programs, self.expendable(state), item, lambda _: next(answers))[0]

    def trial_steps(self, state: TrainState) -> Iterator[np.ndarray]:
        """Takes steps without data or messages; yields the seconds of each gradient and of the rest."""
        site, staged = self._only_site()
        tables, item = self._router.tables(site), self._placeholder_item()
        # SOAP's first updates are slower than its later ones.
        state = _with_counters(state, {k: x + _TRIAL_START for k, x in _counters(state).items()})
        copies, constants = self.zero_copies()[site], self._program.constants
        while True:
            (state, _, copies), seconds = staged.timed(state, copies, tables, constants, item)
            yield seconds

    def with_counters(self, state: TrainState, own: TrainState, steps: int) -> TrainState:
        """Returns `state` with the integers that the optimizer of `own` has after some more steps.

        Wrappers such as `optax.MultiSteps` do not add 1 to every counter, so this runs the step without
        data or messages. The compiler removes everything on which the integers do not depend.
        """
        site, staged = self._only_site()
        tables = self._router.tables(site)
        shapes = (self._copy_shapes, _item_shapes(self._program, site, len(tables.ids)))

        def advance(own: TrainState, constants: PyTree, steps: jax.Array) -> dict[int, Any]:
            def take_step(k: jax.Array, counters: dict[int, Any]) -> dict[int, Any]:
                before = _with_counters(own, counters)._replace(step=own.step + k)
                copies, item = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), shapes)
                return _counters(staged.without_host(before, copies, tables, constants, item)[0])

            return jax.lax.fori_loop(jnp.int32(0), steps, take_step, _counters(own))

        counters = _counters(own)
        if counters and steps:
            counters = Jit(advance)(own, self._program.constants, np.int32(steps))
        return _with_counters(state, counters)

    def _compile(self, site: int, state: TrainState) -> Staged:
        program = self._program

        def step(
            state: TrainState, copies: Copies, tables: Tables, constants: PyTree, item: PyTree
        ) -> tuple[TrainState, StepMetrics, Copies]:
            network = SiteNetwork(program.network, tables, copies)
            return *program.function(network, state, constants, item), network.copies

        tables = self._router.tables(site)
        item = _item_shapes(program, site, len(tables.ids))
        state, rest = self._of_site(site, state), (tables, program.constants, item)
        # Messages to neighbours have copies, but sums do not. The codecs apply only to sums.
        if program.network.compressor and not isinstance(program.network.compressor, Codec):
            self._copy_shapes = jax.eval_shape(step, state, {}, *rest)[2]
        return Staged(
            step,
            state,
            self._copy_shapes,
            *rest,
            sharding_of=program.sharding_of,
            donates=program.donates,
        )

    def _only_site(self) -> tuple[int, Staged]:
        ((site, staged),) = self._programs.items()
        return site, staged

    def _placeholder_item(self) -> PyTree:
        (site,) = self._exchange.here
        shapes = _item_shapes(self._program, site, len(self._router.tables(site).ids))
        return jax.tree.map(lambda x: np.ones(x.shape, x.dtype), shapes)

    def _run(
        self,
        programs: Mapping[int, Staged],
        state: TrainState,
        item: PyTree,
        communicate: Callable[[Calls], Answers],
    ) -> tuple[TrainState, StepMetrics]:
        copies = self.copies or self._request_copies(state)
        running = {}
        for site, program in programs.items():
            own_state, own_item = self._of_site(site, (state, item))
            own_item = _cut(self._program, site, own_item)
            tables = self._router.tables(site)
            running[site] = program.run(
                own_state, copies[site], tables, self._program.constants, own_item
            )
        results = _run_together(running, communicate)
        self.copies = {site: own_copies for site, (_, _, own_copies) in results.items()}
        state, metrics = _join([result[:2] for result in results.values()])
        return state, jax.device_get(metrics)

    def _communicate(self, calls: Calls) -> Answers:
        transfers = [
            _transfer(dict(zip(calls, same_call, strict=True)))
            for same_call in zip(*calls.values(), strict=True)
        ]
        received = self._router.communicate(transfers)
        return {site: [arrays[site] for arrays in received] for site in calls}

    def _request_copies(self, state: TrainState) -> dict[int, Copies]:
        copies: dict[int, Copies] = {site: {} for site in self._exchange.here}
        for name in self._copy_shapes:
            leaves, structure = jax.tree.flatten(state.memory.messages[name][0])
            arrays = {site: jax.device_get(self._of_site(site, leaves)) for site in copies}
            transfer = Transfer(Request(f"copies of {name}", "send"), 0, True, arrays)
            for site, rows in self._router.communicate([transfer])[0].items():
                copies[site][name] = jax.tree.unflatten(structure, rows)
        return copies

    def _of_site(self, site: int, tree: PyTree) -> PyTree:
        if len(self._rows) == 1:
            return tree
        return map_stacked(lambda x: np.asarray(x)[self._rows[site]], tree)


def is_donated(state: TrainState) -> bool:
    """Whether a step has reused the memory of a state."""
    return any(isinstance(x, jax.Array) and x.is_deleted() for x in jax.tree.leaves(state))


def _run_together(
    running: Mapping[int, Generator[list[Call], Any, Any]], communicate: Callable[[Calls], Answers]
) -> dict[int, Any]:
    """Runs one stage of every site, exchanges their messages, and repeats."""
    answers: Answers = dict.fromkeys(running)
    while True:
        calls, results = {}, {}
        for site, stages in running.items():
            try:
                calls[site] = stages.send(answers[site])
            except StopIteration as finished:
                results[site] = finished.value
        if results:
            return results
        answers = communicate(calls)


def _counters(state: TrainState) -> dict[int, Any]:
    """Returns the integer leaves of the algorithm's state, by their position."""
    leaves = enumerate(jax.tree.leaves(state.algorithm))
    return {k: x for k, x in leaves if jnp.issubdtype(x.dtype, jnp.integer)}


def _with_counters(state: TrainState, counters: Mapping[int, Any]) -> TrainState:
    leaves, structure = jax.tree.flatten(state.algorithm)
    leaves = [counters.get(k, x) for k, x in enumerate(leaves)]
    return state._replace(algorithm=jax.tree.unflatten(structure, leaves))


def _cut(program: Program, site: int, item: PyTree) -> PyTree:
    size = program.batch_sizes.get(site)
    return item if size is None else jax.tree.map(lambda x: x[:, :size], item)


def _item_shapes(program: Program, site: int, agents: int) -> PyTree:
    item = jax.eval_shape(lambda whole: _cut(program, site, whole), program.item)
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct((agents, *x.shape[1:]), x.dtype), item)


def _transfer(calls: Mapping[int, Call]) -> Transfer:
    """Combines the same call of all sites here. `round` passes the operands in this order."""
    request, (graph_round, is_active, *_) = next(iter(calls.values()))
    arrays = {site: list(map(np.asarray, operands[2:])) for site, (_, operands) in calls.items()}
    return Transfer(request, int(graph_round), bool(is_active), arrays)


def _join(trees: Sequence[PyTree]) -> PyTree:
    """Concatenates the agents of several sites. Other leaves are equal at all sites."""
    if len(trees) == 1:
        return trees[0]
    return map_stacked(lambda *x: np.concatenate(x), *trees)
