"""Studies are submitted to Slurm; its commands are replaced by scripts that record their use.

One test needs a real Slurm, if only of one node.
"""

import os
import shutil
import subprocess
import sys
import time

import pytest

from experiments._support import slurm
from experiments.study import command
from tests.support import tiny_main
from tests.support.messages import assert_mentions
from tests.support.studies import SMALL


@pytest.fixture
def commands(tmp_path, monkeypatch):
    """Makes commands that are found before all others; without any, there is no Slurm."""
    folder = tmp_path / "bin"
    folder.mkdir()
    monkeypatch.setenv("PATH", str(folder))

    def make(**scripts: str) -> None:
        for name, text in scripts.items():
            (folder / name).write_text(f"#!/bin/sh\n{text}\n")
            (folder / name).chmod(0o755)

    return make


def test_a_study_is_submitted_as_a_job_array(write, commands, tmp_path, capsys):
    commands(sbatch=f'echo "$@" > {tmp_path}/given; echo "42;cluster"')
    flags = ["--only=plain", "--only=ccl", "--slurm=--gpus=1  --time=4:00:00", "--jobs=20"]
    argv = ["study", f"--study={write(SMALL)}", *flags, f"--results={tmp_path}/r"]
    assert command.main([*argv, "--rerun=plain"]) == 0
    logs = tmp_path / "r" / "runs" / "slurm"
    assert capsys.readouterr().out == f"Submitted job array 42 of size 20. Logs are in {logs}\n"
    assert (tmp_path / "given").read_text() == f"--parsable {logs}/mine-digits.sh\n"
    script = (logs / "mine-digits.sh").read_text().splitlines()
    assert script[:9] == [
        "#!/bin/bash",
        '#SBATCH --job-name="mine-digits"',
        "#SBATCH --array=1-20",
        f'#SBATCH --output="{logs}/%A_%a.log"',
        "#SBATCH --open-mode=append",
        "#SBATCH --requeue",
        "#SBATCH --signal=USR1@120",
        "#SBATCH --gpus=1 --time=4:00:00",
        'if [ -n "$SLURM_CPUS_PER_TASK" ]; then export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK; fi',
    ]
    program, *arguments = script[9].removeprefix("srun ").split()
    assert program == sys.executable and arguments[:2] == ["-m", "experiments.study"]
    assert sorted(arguments[2:]) == [
        "--only=ccl",
        "--only=plain",
        f"--results={tmp_path}/r",
        f"--study={tmp_path}/mine.toml",
    ]


def test_without_slurm_the_script_is_printed(write, commands, tmp_path, capsys):
    argv = ["study", f"--study={write(SMALL)}", "--slurm=--time=60", f"--results={tmp_path}/r"]
    assert command.main(argv) == 2
    said = capsys.readouterr()
    assert said.out.startswith("#!/bin/bash\n") and "srun python -m experiments.study" in said.out
    assert said.err.startswith("error: sbatch was not found") and said.err.count("\n") == 1
    assert not (tmp_path / "r").exists()


