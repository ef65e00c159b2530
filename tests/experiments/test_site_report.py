"""The per-site report, checked against an independent computation from its stored models."""

import contextlib
import csv
import dataclasses
import io
import json
import shutil
import types
from pathlib import Path

import jax
import numpy as np
import pytest
from PIL import Image
from sklearn import metrics

from ccl_jax import privacy
from ccl_jax.data.partition import Partition
from ccl_jax.models import load_pretrained
from ccl_jax.runs.adapters.images import selection
from ccl_jax.runs.api import load_run
from ccl_jax.runs.fine_tuning import activations
from ccl_jax.runs.preparation.run_data import Data
from ccl_jax.runs.reporting.statistics import Difference
from ccl_jax.sites.images import site_images, site_runs
from ccl_jax.training import ridge
from experiments import cli, export, predict, site, solar, trained
from experiments._support import site_models, workload
from experiments.privacy_checks import _study
from experiments.site_report import (
    _images,
    _leakage,
    _personal,
    _results,
    _text,
    _training,
    command,
)
from tests.data import dicom_files
from tests.support import digits_of_sites, site_photos

COUNTS = {
    **{"east/red": 30, "east/green": 30, "east/blue": 8},
    **{"north/red": 25, "north/blue": 25},
    "west/green": 45,
}
SITES, CLASSES = ("east", "north", "west"), ("blue", "green", "red")


def read_csv(file):
    return list(csv.DictReader(file.read_text().splitlines()))


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("report")
    site_photos.folders(root / "data", COUNTS)
    digits_of_sites.save_network(root / "network", seed=1)
    return root


def common(root):
    return [
        f"--model=hub:{root / 'network'}",
        "--lr=0.05",
        "--epochs=60",
        "--weight_decay=0.001",
        "--compile_cache=none",
    ]


def report(root, data, workdir, *flags):
    shared = common(root)
    if "--algorithm=dpa" in flags:  # DPA has no weight decay.
        shared.remove("--weight_decay=0.001")
    return command.main(["report", f"--data_dir={data}", f"--workdir={workdir}", *shared, *flags])


@pytest.fixture(scope="module")
def printed(root):
    """Runs the report into root/report, and returns what it printed."""
    output, passes, original = io.StringIO(), [], activations.compute
    with pytest.MonkeyPatch.context() as patch, contextlib.redirect_stdout(output):
        patch.setattr(activations, "compute", lambda *a: passes.append(1) or original(*a))
        assert report(root, root / "data", root / "report", "--draws=1") == 0
    assert len(passes) == 1  # Even without a cache, the backbone runs once.
    return output.getvalue()


def test_the_table_equals_a_computation_from_the_stored_models(root, printed):
    rows = read_csv(root / "report/predictions.csv")
    assert sorted(row["file"] for row in rows) == sorted(map(str, root.glob("data/*/*/*")))
    pixels = np.stack([np.asarray(Image.open(row["file"])) for row in rows]) / 255
    module, variables = load_pretrained(str(root / "network"))
    features = np.asarray(jax.jit(module.apply)(variables, (pixels - 0.3) / 0.4)[0])
    labels = np.array([CLASSES.index(row["file"].split("/")[-2]) for row in rows])
    sites = np.array([SITES.index(row["file"].split("/")[-3]) for row in rows])
    folds = np.array([int(row["fold"]) for row in rows])
    assert np.ptp(np.bincount(folds)) <= 2 and folds.max() == 4

    def classify(name, agents):
        arrays = np.load(root / f"report/models/seed-0/{name}.npz")
        kernel, bias = (arrays[f"params/head/{x}"][agents].mean(axis=0) for x in ("kernel", "bias"))
        return (features @ kernel + bias).argmax(axis=1)

    def cross_validated(name, agent):
        return np.choose(folds, [classify(f"{name}-fold-{k}", [agent]) for k in range(5)])

    at_own_site = np.zeros_like(labels)
    for number, row in enumerate(read_csv(root / "report/sites.csv")[:3]):
        own = sites == number
        alone, together = (
            cross_validated(f"alone-site-{number}", 0),
            cross_validated("together", number),
        )
        at_own_site[own] = together[own]
        expected = {
            "own_images_alone": (alone == labels)[own],
            "own_images_together": (together == labels)[own],
            "other_sites_images_alone": (alone == labels)[~own],
            "other_sites_images_together": (together == labels)[~own],
            "own_images_left_out": (classify(f"without-site-{number}", [0, 1]) == labels)[own],
            "own_images_pooled": (cross_validated("pooled", 0) == labels)[own],
        }
        assert (row["site"], int(row["test_images"])) == (SITES[number], own.sum())
        assert {k: row[k] for k in expected} == {
            k: f"{100 * v.mean():.2f}" for k, v in expected.items()
        }
        line, second = [line for line in printed.splitlines() if line.startswith(SITES[number])]
        is_right = cross_validated("personal", number) == labels
        on_own, on_others = (100 * is_right[where].mean() for where in (own, ~own))
        assert row["own_images_personal"] == f"{on_own:.2f}"
        assert row["other_sites_images_personal"] == f"{on_others:.2f}"
        assert second.split()[1] == f"{on_own:.1f}" and second.split()[-2] == row["recommended"]
        shown = line.split()[2:4] + line.split()[-3:]
        assert shown == [f"{100 * v.mean():.1f}" for v in list(expected.values())[:5]]
    classes = [
        row for row in read_csv(root / "report/classes.csv") if row["training"] == "together"
    ]
    precision, recall, *_ = metrics.precision_recall_fscore_support(
        labels, at_own_site, average=None, zero_division=np.nan
    )
    for name, values in (("precision", precision), ("recall", recall)):
        found = [float(row[name] or "nan") for row in classes]
        np.testing.assert_allclose(found, 100 * values, atol=0.006)
    assert f"{100 * recall.mean():.1f}% together" in printed


