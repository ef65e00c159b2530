"""Runs side by side: what differs, what came of it, and every number in the CSV file."""

import csv
import dataclasses
import json

import matplotlib.image
import pytest
from matplotlib.figure import Figure

from ccl_jax.runs.config import Config
from ccl_jax.runs.reporting import curves
from ccl_jax.runs.storage.directory import RunDirectory
from experiments import compare


def row(epoch: int, accuracy: float | None) -> dict:
    known = {"epoch": epoch, "step": 10 * epoch, "lr": 0.1, "cross_entropy": 2.0 / epoch}
    known |= {"bytes_sent_per_agent": 1_500_000 * epoch, "seconds_training": 1.25 * epoch}
    if accuracy is None:
        return known
    return known | {
        "local_accuracy_mean": accuracy,
        "local_accuracy_min": accuracy - 0.1,
        "local_accuracy_max": accuracy + 0.1,
        "consensus_accuracy": accuracy + 0.05,
        "consensus_distance": 0.5,
    }


def make(path, rows, ended=False, **settings):
    directory = RunDirectory(path)
    directory.create(dataclasses.asdict(Config(epochs=2, workdir=str(path), **settings)))
    directory.replace_metrics(rows)
    if ended:
        # With so many test examples, intervals depend only on the seeds.
        directory.write_json("summary.json", {"epochs": 2, "independent_test_examples": 10**12})
    return path


@pytest.fixture
def runs(tmp_path):
    """One that has ended, one within its epochs, one that diverged, one that has just begun."""
    diverged = [row(1, 0.3), row(2, None) | {"diverged": "the loss is no longer finite"}]
    return [
        make(tmp_path / "a", [row(1, None), row(2, 0.5)], True, lr=0.1, progress=False),
        make(tmp_path / "b", [row(1, 0.25)], lr=0.2, hparam=("x=1", "y=2"), keep=5),
        make(tmp_path / "c", diverged, lr=0.1, algorithm="dsgd"),
        make(tmp_path / "d", [], lr=0.1, data_dir="x", mirror="https://example.org"),
    ]


def read_csv(path):
    return list(csv.DictReader(path.read_text().splitlines()))


def main(*argv) -> int:
    return compare.main(["compare", *map(str, argv)])


ACCURACIES = "local mean min max consensus"
COSTS = "disagreement MB sent seconds status"


def words(text: str) -> list[str]:
    """Lines with single spaces, those that are rules left out."""
    return [" ".join(line.split()) for line in text.splitlines() if not line.startswith("--")]


def test_the_table_has_what_differs_and_what_came_of_it(runs, tmp_path, capsys):
    assert main(*runs, f"--output={tmp_path}/out/x.csv") == 0
    out, err = capsys.readouterr()
    *tables, figure, metrics = words(out)
    assert err == ""
    # In one it would have 115 characters.
    assert max(map(len, out.splitlines()[:-2])) <= 100
    assert tables == [
        "run algorithm hparam lr",
        "a qg-dsgdm-n 0.1",
        "b qg-dsgdm-n x=1 y=2 0.2",
        "c dsgd 0.1",
        "d qg-dsgdm-n 0.1",
        "",
        f"run {ACCURACIES}",
        "a 50.00% 40.00% 60.00% 55.00%",
        "b 25.00% 15.00% 35.00% 30.00%",
        "c 10.00% 10.00% 10.00% 10.00%",
        "d – – – –",
        "",
        f"run {COSTS}",
        "a 0.5000 3.00 2.5 done",
        "b 0.5000 1.50 1.2 1 of 2 epochs",
        "c – – – diverged",
        "d – – – 0 of 2 epochs",
        "",
        "Diverged runs count as chance accuracy; other metrics and costs omit them.",
        "",
        "Accuracy: each agent's model is tested on all test images of digits.",
    ]
    assert figure == f"accuracy against epochs: {tmp_path}/out/x.png"
    assert metrics == f"all metrics: {tmp_path}/out/x.csv"


