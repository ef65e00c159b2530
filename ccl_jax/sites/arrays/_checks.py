"""Checks the arguments of `train_at_site`, before any connection is made."""

import inspect
import json
import numbers
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from ccl_jax import _messages, graphs, trees
from ccl_jax._library import arguments
from ccl_jax._library.step_parts import StepParts
from ccl_jax.graphs import Topology
from ccl_jax.privacy import Mechanism
from ccl_jax.runs.checkpoints import CONSENSUS_FILE
from ccl_jax.runs.directory import RunDirectory, plain
from ccl_jax.runs.storage import formats
from ccl_jax.sites._transport import comparison, frames
from ccl_jax.sites._transport.site_file import SiteFile
from ccl_jax.sites.arrays._data import SiteData
from ccl_jax.sites.driver import run_identity
from ccl_jax.training.step import TrainState

PROGRAM_FILE = "program.json"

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


def check_state(state: Any, agents: int) -> None:
    """Raises ValueError unless this is an initial state of all agents."""
    if not isinstance(state, TrainState):
        raise ValueError(f"state is a {type(state).__name__}. Pass the result of init.")
    if int(state.step) != 0:
        raise ValueError(
            f"state has already taken {int(state.step)} steps. Pass the result of init: a run resumes "
            "from its workdir, and a new run can pass trained parameters to init."
        )
    fix = "Pass the state of all agents, from the init that belongs to this step."
    arguments.check_leading_axes("state.params", state.params, (agents,), fix)


def check_graph(topology: Topology, file: SiteFile) -> None:
    """Raises ValueError unless the graph of the step fits the site file."""
    count = len(file.entries)
    if topology.agents != count:
        raise ValueError(
            f"The step's graph has {topology.agents} agents, but the site file lists {count} sites. "
            f"Each site is one agent, so build the graph for {count}."
        )
    if file.topology is None:
        return
    if not np.array_equal(graphs.make(file.topology, count).adjacency, topology.adjacency):
        raise ValueError(
            f"The site file specifies the graph {file.topology}, but the step has other edges. Pass "
            f"ccl_jax.graphs.make({file.topology!r}, {count}) to make_train_step, or remove the graph "
            "from the site file."
        )


def check_labels(parts: StepParts, state: TrainState, data: SiteData) -> None:
    """Raises ValueError for a label without a logit, which would end the run at some later step."""
    if parts.objective.loss_fn is not None:
        return
    shapes = trees.shapes_of_one(((state.params, state.model_state), data.example.inputs))
    classes = jax.eval_shape(parts.model.forward, *shapes)[1].shape[-1]
    if (largest := data.targets.max()) >= classes:
        raise ValueError(
            f"The data contain the label {largest}, but the model has only {classes} logits. Number the "
            "classes from 0, in the same way at all sites."
        )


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


def holds_run(directory: RunDirectory, program: Mapping[str, Any], steps: int) -> bool:
    """Returns whether to resume; raises ValueError if the directory holds the run of another program.

    Args:
      directory: The run directory.
      program: The content of program.json for this call.
      steps: The number of steps of this call.
    """
    path = directory.path
    saved_steps = [int(x.name) for x in directory.checkpoints.glob("*") if x.name.isdecimal()]
    if not (
        saved_steps or any((path / x).exists() for x in (run_identity.SITE_FILE, "config.json"))
    ):
        return False
    try:
        stored = directory.read_json(PROGRAM_FILE)
    except (OSError, ValueError):
        raise ValueError(
            f"{path} holds a run that train_at_site did not start, or its {PROGRAM_FILE} is damaged. "
            "Pass another workdir."
        ) from None
    formats.of(stored)
    before = stored["settings"]
    if (
        stored["versions"] == program["versions"]
    ):  # Other versions may trace a function differently.
        before = before | stored["computations"]
    else:
        _messages.warn(
            f"Package versions have changed since {path} was started, so its computation cannot be "
            "compared with this one. Make sure that the model, loss and optimizer are unchanged."
        )
    now = program["settings"] | program["computations"]
    if listed := comparison.differences("now", now, "in that run", before):
        raise ValueError(
            f"{path} holds the run of another program: {listed}. Restore the original program, or "
            "pass a new workdir at every site."
        )
    is_result = (directory.checkpoints / str(steps) / CONSENSUS_FILE).exists()
    if max(saved_steps, default=0) > steps or (steps in saved_steps and not is_result):
        raise ValueError(
            f"steps is {steps}, but {path} has already taken {max(saved_steps)}. Pass more steps, or a "
            "new workdir at every site."
        )
    return True
