"""A study: its grid points, its tuning, and the runs that it needs."""

import dataclasses
import functools
import itertools
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from ccl_jax import losses
from ccl_jax._core.settings import AUTO, literal
from ccl_jax.models import finetuning, pretrained
from ccl_jax.runs import adapters, preparation
from ccl_jax.runs.config import Config
from ccl_jax.training import metrics
from experiments import presets
from experiments._support import recommended_preset, resolver
from experiments._support.resolver import HPARAM, Layer
from experiments.study import _quantities, run_identity
from experiments.study._quantities import Quantity
from experiments.study.run_identity import Settings
from experiments.study.search import Space, Trial

METRICS = ("consensus_accuracy", "local_accuracy_mean", "local_accuracy_min")

CURVES = (
    *("epoch", "step", "local_accuracy_mean", "local_accuracy_min", "local_accuracy_max"),
    *("local_accuracy_std", "consensus_accuracy", "consensus_distance", "cross_entropy"),
    *("bytes_sent_per_agent_max", "communication_rounds"),
)
"""The keys of every evaluation on images that all releases have recorded."""
SUMMARY = (
    *CURVES[2:],
    *("local_accuracy_last5", "local_accuracy_after_gossip", "local_accuracy_own_distribution"),
    *("train_accuracy", "bytes_sent_per_agent", "steps", "parameters", "label_divergence"),
    *("spectral_gap", "seconds_compile", "seconds_training", "seconds_evaluation"),
)
"""The same for the end of a run."""

TIMED_CURVES = ("modelled_seconds", "samples_seen_per_agent")
"""The further keys of every evaluation of a run with speeds."""

Cell = tuple[str, ...]
"""A label for each axis."""
Choices = Mapping[tuple[str, Cell], Settings]
"""What tuning has chosen for each method and tuning cell: a trial, with its learning rate at least."""


@dataclasses.dataclass(frozen=True)
class Job:
    """One run that a study needs; of tuning with the label of the `candidate` that it tries."""

    method: str
    cell: Cell
    config: Config
    candidate: str = ""

    @functools.cached_property
    def identity(self) -> str:
        """What the run is filed under: equal for equal settings, whatever the study."""
        return run_identity.identity(self.config)

    def __str__(self) -> str:
        tried = [self.candidate] if self.candidate else []
        return ", ".join([self.method, *self.cell, *tried, f"seed {self.config.seed}"])


@dataclasses.dataclass(frozen=True)
class Tune:
    """How settings of methods are chosen: the table `tune` of a plan, as `catalogue` describes it.

    Attributes:
      multiples: Whether `lr` has multiples of the learning rate that a method has.
      methods: Those that are tuned; empty for all.
      trials: How many settings a search tries for each method; 0 for the grid.
      proposed: What a search has proposed so far for each method and cell; `tuning.propose` adds to it.
      extend: The largest number of learning rates that may be added beyond the ends of the grid.
      added: The rates that `tuning.extend_grids` has added for each method and cell.
      at: Axis labels at which to tune, instead of the first label of their axis.
      margin: The factor by which the chosen learning rate must be below every diverged rate.
      check_same_lr: Whether the methods in `same_lr` must also train at the rate that they inherit.
      margin_counts_collapse: Whether there is a margin, and it also applies to rates that collapsed.
    """

    lr: tuple[float, ...]
    validation: float
    seeds: tuple[int, ...]
    each: tuple[str, ...]
    options: dict[str, dict[str, Settings]] = dataclasses.field(default_factory=dict)
    same_lr: dict[str, str] = dataclasses.field(default_factory=dict)
    epochs: int | None = None
    eval_every: int | None = None
    keep: float = 1.0
    multiples: bool = False
    methods: tuple[str, ...] = ()
    trials: int = 0
    ranges: dict[str, dict[str, tuple[float, float]]] = dataclasses.field(default_factory=dict)
    proposed: dict[tuple[str, Cell], list[Trial]] = dataclasses.field(default_factory=dict)
    extend: int = 0
    added: dict[tuple[str, Cell], list[float]] = dataclasses.field(default_factory=dict)
    at: tuple[str, ...] = ()
    margin: float | None = None
    check_same_lr: bool = False
    margin_counts_collapse: bool = False


