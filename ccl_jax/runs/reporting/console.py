"""What a run shows of its work on the terminal, and that it works where nobody looks.

All of it goes to stderr: a line at the start, what is compiled and for how long, and on a terminal a
bar; where nobody looks, as in a file, a line every few minutes in its place.
"""

import argparse
import bisect
import contextlib
import os
import shlex
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, TextIO

import jax
from tqdm import tqdm

from ccl_jax import algorithms, tasks
from ccl_jax._core import launcher
from ccl_jax.data.feeds import Feed
from ccl_jax.devices import hosts
from ccl_jax.models import model_files, pretrained
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import Run, feeding
from ccl_jax.runs.storage.signals import nothing_to_save
from ccl_jax.training import loop
from ccl_jax.training.progress import Progress, Row


@contextlib.contextmanager
def usable_streams() -> Iterator[None]:
    """Gives a program a stdout and stderr it can write to, whatever it was started with.

    Services and cron may start it without them, a terminal may close, a pipe's reader leave. Whatever
    happens to stderr is passed over: it is there for messages. Errors of stdout are raised, as results
    would be lost; characters that it does not know are written as escapes.
    """
    with (
        heedless_stderr(),
        open(os.devnull, "w") as nowhere,
        contextlib.redirect_stdout(sys.stdout or nowhere) as stdout,
    ):
        if hasattr(stdout, "reconfigure"):
            stdout.reconfigure(errors="backslashreplace")
        try:
            yield
        finally:
            flush_or_drop(stdout)


@contextlib.contextmanager
def heedless_stderr() -> Iterator[None]:
    """Passes over whatever happens to stderr: it may be missing, closed, or have no reader."""
    # A number that is free would go to the next file that is opened, and libraries write to 2.
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)
    with open(os.devnull, "w") as nowhere:
        lost = getattr(sys.stderr, "closed", sys.stderr is None)
        with contextlib.redirect_stderr(_Heedless(nowhere if lost else sys.stderr)):
            yield


def flush_or_drop(stream: TextIO) -> None:
    """Writes out what a stream holds; where that fails, all of it goes nowhere from now on."""
    try:
        stream.flush()
    except (OSError, ValueError):
        # Python would try again at its end, and complain.
        with contextlib.suppress(OSError, ValueError), open(os.devnull, "w") as nowhere:
            os.dup2(nowhere.fileno(), stream.fileno())


