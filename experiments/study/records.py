"""What is kept of a run for tables and figures: one small JSON object, with curves as columns.

    id         of its settings, `run_identity.identity`
    settings   those that differ from a plain Config, where a missing `model` is lenet5 and a missing
               `eval_every` is 1 (see `value`); tuning runs have a `validation`
    inputs     checksums of the data and the code, see `inputs`; since format 6
    seed       of all that is random
    classes    how many there are, which makes chance; older records and those of tasks have none
    metrics    of a task: the name, direction, unit and declared chance level of each metric
    chance     of a task: the chance level of each key
    clients    of a task: each client's agent, number of test examples, and metrics on these if they
               are at least five
    sampled_agents  of a task: the number of agents that the local values cover, unless these are all
    independent_test_examples  the number of test examples, or of their groups; not in earlier records
    on_test_parts  the pseudo-values of the final metrics, see `jackknife`; private runs have none for
               percentages, and neither have records before format 12
    status     "done", or "diverged" with `step` and `reason`
    summary    numbers at the end, or those of the last epoch before divergence; null if undefined
    rows       name -> list over the evaluated epochs; a run with speeds also has `modelled_seconds` and
               `samples_seen_per_agent` here
    cost       floating-point operations and communication rounds (`exchanges`) of a step, for
               `timer`; records of format 1 and 2 have an estimate of the rounds, and `flops` is
               null if they could not be counted
    samples_by_agent_and_class  not in private runs, which also omit their training losses
    made_with  versions, device, processor, settings of JAX, commit and date; a commit ending in "-dirty"
               had changed Python or TOML files, in the oldest records any file; `package_code` is a
               checksum of the package's code, since format 8, and `shared_code` omits its components;
               `finished` is the Unix time of the run's end, and later than that of every record that it
               replaces
    is_asynchronous  true if the speeds have determined the order of the run's events
    is_rerun   true if `--rerun` has requested the run

A results directory has runs/ID/ (working files of runs, not kept for good) and STUDY-DATA/runs.jsonl
(the records of a study). A run that is in any of them is not run again, unless there is runs/ID.old/.
Records with one id can have different inputs; `reuse` selects among them, and runs/ID.SUFFIX/ keeps the
files of the earlier ones. Several processes, also on several hosts, may write at the same time.
"""

import contextlib
import dataclasses
import datetime
import json
import math
import os
import shutil
import sys
import time
import uuid
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import filelock
import jax
from boltons.fileutils import atomic_save

from ccl_jax import algorithms
from ccl_jax._core import limits
from ccl_jax.data.dataset import DatasetInfo
from ccl_jax.models import model_files
from ccl_jax.runs import api, trainer
from ccl_jax.runs.adapters.images import make_model
from ccl_jax.runs.adapters.tasks import TaskProblem
from ccl_jax.runs.config import Config
from ccl_jax.runs.fine_tuning import backbones
from ccl_jax.runs.inputs import Inputs, built_in_code, changes, code, describe, digest
from ccl_jax.runs.preparation import run_inputs
from ccl_jax.runs.problem import Problem
from ccl_jax.runs.reporting.statistics import TEST_SIZE
from ccl_jax.runs.storage import formats, permissions, task_file
from ccl_jax.runs.storage.directory import RunDirectory, plain
from ccl_jax.training import jackknife
from ccl_jax.training.evaluation import WEIGHTED_BY_CLASS
from ccl_jax.training.loop import Diverged
from experiments import flops
from experiments._support import machine
from experiments.study import claims, inputs, plan, run_identity

Record = dict[str, Any]

# A record omits these entries of `made_with`. Its own `inputs` are only those that a study compares.
_NOT_KEPT = ("command", "inputs")

# The entries of a client that are not scores.
_CLIENT_FACTS = ("agent", "test_examples", "evaluated_with")

# Ends the name of a run's directory that waits for a new one.
_OLD = ".old"

# Compiled programs of earlier runs stay in memory until they are let go.
_RUNS_BETWEEN_CLEARING = 20
_runs_done = 0

_parsed: dict[Path, tuple[bytes, list[Record]]] = {}


