"""Makes a run's record of inputs, and refuses to resume or load a run whose inputs have changed.

Besides one entry for the code of each component, the record has these:

    data                       the examples, their split, the graph and the table of links
    pretrained                 the weights, architecture and preprocessing of a pretrained model
    weights closed over        the large arrays that the model of a task closes over
    functions                  the user's model, loss, optimizer and schedule, as JAX traces them

The exact weights are comparable only on one machine, so their entry has the machine in its name.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import flax
import jax
import jax.numpy as jnp
import numpy as np
import optax

from ccl_jax.devices import hosts
from ccl_jax.graphs.topology import Topology
from ccl_jax.models import model_files
from ccl_jax.network import Network
from ccl_jax.runs import inputs
from ccl_jax.runs.config import Config
from ccl_jax.runs.fine_tuning import pinning
from ccl_jax.runs.inputs import Change, Inputs, code, traces
from ccl_jax.runs.inputs.comparison import DEFINITION
from ccl_jax.runs.preparation import provenance
from ccl_jax.runs.preparation._run import Run
from ccl_jax.runs.preparation.run_data import Data
from ccl_jax.runs.problem import Problem
from ccl_jax.runs.storage import formats
from ccl_jax.runs.storage.directory import RunDirectory, plain
from ccl_jax.training import FunctionalModel
from ccl_jax.training.library.parameters import Layout
from ccl_jax.version import __version__

PyTree = Any

_WEIGHTS = "weights closed over"
_MODEL_FILE = "model file"
_FUNCTIONS = "functions"
_VERSIONS = "versions"
_COUNTS = "samples_by_agent_and_class"

# The parts of "data", with their names in messages.
_DATA = {
    "examples": "set of examples",
    "split": "split (labels or partition)",
    "graph": "graph (or other weights)",
    "links": "table of links",
    "images": "set of inputs",
    "sampled_images": "set of images",
    "frozen": "set of frozen weights",
}

# Datasets, graphs, tasks and pretrained models are compared by their results instead of their code.
_METHOD = ("algorithm ", "loss ", "compressor ", "model ")


def of(config: Config, problem: Problem, data: Data, network: Network) -> Inputs:
    """Returns the entries that are quick to compute. `complete` adds those that need the model."""
    parts = {"split": problem.split_checksum(data.partition), **problem.checksums()}
    parts["graph"] = provenance.digest(_arrays_of_graph(network.topology))[:12]
    if isinstance(config.latency_ms, str) and network.speeds:
        links = network.speeds.for_agents(config.agents).links
        parts["links"] = provenance.digest([links.latency_ms, links.bandwidth_mbps])[:12]
    return {"data": parts, **of_code(config)}


def of_code(config: Config) -> Inputs:
    """Returns the entries of a run's components. A model's file may have another path later."""
    entries = code.of(code.names(vars(config)))
    if model_files.is_file(config.model):
        entries[_MODEL_FILE] = entries.pop(f"model {config.model}", {})
    return entries


def of_weights(model: FunctionalModel, variables: PyTree, examples: PyTree) -> Inputs:
    """Returns the entries for the arrays that a model closes over, which a run does not store."""
    checksum, projections = traces.of_weights(model.forward, variables, examples)
    machine = f"{jax.default_backend()} {provenance.instruction_set()} {jax.__version__}"
    if not projections:
        return {}
    return {
        _WEIGHTS: {"projections": projections},
        f"{_WEIGHTS} on {machine}": {"values": checksum},
    }


def complete(run: Run) -> Inputs:
    """Returns the complete record of a run."""
    objects, problem = run.objects, run.problem
    functions = problem.traced_functions(run.data.padded_batch_size)
    if objects.schedule is not None:
        functions["schedule"] = objects.schedule, jax.ShapeDtypeStruct((), jnp.int32)
    if objects.optimizer is not None:
        params, _ = problem.learner.shapes
        trained = jax.eval_shape(Layout(params, None).trained, params)
        functions["optimizer"] = _first_update(objects.optimizer), trained
    is_written = any(DEFINITION in run.inputs[name] for name in run.inputs if _is_model(name))
    if is_written or objects.model is not None:
        model, variables = problem.learner.whole
        functions["model"] = model.forward, variables, problem.learner.inputs
    parts = {name: traces.of_function(*traced) for name, traced in functions.items()}
    traced = {_FUNCTIONS: parts | {_VERSIONS: _versions()}} if parts else {}
    return run.inputs | problem.inputs_of_model() | traced


def agree(run: Run) -> None:
    """Raises ValueError unless all processes are about to train the same run."""
    record = run.inputs | run.problem.inputs_of_model()
    values = provenance.shared_settings(run.config) | record["data"]
    values |= provenance.shared_model(record.get("pretrained", {}))
    values |= code.users_files(of_code(run.config))
    weights = [parts["values"] for name, parts in record.items() if name.startswith(f"{_WEIGHTS} ")]
    hosts.agree(values | {"the checksum of the frozen weights": weights})


def has_same_split(directory: RunDirectory, problem: Problem, data: Data) -> bool:
    """Whether the labels and the partition are those of a stored run, as far as it has recorded them."""
    if checksum := directory.inputs().get("data", {}).get("split"):
        return checksum == problem.split_checksum(data.partition)
    if not (directory.path / "partition.json").exists():
        return True
    return directory.read_json("partition.json").get(_COUNTS) == plain(data.report[_COUNTS])


def changes(directory: RunDirectory, now: Inputs) -> list[Change]:
    """Returns the parts of a stored run's inputs that differ from those in `now`."""
    recorded = formats.with_own_files(directory.inputs(), directory.made_with(), now)
    found = inputs.changes(recorded, now, code.EQUIVALENTS)
    # A caller may measure only some parts of the data.
    return [x for x in found if x.name != "data" or x.now is not None]


