"""Reports, for each site, whether training together beats training alone.

    python -m experiments.site_report --data_dir=DIR

DIR contains folders DIR/<site>/<class>/, or images and a label file with a site column. For images
without sites, in folders DIR/<class>/, the command trains one classifier and reports its accuracy.

By default, it trains a linear classifier on a pretrained backbone and tests every image by repeated
cross-validation. It also tests personal models, and recommends a model for each site. It prints the
tables, writes them as CSV files with a figure, and saves final models that are trained on all images.
With --dp_epsilon=3, sites train together with differential privacy, and the report shows its cost in
accuracy. docs/site_report.md explains the results.

It also compares the sites of a table, or the clients of any other --task, by the task's first metric:

    python -m experiments.site_report --task=tabular --data_dir=FILE_OR_FOLDER --label_column=NAME
"""

import dataclasses
import functools
import shlex
import signal
import sys
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

import jax
from absl import flags

from ccl_jax import plots, privacy
from ccl_jax._core import launcher
from ccl_jax.data.dataset import Dataset
from ccl_jax.data.sets import folders
from ccl_jax.devices import hosts
from ccl_jax.models import finetuning, model_files, pretrained
from ccl_jax.runs import preparation, trainer
from ccl_jax.runs.api import load_run
from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import Run
from ccl_jax.runs.reporting import console
from ccl_jax.runs.reporting.counting import counting
from ccl_jax.runs.storage import formats, permissions, signals
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites.images import site_images, site_runs
from ccl_jax.sites.images.description import Sites
from experiments._support import commands, saved_flags, site_flags, site_models
from experiments.site_report import (
    _csv,
    _figure,
    _leakage,
    _of_task,
    _personal,
    _predictions,
    _results,
    _text,
    final_models,
    noise,
)
from experiments.site_report._images import Images
from experiments.site_report._predictions import Predictions, Predictor, Repetition
from experiments.site_report._training import SubsetTrainer

_OF_TASKS = ("class_names", "regression", "time_column", "schema", "steps_per_epoch")
SETTINGS = (
    *("task", *_OF_TASKS),
    *("data_dir", "labels", "label_column", "site_column", "group_column", "skip"),
    *(
        "model",
        "train",
        "image_size",
        "norm",
        "dtype",
        "augment",
        "class_weights",
        "label_smoothing",
    ),
    *("algorithm", "secure_sums", "momentum", "weight_decay", "gossip_rate", "hparam", "clip_norm"),
    *("lambda_m", "lambda_d", "cross_neighbors", "distance", "feature_loss"),
    *("lambda_warmup_epochs", "logit_adjustment"),
    *("topology", "weights", "compression", "drop", "local_steps", "gossip_steps", "message_noise"),
    *vars(privacy.PrivacySettings()),
    *("lr", "schedule", "warmup_epochs", "batch_size", "epochs", "seed", "seeds"),
    *("workdir", "resume", "compile_cache", "progress", "quiet", "figures"),
)
"""The fields of `Config` that this command has flags for."""

# The steps are too short to spread over devices, and the report needs no learning curves.
_DEFAULTS = site_runs.DEFAULTS.replace(eval_every=10**6, devices=1)

# With fewer images, the result depends more on the folds, so the report averages over more draws.
_FEW_IMAGES, _DRAWS_FOR_FEW, _DRAWS = 1000, 5, 3
# In place of a number of draws: all seeds use one split.
_SAME_FOLDS = 0

_TABLES = (".csv", ".tsv", ".csv.gz", ".tsv.gz", ".xlsx", ".parquet")

_NEEDS_CONSENT = (
    "Real sites would each need --trust_peers for this run, because the others could recover their "
    "images. With --dp_epsilon and --class_names, they need no consent."
)