def test_a_report_without_personal_models_gets_them_when_it_is_resumed(root, printed, tmp_path):
    old = shutil.copytree(root / "report", tmp_path / "old")
    for file in old.rglob("personal*.npz"):
        file.unlink()
    index = json.loads((old / "final/models.json").read_text())
    del index["models"]["personal"]
    (old / "final/models.json").write_text(json.dumps(index))
    flags = ["export", f"--run={old}", "--agent=personal:north", "--format=npz"]
    assert export.main(flags) == 2
    assert command.main(["report", f"--workdir={old}", "--resume"]) == 0
    assert read_csv(old / "sites.csv") == read_csv(root / "report/sites.csv")
    assert export.main([*flags, f"--output={tmp_path}/north.npz"]) == 0
    exported, stored = np.load(tmp_path / "north.npz"), np.load(old / "final/personal.npz")
    np.testing.assert_array_equal(exported["params/head/bias"], stored["params/head/bias"][1])


@pytest.mark.parametrize(
    "together, personal, width, expected",
    [
        (-3, -2, 2.5, "alone"),
        (-4, -2, 5, "together"),
        (-6, -3, 1, "alone"),
        (-3, -0.5, 1, "personal"),
        (0, 2, 3, "together"),
        (-3, 0, 1, "personal"),
        (-3, -3, 5, "together"),
        (2, 2.5, 1, "together"),
        (2, 2.5, 0.2, "personal"),
    ],
)
def test_the_recommendation(together, personal, width, expected):
    """The first two arguments are the gains over training alone, in points."""

    def difference(points):
        return Difference(100, points / 100, (points - width) / 100, (points + width) / 100)

    site_row = types.SimpleNamespace(own=types.SimpleNamespace(difference=difference(together)))
    row = _personal.PersonalRow(
        site_row, 0, difference(personal), difference(personal - together), 0
    )
    assert row.recommended == expected


def test_the_report_prints_the_differences_on_which_it_recommends(root, printed):
    text = " ".join((root / "report/report.txt").read_text().split())
    *sites, total = read_csv(root / "report/sites.csv")
    table = text.partition("personal personal - together personal - alone recommended personal")[2]
    for row in sites:
        cells = table.partition(f" {row['site']} ")[2].split()
        for position, name in ((1, "together"), (4, "alone")):
            shown = [float(cell.strip("[,]")) for cell in cells[position : position + 3]]
            stored = [float(row[f"personal_minus_{name}{end}"]) for end in ("", "_low", "_high")]
            assert shown == pytest.approx(stored, abs=0.06)
        assert cells[7] == row["recommended"]
    together, personal = (
        sum(float(row[key]) < -1 for row in sites)
        for key in ("own_images_difference", "personal_minus_alone")
    )
    assert f"{together} of {len(sites)} sites lose more than one point by training together" in text
    assert f"and {personal} of {len(sites)} with their personal models" in text
    shown = table.partition("% together and ")[2].partition("% with personal models")[0]
    assert float(shown) == pytest.approx(float(total["other_sites_images_personal"]), abs=0.06)


