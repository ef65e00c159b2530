"""Studies of tasks, and studies in which another metric than the accuracy decides."""

import csv
import json
import math
import re
import sys
from pathlib import Path

import numpy as np
import pytest
from flax import linen as nn
from matplotlib.figure import Figure

from ccl_jax import load_run, tasks
from ccl_jax.runs.config import Config
from ccl_jax.runs.inputs import built_in_code, code
from ccl_jax.training import metrics
from experiments import extensions
from experiments.study import (
    _ranking_figures,
    catalogue,
    command,
    figure_files,
    figures,
    inputs,
    plan,
    ranking,
    records,
    report,
    run_identity,
    search,
    table_formats,
    tuning,
)
from experiments.study.outcome import Outcome
from tests.support import tiny_main  # noqa: F401 (registers the model "mlp")
from tests.support.messages import assert_mentions

# The client "c" has one training example, and "d" has no test examples.
TASK = """
import numpy as np
from flax import linen as nn

import ccl_jax


def squared_error(outputs, targets):
    return (outputs[:, 0] - targets) ** 2


def median_error(outputs, targets):
    return np.median(np.abs(outputs[:, 0] - targets))


def correlation(outputs, targets):
    return np.corrcoef(outputs[:, 0], targets)[0, 1] if len(targets) > 2 else np.nan


@ccl_jax.tasks.register(
    "line",
    model=nn.Dense(1),
    loss_fn=squared_error,
    metrics=[
        ccl_jax.Metric("error", median_error, higher_is_better=False, unit="days"),
        ccl_jax.Metric("r", correlation, higher_is_better=True, chance=0.0),
    ],
)
def read(data_dir):
    x = np.sin(np.arange(60.0))[:, None]
    y = 3 * x[:, 0] + 1
    train_clients = np.repeat(["a", "b", "c", "d"], [20, 19, 1, 8])
    test_clients = np.repeat(["a", "b", "c"], [6, 5, 1])
    return ccl_jax.tasks.TaskData((x[:48], y[:48]), (x[48:], y[48:]), train_clients, test_clients)
"""
METHODS = """
[methods]
alone = { algorithm = "isolated" }
gossip = { algorithm = "dsgd" }
"""
PLAN = f"""
seeds = [0, 1, 2]
{METHODS}
[settings]
task = "line"
agents = 4
epochs = 2
devices = 1
"""
IMAGES = f"seeds = [0, 1, 2]\n{METHODS}[data.digits]\n"
TUNE = "[tune]\nlr = [0.01, 0.03, 0.1, 0.3]\nvalidation = 0.25\nseeds = [8, 9]\n"
RATES = (0.01, 0.03, 0.1, 0.3)
FLAGS = ["--study=mine.toml", "--results=results", "--extension=line_task.py"]
FOLDER = Path("results/mine-line")
CHANCE = 10.0
DIVERGED = "diverged"


def load_task(text=TASK):
    """Loads the extension as a new process would."""
    Path("line_task.py").write_text(text)
    tasks.REGISTRY.pop("line", None)
    sys.modules.pop("line_task", None)
    extensions.LOADED.clear()
    extensions.load("line_task.py")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch, registries):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr(code, "_registered", {})
    load_task()
    yield
    del sys.modules["line_task"]


def made_up(config, value):
    """Returns a record in which every metric ends at `value`, which may be None or DIVERGED."""
    keys = [key for key in plan.curve_keys(config) if metrics.of_key(key, config.metrics())]
    final = None if value == DIVERGED else value
    record = {
        "id": run_identity.identity(config),
        "settings": run_identity.settings_of(config),
        "seed": config.seed,
        "status": "done",
        "summary": dict.fromkeys(keys, final) | {"bytes_sent_per_agent": 2e6},
        "rows": {"step": [5, 10], "bytes_sent_per_agent_max": [1e6, 2e6]},
        "cost": {"flops": None, "exchanges": 1},
        "made_with": {},
    }
    record["on_test_parts"] = {key: [final] * 10 for key in keys}
    record["rows"] |= {key: [4.0, final] for key in keys}
    record |= {"chance": dict.fromkeys(keys, CHANCE)} if config.task else {"classes": 10}
    if value == DIVERGED:
        record |= {"status": "diverged", "step": 7, "reason": "too large"}
    return record


