"""The registry of tasks, and the checks that need no data."""

import dataclasses
import functools
import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, Self

import jax
import numpy as np
from flax import linen as nn

from ccl_jax import models
from ccl_jax._core import ranges, signatures
from ccl_jax._core.names import check_distinct, check_free, look_up, look_up_own
from ccl_jax.data import fetch
from ccl_jax.models import nnx_models
from ccl_jax.training import FunctionalModel
from ccl_jax.training import metrics as known_metrics
from ccl_jax.training.custom_loss import LossFn
from ccl_jax.training.library import flax_models, loss_checks, model_checks
from ccl_jax.training.metrics import Metric

PyTree = Any


class _FourFields(NamedTuple):
    train: Any
    test: Any = None
    train_clients: Any = None
    test_clients: Any = None


class TaskData(_FourFields):
    """The examples of a task, which its registered function returns.

    Arrays of 64 bits are converted to float32 and int32. Before training, the run checks that no
    value is missing or infinite, and that the untrained model has a finite loss on the examples.
    The last five attributes are passed by keyword, and are not entries of the tuple.

    Attributes:
      train: `(inputs, targets)` or `(inputs, targets, weights)` with leaves `[examples, ...]`, or a
        random-access source of such tuples, as for `evaluate`.
      test: The test examples, in the same form. By default, 20% of each client's examples are held out.
        A run does not train on copies of test examples, unless the task has a `download`, or you pass
        the objects of `train` again to get scores on the training data.
      train_clients: `[examples]` integers or strings, the client of each training example.
      test_clients: The same for the test examples. A client may have only one kind of examples.
      validation: Your own validation examples. A run with `--validation`, and so the tuning of a study,
        evaluates on them and trains on all of `train`. Other runs do not use them.
      validation_clients: The client of each validation example.
      train_groups: `[examples]` integers or strings, such as the patient of each training example. A
        group is held out as a whole or not at all, and differential privacy protects it as a whole.
      test_groups: The same for `test`. Intervals then count groups instead of examples, and a run does
        not train on a group that it tests on.
      preprocessing: The keyword arguments of the task's `preprocess`, as a dictionary of numbers and
        arrays. A run stores them, and its exports include them.

    Example:
      >>> x, y = np.ones((4, 3)), np.array([0, 1, 0, 1])
      >>> ccl_jax.tasks.TaskData((x, y), train_clients=["a", "a", "b", "b"]).test is None
      True
    """

    validation: Any = None
    validation_clients: Any = None
    train_groups: Any = None
    test_groups: Any = None
    preprocessing: Any = None

    def __new__(
        cls,
        train: Any,
        test: Any = None,
        train_clients: Any = None,
        test_clients: Any = None,
        *,
        validation: Any = None,
        validation_clients: Any = None,
        train_groups: Any = None,
        test_groups: Any = None,
        preprocessing: Mapping[str, Any] | None = None,
    ) -> Self:
        data = super().__new__(cls, train, test, train_clients, test_clients)
        data.validation, data.validation_clients = validation, validation_clients
        data.train_groups, data.test_groups = train_groups, test_groups
        data.preprocessing = preprocessing
        return data

    def _replace(self, **changes: Any) -> Self:
        return type(self)(**self._asdict() | vars(self) | changes)


class PreparedData(TaskData):
    """The examples of a built-in task whose model depends on the data.

    Attributes:
      preprocessing: The JSON value that `Task.for_data` needs. A run stores it in task.json.
      regression: The value of the setting of this name that suits the labels, and so is `time_column`.
      notes: Remarks for the user.
      draft: The schema that the task has drafted, in TOML. A run stores it.
      test_rows: The file and the row of each test example. A run stores them.
      is_public: Whether the preprocessing is public, because it depends on no example.
      group: If it is public, the rows that form a group, in words; None if each row is a group.
      contents: The result of `copies.find` for `train` and any `test`, judged by the rows of the table.
    """

    preprocessing: Mapping[str, Any]
    regression: bool | None = None
    time_column: str | None = None
    notes: tuple[str, ...]
    draft: str | None = None
    test_rows: Sequence[tuple[str, int]] = ()
    is_public: bool = False
    group: str | None = None
    contents: Sequence[np.ndarray] = ()


class Length(NamedTuple):
    """The number of epochs that suits some data, and the number of steps in each."""

    epochs: int
    steps: int