def test_the_report_says_that_real_sites_would_need_consent(printed):
    assert "--trust_peers" in printed


def test_the_guarantee_of_a_report_names_the_model_that_it_covers():
    statement = privacy.unrecorded_guarantee(True, 3, 1e-5, "image").statement
    cost = _results.PrivacyCost(0.9, 0.8, Difference(100, -0.1, -0.2, 0.0))
    scores = _results.Scores(0.9, (0.8, 1.0), 0.9, [])
    text = " ".join(_text.privacy(statement, {"own": cost, "other": cost}, scores, scores).split())
    assert text.startswith("The model trained together is differentially private with epsilon 3")
    assert "The personal models, and those trained alone or in one place, are not private" in text
    assert _text.privacy(statement, {"own": cost}, scores, scores).startswith("The model is")


def test_a_site_with_one_class_learns_the_others_only_together(root, printed):
    west = read_csv(root / "report/sites.csv")[2]
    assert west["own_images_alone"] == "100.00"
    assert float(west["other_sites_images_alone"]) == pytest.approx(100 * 30 / 118, abs=0.01)
    assert west["other_sites_images_verdict"] == "better together"
    with Image.open(root / "report/report.png") as figure:
        assert figure.width / figure.height == pytest.approx(16 / 9, abs=0.01)


def test_the_site_command_trains_and_reports_fold_0(root, printed, tmp_path, capsys):
    flags = [f"--simulate={root / 'data'}", f"--workdir={tmp_path}", "--nofigures"]
    assert site.main(["site", *flags, *common(root)]) == 0
    assert select(tmp_path, "north").agent == 1
    output = capsys.readouterr()
    assert "site 2 (west)   green\n" in output.err and "no class in common" in output.err
    stored = np.load(root / "report/models/seed-0/together-fold-0.npz")["params/head/kernel"]
    # With --on_divergence=skip, a simulation computes all sites in one program, as the report does.
    stacked = [f"--workdir={tmp_path / 'stacked'}", "--on_divergence=skip"]
    assert site.main(["site", *flags, *common(root), *stacked]) == 0
    np.testing.assert_allclose(
        load_run(tmp_path / "stacked").agents["params"]["head"]["kernel"], stored, atol=1e-5
    )
    tested = [row for row in read_csv(root / "report/predictions.csv") if row["fold"] == "0"]
    summary = json.loads((tmp_path / "summary.json").read_text())
    for number, name in enumerate(SITES):
        correct = [row["together"] == row["label"] for row in tested if row["site"] == name]
        assert summary[f"local_accuracy_site_{number}"] == pytest.approx(np.mean(correct))


def test_runs_on_subsets_train_as_the_trainer_does(root, printed):
    """The report's other models come from its own loop, which must equal the regular one."""
    settings = {
        "model": f"hub:{root / 'network'}",
        "lr": 0.05,
        "epochs": 60,
        "weight_decay": 0.001,
        "compile_cache": "none",
    }
    config = command._DEFAULTS.replace(data_dir=str(root / "data"), quiet=True, **settings)
    run, names = command._prepare(config, settings)
    images = command._collect_images(run, names, None)
    models = _training.SubsetTrainer(run, images, settings).train(images.training_shards(0), 0)
    stored = np.load(root / "report/models/seed-0/together-fold-0.npz")["params/head/kernel"]
    assert np.abs(stored).max() > 0.05
    np.testing.assert_allclose(models["params"]["head"]["kernel"], stored, atol=1e-5)


def test_predict_names_the_files_of_the_held_out_images(root, printed, tmp_path, capsys):
    flags = [f"--run={root / 'report/together'}", f"--output={tmp_path / 'classes.csv'}"]
    assert predict.main(["predict", *flags]) == 0
    assert "test images of all sites are classified correctly" in capsys.readouterr().out
    held_out = {
        row["file"] for row in read_csv(root / "report/predictions.csv") if row["fold"] == "0"
    }
    assert {row["file"] for row in read_csv(tmp_path / "classes.csv")} == held_out


