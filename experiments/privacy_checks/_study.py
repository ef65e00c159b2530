"""The accuracy of sites at several privacy budgets, with the defaults and folds of the site report."""

import sys
from collections.abc import Sequence

import numpy as np

from ccl_jax.runs.reporting import statistics
from ccl_jax.runs.summary import text_table
from experiments.site_report import (
    NO_PREDICTION,
    Images,
    SubsetTrainer,
    describe_test_images,
)
from experiments.site_report import command as site_report

_EPSILONS = (8.0, 3.0, 1.0)


def report(settings: dict[str, object], seeds: Sequence[int]) -> str:
    """Returns a table of accuracies; `settings` are flags of the site report, such as `data_dir`."""
    settings = settings | {"dp_secret": False}  # The table must be reproducible from the seeds.
    # Private runs draw their own folds, which all rows use.
    trainer, images = _prepare(settings | {"dp_epsilon": _EPSILONS[0]})
    if len(images.site_names) < 2:
        raise ValueError(
            f"{settings['data_dir']} has no sites. Pass a folder with images in DIR/<site>/<class>/."
        )
    rows = [
        _row("alone", trainer, images, seeds, together=False, plain=True),
        _row("together, without privacy", trainer, images, seeds, together=True, plain=True),
    ]
    for epsilon in _EPSILONS:
        trainer, images = _prepare(settings | {"dp_epsilon": epsilon})
        rows.append(
            _row(
                f"together, epsilon {epsilon:g}", trainer, images, seeds, together=True, plain=False
            )
        )
    recall = f"recall of {images.class_names[_rarest_class(images)]}"
    table = text_table(
        ("accuracy (%)", "own test images", "other sites' test images", recall), rows
    )
    return (
        f"{table}\nMean ± standard deviation over {len(seeds)} seeds. Test images: "
        f"{describe_test_images(images)}."
    )


def _prepare(settings: dict[str, object]) -> tuple[SubsetTrainer, Images]:
    config = site_report._DEFAULTS.replace(**settings, quiet=True)
    run, names = site_report._prepare(config, settings)
    images = site_report._collect_images(run, names, cross_validate=None)
    return SubsetTrainer(run, images, settings), images


def _row(
    name: str,
    trainer: SubsetTrainer,
    images: Images,
    seeds: Sequence[int],
    *,
    together: bool,
    plain: bool,
) -> list[str]:
    is_own = images.sites[None] == np.arange(len(images.site_names))[:, None]
    own, others, rare_recalls = [], [], []
    rarest = _rarest_class(images)
    for seed in seeds:
        correct = _predict(trainer, images, seed, together, plain) == images.labels
        own.append(float(correct[is_own & images.tested].mean()))
        others.append(float(correct[~is_own & images.tested].mean()))
        is_class = images.labels == rarest
        rare_recalls.append(float(correct[is_own & images.tested & is_class].mean()))
        print(f"{name}, seed {seed}: {own[-1]:.1%} and {others[-1]:.1%}", file=sys.stderr)
    return [
        name,
        *(statistics.spread(values).text(100, ".1f", "") for values in (own, others, rare_recalls)),
    ]


def _rarest_class(images: Images) -> int:
    return int(np.bincount(images.labels).argmin())


def _predict(
    trainer: SubsetTrainer, images: Images, seed: int, together: bool, plain: bool
) -> np.ndarray:
    """Returns `[sites, n]`, the class that each site's model predicts for each test image."""
    predictions = np.full((len(images.site_names), len(images.labels)), NO_PREDICTION)
    for fold in images.fold_numbers:
        shards, test = images.training_shards(fold), np.flatnonzero(images.folds == fold)
        runs = [shards] if together else [[shard] for shard in shards]
        by_run = [trainer.predict(trainer.train(each, seed, plain=plain), test) for each in runs]
        predictions[:, test] = np.concatenate(by_run)
    return predictions
