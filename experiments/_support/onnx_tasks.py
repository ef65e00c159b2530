"""Exports the model of a task to ONNX, with its preprocessing.

jax2onnx converts the model. If its inputs have named columns, a few nodes in front of it gather one
input for each column, and look up the categories of the task "tabular".
"""

import itertools
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import onnx
import pyarrow as pa
from onnx import helper

import ccl_jax
from ccl_jax.runs.loaded_run import LoadedRun
from ccl_jax.tasks.tabular import Preprocessing, cells, encoding, files
from ccl_jax.tasks.tabular.preprocessing import Categorical
from ccl_jax.tasks.tabular.schema import key
from experiments._support import onnx_export, task_models

Arrays = dict[str, np.ndarray]

_ROWS = 64
_INTERNAL = "ccl_jax/"
_SPACE = r"[\s\pZ]"
# Unlike `str.casefold`, a regular expression does not equate ß with ss.
_FOLDED = {x.casefold(): x for x in map(chr, reversed(range(0x2000))) if len(x.casefold()) > 1}


def write(path: Path, run: LoadedRun, variables: dict[str, Any]) -> None:
    """Writes one model. Raises ValueError unless onnxruntime computes the outputs of `predict`."""
    onnx_export.check_size(variables)
    feeds, inputs = _array_examples(run) if run.table is None else _table_examples(run.table)
    # A table's missing numbers enter the converted function as NaN.
    given = inputs if run.table is None else {x: y for x, y in inputs.items() if x != "missing"}
    arrays, form = jax.tree.flatten(given)

    def forward(*arrays: Any) -> list[jax.Array]:
        inputs = jax.tree.unflatten(form, arrays)
        if run.table is not None and run.table.numeric:
            missing = jnp.isnan(inputs["numbers"])
            for codes in _codes_for_missing(run.table):
                missing |= inputs["numbers"] == codes[None]
            inputs |= {"missing": missing, "numbers": jnp.where(missing, 0, inputs["numbers"])}
        return list(_outputs(run, run.apply(variables, inputs), len(arrays[0])).values())

    with jax.enable_x64(False):
        with jax.default_matmul_precision("highest"):
            expected = _outputs(run, run.apply(variables, inputs), _ROWS)
        # A column may have the name of an output.
        expected = {name + "_" * (name in feeds): x for name, x in expected.items()}
        numbered = {f"input{k}": x for k, x in enumerate(arrays)}
        proto = onnx_export.convert(forward, numbered, list(expected), run.task.name)
    proto = _with_named_inputs(proto, run, feeds, list(task_models.by_name(given, "inputs")))
    about = {"ccl_jax": ccl_jax.__version__}
    if run.table is not None:
        about["classes"] = json.dumps(run.table.label.classes)
    if run.table is not None and run.table.survival is not None:
        about["times"] = json.dumps(run.table.survival.times)
    helper.set_model_props(proto, about)
    path.write_bytes(proto.SerializeToString())
    onnx_export.verify(path, feeds, jax.device_get(expected))


def example(run: LoadedRun, path: Path) -> str:
    """Returns Python code that predicts with only onnxruntime and NumPy."""
    feeds, _ = _array_examples(run) if run.table is None else _table_examples(run.table)
    lines = ["import numpy as np, onnxruntime", "inputs = {"]
    for name, x in feeds.items():
        first = repr(x[0]) if x.dtype == object else "1"
        values = f"ones({(1, *x.shape[1:])}" if x.ndim > 1 else f"array([{first}]"
        lines.append(f"    {name!r}: np.{values}, {x.dtype.name!r}),")
    lines += ["}", f"session = onnxruntime.InferenceSession({str(path.absolute())!r})"]
    lines += ["print([x.name for x in session.get_outputs()], session.run(None, inputs))"]
    return "\n".join(lines)


def _codes_for_missing(table: Preprocessing) -> np.ndarray:
    """Returns `[codes, numeric]`, the numbers that stand for a missing value, padded with NaN."""
    schema = table.schema
    words = [sorted(schema.words_for_missing(schema.columns[key(x.name)])) for x in table.numeric]
    codes = [[x for x in cells.numbers(pa.chunked_array([y])) if not np.isnan(x)] for y in words]
    return np.array(list(itertools.zip_longest(*codes, fillvalue=np.nan)), np.float32)


def _outputs(run: LoadedRun, outputs: Any, rows: int) -> dict[str, jax.Array]:
    if run.table is not None and run.table.survival is not None:
        return {"risks": run.table.survival.risks(outputs[1])}
    if run.table is not None and run.table.is_regression:
        return {"prediction": outputs[1]}
    named = task_models.named_outputs(run, outputs, rows)
    return {name: x for name, x in named.items() if name != "class" or run.task.loss_fn}


