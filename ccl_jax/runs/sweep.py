"""Several runs in one work directory: the seeds of an experiment, and methods beside each other.

They are a list of settings. Each is a run like any other, in a directory of its own.
"""

import contextlib
import dataclasses
import functools
import os
import signal
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from ccl_jax import plots
from ccl_jax._core import messages
from ccl_jax._core.settings import as_given
from ccl_jax.data.dataset import Dataset, StreamedDataset
from ccl_jax.devices import hosts
from ccl_jax.runs import adapters, api, pool, trainer
from ccl_jax.runs.checkpoints import Stopped, check_utf8
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import (
    as_begun,
    check_directory,
    new_workdir,
    request_devices,
)
from ccl_jax.runs.reporting import chance, console, curves, drawing, over_seeds, partial_results
from ccl_jax.runs.reporting.personal import describe as describe_personal
from ccl_jax.runs.results import describe_partition
from ccl_jax.runs.storage import permissions, signals
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.runs.storage.saved_settings import SWEEP_FILE
from ccl_jax.runs.summary import (
    MEGABYTES,
    ROUNDS,
    accuracy_legend,
    differences_table,
    has_one_model,
    results_table,
    seeds_table,
)
from ccl_jax.runs.trainer import Result
from ccl_jax.training.divergence import Diverged


class Ended(NamedTuple):
    """One of several runs: its settings, with its directory, and what it gave."""

    config: Config
    result: Result

    @property
    def directory(self) -> RunDirectory:
        """Where its files are."""
        return RunDirectory(str(self.config.workdir))


@messages.python_names()
def train_seeds(config: Config, seeds: Sequence[int]) -> dict[int, Result]:
    """Trains one run for each seed, in the subdirectories `seed-N` of the work directory.

    The dataset is read once, and a run that diverges does not stop the others. To use arrays or other
    objects, call `train` in a loop instead.

    Args:
      config: The settings of all runs, except for the seed. With `resume`, runs that were started
        continue.
      seeds: Distinct seeds, at least one.

    Returns:
      A dictionary from each seed to the summary of its run (the content of `summary.json`), or to the
      `Diverged` error that ended it. `load_run` reads the models from the subdirectories.

    Raises:
      ValueError: If the seeds, the settings or the work directory cannot be used.
      Stopped: If a signal interrupts a run. The same call with `resume=True` continues.

    Example:
      >>> config = ccl_jax.Config(agents=2, partition="iid", epochs=1, figures=False, quiet=True)
      >>> summaries = ccl_jax.train_seeds(config.replace(workdir="runs/seeds"), [0, 1])
      >>> [summary["seed"] for summary in summaries.values()]
      [0, 1]
    """
    seeds = as_given(tuple(seeds))  # An array of NumPy has no truth value.
    if len(set(seeds)) < len(seeds) or not seeds:
        raise ValueError(
            f"seeds are {list(seeds)}; pass at least one seed, and each seed only once"
        )
    _, ended = train_all(config, by_seed(config, seeds))
    return {run.config.seed: run.result for run in ended}


def by_seed(
    config: Config, seeds: Sequence[int] | None = None, below: str = ""
) -> dict[str, Config]:
    """The runs of an experiment, by their places in the work directory.

    Args:
      config: The settings.
      seeds: The seeds; default: those that the settings ask for.
      below: Folder of these runs.
    """
    if seeds is None:
        if config.seeds == 1:
            return {below: config}
        seeds = range(config.seed, config.seed + config.seeds)
    return {str(Path(below, f"seed-{seed}")): config.replace(seed=seed, seeds=1) for seed in seeds}


