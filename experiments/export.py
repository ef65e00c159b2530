"""Exports the parameters of a trained run, with a JSON file that describes them.

    python -m experiments.export --run=DIR --format=npz

Formats:

    npz, safetensors   an array per parameter, named params/LAYER/...
    orbax              a directory, for JAX programs
    pytorch            safetensors for load_state_dict of the paper's PyTorch models
    torch              a state dictionary for the PyTorch model of --model=FILE.py:NAME
    pretrained         a directory for transformers or timm, and for --model=hub:DIR
    onnx               the whole model with its normalisation, for onnxruntime; requires jax2onnx

The model of a task supports the first three formats and onnx, which includes its preprocessing.
The task "text" supports pretrained instead of onnx; with LoRA, that is an adapter for peft.

By default the consensus model is exported, which is the mean of all agents' models. --agent=K exports
the model of agent K, --agent=personal:K its personal model, and --agent=all stacks all agents' models.
The command prints Python code that loads the export and predicts with it. A real site has the consensus
model only at the end of its run; before that, the default is the site's own model, which is exported as
site-K.

For a fine-tuned image model, pretrained and onnx contain all parameters, including LoRA updates. The
other formats contain only the trained parameters, so loading them requires the pretrained checkpoint.
"""

import functools
import json
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
import safetensors.numpy
from flax import traverse_util

import ccl_jax
from ccl_jax import privacy, trees
from ccl_jax._core.names import look_up
from ccl_jax.data import images
from ccl_jax.models import hub, model_files, to_torch
from ccl_jax.models.finetuning import FineTuned
from ccl_jax.runs.adapters.images.model import torch_model_of
from ccl_jax.runs.checkpoints import save_tree
from ccl_jax.runs.config import Config
from ccl_jax.runs.fine_tuning import backbones
from ccl_jax.runs.loaded_run import LoadedRun
from ccl_jax.runs.storage.directory import RunDirectory, plain
from ccl_jax.training.library.personalization import NOT_PRIVATE
from experiments import extensions, trained
from experiments._support import commands, onnx_export, site_models, task_models

Arrays = dict[str, np.ndarray]

_unflatten = functools.partial(traverse_util.unflatten_dict, sep="/")


class Format(NamedTuple):
    """A way to write parameters.

    Attributes:
      ending: Of the file's name.
      write: `write(path, arrays, run)`, arrays by name.
      load: Python that reads it back, with the path in place of {}.
      load_first: The same for the first of stacked models, where `load` takes one only.
    """

    ending: str
    write: Callable[[Path, Arrays, LoadedRun], None]
    load: str
    load_first: str = ""


def export(
    run: LoadedRun, form: str, agent: int | str | None = None, path: Path | None = None
) -> Path:
    """Writes parameters, and a JSON file beside them, whose name ends in .json; returns their path.

    The model is that of an agent, of None the consensus model, of "all" every agent's. By default they
    are in the folder `export` of the run directory. What is there and is no export is a ValueError; an
    export stays where the new one cannot be written.
    """
    format_, everybody = check(form), agent == trained.ALL
    _check_model(run, form, everybody)
    whose = _file_stem(run, agent)
    variables = run.agents if everybody else run.variables(agent)
    if form == "pytorch":
        arrays = to_torch(
            run.config.model,
            variables["params"],
            norm=run.config.norm or "evonorm",
            leading=int(everybody),
            batch_stats=variables.get("batch_stats", {}),
        )
    elif form == "torch":
        arrays = {name: x for group in variables.values() for name, x in group.items()}
    else:
        arrays = task_models.by_name(trees.to_plain(variables), "")
    # In the order of rows: safetensors writes the memory as it lies.
    arrays = {name: np.array(x, order="C") for name, x in jax.device_get(arrays).items()}
    path = path or run.directory / "export" / f"{whose}{format_.ending}"
    beside = path.with_name(f"{path.name}.json")
    if beside.exists() and not path.exists():
        raise ValueError(f"{beside} exists and would be overwritten. Choose another --output.")
    about = json.dumps(plain(describe(run, form, whose, arrays)), indent=2) + "\n"
    path.parent.mkdir(parents=True, exist_ok=True)
    with commands.whole(path) as partial:
        if run.config.task is not None and form == "onnx":
            _onnx_tasks().write(partial, run, variables)
        elif run.config.task is not None and form == "pretrained":
            _adapters().write(partial, run.model, _unflatten(arrays)["params"], _keeps_details(run))
        else:
            format_.write(partial, arrays, run)
        files = lambda place: {file.name for file in place.iterdir()} if place.is_dir() else set()
        if others := files(path) - files(partial):
            raise ValueError(
                f"{path} contains {min(others)}, which is not part of an export. Choose another "
                "--output."
            )
    with commands.new_text(beside) as file:
        file.write(about)
    return path


