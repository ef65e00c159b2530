"""The settings of a run: one frozen Config, from which flags, help text and config.json are made.

It is put together from the settings of its parts (`_core.settings`). Values that fit one dataset only
(its model, its learning rate) are given by the main of that dataset, as a Config of its own. Everything
that can be checked without data is checked here, so that a wrong value is reported before anything is
read or written.
"""

import dataclasses
import functools
import numbers
import os
from collections.abc import Collection
from pathlib import Path
from typing import Any

from ccl_jax import privacy, tasks
from ccl_jax._core import messages, ranges, settings
from ccl_jax._core.names import nearest
from ccl_jax._core.settings import AUTO, OUTPUT, in_group, listed
from ccl_jax.data import fetch, splits
from ccl_jax.data.settings import DataSettings
from ccl_jax.devices.settings import DeviceSettings
from ccl_jax.network.faults import Faults, parse_pair
from ccl_jax.network.settings import NetworkSettings
from ccl_jax.network.setup import TalkSettings
from ccl_jax.runs import trackers
from ccl_jax.runs.storage import formats
from ccl_jax.training import schedules
from ccl_jax.training.metrics import ACCURACY, LOSS, Metric
from ccl_jax.training.objective import LossSettings
from ccl_jax.training.settings import TrainingSettings

setting = in_group(OUTPUT)