def members(config: Config, runs: Mapping[str, Config]) -> tuple[RunDirectory, list[Config]]:
    """Gives runs their places in one work directory, and checks them before the first one trains.

    Args:
      config: What they have in common. With `resume`, those that have begun go on.
      runs: By its place in the work directory, the settings of each.

    Returns:
      The work directory, and the runs with theirs.

    Raises:
      ValueError: Some settings do not fit, or there is no run to go on with.
    """
    with hosts.together():
        request_devices(config)  # Before JAX starts.
        for own in dict.fromkeys(own.replace(seed=config.seed) for own in runs.values()):
            api.check_settings(own)
        workdir = RunDirectory(config.workdir or new_workdir(config))
        begun = {place for place in runs if (workdir.path / place / "config.json").exists()}
        if config.workdir is None:
            check_utf8(workdir.path)
            workdir.claim()
        elif not config.resume:
            workdir.check_free()
        elif not begun:
            raise ValueError(f"{workdir.path} holds none of these runs; {_remedy(workdir)}")
        found = []
        for place, own in runs.items():
            own = own.replace(
                workdir=str(workdir.path / place), resume=config.resume and place in begun
            )
            identify = adapters.of(own).identify_model
            check_directory(own, RunDirectory(workdir.path / place), identify)
            found.append(own)
    return workdir, found


def _remedy(workdir: RunDirectory) -> str:
    """What to do where there is none of the runs that are asked for."""
    if (workdir.path / "config.json").exists():
        return "it holds a single run, which --workdir and --resume continue without other flags"
    if below := workdir.below():
        return f"it holds the runs {', '.join(below)}; pass the flags that started them"
    return "omit --resume to start them"


def train_all(
    config: Config,
    runs: Mapping[str, Config],
    dataset: Dataset | StreamedDataset | None = None,
    *,
    methods: Sequence[str] = ("",),
) -> tuple[RunDirectory, list[Ended]]:
    """Trains runs in one work directory, one after another. One that diverges does not end the others.

    Args:
      config: As of `members`, and so are `runs`.
      dataset: The dataset, if it is loaded already; else it is read once.
      methods: The folders of the methods, in the order in which they are shown.

    Returns:
      The work directory, and the runs with what they gave.

    Raises:
      checkpoints.Stopped, OSError, ValueError: As `trainer.execute`.
    """
    workdir, configs = members(config, runs)
    read = functools.cache(lambda: dataset or api.read(config))
    said: set[str] = set()
    folders = {place.partition("/")[0] for place in runs}

    def train(own: Config) -> Result:
        with hosts.together():
            run = api.build(own, read())
        notes = tuple(note for note in run.data.notes if note not in said)
        said.update(notes)
        run = dataclasses.replace(run, data=dataclasses.replace(run.data, notes=notes))
        if hosts.is_first():
            permissions.protect(workdir.path, folders)
        if signals.in_command():
            workdir.write_json(SWEEP_FILE, {"settings": vars(config), "methods": list(methods)})
        try:
            return trainer.execute(run)
        except Diverged as error:
            hosts.note(f"{own.label}, seed {own.seed}: {error}")
            return error

    with console.heedless_stderr(), _interruptible(workdir, configs):
        try:
            return workdir, [Ended(*each) for each in pool.run_all(configs, train)]
        except ValueError:
            if config.workdir is None:  # Nothing may be in it yet.
                with contextlib.suppress(OSError):
                    os.removedirs(workdir.path)
            raise


@contextlib.contextmanager
def _interruptible(workdir: RunDirectory, runs: Sequence[Config]) -> Iterator[None]:
    """In a command, Ctrl-C shows the results so far and the command that continues."""
    try:
        with signals.resumable(console.resume_command(workdir.path)):
            yield
    except Stopped as stopped:
        if stopped.signal == signal.SIGINT and signals.in_command() and hosts.is_first():
            partial_results.show(workdir, runs)
        raise


