"""A study is data: plans/NAME.toml lists methods x settings x seeds, and how to plot them.

docs/study_reference.md describes all fields.
"""

import dataclasses
import inspect
import math
import types
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ccl_jax._core import limits, ranges, settings
from ccl_jax._core.names import check_distinct, look_up, look_up_own
from ccl_jax.network.settings import SPEED_SETTINGS
from ccl_jax.runs import api
from ccl_jax.runs.config import Config
from experiments import extensions
from experiments._support.resolver import Layer, resolve
from experiments.study import _defaults, _paths, _quantities, figures, plan
from experiments.study._quantities import Quantity
from experiments.study.plan import Job, Settings, Study, Tune, comparable
from experiments.study.run_identity import default_of

FOLDER = Path(__file__).with_name("plans")

# A study's seeds are a list of their own; files and what is shown are the study's business.
_RESERVED = {
    *("seed", "seeds", "workdir", "resume", "progress", "figures", "on_divergence"),
    *("track", "track_project", "track_group", "compile_cache"),
}

_DECLARED = {k: kinds for k, kinds in settings.kinds(Config).items() if k not in _RESERVED}

# Keys of tables, with the types of their values.
_KEYS: dict[str, Any] = {
    **dict.fromkeys(["title", "claim", "question", "reference", "main"], str),
    **dict.fromkeys(["seeds", "metrics", "figures"], list),
    **dict.fromkeys(["settings", "axes", "methods", "against", "tune", "data", "overrides"], dict),
    **dict.fromkeys(["cell_by_cell", "ranking"], bool),
    **{"target": float | int | list, "budgets": float | int | list},
}
_TUNE_KEYS: dict[str, Any] = {
    **dict.fromkeys(["lr", "lr_times", "seeds", "each", "at", "methods"], list),
    **dict.fromkeys(["options", "same_lr", "ranges"], dict),
    **dict.fromkeys(["epochs", "eval_every", "trials", "extend"], int),
    **{"validation": float | int, "keep": float | int, "sampler": str},
    **{"margin": float | int, "check_same_lr": bool, "margin_counts_collapse": bool},
}
_FIGURE_KEYS: dict[str, Any] = {
    **dict.fromkeys(["kind", "title", "x", "y", "metric"], str),
    **{"log": bool, "difference": bool, "metrics": list},
}


def names(folder: Path = FOLDER) -> list[str]:
    """The names of all studies."""
    return sorted(path.stem for path in folder.glob("*.toml"))


def datasets(name: str, folder: Path = FOLDER) -> list[str]:
    """The names of a study's data tables; ValueError as of `load`."""
    return list(_data_tables(read(name, folder)))


def load(
    name: str,
    data: str | None = None,
    seeds: Sequence[int] = (),
    folder: Path = FOLDER,
    **changes: Any,
) -> Study:
    """Reads a study by its name, or the path of a file of one's own; ValueError if it is wrong.

    It is on the dataset `data`, by default its only one or digits, and has its own seeds unless others
    are given. `changes` are settings of all runs, stronger than the study's own.
    """
    table, short = read(name, folder), name
    if _is_file(name):
        folder, short = Path(name).parent, Path(name).stem
    limits.check_name("study", short)
    table = _paths.locate(table, folder)
    try:
        study = _study(short, data, table, tuple(seeds), changes)
    except ValueError as error:
        raise ValueError(f"study {short}: {error}") from error
    return dataclasses.replace(study, file=name if _is_file(name) else "")


def _is_file(name: str) -> bool:
    """Whether a study is given by the path of its plan."""
    return Path(name).suffix.lower() == ".toml"


def read(name: str, folder: Path = FOLDER) -> dict[str, Any]:
    """What stands in a study's file; ValueError as of `load`."""
    path = Path(name)
    if not _is_file(name):
        path = look_up("study", name, {each: folder / f"{each}.toml" for each in names(folder)})
    try:
        return limits.parse_toml(limits.read_settings(path))
    except (OSError, ValueError) as error:
        raise ValueError(f"study {name}: {error}") from error