def outcome_of(path, **by_method):
    study = catalogue.load(path)
    jobs = study.jobs()
    return Outcome(
        study, [(x, made_up(x.config, by_method[x.method][x.config.seed])) for x in jobs]
    )


def page(outcome):
    return " ".join(report.page(outcome, [], Path("none"), outcome.study.total).split())


@pytest.mark.parametrize(
    ("text", "data", "expected"),
    [
        ('[settings]\ntask = "line"', "line", Config(task="line")),
        ("[data.line]", "line", Config(task="line")),
        ('[data.cifar10.settings]\ntask = "line"', "cifar10", Config(task="line")),
        ('main = "heart"', "heart", Config(task="heart", agents=4, epochs=40)),
        ('[settings]\ntask = "heart"', "heart", Config(task="heart", agents=4, epochs=40)),
    ],
)
def test_a_plan_selects_a_task_without_the_defaults_of_images(write, text, data, expected):
    study = catalogue.load(write(f"seeds = [0]\n{text}\n{METHODS}"))
    assert study.data == data
    assert run_identity.identity(study.defaults) == run_identity.identity(
        expected.replace(eval_every=1)
    )


def test_the_default_metrics_follow_the_direction(write):
    study = catalogue.load(write(PLAN.replace('algorithm = "dsgd"', 'preset = "recommended"')))
    assert study.metrics == ("local_error_mean", "consensus_error", "local_error_max")
    assert study.config("gossip", ()).algorithm == "tree-all-reduce"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (PLAN + 'model = "lenet5"', "`model` applies only to image datasets"),
        (PLAN.replace('"line"', '"lines"'), "unknown task 'lines'.*--extension=FILE"),
        ('metrics = ["consensus_accuracy"]' + PLAN, "unknown metric 'consensus_accuracy'"),
        ('metrics = ["consensus_distance"]' + PLAN + TUNE, "must have a direction"),
        ("target = inf" + PLAN, "target must be a finite number"),
        ("target = 90\n" + IMAGES, r"target must be a number in \(0, 1\]"),
        (PLAN.replace('algorithm = "dsgd"', 'task = "heart"'), "does not have the metric error"),
        (IMAGES.replace('algorithm = "dsgd"', 'task = "line"'), "between images and a task"),
        (IMAGES.replace("digits", "lines"), "neither a command .* nor a registered task"),
    ],
)
def test_a_wrong_plan_has_one_message(write, text, message):
    with pytest.raises(ValueError, match=message):
        catalogue.load(write(text))


@pytest.fixture
def tuned_rate(write, made, tmp_path):
    """Runs a study whose results depend on the rate as in `values`, and returns the chosen rate."""

    def run(text, values, of_control=None):
        def record(config):
            own = of_control if of_control and config.algorithm == "isolated" else values
            return made_up(config, dict(zip(RATES, own, strict=True))[config.lr])

        made.record = record
        command.run(catalogue.load(write(text)), tmp_path)
        finals = [x for x in made.configs if x.algorithm == "dsgd" and not x.validation]
        return finals[0].lr

    return run


@pytest.mark.parametrize(
    ("fields", "values", "rate"),
    [
        ("", (5, 2, 3, 4), 0.03),
        ("keep = 0.5", (5, 4, 2, 3), 0.1),
        ("", (30, 20, DIVERGED, DIVERGED), 0.03),  # Both finished runs are worse than chance.
        ("", (5, 4, None, 6), 0.03),
        # With a chance level of 10 and a best value of 2, a run has collapsed above 8.
        ("margin = 4", (4, 3, 2, 8.5), 0.03),
        ("margin = 4", (4, 3, 2, 7.5), 0.1),
        ("margin = 4", (9.9, 9.5, 9, 12), 0.1),  # No run has learned enough to be a reference.
    ],
)
def test_tuning_minimizes_an_error(tuned_rate, fields, values, rate):
    assert tuned_rate(PLAN + TUNE + fields, values) == rate


@pytest.mark.parametrize(("result", "rate"), [(7, 0.3), (9, 0.1)])
def test_a_control_is_compared_by_its_lead_over_chance(tuned_rate, result, rate):
    fields = 'same_lr = { alone = "gossip" }\ncheck_same_lr = true'
    assert tuned_rate(PLAN + TUNE + fields, (5, 4, 3, 2), (5, 5, 5, result)) == rate