def run(config: Config, results: Path, keep_models: bool = False) -> Record:
    """Runs some settings, or goes on with them, or reads what they gave before.

    A run that diverges has a record like any other.
    """
    global _runs_done
    identity = run_identity.identity(config)
    directory = RunDirectory(folder(identity, results))
    checksums = inputs.of(config)
    # A finished run records the shared code, and the study asks about it. An unfinished one must not
    # continue with another training step.
    of_run = checksums | {"ccl_jax": {"shared code": built_in_code.shared_checksum()}}
    if (record := made(config, results)) is not None:
        if inputs.covers_package(record) and not changes(
            record["inputs"], checksums, code.EQUIVALENTS
        ):
            return record
        _set_aside(directory.path)
    elif directory.settings_file.exists() and (changed := run_inputs.changes(directory, of_run)):
        place = _set_aside(directory.path)
        print(
            f"note: An unfinished run starts again, because these inputs have changed: "
            f"{describe(changed)}. Its files are kept in {place}.",
            file=sys.stderr,
        )
    own = config.replace(
        workdir=str(directory.path),
        resume=(directory.path / "config.json").exists(),
        figures=False,
    )
    prepared = api.prepare(own, inputs.dataset(config))
    prepared = dataclasses.replace(prepared, inputs=prepared.inputs | of_run)
    permissions.protect(directory.path)
    claims.keep_alive()
    with contextlib.suppress(Diverged):
        trainer.execute(prepared)
    record = of(directory, config, prepared.problem, checksums)
    if identity in to_replace(results):
        # The clock of the host that made an earlier record may have been ahead of this one.
        earlier = [
            formats.finished(other) + 1 for other in versions(results) if other["id"] == identity
        ]
        record["made_with"]["finished"] = max([formats.finished(record), *earlier])
        record["is_rerun"] = True
    directory.write_json("record.json", record)
    if not keep_models:
        shutil.rmtree(directory.checkpoints, ignore_errors=True)
    _runs_done += 1
    if _runs_done % _RUNS_BETWEEN_CLEARING == 0:
        jax.clear_caches()
    return record


def lacks_keys(record: Record, keys: Iterable[str]) -> bool:
    """Whether a finished run on images was recorded before one of these keys existed."""
    further = set(keys) & set(plan.further_image_keys())
    if not further or record["status"] != "done" or "task" in record["settings"]:
        return False
    return not further <= record["summary"].keys()


def set_aside_incomplete(config: Config, results: Path, keys: Iterable[str]) -> None:
    """Moves a finished run out of the way if its record `lacks_keys`."""
    if (record := made(config, results)) is not None and lacks_keys(record, keys):
        _set_aside(folder(record["id"], results))


def _set_aside(path: Path) -> Path:
    """Moves the files of a run to a new folder. Claims stay, because they must never be deleted."""
    target = path.with_name(f"{path.name}.{uuid.uuid4().hex[:8]}")
    target.mkdir(mode=permissions.FOLDER_MODE)
    # The checksums move last, so that an interruption leaves no file without them.
    last = ("config.json", *formats.FILES_WITH_INPUTS)
    for entry in sorted(path.glob("[!.]*"), key=lambda entry: entry.name in last):
        entry.rename(target / entry.name)
    return target


