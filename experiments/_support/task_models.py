"""The parts of experiments.predict and experiments.export that handle the model of a task."""

import zipfile
from pathlib import Path
from typing import Any

import jax
import numpy as np
from flax import linen as nn

from ccl_jax import trees
from ccl_jax._core import limits
from ccl_jax.runs import summary
from ccl_jax.runs.adapters.tasks import scoring
from ccl_jax.runs.loaded_run import LoadedRun
from ccl_jax.runs.preparation import protection
from ccl_jax.runs.storage import task_file
from ccl_jax.runs.storage.directory import RunDirectory
from experiments import extensions
from experiments._support import commands, csv_files

PyTree = Any
Arrays = dict[str, np.ndarray]

FORMATS = ("npz", "safetensors", "orbax", "onnx")

_OMITTED_SUMS = (
    "The sums are omitted because they are not private. They are in task.json of the run."
)


def score(run: LoadedRun, agent: int | None, data_dir: str | None) -> tuple[str, bool]:
    """Returns a table of the task's metrics, and whether the data are the run's own."""
    config, task = run.config, run.task
    scores, size, is_own = scoring.score(run, agent, data_dir)
    examples = f"{size:,} {summary.describe_test_images(config)}"
    if not is_own:
        examples = f"all {size:,} examples in {data_dir}, assuming that none was used in training"
    rows = [
        [x.heading, f"{x.scale * scores[x.name]:{summary.number_format(x)}}"] for x in task.metrics
    ]
    return (
        f"{config.label}, {run.model_name(agent)}, step {run.step}, on {examples}:\n"
        + summary.text_table(["metric", "value"], rows)
    ), is_own


def read_inputs(run: LoadedRun, path: Path) -> PyTree:
    """Reads an npz file that has an array for each leaf of the task's inputs."""
    stored = task_file.read(RunDirectory(run.directory))
    if stored is None or stored.inputs is None:
        raise ValueError(
            f"The inputs of the task {run.task.name} are not arrays in dictionaries, lists or tuples. "
            "In Python, use ccl_jax.load_run(DIR).predict(inputs)."
        )
    if not path.is_file():
        raise ValueError(f"The file {path} does not exist. Check --inputs.")
    try:
        with zipfile.ZipFile(path) as archive:
            limits.check_npz(archive)
        with np.load(path) as file:
            arrays = dict(file)
    except (OSError, ValueError, TypeError, EOFError, zipfile.BadZipFile) as error:
        raise ValueError(
            f"{path} is not an npz file of numbers that can be loaded ({error}). Write it with "
            "numpy.savez(path, inputs=array)."
        ) from None
    wanted = by_name(stored.inputs, "inputs")
    if len(wanted) == len(arrays) == 1:
        arrays = dict(zip(wanted, arrays.values(), strict=True))
    if missing := [name for name in wanted if name not in arrays]:
        raise ValueError(
            f"{path} has no array {missing[0]}. It has {', '.join(arrays) or 'none'}, but the task "
            f"needs {', '.join(wanted)}. Save the arrays under these names."
        )
    leaves = [_as_input(f"{name} in {path}", arrays[name], like) for name, like in wanted.items()]
    if len({len(leaf) for leaf in leaves}) > 1:
        raise ValueError(
            f"The arrays in {path} differ in length. Pass one row per example in each."
        )
    return jax.tree.unflatten(jax.tree.structure(stored.inputs), leaves)


def _as_input(name: str, array: np.ndarray, like: Any) -> np.ndarray:
    if array.ndim != len(like.shape) or array.shape[1:] != like.shape[1:]:
        shape = ", ".join(["examples", *map(str, like.shape[1:])])
        raise ValueError(f"{name} has the shape {list(array.shape)}. Pass an array [{shape}].")
    if not len(array):
        raise ValueError(f"{name} is empty. Pass at least one example.")
    if array.dtype.kind not in "biuf":
        raise ValueError(f"{name} has the type {array.dtype}. Convert it to {like.dtype}.")
    with np.errstate(invalid="ignore", over="ignore"):
        converted = array.astype(like.dtype)
    is_wrong = converted != array if like.dtype.kind in "biu" else ~np.isfinite(converted)
    for position in np.argwhere(is_wrong)[:1].tolist():
        raise ValueError(
            f"{name} has {array[tuple(position)]} at the position {position}, but the task needs "
            f"finite values of {like.dtype}. Remove or replace such values."
        )
    return converted


def named_outputs(run: LoadedRun, outputs: PyTree, rows: int) -> dict[str, Any]:
    """Returns the outputs by name. Those of a classifier are its classes, probabilities and logits."""
    if run.task.loss_fn is None:
        logits = (outputs[1] if isinstance(outputs, tuple | list) else outputs).astype(np.float32)
        probabilities = jax.nn.softmax(logits)
        return {"class": logits.argmax(axis=-1), "probabilities": probabilities, "logits": logits}
    # A model may also return values of the whole batch, such as an auxiliary loss.
    named = by_name(trees.to_plain(outputs), "outputs")
    return {name: x for name, x in named.items() if x.shape[:1] == (rows,)}