@pytest.mark.parametrize(
    ("key", "rate"), [("consensus_loss", 0.01), ("local_balanced_accuracy_mean", 0.1)]
)
def test_any_metric_of_images_can_decide(tuned_rate, key, rate):
    assert tuned_rate(f'metrics = ["{key}"]\n' + IMAGES + TUNE, (0.2, 0.3, 0.5, 0.4)) == rate


def test_a_search_maximizes_the_negative_error(write, tmp_path, monkeypatch):
    told = []

    def propose(space, tried, count, seed):
        told.extend(score for _, score in tried)
        return [{"lr": (seed + index) / 1000} for index in range(count)]

    monkeypatch.setattr(search.Space, "propose", propose)
    fields = '[tune]\nsampler = "tpe"\ntrials = 6\nlr = [0.001, 1]\nvalidation = 0.2\nseeds = [8]\n'
    study = catalogue.load(write(PLAN + fields + 'methods = ["gossip"]'))
    tuning.propose(study, {}, tmp_path)
    results = zip(study.tuning_jobs(), (1.0, 20.0, DIVERGED, None, 3.0), strict=True)
    tuning.propose(study, {x.identity: made_up(x.config, value) for x, value in results}, tmp_path)
    assert told == [-1, -20, -math.inf, -math.inf, -3]


def test_a_metric_that_is_always_undefined_is_named(tuned_rate, made):
    with pytest.raises(
        ValueError, match="local_error_mean is undefined on the validation"
    ) as error:
        tuned_rate(PLAN + TUNE + "extend = 2", [None] * 4)
    assert "lower rates" not in str(error.value)
    assert {config.lr for config in made.configs} == set(RATES)


def test_a_metric_that_is_not_measured_stops_tuning_after_one_run(tuned_rate, made):
    with pytest.raises(ValueError, match=r"local_accuracy_last5, but .* do not measure it"):
        tuned_rate('metrics = ["local_accuracy_last5"]\n' + IMAGES + TUNE, [0.5] * 4)
    assert len(made.configs) == 1


def test_a_metric_of_clients_is_refused_before_training_without_clients(tuned_rate, made):
    load_task(TASK.replace("train_clients, test_clients)", "train_clients)"))
    with pytest.raises(ValueError, match=r"own_error_mean, but the test examples .* no clients"):
        tuned_rate('metrics = ["own_error_mean"]' + PLAN + TUNE, [1] * 4)
    assert made.configs == []


@pytest.mark.parametrize(
    ("task", "settings"),
    [
        (TASK.replace('["a", "b", "c"], [6', '["x", "y", "z"], [6'), ""),
        (TASK, 'partition = "iid"\n'),
    ],
    ids=["other test clients", "partition without clients"],
)
def test_a_metric_on_own_data_is_refused_if_no_run_can_have_it(tuned_rate, made, task, settings):
    load_task(task)
    text = PLAN.replace("[settings]\n", f"[settings]\n{settings}") + TUNE
    with pytest.raises(ValueError, match="own_error_mean, but no agent holds a client"):
        tuned_rate('metrics = ["own_error_mean"]' + text, [1] * 4)
    assert made.configs == []


def test_the_report_names_a_sample_of_agents_and_clients_without_an_agent(write):
    outcome = outcome_of(write(PLAN), alone=(3.0, 4.0, 5.0), gossip=(1.0, 2.1, 2.9))
    assert "sample of" not in page(outcome)
    new = {"test_examples": 7, "evaluated_with": "consensus", "error": 1.5}
    for record in outcome.records:
        record |= {"sampled_agents": 9, "clients": {"new": new}}
    assert_mentions(
        page(outcome),
        "local values cover a random sample of 9 agents",
        "The consensus model is used for clients without an agent: new.",
        "| 1.500 ± 0.000 |",
    )