def check_weights(
    directory: RunDirectory, model: FunctionalModel, variables: PyTree, examples: PyTree
) -> None:
    """Raises ValueError if a model closes over other weights than when the run was started."""
    if _WEIGHTS not in directory.inputs():
        return
    now = of_weights(model, variables, examples)
    if not now or changes(directory, now):
        raise ValueError(
            f"The frozen weights that the model closes over have changed since {directory.path} was "
            "started. Restore the original weights, or train a new run."
        )


def check_resumed(run: Run) -> None:
    """Raises ValueError if the data, the graph, the model or the method of a stored run have changed.

    Other changes, such as those of versions or devices, only cause a warning.
    """
    directory, path = run.directory, run.directory.path
    now = complete(run)
    pinning.check_unchanged(directory, now.pop("pretrained", {}))
    found = changes(directory, now)
    new_run = f"start a new run from its model with --init_from={path}"
    is_current = formats.has_current_rules(directory.settings())

    data = [_DATA[x.part] for x in found if x.name == "data"]
    if "data" not in directory.inputs() and not has_same_split(directory, run.problem, run.data):
        data.append(_DATA["split"])
    if data:
        cause = "" if is_current else ", or this release reads or splits its data differently"
        raise ValueError(
            f"{path} was started with another {' and another '.join(data)}{cause}. Restore the "
            f"original inputs, or {new_run}."
        )
    if doubt := run.problem.doubt_about_split(directory):
        raise ValueError(f"{path} {doubt}, so it cannot be resumed. Instead, {new_run}.")
    if edited := [x.name for x in found if x.is_edit and _is_method(x.name)]:
        files = sorted({x.part for x in found if x.name in edited and x.is_users_file})
        where = f" ({', '.join(files)})" if files else ""
        raise ValueError(
            f"The code of the {' and the '.join(dict.fromkeys(edited))} has changed since {path} was "
            f"started{where}, so resuming would mix two methods. Restore the original code, or "
            f"{new_run}."
        )
    functions = [x.part for x in found if x.name == _FUNCTIONS]
    # With other versions, another trace is evidence of a change only together with an edit.
    if _VERSIONS in functions and not _has_edited_model(found):
        functions = []
    if functions := [name for name in functions if name != _VERSIONS]:
        raise ValueError(
            f"{path} was started with another {' and another '.join(functions)}. Pass the original, "
            f"or {new_run}."
        )

    different = provenance.differences(directory.made_with(), provenance.made_with())
    different += filter(None, [inputs.describe(x for x in found if x.name != _FUNCTIONS)])
    listed = f"changed since {path} was started: {', '.join(different)}"
    if not is_current:
        hosts.note(
            "note: The run is from an earlier release and continues under the current rules, so it "
            f"may not end exactly as it would have; {listed}"
        )
    elif different:
        hosts.note(f"warning: {listed}")


def check_loaded(
    directory: RunDirectory,
    config: Config,
    model: FunctionalModel,
    variables: PyTree,
    examples: PyTree,
) -> None:
    """Raises ValueError if a user's model has been edited, so that it computes something else."""
    recorded = directory.inputs().get(_FUNCTIONS, {}).get("model")
    if not recorded or not _has_edited_model(changes(directory, of_code(config))):
        return
    if recorded != traces.of_function(model.forward, variables, examples):
        raise ValueError(
            f"The model has been edited since {directory.path} was trained, so its weights would give "
            "wrong predictions. Restore the model's original code."
        )


def _has_edited_model(found: Iterable[Change]) -> bool:
    return any(_is_model(change.name) and not change.is_built_in for change in found)


def _is_model(name: str) -> bool:
    return name.startswith(("model ", "task "))


def _is_method(name: str) -> bool:
    return name.startswith(_METHOD) and not name.startswith("model source ")


def _versions() -> str:
    """The same object can trace other operations with other versions or settings of JAX."""
    versions = [__version__, formats.FORMAT, jax.__version__, flax.__version__, optax.__version__]
    return inputs.digest([versions, provenance.jax_settings()])


def _first_update(optimizer: optax.GradientTransformation) -> Callable[[PyTree], PyTree]:
    update = optax.with_extra_args_support(optimizer).update
    return lambda params: update(params, optimizer.init(params), params, value=jnp.ones(()))


def _arrays_of_graph(topology: Topology) -> Iterator[np.ndarray]:
    """Yields the bytes of `weights`, `neighbors` and `mask`, one round at a time."""
    incoming = topology.sparse.incoming
    yield from topology.sparse.weights.dense_rows()
    yield from (incoming.of_round(number).peers for number in range(topology.rounds))
    yield from (incoming.of_round(number).mask for number in range(topology.rounds))