def _data_tables(table: dict[str, Any]) -> dict[str, Any]:
    """Returns the [data.NAME] tables. A plan without any has one, named after its task or its main."""
    _check_table("the study", table, _KEYS)
    name = table.get("settings", {}).get("task") or table.get("main")
    return table.get("data") or ({str(name): {}} if name else {})


def _study(
    name: str, data: str | None, table: dict[str, Any], seeds: tuple[int, ...], changes: Settings
) -> Study:
    tables = _data_tables(table)
    if not tables:
        raise ValueError(
            "The plan has no [data.NAME] table and no task. Add a table such as [data.digits], or "
            'task = "NAME" under [settings].'
        )
    if data is None:
        data = next(iter(tables)) if len(tables) == 1 else "digits"
    own = look_up("dataset of this study", data, tables)
    limits.check_name("dataset", data)
    _check_table(f"data.{data}", own, _KEYS)
    whole = table | own
    every = {"eval_every": default_of("eval_every")}  # Whatever the mains' is, now or later.
    layers = (
        Layer("[settings]", _settings("settings", table.get("settings", {}))),
        Layer(f"[data.{data}]", _settings("settings", own.get("settings", {}))),
        Layer("flags", changes),
    )
    shown = {"progress": False, "figures": False}
    given = resolve(layers).settings
    defaults = _defaults.of(data, whole.get("main"), given.get("task"))
    defaults = defaults.replace(**every | shown | given)
    metrics = _metrics(whole, defaults)
    axes = {axis: _labels(f"axes.{axis}", x, "preset") for axis, x in whole.get("axes", {}).items()}
    methods = _labels("methods", whole.get("methods"), "preset")
    reference = whole.get("reference", next(iter(methods)))
    # What is said for all datasets may be of methods that this one does not have.
    against = {
        k: v for k, v in whole.get("against", {}).items() if k in methods or "methods" not in own
    }
    for method in filter(None, [reference, *against, *against.values()]):
        look_up("method", str(method), methods)
    study = Study(
        name,
        data,
        defaults,
        reference,
        against,
        axes,
        methods,
        tuple(_figure(figure, defaults) for figure in whole.get("figures", [])),
        _tune(whole["tune"], axes, methods) if whole.get("tune") else None,
        whole.get("title", name),
        whole.get("claim", ""),
        whole.get("question", ""),
        _seeds("seeds", seeds or whole.get("seeds", [])),
        metrics,
        _targets(whole.get("target", []), _quantities.of(metrics[0], defaults)),
        tuple(whole.get("seeds", [])),
        cell_by_cell=whole.get("cell_by_cell", False),
        budgets=_fractions("budgets", whole.get("budgets", [])),
        overrides=_overrides(whole.get("overrides", {}), axes, methods),
        ranking=whole.get("ranking", False),
        layers=layers,
        optional_metrics=() if whole.get("metrics") else plan.own_data_metrics(defaults),
    )
    _check_size(study)
    for axis, labels in axes.items():
        _check_different(f"axes.{axis}", labels)
    controls = study.tune.same_lr if study.tune else {}
    # One may be there as it is, tuned, and with the learning rate of another.
    _check_different(
        "methods",
        {m: x | {"tune": (study.tuned(m), controls.get(m))} for m, x in methods.items()},
    )
    jobs = _any_jobs(study)  # Building their Configs checks them.
    _check_same_metrics(study, jobs)
    _check_timed_metrics(study, jobs)
    _check_personal_metrics(study, jobs)
    return study


def _check_size(study: Study) -> None:
    """Raises ValueError if a study has too many runs, without listing them."""
    points = math.prod(map(len, study.axes.values()))
    runs = points * len(study.methods) * len(study.seeds)
    tuning_runs = 0
    if (tune := study.tune) is not None:
        options = [len(tune.options.get(m, [""])) for m in study.methods if study.tuned(m)]
        candidates = sum(tune.trials or count * (len(tune.lr) + tune.extend) for count in options)
        tuned_points = math.prod(len(study.axes[axis]) for axis in set(tune.each))
        tuning_runs = tuned_points * candidates * len(tune.seeds)
    if runs + tuning_runs > limits.STUDY_RUNS:
        of_tuning = f", and up to {tuning_runs:,} for [tune]" if tuning_runs else ""
        raise ValueError(
            f"The plan has {runs:,} runs (grid points: {points:,}; methods: {len(study.methods):,}; "
            f"seeds: {len(study.seeds):,}){of_tuning}, but the limit is {limits.STUDY_RUNS:,}. A grid "
            "has every combination of the labels of its axes. Use fewer axes, labels, seeds or trials."
        )