def main(
    config: Config,
    given: frozenset[str] | None = None,
    dataset: Dataset | StreamedDataset | None = None,
) -> None:
    """The main of most experiments: one run or several seeds, and their results on the terminal.

    `given` names the settings that were on the command line, if there is one.
    """
    if config.workdir and config.resume and given is not None and "epochs" not in given:
        config = as_begun(config, RunDirectory(config.workdir), ["epochs"])
    without_losses = config.replace(
        lambda_m=0.0, lambda_d=0.0, feature_loss=(), cross_neighbors=None, logit_adjustment=0.0
    )
    if config.baseline and without_losses.label != config.label:
        # The run itself stays in the work directory, where it is without a baseline.
        finish(config, *compare(config, {"baseline": without_losses, "": config}, dataset))
    elif config.seeds > 1:
        finish(config, *compare(config, {"": config}, dataset))
    else:
        with _drawing([config]):
            run = api.prepare(config, dataset)
            with _interruptible(run.directory, [config.replace(workdir=str(run.directory.path))]):
                summary = trainer.execute(run)
        _tell_result(run.config, run.directory, summary)
        tell_personal([summary])
        tell_next(config, run.directory)


def _tell_result(config: Config, directory: RunDirectory, summary: dict[str, Any]) -> None:
    """The report on a table has the scores of the consensus model, which are not repeated."""
    reported = config.task and adapters.tasks.table_report.describe_scores(directory)
    if reported:
        hosts.tell(reported)
    if not (reported and has_one_model(summary, config.metrics()[0])):
        hosts.tell(results_table([summary], omitted=["consensus"] if reported else []))
        hosts.tell(accuracy_legend(config))
    elif not config.is_fitted_exactly:
        megabytes, rounds = (x.cell([summary.get(x.metric)]) for x in (MEGABYTES, ROUNDS))
        hosts.tell(f"With {config.label}, each agent has sent {megabytes} MB in {rounds} rounds.")


def compare(
    config: Config,
    methods: Mapping[str, Config],
    dataset: Dataset | StreamedDataset | None = None,
) -> tuple[RunDirectory, list[Ended]]:
    """Trains methods, or one with several seeds, on the same data, and shows their results.

    Args:
      config: What they have in common.
      methods: The settings of each by the name of its folder, in the order in which they are shown. The
        last one, which often has something of one's own, trains first: a mistake in it shows at once.
      dataset: The dataset, if it is loaded already.

    Returns:
      The work directory, and the runs with what they gave, for `finish`.
    """
    runs: dict[str, Config] = {}
    for name, each in reversed([*methods.items()]):
        runs |= by_seed(each, below=name)
    labels = [each.label for each in methods.values()]
    with _drawing(methods.values()):
        workdir, ended = train_all(config, runs, dataset, methods=list(methods))
        ended.sort(key=lambda run: labels.index(run.config.label))
        _show(config, workdir, ended)
    return workdir, ended


def _drawing(configs: Iterable[Config]) -> contextlib.AbstractContextManager[None]:
    """Draws figures in the background, unless a tracker needs them as soon as a run ends."""
    can_wait = all(config.figures and not config.track for config in configs)
    return drawing.in_background() if can_wait else contextlib.nullcontext()


def _show(config: Config, workdir: RunDirectory, ended: list[Ended]) -> None:
    """Prints the results of a comparison, and draws them."""
    if hosts.is_first() and (summaries := _summaries(ended)):
        if config.seeds == 1:
            workdir.write_json("comparison.json", {each["label"]: each for each in summaries})
        print(_tables(ended, has_seeds=config.seeds > 1))
        if len(summaries) < len(ended):
            print(chance.rule(config.task))
        print(accuracy_legend(config))
        tell_personal(summaries)
        graph = f"{config.agents} agents on a {config.topology}"
        title = f"{config.data_name}, {graph}, {describe_partition(config)}"
        draw(workdir, ended, title)
        split = ended[0].directory.path / "figures" / "partition.png"
        if split.exists():  # Not with --nofigures.
            print(f"data partition: {split}")


def _summaries(ended: Sequence[Ended]) -> list[dict[str, Any]]:
    """The summaries of the runs that have not diverged."""
    return [run.result for run in ended if not isinstance(run.result, Diverged)]


