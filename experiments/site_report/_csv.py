"""The report as CSV files. Accuracies are percentages."""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from ccl_jax._core import csv_rows
from ccl_jax.runs.reporting.comparison import Comparison
from ccl_jax.runs.reporting.statistics import Difference
from experiments._support import commands
from experiments.site_report import _results
from experiments.site_report._leakage import Copies
from experiments.site_report._personal import PersonalRow
from experiments.site_report._predictions import NO_PREDICTION, Predictions, Repetition
from experiments.site_report._results import PrivacyCost, Scores

Record = dict[str, object]


def write_sites(file: Path, rows: Sequence[PersonalRow]) -> None:
    """Writes the main table and that of the personal models."""
    records: list[Record] = [
        {
            "site": row.site.name,
            "test_images": row.site.test_images,
            **_comparison("own_images", row.site.own),
            **_comparison("other_sites_images", row.site.others),
            "own_images_left_out": _percent(row.site.left_out),
            "own_images_pooled": _percent(row.site.pooled),
            "own_images_personal": _percent(row.own),
            **_difference("personal_minus_alone", row.over_alone),
            **_difference("personal_minus_together", row.over_together),
            "other_sites_images_personal": _percent(row.others),
            "recommended": "" if row is rows[-1] else row.recommended,
        }
        for row in rows
    ]
    _write(file, records)


def _difference(name: str, difference: Difference) -> Record:
    return {
        name: _percent(difference.mean),
        f"{name}_low": _percent(difference.low),
        f"{name}_high": _percent(difference.high),
    }


def _comparison(prefix: str, comparison: Comparison) -> Record:
    values = {
        "alone": _percent(comparison.alone),
        "together": _percent(comparison.together),
        **_difference("difference", comparison.difference),
        "verdict": comparison.verdict,
    }
    return {f"{prefix}_{name}": value for name, value in values.items()}


def write_privacy(file: Path, epsilon: float, costs: Mapping[str, PrivacyCost]) -> None:
    """Writes the cost of differential privacy on the sites' own and on other sites' images."""
    records: list[Record] = [
        {
            "test_images": name,
            "epsilon": epsilon,
            "without_privacy": _percent(cost.plain),
            "with_privacy": _percent(cost.private),
            **_difference("difference", cost.difference),
        }
        for name, cost in costs.items()
    ]
    _write(file, records)


def write_classes(file: Path, scores: Mapping[str, Scores]) -> None:
    """Writes recall and precision for each way of training and each class."""
    records: list[Record] = [
        {
            "training": training,
            "class": row.name,
            "test_images": row.test_images,
            "recall": _percent(row.recall),
            "recall_low": _percent(row.recall_interval[0]),
            "recall_high": _percent(row.recall_interval[1]),
            "precision": _percent(row.precision),
            "accuracy_all_classes": _percent(result.accuracy),
            "balanced_accuracy_all_classes": _percent(result.balanced_accuracy),
        }
        for training, result in scores.items()
        for row in result.classes
    ]
    _write(file, records)


def write_predictions(
    workdir: Path, repetitions: Sequence[Repetition], predictions: Predictions, copies: Copies
) -> None:
    """Writes a row for each image and seed, and with several draws a second file with all of them."""
    records = _prediction_records(repetitions, predictions, copies)
    first_draws = {each.seed: each.draw for each in reversed(repetitions)}
    first = [
        record for record in records if (record["seed"], record["draw"]) in first_draws.items()
    ]
    _write(workdir / "predictions.csv", first)
    if len(first) < len(records):
        _write(workdir / "predictions_all_draws.csv", records)


def _prediction_records(
    repetitions: Sequence[Repetition], predictions: Predictions, copies: Copies
) -> list[Record]:
    """A row for each image and repetition. Images that are only trained on have no fold."""
    images = repetitions[0].images
    together = _results.at_own_site(images, predictions.together)
    columns = {"predicted": together}
    if len(images.site_names) > 1:
        columns = {
            "alone": _results.at_own_site(images, predictions.alone),
            "together": together,
            "left_out": predictions.left_out,
            "pooled": predictions.pooled,
        }
    if (predictions.without_privacy != NO_PREDICTION).any():
        columns["without_privacy"] = _results.at_own_site(images, predictions.without_privacy)
    # Later columns come last, so that the earlier ones keep their positions.
    last = {}
    if len(images.site_names) > 1:
        last["personal"] = _results.at_own_site(images, predictions.personal)
    names = {NO_PREDICTION: "", **dict(enumerate(images.class_names))}
    identical = {image: images.files[copy] for image, copy in copies.identical}
    similar = {image: images.files[copy] for image, copy in copies.similar}
    tested = images.tested
    return [
        {
            "file": images.files[image],
            "site": images.site_names[images.sites[image]],
            "group": "" if images.groups is None else images.groups[image],
            "fold": repetition.images.folds[image] if tested[image] else "",
            "seed": repetition.seed,
            "label": names[images.labels[image]],
            **{column: names[classes[index, image]] for column, classes in columns.items()},
            "duplicate_of": identical.get(image, ""),
            "near_duplicate_of": similar.get(image, ""),
            "draw": repetition.draw,
            **{column: names[classes[index, image]] for column, classes in last.items()},
        }
        for index, repetition in enumerate(repetitions)
        for image in np.lexsort((images.files, images.sites)).tolist()
    ]


def _percent(fraction: float) -> str:
    return "" if math.isnan(fraction) else f"{100 * fraction:.2f}"


def _write(file: Path, records: Sequence[Record]) -> None:
    with commands.new_text(file) as target:
        csv_rows.write(target, [records[0], *(record.values() for record in records)])
