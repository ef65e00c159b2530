"""The features that the benchmark times."""

from collections.abc import Callable
from typing import NamedTuple

from experiments.benchmark.features import calls
from experiments.benchmark.features.inputs import Case


class Feature(NamedTuple):
    """How to use a feature.

    Attributes:
      command: The command's name and flags. The fields in braces are attributes of a `Case`. A command
        with the field `{site}` runs at all sites at the same time.
      size: The usual size, or 0 if the feature has none.
      unit: What the size counts.
      function: Does the command's work in Python.
      peer: Does comparable work with another library.
      after: The feature whose output this one reads.
      packages: The optional packages that it needs.
    """

    command: str | None
    size: int = 0
    unit: str = ""
    function: Callable[[Case], object] | None = None
    peer: Callable[[Case], object] | None = None
    after: str | None = None
    packages: tuple[str, ...] = ()


def _training(command: str, size: int, unit: str) -> Feature:
    return Feature(command + " --workdir={case.output}", size, unit, calls.train)


def _reading(after: str, command: str, function: Callable[[Case], object] | None = None) -> Feature:
    source = _TRAINING[after]
    return Feature(command, source.size, source.unit, function, None, after, source.packages)


_DIGITS = "digits --algorithm=qg-dsgdm-n"
_SLOW_AGENTS = "digits --preset=recommended --agents=4 --epochs=2 --seconds_per_step=0.1,0.1,0.1,1"
_SLOW_AGENTS += " --site_batch_size=auto"
_IMAGES = "train --dataset=folder --data_dir={case.images} --agents=4 --partition=iid --epochs=2"
_TABLE = "--task=tabular --data_dir={case.table} --label_column=disease --site_column=site"
_HEART = "--task=heart --data_dir={case.heart} --preset=recommended --epochs={case.size}"
_TEXT = "train --task=text --data_dir={case.texts} --text_column=text --label_column=topic"
_TEXT += " --model=hub:sentence-transformers/all-MiniLM-L6-v2 --agents=2 --max_length=16 --epochs=1"
_PRETRAINED = "--model=hub:timm/resnet18.a1_in1k --train=head --image_size=32"
_SHAKESPEARE = "shakespeare --data_dir={case.play} --agents=3 --algorithm=qg-dsgdm-n --epochs=1"
_STUDY = "--study={case.plan} --results="

_TRAINING = {
    "images": _training(_IMAGES + " --model=digits-cnn --image_size=16", 300, "images"),
    "ccl": _training(
        _DIGITS + " --lambda_m=0.1 --lambda_d=0.1 --agents={case.size} --epochs=10", 8, "agents"
    ),
    "privacy": _training(_DIGITS + " --dp_epsilon=3 --epochs={case.size}", 3, "epochs"),
    "compression": _training(_DIGITS + " --compression=int8 --epochs={case.size}", 3, "epochs"),
    "faults": _training(_DIGITS + " --drop=0.1 --offline=0.1:5 --epochs={case.size}", 3, "epochs"),
    "slow_agents": _training(_SLOW_AGENTS + " --budget_seconds={case.size}", 5, "modelled seconds"),
    "fine_tuning": _training(f"{_IMAGES} {_PRETRAINED}", 100, "images"),
    "heart": _training("heart " + _HEART, 40, "epochs"),
    "personal": _training(f"train {_TABLE} --personalize --epochs=2", 300, "rows"),
    "tables": _training("train " + _TABLE, 1000, "rows")._replace(peer=calls.boosting),
    "text": _training(_TEXT, 50, "texts")._replace(packages=("torch", "transformers", "peft")),
    "shakespeare": _training(_SHAKESPEARE + " --steps_per_epoch={case.size}", 3, "steps"),
    "study": Feature(f"study {_STUDY}{{case.output}}", 1, "seeds"),
}

FEATURES = {
    "help": Feature("train --help"),
    "methods": Feature("methods"),
    "presets": Feature("presets"),
    "graphs": Feature(
        "topologies --agents={case.size} --topology=ring --out={case.output}.png",
        16,
        "agents",
        calls.graph,
        calls.networkx_graph,
    ),
    "manifest": Feature("manifest --data_dir={case.images}", 2000, "images"),
    "library_step": Feature(None, 200, "steps", calls.library_loop, calls.perceptron),
    **_TRAINING,
    "predict_images": _reading(
        "images", "predict --run={case.run} --images={case.images}", calls.predict_images
    ),
    "predict_table": _reading(
        "tables",
        "predict --run={case.run} --inputs={case.table} --output={case.output}.csv",
        calls.predict_table,
    ),
    "export": _reading("ccl", "export --run={case.run} --format=npz --output={case.output}"),
    "export_onnx": _reading(
        "tables", "export --run={case.run} --format=onnx --output={case.output}"
    )._replace(packages=("jax2onnx", "onnxruntime")),
    "compare": _reading("heart", "compare {case.run} {case.run}/../function"),
    "report": _reading("study", f"report {_STUDY}{{case.run}}"),
    "site_report": Feature(f"site_report {_TABLE} --workdir={{case.output}}", 200, "rows"),
    "simulated_sites": Feature(
        "site --task=heart --simulate={case.heart} --preset=recommended --epochs={case.size} "
        "--workdir={case.output}",
        10,
        "epochs",
    ),
    "real_sites": Feature(
        f"site --sites={{case.sites}} --name={{site}} {_HEART} --workdir={{case.output}}/{{site}} "
        "--trust_peers --ledger={case.folder}/ledger.jsonl",
        4,
        "epochs",
        calls.train_at_sites,
    ),
}