def predict(run: LoadedRun, inputs: PyTree, agent: int | None) -> Arrays:
    """Returns the `named_outputs` for any number of examples."""
    count, size = len(jax.tree.leaves(inputs)[0]), run.task.eval_batch_size
    pieces = []
    for start in range(0, count, size):
        rows = np.arange(start, start + size) % count  # One shape needs only one compilation.
        batch = jax.tree.map(lambda x, rows=rows: x[rows], inputs)
        outputs = run.predict(batch, agent, check_scale=False)
        named = named_outputs(run, outputs, size)
        pieces.append({name: np.asarray(x) for name, x in named.items()})
    joined = {name: np.concatenate([x[name] for x in pieces])[:count] for name in pieces[0]}
    for array in joined.values():
        for row, *_ in np.argwhere(np.isnan(array))[:1]:
            raise ValueError(
                f"The model's output for row {row} is NaN. Check that row for a value outside the "
                "model's range, such as a category beyond an embedding."
            )
    return joined


def write_predictions(outputs: Arrays, identifiers: dict[str, Any], path: Path | None) -> None:
    """Writes an npz file if the path ends in .npz, and otherwise CSV, by default to the terminal."""
    if path is not None and path.suffix == ".npz":
        with commands.new_file(path) as file:
            np.savez(file, allow_pickle=False, **outputs)
        return
    columns = dict(identifiers)
    for name, array in outputs.items():
        array = array.astype(np.float32) if array.dtype.kind in "fV" else array  # As for bfloat16.
        for index in np.ndindex(array.shape[1:]):
            columns[name + "".join(f"[{k}]" for k in index)] = array[:, *index]
    csv_files.write_columns(path, columns)


def scaling_note(run: LoadedRun) -> str | None:
    """Returns a reminder if the task computes statistics, with which it probably scales its inputs."""
    if not _sums(run) or run.task.preprocess is not None:
        return None
    return (
        f"The inputs must be scaled as the task {run.task.name} scales its own. The results of its "
        f"sums over the sites are in {run.directory / task_file.NAME}."
    )


def describe(run: LoadedRun, arrays: Arrays) -> dict[str, Any]:
    """Returns the entries of an export's JSON file that describe the model."""
    stored = task_file.read(RunDirectory(run.directory))
    inputs = by_name(stored.inputs, "inputs") if stored and stored.inputs is not None else {}
    has_noise = (run.directory / protection.STATISTICS_FILE).exists()
    may_share = not run.config.dp_epsilon or (has_noise and run.privacy and run.privacy.private)
    return {
        "task": run.task.name,
        "inputs": {name: [str(x.dtype), "examples", *x.shape[1:]] for name, x in inputs.items()},
        "columns": run.columns,
        "preprocessing": stored and stored.preprocessing,
        "sums": _OMITTED_SUMS if _sums(run) and not may_share else _sums(run),
        "arrays": {name: [str(x.dtype), *x.shape] for name, x in arrays.items()},
    }


def how_to_predict(run: LoadedRun, path: Path) -> str:
    """Returns a sentence and Python code that use the `variables` of one exported model."""
    if run.table is not None:
        return "To predict from raw rows without this package, export with --format=onnx."
    if run.text is not None:
        return "To predict from texts without this package, export with --format=pretrained."
    if not isinstance(run.task.model, nn.Module):
        return "variables['params'] and variables['model_state'] hold the leaves by their paths."
    files = [f"extensions.load({str(Path(file).absolute())!r}); " for file in extensions.LOADED]
    first = "from experiments import extensions; " + "".join(files) if files else ""
    task = f"ccl_jax.tasks.get({run.task.name!r})"
    if run.task.preprocess is not None:
        about = f"{path.absolute()}.json"
        first += f"import json, pathlib; about = pathlib.Path({about!r}).read_text(); "
        task += ".for_data(json.loads(about)['preprocessing'])"
    return (
        "To predict from inputs as the task provides them:\n"
        f"{first}import ccl_jax, jax; task = {task}; "
        "model, *_ = task.init(jax.random.key(0), inputs); params = variables.pop('params'); "
        "outputs = model.evaluate(params, variables, inputs)"
    )


def _sums(run: LoadedRun) -> list[Any]:
    stored = task_file.read(RunDirectory(run.directory))
    return list(stored.sums) if stored else []


def by_name(tree: PyTree, default: str) -> dict[str, Any]:
    """Returns the leaves by their paths, or a single array under the `default` name."""
    return {trees.name_of(path) or default: x for path, x in jax.tree.leaves_with_path(tree)}