def _entry(run: Ended, ended: Sequence[Ended]) -> dict[str, Any]:
    """Returns the summary with which a run counts next to the others."""
    config, result = run
    if not isinstance(result, Diverged):
        return result
    names = {"label": config.label, "seed": config.seed, "dataset": config.dataset}
    levels = over_seeds.of_diverged(run.directory, config.dataset, str(result), _summaries(ended))
    return {**names, **levels, "metrics": [metric.to_json() for metric in config.metrics()]}


def _tables(ended: Sequence[Ended], has_seeds: bool) -> str:
    """Returns tables of all runs, of means over seeds, and of differences between the methods."""
    metric, rows = ended[0].config.metrics()[0], []
    methods: dict[str, dict[int, dict[str, Any]]] = {}
    for entry in (_entry(run, ended) for run in ended):
        methods.setdefault(entry["label"], {})[entry["seed"]] = entry
        name = f"{entry['label']}, seed {entry['seed']}" if has_seeds else entry["label"]
        rows.append(entry | {"label": f"{name} (diverged)" if "diverged" in entry else name})
    tables = (
        results_table(rows, metric),
        seeds_table([list(runs.values()) for runs in methods.values()]) if has_seeds else "",
        differences_table(methods, metric),
    )
    return "\n\n".join(filter(None, tables))


def tell_personal(summaries: Sequence[Mapping[str, Any]]) -> None:
    """Prints the scores of the personal models, if the runs have any."""
    if text := describe_personal(summaries):
        hosts.tell(f"\n{text}")


def draw(workdir: RunDirectory, ended: Sequence[Ended], title: str = "") -> None:
    """Draws the metric that decides, a curve a method, and prints the figure's file.

    Several seeds of a method are one curve: their mean, in a band from the lowest to the highest.
    Diverged runs continue at chance level.
    """
    config = ended[0].config
    if not (hosts.is_first() and config.figures):
        return
    metric = config.metrics()[0]
    with plots.attempt(workdir.path / "figures" / f"{metric.name}.png"):
        rows = {}
        for label in dict.fromkeys(run.config.label for run in ended):
            runs = [run for run in ended if run.config.label == label]
            stored = [run.directory.read_metrics() for run in runs]
            rows[label] = over_seeds.continued(stored, [_entry(run, ended) for run in runs], metric)
        file = workdir.figures / f"{metric.name}.png"  # Which makes the folder.
        plot = functools.partial(curves.draw, rows, title=title, metric=metric)
        drawing.draw(file, plot)
        drawing.finish()
        if file.is_file():
            _, axis = plots.horizontal_axis(seed for seeds in rows.values() for seed in seeds)
            print(f"{metric.name} against {axis}: {file}")


def finish(config: Config, workdir: RunDirectory, ended: Sequence[Ended]) -> None:
    """The end of a main with several runs: `tell_next`, and an error if some have diverged."""
    diverged = [run.result for run in ended if isinstance(run.result, Diverged)]
    if len(diverged) < len(ended):
        tell_next(config, workdir, ended)
    if diverged:
        raise Diverged(
            f"{len(diverged)} of {len(ended)} runs diverged. The last one: {diverged[-1]}"
        )


def tell_next(config: Config, workdir: RunDirectory, ended: Sequence[Ended] = ()) -> None:
    """Prints where results are, and what can be done next: of several runs, with the best one."""
    hosts.tell(f"run directory: {workdir.path}")
    metric = config.metrics()[0]
    key = f"local_{metric.name}_mean"
    scores = {
        run.directory.path: metric.sign * run.result[key]
        for run in ended
        if not isinstance(run.result, Diverged) and run.result[key] is not None
    }
    if not config.quiet:
        best = max(scores, key=scores.__getitem__, default=None)
        hosts.tell(console.what_next(workdir.path, config, best))