@pytest.fixture
def figures(monkeypatch):
    """Those that are saved, as matplotlib has them."""
    figures, save = [], Figure.savefig
    keep = lambda figure, *args, **options: (figures.append(figure), save(figure, *args, **options))
    monkeypatch.setattr(Figure, "savefig", keep)
    return figures


def test_runs_that_differ_in_their_seed_alone_are_averaged(tmp_path, capsys, figures):
    for seed, last in enumerate((0.5, 0.6)):
        make(tmp_path / f"x/seed-{seed}", [row(1, 0.3), row(2, last)], True, seed=seed)
    lost = [row(1, 0.1), row(2, None) | {"diverged": "the loss is no longer finite"}]
    make(tmp_path / "x/seed-2", lost, seed=2)
    make(tmp_path / "y", [row(1, 0.25), row(2, 0.4)], True, lr=0.2)
    assert main(tmp_path / "x", tmp_path / "y", f"--output={tmp_path}/c.csv") == 0
    # The standard deviation of 50, 60 and 10 is sqrt(700).
    assert words(capsys.readouterr().out)[:11] == [
        "run lr seed",
        "x 0.1 0 1 2",
        "y 0.2 0",
        "",
        f"run {ACCURACIES}",
        "x 40.00 ± 26.46% 33.33 ± 20.82% 46.67 ± 32.15% 43.33 ± 29.30%",
        "y 40.00% 30.00% 50.00% 45.00%",
        "",
        f"run {COSTS}",
        "x 0.5000 3.00 2.5 2 done, 1 diverged",
        "y 0.5000 3.00 2.5 done",
    ]
    assert figures[0].get_suptitle() == "mean over seeds; band: lowest to highest seed"
    local, _ = figures[0].axes
    assert local.lines[0].get_label() == "x: lr 0.1, seed 0 1 2 (1 diverged: chance)"
    assert local.lines[0].get_ydata().tolist() == pytest.approx([70 / 3, 40])
    band = local.collections[0].get_paths()[0].vertices[:, 1]
    assert set(band.round(9).tolist()) == {10, 30, 60}
    lines = read_csv(tmp_path / "c-mean.csv")
    assert [(x["run"], x["epoch"], x["status"]) for x in lines[1:3]] == [
        ("x", "2", "2 done, 1 diverged"),
        ("y", "1", "done"),
    ]
    assert float(lines[1]["local_accuracy_mean_std"]) == pytest.approx(0.07**0.5)
    assert (lines[1]["diverged_seeds"], lines[1]["consensus_distance"]) == ("1", "0.5")
    assert len((tmp_path / "c.csv").read_text().splitlines()) == 1 + 8


def test_methods_with_several_seeds_have_differences_and_a_verdict(tmp_path, capsys):
    accuracies = {
        "a": (0.50, 0.52, 0.54),
        "b": (0.60, 0.61, 0.65),  # 10, 9 and 11 points: 10 with a deviation of 1.
        "c": (0.50, 0.70, 0.51),  # 0, 18 and -3 points.
    }
    for name, values in accuracies.items():
        for seed, last in enumerate(values):
            path = tmp_path / "all" / name / f"seed-{seed}"
            make(path, [row(2, last)], True, seed=seed, lr=0.1 * ord(name))
    assert main(tmp_path / "all", f"--output={tmp_path}/c.csv") == 0
    # t(0.975, 2) = 4.302653, over sqrt(3): 2.484138.
    lines = words(capsys.readouterr().out)
    start = lines.index("difference in local mean points [95% interval] verdict seeds needed")
    # The variances are 129 and 151, and the seeds needed are about 2.8^2 times as many.
    assert lines[start + 1 : start + 4] == [
        "b against a +10.00 [+7.52, +12.48] bound better 3",
        "c against a +5.00 [−23.21, +33.21] bound cannot tell 3 about 1,000",
        "c against b −5.00 [−35.53, +25.53] bound cannot tell 3 about 1,200",
    ]
    assert lines[start + 4].startswith(
        "needed: seeds to detect 1 point (80% power). Intervals cover"
    )