def _onnx_tasks() -> Any:
    onnx_export.check_installed()
    from experiments._support import onnx_tasks

    return onnx_tasks


def _adapters() -> Any:
    from ccl_jax.tasks.text import adapters  # It imports PyTorch.

    return adapters


def _file_stem(run: LoadedRun, agent: int | str | None) -> str:
    if isinstance(agent, str) and agent == trained.ALL:
        name = "agents" if run.site is None else f"site-{run.site}-agents"
        return f"personal-{name}" if run.is_personal else name
    name = run.model_name(None if agent is None else int(agent))
    return name.replace(" model of ", " ").removesuffix(" model").replace(" ", "-")


def check(form: str) -> Format:
    """The format of this name; ValueError where there is none."""
    return look_up("format", form, FORMATS)


def _check_model(run: LoadedRun, form: str, everybody: bool) -> None:
    """Raises ValueError for a model that has no such format."""
    is_text = run.config.task is not None and run.text is not None
    if is_text and form in ("onnx", "pytorch", "torch"):
        raise ValueError(
            f"The task text does not support --format={form}. Use --format=pretrained."
        )
    if run.config.task is not None and not is_text and form not in task_models.FORMATS:
        raise ValueError(
            f"--format={form} supports only models of images. For a task, pass one of "
            f"{', '.join(task_models.FORMATS)}."
        )
    if form in ("onnx", "torch") and everybody:
        raise ValueError(
            f"--format={form} exports one model. Omit --agent, or pass --agent=NUMBER."
        )
    is_torch = run.config.task is None and torch_model_of(run.model) is not None
    if is_torch and form in ("onnx", "pytorch", "pretrained"):
        raise ValueError(
            f"--format={form} does not support your own PyTorch model. Use --format=torch."
        )
    if form == "torch" and not is_torch:
        raise ValueError(
            "--format=torch supports only a PyTorch model from --model=FILE.py:NAME. Use "
            "--format=pytorch for the paper's models, or --format=safetensors."
        )
    fine_tuned = is_text or isinstance(run.model, FineTuned)
    own_norm = run.config.model != "lenet5" or run.config.norm in (None, "none")
    for name, fits, text in (
        ("pretrained", fine_tuned and not everybody, "a single fine-tuned model"),
        (
            "pytorch",
            own_norm and not fine_tuned and not model_files.is_file(run.config.model),
            "the paper's models (LeNet-5 only without --norm)",
        ),
    ):
        if form == name and not fits:
            single = " without --agent=all" if everybody else ""
            pretrained = f", or --format=pretrained{single}" if fine_tuned else ""
            raise ValueError(
                f"--format={form} supports only {text}. Use --format=safetensors or "
                f"--format=npz{pretrained}."
            )


def describe(run: LoadedRun, form: str, whose: str, arrays: Arrays) -> dict[str, Any]:
    """What the JSON file says."""
    is_task = run.config.task is not None
    about = task_models.describe(run, arrays) if is_task else _of_images(run, form, arrays)
    if is_task and run.text is not None:
        about |= {"model": _model_name(run), "train": run.config.train, "classes": run.text.classes}
    return about | {
        "whose": whose,
        "format": form,
        # An export is meant to be shared, and a path can name people or patients.
        "run": run.directory.resolve().name,
        "privacy": _privacy(run),
        "step": run.step,
        "metrics": {} if _keeps_details(run) else run.row,
        "label": run.config.label,
        "agents": run.config.agents,
        "ccl_jax": ccl_jax.__version__,
    }


def _of_images(run: LoadedRun, form: str, arrays: Arrays) -> dict[str, Any]:
    info = run.dataset
    layout = {
        "image_shape": info.image_shape,
        "images": "[n, C, H, W]" if form in ("pytorch", "torch") else "[n, H, W, C]",
        "normalisation": {
            "formula": "(pixel / scale - mean) / std",
            "scale": info.scale,
            "mean": info.mean,
            "std": info.std,
        },
        "arrays": {name: [str(x.dtype), *x.shape] for name, x in arrays.items()},
    }
    return {
        "model": _model_name(run),
        "norm": run.config.norm,  # None for the model's own
        "train": run.config.train,
        "classes": info.class_names,
        **({} if form in ("pretrained", "onnx") else layout),  # These describe themselves.
        "decoding": images.DECODING,
        "preprocessing": run.preprocessing._asdict(),
        "dataset": info.name,
    }