# Dataclasses have the fields of the last base first, as `--helpfull` shows them.
@dataclasses.dataclass(frozen=True)
class Config(
    privacy.PrivacySettings,
    DeviceSettings,
    LossSettings,
    TrainingSettings,
    TalkSettings,
    NetworkSettings,
    DataSettings,
):
    """All settings of one run, as an immutable value.

    Every field is also a command-line flag; `python -m experiments.digits --helpfull` describes all of
    them. Pass them as keyword arguments. The defaults are the paper's 16 agents on a ring and 200
    epochs, on scikit-learn's digits and without CCL. Fields hold only names and numbers, so that they
    can be stored; pass arrays, modules, optimizers and graphs to `train`.

    Attributes:
      dataset: The name of a dataset, such as "cifar10", or "folder" for your images in `data_dir`.
      task: The name of a task from `tasks.register`, which replaces `dataset` and `model`.
      partition: How the training data are divided among the agents, such as "dirichlet" or "iid".
      alpha: The concentration of the Dirichlet partition. Smaller values are more heterogeneous.
      agents: The number of agents.
      topology: The name of the communication graph.
      algorithm: The name of the decentralized algorithm.
      seconds_per_step: The modelled time of a step's computation; see `Speeds`, also for
        `bandwidth_mbps` and `latency_ms`.
      lambda_m: The weight of CCL's model-variant loss.
      lambda_d: The weight of CCL's data-variant loss.
      logit_adjustment: The strength τ of logit adjustment for skewed labels; 0 disables it.
      model: A registered model, "hub:NAME" for a pretrained one, or "FILE.py:NAME" for your own.
      lr: The peak learning rate. If it is omitted, a pretrained model gets a rate that suits `train`.
      schedule: The name of the learning-rate schedule.
      batch_size: The number of samples per step of the largest agent.
      epochs: The number of epochs.
      personalize: Whether each agent also gets a model that is adapted to its own data.
      seed: The seed of all random choices.
      secure_sums: Whether real sites mask their gradients, so that the others learn only the total.
      dp_epsilon: The privacy budget of each training image or patient; None for no differential privacy.
      workdir: The run directory. The default is a new one under `runs/`.
      resume: Whether to continue the run in `workdir`.

    Raises:
      TypeError: If a setting does not exist. The message suggests a similar name.
      ValueError: If a value has the wrong type or is out of range.

    Example:
      >>> baseline = ccl_jax.Config(agents=8, alpha=0.01, epochs=20)
      >>> with_ccl = baseline.replace(lambda_m=0.1, lambda_d=0.1)
      >>> baseline.label, with_ccl.label
      ('qg-dsgdm-n', 'CCL + qg-dsgdm-n')
    """

    workdir: str | None = setting(None, "run directory; default: a new one under runs/")
    eval_every: int | str = setting(
        AUTO,
        "epochs between evaluations; auto: at most a tenth of the time in long runs. Runs of 50 "
        "epochs or more also evaluate each of the last five",
        ranges.Range(
            f"{AUTO} or a whole number, at least 1",
            lambda x: x == AUTO or (isinstance(x, int) and x >= 1),
        ),
        may_differ=False,
    )
    eval_all_agents: bool = setting(
        False,
        "test every agent's model on all test examples of a task; by default, the local_* values "
        "use a sample of the agents if there are more than 32 and testing all would take longer than "
        "an epoch",
        may_differ=False,
        keyword_only=True,
    )
    measure_heterogeneity: bool = setting(
        False, "record CCL's two losses even at weight 0", may_differ=False
    )
    progress: bool = setting(True, "show progress on stderr")
    quiet: bool = setting(False, "print only warnings, errors and the result")
    figures: bool = setting(True, "draw figures")
    method_name: str | None = setting(
        None, "name of the method in tables and figures; default: the value of --algorithm"
    )
    tensorboard: bool = setting(
        False, "also write metrics for TensorBoard (pip install tensorboardX)"
    )
    track: tuple[str, ...] = setting(
        (),
        f"experiment tracker: {listed(trackers.REGISTRY)}; repeatable. Requires the tracker's "
        "package, for example pip install wandb",
    )
    track_project: str | None = setting(
        None,
        "project name for --track (the experiment in MLflow); default: $WANDB_PROJECT, "
        "$MLFLOW_EXPERIMENT_NAME or ccl_jax",
    )
    track_group: str | None = setting(
        None, "group of the run for --track; default: the name of the method"
    )
    resume: bool = setting(
        False, "resume the run in --workdir; a finished run continues if --epochs is larger"
    )
    checkpoint_every: int = setting(
        0, "epochs between checkpoints; 0: only at the end", ranges.at_least(0)
    )
    checkpoint_minutes: float = setting(
        5.0, "minutes between checkpoints; 0: none", ranges.NOT_NEGATIVE
    )
    keep: int = setting(
        2, "number of recent checkpoints to keep, besides the best", ranges.at_least(1)
    )
    on_divergence: str = setting(
        "stop",
        "action on non-finite values: stop, skip (the step), or rollback (to the last "
        "checkpoint, with a tenth of the learning rate, up to 3 times)",
        ranges.one_of(("stop", "skip", "rollback")),
    )
    baseline: bool = setting(
        False,
        "also train the same settings without CCL, other feature losses and logit adjustment, in "
        "WORKDIR/baseline, and compare the two",
    )

    def __post_init__(self) -> None:
        self._check_no_objects()
        for field in dataclasses.fields(self):
            value = settings.read(type(self), field.name, getattr(self, field.name))
            if isinstance(value, str):
                value = settings.local_path(value, field.name)
            elif isinstance(value, tuple):
                value = tuple(map(settings.local_path, value))
            object.__setattr__(self, field.name, value)
        if self.mirror is not None:
            fetch.check_mirror(self.mirror)
        if isinstance(self.gossip_rate, str):
            schedules.gossip_rate(self.gossip_rate, epoch_steps=1)
        settings.check(self)
        self.feature_losses()
        self.faults()
        self._check_task()
        self._check_budget()
        privacy.check_settings(self)
        epochs, size = self.epochs, self.batch_size
        most = f"at most {epochs}, the number of epochs"
        merges = self.merge_at is None or 1 <= self.merge_at <= epochs
        for name, good, allowed in (
            ("warmup_epochs", self.warmup_epochs <= epochs, most),
            ("lambda_warmup_epochs", self.lambda_warmup_epochs <= epochs, most),
            ("merge_at", merges, f"1 to {epochs}, the number of epochs"),
            ("batch_devices", size % self.batch_devices == 0, f"a divisor of batch_size {size}"),
        ):
            if not good:
                raise ValueError(f"{name} is {getattr(self, name)}; it must be {allowed}")
        if self.sam_adaptive and not self.sam_rho:
            raise ValueError("--sam_adaptive requires --sam_rho > 0, for example --sam_rho=0.05.")
        if self.resume and self.workdir is None:
            raise ValueError("--resume requires --workdir, the directory of the run to continue.")

    def _check_no_objects(self) -> None:
        for name, argument in _ARGUMENTS_OF_TRAIN.items():
            value = getattr(self, name)
            is_plain = isinstance(value, (str, numbers.Number, os.PathLike, type(None)))
            if not is_plain and (callable(value) or name != "lr"):
                raise ValueError(
                    f"{name} is a {type(value).__name__}, but a Config holds only names and numbers. "
                    f"Pass the object as ccl_jax.train(config, {argument}=...)."
                )

    def _check_budget(self) -> None:
        if self.budget_seconds is not None and self.dp_epsilon is not None:
            raise ValueError(
                "--dp_epsilon needs the number of steps in advance. Remove --budget_seconds."
            )

    def _check_task(self) -> None:
        taken: Collection[str] = ()
        if self.task is not None:
            task = tasks.REGISTRY.get(self.task)  # An unknown task gets its own message later.
            taken = tasks.SETTINGS if task is None else tasks.optional_parameters(task.read)
        if self.task == tasks.TABULAR:
            self._check_table_model()
        elif self.time_column is not None:
            raise ValueError("--time_column requires --task=tabular. Remove it.")
        for name in ("regression", "schema"):
            if getattr(self, name) is not None and name not in taken:
                raise ValueError(f"--{name} requires --task=tabular. Remove it.")
        for name in ("text_column", "prompt_column", "max_length"):
            if getattr(self, name) is not None and self.task != tasks.TEXT:
                raise ValueError(f"--{name} requires --task=text. Remove it.")
        if self.task is None:
            if self.steps_per_epoch is not None:
                raise ValueError("--steps_per_epoch requires --task. Remove it, and set --epochs.")
            return
        if self.steps_per_epoch is not None and self.dp_epsilon is not None:
            raise ValueError(
                "The sampling rate of a private run determines the length of its epochs. Remove "
                "--steps_per_epoch, and set --dp_sample_rate or --batch_size."
            )
        is_private_text = self.dp_epsilon is not None and self.task == tasks.TEXT
        if is_private_text and self.label_column and not self.class_names:
            raise ValueError(
                "A private run must not take its classes from the data. List them in --class_names."
            )
        if self.regression or self.time_column:
            kind = "A regression" if self.regression else "A time to an event"
            if self.class_weights:
                raise ValueError(f"{kind} has no classes to weight. Remove --class_weights.")
            if self.lambda_d:
                raise ValueError(
                    f"{kind} has no classes, which CCL's data-variant loss needs. Remove --lambda_d."
                )
        if self.dp_epsilon is not None and self.task == tasks.TABULAR and self.schema is None:
            raise ValueError(
                "--dp_epsilon needs public bounds and categories for a table, because those of its rows "
                f"would reveal them. Pass --schema=FILE. {tasks.tabular.schema.EXAMPLE}\n\nTake the "
                "bounds and categories from general knowledge, not from the rows."
            )
        for name, value in _without_images().items():
            if name not in taken and getattr(self, name) != value:
                raise ValueError(
                    f"--{name} applies only to image datasets, but the task {self.task} has its own "
                    f"examples and model. Remove --{name}."
                )

    def _check_table_model(self) -> None:
        if self.model not in (TASK, tasks.tabular.LINEAR):
            raise ValueError(
                f"The task {tasks.TABULAR} has no --model={self.model}. Pass --model=linear, "
                "or omit the flag for the default model."
            )
        if not self.is_fitted_exactly:
            return
        usual = tasks.get(tasks.TABULAR).method
        for name in _NEED_GRADIENT_STEPS:
            if getattr(self, name) != usual.get(name, getattr(Config, name)):
                raise ValueError(
                    "--model=linear is fitted exactly, by Newton's method on all training "
                    f"rows, so --{name} does not apply. Remove one of the two flags."
                )

    def replace(self, **changes: Any) -> "Config":
        """A Config that differs in some settings. A new `task` resets the settings of images."""
        if changes.get("task") is not None and self.task is None:
            changes = _task_defaults(changes) | changes
        elif (
            self.task is not None
            and self.task in tasks.REGISTRY
            and changes.get("algorithm", self.algorithm) != self.algorithm
        ):
            # A task's default optimizer and rate suit only its default algorithm.
            method = tasks.get(self.task).method
            kept = [name for name, value in method.items() if getattr(self, name) == value]
            changes = {
                name: getattr(Config, name) for name in kept if "algorithm" in kept
            } | changes
        return dataclasses.replace(self, **changes)

    def metrics(self) -> tuple[Metric, ...]:
        """The metrics of the run. The first one decides, for example which checkpoint is the best."""
        if self.task is None:
            return ACCURACY, LOSS
        return self.task_for_labels().metrics

    def task_for_labels(self) -> "tasks.Task":
        """The task, with the metrics and the kind of loss that are known before data are read.

        :meta private:
        """
        return tasks.get(self.data_name).for_labels(
            self.regression, self.label_column, self.time_column
        )

    def split_rules(self) -> splits.Rules:
        """The settings that select the examples of the run.

        :meta private:
        """
        sizes = (self.validation, self.train_samples, self.test_samples)
        return splits.Rules(self.seed, *sizes, is_private=self.dp_epsilon is not None)

    def faults(self) -> Faults:
        """How the network fails, perhaps not at all."""
        share, length = parse_pair("offline", self.offline)
        probability, delay = parse_pair("straggle", self.straggle)
        if not delay.is_integer():
            raise ValueError(
                f"straggle is {self.straggle}; it must be PROBABILITY:ROUNDS with an integer "
                "number of rounds"
            )
        return Faults(
            drop=self.drop,
            drop_burst=self.drop_burst,
            one_way=self.drop_one_way,
            offline=share,
            offline_length=length,
            straggle=probability,
            delay=int(delay),
            seed=self.seed,
        )

    @property
    def has_own_data(self) -> bool:
        """Whether no settings are known to suit the data."""
        return self.dataset in (*OWN, IN_MEMORY) or self.dataset.startswith("hub:")

    @property
    def is_fitted_exactly(self) -> bool:
        """Whether Newton's method fits the model before the first step.

        :meta private:
        """
        is_plain_table = self.task == tasks.TABULAR and self.dp_epsilon is None
        return is_plain_table and self.model == tasks.tabular.LINEAR

    @property
    def source(self) -> str:
        """The name of the task, or else that of the dataset.

        :meta private:
        """
        return self.task or self.dataset

    @property
    def data_name(self) -> str:
        """What figures call the data: the dataset, or the folder or file of a user's own."""
        if self.task is not None:
            return self.task
        if self.dataset == IN_MEMORY:
            return "in-memory data"
        return Path(self.data_dir).name if self.data_dir and self.dataset in OWN else self.dataset

    @property
    def label(self) -> str:
        """What tables and figures call this method."""
        if self.is_fitted_exactly:
            return self.method_name or "linear model"
        ccl = ["CCL"] if self.lambda_m or self.lambda_d else []
        others = [name for name, weight in self.feature_losses() if weight]
        names = ccl + others
        if names and (count := self.cross_neighbors):
            names[-1] += f" ({count} neighbour{'s' * (count > 1)})"
        names += ["logit adjustment"] if self.logit_adjustment else []
        names += ["SAM"] if self.sam_rho else []
        return " + ".join([*names, self.method_name or self.algorithm])