def test_what_slurm_refuses_is_one_line(write, commands, tmp_path, capsys):
    commands(sbatch="echo 'sbatch: error: invalid partition' >&2; exit 1")
    argv = ["study", f"--study={write(SMALL)}", f"--results={tmp_path}/r"]
    assert command.main([*argv, "--slurm=--partition=x"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.endswith("sbatch: error: invalid partition. Check the options in --slurm.")
    assert command.main([*argv, "--jobs=3"]) == 2
    assert "--jobs requires --slurm" in capsys.readouterr().err


# What an array's jobs are told of themselves. SLURM_JOB_ID is the array's own in one of them.
JOB = {"SLURM_JOB_ID": "7", "SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "3"}


@pytest.mark.parametrize(
    ("signal", "code", "restarts", "saves", "requeued"),
    [
        ("USR1", 138, "", "", "requeue 7_3\n"),
        ("TERM", 143, "", "", ""),
        # It would never get further.
        ("USR1", 138, "1", "", ""),
        ("USR1", 138, "1", "checkpoints/40/state", "requeue 7_3\n"),
        ("USR1", 138, "1", "summary.json", "requeue 7_3\n"),
    ],
)
def test_a_job_is_queued_again_that_saved_before_its_time_limit(
    commands, tmp_path, signal, code, restarts, saves, requeued
):
    commands(srun='exec "$@"', scontrol=f'echo "$@" >> {tmp_path}/said')
    (tmp_path / "said").touch()
    runs = tmp_path / "all runs"
    earlier = runs / "seed-0" / "checkpoints" / "20"
    earlier.mkdir(parents=True)
    for path in (earlier, earlier.parent):
        os.utime(path, (0, 0))
    save = f"mkdir -p '{runs}/seed-1/{saves}';" if saves else ""
    # As the study, which ends with 128 + the number of the signal.
    own = ["/bin/sh", "-c", f"{save} trap 'exit {code}' {signal}; kill -{signal} $$"]
    text = slurm.script(own, "mine", "--time=60", 1, runs / "slurm")
    environment = JOB | {"PATH": f"{tmp_path}/bin:/usr/bin:/bin", "SLURM_RESTART_COUNT": restarts}
    done = subprocess.run(
        ["/bin/bash", "-c", text], env=environment, capture_output=True, text=True
    )
    assert done.returncode == code
    assert (tmp_path / "said").read_text() == requeued
    assert ("No checkpoint was saved within" in done.stderr) == (code == 138 and not requeued)


def test_a_job_has_no_variables_of_the_one_that_submits_it(commands, tmp_path, monkeypatch):
    commands(sbatch=f"/usr/bin/env > {tmp_path}/given; echo 44")
    ours = {"SLURM_CPUS_PER_TASK": "1", "SRUN_CPUS_PER_TASK": "1", "SLURM_RESTART_COUNT": "2"}
    kept = {"SLURM_CONF": "/etc/own.conf", "SBATCH_ACCOUNT": "mine", "DATA": "/data"}
    for name, value in (JOB | ours | kept).items():
        monkeypatch.setenv(name, value)
    slurm.submit(["-V"], "mine", "", 1, tmp_path)
    given = (tmp_path / "given").read_text().splitlines()
    there = {line.partition("=")[0] for line in given} & {*JOB, *ours, *kept}
    assert there == set(kept)


def asked(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("sinfo") is None, reason="needs Slurm")
def test_of_an_array_only_the_stopped_job_is_queued_again(tmp_path):
    work = (
        "import os, pathlib, sys; task = os.environ['SLURM_ARRAY_TASK_ID']; "
        f"pathlib.Path('{tmp_path}', task).touch(); sys.exit(138 if task == '2' else 0)"
    )
    array = slurm.submit(["-c", work], "mine", "--time=5", 2, tmp_path / "logs")
    try:
        queue, until = "", time.monotonic() + 120
        while "BeginTime" not in queue and time.monotonic() < until:
            time.sleep(1)
            queue = asked("squeue", "--noheader", "--array", f"--jobs={array}", "--format=%K %r")
        time.sleep(5)  # In which the other would be queued again, too.
        queue = asked("squeue", "--noheader", "--array", f"--jobs={array}", "--format=%K %r")
        assert queue.split() == ["2", "BeginTime"]
        assert (tmp_path / "1").exists()
    finally:
        asked("scancel", array)


def test_a_run_is_submitted_as_one_job(commands, tmp_path, capsys):
    commands(sbatch="echo 43")
    workdir = tmp_path / "run"
    flags = ["--algorithm=dsgd", "--track=tensorboard", "--noprogress", "--epochs=2"]
    argv = ["x", *flags, "--slurm=--gpus=1", f"--workdir={workdir}"]
    assert tiny_main.main(argv) == 0
    assert_mentions(capsys.readouterr().out, "job 43", f"{workdir}/slurm")
    script = (workdir / "slurm" / "run.sh").read_text().splitlines()
    assert script[2] == "#SBATCH --array=1-1"
    arguments = script[9].split()
    assert arguments[-1] == f"--workdir={workdir}"
    assert set(flags) <= set(arguments) and "--slurm" not in script[9]
    # Without these flags, a second submission would be refused or would start from scratch.
    assert f"--time in --slurm, and add --workdir={workdir} --resume" in "\n".join(script)


def test_a_job_that_is_queued_again_resumes_its_run(tmp_path, monkeypatch):
    config = tiny_main.DEFAULTS.replace(workdir=str(tmp_path))
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert not slurm.resume_if_requeued(config).resume  # It was stopped before it began.
    (tmp_path / "seed-0").mkdir()
    (tmp_path / "seed-0" / "config.json").touch()
    assert slurm.resume_if_requeued(config).resume
    monkeypatch.setenv("SLURM_RESTART_COUNT", "0")
    assert not slurm.resume_if_requeued(config).resume


@pytest.mark.slow
def test_so_does_a_comparison_of_several_seeds(tmp_path, monkeypatch, capsys):
    flags = [f"--workdir={tmp_path}", "--seeds=2", "--epochs=1", "--eval_every=1", "--devices=1"]
    argv = ["x", *flags, "--batch_size=240", "--partition=iid", "--nofigures", "--quiet"]
    assert tiny_main.main(argv) == 0
    assert "data partition" not in capsys.readouterr().out  # That figure was not wanted.
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert tiny_main.main(argv) == 0
    assert capsys.readouterr().err.count("has already finished") == 6