def _privacy(run: LoadedRun) -> dict[str, Any]:
    """Returns the guarantee of the exported model, or the reason why it has none."""
    config = run.config
    if config.dp_epsilon is None:
        return {
            "private": False,
            "statement": "The model was trained without differential privacy.",
        }
    if run.is_personal:
        return {"private": False, "statement": NOT_PRIVATE}
    guarantee = run.privacy or _unrecorded_guarantee(run, config.dp_epsilon)
    if guarantee is None:
        return {"private": False, "statement": "The run's privacy.json is missing."}
    if not guarantee.private:
        return {"private": False, "statement": guarantee.statement}
    return guarantee._asdict()


def _unrecorded_guarantee(run: LoadedRun, budget: float) -> privacy.Guarantee | None:
    """Runs before format 4 have no privacy.json, but their settings contain the unit and delta."""
    config = run.config
    if config.dp_delta is None or config.dp_unit is None:
        return None
    has_record = (run.directory / "config.json").exists()
    is_secret = bool(config.dp_secret) or (
        has_record and "privacy" in RunDirectory(run.directory).made_with()
    )
    stated = privacy.unrecorded_guarantee(is_secret, budget, config.dp_delta, config.dp_unit)
    return privacy.after(None, stated) if config.init_from else stated


def _keeps_details(run: LoadedRun) -> bool:
    """Whether scores, losses and paths must stay local, as at a real site and in a private run."""
    return run.site is not None or run.config.dp_epsilon is not None


def _model_name(run: LoadedRun) -> str:
    if _keeps_details(run) and model_files.is_file(run.config.model):
        return Path(run.config.model).name
    source, _, place = run.config.model.partition(":")
    if _keeps_details(run) and Path(place).is_absolute():
        return f"{source}:{Path(place).name}"
    return run.config.model


def _write_npz(path: Path, arrays: Arrays, _: LoadedRun) -> None:
    with path.open("wb") as file:  # Given a path, NumPy would add an ending.
        np.savez(file, **arrays)


def _write_pretrained(path: Path, arrays: Arrays, run: LoadedRun) -> None:
    """In the form of the package that the pretrained network is from."""
    network, preprocessing = run.model, run.preprocessing
    params = _unflatten(arrays)["params"]
    hub.save(
        path,
        network.module,
        jax.device_get(network.whole(params)),
        mean=preprocessing.mean,
        std=preprocessing.std,
        class_names=run.dataset.class_names,
        image_size=preprocessing.input_size[0],
        library=_library(run),
        preprocessing=preprocessing,
    )
    # The libraries' settings cannot express every step, for example the rounding of the crop offset.
    (path / "prepare.py").write_text(preprocessing.pillow_code(for_model_input=True))


def _library(run: LoadedRun) -> str:
    return backbones.library(run.config, run.dataset.num_classes)


def _write_torch(path: Path, arrays: Arrays, run: LoadedRun) -> None:
    import torch

    model = torch_model_of(run.model)
    assert model is not None
    torch.save(model.state_dict(arrays), path)


def _write_onnx(path: Path, arrays: Arrays, run: LoadedRun) -> None:
    onnx_export.write(path, run, _unflatten(arrays))


_write_safetensors = lambda path, arrays, _: path.write_bytes(safetensors.numpy.save(arrays))
_write_orbax = lambda path, arrays, _: save_tree(path, _unflatten(arrays))

_UNFLATTEN = "variables = flax.traverse_util.unflatten_dict({}, sep='/')"

_LOAD_PREPARE = "prepare = runpy.run_path(folder + '/prepare.py')['prepare']"

# By library: Python that loads a `pretrained` export, and Python that classifies PIL `images` with it.
_PRETRAINED_USAGE = {
    "transformers": (
        "import runpy, transformers; folder = {!r}; "
        "model = transformers.AutoModelForImageClassification.from_pretrained(folder); "
        "process = transformers.AutoImageProcessor.from_pretrained(folder); " + _LOAD_PREPARE,
        "inputs = process([*map(prepare, images)], do_resize=False, do_convert_rgb=False, "
        "input_data_format='channels_first', return_tensors='pt'); logits = model(**inputs).logits",
    ),
    "timm": (
        "import runpy, timm, torch; folder = {!r}; "
        "model = timm.create_model('local-dir:' + folder, pretrained=True).eval(); "
        "settings = timm.data.resolve_model_data_config(model, dict(crop_pct=1.0)); "
        "process = timm.data.create_transform(**settings); " + _LOAD_PREPARE,
        "logits = model(torch.stack([process(torch.tensor(prepare(image)) / 255) for image in images]))",
    ),
}