OWN = ("folder", "folder-full", "npz", "table")  # Datasets that say nothing of what they show.

IN_MEMORY = "in-memory"
"""The value of `dataset` in a run whose data were passed in Python, and so cannot be read again."""

TASK = "task"
"""The value of `dataset` and `model` in a run of a task, and the default of its `partition`."""

BY_CLIENT = (TASK, "users", "sites")
"""The partitions that keep the examples of each client together."""

# The settings that read or change images, or that select a built-in model.
_NEED_IMAGES = (
    *("image_size", "augment", "feature_shift", "domain", "label_noise", "renumber_labels"),
    *("labels", "label_column", "group_column", "site_column", "class_names", "skip"),
    *("verify_checksums", "train", "norm", "dtype", "dp_centring"),
)

# The settings with which a model that is fitted before the first step would give a misleading result.
_NEED_GRADIENT_STEPS = (
    *("algorithm", "lambda_m", "lambda_d", "feature_loss", "hparam", "lr", "weight_decay"),
    *("class_weights", "label_smoothing", "logit_adjustment", "compression", "message_noise"),
    *("validation", "train_samples", "init_from", "personalize"),
)


def _without_images() -> dict[str, Any]:
    """The values that settings must have in a run of a task."""
    return {"dataset": TASK, "model": TASK} | {name: getattr(Config, name) for name in _NEED_IMAGES}