class _Heedless:
    """A stream on which whatever fails is passed over."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        with contextlib.suppress(OSError, ValueError):
            self._stream.write(text)
        return len(text)

    def flush(self) -> None:
        flush_or_drop(self._stream)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def size() -> os.terminal_size:
    """Columns and rows of the terminal that stderr is; 80 x 24 where it does not say."""
    try:
        columns, rows = os.get_terminal_size(sys.stderr.fileno())
    except (AttributeError, OSError, ValueError):  # no terminal, or closed
        columns, rows = 0, 0
    return os.terminal_size((columns or 80, rows or 24))


@contextlib.contextmanager
def waiting(text: str, every_seconds: float = 1.0) -> Iterator[None]:
    """Says on stderr what is being waited for and, when it is there, how long it took, in one line.

    On a terminal the line also tells how long it has taken so far.
    """
    began, over, on_terminal = time.monotonic(), threading.Event(), sys.stderr.isatty()
    seconds = lambda: f"{time.monotonic() - began:.0f} s"
    say = lambda text: print(text, end="", file=sys.stderr, flush=True)

    def tick() -> None:
        while on_terminal and not over.wait(every_seconds):
            say(f"\r{text} ... {seconds()}")

    say(f"{text} ... ")
    thread = threading.Thread(target=tick, daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
        say(f"\r{text} ... {seconds()}\n" if on_terminal else f"{seconds()}\n")


# Up to so many columns, what a bar says would be cut off before the accuracies.
_NARROW = 120
_NARROW_BAR = "{percentage:3.0f}%|{bar}| {n_fmt}/{total_fmt} [{elapsed}<{left}{postfix}]"
_WIDE_BAR = "{l_bar}{bar}| {n_fmt}/{total_fmt} [{elapsed}<{left}, {rate_fmt}{postfix}]"
# Without a bar, the first line comes after 10 seconds, and later ones are at least a minute apart.
_FIRST_SECONDS, _LINE_SECONDS = 10, 60
# A short run prints only a few lines, but the log of a long run is never silent for long.
_MOST_LINES, _MAX_SILENT_SECONDS = 5, 300
# A run that takes longer is told of the preset quick, which the mains of these datasets have.
_LONG_SECONDS = 3600
HAVE_QUICK = ("fmnist", "cifar10", "cifar100", "imagenette")


class Reporter:
    """What a run shows on the terminal and writes into its metrics while it trains."""

    def __init__(
        self,
        run: Run,
        feed: Feed,
        start: Progress,
        stop: Callable[[], int],
        board: Callable[[Row], None],
        parameters: int,
        options: loop.Options,
    ) -> None:
        self.rows = list(start.rows)  # Those of all epochs so far.
        self._run, self._feed, self._start = run, feed, start
        self._stop, self._board = stop, board
        self._shown = _is_shown(run.config)
        if self._shown and not start.rollbacks:  # Else it has been said.
            print(opening(run, parameters), file=sys.stderr)
            if run.is_saved:
                print(f"run directory: {run.directory.path}", file=sys.stderr)
        self._evaluations = _evaluations_by_step(run, feed, options)
        self._evaluation_seconds: float | None = None  # The shortest one so far.
        self._bar = progress_bar(run, start.step)
        self._said, self._next_line = "", float(_FIRST_SECONDS)

    def close(self) -> None:
        """Ends the bar."""
        self._bar.close()

    @contextlib.contextmanager
    def compiling(self, programs: str) -> Iterator[None]:
        """Says that something compiles, and for how long; a signal ends the process meanwhile."""
        said = waiting(f"compiling {programs}") if self._shown else contextlib.nullcontext()
        with nothing_to_save(self._stop, self._start.step, before="\n" * self._shown), said:
            yield
        if not self._run.config.quiet and (exchange := self._run.describe_exchange()):
            hosts.note(exchange)
        self._bar.unpause()  # Its speed is that of the steps.
        self._began = self._stepped = time.monotonic()

    def step(self, step: int) -> None:
        """One step is done."""
        self._stepped = time.monotonic()
        seconds = self._stepped - self._began
        left = self._seconds_left(step, seconds / (step - self._start.step))
        self._bar.seconds_left = left
        self._bar.update()
        if not self._shown or seconds < self._next_line:
            return
        long = left > _LONG_SECONDS and self._run.config.dataset in HAVE_QUICK
        hint = "; for first results within minutes, replace your training flags with --preset=quick"
        hint *= long and self._next_line == _FIRST_SECONDS
        interval = max(_LINE_SECONDS, (seconds + left) / _MOST_LINES)
        self._next_line = seconds + min(interval, _MAX_SILENT_SECONDS)
        if hint or self._bar.disable:  # A bar has the time itself.
            times = f"{tqdm.format_interval(seconds)}, {tqdm.format_interval(left)} left"
            steps = f"step {step:,} of {self._run.steps:,}"
            self._bar.write(f"{steps}{self._said}; {times}{hint}", file=sys.stderr)

    def skip_to(self, progress: Progress) -> None:
        """Continues at a later step, as a site does when it rejoins."""
        self._start = progress
        self._began = self._stepped = time.monotonic()
        self._bar.update(progress.step - self._bar.n)

    def _seconds_left(self, step: int, step_seconds: float) -> float:
        """Estimates the time of the remaining steps and evaluations."""
        evaluation_seconds = self._evaluation_seconds
        if evaluation_seconds is None:
            evaluation_seconds = step_seconds * _steps_per_evaluation(self._run)
        evaluations = len(self._evaluations) - bisect.bisect_left(self._evaluations, step)
        return step_seconds * (self._run.steps - step) + evaluation_seconds * evaluations

    def epoch(self, row: Row) -> None:
        """An epoch has ended, perhaps early; `row` is its row of metrics."""
        paused = time.monotonic() - self._stepped  # For the evaluation, and for compiling it.
        self._began += paused
        metric = self._run.config.metrics()[0]
        keys = {"local": f"local_{metric.name}_mean", "consensus": f"consensus_{metric.name}"}
        if keys["local"] in row:
            self._evaluation_seconds = min(paused, self._evaluation_seconds or paused)
        row |= feeding.throughput(self._run, self._feed, row)
        self.rows.append(row)
        self._run.directory.log(row)
        self._board(row)
        shown = {"loss": f"{row['train_loss' if 'train_loss' in row else 'cross_entropy']:.3f}"}
        form = ".1%" if metric.unit == "%" else "#.4g"
        # A real site has the consensus model only at the end.
        shown |= {name: format(row[key], form) for name, key in keys.items() if key in row}
        if self._run.config.task == tasks.TABULAR and shown.get("local", "") == shown.get(
            "consensus"
        ):
            shown = {"loss": shown["loss"], metric.name: shown["consensus"]}
        self._bar.set_postfix(shown)
        self._said = "".join(f", {name} {value}" for name, value in shown.items())


def _evaluations_by_step(run: Run, feed: Feed, options: loop.Options) -> list[int]:
    """The steps after which the models are evaluated, with an entry for each evaluation."""
    epochs = range(1, options.epochs + 1)
    at_the_end = (options.evaluate_gossiped is not None) + (options.merge is not None)
    regular = [epoch * feed.steps for epoch in epochs if options.evaluates(epoch)]
    return regular + [run.steps] * at_the_end


def _steps_per_evaluation(run: Run) -> float:
    """How many training steps cost as many forward passes as one evaluation."""
    config = run.config
    passes_per_image = run.objective.passes(run.network.topology.degree, crossed=False)
    return run.examples_per_evaluation / (passes_per_image * config.agents * config.batch_size)


def _is_shown(config: Config) -> bool:
    """Whether a run shows its progress."""
    return config.progress and not config.quiet and hosts.is_first()


def opening(run: Run, parameters: int) -> str:
    """What a run trains, and on what: one line."""
    config, epochs = run.config, run.config.epochs
    if config.is_fitted_exactly:
        return "The linear model is fitted. A single step, which does not change it, tests and saves it."
    devices, kind = run.plan.devices, jax.devices()[0].device_kind
    # A CPU stands for several, with a thread each.
    device = "virtual device" if devices > 1 and jax.default_backend() == "cpu" else "device"
    count = lambda number, what: f"{number:,} {what}{'' if number == 1 else 's'}"
    method = algorithms.get(config.algorithm)
    graph = f" on {run.network.topology.name}"
    if method.ignores_graph:
        graph = " (ignores the graph)"
    subject = run.problem.describe(count(parameters, "parameter"))
    return (
        f"{config.label}{graph}, {count(config.agents, 'agent')}; {subject}; "
        f"{count(devices, device)} ({kind}); {count(run.steps, 'step')} in {count(epochs, 'epoch')}"
    )


def what_next(directory: Path, config: Config, run: Path | None = None) -> str:
    """The commands that one is likely to want when a run has ended; merged and private runs are final.

    `run` is the one to predict with and to export, if the directory is that of several.
    """
    again = [*program(), f"--workdir={directory}", "--resume", f"--epochs={2 * config.epochs}"]
    compare = [*launcher.words("compare"), str(directory), *([] if run else ["ANOTHER_RUN"])]
    is_final = config.final_merge or config.dp_epsilon or config.budget_seconds
    is_final = is_final or config.is_fitted_exactly
    commands = [compare] if is_final or _is_in_notebook() else [compare, again]
    lines = [f"  {shlex.join(words)}" for words in commands]
    return "\n".join([what_next_with_model(run or directory, config), *lines])


def what_next_with_model(run: Path, config: Config) -> str:
    """The commands that predict with the model of a run, and that export it."""
    chosen = [f"--run={run}", *([] if _is_in_notebook() else extensions()), *model_flag(config)]
    # Of the others, npz needs no package.
    form = "pretrained" if pretrained.source_of(config.model) == "hub" else "npz"
    if config.task == tasks.TABULAR:  # Only ONNX includes the preprocessing.
        form = "onnx"
    commands = [
        [*launcher.words("predict"), *chosen],
        [*launcher.words("export"), *chosen, f"--format={form}"],
    ]
    return "\n".join(["next:", *(f"  {shlex.join(words)}" for words in commands)])


def model_flag(config: Config) -> list[str]:
    """The flag that other commands need to load a run whose model is from a file."""
    return [f"--model={config.model}"] if model_files.is_file(config.model) else []


def _is_in_notebook() -> bool:
    """In a notebook, the command line starts the kernel and not the run."""
    return hasattr(sys.modules["__main__"], "get_ipython")


def resume_command(directory: Path) -> str:
    """The running command, changed to resume the run or the runs in a directory."""
    return shlex.join([*program(), f"--workdir={directory}", "--resume"])


def program(argv: Sequence[str] | None = None) -> list[str]:
    """The command that runs, without the flags that say where and how long."""
    spec = getattr(sys.modules["__main__"], "__spec__", None)
    name, *given = sys.argv if argv is None else argv
    kept, words = [], iter(given)
    for word in words:
        flag, _, value = word.removeprefix("-").removeprefix("-").partition("=")
        if flag in ("workdir", "epochs") and not value:
            next(words, None)  # Written as --epochs 60.
        elif flag not in ("workdir", "epochs", "resume", "noresume"):
            kept.append(launcher.without_password(word))
    if spec and spec.name.startswith("ccl_jax."):
        return [*launcher.words(spec.name.removeprefix("ccl_jax.")), *kept]
    return ["python", *(["-m", spec.name] if spec else [name]), *kept]


def extensions(argv: Sequence[str] | None = None) -> list[str]:
    """The flags that run the user's own files, for other commands; their own main is one, too."""
    words = program(argv)
    own = [f"--extension={words[1]}"] if words[1].endswith(".py") else []  # Not of `-m` or `-c`.
    return own + given_extensions(words)


def given_extensions(words: Sequence[str]) -> list[str]:
    """Those flags among the words of a command, all written as --extension=FILE."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--extension", "-extension", action="append", default=[])
    return [f"--extension={file}" for file in parser.parse_known_args(words)[0].extension]


class _Bar(tqdm):
    """A progress bar whose remaining time is set from outside, so that it can include evaluations."""

    seconds_left: float | None = None

    @property
    def format_dict(self) -> dict[str, Any]:
        left = "?" if self.seconds_left is None else self.format_interval(self.seconds_left)
        return {**super().format_dict, "left": left}


def progress_bar(run: Run, done: int) -> _Bar:
    """A bar over the steps of a run, on a terminal; `done` of them are done."""
    config, (columns, rows) = run.config, size()
    return _Bar(
        total=run.steps,
        initial=done,
        delay=1e-6,  # Not before the first step: until then it is said what is compiled.
        desc=config.label,
        unit="step",
        ncols=columns - 1,
        nrows=rows,
        bar_format=_WIDE_BAR if columns > _NARROW else _NARROW_BAR,
        disable=not (_is_shown(config) and sys.stderr.isatty()),
    )