def main(argv: Sequence[str] | None = None) -> int:
    """Parses the flags and writes the report; returns the exit code."""
    values = commands.FlagValues()
    site_flags.define_settings(values, SETTINGS)
    values["data_dir"].help = "folder with the images of all sites, or the data of a task"
    values["seeds"].help = "number of seeds to average over"
    text = (
        "test every image by 5-fold cross-validation; --nocross_validate tests on one held-out "
        "split; default: on for a frozen backbone, unless the images have a test split of their own"
    )
    flags.DEFINE_bool("cross_validate", None, text, flag_values=values)
    text = (
        "number of random assignments of the images to folds to average over, for each seed; default: "
        f"{_DRAWS} with a frozen backbone ({_DRAWS_FOR_FEW} below {_FEW_IMAGES:,} images), otherwise 1"
    )
    flags.DEFINE_integer("draws", None, text, flag_values=values)

    def body() -> None:
        settings = site_flags.given_settings(values, SETTINGS)
        report(settings, values.cross_validate, values.draws)

    return commands.run(body, values, argv, __doc__)


def report(
    settings: dict[str, object], cross_validate: bool | None = None, draws: int | None = None
) -> None:
    """Trains all models, prints the report and writes its files.

    Args:
      settings: The values of `SETTINGS` that the user chose; `data_dir` is required.
      cross_validate: Whether to cross-validate; None decides as the flag's help describes.
      draws: The number of assignments to folds for each seed; None likewise.
    """
    if draws is not None and draws < 1:
        raise ValueError(f"--draws must be at least 1, got {draws}.")
    is_resumed = settings.get("resume") and settings.get("workdir")
    saved = saved_flags.load(Path(str(settings["workdir"]))) if is_resumed else {}
    model_files.require_named(saved, settings.get("workdir"), settings.get("model"))
    saved_choice = saved.pop("cross_validate", None)
    cross_validate = saved_choice if cross_validate is None else cross_validate
    draws = _draws_to_resume(saved, draws)
    settings = saved | settings
    if "label_column" in settings and str(settings.get("data_dir")).lower().endswith(_TABLES):
        settings.setdefault("task", "tabular")
    if settings.get("task") is not None:
        if cross_validate or (draws or 1) > 1 or settings.get("seeds", 1) != 1:
            raise ValueError(
                "The report of a task tests one seed on one split. Remove --cross_validate, --draws "
                "and --seeds."
            )
        return _of_task.report(settings)
    if unused := [name for name in _OF_TASKS if name in settings]:
        raise ValueError(f"--{unused[0]} requires --task. Pass --task, or remove --{unused[0]}.")
    config = _DEFAULTS.replace(**settings)
    if config.data_dir is None:
        raise ValueError(
            "--data_dir is required. Pass a folder with images in DIR/<site>/<class>/, or in "
            "DIR/<class>/ if there are no sites."
        )
    workdir = RunDirectory(
        config.workdir or preparation.new_workdir(config.replace(dataset="report"))
    )
    if not config.resume:
        workdir.check_free()
    together = workdir.path / final_models.FOLD_0_RUN
    # A report may be interrupted before its first run has started.
    resume = config.resume and (not saved or (together / "config.json").exists())
    run, names = _prepare(config.replace(workdir=str(together), seeds=1, resume=resume), settings)
    images = _collect_images(run, names, cross_validate)
    draws = _default_draws(run.config, images) if draws is None else draws
    repetitions = _repeat(images, range(config.seed, config.seed + config.seeds), draws)
    _tell_inputs(run, images, workdir.path)
    _protect(workdir.path)
    saved_flags.save(workdir.path, settings | {"cross_validate": cross_validate, "draws": draws})
    with signals.resumable(console.resume_command(workdir.path)), jax.enable_x64(False):
        try:
            subsets = SubsetTrainer(run, images, settings.keys())
            predictions = _predict(run, subsets, repetitions, workdir.path)
        except KeyboardInterrupt:  # Every finished model is saved.
            raise Stopped(signal.SIGINT) from None
    copies = _leakage.find_copies(repetitions, subsets.frozen_features)
    _write_report(run, repetitions, predictions, copies, workdir.path)


def _protect(workdir: Path) -> None:
    """Lets only the owner read the models and the tables, which name images and patients."""
    subfolders = ["models", final_models.FOLDER]
    tables = ["sites.csv", "classes.csv", "privacy.csv", noise.FILE, "predictions.csv"]
    others = ["predictions_all_draws.csv", "report.txt", "report.png", final_models.FOLD_0_RUN]
    permissions.protect(workdir, [*subfolders, *tables, *others])
    for name in subfolders:
        (workdir / name).mkdir(mode=permissions.FOLDER_MODE, exist_ok=True)