def of(
    directory: RunDirectory,
    config: Config,
    problem: Problem | None = None,
    checksums: Inputs | None = None,
) -> Record:
    """The record of a run that has ended, from its directory.

    The settings are those that were asked for: the run has a batch size of its own in place of 0. The
    operations of a task's model are counted only if its `problem` is passed.
    `checksums` become the entry "inputs".
    """
    rows, summary, diverged = directory.read_metrics(), directory.summary(), {}
    if summary is None:
        summary = rows[-1]
        diverged = {"step": summary["step"], "reason": summary["diverged"]}
    ends = {name: summary[name] for name in plan.comparable(config) if name in summary}
    if config.task is None:
        ends = {name: value for name, value in ends.items() if value is not None}
        ends |= {name: summary.get(name) for name in plan.further_image_keys()}
    for name in plan.losses_recorded():
        # Over all epochs, as they are small at the end whatever the data.
        if values := [row[name] for row in rows if row.get(name) is not None]:
            ends[f"{name}_mean"] = sum(values) / len(values)
    key = "local_accuracy_mean" if config.task is None else "local_loss_mean"
    evaluated = [row for row in rows if row.get(key) is not None]
    curves = {name: [row.get(name) for row in evaluated] for name in plan.curve_keys(config)}
    is_private = config.dp_epsilon is not None
    if is_private:
        ends, curves = _without_training_statistics(ends), _without_training_statistics(curves)
    trained = config.replace(batch_size=directory.settings()["batch_size"])
    if (stored := task_file.read(directory)) is None:
        info = DatasetInfo.from_json(directory.read_json("dataset.json"))
        described, operations = {"classes": info.num_classes}, _count_operations(trained, info)
    else:
        described, operations = _describe_task(stored, summary), _count_for_task(trained, problem)
    # A run that began in a release without a count of rounds is assumed to have one per exchange.
    rounds_per_step = bool(summary.get("bytes_sent_per_agent")) / config.local_steps
    if summary.get("communication_rounds") is not None and rows[-1]["step"]:
        rounds_per_step = summary["communication_rounds"] / rows[-1]["step"]
    counts = directory.read_json("partition.json")["samples_by_agent_and_class"]
    parts = summary.get(jackknife.KEY, {})
    has_classes = stored is None or len(counts[0]) > 1
    made_with = {k: v for k, v in directory.made_with().items() if k not in _NOT_KEPT}
    return plain(
        {
            "id": run_identity.identity(config),
            "settings": run_identity.settings_of(config),
            **({"inputs": checksums} if checksums else {}),
            "seed": config.seed,
            **described,
            jackknife.KEY: {key: [*map(_short, parts[key])] for key in ends if key in parts},
            **({TEST_SIZE: summary[TEST_SIZE]} if summary.get(TEST_SIZE) else {}),
            "status": "diverged" if diverged else "done",
            **diverged,
            "summary": {name: _short(value) for name, value in ends.items()},
            "rows": {name: [*map(_short, own)] for name, own in curves.items() if {*own} - {None}},
            "cost": {"flops": operations, "exchanges": rounds_per_step},
            **({"is_asynchronous": True} if is_asynchronous(config.algorithm) else {}),
            **({"samples_by_agent_and_class": counts} if has_classes and not is_private else {}),
            "made_with": made_with
            | {
                "cpu": f"{machine.cpu_name()}, {os.cpu_count()} cores",
                "date": datetime.date.today().isoformat(),
            }
            | {"shared_code": built_in_code.shared_checksum()}
            | {"package_code": built_in_code.checksum(), "finished": round(time.time(), 3)},
        }
    )


def is_asynchronous(algorithm: str) -> bool:
    """Returns whether an algorithm is registered as asynchronous."""
    method = algorithms.REGISTRY.get(algorithm)
    return bool(method and method.capabilities and method.capabilities.how == "events")


def _without_training_statistics(values: Record) -> Record:
    """Omits the statistics of the training data, which have no noise. Records may be published."""
    losses = [f"{name}{ending}" for name in plan.losses_recorded() for ending in ("", "_mean")]
    exact = {"train_loss", "cross_entropy", "train_accuracy", "label_divergence", *losses}
    return {k: v for k, v in values.items() if k not in exact and not k.endswith(WEIGHTED_BY_CLASS)}


def _describe_client(results: Record) -> Record:
    """The scores of a client with very few test examples would be those of single examples."""
    if results["test_examples"] < jackknife.SMALLEST_PART:
        return {key: value if key in _CLIENT_FACTS else None for key, value in results.items()}
    return {key: _short(value) for key, value in results.items()}


def _describe_task(stored: task_file.TaskFile, summary: dict[str, Any]) -> Record:
    clients = {name: _describe_client(x) for name, x in summary.get("clients", {}).items()}
    return {
        "metrics": [metric.to_json() for metric in stored.metrics],
        "chance": {key: _short(level) for key, level in stored.chance.items()},
        **({"clients": clients} if clients else {}),
        **({"sampled_agents": len(summary["local_agents"])} if "local_agents" in summary else {}),
    }


def _count_for_task(config: Config, problem: Problem | None) -> float | None:
    """Like `_count_operations`, but counts only matrix products and convolutions."""
    if isinstance(problem, TaskProblem):
        # A user's model may not be traceable here, which must not lose the finished run.
        with contextlib.suppress(Exception):
            initial = problem.initial
            forward = jax.make_jaxpr(initial.model.forward)(initial.variables, initial.inputs)
            return flops.of_step(config, initial.num_classes or 0, flops.count(forward.jaxpr))
    return None


def _count_operations(config: Config, info: DatasetInfo) -> float | None:
    """Counts the floating-point operations of a step. A failure must not lose the finished run."""
    try:
        image_shape, model = backbones.computed(config, info)
        if model_files.is_file(config.model):
            model = make_model(config, info.num_classes)
        forward = flops.forward_by_xla(
            model or config.model, info.num_classes, image_shape, config.norm
        )
        return flops.of_step(config, info.num_classes, forward)
    except Exception as error:  # Counting calls the user's model with other inputs than training.
        reason = " ".join(f"{type(error).__name__}: {error}".split())
        print(
            f"warning: The operations of {config.label} could not be counted, so a report needs "
            f"seconds_per_step to model the time of this run ({reason}).",
            file=sys.stderr,
        )
        return None


