"""Studies: files expand to valid runs, runs are shared, survive interruption, and may diverge."""

import json
import multiprocessing
import os
import re
import signal
import threading
import tomllib
from unittest import mock

import numpy as np
import pytest

from ccl_jax.runs import pool
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import feeding
from experiments import digits
from experiments.study import _scheduling, catalogue, claims, command, records, run_identity
from tests.support import tiny_main  # noqa: F401 (registers the model "mlp")
from tests.support.studies import SMALL, fake_record


def test_a_method_is_stronger_than_the_cell_and_the_cell_than_the_data(write):
    text = """
    seeds = [7]
    [settings]
    lr = 0.5
    alpha = 3
    topology = "full"
    [axes.graph]
    "of 5" = { agents = 5, topology = "chain" }
    [methods]
    "tree" = { topology = "star", clip_norm = 2.0 }
    "plain" = { clip_norm = "default" }
    [data.small]
    main = "digits"
    [data.small.settings]
    lr = 0.25
    agents = 9
    """
    tree, plain = catalogue.load(write(text), "small").jobs()
    assert (tree.config.topology, plain.config.topology) == ("star", "chain")
    assert (tree.config.agents, tree.config.lr, tree.config.alpha) == (5, 0.25, 3.0)
    assert (tree.config.clip_norm, plain.config.clip_norm) == (2.0, None)
    assert tree.config.seed == 7 and str(tree) == "tree, of 5, seed 7"
    assert catalogue.load(write(text), "small", (1, 2), epochs=3).jobs()[-1].config.epochs == 3


@pytest.mark.parametrize("data", ["digits", "fmnist", "cifar10"])
def test_a_pretrained_model_gets_a_rate_for_fine_tuning(write, data):
    text = f"""
    seeds = [0]
    [methods]
    head = {{ train = "head" }}
    block = {{ train = "last:1" }}
    stated = {{ train = "head", lr = 0.1 }}
    [data.{data}.settings]
    model = "hub:a/b"
    """
    assert [job.config.lr for job in catalogue.load(write(text)).jobs()] == [0.002, 0.0001, 0.1]


# Defaults that have changed since runs are known by what differs from them.
OLD = {"eval_every": 1, "model": "lenet5"}


def test_an_identity_is_what_is_computed_and_nothing_else():
    config = Config(lr=0.3)
    same = config.replace(workdir="x", devices=3, progress=False, figures=False, data_dir="y")
    assert run_identity.identity(config) == run_identity.identity(same)
    others = [config.replace(lr=0.1), config.replace(seed=1), config.replace(validation=0.1)]
    assert len({run_identity.identity(c) for c in [config, *others]}) == 4
    assert run_identity.settings_of(Config(**OLD)) == {}
    assert run_identity.settings_of(Config(eval_every=1)) == {"model": "digits-cnn"}


def test_identities_outlive_a_change_of_defaults():
    """Records are known by what they computed, whatever the mains evaluate by default."""
    for name in catalogue.names():
        for data in catalogue.datasets(name):
            table = tomllib.loads((catalogue.FOLDER / f"{name}.toml").read_text())
            given = table.get("settings", {}) | table["data"][data].get("settings", {})
            assert "eval_every" in given, (name, data)
    # As of the first runs, which had other defaults.
    assert "eval_every" not in run_identity.settings_of(Config(eval_every=1))
    assert run_identity.identity(Config(**OLD, lr=0.3, seed=4)) == "9e93efadd540"
    assert (
        run_identity.identity(Config(**OLD | {"eval_every": 3}, lr=0.3, seed=4)) == "a662cd2f1410"
    )
    plain = {"summary": {}, "settings": {}}
    assert {name: records.value(plain, name) for name in OLD} == OLD


