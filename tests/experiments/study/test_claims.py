"""Processes divide the runs of a study; what a dead one leaves, another goes on with."""

import errno
import fcntl
import multiprocessing
import os
import random
import signal
import time
from pathlib import Path

import pytest

from experiments.study import claims, records
from tests.support import forks, study_process
from tests.support.studies import SMALL


def test_a_run_is_claimed_by_one_at_a_time(tmp_path):
    folder = tmp_path / "runs" / "one"
    assert not claims.is_taken(folder)
    with claims.take(folder) as first, claims.take(folder) as second:
        assert (first, second) == (True, False) and claims.is_taken(folder)
    assert not claims.is_taken(folder)
    with pytest.raises(OSError, match="full"), claims.take(folder):
        raise OSError("the disk is full")
    with claims.take(folder) as again:
        assert again
    assert sorted(os.listdir(folder)) == [".claim-1", ".claim-2", ".claim-3"]


def test_who_can_only_read_is_told_too(tmp_path, monkeypatch):
    opened = Path.open

    def read_only(path, mode="r", *rest, **options):
        if mode == "r+":
            raise OSError(errno.EROFS, "Read-only file system")
        return opened(path, mode, *rest, **options)

    with claims.take(tmp_path):
        monkeypatch.setattr(Path, "open", read_only)
        assert claims.is_taken(tmp_path)
        (claim,) = tmp_path.glob(".claim-*")
        os.utime(claim, (0, 0))
        assert not claims.is_taken(tmp_path)


def make_many(folder: Path, start, made) -> None:
    """As the runs of a study: who has a claim looks for a result, and makes it if there is none."""
    start.wait()
    for number in range(200):
        result = folder / f"{number}.result"
        with claims.take(folder / str(number)) as taken:
            if taken and not result.exists():
                made.put(number)
                result.touch()


@pytest.mark.filterwarnings("ignore:.*fork")
def test_of_many_at_once_one_makes_a_run(tmp_path):
    context = multiprocessing.get_context("fork")
    start, made = context.Barrier(4), context.Queue()
    processes = [context.Process(target=make_many, args=(tmp_path, start, made)) for _ in range(4)]
    for process in processes:
        process.start()
    assert sorted(made.get(timeout=60) for _ in range(200)) == list(range(200))
    for process in processes:
        process.join()
    assert made.empty()


def claim_and_die(folder: Path) -> None:
    with claims.take(folder):
        os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.filterwarnings("ignore:.*fork")
def test_the_run_of_a_dead_process_is_free_at_once(tmp_path):
    process = multiprocessing.get_context("fork").Process(target=claim_and_die, args=(tmp_path,))
    process.start()
    process.join()
    assert process.exitcode == -signal.SIGKILL and (tmp_path / ".claim-1").read_text() != "free"
    with claims.take(tmp_path) as taken:
        assert taken


def no_locks(file, how):
    raise OSError(errno.ENOLCK, "No locks available")


@pytest.mark.parametrize("locks", [True, False], ids=["locks", "no locks"])
@pytest.mark.parametrize(("silent_for", "held"), [(200, True), (400, False)])
def test_a_process_of_another_host_is_dead_when_it_is_silent(
    tmp_path, monkeypatch, locks, silent_for, held
):
    (tmp_path / ".claim-1").write_text("another kernel")
    if not locks:
        monkeypatch.setattr(fcntl, "flock", no_locks)
    then = time.time() - silent_for
    os.utime(tmp_path / ".claim-1", (then, then))
    assert claims.is_taken(tmp_path) is held
    with claims.take(tmp_path) as taken:
        assert taken is not held


def lose(folder: Path) -> None:
    claims._BEAT_SECONDS = 0.05
    with claims.take(folder):
        then = time.time() - 1000
        os.utime(folder / ".claim-1", (then, then))
        claims.keep_alive()
        time.sleep(1)
        assert time.time() - (folder / ".claim-1").stat().st_mtime < 100
        (folder / ".claim-2").touch()
        time.sleep(60)


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_process_shows_that_it_lives_and_ends_when_its_run_was_taken_over(tmp_path, capfd):
    process = multiprocessing.get_context("fork").Process(target=lose, args=(tmp_path,))
    process.start()
    process.join(30)
    assert process.exitcode == 1
    assert f"error: Another process took over {tmp_path} because this one" in capfd.readouterr().err


# Two methods, whose learning rates are tuned; every epoch is saved, and takes about a second.
STUDY = (
    SMALL.replace("epochs = 2", "epochs = 8\ncheckpoint_every = 1").replace("= 64", "= 8")
    + """
[tune]
lr = [0.3, 0.1]
validation = 0.2
seeds = [9]
epochs = 2
"""
)


def what_was_computed(file: Path) -> dict[str, dict]:
    """Records by id, without the seconds, date and host."""
    found = {record["id"]: record for record in records.read(file)}
    assert len(found) == len(records.read(file))
    return {
        name: {key: value for key, value in record.items() if key != "made_with"}
        | {"summary": {k: v for k, v in record["summary"].items() if "second" not in k}}
        for name, record in found.items()
    }


@pytest.mark.slow
def test_killing_processes_at_any_time_changes_no_record(write, tmp_path, request):
    """Four work on a study that tunes. pytest --kills=20 kills twenty times."""
    context = forks.context(request.config.cache.mkdir("jax-forks"))
    path, draw = write(STUDY), random.Random(0)

    def start(results):
        argv = [f"--study={path}", f"--results={tmp_path}/{results}"]
        process = context.Process(
            target=study_process.work, args=(argv, tmp_path / results / "log")
        )
        process.start()
        return process

    for results in ("one", "many"):
        (tmp_path / results).mkdir()
    alone = start("one")
    alone.join()
    assert alone.exitcode == 0
    files = (tmp_path / "many").glob
    # A random kill may hit an idle process, so the first one follows the first checkpoint of a run.
    first = start("many")
    while not any(files("runs/*/checkpoints/[0-9]*")):
        assert first.is_alive()
        time.sleep(0.005)
    first.kill()
    first.join()
    processes = [start("many") for _ in range(4)]
    epochs = lambda: [len(file.read_bytes()) for file in sorted(files("runs/*/metrics.jsonl"))]
    kills = request.config.getoption("kills")
    for _ in range(kills):
        before = epochs()
        while epochs() == before and any(process.is_alive() for process in processes):
            time.sleep(0.05)
        time.sleep(draw.uniform(0, 2))
        victim = draw.randrange(4)
        processes[victim].kill()
        processes[victim].join()
        processes[victim] = start("many")
    for process in processes:
        process.join()
        assert process.exitcode == 0
    one, many = (
        what_was_computed(tmp_path / name / "mine-digits/runs.jsonl") for name in ("one", "many")
    )
    assert len(one) >= 8 and many == one
    assert "Resuming " in (tmp_path / "many" / "log").read_text()
