"""A user's own study file: what is wrong in it, the code it needs, and the command that names both."""

import itertools
import json
import re
import shlex

import pytest
from PIL import Image

from experiments._support import commands
from experiments.study import catalogue, command, inputs, records, run_identity
from tests.support import tiny_main  # noqa: F401 (registers the model "mlp")
from tests.support.studies import SMALL


@pytest.fixture
def refusal(write, capsys, tmp_path):
    """Returns the one line with which the command refuses a plan, before it writes anything."""

    def refusal(text):
        assert command.main(["study", f"--study={write(text)}", f"--results={tmp_path}/r"]) == 2
        (line,) = capsys.readouterr().err.splitlines()
        assert not (tmp_path / "r").exists()
        return line

    return refusal


@pytest.mark.parametrize(
    "old, new, message",
    [
        ("title", "titel", "unknown key of the study 'titel': did you mean 'title'"),
        ('"plain" = { algorithm', '"plain" = { algoritm', "did you mean 'algorithm'"),
        ('"dsgdm-n" }', "3 }", "methods.plain.algorithm is 3; it must be a string"),
        ("epochs = 2", "epochs = 2.5", "epochs is 2.5; it must be a whole number"),
        ("epochs = 2", "epochs = 0", "epochs is 0; it must be at least 1"),
        ("epochs = 2", "seed = 2", "unknown key of settings 'seed'"),
        (
            '"dsgdm-n" }',
            '"dsgd-n" }',
            "plain, seed 0: unknown algorithm 'dsgd-n': did you mean 'dsgdm-n'",
        ),
        ('model = "mlp"', 'model = "lenet5"\nnorm = "bach"', "unknown norm 'bach': did you mean"),
        ('model = "mlp"', 'model = "mpl"', "unknown model 'mpl': did you mean 'mlp'"),
        (
            '"dsgdm-n" }',
            '"d2", local_steps = 3 }',
            "plain, seed 0: local_steps is 3, but d2 needs an exchange in every step",
        ),
        (
            "[data.digits.settings]",
            "[data.digits]\nmain = 3\n[data.digits.settings]",
            "main in data.digits must have type str, but is 3",
        ),
        ("[data.digits.settings]", "[date.digits.settings]", "unknown key of the study 'date'"),
        ("lambda_m = 0.1", "preset = 3", "preset in methods.ccl must have type str, but is 3"),
        ("lambda_m = 0.1", 'preset = "dpa2026/x/dpa"', "unknown published experiment 'dpa2026/x'"),
        (
            '"dsgdm-n" }',
            '"dsgdm-n" }\n"again" = { algorithm = "dsgdm-n" }',
            "methods: 'plain' and 'again' have the same settings",
        ),
    ],
)
def test_a_wrong_key_or_method(refusal, old, new, message):
    assert message in refusal(SMALL.replace(old, new, 1))


@pytest.mark.parametrize(
    "setting, message",
    [
        ('schedule = "cosin"', "unknown schedule 'cosin'"),
        ('distance = "hubr"', "unknown distance 'hubr'"),
        ('augment = "flip-corp"', "unknown augmentation 'flip-corp'"),
        ('feature_shift = ["rotat:0.5"]', "rotat"),
        ('label_noise = "2"', "--label_noise has the invalid value '2'. Pass a rate in [0, 1]"),
        ('domain = ["mnist18"]', "unknown dataset 'mnist18'"),
        ('topology = "rign"', "unknown topology 'rign'"),
        ('topology = "dyck"', "dyck"),
        ('partition = "idd"', "unknown partition 'idd'"),
        ('compression = "topk:2"', "topk"),
        ('hparam = ["momntum=0.9"]', "dsgdm-n has no hyperparameter momntum"),
    ],
)
def test_a_wrong_setting_is_found_before_the_first_run(refusal, setting, message):
    assert message in refusal(SMALL.replace("alpha = 1.0", setting))


@pytest.mark.parametrize(
    "seeds, message",
    [
        ("[]", "seeds must be a non-empty list of integers, but is []"),
        ("3", "seeds in the study must have type list, but is 3"),
        ("[0, 1", "mine"),
        ("[0, 1, 0]", "seeds contains 0 more than once"),
        ("[1, true]", "seeds must be a non-empty list of integers, but is [1, True]"),
    ],
)
def test_wrong_seeds(refusal, seeds, message):
    assert message in refusal(SMALL.replace("[0, 1]", seeds))


