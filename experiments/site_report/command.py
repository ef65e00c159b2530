"""Reports, for each site, whether training together beats training alone.

    python -m experiments.site_report --data_dir=DIR

DIR contains folders DIR/<site>/<class>/, or images and a label file with a site column. For images
without sites, in folders DIR/<class>/, the command trains one classifier and reports its accuracy.

By default, it trains a linear classifier on a pretrained backbone and tests every image once by
cross-validation. It prints the tables, and writes them as CSV files with a figure and the trained
models. With --dp_epsilon=3, sites train together with differential privacy, and the report shows its
cost in accuracy. docs/site_report.md explains the results.
"""

import dataclasses
import functools
import shlex
import signal
import sys
from collections.abc import Collection, Sequence
from pathlib import Path

import jax
from absl import flags

from ccl_jax import launcher, plots, privacy
from ccl_jax.data.dataset import Dataset
from ccl_jax.devices import hosts
from ccl_jax.models import finetuning, pretrained
from ccl_jax.runs import _progress, console, preparation, signals, trainer
from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.runs.config import Config
from ccl_jax.runs.directory import RunDirectory
from ccl_jax.runs.loading import load_run
from ccl_jax.runs.preparation import Run
from ccl_jax.sites import Sites, _site_images, _site_runs
from experiments import _saved_flags, _site_flags, cli, commands
from experiments.site_report import _csv, _figure, _predictions, _results, _text
from experiments.site_report._images import Images
from experiments.site_report._predictions import Predictions, Predictor
from experiments.site_report._training import SubsetTrainer

SETTINGS = (
    *("data_dir", "labels", "label_column", "site_column", "group_column"),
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
    *("algorithm", "momentum", "weight_decay", "gossip_rate", "hparam", "clip_norm"),
    *("lambda_m", "lambda_d", "distance", "feature_loss", "lambda_warmup_epochs"),
    *("topology", "weights", "compression", "drop", "local_steps", "gossip_steps", "message_noise"),
    *("dp_epsilon", "dp_delta", "dp_clip", "dp_sample_rate"),
    *("lr", "schedule", "warmup_epochs", "batch_size", "epochs", "seed", "seeds"),
    *("workdir", "resume", "compile_cache", "progress", "quiet", "figures"),
)
"""The fields of `Config` that this command has flags for."""

# The steps are too short to spread over devices, and the report needs no learning curves.
_DEFAULTS = _site_runs.DEFAULTS.replace(eval_every=10**6, devices=1)

# The run directory, below that of the report, of the model to deploy.
_TOGETHER = "together"


def main(argv: Sequence[str] | None = None) -> int:
    """Parses the flags and writes the report; returns the exit code."""
    values = commands.FlagValues()
    _site_flags.define_settings(values, SETTINGS)
    values["data_dir"].help = "folder with the images of all sites"
    values["seeds"].help = "number of seeds to average over"
    text = (
        "test every image once by 5-fold cross-validation; --nocross_validate tests on one held-out "
        "split; default: on for a frozen backbone, unless the images have a test split of their own"
    )
    flags.DEFINE_bool("cross_validate", None, text, flag_values=values)

    def body() -> None:
        report(cli.given_settings(values, SETTINGS), values.cross_validate)

    return commands.run(body, values, argv, __doc__)


def report(settings: dict[str, object], cross_validate: bool | None = None) -> None:
    """Trains all models, prints the report and writes its files.

    Args:
      settings: The values of `SETTINGS` that the user chose; `data_dir` is required.
      cross_validate: Whether to cross-validate; None decides as the flag's help describes.
    """
    config = _DEFAULTS.replace(**settings)
    saved = _saved_flags.load(Path(config.workdir)) if config.resume and config.workdir else {}
    saved_choice = saved.pop("cross_validate", None)
    cross_validate = saved_choice if cross_validate is None else cross_validate
    settings = saved | settings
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
    seeds = range(config.seed, config.seed + config.seeds)
    together = workdir.path / _TOGETHER
    # A report may be interrupted before its first run has started.
    resume = config.resume and (not saved or (together / "config.json").exists())
    run, names = _prepare(config.replace(workdir=str(together), seeds=1, resume=resume), settings)
    images = _collect_images(run, names, cross_validate)
    _tell_inputs(run, images, workdir.path)
    _saved_flags.save(workdir.path, settings | {"cross_validate": cross_validate})
    with signals.resumable(console.resume_command(workdir.path)), jax.enable_x64(False):
        try:
            predictions = _predict(run, images, seeds, settings.keys(), workdir.path)
        except KeyboardInterrupt:  # Every finished model is saved.
            raise Stopped(signal.SIGINT) from None
    _write_report(run, images, predictions, seeds, workdir.path)


def _prepare(config: Config, given: Collection[str]) -> tuple[Run, tuple[str, ...]]:
    """Prepares the run that `experiments.site --simulate` would train; also returns the site names."""
    config = _site_runs.with_defaults(config, given)
    if _shows_progress(config):
        print(f"Reading the images in {config.data_dir}", file=sys.stderr)
    own = _site_images.read_folder(config)
    run = _site_runs.build(config, list(own.values()), list(own), "epochs" not in given)
    return run, tuple(own)