def _metrics(table: dict[str, Any], defaults: Config) -> tuple[str, ...]:
    """Returns the keys that a plan reports. The first one decides."""
    usual = plan.default_metrics(defaults)
    keys = tuple(table.get("metrics") or usual)
    for key in keys:
        look_up_own("metric", str(key), dict.fromkeys(comparable(defaults)))
    check_distinct("metrics", keys)
    first = _quantities.of(keys[0], defaults)
    if table.get("tune") and first.is_of_clock:
        raise ValueError(
            f"With [tune], the first entry of metrics must measure the models, but {keys[0]} does "
            f"not. Put a metric such as {usual[0]} first."
        )
    if (table.get("tune") or table.get("ranking")) and not first.has_direction:
        raise ValueError(
            f"With {'[tune]' if table.get('tune') else 'ranking'}, the first entry of metrics must "
            f"have a direction, but {keys[0]} has none. Put a metric such as {usual[0]} first."
        )
    return keys


def _check_same_metrics(study: Study, jobs: Sequence[Job]) -> None:
    """Raises ValueError if a method or an axis selects a task that lacks the metrics of the study."""

    def declared(config: Config) -> set[tuple[str, bool, str]]:
        return {(x.name, x.higher_is_better, x.unit) for x in config.metrics()}

    used = {x.metric.name for x in map(study.quantity, study.metrics) if x.metric}
    for job in jobs:
        if (job.config.task is None) != (study.defaults.task is None):
            raise ValueError(
                f"{job} changes between images and a task. Set task under [settings] too, or give "
                "each of them its own [data.NAME] table."
            )
        lacking = {name for name, *_ in declared(study.defaults) - declared(job.config)}
        if names := sorted(lacking & used):
            raise ValueError(
                f"The task {job.config.task} does not have the metric {names[0]} of the task "
                f"{study.defaults.task} with the same direction and unit. Give each task its own "
                "[data.NAME] table."
            )


def _check_timed_metrics(study: Study, jobs: Sequence[Job]) -> None:
    """Raises ValueError if the plan lists a metric that none of its runs has the speeds for."""
    for key in study.metrics:
        if key in _quantities.OF_CLOCK and not any(job.config.speeds() for job in jobs):
            raise ValueError(
                f"metrics lists {key}, but no run has speeds. Set seconds_per_step, bandwidth_mbps or "
                "latency_ms, or remove this metric."
            )
        if key in _quantities.BY_SPEED and not any(plan.has_slow_agents(x.config) for x in jobs):
            raise ValueError(
                f"metrics lists {key}, but all agents are equally fast. Set seconds_per_step to a "
                "list with one value per agent, or remove this metric."
            )


def _check_personal_metrics(study: Study, jobs: Sequence[Job]) -> None:
    """Raises ValueError if a method lacks the personal models that a metric of the plan evaluates."""
    keys = [key for key in study.metrics if key in plan.personal_keys(study.defaults)]
    without = [job.method for job in jobs if not job.config.personalize]
    # Other metrics may have gaps, but the first one decides.
    if keys and without and (keys[0] == study.metrics[0] or len(without) == len(jobs)):
        raise ValueError(
            f"metrics lists {keys[0]}, but the method {without[0]} has no personal models. Add "
            "personalize = true to [settings], or remove this metric."
        )


def _check_inherited_rates(study: Study) -> None:
    """Raises ValueError if a skipped run would leave a planned run without its learning rate."""
    controls = study.tune.same_lr if study.tune else {}
    for method, cell in study.planned_pairs():
        if (source := controls.get(method)) is None:
            continue
        tuned_at = study.tuning_cell(cell, method)
        is_checked = method in study.checked_controls(source)
        for needed in [source, method] if is_checked else [source]:
            if not study.applies(needed, tuned_at):
                raise ValueError(
                    f"The learning rate of {method} is chosen at {', '.join(tuned_at)}, but {needed} "
                    "is skipped there. Remove the skip, or change tune.at or tune.each."
                )


