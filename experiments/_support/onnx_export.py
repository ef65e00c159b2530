"""Converts one model of a run to ONNX with jax2onnx, and checks the result with onnxruntime."""

import contextlib
import dataclasses
import functools
import importlib.util
import json
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn
from jax.extend import core

import ccl_jax
from ccl_jax import models
from ccl_jax._core.rewriting import rewrite
from ccl_jax.data import augment
from ccl_jax.models.finetuning import FineTuned, Model
from ccl_jax.runs.loaded_run import LoadedRun

INPUT, OUTPUTS = "pixels", ("logits", "probabilities")

_OPSET = 21
# The limit of a Protocol Buffers message, and so of a single ONNX file.
_MAX_BYTES = 2**31
# Of the largest logit. Rounding stays far below it, and a wrongly converted layer does not.
_TOLERANCE = 1e-3
_OTHER_FORMATS = "Use --format=safetensors, or --format=pretrained for a fine-tuned model."

Forward = Callable[..., Sequence[jax.Array]]


def check_installed() -> None:
    """Raises a ValueError if the `onnx` extra is missing."""
    if not all(map(importlib.util.find_spec, ("jax2onnx", "onnxruntime"))):
        raise ValueError(
            "--format=onnx requires two more packages. Install them with: "
            "pip install jax2onnx onnxruntime"
        )


def check_size(weights: Any) -> None:
    """Raises a ValueError if the weights do not fit in one file."""
    if sum(leaf.nbytes for leaf in jax.tree.leaves(weights)) >= _MAX_BYTES:
        raise ValueError(f"The model exceeds the 2 GB limit of an ONNX file. {_OTHER_FORMATS}")


def write(path: Path, run: LoadedRun, variables: Mapping[str, Any]) -> None:
    """Writes one model as a single ONNX file.

    The graph takes float32 pixels `[batch, H, W, C]` as `LoadedRun.predict` does, and normalises them.

    Raises:
      ValueError: The extra is missing, the model is too large, or it cannot be converted correctly.
    """
    check_installed()
    frozen = run.model.frozen if isinstance(run.model, FineTuned) else ()
    check_size((variables, frozen))
    info, model = run.dataset, _in_float32(run.model)
    model_state = {name: tree for name, tree in variables.items() if name != "params"}

    def forward(pixels: Any) -> tuple[jax.Array, jax.Array]:
        images = augment.normalize(pixels, info.mean, info.std, info.scale)
        _, logits = models.apply_eval(model, variables["params"], model_state, images)
        return logits, jax.nn.softmax(logits)

    pixels = np.random.default_rng(0).uniform(0, info.scale, (3, *info.image_shape))
    pixels = pixels.astype(np.float32)
    with jax.enable_x64(False), models.plain_layers():
        # Without jit, which would compile the weights into the program as constants.
        with jax.default_matmul_precision("highest"):
            expected, _ = forward(pixels)
        proto = convert(forward, {INPUT: pixels}, OUTPUTS, run.config.model)
    for key, value in metadata(run).items():
        proto.metadata_props.add(key=key, value=value)
    path.write_bytes(proto.SerializeToString())
    verify(path, {INPUT: pixels}, {OUTPUTS[0]: np.asarray(expected)})


def metadata(run: LoadedRun) -> dict[str, str]:
    """The custom metadata of the file. `classes` and `preprocessing` are JSON."""
    height, width, channels = run.dataset.image_shape
    return {
        "classes": json.dumps(list(run.dataset.class_names)),
        "preprocessing": json.dumps(run.preprocessing._asdict()),
        "input": (
            f"float32 [batch, {height}, {width}, {channels}] from 0 to {run.dataset.scale:g}. Resize "
            "and crop images as 'preprocessing' describes; its steps from 'scale' on are in the graph."
        ),
        "ccl_jax": ccl_jax.__version__,
    }


def example(run: LoadedRun, path: Path) -> str:
    """A script that classifies image files with only onnxruntime, NumPy and Pillow."""
    scale = run.dataset.scale
    rescale = "" if scale == 255 else f" * {scale:g} / 255"
    return f"""\
import json
import sys

import onnxruntime
{run.preprocessing.pillow_code()}

session = onnxruntime.InferenceSession({str(path.absolute())!r})
classes = json.loads(session.get_modelmeta().custom_metadata_map["classes"])
for file in sys.argv[1:]:
    pixels = prepare(Image.open(file)).astype("float32"){rescale}
    probabilities = session.run(["{OUTPUTS[1]}"], {{"{INPUT}": pixels[None]}})[0][0]
    print(file, classes[probabilities.argmax()], f"{{probabilities.max():.4f}}", sep="\\t")"""


def _in_float32(model: Model) -> Model:
    """The same model computing in float32, because few ONNX runtimes have bfloat16 kernels."""
    if isinstance(model, FineTuned):
        return dataclasses.replace(model, module=_module_in_float32(model.module))
    return _module_in_float32(model)