def test_a_seed_that_still_trains_is_not_averaged_with_those_that_are_done(tmp_path, capsys):
    for seed, rows in enumerate([[0.3, 0.5], [0.3, 0.7], [0.1]]):
        rows = [row(epoch, accuracy) for epoch, accuracy in enumerate(rows, 1)]
        make(tmp_path / f"x/seed-{seed}", rows, len(rows) == 2, seed=seed)
    assert main(tmp_path / "x", f"--output={tmp_path}/c.csv") == 0
    out = words(capsys.readouterr().out)
    assert out[1].startswith("x 60.00 ± 14.14%") and "2 done, 1 1 of 2 epochs" in " ".join(out)
    with (tmp_path / "c-mean.csv").open() as file:
        assert [float(x["local_accuracy_mean"]) for x in csv.DictReader(file)] == [0.3, 0.6]


def with_parts(path, seed, accuracy, **settings):
    """Writes a finished run whose accuracy is the same on all parts of the test set."""
    make(path, [row(2, accuracy)], seed=seed, **settings)
    parts = {"on_test_parts": {"local_accuracy_mean": [accuracy] * 10}}
    summary = {"epochs": 2, "seed": seed, "independent_test_examples": 10**6} | parts
    RunDirectory(path).write_json("summary.json", summary)
    return path


def test_a_diverged_seed_keeps_the_interval_paired_by_example(tmp_path):
    runs = [with_parts(tmp_path / f"a-{seed}", seed, 0.5) for seed in range(3)]
    runs += [with_parts(tmp_path / f"b-{seed}", seed, 0.4, lr=2) for seed in range(2)]
    runs += [make(tmp_path / "b-2", [row(1, None) | {"diverged": "too large"}], seed=2, lr=2)]
    # The differences are -10, -10 and -40 points, and t(0.975, 2) is 4.3027.
    expected = "b against a −20.00 [−63.03, +23.03] cannot tell 3"
    assert expected in " ".join(compare.table(compare.read(runs)).split())


def test_a_run_that_trains_further_has_no_interval_from_its_earlier_models(tmp_path):
    runs = with_parts(tmp_path / "a", 0, 0.5), with_parts(tmp_path / "b", 0, 0.4, lr=2)
    assert "two models only" in compare.table(compare.read(runs))
    further = RunDirectory(runs[1])
    further.write_json("config.json", further.read_json("config.json") | {"epochs": 4})
    further.replace_metrics([row(2, 0.4), row(3, 0.6)])
    assert "against" not in compare.table(compare.read(runs))


def test_only_runs_with_the_same_test_examples_have_a_difference(tmp_path):
    settings = {"a": {}, "b": {"lr": 0.5}, "c": {"validation": 0.2}}
    paths = [
        make(tmp_path / name / f"seed-{seed}", [row(2, 0.5 + seed / 10)], True, seed=seed, **own)
        for name, own in settings.items()
        for seed in range(3)
    ]
    text = compare.table(compare.read(paths))
    assert "b against a" in text and "c against" not in text
    assert "The runs use different test images" in text


def test_edited_code_is_named(tmp_path):
    losses = {"a": None, "b": "111111111111", "c": "111111111111", "d": "222222222222"}
    for name, checksum in losses.items():
        directory = RunDirectory(make(tmp_path / name, [row(2, 0.5)], True))
        recorded = {"data": {"split": name}} | (
            {"loss own": {"own.py": checksum}} if checksum else {}
        )
        made_with = directory.made_with() | {"inputs": recorded}
        directory.write_json("config.json", directory.settings() | {"made_with": made_with})
    table = lambda names: compare.table(compare.read([tmp_path / name for name in names]))
    assert "different versions" not in table("abc")
    assert "The runs were trained with different versions of own.py." in table("abcd")