@pytest.mark.parametrize(
    "field, message",
    [
        ('reference = "plan"', "did you mean 'plain'"),
        ('against = { ccl = "x" }', "unknown method 'x'"),
        ("axes = { lr = 3 }", "axes.lr must be a table of LABEL = {settings}, but is 3"),
        ('[[figures]]\nkind = "pie"', "unknown kind of figure 'pie'"),
        ('[[figures]]\nkind = "lines"', "figures.lines: missing a required argument: 'x'"),
        (
            "[tune]\nlr = [1]",
            "[tune] requires either lr = [...] or lr_times = [...], and a validation",
        ),
        ('[tune]\nlr = [1]\nvalidation = 0.1\nseeds = [1]\neach = ["a"]', "unknown axis 'a'"),
        (
            "budgets = [2]",
            "budgets must be a number in (0, 1] or a list of such numbers, but is [2]",
        ),
        (
            'metrics = ["local_accuracy_min", "local_accuracy_min"]',
            "metrics contains local_accuracy_min more than once",
        ),
        ("metrics = [[]]", "unknown metric '[]'"),
        ('metrics = ["consensus_acuracy"]', "unknown metric 'consensus_acuracy'"),
        ('[[figures]]\nkind = "lines"\nx = "aplha"', "unknown x of a figure 'aplha'"),
        (
            '[[figures]]\nkind = "seeds"\nmetrics = ["consensus_acuracy"]',
            "unknown metric of a figure 'consensus_acuracy'",
        ),
        ("figures = [1]", "figures must be a table, but is 1"),
        ("against = { ccl = 1 }", "unknown method '1'"),
        (
            "[tune]\nlr = [1]\nvalidation = 0.1\nseeds = [8, 8]",
            "tune.seeds contains 8 more than once",
        ),
        (
            '[tune]\nlr = [1]\nvalidation = 0.1\nseeds = ["8"]',
            "tune.seeds must be a non-empty list of integers, but is ['8']",
        ),
        (
            "[tune]\nlr = [0.1, 1, 1e-1]\nvalidation = 0.1\nseeds = [8]",
            "tune.lr contains 0.1 more than once",
        ),
        (
            '[axes.alpha]\n"0.1" = { alpha = 0.1 }\n"0.10" = { alpha = 0.10 }',
            "axes.alpha: '0.1' and '0.10' have the same settings",
        ),
    ],
)
def test_a_wrong_field(refusal, field, message):
    assert message in refusal(SMALL.replace("[methods]", f"{field}\n[methods]"))


def test_epochs_of_ones_own_are_not_those_of_all_runs(write, capsys):
    path = write(SMALL + '[axes.length]\n"short" = { epochs = 1 }\n"long" = { epochs = 2 }\n')
    assert command.main(["study", f"--study={path}", "--epochs=3", "--list"]) == 2
    assert re.search(r"--epochs=3.* short .* mine ", capsys.readouterr().err)


def test_the_command_of_ones_own_study_names_its_files(write, tmp_path, registries):
    (tmp_path / "my model.py").touch()
    path = write(SMALL.replace('"ccl" =', "'c\"cl' ="))
    asked = [f"--study={path}", "--seeds=4", '--only=c"c', f"--extension={tmp_path}/my model.py"]
    values = command.define()
    commands.parse(values, ["study", *asked])
    assert shlex.split(command.requested(values).options) == asked
    # Another study in the same process does not need it.
    assert catalogue.load("rounds").options == "--study=rounds"


def test_a_file_with_a_byte_order_mark(tmp_path):
    path = tmp_path / "mine.toml"
    path.write_text(SMALL, encoding="utf-8-sig")
    assert catalogue.load(str(path)).seeds == (0, 1)
    path.write_text(SMALL, encoding="utf-16")
    assert catalogue.load(str(path)).seeds == (0, 1)
    path.write_text(f"# Größe\n{SMALL}", encoding="cp1252")
    with pytest.raises(ValueError, match=r"mine\.toml: it is not UTF-8 text; save it"):
        catalogue.load(str(path))


OWN = """
seeds = [0]
[methods]
"plain" = { algorithm = "dsgdm-n" }
[data."my cats"]
main = "digits"
settings = { dataset = "folder", data_dir = "images/cats" }
[data.dogs]
main = "digits"
settings = { dataset = "folder", data_dir = "images/dogs" }
[data.digits.settings]
dataset = "folder"
"""