@dataclasses.dataclass(frozen=True)
class Study:
    """A plan on one of its datasets, as `catalogue` describes it.

    Attributes:
      data: The name of its data table.
      defaults: The settings that all runs start from.
      own_seeds: Those of the file; `seeds` may be others.
      epochs: Of all runs, where they are not the study's own.
      file: The path of one's own file; "" for a study of the project.
      extensions: Files that have to be run first.
      only: What was asked of `part`.
      terms: Sets of labels; a cell has one of each.
      overrides: By method and axis label, the settings of that method there; None if it is skipped.
      ranking: Whether the report opens with a ranking of the methods.
      added: The values of `--add`.
      layers: The tables and flags that were merged into `defaults`.
      data_dir: The value of `--data_dir`.
      parent: The study of which this one is a `part`.
      keep_runs: The value of `--keep_runs`.
      keep_models: The value of `--keep_models`.
      optional_metrics: The metrics that a report adds to `metrics` if its records have them.
    """

    name: str
    data: str
    defaults: Config
    reference: str
    against: dict[str, str]
    axes: dict[str, dict[str, Settings]]
    methods: dict[str, Settings]
    figures: tuple[dict[str, Any], ...]
    tune: Tune | None
    title: str
    claim: str
    question: str
    seeds: tuple[int, ...]
    metrics: tuple[str, ...]
    targets: tuple[float, ...]
    own_seeds: tuple[int, ...] = ()
    epochs: int | None = None
    file: str = ""
    extensions: tuple[str, ...] = ()
    only: tuple[str, ...] = ()
    terms: tuple[frozenset[str], ...] = ()
    cell_by_cell: bool = False
    budgets: tuple[float, ...] = ()
    overrides: dict[str, dict[str, Settings | None]] = dataclasses.field(default_factory=dict)
    ranking: bool = False
    added: tuple[str, ...] = ()
    layers: tuple[Layer, ...] = ()
    data_dir: str | None = None
    parent: "Study | None" = dataclasses.field(default=None, repr=False, compare=False)
    keep_runs: bool = False
    keep_models: bool = False
    optional_metrics: tuple[str, ...] = ()

    def quantity(self, key: str) -> Quantity:
        """Returns the direction, unit and heading of a key of the records, or of a setting."""
        return _quantities.of(key, self.defaults)

    @property
    def quality(self) -> Quantity:
        """The first of `metrics` if it has a direction, or else the first of the default metrics."""
        first = self.quantity(self.metrics[0])
        return first if first.metric else self.quantity(default_metrics(self.defaults)[0])

    @property
    def whole(self) -> "Study":
        """The study with all methods and grid points, regardless of `--only`."""
        if self.parent is None:
            return self
        return dataclasses.replace(self.parent, defaults=self.defaults, keep_runs=self.keep_runs)

    @property
    def target(self) -> float | None:
        """The first of the `targets`, or None."""
        return next(iter(self.targets), None)

    @property
    def label(self) -> str:
        """What it runs on, and for how long if that is not its own length; names its results."""
        return self.data if self.epochs is None else f"{self.data}-{self.epochs}-epochs"

    @property
    def options(self) -> str:
        """The flags that ask for this study on a command line, with the users' own files."""
        words = [f"--study={self.file or self.name}"]
        words += [f"--data={self.data}"] * (self.data != "digits")
        words += [f"--data_dir={self.data_dir}"] * (self.data_dir is not None)
        words += [f"--epochs={self.epochs}"] * (self.epochs is not None)
        words += [f"--seeds={','.join(map(str, self.seeds))}"] * (self.seeds != self.own_seeds)
        words += [f"--add={text}" for text in self.added]
        words += [f"--only={text}" for text in self.only]
        return shlex.join([*words, *(f"--extension={file}" for file in self.extensions)])

    def of_length(self, epochs: int) -> "Study":
        """The study with so many epochs in every run, evaluated as many times, or every epoch."""
        default, tune = self.defaults, self.tune
        options = tune.options.values() if tune else ()
        for labels in (*self.axes.values(), self.methods, *options):
            if own := [label for label, settings in labels.items() if "epochs" in settings]:
                raise ValueError(
                    f"--epochs={epochs} applies to all runs, but {own[0]} in study {self.name} sets "
                    "its own epochs. Remove --epochs, or edit the plan."
                )
        every = default.eval_every
        if every != AUTO:
            every = max(1, round(every * epochs / default.epochs))
        if tune is not None and tune.epochs is not None:
            tune = dataclasses.replace(tune, epochs=min(tune.epochs, epochs))
        default = default.replace(epochs=epochs, eval_every=every)
        layers = (*self.layers, Layer("--epochs", {"epochs": epochs, "eval_every": every}))
        return dataclasses.replace(self, defaults=default, epochs=epochs, tune=tune, layers=layers)

    def part(self, only: Sequence[str]) -> "Study":
        """The study in the cells and with the methods that have these texts in their labels.

        A cell has something of each text that is in labels of axes; a method is one of those with any of
        the others, or one that these are compared with or take their learning rate from.
        """
        of_cells = [label for labels in self.axes.values() for label in labels]
        terms, methods = [], set[str]()
        for text in only:
            if found := _matching(text, of_cells):
                terms.append(frozenset(found))
            elif found := _matching(text, self.methods):
                methods |= found
            else:
                raise ValueError(
                    f"--only={text!r} matches no label of {self.name} on {self.data}. "
                    f"The labels are: {'; '.join([*self.methods, *of_cells])}"
                )
        while more := {other for method in methods for other in self._needs(method)} - methods:
            methods |= more
        left = {m: s for m, s in self.methods.items() if m in methods or not methods}
        part = dataclasses.replace(
            self, methods=left, only=tuple(only), terms=tuple(terms), parent=self.whole
        )
        if not part.cells:
            raise ValueError(
                f"No grid point of {self.name} matches all --only filters ({'; '.join(only)}). "
                "Pass at most one filter per axis."
            )
        return part

    def _needs(self, method: str) -> list[str]:
        """Returns a method's baseline, and the methods on which its learning rate depends."""
        source = self.tune.same_lr.get(method) if self.tune else None
        return [*filter(None, [self.reference_of(method), source]), *self.checked_controls(method)]

    def checked_controls(self, method: str) -> list[str]:
        """Returns the methods that must train at a learning rate before `method` may choose it."""
        if self.tune is None or not self.tune.check_same_lr:
            return []
        return [control for control, source in self.tune.same_lr.items() if source == method]

    def stages(self) -> list["Study"]:
        """Parts of the study, to be run one after another."""
        cells = [tuple(frozenset([label]) for label in cell) for cell in self.cells]
        return [dataclasses.replace(self, terms=x) for x in cells] if self.cell_by_cell else [self]

    @property
    def cells(self) -> list[Cell]:
        """All cells; one without labels where there are no axes."""
        every = itertools.product(*self.axes.values())
        return [cell for cell in every if all(term & set(cell) for term in self.terms)]

    def reference_of(self, method: str) -> str | None:
        """The method that this one is compared with; None for the reference itself."""
        reference = self.against.get(method, self.reference)
        return None if reference in (method, "") else reference

    def place(self, cell: Cell, method: str) -> dict[str, str]:
        """The columns of tables that say where a row belongs."""
        return dict(zip(self.axes, cell, strict=True)) | {"method": method}

    def preset(self, method: str, cell: Cell) -> str:
        """The name of the preset that a method has in a cell; "" without one."""
        tables = [layer.settings for layer in self._layers_of(method, cell)]
        return "/".join(table["preset"] for table in tables if "preset" in table)

    def _layers_of(self, method: str, cell: Cell) -> list[Layer]:
        """Returns the settings of a grid point and a method, in ascending precedence."""
        layers = [
            Layer(f"axes.{axis}.{label}", self.axes[axis][label])
            for axis, label in zip(self.axes, cell, strict=True)
        ]
        layers.append(Layer(f"methods.{method}", self.methods[method]))
        for label in cell:
            if override := self.overrides.get(method, {}).get(label):
                layers.append(Layer(f"overrides.{method}.{label}", override))
        return layers

    def applies(self, method: str, cell: Cell) -> bool:
        """Whether a method runs in a cell, or is skipped there."""
        overrides = self.overrides.get(method, {})
        return all(overrides.get(label, {}) is not None for label in cell)

    def planned_pairs(self) -> list[tuple[str, Cell]]:
        """Returns each method with each grid point at which it runs."""
        return [(m, cell) for cell in self.cells for m in self.methods if self.applies(m, cell)]

    def resolve(self, method: str, cell: Cell, trial: Trial) -> resolver.Resolved:
        """Merges all settings of a method at a grid point. Those of `trial` take precedence."""
        layers = [
            Layer(source, {name: value for name, value in table.items() if name != "preset"})
            for source, table, _ in self._layers_of(method, cell)
        ]
        tuned = dict(trial)
        if option := tuned.pop("option", ""):
            options = self.tune.options[method]
            layers.append(Layer(f"tune.options.{method}.{option}", options[option]))
        for key in [key for key in tuned if key.startswith(HPARAM)]:
            entry = f"{key.removeprefix(HPARAM)}={tuned.pop(key)}"
            tuned["hparam"] = (*tuned.get("hparam", ()), entry)
        if name := self.preset(method, cell):
            preset = presets.load(name, self.defaults.task or self.defaults.dataset)
            if name == recommended_preset.NAME:
                # A tuned value must not change the preset's kind of step, as a stated one does.
                preset = recommended_preset.suited_to(resolver.resolve(layers).settings)
            if self.epochs is not None:
                preset.pop("epochs", None)
            layers.insert(0, Layer(f"preset {name}", preset, is_preset=True))
        layers = [*self._default_layers(), *layers, Layer("tuning", tuned)]
        given = resolver.resolve(layers).settings
        # The rate of a command is for its own model. Clipping shrinks private gradients, which
        # therefore keep the higher rate.
        is_open = "lr" not in given and given.get("dp_epsilon") is None
        is_open = is_open and not given.get("task", self.defaults.task)
        if is_open and pretrained.source_of(given.get("model", "")):
            rate = finetuning.learning_rate(given.get("train", self.defaults.train))
            layers.append(Layer("the default for a pretrained model", {"lr": rate}))
        return resolver.resolve(layers)

    def _default_layers(self) -> list[Layer]:
        """Returns `layers`, followed by those of their values that were replaced in `defaults`."""
        merged = resolver.resolve(self.layers).settings
        current = vars(self.defaults)
        replaced = {name: current[name] for name, value in merged.items() if current[name] != value}
        return [*self.layers, Layer("flags", replaced)]

    def config(self, method: str, cell: Cell, **changes: Any) -> Config:
        """The settings of a method in a cell, with changes: settings, or a trial of tuning."""
        changed = self.resolve(method, cell, changes).settings
        if self.defaults.track:
            changed |= {"track_project": f"{self.name}-{self.label}", "track_group": method}
        config = self.defaults.replace(**changed)
        if config.task is not None and preparation.needs_fine_tuning_rate(config):
            return config.replace(lr=adapters.of(config).fine_tuning_rate(config))
        return config

    def tuning_cell(self, cell: Cell, method: str = "") -> Cell:
        """Returns the grid point whose tuned settings a method uses at `cell`.

        A method is not tuned at a label at which it is skipped.
        """
        tuned_method = self.tune.same_lr.get(method, method)
        tuned_at = []
        for (axis, labels), label in zip(self.axes.items(), cell, strict=True):
            usable = [each for each in labels if self.applies(tuned_method, (each,))]
            requested = [each for each in usable if each in self.tune.at]
            tuned_at.append(label if axis in self.tune.each else [*requested, *usable, label][0])
        return tuple(tuned_at)

    def example_trials(self, method: str, cell: Cell) -> list[Trial]:
        """Returns trials that cover every setting and option that tuning may choose for a method."""
        if self.tuned(method):
            return self.space(method, self.tuning_cell(cell, method)).ends()
        if self.tune is not None and method in self.tune.same_lr:
            inherited = self.example_trials(self.tune.same_lr[method], cell)
            return [{"lr": trial["lr"]} for trial in inherited]
        return [{}]

    def tuned(self, method: str) -> bool:
        """Whether tuning chooses the settings of a method; not of a control."""
        if self.tune is None or method in self.tune.same_lr:
            return False
        return not self.tune.methods or method in self.tune.methods

    def space(self, method: str, cell: Cell) -> Space:
        """What tuning may choose for a method in a cell."""
        rates = self._rates(method, cell)
        ranges = {"lr": (min(rates), max(rates))} | self.tune.ranges.get(method, {})
        return Space(ranges, tuple(self.tune.options.get(method, ())))

    def _rates(self, method: str, cell: Cell) -> tuple[float, ...]:
        """The learning rates of the grid, or the ends of their range."""
        rates = self.tune.lr
        if self.tune.multiples:
            own = self.config(method, cell).lr
            rates = tuple(float(f"{own * factor:.6g}") for factor in rates)
        return (*rates, *self.tune.added.get((method, cell), ()))

    def candidates(self, method: str, cell: Cell) -> dict[str, Trial]:
        """What tuning tries for a method in a cell: the grid, or what a search has proposed so far."""
        if not self.tuned(method):
            return {}
        tried = self.tune.proposed.get((method, cell), [])
        if not self.tune.trials:
            options, rates = self.tune.options.get(method, [""]), self._rates(method, cell)
            tried = [{"option": option, "lr": lr} for option in options for lr in rates]
        return {label_of(trial): trial for trial in tried}

    def tuning_job(self, method: str, cell: Cell, candidate: str, seed: int) -> Job:
        """The run that tries a candidate with a seed."""
        return self._tuning_jobs(method, cell, candidate, seed)

    @functools.cached_property
    def _tuning_jobs(self) -> Callable[[str, Cell, str, int], Job]:
        """Tuning asks for all its runs after each one, and checking their settings takes long."""
        return functools.cache(self._make_tuning_job)

    def _make_tuning_job(self, method: str, cell: Cell, candidate: str, seed: int) -> Job:
        tune = self.tune
        own = {"epochs": tune.epochs, "eval_every": tune.eval_every}
        length = {name: value for name, value in own.items() if value is not None}
        tried = self.candidates(tune.same_lr.get(method, method), cell)[candidate]
        if method in tune.same_lr:
            tried = {"lr": tried["lr"]}
        changes = tried | length | {"seed": seed, "validation": tune.validation}
        config = self.config(method, cell, **changes)
        if config.budget_seconds is not None and tune.epochs is not None:
            changes |= self._shortened(self.config(method, cell, **tried), cell, tune.epochs)
            config = self.config(method, cell, **changes)
        return Job(method, cell, config, candidate)

    def _shortened(self, config: Config, cell: Cell, epochs: int) -> Settings:
        """Returns the length of a tuning run with a budget, which fewer epochs alone would not shorten.

        The first method's epochs determine the fraction, so that all methods get the same time.
        """
        whole = self.whole
        fraction = epochs / whole.config(next(iter(whole.methods)), cell).epochs
        return {
            "budget_seconds": float(f"{fraction * config.budget_seconds:.6g}"),
            "epochs": max(1, round(fraction * config.epochs)),
        }

    def tuning_pairs(self) -> list[tuple[str, Cell]]:
        """The methods and cells for which tuning chooses."""
        if self.tune is None:
            return []
        pairs = dict.fromkeys(
            (self.tune.same_lr.get(method, method), self.tuning_cell(cell, method))
            for method, cell in self.planned_pairs()
        )
        return [(m, cell) for m, cell in pairs if self.tuned(m) and self.applies(m, cell)]

    def tuning_jobs(self) -> list[Job]:
        """All runs by which learning rates may be chosen; `tuning.race` says which are called for."""
        return [
            self.tuning_job(method, cell, candidate, seed)
            for seed in (self.tune.seeds if self.tune else ())
            for method, cell in self.tuning_pairs()
            for candidate in self.candidates(method, cell)
        ]

    def jobs(self, choices: Choices | None = None) -> list[Job]:
        """The runs of the study, seed by seed, so that a part of them is a smaller study.

        With what tuning has chosen, those for which it has; else with the settings as they are.
        """
        own = lambda m, cell: {} if choices is None else choices.get((m, self.tuning_cell(cell, m)))
        return [
            Job(method, cell, self.config(method, cell, seed=seed, **changes))
            for seed in self.seeds
            for cell in self.cells
            for method in self.methods
            if self.applies(method, cell) and (changes := own(method, cell)) is not None
        ]

    @property
    def total(self) -> int:
        """How many runs the study has, without those of tuning."""
        return len(self.seeds) * len(self.planned_pairs())