@pytest.mark.parametrize(
    "first, model, value",
    [
        ("personal_error_mean", "the personal model of its agent:", "0.5000"),
        ("own_error_mean", "the model of its agent before personalization:", "2.500"),
    ],
)
def test_the_table_of_clients_names_its_models(first, model, value, write):
    text = PLAN.replace("[settings]\n", "[settings]\npersonalize = true\n")
    path = write(f'metrics = ["{first}", "personal_error_others"]\n{text}')
    outcome = outcome_of(path, alone=(3.0, 4.0, 5.0), gossip=(1.0, 2.1, 2.9))
    clients = {
        "a": {"test_examples": 7, "evaluated_with": "own", "error": 2.5, "personal_error": 0.5},
        "new": {"test_examples": 7, "evaluated_with": "consensus", "error": 1.5},
    }
    for record in outcome.records:
        record["summary"] |= {first: 1.0, "personal_error_others": 2.0}
        record |= {"sampled_agents": 9, "clients": clients}
    assert_mentions(
        page(outcome),
        f"test examples, with {model}",
        f"| {value} ± 0.000",
        "| 1.500 ± 0.000 |",
        "all other values the models before personalization",
        "on other agents' data, cover a random sample of 9 agents",
    )
    heading = "personal error (days)" if first.startswith("personal") else "error (days)"
    assert outcome.study.quality.short_heading == heading


def test_the_interval_of_an_error_includes_the_test_set_or_shows_no_effect(write, tmp_path):
    errors = {"alone": (3.0, 4.0, 5.0), "gossip": (1.0, 2.1, 2.9)}
    outcome = outcome_of(write(PLAN), **errors)
    runs = outcome.runs((), "gossip").values()
    for record in runs:
        parts = record["on_test_parts"]
        parts[outcome.metric] = np.add(parts[outcome.metric], [3, -3] * 5).tolist()
    # The parts have a standard error of 1, and the hypotenuse of 2.262 and 0.248 is 2.276.
    assert "| −2.00 [−4.28, +0.28] | ±0.25 | no difference seen |" in page(outcome)
    outcome = outcome_of(write(PLAN), **errors)
    del outcome.runs((), "gossip")[2]["on_test_parts"]
    table_formats.write(outcome, tmp_path)
    for text in (page(outcome), *((tmp_path / x).read_text() for x in ("table.md", "table.tex"))):
        assert_mentions(
            " ".join(text.split()), "seeds only", "cannot tell", "omits the sampling error"
        )
    assert outcome.headline().endswith("cannot tell for gossip.")


def test_the_report_follows_the_direction_and_the_unit(write):
    text = "target = 2.5\nbudgets = [0.5]" + PLAN
    outcome = outcome_of(write(text), alone=(3.0, 4.0, 5.0), gossip=(1.0, 2.1, 2.9))
    assert ranking.ranked(outcome, ()) == ["gossip", "alone"]
    assert outcome.reached((), "gossip", "steps", 2.5) == (2, 3, 10)
    assert outcome.reached((), "alone", "steps", 4.0) == (3, 3, 5)
    text = page(outcome)
    # The differences are -2, -1.9 and -2.1, and the quantile of 2 degrees of freedom is 4.303.
    assert_mentions(
        text,
        "Mean local error compared with alone: better for gossip.",
        "Error is measured on all test examples of line. Lower is better.",
        "| gossip | alone | 2.000 ± 0.954 | 4.000 ± 1.000 | −2.00 [−2.25, −1.75] | better |",
        "| worst local error (days) | mean error on own data (days) |",
        "| 2.5 days | gossip | 2 of 3 |",
        "error at 50% of budget (days)",
    )
    assert "accuracy" not in text.lower() and "image" not in text
    row = list(csv.DictReader(table_formats.csv(outcome).splitlines()))[1]
    assert [row[x] for x in ("metric", "mean", "verdict")] == [
        "mean local error (days)",
        "2",
        "better",
    ]


@pytest.mark.parametrize(
    ("text", "finished", "level"),
    [
        (PLAN, (1.0, 2.0, 3.0), CHANCE),
        (PLAN, (20.0, 30.0, 40.0), 40.0),
        ('metrics = ["consensus_loss"]\n' + IMAGES, (0.5, 0.6, 0.7), math.log(10)),
        ('metrics = ["consensus_loss"]\n' + IMAGES, (3.0, 4.0, 5.0), 5.0),
        ('metrics = ["consensus_margin"]\n' + IMAGES, (-1.0, -1.0, -1.0), -1.0),
    ],
)
def test_diverging_never_improves_a_rank(write, text, finished, level):
    metrics.register("margin")(lambda logits, labels: 0.0)  # It has no chance level.
    outcome = outcome_of(write(text), alone=(finished[0], DIVERGED, DIVERGED), gossip=finished)
    assert outcome.values((), "alone", outcome.metric) == {0: finished[0], 1: level, 2: level}
    assert ranking.ranked(outcome, ()) == ["gossip", "alone"]
    assert "whichever is worse" in page(outcome)