def mean_bytes(record: Record, most_bytes: float) -> float:
    """Converts the bytes of the agent that sends the most to those of the mean agent.

    The mean is known only at the end. On a static graph, it is the same fraction all along.
    """
    summary = record["summary"]
    whole = summary.get("bytes_sent_per_agent_max", record["rows"]["bytes_sent_per_agent_max"][-1])
    return most_bytes * summary["bytes_sent_per_agent"] / max(1, whole)


def communication_rounds(record: Record) -> list[int]:
    """Returns the rounds until each evaluation, which older formats have only as a rate per step."""
    if "communication_rounds" in record["rows"]:
        return record["rows"]["communication_rounds"]
    local_steps = value(record, "local_steps")
    rounds_per_exchange = round(record["cost"]["exchanges"] * local_steps)
    return [math.ceil(step / local_steps) * rounds_per_exchange for step in record["rows"]["step"]]


def _short(number: Any) -> Any:
    """Six significant digits: more than seeds agree on."""
    return float(f"{number:.6g}") if isinstance(number, float) else number


def made(config: Config, results: Path) -> Record | None:
    """The record that a run has left in its own directory, if any."""
    file = folder(run_identity.identity(config), results) / "record.json"
    return _read(file) if file.exists() else None


def _read(file: Path) -> Record:
    """The record in a run's own directory, whose name is its id."""
    record = _parse(file.read_bytes(), file, f"Delete {file.parent}")
    return record | {"id": file.parent.name.partition(".")[0]}


def _parse(text: bytes, where: object, remedy: str) -> Record:
    try:
        record = limits.parse(json.loads, text)
        if not isinstance(record, dict) or "id" not in record:
            raise ValueError("not a run record")
        return record
    except ValueError as error:
        raise ValueError(
            f"{where} is corrupt ({error}). {remedy}; the study will then repeat that run."
        ) from error


def folder(identity: str, results: Path) -> Path:
    """Where the files of a run are."""
    return results / "runs" / identity


def study_folder(study: plan.Study, results: Path) -> Path:
    """Returns the folder of a study's records, stored plan and report."""
    return results / f"{study.name}-{study.label}"


def version_key(record: Record) -> tuple[str, str]:
    """Identifies a record by its settings and its inputs."""
    return record["id"], digest(record.get("inputs"))


def versions(results: Path, preferred: Path | None = None) -> list[Record]:
    """Returns all records of a results directory, with the latest last.

    Earlier records state only the day on which they were made. Among those of one day, the run's own
    directory takes precedence, followed by the runs.jsonl that is `preferred`.
    """
    files = sorted(results.glob("*/runs.jsonl"), key=lambda file: (file == preferred, file))
    found = [record for file in files for record in _read_once(file)]
    # Backwards, so that a new record comes after the one that it replaces.
    for file in sorted(results.glob("runs/*/record.json"), reverse=True):
        with contextlib.suppress(FileNotFoundError):  # Another process has let go of an old one.
            found.append(_read(file))
    return sorted(found, key=formats.recency)


def _read_once(file: Path) -> list[Record]:
    """Like `read`, for callers that do not change the records. A report asks for all of them often."""
    content = file.read_bytes()
    if file not in _parsed or _parsed[file][0] != content:
        _parsed[file] = content, read(file)
    return _parsed[file][1]


def trained_here(results: Path) -> set[str]:
    """Returns the ids of the finished runs that have a directory, which a clone does not include."""
    return {file.parent.name.partition(".")[0] for file in results.glob("runs/*/record.json")}


def known(results: Path) -> dict[str, Record]:
    """Returns one record for each run, whatever its inputs. Studies use `reuse.check` instead."""
    return {
        identity: record
        for record in versions(results)
        for identity in filed_under(record, results, {})
    }


def filed_under(
    record: Record, results: Path, assumed_labels: plan.Settings | None
) -> dict[str, plan.Settings]:
    """Returns the identities and settings of the planned runs to which a record can belong.

    The settings of a record without `inputs` omit its labels. They are read from the run's directory if
    it still exists. Otherwise they are `assumed_labels`; None makes the record unusable.
    """
    settings = record["settings"]
    if "inputs" in record:
        return {record["id"]: settings}
    file = folder(record["id"], results) / "config.json"
    labels, own_data = assumed_labels, {}
    if file.exists() and not formats.has_inputs(config := json.loads(file.read_bytes())):
        labels, own_data = run_identity.label_settings(config), run_identity.own_data(config)
    if labels is None:
        return {}
    # A record may also lack the name of a user's data.
    variants = [labels | settings, own_data | labels | settings]
    variants = formats.equivalent_settings(record, variants)
    return {
        record["id"] if each == settings else run_identity.identity_of(each): each
        for each in variants
    }