def select(run, agent):
    values = trained.define("")
    values(["predict", f"--run={run}", f"--agent={agent}"])
    return site_models.select(values)


def test_final_models_are_trained_on_all_images_and_loaded_by_name(root, printed, tmp_path, capsys):
    index = json.loads((root / "report/final/models.json").read_text())["models"]
    assert [model["images"] for model in index.values()] == [163, 163, 68, 50, 45]
    files = sorted(root.glob("data/east/*/*"))
    pixels = np.stack([np.asarray(Image.open(file)) for file in files]) / 255
    module, variables = load_pretrained(str(root / "network"))
    features = np.asarray(jax.jit(module.apply)(variables, (pixels - 0.3) / 0.4)[0])
    choices = {
        "consensus": ("together", [0, 1, 2]),
        "north": ("together", [1]),
        "alone:north": ("alone-site-1", [0]),
    }
    for agent, (name, agents) in choices.items():
        arrays = np.load(root / f"report/final/{name}.npz")
        kernel, bias = (arrays[f"params/head/{x}"][agents].mean(axis=0) for x in ("kernel", "bias"))
        flags = [f"--run={root / 'report'}", f"--images={root / 'data/east'}", f"--agent={agent}"]
        assert predict.main(["predict", *flags]) == 0
        rows = csv.DictReader(capsys.readouterr().out.splitlines())
        found = [float(row["probability"]) for row in sorted(rows, key=lambda row: row["file"])]
        expected = jax.nn.softmax(features @ kernel + bias).max(axis=1)
        np.testing.assert_allclose(found, expected, atol=1e-4)  # Two float32 programs.
    run, agent, *_ = select(root / "report", "alone:north")
    exported = np.load(export.export(run, "npz", agent, tmp_path / "north.npz"))
    np.testing.assert_array_equal(exported["params/head/kernel"], kernel)
    assert select(root / "report/together", "west").agent == 2