def test_the_report_counts_undefined_values(write):
    outcome = outcome_of(write(PLAN), alone=(None, None, None), gossip=(1.0, None, 3.0))
    assert ranking.ranked(outcome, ()) == ["gossip", "alone"]
    assert_mentions(page(outcome), "in 4 of 6 finished runs", "| gossip | 2.000 ± 1.414 (n = 2) |")


def test_figures_use_the_unit_and_the_direction(write):
    def drawn(drawing):
        axes = Figure().subplots()
        drawing.panels[0][1](axes)
        return axes

    outcome = outcome_of(write(PLAN), alone=(300.0, 400.0, 500.0), gossip=(1.0, 2.0, 3.0))
    bars = drawn(_ranking_figures.of_page(outcome)[0])
    assert [bar.get_width() for bar in bars.patches] == [2, 400]
    assert " ".join(bars.get_xlabel().split()) == "mean local error (days) (lower is better)"
    assert bars.get_xscale() == drawn(figures.curves(outcome)).get_yscale() == "log"
    assert drawn(figures.heatmap(outcome, "lr", "agents")).images[0].cmap.name == "Blues_r"


def test_a_record_without_the_test_loss_is_repeated_only_if_the_plan_needs_it(
    write, made, tmp_path
):
    def earlier(config):
        record = made_up(config, 0.5)
        del record["summary"]["consensus_loss"]
        return record

    for fields, record, count in [
        ("", earlier, 6),
        ("", earlier, 6),
        ('metrics = ["consensus_loss"]\n', lambda config: made_up(config, 0.5), 12),
    ]:
        made.record = record
        command.run(catalogue.load(write(fields + IMAGES)), tmp_path)
        assert len(made.configs) == count


def test_the_names_in_a_table_of_links_are_an_input():
    def checksums(*rows):
        Path("links.csv").write_text("\n".join(["a,b,latency_ms", *rows]))
        config = Config(task="line", agents=3, latency_ms="links.csv")
        return inputs.of(config)["table links.csv (agents=3)"]

    first = checksums("101,102,5", "102,103,80")
    assert checksums("102,103,80", "101,102,5") == first
    assert checksums("103,102,5", "102,101,80") != first


def test_the_code_of_a_task_is_an_input():
    before = code.of(["task line"])["task line"]
    load_task(TASK.replace("** 2", "** 4"))
    assert before.keys() == {"line_task.py", "definition"}
    assert code.of(["task line"])["task line"] != before
    assert "ccl_jax/tasks/heart.py" in code.of(["task heart"])["task heart"]
    source = b"from ccl_jax.tasks import register, shakespeare"
    assert "ccl_jax/tasks/shakespeare.py" in built_in_code.used_by(source)


def test_a_tuned_study_of_a_task_and_its_report_without_the_data(monkeypatch):
    tune = '[tune]\nlr = [1e-4, 0.1]\nvalidation = 0.25\nseeds = [8]\nmethods = ["gossip"]\n'
    text = PLAN.replace("[0, 1, 2]", "[0]").replace("alone =", "# alone =")
    Path("mine.toml").write_text(text + tune)
    assert command.main(["study", *FLAGS]) == 0
    slow, fast, final = records.read(FOLDER / "runs.jsonl")
    assert slow["summary"]["consensus_error"] > fast["summary"]["consensus_error"]
    assert records.value(final, "lr") == 0.1

    stored = json.loads((records.folder(final["id"], Path("results")) / "summary.json").read_text())
    for key in (key for metric in tasks.get("line").metrics for key in metric.keys):
        assert final["summary"][key] == final["rows"][key][-1] == pytest.approx(stored[key], 1e-5)
    assert final["on_test_parts"] == {}  # Parts of so few examples would reveal single ones.
    assert [metric["unit"] for metric in final["metrics"]] == ["days", "", ""]
    assert final["chance"]["own_r_worst"] == 0
    assert list(final["clients"]) == ["a", "b", "c", "d"] and final["clients"]["c"]["r"] is None
    assert final["clients"]["c"]["error"] is None and final["clients"]["b"]["error"] > 0
    assert {"data line", "task line"} <= final["inputs"].keys()
    # A gradient is three forward passes, each with one multiply-add for every example of a batch.
    assert final["cost"]["flops"] == 3 * 2 * 32

    monkeypatch.setattr(tasks, "load", None)
    monkeypatch.setattr(figure_files, "write", lambda drawing, file: None)
    assert report.main(["report", *FLAGS]) == 0
    assert_mentions(
        " ".join((FOLDER / "results.md").read_text().split()),
        "| method | runs | client a | client b | client c |",
        "a: 6; b: 5; c: 1; d: 0.",
    )


