"""Checks the arguments of `train_at_site`, before any connection is made."""

import contextlib
import inspect
import json
import numbers
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import networkx as nx
import numpy as np

from ccl_jax import graphs
from ccl_jax.graphs import Topology
from ccl_jax.privacy import Mechanism
from ccl_jax.runs.storage.directory import RunDirectory, plain
from ccl_jax.sites._transport import comparison, frames
from ccl_jax.sites.arrays import _optimizers
from ccl_jax.sites.arrays._data import HeldOutData
from ccl_jax.sites.arrays._program import Model, UserProgram
from ccl_jax.sites.arrays._scores import Criterion
from ccl_jax.sites.arrays._validation import ValidationOptions
from ccl_jax.sites.driver import recovery
from ccl_jax.sites.driver.checkpoints import SiteCheckpoints
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.step.routing import graph_of_sites
from ccl_jax.training import class_metrics, scorer
from ccl_jax.training.library import arguments
from ccl_jax.training.library.step_parts import StepParts
from ccl_jax.training.state import TrainState

_MAX_SHOWN_CHARACTERS = 200


def whole_number(name: str, value: Any, minimum: int) -> int:
    """Returns an argument as an `int`."""
    if not isinstance(value, numbers.Integral) or not minimum <= int(value) < 2**31:
        raise ValueError(f"{name} is {value!r}. Pass a whole number, at least {minimum}.")
    return int(value)


def batch_size_and_steps(batch_size: Any, steps: Any, privacy: Mechanism | None) -> tuple[int, int]:
    """Returns both arguments, which a private step takes from its mechanism."""
    if privacy is None:
        return whole_number("batch_size", batch_size, 1), whole_number("steps", steps, 1)
    if not privacy.secret:
        raise ValueError(
            "The mechanism has secret=False, so other sites could compute and remove its noise. "
            "Calibrate it without that argument."
        )
    if batch_size is not None:
        raise ValueError(
            "batch_size cannot be combined with privacy, whose sampling_rate determines the batches. "
            "Remove batch_size."
        )
    steps = whole_number("steps", privacy.steps if steps is None else steps, 1)
    if steps > privacy.steps:
        raise ValueError(
            f"steps is {steps:,}, but the privacy budget covers {privacy.steps:,}. Pass fewer steps, "
            "or calibrate the mechanism for more."
        )
    return privacy.padded_batch_size, steps


def check_callback(on_step: Any) -> None:
    """Raises ValueError unless `on_step` is None or accepts two arguments."""
    if on_step is None:
        return
    try:
        inspect.signature(on_step).bind("state", "metrics")
    except ValueError:  # Some built-in functions have no signature.
        pass
    except TypeError:
        raise ValueError(
            "on_step cannot be called with two arguments. Pass a function on_step(state, metrics)."
        ) from None


def initial_model(state: Any, model_state: Any, agents: int) -> Model | TrainState:
    """Returns one model, or else the checked initial state of all agents."""
    if not isinstance(state, TrainState):
        if not jax.tree.leaves(state):
            raise ValueError(f"state is {state!r}. Pass the parameters of one model.")
        return Model(state, model_state)
    if model_state is not None:
        raise ValueError(
            "model_state cannot be combined with the result of init, which contains it. Pass the "
            "parameters of one model as state, or remove model_state."
        )
    if int(state.step) != 0:
        raise ValueError(
            f"state has already taken {int(state.step)} steps. Pass the initial parameters: a run "
            "resumes from its workdir, and a new run can start from trained parameters."
        )
    fix = "Pass the state of all agents, from the init that belongs to this step."
    arguments.check_leading_axes("state.params", state.params, (agents,), fix)
    return state


@contextlib.contextmanager
def explaining_agents_axis(initial: Model | TrainState, agents: int) -> Iterator[None]:
    """Explains the error of a model that has probably been given the parameters of all agents."""
    try:
        yield
    except (TypeError, ValueError) as error:
        lengths = {np.shape(x)[:1] for x in jax.tree.leaves(initial.params)}
        if isinstance(initial, Model) and lengths == {(agents,)}:
            raise ValueError(
                f"state is a {type(initial.params).__name__} whose arrays all have {agents} rows, and "
                f"the step fails on it: {error} If these rows belong to the sites, pass the "
                "parameters of one model."
            ) from error
        raise


