"""Times the features, each command and each function in a process of its own."""

import contextlib
import importlib.util
import io
import json
import multiprocessing
import os
import resource
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

from absl import flags

from ccl_jax._core.names import look_up
from ccl_jax.runs.preparation.provenance import made_with
from experiments._support import machine
from experiments._tables import speed
from experiments.benchmark import record
from experiments.benchmark.features.catalogue import FEATURES, Feature
from experiments.benchmark.features.inputs import SITES, Case
from experiments.study.table_formats import markdown

_SCALES = (1, 10)
_IMPORTED = ["experiments.benchmark.features.timing", "orbax.checkpoint", "matplotlib.figure"]


def measure_all(values: flags.FlagValues) -> None:
    """Times the selected features, writes JSON lines and prints a table."""
    names, output, lines = select(values.features), record.writable(values.output), []
    about = machine.describe() | {"made_with": made_with() | {"command": None}}
    with tempfile.TemporaryDirectory() as folder:
        for name in names:
            print(f"Timing {name}", file=sys.stderr)
            for fields in measure(name, Path(folder)):
                lines.append({"kind": "feature", "feature": name} | fields | about)
                record.append(output, lines[-1])
    print(markdown(speed.features(lines), escape=str))


def select(names: Sequence[str]) -> list[str]:
    """Returns the named features and those whose output they read, in the catalogue's order."""
    if list(names) == ["all"]:
        return list(FEATURES)
    earlier = [look_up("feature", name, FEATURES).after for name in names]
    return [name for name in FEATURES if name in (*names, *earlier)]


def measure(name: str, root: Path) -> Iterator[dict[str, Any]]:
    """Yields the times of a feature at each size."""
    feature = FEATURES[name]
    if missing := [x for x in feature.packages if importlib.util.find_spec(x) is None]:
        yield {"skipped": f"needs {', '.join(missing)}"}
        return
    variables = _with_empty_cache(root / name / "cache")
    for scale in _SCALES if feature.size else _SCALES[:1]:
        run = Case(root / feature.after / str(scale), 0).output if feature.after else None
        case = Case(root / name / str(scale), feature.size * scale, run)
        fields: dict[str, Any] = {"size": case.size, "unit": feature.unit, "flags": feature.command}
        if feature.command and scale == 1:
            first = Case(root / name / "first", case.size, run)
            fields["first"] = _time_command(feature, first, variables)
        if feature.command:
            fields["command"] = _time_command(feature, case, variables)
        for kind, call in {"function": feature.function, "peer": feature.peer}.items():
            if call is not None:
                fields[kind] = _time_in_new_process(call, case, variables)
        yield fields | {"seconds_training": _training_seconds(case.output)}


def _with_empty_cache(folder: Path) -> dict[str, str]:
    """Returns variables that move the package's cache, but not downloaded models or fonts."""
    usual = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    kept = {"HF_HOME": str(usual / "huggingface"), "MPLCONFIGDIR": str(usual / "matplotlib")}
    checkout = str(Path(__file__).parents[3])
    return kept | dict(os.environ) | {"XDG_CACHE_HOME": str(folder), "PYTHONPATH": checkout}


@contextlib.contextmanager
def _timer(who: int) -> Iterator[dict[str, float]]:
    """Yields a dictionary that receives the wall seconds and the CPU seconds of the context."""
    seconds: dict[str, float] = {}
    wall, cpu = time.perf_counter(), sum(resource.getrusage(who)[:2])
    yield seconds
    seconds.update(wall=time.perf_counter() - wall, cpu=sum(resource.getrusage(who)[:2]) - cpu)


def _time_command(feature: Feature, case: Case, variables: dict[str, str]) -> dict[str, float]:
    case.folder.mkdir(parents=True)
    words = shlex.split(f"-m experiments.{feature.command}")
    # Only a command with the field {site} differs between the sites.
    commands = {tuple(x.format(case=case, site=site) for x in words) for site in SITES}
    log = case.folder / "log.txt"
    with log.open("w") as file, _timer(resource.RUSAGE_CHILDREN) as seconds:
        options: dict[str, Any] = {"cwd": case.folder, "stdout": file, "stderr": file}
        processes = [
            subprocess.Popen([sys.executable, *x], env=variables, **options) for x in commands
        ]
        codes = [process.wait() for process in processes]
    if any(codes):
        raise ChildProcessError(f"{words[1]} failed: {log.read_text()[-500:]}")
    return seconds


def _time_in_new_process(
    call: Callable[[Case], object], case: Case, variables: dict[str, str]
) -> dict[str, float]:
    """Times a call after the imports, in a process in which JAX has traced nothing."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(_IMPORTED)
    with ProcessPoolExecutor(1, context) as pool:
        return pool.submit(_time_call, call, case, variables).result()


def _time_call(
    call: Callable[[Case], object], case: Case, variables: dict[str, str]
) -> dict[str, float]:
    os.environ.update(variables)
    with contextlib.redirect_stderr(io.StringIO()), _timer(resource.RUSAGE_SELF) as seconds:
        call(case)
    return seconds


def _training_seconds(output: Path) -> float | None:
    """Returns the seconds of all training steps that the command has reported."""
    summaries = [json.loads(file.read_text()) for file in output.rglob("summary.json")]
    return sum(summary["seconds_training"] for summary in summaries) or None