def current(results: Path) -> dict[str, Record]:
    """As `known`, without the records that are to be replaced."""
    replaced = to_replace(results)
    return {name: record for name, record in known(results).items() if name not in replaced}


def to_replace(results: Path) -> set[str]:
    """The ids of runs that `make_again` named and that have not been made since."""
    return {path.name.removesuffix(_OLD) for path in results.glob(f"runs/*{_OLD}")}


def make_again(identities: Iterable[str], results: Path) -> None:
    """Has runs made anew. Their records are kept until `replaced` is told of new ones."""
    for identity in identities:
        present, old = folder(identity, results), folder(identity + _OLD, results)
        if present.exists():
            present.rename(old)
        else:  # Its record is in a runs.jsonl.
            old.mkdir(parents=True, exist_ok=True)


def replaced(identity: str, results: Path) -> None:
    """Lets go of the old files of a run that has a new record."""
    shutil.rmtree(folder(identity + _OLD, results), ignore_errors=True)


def share(record: Record, results: Path) -> None:
    """Puts a repeated run into every study that has a copy, because each may be published alone."""
    for file in results.glob("*/runs.jsonl"):
        # A folder may be read-only. The later record still takes precedence over its copy.
        with contextlib.suppress(OSError):
            if any(other["id"] == record["id"] for other in read(file)):
                with changing(file):
                    write(file, latest([*read(file), record]))


def latest(found: Sequence[Record]) -> list[Record]:
    """Returns the latest record for each run and its inputs, in the order of their first records."""
    by_key = {version_key(record): record for record in found}
    by_key |= {version_key(record): record for record in sorted(found, key=formats.recency)}
    return list(by_key.values())


def read(file: Path) -> list[Record]:
    """The records of a study's runs.jsonl; ValueError if a line is damaged.

    A last one that was cut off, as by a full disk, is left out: its run is made again.
    """
    *lines, rest = file.read_bytes().split(b"\n")
    where = f"Line {{}} of {file}"
    found = [_parse(x, where.format(n), "Delete the line") for n, x in enumerate(lines, 1)]
    with contextlib.suppress(ValueError):  # Whole, but for the end of the line.
        found.append(_parse(rest, file, ""))
    return found


def write(file: Path, found: Iterable[Record]) -> None:
    """Writes records, one a line, whole or not at all."""
    file.parent.mkdir(parents=True, exist_ok=True)
    replace(file, "".join(json.dumps(x, separators=(",", ":")) + "\n" for x in found))


def append(file: Path, record: Record) -> None:
    """Adds a record at the end, unless it is there: another process may have been quicker."""
    with changing(file):
        if record not in (found := read(file)):
            # Not in place: on some file systems lines that two hosts append can get mixed.
            write(file, [*found, record])


@contextlib.contextmanager
def changing(file: Path) -> Iterator[None]:
    """Keeps other processes from changing a file, which is made if need be.

    On file systems without locks a change can be lost. `command.collect` makes it again, as every run
    also has a record in its own directory.
    """
    file.parent.mkdir(parents=True, exist_ok=True)
    # Not the file itself, which is replaced. A soft lock would outlast a killed process.
    lock = filelock.FileLock(file.with_name(f".{file.name}.lock"), fallback_to_soft=False)
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            stack.enter_context(lock)
        file.touch()
        yield


def replace(file: Path, text: str) -> None:
    """Writes a file whole or not at all. Several processes may do so at the same time."""
    with atomic_save(file, part_file=f".{file.name}.{uuid.uuid4().hex}") as partial:
        partial.write(text.encode())


def measured_seconds(record: Record) -> float:
    """Returns the time that a run has really taken."""
    kinds = ("seconds_compile", "seconds_training", "seconds_evaluation")
    return sum(record["summary"].get(kind) or 0.0 for kind in kinds)


def value(record: Record, name: str) -> Any:
    """A number of a record's summary, or a setting; None where it has neither.

    Settings that are not in the record have the value of `run_identity.default_of`.
    """
    if name in record["summary"]:
        return record["summary"][name]
    return record["settings"].get(name, run_identity.default_of(name))