def _draws_to_resume(saved: dict[str, Any], requested: int | None) -> int | None:
    """Takes the number of draws out of the saved flags. The stored models depend on it."""
    if not saved:
        return requested
    draws = saved.pop("draws", _SAME_FOLDS)
    if requested not in (None, max(draws, 1)):
        raise ValueError(
            f"The report was started with --draws={max(draws, 1)}. Omit --draws, or start a new "
            "report with another --workdir."
        )
    return draws


def _default_draws(config: Config, images: Images) -> int:
    if not images.tested.all():
        return _SAME_FOLDS
    if not _is_frozen(config):
        return 1
    return _DRAWS_FOR_FEW if len(images.labels) < _FEW_IMAGES else _DRAWS


def _repeat(images: Images, seeds: Sequence[int], draws: int) -> list[Repetition]:
    """Returns the repetitions of a report. Each seed has its own draws of the folds."""
    if not images.tested.all() and draws > 1:
        raise ValueError(
            "--draws requires cross-validation. Add --cross_validate, or omit --draws."
        )
    if draws == _SAME_FOLDS or not images.tested.all():
        return [Repetition(seed, 0, images) for seed in seeds]
    repetitions = [
        Repetition(seeds[draw // draws], draw, images.redrawn(draw))
        for draw in range(len(seeds) * draws)
    ]
    for repetition in repetitions:
        repetition.images.check_folds()
    return repetitions


def _is_frozen(config: Config) -> bool:
    return bool(pretrained.source_of(config.model)) and config.train == finetuning.HEAD


def _prepare(config: Config, given: Collection[str]) -> tuple[Run, tuple[str, ...]]:
    """Prepares the run that `experiments.site --simulate` would train; also returns the site names."""
    for_reading = site_runs.with_defaults(config, given)
    if _shows_progress(config):
        print(f"Reading the images in {config.data_dir}", file=sys.stderr)
    own = site_images.read_folder(for_reading)
    config = site_runs.with_defaults(config, given, len(own))
    run = site_runs.build(config, list(own.values()), list(own), "epochs" not in given)
    return run, tuple(own)


def _collect_images(run: Run, names: tuple[str, ...], cross_validate: bool | None) -> Images:
    dataset, config = run.dataset, run.config
    assert isinstance(dataset, Dataset)
    assert isinstance(run.data.sites, Sites)
    if cross_validate is None:
        frozen = _is_frozen(config)
        cross_validate = frozen and dataset.drawn_test
        if frozen and not cross_validate:
            hosts.note(
                "note: Testing on the given test images. --cross_validate tests on all images."
            )
    images = Images.collect(dataset, run.data.sites, names, cross_validate)
    is_stored = config.resume and not formats.has_current_rules(run.directory.settings())
    has_moved_tests = images.folds[len(dataset.train_labels) :].any()
    if is_stored and (images.has_copies_across_groups or has_moved_tests):
        raise ValueError(
            f"The report in {run.directory.path.parent} was started with folds that may separate "
            "copies of an image. Start a new report with another --workdir and without --resume."
        )
    images.check_folds()  # Raises before the backbone has taken minutes.
    return images


def _tell_inputs(run: Run, images: Images, workdir: Path) -> None:
    """Prints what was read, so that a wrong folder is noticed before training."""
    for note in trainer.notes(run):
        if note not in run.data.privacy_notes:  # The first model's run prints these.
            hosts.note(f"note: {note}")
    if not run.config.quiet:
        hosts.note(f"{_text.inventory(images)}\nWriting the report to {workdir}")


def _predict(
    run: Run, subsets: SubsetTrainer, repetitions: Sequence[Repetition], workdir: Path
) -> Predictions:
    """Trains all models, including the final ones, and returns the predictions on the test images."""
    total = _predictions.count_models(repetitions, run.config)
    shown = _shows_progress(run.config)
    if shown:
        print(f"Models to train: {total}", file=sys.stderr)
    first = repetitions[0]
    with counting(total, "model", shown) as advance:
        predictor = Predictor(subsets, first.images, workdir, advance)
        predictor.save_fold_0(first.seed, _train_fold_0(run, subsets))
        predictions = _predictions.stack([predictor.run(each) for each in repetitions])
        predictor.train_final(first.seed)
    return predictions


def _train_fold_0(run: Run, subsets: SubsetTrainer) -> dict[str, object]:
    """Trains fold 0 as a regular run, which records the settings and classes; returns its models."""
    silent = dataclasses.replace(
        run,
        config=run.config.replace(quiet=True, figures=False),
        data=dataclasses.replace(run.data, notes=(), is_fold=True),
    )
    trainer.execute(subsets.share_features(silent))
    named = run.config.model if model_files.is_file(run.config.model) else None
    return jax.device_get(load_run(run.directory.path, model=named).agents)


def _write_report(
    run: Run,
    repetitions: Sequence[Repetition],
    predictions: Predictions,
    copies: _leakage.Copies,
    workdir: Path,
) -> None:
    config, images = run.config, repetitions[0].images
    together = _results.scores(images, predictions.together)
    method = _text.method(config, repetitions)
    _csv.write_predictions(workdir, repetitions, predictions, copies)
    if len(images.site_names) == 1:
        _csv.write_classes(workdir / "classes.csv", {"alone": together})
        parts = [method, _text.single_site(together)]
        draw = functools.partial(_figure.classes, together)
    else:
        rows, alone = (
            _results.site_rows(images, predictions),
            _results.scores(images, predictions.alone),
        )
        personal = _personal.rows(images, predictions, rows)
        _csv.write_sites(workdir / "sites.csv", personal)
        _csv.write_classes(workdir / "classes.csv", {"alone": alone, "together": together})
        parts = ["\n".join(_text.headline(rows[-1])), method, _text.site_table(rows)]
        parts += [_text.class_table(alone, together), _text.conclusion(rows)]
        parts.append(_text.personal_table(personal, run.privacy is not None))
        if run.privacy is None:
            parts.append(_text.paragraph(_NEEDS_CONSENT))
        draw = functools.partial(_figure.sites, personal)
    if guarantee := final_models.guarantee(workdir):
        costs = _results.privacy_costs(images, predictions)
        _csv.write_privacy(workdir / "privacy.csv", guarantee.epsilon, costs)
        plain = _results.scores(images, predictions.without_privacy)
        parts.append(_text.privacy(guarantee.statement, costs, plain, together))
        if kinds := noise.kinds_of(config):
            by_kind = zip(kinds, _results.noise_costs(images, predictions), strict=True)
            parts.append(noise.report(workdir, dict(by_kind), guarantee))
    warnings = [note for note in trainer.notes(run) if note.endswith(folders.SHARED_TESTS)]
    warnings += _leakage.warnings(images, copies)
    parts += [_text.paragraph(f"warning: {line}") for line in warnings]
    parts += map(_text.paragraph, _text.advice(config, together))
    text = "\n\n".join(parts)
    with commands.new_text(workdir / "report.txt") as file:
        file.write(f"{_text.inventory(images)}\n\n{text}\n")
    print(f"\n{text}\n")
    if config.figures:
        with plots.attempt(workdir / "report.png"):
            draw(method, workdir / "report.png")
    _protect(workdir)
    _tell_files(workdir, config, images.site_names)


def _tell_files(workdir: Path, config: Config, sites: Sequence[str]) -> None:
    names = ("report.png", "sites.csv", "classes.csv", "privacy.csv", noise.FILE, "predictions.csv")
    print(f"Files in {workdir}: {', '.join(name for name in names if (workdir / name).exists())}")
    if not config.quiet:
        command = [
            *launcher.words("predict"),
            f"--run={workdir}",
            *console.extensions(),
            *console.model_flag(config),
        ]
        print(f"To classify new images: {shlex.join(command)} --images=FOLDER")
        if len(sites) > 1:
            prefixes = ("", site_models.PERSONAL, site_models.ALONE)
            together, personal, alone = (f"--agent={shlex.quote(x + sites[0])}" for x in prefixes)
            print(f"For a site's own model, add {together}, {personal} or {alone}.")


def _shows_progress(config: Config) -> bool:
    return config.progress and not config.quiet