class ProvisionalEpochs(int):
    """A default number of epochs, which `train` replaces by the task's `Length` for its data."""


ReadFn = Callable[..., TaskData]

SETTINGS = ("label_column", "site_column", "group_column", "class_names", "regression", "schema")
"""The settings of a run that the function of a task receives if it has parameters of these names."""

BUILT_IN_SETTINGS = (
    *("model", "train", "dp_epsilon"),
    *("time_column", "text_column", "prompt_column", "max_length"),
)
"""Only built-in tasks receive these. A user's function may use such names for other purposes."""


@dataclasses.dataclass(frozen=True, eq=False)
class Task:
    """A registered task, as `get` returns it.

    Attributes:
      name: Its name.
      read: The registered function, which returns `TaskData`.
      model: The argument of `register`. `init` converts it for `make_train_step`.
      params: The argument of `register`.
      model_state: The argument of `register`.
      loss_fn: The loss; None for the cross-entropy.
      metrics: All metrics as `Metric` objects, including the loss.
      num_classes: The argument of `register`.
      trainable: The argument of `register`.
      eval_batch_size: The number of examples that are evaluated at once.
      download: The published files, if any.
      preprocess: The argument of `register`. `for_data` binds its keyword arguments.
      settings: The task's defaults for the fields of a `Config`.
      method: Further defaults, which apply unless the user chooses an algorithm.
      length: The length of a run that suits the data, if the task knows it.

    Example:
      >>> task = ccl_jax.tasks.get("heart")
      >>> [metric.name for metric in task.metrics]
      ['accuracy', 'loss']
    """

    name: str
    read: ReadFn
    model: Any
    params: PyTree
    model_state: PyTree
    loss_fn: LossFn | None
    metrics: tuple[Metric, ...]
    num_classes: int | None
    trainable: Any
    eval_batch_size: int
    download: fetch.Download | None
    preprocess: Callable[..., PyTree] | None = None
    settings: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    method: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    length: Length | None = None

    def for_labels(
        self, regression: bool | None, label_column: str | None, time_column: str | None
    ) -> "Task":
        """Returns the task with the metrics that it has for these settings, before data are read.

        :meta private:
        """
        return self

    def for_data(self, preprocessing: Mapping[str, Any] | None) -> "Task":
        """Returns the task with the preprocessing of a run.

        Args:
          preprocessing: The entry of this name in the run's task.json, or in the JSON file of an export.
        """
        if (preprocessing is None) != (self.preprocess is None):
            raise ValueError(
                f"The run was trained {'with' if self.preprocess is None else 'without'} a preprocess "
                f"function, unlike the task {self.name} now. Restore the task's file."
            )
        if preprocessing is None or self.preprocess is None:
            return self
        arguments = {x: np.array(y) if isinstance(y, list) else y for x, y in preprocessing.items()}
        return dataclasses.replace(self, preprocess=functools.partial(self.preprocess, **arguments))

    def for_model(self, model: str, train: str) -> "Task":
        """Returns the task with the pretrained model that these settings select, if it takes one.

        :meta private:
        """
        return self

    def init(self, key: jax.Array, inputs: PyTree) -> tuple[FunctionalModel, PyTree, PyTree]:
        """Returns `(model, params, model_state)` for `make_train_step`.

        Args:
          key: The key of the initial parameters. A run uses `jax.random.key(seed)`.
          inputs: An example batch of one agent.
        """
        if (preprocess := self.preprocess) is not None:
            preprocess = jax.numpy_rank_promotion("allow")(preprocess)
            plain = dataclasses.replace(self, preprocess=None)
            model, params, model_state = plain.init(key, jax.jit(preprocess)(inputs))
            train, evaluate = (_after(preprocess, x) for x in (model.train, model.evaluate))
            return dataclasses.replace(model, train=train, evaluate=evaluate), params, model_state
        if isinstance(self.model, nn.Module):
            mode: dict[str, Any] = models._train(self.model, False)
            init = functools.partial(self.model.init, **mode)
            return flax_models.from_linen(self.model, jax.jit(init)(key, inputs))
        if nnx_models.is_module_class(type(self.model)):
            return flax_models.from_nnx(self.model, self.trainable)
        # Parameters can be a callable pytree, such as an Equinox module.
        is_function = callable(self.params) and jax.tree_util.all_leaves([self.params])
        params = self.params(key) if is_function else self.params
        return model_checks.as_functional(self.model), params, self.model_state