def add_methods(study: Study, texts: Sequence[str]) -> Study:
    """Returns the study with further methods, each given as ALGORITHM[,SETTING=VALUE...].

    A name that is not a setting is a hyperparameter of the algorithm. The text is the method's label.

    Raises:
      ValueError: If a text is malformed, or is already the label of a method.
    """
    methods = dict(study.methods)
    for text in texts:
        algorithm, *assignments = text.split(",")
        if text in methods:
            raise ValueError(
                f"--add={text}: the study already has this method. Remove the flag, or add a setting, "
                f"as in --add={text},weight_decay=0."
            )
        if not all("=" in assignment for assignment in assignments):
            raise ValueError(
                f"--add={text} is not of the form ALGORITHM,SETTING=VALUE, such as --add=mine,lr=0.01."
            )
        table: Settings = {"algorithm": algorithm}
        for assignment in assignments:
            name, _, value = assignment.partition("=")
            if name in _DECLARED and name != "hparam":
                table[name] = _from_text(value, _DECLARED[name])
            else:
                table.setdefault("hparam", []).append(assignment.removeprefix("hparam="))
        methods[text] = _settings(f"--add={text}", table)
    tune = study.tune
    if tune is not None and tune.methods:
        tune = dataclasses.replace(tune, methods=(*tune.methods, *texts))
    study = dataclasses.replace(study, methods=methods, tune=tune, added=tuple(texts))
    _check_size(study)
    return study


def _from_text(text: str, kinds: Sequence[Any]) -> Any:
    return text if str in kinds or tuple[str, ...] in kinds else settings.literal(text)


def check(study: Study) -> None:
    """Checks what can be known of a study's runs before the first one; ValueError names a wrong one."""
    _check_inherited_rates(study)
    for job in _any_jobs(study):
        try:
            api.check_settings(job.config)
        except ValueError as error:
            said = extensions.blame(error) or error
            raise ValueError(f"study {study.name}: {job}: {said}") from error


def _any_jobs(study: Study) -> list[Job]:
    """What jobs there will be, whatever tuning chooses; of a search, those at the ends of its ranges."""
    if study.tune is not None and study.tune.trials:
        ends = {pair: study.space(*pair).ends() for pair in study.tuning_pairs()}
        study = dataclasses.replace(study, tune=dataclasses.replace(study.tune, proposed=ends))
    return [*study.tuning_jobs(), *study.jobs()]


def _tune(table: dict[str, Any], axes: Mapping[str, Any], methods: Mapping[str, Any]) -> Tune:
    _check_table("tune", table, _TUNE_KEYS)
    grids = [table[key] for key in ("lr", "lr_times") if table.get(key)]
    if len(grids) != 1 or "validation" not in table:
        raise ValueError(
            "[tune] requires either lr = [...] or lr_times = [...], and a validation fraction such as "
            "validation = 0.2."
        )
    rates = tuple(settings.read(Config, "lr", lr, "tune.lr") for lr in grids[0])
    check_distinct("tune.lr", rates)
    held_out, keep = float(table["validation"]), float(table.get("keep", 1.0))
    ranges.check_range("tune.validation", held_out, ranges.INSIDE)
    ranges.check_range("tune.keep", keep, ranges.UP_TO_1)
    each, tuned = (tuple(table.get(key, [])) for key in ("each", "methods"))
    for axis in each:
        look_up("axis", str(axis), axes or {"none": {}})
    at = tuple(table.get("at", []))
    for label in at:
        look_up("axis label", str(label), {x: None for labels in axes.values() for x in labels})
    options = {m: _labels(f"tune.options.{m}", x) for m, x in table.get("options", {}).items()}
    same, wide = table.get("same_lr", {}), table.get("ranges", {})
    for method in (*tuned, *options, *same, *same.values(), *wide):
        look_up("method", str(method), methods)
    for method, labels in options.items():
        _check_different(f"tune.options.{method}", labels)
    for method, other in same.items():
        if (tuned and other not in tuned) or other in same or method in options:
            raise ValueError(
                f"tune.same_lr.{method} = {other!r} is invalid: {other} must be a tuned method, and "
                f"{method} must have no tune.options."
            )
    trials = table.get("trials", 0)
    if table.get("sampler", "grid") != ("tpe" if trials else "grid") or (wide and not trials):
        raise ValueError(
            'A search in [tune] requires both sampler = "tpe" and a number of trials, such as '
            "trials = 40. [tune.ranges] is allowed only in a search."
        )
    if trials:
        _ends("tune.lr", rates)
    extend = table.get("extend", 0)
    ranges.check_range("tune.extend", extend, ranges.at_least(0))
    if extend and (trials or len(rates) < 2):
        raise ValueError(
            "tune.extend requires a grid of at least two learning rates. Add rates, or remove it."
        )
    _check_stability_rules(table)
    return Tune(
        *(rates, held_out, _seeds("tune.seeds", table.get("seeds", [])), each, options, same),
        *(table.get("epochs"), table.get("eval_every"), keep, "lr_times" in table, tuned, trials),
        {method: _ranges(f"tune.ranges.{method}", own) for method, own in wide.items()},
        extend=extend,
        at=at,
        margin=table.get("margin"),
        check_same_lr=table.get("check_same_lr", False),
        margin_counts_collapse="margin" in table and table.get("margin_counts_collapse", True),
    )