def _collect_images(run: Run, names: tuple[str, ...], cross_validate: bool | None) -> Images:
    dataset, config = run.dataset, run.config
    assert isinstance(dataset, Dataset) and dataset.test_origins
    assert isinstance(run.data.sites, Sites)
    if cross_validate is None:
        frozen = bool(pretrained.source_of(config.model)) and config.train == finetuning.HEAD
        cross_validate = frozen and dataset.test_origins.drawn
        if frozen and not cross_validate:
            hosts.note(
                "note: Testing on the given test images. --cross_validate tests on all images."
            )
    images = Images.collect(dataset, run.data.sites, names, cross_validate)
    for fold in images.fold_numbers:
        images.training_shards(fold)  # Raises before the backbone has taken minutes.
    return images


def _tell_inputs(run: Run, images: Images, workdir: Path) -> None:
    """Prints what was read, so that a wrong folder is noticed before training."""
    for note in trainer.notes(run):
        if note not in privacy.notes(run.privacy):  # The first model's run prints these.
            hosts.note(f"note: {note}")
    if not run.config.quiet:
        hosts.note(f"{_text.inventory(images)}\nWriting the report to {workdir}")


def _predict(
    run: Run, images: Images, seeds: Sequence[int], given: Collection[str], workdir: Path
) -> Predictions:
    subsets = SubsetTrainer(run, images, given)
    total = len(seeds) * _predictions.count_models(images, subsets.is_private)
    shown = _shows_progress(run.config)
    if shown:
        print(f"Models to train: {total}", file=sys.stderr)
    by_seed = []
    with _progress.counting(total, "model", shown) as advance:
        for seed in seeds:
            predictor = Predictor(
                subsets, images, seed, workdir / "models" / f"seed-{seed}", advance
            )
            if seed == seeds[0]:
                predictor.save("together-fold-0", _train_deployable(run, subsets))
            by_seed.append(predictor.run())
    return _predictions.stack(by_seed)


def _train_deployable(run: Run, subsets: SubsetTrainer) -> dict[str, object]:
    """Trains fold 0 as a regular run, which `predict` and `export` can load; returns its models."""
    silent = dataclasses.replace(
        run,
        config=run.config.replace(quiet=True, figures=False),
        data=dataclasses.replace(run.data, notes=()),
    )
    trainer.execute(subsets.share_features(silent))
    return jax.device_get(load_run(run.directory.path).agents)


def _write_report(
    run: Run, images: Images, predictions: Predictions, seeds: Sequence[int], workdir: Path
) -> None:
    config, duplicates = run.config, images.duplicates()
    together = _results.scores(images, predictions.together)
    method = _text.method(config, images, len(seeds))
    _csv.write_predictions(workdir / "predictions.csv", images, predictions, seeds, duplicates)
    if len(images.site_names) == 1:
        _csv.write_classes(workdir / "classes.csv", {"alone": together})
        parts = [method, _text.single_site(together)]
        draw = functools.partial(_figure.classes, together)
    else:
        rows, alone = (
            _results.site_rows(images, predictions),
            _results.scores(images, predictions.alone),
        )
        _csv.write_sites(workdir / "sites.csv", rows)
        _csv.write_classes(workdir / "classes.csv", {"alone": alone, "together": together})
        parts = [method, _text.site_table(rows), _text.class_table(alone, together)]
        parts.append("\n".join(map(_text.paragraph, _text.conclusion(rows))))
        draw = functools.partial(_figure.sites, rows)
    if run.privacy is not None:
        costs = _results.privacy_costs(images, predictions)
        _csv.write_privacy(workdir / "privacy.csv", round(run.privacy.epsilon(), 4), costs)
        plain = _results.scores(images, predictions.without_privacy)
        parts.append(_text.privacy(run.privacy, costs, plain, together))
    parts += [_text.paragraph(f"warning: {line}") for line in _text.leakage(images, duplicates)]
    parts += map(_text.paragraph, _text.advice(config, together))
    text = "\n\n".join(parts)
    with commands.new_text(workdir / "report.txt") as file:
        file.write(f"{_text.inventory(images)}\n\n{text}\n")
    print(f"\n{text}\n")
    if config.figures:
        with plots.attempt(workdir / "report.png"):
            draw(method, workdir / "report.png")
    _tell_files(workdir, config)


def _tell_files(workdir: Path, config: Config) -> None:
    names = ("report.png", "sites.csv", "classes.csv", "privacy.csv", "predictions.csv")
    print(f"Files in {workdir}: {', '.join(name for name in names if (workdir / name).exists())}")
    if not config.quiet:
        command = [
            *launcher.words("predict"),
            f"--run={workdir / _TOGETHER}",
            *console.extensions(),
        ]
        print(f"To classify new images: {shlex.join(command)} --images=FOLDER")


def _shows_progress(config: Config) -> bool:
    return config.progress and not config.quiet