@pytest.mark.parametrize(
    "flag, message", [("--agent=south", "east, north, west"), ("--agent=east", "--images=FOLDER")]
)
def test_predict_explains_what_a_report_offers(flag, message, root, printed, capsys):
    assert predict.main(["predict", f"--run={root / 'report'}", flag]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.slow
def test_dicom_sites_over_several_draws(root, tmp_path, capsys):
    rng = np.random.default_rng(0)
    for number in range(72):
        patient = number // 2
        path = tmp_path / "data" / SITES[patient // 12] / CLASSES[patient % 2] / f"IM{number}"
        pixels = rng.normal(100 + 20 * (patient % 2), 40, (8, 8)).clip(0, 255).astype(np.uint8)
        dicom_files.write(path, pixels, f"SECRET{patient}", PatientName="SECRET^NAME")
    workdir = tmp_path / "report"
    assert report(root, tmp_path / "data", workdir, "--nofigures", "--draws=2", "--epochs=5") == 0
    output, rows = capsys.readouterr().out, read_csv(workdir / "predictions_all_draws.csv")
    folds = np.zeros((2, 72), int)
    for row in rows:
        folds[int(row["draw"]), int(row["file"].rpartition("IM")[2])] = row["fold"]
    assert (folds[:, ::2] == folds[:, 1::2]).all() and (folds[0] != folds[1]).mean() > 0.5
    assert read_csv(workdir / "predictions.csv") == rows[:72] and len(rows) == 144
    alone, together = (
        100 * np.mean([row[name] == row["label"] for row in rows]) for name in ("alone", "together")
    )
    headline = output.strip().splitlines()[0]
    assert (
        headline.startswith("All sites") and f"{alone:.1f}% alone, {together:.1f}% tog" in headline
    )
    run, agent, *_ = select(workdir, "east")
    export.export(run, "npz", agent)
    assert not [
        file for file in workdir.rglob("*") if file.is_file() and b"SECRET" in file.read_bytes()
    ]
    assert command.main(["report", f"--workdir={workdir}", "--resume", "--draws=3"]) == 2


def test_each_seed_has_its_own_folds_except_in_earlier_reports():
    nothing = np.zeros(20, int)
    images = _images.Images(
        ("x",), ("c",), nothing, nothing, nothing, nothing, None, np.arange(20) % 5, np.arange(20)
    )
    new = command._repeat(images, [4, 5], 2)
    assert [each[:2] for each in new] == [(4, 0), (4, 1), (5, 2), (5, 3)]
    assert len({each.images.folds.tobytes() for each in new}) == 4
    earlier = command._repeat(images, [4, 5], command._draws_to_resume({"seeds": 2}, None))
    assert [each[:2] for each in earlier] == [(4, 0), (5, 0)]


def test_images_without_sites_get_one_classifier(root, tmp_path, capsys):
    shutil.copytree(root / "data/east", tmp_path / "data")
    for number in range(10):
        shutil.copy(tmp_path / f"data/red/{number:03}.png", tmp_path / f"data/red/copy{number}.png")
    assert report(root, tmp_path / "data", tmp_path / "report", "--nofigures", "--draws=1") == 0
    output, rows = capsys.readouterr().out, read_csv(tmp_path / "report/predictions.csv")
    accuracy = np.mean([row["predicted"] == row["label"] for row in rows])
    # Of the 78 images, 4 are training copies of test images in the first fold.
    assert len(rows) == 74 and f"Accuracy on the test images: {100 * accuracy:.1f}%" in output
    assert "--class_weights=balanced" in output
    folds = {Path(row["file"]).name: row["fold"] for row in rows if row["label"] == "red"}
    pairs = [{f"{number:03}.png", f"copy{number}.png"} for number in range(10)]
    kept = [pair for pair in pairs if pair <= folds.keys()]
    assert kept and all(len({folds[name] for name in pair}) == 1 for pair in kept)
    assert "also occur in the training data" not in output


def test_duplicates_and_shared_groups_across_sites():
    pixels = np.random.default_rng(0).integers(0, 255, (6, 2, 2, 3), np.uint8)
    pixels[1], pixels[5] = pixels[0], pixels[2]
    sites, folds = np.array([0, 0, 0, 1, 1, 1]), np.array([0, 1, 0, 0, 2, 2])
    files, labels, groups = np.array([*"abcdef"]), np.zeros(6, int), np.array([*"pqrstq"])
    images = _images.Images(("x", "y"), ("c",), pixels, files, labels, sites, groups, folds, groups)
    assert images.duplicates() == [(0, 1), (1, 0), (2, 5), (5, 2)]
    copies, shared = _leakage.warnings(images, _leakage.Copies(images.duplicates(), []))
    assert "(2 within a site, 2 across sites)" in copies
    assert "several sites" in shared and "100% of the other sites' images (for y)" in shared
    assert [shard.tolist() for shard in images.shards_without(0)] == [[4]]


def test_copies_connect_patients_and_are_hidden_from_the_left_out_model():
    pixels = np.random.default_rng(0).integers(0, 255, (6, 2, 2, 3), np.uint8)
    pixels[3], pixels[5] = pixels[0], pixels[2]
    sites, labels, groups = np.repeat([0, 1], 3), np.array([0] * 5 + [1]), np.array([*"pqrsst"])
    clusters = _images.find_clusters(pixels, labels, groups)
    assert clusters.tolist() == [0, 1, 2, 0, 0, 3]
    images = _images.Images(
        ("x", "y"), ("c", "d"), pixels, groups, labels, sites, groups, np.ones(6, int), clusters
    )
    assert [shard.tolist() for shard in images.shards_without(0)] == [[5]]


def test_a_private_run_keeps_its_training_images_and_does_not_test_on_their_copies(root, tmp_path):
    files = sorted((root / "data/north/red").iterdir())
    places = {
        "a/train": files[:4],
        "a/test": files[4:7],
        "b/train": files[6:10],
        "b/test": files[10:12],
    }
    for place, images in places.items():
        for number, file in enumerate(images):
            (tmp_path / place / f"{number % 2}").mkdir(parents=True, exist_ok=True)
            shutil.copy(file, tmp_path / place / f"{number % 2}")
    config = site.USUAL.replace(data_dir=str(tmp_path), dp_epsilon=3)
    own = site_images.read_several(config)
    assert [len(each.train_labels) for each in own.values()] == [4, 4]
    assert {Path(x).name for x in own["a"].test_origins.files} == {files[4].name, files[5].name}
    trained = {image.tobytes() for dataset in own.values() for image in dataset.train_images}
    assert not any(x.tobytes() in trained for dataset in own.values() for x in dataset.test_images)

    config = config.replace(model="resnet8", norm="group", workdir=str(tmp_path / "report"))
    run, names = command._prepare(config, {"model", "norm"})
    images = command._collect_images(run, names, cross_validate=False)
    assert (len(images.labels), images.tested.sum(), images.duplicates()) == (13, 4, [])

    # The stored models of a report of format 8 have other folds.
    stored = dataclasses.replace(run, config=run.config.replace(resume=True))
    stored.directory.create({"made_with": {"format": 8}})
    with pytest.raises(ValueError, match="folds that may separate copies"):
        command._collect_images(stored, names, cross_validate=False)


def test_a_simulation_omits_copies_of_the_test_images_of_other_sites(root, tmp_path):
    for name in ("a", "b"):
        shutil.copytree(root / "data/north", tmp_path / "data" / name)
    (tmp_path / "data/b/red/000.png").unlink()  # So that the two sites hold out different images.
    config = site.USUAL.replace(data_dir=str(tmp_path / "data"))
    own = site_images.read_several(config)
    for name, other in ("ab", "ba"):
        whole = site_images.read_site(config, tmp_path / "data" / name)
        tested = {image.tobytes() for image in own[other].test_images}
        wanted = [image for image in whole.train_images if image.tobytes() not in tested]
        assert len(wanted) < len(whole.train_images)
        np.testing.assert_array_equal(own[name].train_images, wanted)
        np.testing.assert_array_equal(own[name].test_images, whole.test_images)


def test_verdicts_follow_the_interval():
    def verdict(low, high):
        return _results.Comparison(
            0, 0, _results.Difference(100, (low + high) / 2, low, high)
        ).verdict

    assert [verdict(0.01, 0.2), verdict(-0.2, -0.01)] == ["better together", "better alone"]
    assert [verdict(-0.02, 0.03), verdict(-0.1, 0.1)] == ["no difference seen", "cannot tell"]
    assert verdict(-0.02, 0.075) == verdict(-0.04, 0.001) == "cannot tell"


DEFAULTS = {
    "no flags": ({}, (site_runs.BACKBONE, "head", 112, 0.002, 0.1)),
    "last block": ({"train": "last:1"}, (site_runs.BACKBONE, "last:1", 112, 0.0001, None)),
    "other backbone": ({"model": "hub:a/b"}, ("hub:a/b", "head", None, 0.002, 0.1)),
    "ccl": ({"lambda_m": 0.1}, ("resnet8", "all", None, 0.05, None)),
    "small images": ({"image_size": 32}, ("resnet8", "all", 32, 0.05, None)),
    "from scratch": ({"model": "lenet5", "lr": 0.01}, ("lenet5", "all", None, 0.01, None)),
}


@pytest.mark.parametrize("given, expected", DEFAULTS.values(), ids=DEFAULTS)
def test_defaults(given, expected):
    config = site_runs.with_defaults(site.USUAL.replace(**given), given)
    assert (
        config.model,
        config.train,
        config.image_size,
        config.lr,
        config.weight_decay,
    ) == expected


def test_private_defaults():
    pytest.importorskip("dp_accounting")

    def chosen(sizes, **given):
        config = site_runs.with_defaults(site.USUAL.replace(**given), given)
        shards = np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1])
        dataset = workload.noise("digits-cnn", sum(sizes))
        data = Data(dataset, sum(sizes), None, Partition("sites", tuple(shards)), {}, batch_size=20)
        return config.dp_clip, config.dp_sample_rate, site_runs.default_epochs(config, data)

    # One Gaussian mechanism with epsilon 3 has a noise multiplier of 1.391.
    steps = round(0.45 * 200 * np.sqrt(9) / 1.391)
    assert chosen([200] + [50] * 8, dp_epsilon=3) == (5, 1, steps)
    assert chosen([200] + [50] * 8, dp_epsilon=3, batch_size=20) == (10, None, -(-steps // 10))
    assert chosen([20, 20], dp_epsilon=3, dp_clip=2) == (2, 1, 50)
    assert chosen([9000, 20], dp_epsilon=3, algorithm="adam") == (10, 1, 400)
    assert chosen([200, 20], dp_epsilon=3, model="resnet8") == (1, None, 40)


@pytest.mark.parametrize("given", [{}, {"lr": 0.5, "schedule": "cosine"}, {"algorithm": "dpa"}])
def test_the_models_without_privacy_have_their_own_defaults(given):
    plain = site_runs.DEFAULTS.replace(**given)
    private = site_runs.with_defaults(plain.replace(dp_epsilon=3), {*given, "dp_epsilon"})
    assert private.dp_centring == (0 if "algorithm" in given else 0.1)
    assert site_runs.without_privacy(private, given) == site_runs.with_defaults(plain, given)


@pytest.fixture
def usual_folds(monkeypatch):
    """Gives a private report the folds of the plain one, so that their numbers can be compared."""
    select = selection.select

    def as_if_given(config, dataset, *options):
        kept = select(config, dataclasses.replace(dataset, drawn_test=False), *options)
        return dataclasses.replace(kept, drawn_test=dataset.drawn_test)

    monkeypatch.setattr(selection, "select", as_if_given)


@pytest.mark.slow
@pytest.mark.usefixtures("usual_folds")
@pytest.mark.parametrize("centring", [[], ["--dp_centring=0.1", "--schedule=step"]])
def test_a_private_report_compares_with_the_plain_report(centring, root, printed, tmp_path, capsys):
    pytest.importorskip("dp_accounting")
    flags = ["--dp_epsilon=0.05", "--nodp_secret", "--draws=1", *centring]
    assert report(root, root / "data", tmp_path / "private", *flags) == 0
    captured = capsys.readouterr()
    output = " ".join(captured.out.split())
    assert "epsilon 0.05 and delta 1e-05" in output and "trained together is not private" in output
    assert "epsilon 0.05 and delta" not in captured.err  # Only the final model has a statement.
    assert "near-duplicate" not in captured.err
    plain, private = (
        read_csv(path / "sites.csv")[-1] for path in (root / "report", tmp_path / "private")
    )
    for name in ("own_images_alone", "other_sites_images_alone", "own_images_pooled"):
        assert private[name] == plain[name]
    costs = read_csv(tmp_path / "private/privacy.csv")
    for cost, name in zip(
        costs, ("own_images_together", "other_sites_images_together"), strict=True
    ):
        assert (cost["without_privacy"], cost["with_privacy"]) == (plain[name], private[name])
        assert float(cost["difference_high"]) < 0  # At this epsilon, the noise dominates.
        assert f"{float(plain[name]):.1f} {float(private[name]):.1f}" in output
    kinds = read_csv(tmp_path / "private/noise.csv")
    assert [row["noise"] for row in kinds] == ["full noise", "shared noise", "trusted server"]
    assert 100 * float(kinds[0]["with_privacy"]) == pytest.approx(
        float(costs[0]["with_privacy"]), abs=0.01
    )
    balanced = read_csv(root / "report/classes.csv")[-1]["balanced_accuracy_all_classes"]
    shown = output.partition("Balanced accuracy: ")[2].partition("% without privacy")[0]
    assert float(shown) == pytest.approx(float(balanced), abs=0.06)

    # The report's own loop adds the same noise as the trainer.
    models = tmp_path / "private/models/seed-0"
    resumed = ["report", f"--workdir={tmp_path / 'private'}", "--resume"]
    stored = dict(np.load(models / "together-fold-0.npz"))
    settings = json.loads((tmp_path / "private/flags.json").read_text())
    del settings["cross_validate"], settings["draws"]
    run, names = command._prepare(command._DEFAULTS.replace(**settings), settings)
    images = command._collect_images(run, names, None)
    again = _training.SubsetTrainer(run, images, settings).train(images.training_shards(0), 0)
    kernel = stored["params/head/kernel"]
    np.testing.assert_allclose(again["params"]["head"]["kernel"], kernel, atol=1e-4 * kernel.max())
    assert command.main(resumed) == 0
    assert read_csv(tmp_path / "private/privacy.csv") == costs
    assert command.main([*resumed, "--epochs=61"]) == 2
    assert "privacy budget" in capsys.readouterr().err


@pytest.mark.slow
def test_private_fine_tuning_without_sites_has_no_ridge_start(root, tmp_path, capsys, monkeypatch):
    pytest.importorskip("dp_accounting")
    file, fit = tmp_path / "private/together/summary.json", ridge.fit

    def fit_after_the_private_run(*args):  # The model without privacy does use it.
        assert file.exists()
        return fit(*args)

    monkeypatch.setattr(ridge, "fit", fit_after_the_private_run)
    flags = ["--dp_epsilon=8", "--train=last:1", "--epochs=2", "--augment=flip-turn"]
    assert report(root, root / "data/east", tmp_path / "private", *flags) == 0
    assert "without privacy" in capsys.readouterr().out
    summary = json.loads(file.read_text())
    assert summary["bytes_sent_per_agent"] == 0 and summary["privacy"]["sampling_rate"] < 1


@pytest.mark.slow
def test_the_privacy_study_agrees_with_the_report(root, printed, usual_folds):
    pytest.importorskip("dp_accounting")
    settings = {"data_dir": str(root / "data"), "model": f"hub:{root / 'network'}"}
    settings |= {"lr": 0.05, "epochs": 60, "weight_decay": 0.001, "compile_cache": "none"}
    rows = [row.split() for row in _study.report(settings, [0]).splitlines()[2:-1]]
    expected = read_csv(root / "report/sites.csv")[-1]
    for row, name in zip(rows, ("alone", "together"), strict=False):
        columns = (f"own_images_{name}", f"other_sites_images_{name}")
        assert [float(x) for x in row[-3:-1]] == pytest.approx(
            [float(expected[k]) for k in columns], abs=0.06
        )
    assert [row[2] for row in rows[2:]] == ["8", "3", "1"]


def test_solar_is_the_report(root, monkeypatch):
    calls = []
    monkeypatch.setattr(command, "report", calls.append)
    flags = ["solar", f"--data_dir={root}", "--class_weights=balanced"]
    assert cli.run_main(solar.main, solar.DEFAULTS, None, flags) == 0
    assert calls == [{"data_dir": str(root), "class_weights": "balanced"}]


@pytest.mark.parametrize(
    "flags, message",
    [([], "--data_dir is required"), (["--data_dir=nowhere"], "nowhere is not a folder")],
)
def test_bad_input_writes_nothing(flags, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert command.main(["report", "--quiet", *flags]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line and not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags",
    [
        ["--train=last:1", "--lambda_m=0.1", "--lambda_d=0.1", "--augment=flip-turn"],
        ["--model=digits-cnn", "--image_size=8", "--seeds=2", "--class_weights=balanced"],
        ["--algorithm=relaysgd", "--topology=chain", "--nocross_validate"],
        ["--algorithm=dpa", "--nocross_validate"],
        ["--algorithm=choco-sgd", "--compression=top-k:0.3", "--nocross_validate"],
    ],
    ids=lambda flags: flags[0],
)
def test_other_settings_and_resuming(flags, root, tmp_path):
    assert report(root, root / "data", tmp_path, "--nofigures", "--epochs=3", *flags) == 0
    table = (tmp_path / "sites.csv").read_text()
    assert [row["test_images"] for row in read_csv(tmp_path / "sites.csv")] == [
        "14",
        "10",
        "9",
        "33",
    ]
    (tmp_path / "models/seed-0/pooled-fold-0.npz").unlink()
    assert (
        report(root, root / "data", tmp_path, "--nofigures", "--resume", "--epochs=3", *flags) == 0
    )
    assert (tmp_path / "sites.csv").read_text() == table


def test_an_interrupted_report_is_resumed_with_its_directory_alone(
    root, tmp_path, monkeypatch, capsys
):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(activations, "compute", interrupt)
        flags = ("--nofigures", "--nocross_validate", "--epochs=1", "--seed=4")
        assert report(root, root / "data", tmp_path, *flags) == 130
    assert f"--workdir={tmp_path} --resume" in capsys.readouterr().err.splitlines()[-1]
    monkeypatch.setattr("ccl_jax.runs.reporting.counting._LINE_SECONDS", 0)
    assert command.main(["report", f"--workdir={tmp_path}", "--resume"]) == 0
    assert "\n14 of 14 models after " in capsys.readouterr().err
    assert [folder.name for folder in (tmp_path / "models").iterdir()] == ["seed-4"]