def _check_stability_rules(tune: dict[str, Any]) -> None:
    if "margin" in tune:
        if not 1 < tune["margin"] < math.inf:
            raise ValueError(
                f"tune.margin must be a factor above 1, but is {tune['margin']}. For example, "
                "margin = 4 accepts learning rates up to a quarter of the lowest diverged rate."
            )
        if any(set(searched) - {"lr"} for searched in tune.get("ranges", {}).values()):
            raise ValueError(
                "tune.margin cannot be combined with a search over other settings than lr, because "
                "they may have caused a divergence. Remove margin or [tune.ranges]."
            )
    elif "margin_counts_collapse" in tune:
        raise ValueError(
            "tune.margin_counts_collapse requires tune.margin. Add a margin such as margin = 4, or "
            "remove margin_counts_collapse."
        )
    if tune.get("check_same_lr") and not tune.get("same_lr"):
        raise ValueError(
            "tune.check_same_lr requires tune.same_lr. Add same_lr = { METHOD = BASELINE }, or "
            "remove check_same_lr."
        )


def _overrides(
    table: dict[str, Any], axes: Mapping[str, Any], methods: Mapping[str, Any]
) -> dict[str, dict[str, Settings | None]]:
    """The settings of single methods at single axis labels; None where the plan says "skip"."""
    labels = {label: dict | str for labels in axes.values() for label in labels}
    overrides: dict[str, dict[str, Settings | None]] = {}
    for method, by_label in table.items():
        look_up("method", method, methods)
        where = f"overrides.{method}"
        _check_table(where, by_label, labels)
        overrides[method] = {
            label: None if value == "skip" else _settings(f"{where}.{label}", value)
            for label, value in by_label.items()
        }
    return overrides


def _ranges(where: str, table: Any) -> dict[str, tuple[float, float]]:
    """What a search chooses for a method, with its hyper-parameters as `hparam.NAME`."""
    _check_table(where, table, dict.fromkeys(_DECLARED, list) | {"hparam": dict})
    read = lambda name, ends: [settings.read(Config, name, x, f"{where}.{name}") for x in ends]
    given = {name: read(name, ends) for name, ends in table.items() if name != "hparam"}
    given |= {f"hparam.{name}": ends for name, ends in table.get("hparam", {}).items()}
    return {name: _ends(f"{where}.{name}", ends) for name, ends in given.items()}


def _ends(where: str, given: Any) -> tuple[float, float]:
    match given:
        case [int() | float() as low, int() | float() as high] if 0 < low < high:
            return low, high
    raise ValueError(f"{where} must be a range [LOW, HIGH] with 0 < LOW < HIGH, but is {given!r}.")