def test_the_record_of_a_private_run_has_no_statistics_of_its_training_data(monkeypatch):
    x = np.random.default_rng(0).normal(size=(200, 2))
    data = tasks.TaskData(*((rows, rows[:, 0] > 0) for rows in np.split(x, 2)))
    tasks.register("signs", model=nn.Dense(2))(lambda data_dir: data)
    Path("mine.toml").write_text(
        'seeds = [0]\n[settings]\ntask = "signs"\nagents = 2\nepochs = 1\ndevices = 1\n'
        "[methods]\nplain = {}\nprivate = { dp_epsilon = 3 }\n"
    )
    flags = ["--study=mine.toml", "--results=results"]
    assert command.main(["study", *flags]) == 0
    plain, private = map(json.dumps, records.read(Path("results/mine-signs/runs.jsonl")))
    for key in (
        "samples_by_agent_and_class",
        "cross_entropy",
        "train_accuracy",
        "label_divergence",
    ):
        assert key in plain and key not in private

    monkeypatch.setattr(figure_files, "write", lambda drawing, file: None)
    assert report.main(["report", *flags]) == 0


@pytest.mark.slow
def test_workers_find_the_task_and_an_edit_repeats_its_runs(capsys):
    Path("mine.toml").write_text("ranking = true" + PLAN.replace("[0, 1, 2]", "[0]"))
    assert command.main(["study", *FLAGS, "--workers=2"]) == 0
    load_task(TASK.replace("np.median", "np.mean"))
    assert command.main(["study", *FLAGS]) == 0
    assert "line_task.py of task line" in capsys.readouterr().err
    assert len(records.read(FOLDER / "runs.jsonl")) == 4
    assert report.main(["report", *FLAGS]) == 0
    assert "warning" not in capsys.readouterr().err
    assert (FOLDER / "ranking.png").exists()


def test_a_stored_run_on_images_gains_its_test_loss(write, tmp_path):
    metrics.register("label")(lambda logits, labels: labels.mean())
    text = IMAGES.replace("[0, 1, 2]", "[0]").replace("alone =", "# alone =")
    text += "[settings]\nmodel = 'mlp'\nagents = 2\nepochs = 1\nbatch_size = 256\ndevices = 1\n"
    command.run(catalogue.load(write(text)), tmp_path)
    file = tmp_path / "mine-digits/runs.jsonl"
    (record,) = records.read(file)
    folder = records.folder(record["id"], tmp_path)
    loss = json.loads((folder / "summary.json").read_text())["consensus_loss"]
    del record["summary"]["consensus_loss"]
    records.write(file, [record])
    (folder / "record.json").write_text(json.dumps(record))

    command.run(catalogue.load(write('metrics = ["consensus_loss"]\n' + text)), tmp_path)
    (record,) = records.read(file)
    # Records have six significant digits.
    assert record["summary"]["consensus_loss"] == pytest.approx(loss, 1e-5)
    # The ten parts of the 360 test images have the same size.
    for key in ("consensus_loss", "local_loss_mean", "local_label_min"):
        assert np.mean(record["on_test_parts"][key]) == pytest.approx(record["summary"][key], 1e-4)
    assert record["rows"]["consensus_loss"] == [record["summary"]["consensus_loss"]]


def test_a_study_keeps_the_models_of_its_new_runs_on_request(capsys):
    Path("mine.toml").write_text(PLAN)
    flags = ["study", *FLAGS, "--seeds=0"]
    assert command.main([*flags, "--only=alone"]) == 0
    assert command.main([*flags, "--keep_models"]) == 0
    listed = dict(re.findall(r"^(\w+), seed 0: (.*)", capsys.readouterr().err, re.MULTILINE))
    assert "no model was kept" in listed["alone"]
    assert load_run(listed["gossip"]).config.algorithm == "dsgd"