def _module_in_float32(module: nn.Module) -> nn.Module:
    return module.clone(dtype=jnp.float32) if hasattr(module, "dtype") else module


def convert(
    forward: Forward, inputs: Mapping[str, np.ndarray], outputs: Sequence[str], name: str
) -> Any:
    """The `onnx.ModelProto` of a function of arrays like `inputs`, with a dynamic batch size."""
    import jax2onnx

    # While jax2onnx traces, it replaces functions of JAX and Flax with versions that reject some valid
    # calls. A program that is traced beforehand avoids them. Tracing a single example and vmapping it
    # also supports models that need a concrete batch size, for example for len(x).
    program = jax.make_jaxpr(rewrite(forward, _simplify))(*(x[:1] for x in inputs.values()))

    def of_one_example(*example: jax.Array) -> list[jax.Array]:
        results = core.jaxpr_as_fun(program)(*(jax.lax.expand_dims(x, [0]) for x in example))
        return [jax.lax.squeeze(result, [0]) for result in results]

    try:
        with _errors_only("jax2onnx"), _errors_only("onnx_ir"):
            return jax2onnx.to_onnx(
                jax.vmap(of_one_example),
                [jax.ShapeDtypeStruct(("batch", *x.shape[1:]), x.dtype) for x in inputs.values()],
                model_name=name,
                opset=_OPSET,
                input_names=list(inputs),
                output_names=list(outputs),
            )
    except Exception as error:  # The converter has no error type of its own.
        reason = str(error).partition("\n")[0]
        raise ValueError(
            f"jax2onnx cannot convert model {name} ({type(error).__name__}: {reason}). "
            f"{_OTHER_FORMATS}"
        ) from error


def _simplify(operation: core.JaxprEqn, arguments: list[Any]) -> list[Any] | None:
    """A rule for `rewrite` that expands the operations on which jax2onnx fails."""
    name, params = operation.primitive.name, operation.params
    if name in ("custom_jvp_call", "custom_vjp_call"):
        # With JAX 0.12, jax2onnx cannot convert the `jax.jit` inside of them, as in ReLU.
        body = core.jaxpr_as_fun(params["call_jaxpr"])
    elif name == "reduce_window_max" and not _is_dilated(params):
        # It would become a MaxPool over all four axes, which onnxruntime rejects.
        body = functools.partial(_max_pool, params)
    else:
        return None
    return rewrite(body, _simplify)(*arguments)


def _is_dilated(params: Mapping[str, Any]) -> bool:
    return max(*params["base_dilation"], *params["window_dilation"]) > 1


def _max_pool(params: Mapping[str, Any], x: jax.Array) -> list[jax.Array]:
    """Max pooling as elementwise maxima of shifted copies, one axis after another."""
    axes = zip(
        params["window_dimensions"], params["window_strides"], params["padding"], strict=True
    )
    for axis, (window, stride, (before, after)) in enumerate(axes):
        if window == stride == 1:
            continue
        starts = np.arange(-before, x.shape[axis] + after - window + 1, stride, dtype=np.int32)
        # Clipping repeats the border instead of padding it, which leaves the maximum unchanged.
        indices = [np.clip(starts + offset, 0, x.shape[axis] - 1) for offset in range(window)]
        x = functools.reduce(jnp.maximum, [jnp.take(x, i, axis, mode="clip") for i in indices])
    return [x]


def verify(
    path: Path, inputs: Mapping[str, np.ndarray], expected: Mapping[str, np.ndarray]
) -> None:
    """Raises a ValueError unless onnxruntime computes the expected outputs at two batch sizes."""
    import onnxruntime

    onnxruntime.disable_telemetry_events()
    try:
        session = onnxruntime.InferenceSession(path, providers=["CPUExecutionProvider"])
        parts = [{name: x[rows] for name, x in inputs.items()} for rows in np.s_[:1, 1:]]
        batches = [session.run(list(expected), part) for part in parts]
    except Exception as error:  # The errors of onnxruntime have no common base class.
        reason = str(error).partition("\n")[0]
        raise ValueError(
            f"onnxruntime cannot run the converted model ({reason}). {_OTHER_FORMATS}"
        ) from error
    for (name, wanted), *found in zip(expected.items(), *batches, strict=True):
        if not np.isfinite(wanted).all():
            raise ValueError("The model's outputs are not finite. Select an earlier --checkpoint.")
        difference = np.abs(np.concatenate(found, dtype=float) - wanted).max()
        if not difference <= _TOLERANCE * max(1, np.abs(wanted).max()):
            raise ValueError(
                f"The {name} of the converted model differ from the run's by {difference:.2g}, so it "
                f"was not written. {_OTHER_FORMATS}"
            )


@contextlib.contextmanager
def _errors_only(name: str) -> Iterator[None]:
    """Silences a logger's warnings; those of the converter concern its own internals."""
    logger = logging.getLogger(name)
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)