def _figure(table: Any, defaults: Config) -> dict[str, Any]:
    """A figure's table; its other keys are the arguments of the function that draws this kind."""
    _check_table("figures", table, _FIGURE_KEYS)
    draw = look_up("kind of figure", table.get("kind", ""), figures.KINDS)
    options = {key: value for key, value in table.items() if key not in ("kind", "title")}
    try:
        inspect.signature(draw).bind(None, **options)
    except TypeError as error:
        raise ValueError(f"figures.{table['kind']}: {error}") from error
    recorded = comparable(defaults)
    for key in options.keys() & {"x", "y", "metric"}:
        look_up(f"{key} of a figure", options[key], dict.fromkeys([*recorded, *_DECLARED]))
    for metric in options.get("metrics", ()):
        look_up_own("metric of a figure", str(metric), dict.fromkeys(recorded))
    return table


def _labels(where: str, table: Any, *others: str) -> dict[str, Settings]:
    if not table or not isinstance(table, dict):
        raise ValueError(f"{where} must be a table of LABEL = {{settings}}, but is {table!r}.")
    return {label: _settings(f"{where}.{label}", own, *others) for label, own in table.items()}


def _settings(where: str, table: Any, *others: str) -> Settings:
    """Settings as a Config wants them, and texts for `others`."""
    _check_table(where, table, dict.fromkeys(_DECLARED, object) | dict.fromkeys(others, str))
    found = {}
    for name, value in table.items():
        if value == "default" and types.NoneType in _DECLARED.get(name, ()):
            value = None
        elif name == "hparam" and isinstance(value, dict):
            value = [f"{key}={each}" for key, each in value.items()]
        elif isinstance(value, list) and name not in SPEED_SETTINGS:
            value = list(map(str, value))
        elif isinstance(value, str) and tuple[str, ...] in _DECLARED.get(name, ()):
            value = [value]  # Like a repeatable flag that is passed once.
        read = name not in others
        found[name] = settings.read(Config, name, value, f"{where}.{name}") if read else value
    return found


def _check_table(where: str, table: Any, known: Mapping[str, Any]) -> None:
    """Makes sure that a table has known keys only, with values of their types."""
    if not isinstance(table, dict):
        raise ValueError(f"{where} must be a table, but is {table!r}.")
    for key, value in table.items():
        kind = look_up(f"key of {where}", key, known)
        if not isinstance(value, kind):
            wanted = getattr(kind, "__name__", kind)
            raise ValueError(f"{key} in {where} must have type {wanted}, but is {value!r}.")


def _check_different(where: str, labels: Mapping[str, Settings]) -> None:
    """Two labels with the same settings would be the same runs, counted twice."""
    first_labels: dict[frozenset[Any], str] = {}
    for label, table in labels.items():
        first = first_labels.setdefault(frozenset(table.items()), label)
        if first != label:
            raise ValueError(
                f"{where}: {first!r} and {label!r} have the same settings. Remove one."
            )


def _seeds(where: str, given: Sequence[Any]) -> tuple[int, ...]:
    """One run is one sample: a seed that is there twice would count twice."""
    if not given or not all(type(seed) is int for seed in given):
        raise ValueError(f"{where} must be a non-empty list of integers, but is {list(given)}.")
    check_distinct(where, given)
    return tuple(given)


def _targets(given: Any, quantity: Quantity) -> tuple[float, ...]:
    """Returns values of the deciding metric. A percentage is written as a fraction."""
    if quantity.is_share:
        return _fractions("target", given)
    values = given if isinstance(given, list) else [given]
    if not all(type(value) in (int, float) and math.isfinite(value) for value in values):
        raise ValueError(
            f"target must be a finite number or a list of such numbers, but is {given}."
        )
    check_distinct("target", values)
    return tuple(map(float, values))


def _fractions(where: str, given: Any) -> tuple[float, ...]:
    """Different numbers above 0 and up to 1; one may stand by itself."""
    found = given if isinstance(given, list) else [given]
    if not all(type(part) in (int, float) and 0 < part <= 1 for part in found):
        raise ValueError(
            f"{where} must be a number in (0, 1] or a list of such numbers, but is {given}."
        )
    check_distinct(where, found)
    return tuple(map(float, found))