def test_seeds_on_different_data_of_ones_own_are_different_runs(tmp_path):
    own = {"dataset": "folder", "model": "lenet5"}
    places = ["a/cats", "b/cats", "a/dogs"]
    runs = [
        make(tmp_path / str(seed), [row(1, 0.5)], seed=seed, data_dir=place, **own)
        for seed, place in enumerate(places)
    ]
    found = compare.read(runs)
    assert [[run.name for run in group] for group in compare.by_seed(found)] == [["0", "1"], ["2"]]
    assert "dataset" in compare.differing(found) and found[2].settings["dataset"] == "folder:dogs"


def test_curves_are_drawn_over_the_epochs_that_all_runs_have():
    curve = lambda *epochs: [row(e, 0.5 if e in epochs else None) for e in range(1, 11)]
    often, seldom, ended = curve(*range(1, 11)), curve(2, 4, 6, 8, 10), curve(1, 2, 4, 5)[:5]
    shown = curves.shared_points([often, seldom, ended, curve(7)])
    assert [[r["epoch"] for r in rows] for rows in shown] == [
        [2, 4, 6, 8, 10],
        [2, 4, 6, 8, 10],
        [2, 4],
        [7],
    ]
    # The last method alone was evaluated on its way, where the others may have been as good.
    shown = curves.shared_points([curve(1, 10), curve(1, 10), curve(1, 5, 10)])
    assert [[r["epoch"] for r in rows] for rows in shown] == [[1, 10]] * 3


def test_further_accuracies_stand_beside_runs_without_them(runs, tmp_path, capsys):
    further = {
        "local_accuracy_last5": 0.48,
        "local_accuracy_after_gossip": 0.52,
        "local_accuracy_own_distribution": 0.85,
    }
    new = make(tmp_path / "new", [row(1, 0.4), row(2, 0.5) | further], True, lr=0.1)
    # It went on, and has not come to its end again.
    more = make(tmp_path / "more", [row(1, 0.5) | further, row(2, 0.6), row(3, None)], lr=0.1)
    RunDirectory(more).write_json("summary.json", {"epochs": 1})
    assert main(runs[0], new, more, f"--output={tmp_path}/x.csv") == 0
    accuracies = "local mean min max last 5 epochs after gossip own distribution consensus"
    shown = words(capsys.readouterr().out)
    assert shown[:4] == [
        f"run {accuracies}",
        "a 50.00% 40.00% 60.00% – – – 55.00%",
        "new 50.00% 40.00% 60.00% 48.00% 52.00% 85.00% 55.00%",
        "more 60.00% 50.00% 70.00% – – – 65.00%",
    ]
    assert "more 0.5000 4.50 3.8 3 of 2 epochs" in shown
    lines = read_csv(tmp_path / "x.csv")
    assert [x["local_accuracy_last5"] for x in lines] == ["", "", "", "0.48", "0.48", "", ""]


def test_the_csv_has_a_line_for_each_run_and_epoch(runs, tmp_path):
    assert main(*runs, f"--output={tmp_path}/x.csv") == 0
    lines = read_csv(tmp_path / "x.csv")
    assert [(x["run"], x["epoch"], x["status"]) for x in lines] == [
        ("a", "1", "done"),
        ("a", "2", "done"),
        ("b", "1", "1 of 2 epochs"),
        ("c", "1", "diverged"),
        ("c", "2", "diverged"),
    ]
    head = list(lines[0])
    assert head[:5] == ["run", "status", "config.algorithm", "config.hparam", "config.lr"]
    assert len(set(head)) == len(head)
    assert [x["config.lr"] for x in lines] == ["0.1", "0.1", "0.2", "0.1", "0.1"]
    assert lines[2]["config.hparam"] == "x=1 y=2"
    assert lines[0]["consensus_accuracy"] == ""
    assert float(lines[1]["consensus_accuracy"]) == 0.5 + 0.05
    assert lines[4]["diverged"] == "the loss is no longer finite" and lines[3]["diverged"] == ""