def test_runs_on_ones_own_data_are_told_apart_by_its_name(write, tmp_path, capsys, made):
    argv = ["study", f"--study={write(OWN)}", f"--results={tmp_path}"]

    def states(*flags: str) -> str:
        capsys.readouterr()
        assert command.main([*argv, "--list", *flags]) == 0
        return capsys.readouterr().out.splitlines()[1].split()[0]

    assert command.main([*argv, "--data=my cats"]) == 0
    assert "'--data=my cats' --results=" in capsys.readouterr().err
    assert (states("--data=my cats"), states("--data=dogs")) == ("done", "missing")
    # It may lie elsewhere by now, and who reports it need not say where.
    assert states("--data=my cats", "--data_dir=/scratch/7/cats/") == "done"
    assert states("--data_dir=/scratch/7/dogs") == "missing" and states() == "missing"
    assert command.main([*argv, "--data_dir=/scratch/7/cats"]) == 0
    assert states() == "done"
    assert command.main([*argv, "--data_dir=/scratch/7/dogs"]) == 0
    assert command.main([*argv, "--list"]) == 2
    assert "several datasets: cats, dogs. Select one with --data_dir" in capsys.readouterr().err


def test_runs_of_66217f7_on_ones_own_data_are_known(write, tmp_path):
    """Their records do not name the data, but the run directories do."""
    cats, dogs = (catalogue.load(write(OWN), data).jobs()[0] for data in ("my cats", "dogs"))
    settings = run_identity.settings_of(cats.config)
    del settings["data_dir"]
    name = run_identity.identity_of(settings)
    folder = records.folder(name, tmp_path)
    folder.mkdir(parents=True)
    (folder / "config.json").write_text('{"dataset": "folder", "data_dir": "/home/me/cats"}')
    (folder / "record.json").write_text(json.dumps({"id": name, "settings": settings}))
    known = records.known(tmp_path)
    assert cats.identity in known and dogs.identity not in known


@pytest.mark.slow
def test_a_run_that_finds_its_batch_size_is_known_by_what_was_asked(write, tmp_path):
    path = write(SMALL.replace("batch_size = 64", "batch_size = 0").replace("[0, 1]", "[0]"))
    study = catalogue.load(path).part(["plain"])
    command.run(study, tmp_path)
    (job,) = study.jobs()
    (found,) = records.read(tmp_path / "mine-digits" / "runs.jsonl")
    assert found["id"] == job.identity and found["settings"]["batch_size"] == 0
    # As 66217f7 wrote it.
    (tmp_path / "mine-digits" / "runs.jsonl").unlink()
    (records.folder(job.identity, tmp_path) / "record.json").write_text(
        json.dumps(found | {"id": "0123456789ab"})
    )
    assert [record["id"] for _, record in command.collect(study, tmp_path)] == [job.identity]


def test_its_data_are_downloaded_as_it_says(write, monkeypatch):
    asked = []
    monkeypatch.setattr(inputs, "_read", asked.append)
    text = SMALL.replace("alpha = 1.0", 'download = false\nmirror = "https://files.example"')
    inputs.dataset(catalogue.load(write(text)).jobs()[0].config)
    assert (asked[0].download, asked[0].mirror) == (False, "https://files.example")


def test_a_folder_is_read_with_the_labels_and_the_partition_of_the_plan(write, tmp_path):
    for number, path in enumerate(
        itertools.product(["north", "south"], ["cat", "dog", "fox"], "abcde")
    ):
        file = tmp_path.joinpath("photos", *path).with_suffix(".png")
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (8, 8), (number, 5 * number, 7)).save(file)
    folder = f'dataset = "folder"\ndata_dir = "{tmp_path / "photos"}"\n'
    for setting, classes in [('partition = "sites"', 3), ('labels = "class/part"', 2)]:
        study = catalogue.load(write(SMALL.replace("alpha = 1.0", folder + setting)))
        assert inputs.dataset(study.jobs()[0].config).num_classes == classes


def test_one_value_of_a_repeatable_setting_needs_no_list(write):
    text = SMALL.replace("alpha = 1.0", 'feature_loss = "moon:1"\nhparam = "nesterov=false"')
    config = catalogue.load(write(text)).jobs()[0].config
    assert (config.feature_loss, config.hparam) == (("moon:1",), ("nesterov=false",))


def test_an_axis_is_tuned_at_the_requested_label(write):
    axis = "[axes.size]\nsmall = { agents = 2 }\nlarge = { agents = 4 }\n"
    tune = '[tune]\nlr = [0.1, 0.3]\nvalidation = 0.2\nseeds = [9]\nat = ["large"]\n'
    study = catalogue.load(write(SMALL + axis + tune))
    assert {job.config.agents for job in study.tuning_jobs()} == {4}
    assert study.tuning_cell(("small",)) == ("large",)
    with pytest.raises(ValueError, match="unknown axis label 'huge'"):
        catalogue.load(write(SMALL + axis + tune.replace("large", "huge")))