def _after(preprocess: Callable[[PyTree], PyTree], apply: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(apply)  # The signature tells whether it takes `is_frozen`.
    def both(params: PyTree, model_state: PyTree, inputs: PyTree, *args: Any, **kwargs: Any) -> Any:
        return apply(params, model_state, preprocess(inputs), *args, **kwargs)

    return both


REGISTRY: dict[str, Task] = {}


def register(
    name: str,
    *,
    model: Any,
    params: PyTree | Callable[[jax.Array], PyTree] = None,
    model_state: PyTree = None,
    loss_fn: LossFn | None = None,
    metrics: Sequence[str | Metric] = (),
    num_classes: int | None = None,
    trainable: Any = None,
    eval_batch_size: int = 32,
    download: fetch.Download | None = None,
    preprocess: Callable[..., PyTree] | None = None,
) -> Callable[[ReadFn], ReadFn]:
    """Registers a task under a name, for `Config(task=NAME)`, `--task=NAME` and studies.

    The decorated function reads the examples. It receives the path from `--data_dir`, or None, and
    returns `TaskData`. At a real site, it returns only that site's examples. It also receives the
    following arguments, if it has parameters of these names:

    - `sum_over_sites(values)` sums a pytree of numbers over all real sites. A simulation reads the
      examples of all clients at once, so there it returns the values. Use it for the statistics that
      scale the inputs, and make the same calls in the same order at every site.
    - `mean_over_sites(values, low, high, groups=None)` averages `[examples, ...]` values over the
      examples of all sites, after clipping them to public bounds. It skips NaN, and with `[examples]`
      groups, each group counts once. In a private run, each call spends 5% of the budget on noise.
    - `site` is the name of the real site, or None in a simulation.
    - `label_column`, `site_column`, `group_column` and `class_names` are the settings of these names.

    Args:
      name: The name of the task.
      model: A Linen module, which is initialized from the run's seed; an NNX module, which starts from
        its own parameters; or the `model` of `make_train_step`, together with `params`.
      params: One agent's initial parameters, or a function that maps a random key to them.
      model_state: The other variables of a `FunctionalModel`.
      loss_fn: As for `make_train_step`. By default, the loss is the cross-entropy, and the model must
        return the logits or `(features, logits)`. The batches of small agents are padded. If the loss
        compares the examples of a batch, as a Cox or contrastive loss does, define it as
        `loss_fn(outputs, targets, mask)`, and exclude the examples whose `mask` is False. The test loss
        is then a mean over batches of `eval_batch_size` examples.
      metrics: `Metric` objects, or the names "loss", "accuracy", "balanced_accuracy", "macro_f1" and
        "auc". The first one decides which checkpoint or hyperparameter is the best. The loss is always
        added. Without a `loss_fn`, the default is the accuracy.
      num_classes: With a `loss_fn`, the number of classes. If every example has one integer label, it
        enables the partitions by class.
      trainable: The parameters to train, as for `make_train_step`, or for `from_nnx` with an NNX module.
        A run holds and saves one copy of the others. Arrays that the model closes over are not saved.
      eval_batch_size: The number of examples that are evaluated at once.
      download: Published files, which are downloaded if the function raises `FileNotFoundError`.
      preprocess: `preprocess(inputs, **preprocessing)`, a JAX function that becomes the first part of
        the model. It transforms each example of a batch on its own, with the `preprocessing` of
        `TaskData`. The task then returns raw inputs, which `predict` and the exports also take.

    Returns:
      A decorator that returns the function unchanged.

    Raises:
      ValueError: If an argument has the wrong form, or another module has registered the name.

    Example:
      >>> def squared_error(outputs, targets):
      ...     return (outputs[:, 0] - targets) ** 2
      >>> @ccl_jax.tasks.register("line", model=nn.Dense(1), loss_fn=squared_error)
      ... def read(data_dir):
      ...     x = np.linspace(-1, 1, 200)
      ...     return ccl_jax.tasks.TaskData((x[:, None], 3 * x), train_clients=x > 0)
      >>> config = ccl_jax.Config(task="line", agents=2, epochs=30, quiet=True)
      >>> ccl_jax.train(config, save=False)["consensus_loss"] < 0.01
      True
    """
    if not isinstance(name, str) or not re.fullmatch(r"\w[\w.-]*", name):
        raise ValueError(
            f"{name!r} is not a name for a task. Pass a string of letters, digits, hyphens and "
            'underscores, as in @ccl_jax.tasks.register("survival", model=...).'
        )
    _check_model(model, params, model_state)
    loss_checks.check_task(loss_fn, num_classes)
    ranges.check_range("eval_batch_size", eval_batch_size, ranges.COUNT)
    checked_metrics = _as_metrics(metrics, is_classifier=loss_fn is None)

    def enter(read: ReadFn) -> ReadFn:
        optional = dict.fromkeys(optional_parameters(read))
        with_optional = functools.partial(read, **optional) if optional else read
        signatures.check_callable(f"task {name}", with_optional, "data_dir")
        check_free("task", name, read.__module__, {key: x.read for key, x in REGISTRY.items()})
        REGISTRY[name] = Task(
            name=name,
            read=read,
            model=model,
            params=params,
            model_state=model_state,
            loss_fn=loss_fn,
            metrics=checked_metrics,
            num_classes=num_classes,
            trainable=trainable,
            eval_batch_size=eval_batch_size,
            download=download,
            preprocess=preprocess,
        )
        return read

    return enter


def names() -> list[str]:
    """Lists the tasks.

    Returns:
      The names of the built-in and the registered tasks.

    Example:
      >>> "shakespeare" in ccl_jax.tasks.names()
      True
    """
    return list(REGISTRY)


def get(name: str) -> Task:
    """Looks up a task, for example to use its model and loss in a training loop of your own.

    Args:
      name: The name of a built-in or registered task.

    Returns:
      The `Task`.

    Raises:
      ValueError: If the name is unknown.

    Example:
      >>> ccl_jax.tasks.get("shakespeare").metrics[0].higher_is_better
      False
    """
    return look_up_own("task", name, REGISTRY)


def optional_parameters(read: ReadFn) -> list[str]:
    """Returns which of the optional arguments the function of a task takes."""
    try:
        _, *parameters = inspect.signature(read).parameters
    except (TypeError, ValueError):
        return []
    names: tuple[str, ...] = ("sum_over_sites", "mean_over_sites", "site", "place", *SETTINGS)
    names += BUILT_IN_SETTINGS if "place" in parameters else ()
    return [name for name in names if name in parameters]


def _check_model(model: Any, params: PyTree, model_state: PyTree) -> None:
    if isinstance(model, type):
        raise ValueError(f"model is the class {model.__name__}. Pass an instance of it.")
    if isinstance(model, nn.Module) or nnx_models.is_module_class(type(model)):
        if params is not None or model_state is not None:
            raise ValueError(
                "params and model_state cannot be combined with a Flax module. Remove them, or pass "
                "the three results of ccl_jax.from_linen or ccl_jax.from_nnx."
            )
        return
    model_checks.as_functional(model)
    if params is None:
        raise ValueError(
            "A model that is not a Flax module needs initial parameters. Pass them, or a function "
            "that maps a random key to them, as params."
        )


def _as_metrics(metrics: Sequence[str | Metric], is_classifier: bool) -> tuple[Metric, ...]:
    """Replaces names by their metrics, and adds the defaults."""
    is_single = isinstance(metrics, str | Metric) or callable(metrics)
    given: list[Any] = [metrics] if is_single else list(metrics)
    if not given and is_classifier:
        given = [known_metrics.ACCURACY]
    described = [_as_metric(metric) for metric in given]
    check_distinct("metrics", [metric.name for metric in described])
    has_loss = any(metric.name == "loss" for metric in described)
    return tuple(described if has_loss else [*described, known_metrics.LOSS])


def _as_metric(metric: Any) -> Metric:
    fix = "Pass ccl_jax.Metric(name, function, higher_is_better=...)."
    if isinstance(metric, str):
        try:
            return look_up("metric", metric, known_metrics.named())
        except ValueError as error:
            raise ValueError(f"{error} Other metrics must state their direction. {fix}") from None
    if not isinstance(metric, Metric):
        raise ValueError(f"metrics contains a {type(metric).__name__}. {fix}")
    if not (isinstance(metric.name, str) and re.fullmatch(r"\w+", metric.name)):
        raise ValueError(
            f"{metric.name!r} is not a name for a metric. Use letters, digits and underscores."
        )
    if metric.name == "distance":
        raise ValueError("Every run records consensus_distance. Rename the metric distance.")
    return metric