def test_identities_of_all_records_are_those_of_their_settings():
    results = catalogue.FOLDER.parents[1] / "results"
    count = 0
    for file in sorted(results.glob("*/runs.jsonl")):
        for record in records.read(file):
            given = OLD | {"partition": "dirichlet"} | record["settings"]
            given = {k: tuple(v) if isinstance(v, list) else v for k, v in given.items()}
            assert run_identity.identity(Config(**given)) == record["id"]
            count += 1
    assert count >= 1799


@pytest.mark.parametrize(
    "flags, message",
    [
        ([], "--study is required. Pass a .toml plan or one of: ablation"),
        (["--study=first_tree"], "did you mean 'first_three'"),
        (["--study=rounds", "--data=mnist"], "unknown dataset of this study 'mnist'"),
        (["--study=rounds", "--seeds=a"], "must be a non-empty list of integers"),
        (
            ["--study=first_three", "--seeds=0,1,0"],
            "seeds contains 0 more than once. Remove the duplicates.",
        ),
        (["agents"], "'agents' is not a flag"),
        (["--workers=0"], "workers"),
    ],
)
def test_what_is_wrong_on_the_command_line(capsys, flags, message):
    assert command.main(["study", *flags]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.slow
def test_lists(capsys, tmp_path):
    assert command.main(["study", "--list"]) == 0
    out = capsys.readouterr().out
    assert "first_three" in out and out.count("\n") == len(catalogue.names())
    assert command.main(["study", "--study=main_table", "--list", f"--results={tmp_path}"]) == 0
    out = capsys.readouterr().out
    assert out.count("(tuning)") == 24 and "followed by 240 runs" in out


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    """Results of a study of which one method diverges: (study file, results)."""
    folder = tmp_path_factory.mktemp("whole")
    text = SMALL.replace("seeds = [0, 1]", "seeds = [0]")
    wild = '"wild" = { algorithm = "dsgdm-n", lr = 1e30 }\n'
    (folder / "mine.toml").write_text(text.replace("[data.", wild + "[data.", 1))
    command.run(catalogue.load(str(folder / "mine.toml")), folder / "results")
    return folder / "mine.toml", folder / "results"


@pytest.mark.slow
def test_keeps_what_tables_and_figures_need(whole):
    _, results = whole
    plain, ccl, _ = records.read(results / "mine-digits" / "runs.jsonl")
    assert (plain["seed"], plain["status"]) == (0, "done")
    assert "model_variant_loss" not in plain["summary"] and ccl["summary"]["model_variant_loss"] > 0
    assert plain["rows"]["epoch"] == [1, 2] and len(plain["rows"]["consensus_accuracy"]) == 2
    assert plain["cost"]["exchanges"] == 1 and ccl["cost"]["exchanges"] == 2
    assert records.value(plain, "lambda_m") == 0.0 and records.value(ccl, "lambda_m") == 0.1
    for name in ("local_accuracy_after_gossip", "local_accuracy_own_distribution"):
        assert 0 < plain["summary"][name] < 1
    assert "local_accuracy_last5" not in plain["summary"]  # It has two epochs.
    assert np.array(plain["samples_by_agent_and_class"]).shape == (3, 10)
    assert not list(results.glob("runs/*/checkpoints")) and not list(results.glob("runs/*/figures"))


@pytest.mark.slow
def test_every_feature_loss_is_kept_by_its_name(tmp_path):
    config = digits.DEFAULTS.replace(
        algorithm="dsgd", agents=2, alpha=10.0, batch_size=256, epochs=2, eval_every=1,
        feature_loss=("prototype:0.1",), progress=False,
    )  # fmt: skip
    record = records.run(config, tmp_path)
    curve = record["rows"]["prototype_loss"]
    assert len(curve) == 2 and min(curve) > 0
    assert record["summary"]["prototype_loss"] == curve[-1]
    assert record["summary"]["prototype_loss_mean"] == pytest.approx(sum(curve) / 2, rel=1e-5)
    assert record["settings"]["feature_loss"] == ["prototype:0.1"]
    assert "model_variant_loss" not in record["rows"] | record["summary"]


def test_a_run_that_diverges_is_a_result(whole):
    _, results = whole
    wild = records.read(results / "mine-digits" / "runs.jsonl")[2]
    assert wild["status"] == "diverged" and wild["step"] >= 1
    assert "no longer finite at step" in wild["reason"]
    json.dumps(wild, allow_nan=False)
    assert wild["classes"] == 10


def test_runs_only_what_is_missing(whole, tmp_path, capsys, made):
    path, results = whole
    # What is committed is enough: no files of the runs themselves, and by way of another study.
    (tmp_path / "other-digits").mkdir()
    committed = (results / "mine-digits" / "runs.jsonl").read_text()
    (tmp_path / "other-digits" / "runs.jsonl").write_text(committed)
    assert command.main(["study", f"--study={path}", f"--results={tmp_path}", "--seeds=0,1"]) == 0
    assert [(config.seed, config.lr) for config in made.configs] == [(1, 0.1), (1, 0.1), (1, 1e30)]
    error = capsys.readouterr().err
    assert "3 of 6 runs are already finished" in error and "3/3 wild, seed 1" in error
    reporting = f"python -m experiments.report --study={path} --seeds=0,1 --results={tmp_path}"
    assert error.endswith(f"To write the report: {reporting}\n")
    found = records.read(tmp_path / "mine-digits" / "runs.jsonl")
    assert [r["seed"] for r in found] == [0, 0, 0, 1, 1, 1]


def test_a_method_is_run_again_and_its_records_stay_until_then(write, tmp_path, capsys, made):
    file = tmp_path / "mine-digits" / "runs.jsonl"

    def version(number, stop_after=9):
        def record(config):
            if len(made.configs) > stop_after:
                raise OSError("the disk is full")
            return fake_record(config) | {"version": number}

        made.configs, made.record = [], record

    versions = lambda: {
        (r["settings"].get("lambda_m", 0), r["seed"]): r["version"] for r in records.read(file)
    }
    argv = ["study", f"--study={write(SMALL)}", f"--results={tmp_path}"]
    version(1)
    assert command.main(argv) == 0
    version(2, stop_after=1)
    assert command.main([*argv, "--rerun=ccl"]) == 1
    assert versions() == {(0, 0): 1, (0.1, 0): 2, (0, 1): 1, (0.1, 1): 1}
    # The same command goes on, and the next one begins again.
    version(2)
    assert command.main([*argv, "--rerun=ccl"]) == 0
    ((again,), known) = made.configs, records.read(file)
    assert (again.lambda_m, again.seed, len(known)) == (0.1, 1, 4)
    version(3)
    assert command.main([*argv, "--rerun=ccl"]) == 0
    assert versions() == {(0, 0): 1, (0.1, 0): 3, (0, 1): 1, (0.1, 1): 3}
    version(4)
    assert command.main(argv) == 0 and made.configs == []
    capsys.readouterr()
    assert command.main([*argv, "--rerun=cll"]) == 2
    assert "unknown method 'cll': did you mean 'ccl'" in capsys.readouterr().err


@pytest.mark.filterwarnings("ignore:.*fork")
def test_workers_run_the_users_own_files_and_an_error_names_its_run(
    write, tmp_path, capsys, monkeypatch, made, registries
):
    monkeypatch.setattr(pool, "_START", "fork")  # Fresh interpreters take seconds to start.
    own = tmp_path / "mine.py"
    own.write_text(
        "import os, pathlib\npathlib.Path(__file__).with_name(f'{os.getpid()}.ran').touch()"
    )

    def record(config):
        if config.seed == 7:
            np.zeros(2**60, np.uint8)
        return fake_record(config)

    made.record = record
    argv = ["study", f"--study={write(SMALL)}", f"--results={tmp_path}/r", "--workers=2"]
    assert command.main([*argv, f"--extension={own}"]) == 0
    assert len(list(tmp_path.glob("*.ran"))) == 3  # Here, and in both workers.
    assert "4 of 4 runs are in" in capsys.readouterr().err
    assert command.main([*argv, "--seeds=7"]) == 2
    said = capsys.readouterr().err
    assert "seed 7: not enough memory (" in said and "Reduce --workers to leave more memory" in said


@pytest.mark.filterwarnings("ignore:.*fork")
def test_several_processes_name_the_runs_to_make_again_once(write, tmp_path):
    study, context = catalogue.load(write(SMALL)), multiprocessing.get_context("fork")
    jobs = study.jobs()
    records.write(tmp_path / "mine-digits/runs.jsonl", [fake_record(job.config) for job in jobs])
    start = context.Barrier(4)

    def rerun():
        start.wait()
        command.rerun(study, tmp_path, ["ccl"])

    processes = [context.Process(target=rerun) for _ in range(4)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    assert [process.exitcode for process in processes] == [0, 0, 0, 0]
    assert records.to_replace(tmp_path) == {job.identity for job in jobs if job.method == "ccl"}


def test_runs_of_other_processes_are_listed_and_waited_for(
    write, tmp_path, capsys, monkeypatch, made
):
    """One that another process leaves is made here, one that it makes is read."""
    study = catalogue.load(write(SMALL))
    left, finished, *_ = jobs = study.jobs()
    folders = [records.folder(job.identity, tmp_path) for job in (left, finished)]

    def record(config):
        if len(made.configs) == 2:  # The other process ends while this one waits.
            threading.Timer(0.3, end.set).start()
        return fake_record(config)

    def other():
        with claims.take(folders[0]), claims.take(folders[1]):
            begun.set()
            end.wait()
            (folders[1] / "record.json").write_text(json.dumps(fake_record(finished.config)))

    begun, end = threading.Event(), threading.Event()
    threading.Thread(target=other, daemon=True).start()
    begun.wait()
    made.record = record
    monkeypatch.setattr(_scheduling, "_RETRY_SECONDS", 0.05)
    argv = ["study", f"--study={write(SMALL)}", f"--results={tmp_path}"]
    assert command.main([*argv, "--list"]) == 0
    states = [line.split()[0] for line in capsys.readouterr().out.splitlines()[1:]]
    assert states == ["running", "running", "missing", "missing"]
    assert command.main(argv) == 0
    assert [run_identity.identity(config) for config in made.configs] == [
        jobs[2].identity,
        jobs[3].identity,
        left.identity,
    ]
    assert "Waiting for other processes to finish their runs (2 left)" in capsys.readouterr().err
    assert len(records.read(tmp_path / "mine-digits" / "runs.jsonl")) == 4


def test_another_length_is_evaluated_as_often_and_lies_apart(write, tmp_path, capsys, made):
    path = write(SMALL.replace("epochs = 2\neval_every = 1", "epochs = 100\neval_every = 5"))
    argv = ["study", f"--study={path}", f"--results={tmp_path}", "--seeds=0"]
    assert command.main([*argv, "--epochs=40"]) == 0
    assert {(config.epochs, config.eval_every) for config in made.configs} == {(40, 2)}
    assert "mine-digits-40-epochs/runs.jsonl" in capsys.readouterr().err
    plan = catalogue.load(path).of_length(5)
    assert {job.config.eval_every for job in plan.jobs()} == {1}
    assert plan.options == f"--study={path} --epochs=5"
    auto = catalogue.load(write(SMALL.replace("eval_every = 1", 'eval_every = "auto"')))
    assert {job.config.eval_every for job in auto.of_length(5).jobs()} == {"auto"}
    assert command.main([*argv, "--epochs=0"]) == 2


@pytest.mark.slow
def test_goes_on_after_an_interruption(whole, write, tmp_path, capsys, monkeypatch):
    path = write(SMALL.replace("seeds = [0, 1]", "seeds = [0]").replace('"ccl"', '# "ccl"'))
    argv = ["study", f"--study={path}", f"--results={tmp_path}/results"]
    with monkeypatch.context() as patch:
        patch.setattr(feeding, "throughput", lambda *_: os.kill(os.getpid(), signal.SIGTERM) or {})
        assert command.main(argv) == 143
    error = capsys.readouterr().err
    assert "0 of 1 runs are in" in error and "Run the same command to continue." in error
    assert command.main(argv) == 0
    assert "Resuming " in capsys.readouterr().err
    (resumed,) = records.read(tmp_path / "results/mine-digits/runs.jsonl")
    straight = records.read(whole[1] / "mine-digits/runs.jsonl")[0]
    assert resumed["id"] == straight["id"] and resumed["rows"] == straight["rows"]


def test_records_are_added_as_runs_finish_and_after_some_time_it_stops(
    write, tmp_path, capsys, made, monkeypatch
):
    file, seen = tmp_path / "mine-digits" / "runs.jsonl", []
    timer = mock.Mock()  # The time runs out in the third run, however slow the machine is.
    monkeypatch.setattr(_scheduling, "threading", mock.Mock(Timer=timer))

    def slow(config):
        seen.append(len(records.read(file)) if file.exists() else 0)
        if len(seen) == 3:
            seconds, time_is_up, arguments = timer.call_args.args
            assert seconds == 1800 and timer.return_value.start.called
            time_is_up(*arguments)
        return fake_record(config)

    made.record = slow
    argv = ["study", f"--study={write(SMALL)}", f"--results={tmp_path}"]
    assert command.main([*argv, "--hours=0.5"]) == 143
    assert seen == [0, 1, 2] and len(records.read(file)) == 3
    assert "Run the same command to continue." in capsys.readouterr().err
    assert command.main([*argv, "--hours=1"]) == 0
    assert len(records.read(file)) == 4
    assert command.main([*argv, "--hours=0"]) == 2


@pytest.mark.parametrize("first", ["", "# which study\n"])
def test_a_flag_file_with_a_byte_order_mark(tmp_path, capsys, first):
    flags = f"{first}--study=rounds\n--list\n--results={tmp_path}\n"
    (tmp_path / "some.flags").write_text(flags, "utf-8-sig")
    (tmp_path / "other.flags").write_text(f"--flagfile={tmp_path}/some.flags\n", "utf-8")
    for name in ("some", "other"):
        assert command.main(["study", f"--flagfile={tmp_path}/{name}.flags"]) == 0
        assert capsys.readouterr().out.startswith("rounds on digits: ")
    (tmp_path / "other.flags").write_text(f"--flagfile={tmp_path}/some.flags\n", "utf-8-sig")
    assert command.main(["study", f"--flagfile={tmp_path}/other.flags"]) == 0


@pytest.mark.parametrize("damaged", ["{}\n{", "{\n", '{"id": "a"}\n\udcff\n', "\n"])
def test_a_damaged_record_file_is_said(write, tmp_path, capsys, damaged):
    (tmp_path / "r" / "mine-digits").mkdir(parents=True)
    file = tmp_path / "r" / "mine-digits" / "runs.jsonl"
    file.write_text(damaged, errors="surrogateescape")
    assert (
        command.main(["study", f"--study={write(SMALL)}", f"--results={tmp_path}/r", "--list"]) == 2
    )
    said = capsys.readouterr().err
    assert re.search(r"Line \d .*runs.jsonl.* corrupt.*Delete", said)
    file.unlink()
    (tmp_path / "r" / "runs" / "one").mkdir(parents=True)
    (tmp_path / "r" / "runs" / "one" / "record.json").touch()
    assert (
        command.main(["study", f"--study={write(SMALL)}", f"--results={tmp_path}/r", "--list"]) == 2
    )
    assert "one/record.json is corrupt" in capsys.readouterr().err


def test_a_record_that_was_cut_off_is_made_again_and_the_others_stay(tmp_path):
    file = tmp_path / "runs.jsonl"
    for name in ("a", "b"):
        records.append(file, {"id": name})
    whole = file.read_bytes()
    file.write_bytes(whole[:-4])
    assert records.read(file) == [{"id": "a"}]
    records.append(file, {"id": "c"})
    assert records.read(file) == [{"id": "a"}, {"id": "c"}]
    # Only the end of the line is missing, as an editor may leave it.
    file.write_bytes(whole[:-1])
    assert records.read(file) == [{"id": "a"}, {"id": "b"}]
    records.append(file, {"id": "c"})
    assert file.read_bytes() == whole + b'{"id":"c"}\n'


PARTS = f"""{SMALL}
[data.more]
main = "digits"
seeds = [1, 2]
settings = {{ model = "mlp", agents = 3, alpha = 1.0, epochs = 2, batch_size = 64, devices = 1 }}
"""


@pytest.fixture
def parts(write, tmp_path):
    """The command line of a study with two data tables that share the runs of seed 1."""
    return ["study", f"--study={write(PARTS)}", f"--results={tmp_path}"]


@pytest.mark.parametrize("data", [["--data=more, digits"], ["--data=more", "--data=digits"]])
def test_a_list_of_datasets_runs_in_order_and_shares_runs(data, parts, made, tmp_path, capsys):
    assert command.main([*parts, *data]) == 0
    assert [config.seed for config in made.configs] == [1, 1, 2, 2, 0, 0]
    for name, seeds in (("more", [1, 1, 2, 2]), ("digits", [0, 0, 1, 1])):
        assert [r["seed"] for r in records.read(tmp_path / f"mine-{name}/runs.jsonl")] == seeds
    assert command.main([*parts, "--data=more,digits", "--list"]) == 0
    headings = [line for line in capsys.readouterr().out.splitlines() if line.startswith("mine")]
    assert headings == ["mine on more: small", "mine on digits: small"]


@pytest.mark.parametrize("failing", [["digits"], ["more"], ["digits", "more"]])
def test_a_tuning_failure_does_not_skip_other_datasets(failing, write, made, tmp_path, capsys):
    names = {3: "digits", 4: "more"}  # By the number of agents.

    def record(config):
        status = "diverged" if names[config.agents] in failing else "done"
        return fake_record(config) | {"status": status}

    made.record = record
    tune = "[tune]\nlr = [0.1, 0.3]\nvalidation = 0.25\nseeds = [9]"
    path = write(PARTS.replace("agents = 3,", "agents = 4,") + tune)
    flags = [f"--study={path}", "--data=digits,more", f"--results={tmp_path}"]
    assert command.main(["study", *flags]) == 2
    trained = {names[config.agents] for config in made.configs if not config.validation}
    assert trained == {"digits", "more"} - set(failing)
    message = capsys.readouterr().err.splitlines()[-1]
    assert re.findall(r"Dataset (\w+): Tuning found no stable", message) == failing
    assert message.count("Add lower rates") == 1


def test_rerun_repeats_a_run_that_datasets_share_once(parts, made):
    assert command.main([*parts, "--data=digits,more"]) == 0
    made.configs.clear()
    assert command.main([*parts, "--data=digits,more", "--rerun=ccl"]) == 0
    assert [(c.seed, c.lambda_m) for c in made.configs] == [(0, 0.1), (1, 0.1), (2, 0.1)]


@pytest.mark.parametrize(
    "data, message",
    [("digits,mor", "did you mean 'more'"), ("digits,", "''"), ("digits,digits", "more than once")],
)
def test_a_wrong_list_of_datasets_runs_nothing(data, message, parts, made, capsys):
    assert command.main([*parts, f"--data={data}"]) == 2
    assert message in capsys.readouterr().err
    assert made.configs == []


def test_a_dataset_whose_name_has_a_comma_is_not_split(write, made, tmp_path):
    path = write(PARTS.replace("[data.more]", '[data."more, later"]'))
    flags = [f"--study={path}", "--data=more, later", f"--results={tmp_path}"]
    assert command.main(["study", *flags]) == 0
    assert len(records.read(tmp_path / "mine-more, later/runs.jsonl")) == 4