def test_a_spreadsheet_computes_no_names(tmp_path):
    assert main(make(tmp_path / "=1+1", [row(1, 0.5)]), f"--output={tmp_path}/x.csv") == 0
    assert "\n'=1+1," in (tmp_path / "x.csv").read_text()


def test_the_figure_has_a_line_a_run(runs, tmp_path, figures):
    assert main(runs[0], runs[1], f"--output={tmp_path}/x.csv") == 0
    (_, consensus) = figures[0].axes
    assert [line.get_label() for line in consensus.lines] == [
        "a: lr 0.1",
        "b: hparam x=1 y=2, lr 0.2",
    ]
    assert [line.get_ydata().tolist() for line in consensus.lines] == [
        pytest.approx([55.0]),
        pytest.approx([30.0]),
    ]
    assert matplotlib.image.imread(tmp_path / "x.png").std() > 0
    # What is too long for a legend is in the table.
    other = make(tmp_path / "e", [row(1, 0.5)], lr=0.2, algorithm="momentum-tracking", alpha=0.05)
    assert main(runs[0], other, f"--output={tmp_path}/x.csv") == 0
    assert [line.get_label() for line in figures[-1].axes[1].lines] == ["a", "e"]


def test_a_directory_of_runs_stands_for_all_of_them(tmp_path, monkeypatch, capsys):
    for group in ("x", "y"):
        for name in ("dsgd", "ccl"):
            make(tmp_path / group / name, [row(1, 0.5)])
    monkeypatch.chdir(tmp_path)
    assert main("x", "y/ccl") == 0
    names = [line.split()[0] for line in capsys.readouterr().out.splitlines()[2:5]]
    assert names == ["x/ccl", "x/dsgd", "y/ccl"]
    assert (tmp_path / "comparison.csv").exists() and (tmp_path / "comparison.png").exists()


def test_a_run_of_an_older_version_had_the_default(tmp_path, capsys):
    old = make(tmp_path / "old", [row(1, 0.5)])
    file = old / "config.json"
    there = json.loads(file.read_text())
    del there["gossip_steps"]
    file.write_text(json.dumps(there | {"forgotten": 3}))
    new = make(tmp_path / "new", [row(1, 0.5)])
    assert main(old, new, f"--output={tmp_path}/x.csv") == 0
    head, _, first, second, *_ = capsys.readouterr().out.splitlines()
    assert head.split()[:2] == ["run", "forgotten"]
    assert first.split() == ["old", "3"] and second.split() == ["new"]


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ([], "no runs were passed"),
        (["{0}"], "is not a run directory (no config.json): pass the run directory"),
        (["{0}/nowhere"], "is not a run directory (no config.json)"),
        (["{0}/a", "{0}/../{1}/a"], "is listed twice; pass each run once"),
        (["{0}/a", "{0}/broken"], "broken has a config.json that is damaged or"),
        (["{0}/a", "{0}/torn"], "torn is damaged (Expecting"),
        (["{0}/a", "{0}/torn"], "(char 10), in line 1 of metrics.jsonl); omit it"),
        (["{0}/a", "{0}/list"], "list is damaged ([1] is not a JSON object)"),
        (
            ["{0}/a", "{0}/hasty"],
            "hasty is damaged (metrics.jsonl has a row without the key 'epoch')",
        ),
        (["{0}/a", "--epochs=3"], "Unknown command line flag 'epochs'"),
        (["{0}/a", "--output="], "--output= is not a file name"),
        (["{0}/a", "--output={0}"], "is not a file name"),
        (
            ["{0}/a", "--output={0}/x.png"],
            "overwritten by the figure. Pass a name that ends in .csv",
        ),
    ],
)
def test_one_line_and_exit_code_2(given, said, tmp_path, monkeypatch, capsys):
    base = tmp_path / "base"
    monkeypatch.chdir(tmp_path)
    if given != ["{0}"]:
        make(base / "a", [])
        make(base / "torn", [])
        (base / "torn" / "metrics.jsonl").write_text('{"epoch": ')
        make(base / "hasty", [{"step": 10}])
        (make(base / "list", []) / "summary.json").write_text("[1]")
        make(base / "broken", [])
        (base / "broken" / "config.json").write_text("[1")
    assert main(*(text.format(base, base.name) for text in given)) == 2
    out, err = capsys.readouterr()
    (line,) = err.splitlines()
    assert out == "" and line.startswith("error: ") and said in line
    assert not (tmp_path / "comparison.csv").exists() and not (base / "x.png").exists()