def _matching(text: str, labels: Iterable[str]) -> set[str]:
    """The label that is this text, or else all that have it in them."""
    return {text} & {*labels} or {label for label in labels if text.lower() in label.lower()}


def label_of(trial: Trial) -> str:
    """What a candidate of tuning is called, as "mse, lr 0.1"."""
    numbers = [f"{k.removeprefix(HPARAM)} {v:g}" for k, v in trial.items() if k != "option"]
    return ", ".join(filter(None, [trial.get("option"), *numbers]))


def losses_recorded() -> list[str]:
    """What the means of feature losses are called where they are recorded."""
    return [f"{name}_loss" for name in losses.REGISTRY]


def registered() -> list[str]:
    """What is recorded in every evaluation of feature losses and metrics that are registered."""
    return [*losses_recorded(), *metrics.recorded()]


def default_metrics(config: Config) -> tuple[str, ...]:
    """Returns the keys of the first metric for the consensus model, the mean and the worst agent."""
    metric = config.metrics()[0]
    means = f"consensus_{metric.name}", f"local_{metric.name}_mean"
    # Agents that train alone have no consensus model, so for a task the agents' own models decide.
    return *(means if config.task is None else means[::-1]), _quantities.worst_agent(metric)


def own_data_metrics(config: Config) -> tuple[str, ...]:
    """Returns the keys of the first metric on the clients' own test examples."""
    name = config.metrics()[0].name
    return tuple(f"own_{name}_{kind}" for kind in ("mean", "worst", "pooled"))