FORMATS: Mapping[str, Format] = {
    "safetensors": Format(
        ".safetensors",
        _write_safetensors,
        "import flax, safetensors.numpy; " + _UNFLATTEN.format("safetensors.numpy.load_file({!r})"),
    ),
    "npz": Format(
        ".npz",
        _write_npz,
        "import flax, numpy; " + _UNFLATTEN.format("dict(numpy.load({!r}))"),
    ),
    "orbax": Format(
        ".orbax",
        _write_orbax,
        "import orbax.checkpoint as ocp; variables = ocp.StandardCheckpointer().restore({!r})",
    ),
    "pytorch": Format(
        ".pytorch.safetensors",
        _write_safetensors,
        "import safetensors.torch; model.load_state_dict(safetensors.torch.load_file({!r}))",
        "import safetensors.torch; agents = safetensors.torch.load_file({!r}); "
        "model.load_state_dict({{name: x[0] for name, x in agents.items()}})",
    ),
    "torch": Format(".pt", _write_torch, "import torch; model.load_state_dict(torch.load({!r}))"),
    "pretrained": Format(".pretrained", _write_pretrained, _PRETRAINED_USAGE["transformers"][0]),
    "onnx": Format(
        ".onnx", _write_onnx, "import onnxruntime; session = onnxruntime.InferenceSession({!r})"
    ),
}


def how_to_predict(run: LoadedRun) -> str:
    """Python that computes logits of `pixels` with the `variables` of one exported model."""
    info = run.dataset
    files = [f"extensions.load({str(Path(file).absolute())!r}); " for file in extensions.LOADED]
    first = "from experiments import extensions; " + "".join(files) if files else ""
    # Seven digits are all that float32 has.
    mean, std = (tuple(float(f"{x:.7g}") for x in values) for values in (info.mean, info.std))
    own, usual = vars(run.config), vars(Config())
    names = [name for name in ("model", "norm", "train", "image_size") if own[name] != usual[name]]
    if model_files.is_file(run.config.model):  # Its frozen weights may depend on the seed.
        own, names = own | {"model": str(Path(run.config.model).absolute())}, [*names, "seed"]
    given = ", ".join(f"{name}={own[name]!r}" for name in names)
    return (
        f"{first}import ccl_jax; from ccl_jax.data import augment; "
        "from ccl_jax.runs.adapters.images import make_model; "
        f"model = make_model(ccl_jax.Config({given}), {info.num_classes}); "
        f"logits = model.apply(variables, augment.normalize(pixels, {mean}, {std}, {info.scale}))[1]"
    )


def main(argv: Sequence[str] | None = None) -> int:
    """Writes what the command line asks for; returns the exit code."""
    values = trained.define(
        f"{trained.CONSENSUS}, a number, {trained.ALL} (stacked), {site_models.HELP}"
    )
    names = ", ".join(FORMATS)
    output = "path of the export; default: a file in export/ in the run directory"
    values.define_texts(format=f"format of the export: one of {names}", output=output)

    def body() -> None:
        form = values.format
        if form is None:
            raise ValueError(f"--format is required. Choose one of {names}.")
        format_ = check(form)
        if form == "onnx":
            onnx_export.check_installed()
        selection = site_models.select(values, allow_all=True)
        run, everybody = selection.run, selection.is_all
        agent = trained.ALL if everybody else selection.agent
        path = export(run, form, agent, values.output and Path(values.output))
        if agent is None and not run.has_consensus:
            print(
                "note: This checkpoint has no consensus model, so the site's own model is exported.",
                file=sys.stderr,
            )
        if run.config.dp_epsilon:
            print(f"note: {_privacy(run)['statement']}", file=sys.stderr)
        print(f"written: {path}")
        print(f"described in: {path}.json")
        if form == "onnx" and run.config.task is not None:
            print(
                f"To predict, put your own rows into this code:\n{_onnx_tasks().example(run, path)}"
            )
            return
        if form == "pretrained" and run.config.task is not None:
            print(_adapters().usage(path, run.model))
            return
        if form == "onnx":
            print(
                "predict: save the following as classify.py and run `python classify.py IMAGE ...`"
            )
            print(onnx_export.example(run, path))
            return
        load = (everybody and format_.load_first) or format_.load
        if form == "pretrained":
            load, predict = _PRETRAINED_USAGE[_library(run)]
        # Whole lines, to be copied.
        print(f"load it:\n{load.format(str(path.absolute()))}")
        if form == "pretrained":
            print("To predict from a list of PIL images:")
            print(predict)
        elif run.config.task is not None:
            if not everybody:
                print(task_models.how_to_predict(run, path))
        elif form not in ("pytorch", "torch") and not everybody:
            shape = ", ".join(map(str, run.dataset.image_shape))
            print(f"To predict from pixels [n, {shape}] with values 0 to {run.dataset.scale:g}:")
            print(how_to_predict(run))

    return commands.run(body, values, argv, __doc__)


if __name__ == "__main__":
    sys.exit(main())