def test_only_a_comparison_is_written_anew(runs, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main(*runs) == 0 and main(*runs) == 0
    for foreign in ("mine.csv", "mine.png"):
        (tmp_path / foreign).write_text("precious")
        assert main(*runs, "--output=mine.csv") == 2
        assert f"{foreign} exists and is not from a comparison" in capsys.readouterr().err
        assert (tmp_path / foreign).read_text() == "precious"
        (tmp_path / foreign).unlink()


def test_a_comparison_of_other_runs_is_kept(runs, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(runs[0], runs[1]) == 0
    first = (tmp_path / "comparison.csv").read_text()
    assert main(runs[0], runs[1]) == 0 and not (tmp_path / "comparison-1.csv").exists()
    assert main(runs[0], runs[2]) == 0
    assert (tmp_path / "comparison-1.csv").read_text() == first
    assert (tmp_path / "comparison-1.png").exists()


def test_methods_keep_the_order_and_so_the_colours_of_their_command(tmp_path):
    for name in ("ccl", "dsgd"):
        make(tmp_path / name, [row(1, 0.5)], lr=0.1)
    (tmp_path / "sweep.json").write_text('{"settings": {}, "methods": ["dsgd", "ccl"]}')
    assert [run.name for run in compare.read([tmp_path])] == ["dsgd", "ccl"]


@pytest.mark.parametrize("all_timed", [True, False])
def test_the_axis_is_modelled_seconds_if_all_runs_have_them(tmp_path, capsys, figures, all_timed):
    rows = [row(1, 0.3), row(2, 0.4)]
    timed = [each | {"modelled_seconds": 2.5 * each["epoch"]} for each in rows]
    paths = make(tmp_path / "a", timed), make(tmp_path / "b", timed if all_timed else rows, lr=1)
    assert main(*paths, f"--output={tmp_path / 'x.csv'}") == 0
    unit, positions = ("modelled seconds", [2.5, 5]) if all_timed else ("epochs", [1, 2])
    printed = capsys.readouterr().out
    assert f"accuracy against {unit}: " in printed and "modelled s " in printed
    assert list(figures[0].axes[0].lines[0].get_xdata()) == positions


def test_a_diverged_run_is_not_drawn_as_improving(tmp_path, figures):
    def run(name, losses, status):
        rows = [{"epoch": n, "step": n, "local_loss_mean": x} for n, x in enumerate(losses, 1)]
        if status == "diverged":
            rows.append({"epoch": 3, "step": 3, "diverged": "the loss is no longer finite"})
        settings = {"seed": 0, "local_steps": 1, "algorithm": name}
        levels = {"local_loss_mean": 2.0}
        return compare.Compared(name, settings, rows, status, levels, metrics=(compare.LOSS,))

    runs = [run("good", [1.5, 1, 0.5], "done"), run("bad", [3, 50], "diverged")]
    compare.draw(runs, tmp_path / "x.png")
    assert list(figures[0].axes[0].lines[1].get_ydata()) == [3, 50, 50]