def graph(topology: Topology, subject: str, connection: Connection) -> nx.Graph:
    """Returns the links between the sites, after checking that a graph fits the site file."""
    count, name = len(connection.entries), connection.topology
    if topology.agents != count:
        raise ValueError(
            f"The site file lists {count} sites, but {subject} has {topology.agents} agents. "
            f"Each site is one agent, so build the graph for {count}."
        )
    if name and not graphs.make(name, count).sparse.adjacency.equals(topology.sparse.adjacency):
        raise ValueError(
            f"The site file specifies the graph {name}, but {subject} has other edges. Use "
            f"ccl_jax.graphs.make({name!r}, {count}), or remove the graph from the site file."
        )
    return graph_of_sites(topology)


def shared_values(shared: Any) -> dict[str, Any]:
    """Returns the argument `shared` as short JSON values, by the names that messages use."""
    if not isinstance(shared, Mapping):
        raise ValueError(f"shared is a {type(shared).__name__}. Pass a dictionary of named values.")
    values = {}
    for name, value in plain(shared).items():
        try:
            is_short = len(json.dumps(value)) <= _MAX_SHOWN_CHARACTERS
        except TypeError as error:
            raise ValueError(
                f"shared[{name!r}] cannot be compared: {error}. Use strings, numbers, arrays, lists "
                "and dictionaries."
            ) from None
        long_form = comparison.fingerprint(frames.checksum(value), [])
        values[f"shared[{name!r}]"] = value if is_short else long_form
    return values


def criterion(metric: Any, mode: Any) -> Criterion:
    """Returns the arguments `best_metric` and `best_mode`."""
    known = {"loss": "min"} | dict.fromkeys(["accuracy", *class_metrics.NAMES], "max")
    mode = known.get(str(metric)) if mode is None else mode
    if mode not in ("min", "max"):
        raise ValueError(
            f"best_mode is {mode!r}. Pass 'min' if a lower {metric} is better, and otherwise 'max'."
        )
    return Criterion(metric, mode)


def validation_options(
    data: Any,
    every: Any,
    early_stopping: Any,
    is_shared: Any,
    metrics: Any,
    best: Criterion,
    parts: StepParts,
) -> ValidationOptions | None:
    """Returns the arguments on validation, or None if all have their defaults."""
    metrics = scorer.metric_names(metrics, class_metrics.NAMES)
    is_unset = all(value is None for value in (data, every, early_stopping, is_shared))
    if is_unset and not metrics and best == Criterion():
        return None
    if not isinstance(is_shared, bool | np.bool_ | None):
        raise ValueError(f"share_validation is {is_shared!r}. Pass True or False.")
    is_shared = parts.objective.privacy is None if is_shared is None else bool(is_shared)
    if every is not None:
        every, local_steps = whole_number("validate_every", every, 1), parts.network.local_steps
        if every % local_steps and recovery.has_common_state(parts.method, local_steps):
            raise ValueError(
                f"validate_every is {every}, but the sites have a common model only every {local_steps} "
                "steps. Pass a multiple of local_steps."
            )
    if early_stopping is not None:
        early_stopping = whole_number("early_stopping", early_stopping, 1)
        if every is None:
            raise ValueError("early_stopping counts validations. Pass validate_every as well.")
        if not is_shared:
            raise ValueError(
                "early_stopping needs the validation losses of all sites, but this run does not "
                "share them. Differential privacy would not cover them. Pass share_validation=True, "
                "or remove early_stopping."
            )
    return ValidationOptions(HeldOutData(data), every, early_stopping, is_shared, metrics, best)


def check_steps(directory: RunDirectory, steps: int) -> None:
    """Raises ValueError if the run in a directory can no longer end after so many steps."""
    saved = SiteCheckpoints(directory.checkpoints)
    done = max(saved.steps(), default=0)
    is_last = done == steps and (
        saved.has_result(done) or saved.read_notes(done).planned_steps == done
    )
    if done >= steps and not is_last:
        raise ValueError(
            f"steps is {steps}, but {directory.path} has already taken {done}. Pass at least "
            f"{done + 1} steps, or a new workdir at every site."
        )


def check_extension(program: UserProgram, done: int, steps: int) -> None:
    """Raises ValueError if the further steps of a finished run would learn nothing."""
    if _optimizers.has_rate_zero(program.parts, program.initial_state(), done, steps):
        raise ValueError(
            f"The learning rate is 0 in all steps from {done + 1:,} to {steps:,}, so they would learn "
            "nothing. To extend the run, pass a schedule for the new number of steps at every site."
        )