def _task_defaults(given: dict[str, Any]) -> dict[str, Any]:
    defaults = _without_images() | {"partition": TASK, "init_from": Config.init_from}
    if not isinstance(given["task"], str) or (task := tasks.REGISTRY.get(given["task"])) is None:
        return defaults
    keeps_method = given.get("algorithm") in (None, task.method.get("algorithm"))
    defaults |= dict(task.settings) | (dict(task.method) if keeps_method else {})
    if task.method and given.get("lambda_m") and given.get("algorithm") is None:
        # Exact averages keep all models equal, so the model-variant loss would be 0.
        defaults |= {"algorithm": "adam", "hparam": ()}
    is_private_table = given["task"] == tasks.TABULAR and given.get("dp_epsilon") is not None
    return defaults | ({"epochs": tasks.tabular.PRIVATE_EPOCHS} if is_private_table else {})


# The argument of `train` that accepts an object in place of a setting.
_ARGUMENTS_OF_TRAIN = {
    "dataset": "data",
    "model": "model",
    "algorithm": "optimizer",
    "lr": "schedule",
    "schedule": "schedule",
    "topology": "topology",
}


_init = Config.__init__


@functools.wraps(_init)
@messages.python_names()
def _checked_init(self: Config, *values: Any, **given: Any) -> None:
    """Answers a setting that there is not with the one that was likely meant."""
    if "made_with" in given:  # The settings come from a config.json.
        given = formats.settings(given)
        del given["made_with"]
    known = {field.name: field.metadata["help"] for field in dataclasses.fields(Config)}
    for name in given.keys() - known.keys():
        meant = nearest(name, known)
        hint = f"did you mean {meant!r}?" if meant else "`--helpfull` lists all settings"
        if name in ("data", "optimizer"):
            hint = f"pass it as ccl_jax.train(config, {name}=...)"
        raise TypeError(f"there is no setting {name!r}; {hint}")
    if given.get("task") is not None and not values:
        given = _task_defaults(given) | given
    _init(self, *values, **given)


Config.__init__ = _checked_init

# Settings that a resumed run may be given others of.
MAY_DIFFER = frozenset(f.name for f in dataclasses.fields(Config) if f.metadata["may_differ"])