def _array_examples(run: LoadedRun) -> tuple[Arrays, Any]:
    """Returns random inputs, by the names in the ONNX file and in the form of the task."""
    rng, arrays = np.random.default_rng(0), {}
    for name, like in task_models.by_name(run.inputs, "inputs").items():
        shape = (_ROWS, *like.shape[1:])
        # Values above the training mean also suit a preprocessing that takes logarithms.
        mean, deviation = np.array(run.profile.scales.get(name, [0, 1]))
        values = mean + np.where(deviation, deviation, 1) * rng.random(shape)
        values = values if like.dtype.kind == "f" else rng.integers(2, size=shape)
        arrays[name] = values.astype(like.dtype)
    inputs = jax.tree.unflatten(jax.tree.structure(run.inputs), list(arrays.values()))
    if not run.column_names:
        return arrays, inputs
    feeds: Arrays = {}
    for names, array in zip(run.columns_by_array(), arrays.values(), strict=True):
        for name, column in zip(names, array.reshape(_ROWS, -1).T, strict=True):
            column[:] = feeds.setdefault(name, column)  # Two arrays may share a column.
    return feeds, inputs


def _table_examples(table: Preprocessing) -> tuple[Arrays, Any]:
    """Returns random columns with gaps and other spellings, and what `predict` makes of them."""
    rng, feeds = np.random.default_rng(0), {}
    for numeric in table.numeric:
        values = rng.normal(numeric.mean, 2 * numeric.deviation, _ROWS)
        values[rng.integers(_ROWS, size=4)] = np.nan
        feeds[numeric.name] = values.astype(np.float32)
    for column in table.categorical:
        known = [x for spellings in table.spellings(column) for x in spellings if x]
        spellings = [*known, *(f" {x.upper()} " for x in known if x.isascii()), "", "NA", "unseen"]
        feeds[column.name] = np.array(
            [known[0], *rng.choice(spellings, _ROWS - 1).tolist()], object
        )
    columns = {name: pa.chunked_array([x]) for name, x in feeds.items()}
    rows = files.Rows(columns, (files.Source(Path("the examples")),), np.zeros((_ROWS, 2), int))
    return feeds, encoding.inputs(encoding.declared(rows, table.schema, (), False), table)


def _with_named_inputs(proto: Any, run: LoadedRun, feeds: Arrays, arrays: list[str]) -> Any:
    """Replaces the inputs of a converted model, which are the task's `arrays`, by those of `feeds`."""
    proto = onnx.compose.add_prefix(proto, _INTERNAL, rename_outputs=False, rename_functions=False)
    graph = proto.graph
    nodes: list[Any] = []

    def node(operation: str, *inputs: str, **attributes: Any) -> str:
        output = f"{_INTERNAL}column/{len(nodes)}"
        nodes.append(helper.make_node(operation, inputs, [output], **attributes))
        return output

    if run.table is None:
        columns = dict(zip(arrays, run.columns_by_array() or [[x] for x in arrays], strict=True))
    else:
        columns = {
            "numbers": [x.name for x in run.table.numeric],
            "categories": [_index(node, run.table, x) for x in run.table.categorical],
        }
    for name, internal in zip(arrays, graph.input, strict=True):
        parts = columns[name]
        if run.column_names and len(internal.type.tensor_type.shape.dim) == 2:
            axis = node("Constant", value_ints=[1])
            parts = [node("Concat", *(node("Unsqueeze", x, axis) for x in parts), axis=1)]
        nodes.append(helper.make_node("Identity", parts, [internal.name]))
    nodes += graph.node
    del graph.node[:], graph.input[:]
    graph.node.extend(nodes)
    for name, x in feeds.items():
        kind = helper.np_dtype_to_tensor_dtype(x.dtype)
        graph.input.append(helper.make_tensor_value_info(name, kind, ["batch", *x.shape[1:]]))
    return proto


def _index(node: Callable[..., str], table: Preprocessing, column: Categorical) -> str:
    """Adds the nodes for `cells.indices`, and returns their output. Later matches take precedence."""

    def constant(position: int) -> str:
        return node("Constant", value=onnx.numpy_helper.from_array(np.array(position, np.int32)))

    exact, similar = cells.positions(table.spellings(column))
    missing = table.schema.words_for_missing(table.schema.columns[key(column.name)])
    patterns = [(f"(?i:{_spellings(x)})", k) for x, k in similar.items() if x and k >= 0]
    patterns += [(re.escape(x), k) for x, k in exact.items() if similar[key(x)] < 0]
    if "" in exact:
        patterns.append((f"(?i:{'|'.join(map(_spellings, sorted(missing)))})", exact[""]))
    index = constant(-1)
    for pattern, position in patterns:
        matches = node("RegexFullMatch", column.name, pattern=f"{_SPACE}*{pattern}{_SPACE}*")
        index = node("Where", matches, constant(position), index)
    return index


def _spellings(text: str) -> str:
    """Returns a regular expression for the cells that have this `key`."""
    if re.fullmatch(r"-?\d+(\.\d+)?", text):
        return text.replace(".", "[.,]") + "0*" if "." in text else rf"{text}(?:[.,]0*)?"
    pattern = re.escape(text).replace(r"\ ", f"{_SPACE}+")
    return re.sub("|".join(_FOLDED), lambda x: f"(?:{x[0]}|{_FOLDED[x[0]]})", pattern)