def further_image_keys() -> list[str]:
    """Returns the keys that every new record on images has, but that an earlier one may lack."""
    return [
        "consensus_loss",
        "local_loss_mean",
        "local_balanced_accuracy_mean",
        *metrics.recorded(),
    ]


def has_slow_agents(config: Config) -> bool:
    """Returns whether the agents of a run differ in their `seconds_per_step`."""
    return len({literal(part) for part in str(config.seconds_per_step).split(",")}) > 1


def curve_keys(config: Config) -> list[str]:
    """Returns the keys that a record can have for every evaluation."""
    return [*_keys_of(config, (*CURVES, *TIMED_CURVES)), *losses_recorded()]


def comparable(config: Config | None = None) -> list[str]:
    """Returns the keys that a record can have for a whole run; by default, for a run on images.

    These are the final values, and the means of the feature losses over all epochs.
    """
    means = (f"{name}_mean" for name in losses_recorded())
    keys = (*SUMMARY, *_quantities.OF_CLOCK, *_quantities.BY_SPEED)
    return [*_keys_of(config, keys), *losses_recorded(), *means, *personal_keys(config)]


def personal_keys(config: Config | None = None) -> list[str]:
    """Returns the keys that the setting `personalize` can add to the end of a run."""
    if config is None or config.task is None:
        return [
            "personal_accuracy_own_distribution",
            "personal_accuracy_others",
            "own_accuracy_others",
        ]
    return [key for metric in config.metrics() for key in metric.personal_keys]


def _keys_of(config: Config | None, image_keys: Sequence[str]) -> list[str]:
    """Completes `CURVES` or `SUMMARY`. For a task, its metrics replace the accuracies."""
    if config is None or config.task is None:
        return [*image_keys, *further_image_keys()]
    task = config.task_for_labels()
    of_metrics = [key for metric in task.metrics for key in metric.keys]
    of_training = ["train_loss"] if task.loss_fn else ["cross_entropy", "train_accuracy"]
    others = [key for key in image_keys if "accuracy" not in key and key != "cross_entropy"]
    return [*of_metrics, *of_training, *others]
