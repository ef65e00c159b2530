"""The report as text."""

import collections
import math
import re
import shlex
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from ccl_jax.models import model_files
from ccl_jax.runs.config import Config
from ccl_jax.runs.reporting import statistics
from ccl_jax.runs.reporting.comparison import BETTER_ALONE, BETTER_TOGETHER, Comparison
from ccl_jax.runs.summary import text_table
from experiments.site_report import _personal
from experiments.site_report._images import Images
from experiments.site_report._personal import PersonalRow
from experiments.site_report._predictions import Repetition
from experiments.site_report._results import (
    PrivacyCost,
    Scores,
    SiteRow,
)

_WIDTH = 100
# With more classes, a table with a column for each is too wide.
_MOST_CLASS_COLUMNS = 8
# A class is rare if it has less than this fraction of the average number of images.
_RARE = 0.75
# A class is poorly recognised if its recall is this far below the accuracy.
_RECALL_GAP = 0.1

_PHRASES = {
    BETTER_TOGETHER: "better",
    BETTER_ALONE: "worse",
    statistics.NO_DIFFERENCE: "not measurably different",
    statistics.CANNOT_TELL: "inconclusive",
}


def percent(fraction: float) -> str:
    """Formats a fraction as a percentage without its unit, and NaN as a dash."""
    return "-" if math.isnan(fraction) else f"{100 * fraction:.1f}"


def points(difference: statistics.Difference) -> str:
    """Formats a difference of accuracies and its interval in percentage points."""
    mean, low, high = (f"{100 * value:+.1f}" for value in difference[1:4])
    return f"{mean} [{low}, {high}]"


def _interval(bounds: tuple[float, float]) -> str:
    return f"[{percent(bounds[0])}, {percent(bounds[1])}]"


def paragraph(text: str) -> str:
    """Wraps text for a terminal, without breaking flags or paths."""
    return textwrap.fill(text, _WIDTH, break_on_hyphens=False, break_long_words=False)


def inventory(images: Images) -> str:
    """Returns a table of the classes of each site, with their numbers of images."""
    counts = np.zeros((len(images.site_names), len(images.class_names)), int)
    np.add.at(counts, (images.sites, images.labels), 1)
    sites = zip(images.site_names, counts.tolist(), strict=True)
    if len(images.class_names) <= _MOST_CLASS_COLUMNS:
        rows = [
            [site, f"{sum(row):,}", *(f"{n:,}" if n else "-" for n in row)] for site, row in sites
        ]
        return text_table(("images by class", "total", *images.class_names), rows)
    lines = []
    for site, row in sites:
        listed = [f"{name} {n:,}" for name, n in zip(images.class_names, row, strict=True) if n]
        lines.append(paragraph(f"{site} has {sum(row):,} images: {', '.join(listed)}."))
    return "\n".join(lines)


def method(config: Config, repetitions: Sequence[Repetition]) -> str:
    """Describes the model, the training and the test images."""
    images = repetitions[0].images
    size = images.pixels.shape[1]
    name = re.sub(r"(@[0-9a-f]{7})[0-9a-f]{33}$", r"\1", config.model)  # A short commit hash.
    if model_files.is_file(config.model):
        model = Path(config.model).name
    elif ":" not in config.model:
        model = f"{config.model}, trained from scratch"
    elif config.train == "head":
        model = f"a linear classifier on {name}"
    else:
        model = f"{name}, fine-tuned with --train={config.train}"
    sentences = [f"Model: {model}, at {size} x {size} pixels."]
    if config.class_weights:
        sentences.append(f"Class weights: {config.class_weights}.")
    if len(images.site_names) > 1:
        sentences.append(f"Together: {config.label}, topology {config.topology}.")
    if config.dp_epsilon is not None:
        subject = "Training together" if len(images.site_names) > 1 else "Training"
        sentences.append(f"{subject} uses DP-SGD with --dp_epsilon={config.dp_epsilon:g}.")
    sentences.append(f"Test images: {test_images(images)}.")
    if images.groups is None:
        sentences.append("No patients are known, so all images count as independent.")
    counts = {
        "draws of the folds": len({each.draw for each in repetitions}),
        "seeds": len({each.seed for each in repetitions}),
    }
    if repeated := [f"{count} {name}" for name, count in counts.items() if count > 1]:
        sentences.append(f"Accuracies are means over {' and '.join(repeated)}.")
    elif len(images.site_names) > 1 or config.dp_epsilon is not None:
        sentences.append("The intervals of differences hold for these trained models only.")
    return paragraph(" ".join(sentences))


def test_images(images: Images) -> str:
    """Describes which images are tested."""
    tested, total = int(images.tested.sum()), len(images.labels)
    by_group = "" if images.groups is None else " by group"
    if tested < total:
        return f"{tested:,} of the {total:,} images, held out from training"
    folds = len(images.fold_numbers)
    return f"all {total:,} images, in {folds}-fold cross-validation{by_group}"


def site_table(rows: Sequence[SiteRow]) -> str:
    """Returns the main table, with its legend."""
    header = ["site", "images", "alone", "together", "difference [95% CI]", "verdict"]
    header += ["alone", "together", "left out"]
    cells = [
        [
            row.name,
            f"{row.test_images:,}",
            *(percent(row.own.alone), percent(row.own.together)),
            *(points(row.own.difference), row.own.verdict),
            *(percent(row.others.alone), percent(row.others.together)),
            percent(row.left_out),
        ]
        for row in rows
    ]
    titles = (
        {6: "on other sites'", 8: "on own"},
        {0: "accuracy (%)", 1: "on the site's own test images", 6: "test images", 8: "images"},
    )
    legend = (
        "difference: together minus alone, in points. "
        "left out: the model that the other sites train without this site, tested on this site's "
        "images. For comparison, one model trained on all images in one place scores "
        f"{percent(rows[-1].pooled)}% on the test images of all sites."
    )
    return f"{_with_titles(text_table(header, cells), titles)}\n\n{paragraph(legend)}"


def personal_table(rows: Sequence[PersonalRow], is_private: bool) -> str:
    """Returns the table of the personal models and the recommendations, with its conclusions."""
    *sites, total = rows
    header = [
        "site",
        "personal",
        "personal - together",
        "personal - alone",
        "recommended",
        "personal",
    ]
    cells = [
        [
            row.site.name,
            percent(row.own),
            points(row.over_together),
            points(row.over_alone),
            "" if row is total else row.recommended,
            percent(row.others),
        ]
        for row in rows
    ]
    titles = (
        {5: "on other sites'"},
        {0: "accuracy (%)", 1: "on the site's own test images, with [95% CI]", 5: "test images"},
    )
    legend = (
        "personal: the model trained together, then adapted to the site's training images. A positive "
        "difference favours the personal model. recommended: together, unless another model is clearly "
        "better, which means that the interval of their difference excludes 0. If both others are, it "
        "is personal, unless alone is clearly better than personal."
    )
    together = _personal.count_losses([row.site.own.difference for row in sites])
    personal = _personal.count_losses([row.over_alone for row in sites])
    others = total.site.others
    sentences = [
        f"Compared with training alone, {together} of {len(sites)} sites lose more than one point by "
        f"training together, and {personal} of {len(sites)} with their personal models.",
        f"On other sites' images, the accuracy is {percent(others.alone)}% alone, "
        f"{percent(others.together)}% together and {percent(total.others)}% with personal models.",
    ]
    if is_private:
        sentences.append(
            "A site that needs differential privacy must use the model trained together."
        )
    table = _with_titles(text_table(header, cells), titles)
    return "\n\n".join([table, paragraph(legend), paragraph(" ".join(sentences))])


def _with_titles(table: str, titles: Sequence[Mapping[int, str]]) -> str:
    """Adds lines above a table, each with titles that start at the given columns."""
    widths = [len(rule) + 2 for rule in table.splitlines()[1].split()]
    lines = []
    for by_column in titles:
        line = ""
        for column, title in by_column.items():
            line = f"{line:{sum(widths[:column]) - 1}} {title}" if column else title
        lines.append(line)
    return "\n".join([*lines, table])


def class_table(alone: Scores, together: Scores) -> str:
    """Returns recall and precision by class, and the balanced accuracy, alone and together."""
    rows = [
        [
            one.name,
            f"{one.test_images:,}",
            *(f"{percent(row.recall)} {_interval(row.recall_interval)}" for row in (one, other)),
            *(percent(one.precision), percent(other.precision)),
        ]
        for one, other in zip(alone.classes, together.classes, strict=True)
    ]
    header = ["class", "images", "recall alone [95% CI]", "recall together [95% CI]"]
    header += ["precision alone", "precision together"]
    balanced = (
        f"Balanced accuracy on the sites' own test images: {percent(alone.balanced_accuracy)}% alone, "
        f"{percent(together.balanced_accuracy)}% together."
    )
    return f"{balanced}\n\n{text_table(header, rows)}"


def privacy(
    statement: str, costs: Mapping[str, PrivacyCost], plain: Scores, private: Scores
) -> str:
    """Returns the privacy guarantee, and a table of its cost in accuracy."""
    guarantee, titles = statement, {"own": "test images"}
    if "other" in costs:
        titles = {"own": "the site's own test images", "other": "other sites' test images"}
        # The report has several models, and the statement describes only one of them.
        guarantee = statement.replace("The model is", "The model trained together is")
        guarantee += (
            " At real sites (experiments.site) the noise is secret. With full noise, the guarantee "
            "holds against all other sites together. The personal models, and those trained alone or "
            "in one place, are not private, because they are fitted without noise. Protect them like "
            "their training images."
        )
    header = ("accuracy (%) on", "without privacy", "with privacy", "difference [95% CI]")
    rows = [
        [titles[name], percent(cost.plain), percent(cost.private), points(cost.difference)]
        for name, cost in costs.items()
    ]
    # Rare classes lose most, which the accuracy alone would hide.
    balanced = (
        f"Balanced accuracy: {percent(plain.balanced_accuracy)}% without privacy, "
        f"{percent(private.balanced_accuracy)}% with privacy."
    )
    return f"{paragraph(guarantee)}\n\n{text_table(header, rows)}\n\n{balanced}"


def single_site(scores: Scores) -> str:
    """Returns the results for images without sites."""
    rows = [
        [
            row.name,
            f"{row.test_images:,}",
            f"{percent(row.recall)} {_interval(row.recall_interval)}",
            percent(row.precision),
        ]
        for row in scores.classes
    ]
    table = text_table(("class", "test images", "recall (%) [95% CI]", "precision (%)"), rows)
    return (
        f"Accuracy on the test images: {percent(scores.accuracy)}%, 95% CI {_interval(scores.interval)}."
        f" Balanced accuracy: {percent(scores.balanced_accuracy)}%.\n\n{table}"
    )


def headline(total: SiteRow) -> tuple[str, str]:
    """Returns the result for all sites: on their own images, and on other sites' images."""

    def result(comparison: Comparison) -> str:
        return (
            f"{comparison.verdict} ({percent(comparison.alone)}% alone, "
            f"{percent(comparison.together)}% together, {points(comparison.difference)})"
        )

    return (
        f"All sites, on their own images: {result(total.own)}.",
        f"All sites, on other sites' images: {result(total.others)}.",
    )


def conclusion(rows: Sequence[SiteRow]) -> str:
    """Returns the verdicts for all sites, and counts those for the single sites."""
    *sites, total = rows
    own = _count_verdicts([row.own.verdict for row in sites])
    others = _count_verdicts([row.others.verdict for row in sites])
    is_open = statistics.CANNOT_TELL in (total.own.verdict, total.others.verdict)
    remedy = " A conclusive result requires more images or patients." if is_open else ""
    return paragraph(
        f"Over all sites, training together is {_PHRASES[total.own.verdict]} on a site's own images, "
        f"and {_PHRASES[total.others.verdict]} on other sites' images. Site by site, it is {own} on "
        f"their own images; on other sites' images, it is {others}.{remedy}"
    )


def _count_verdicts(verdicts: Sequence[str]) -> str:
    counts = collections.Counter(verdicts)
    parts = [
        f"{phrase} for {counts[verdict]}" for verdict, phrase in _PHRASES.items() if counts[verdict]
    ]
    parts[0] += f" of {len(verdicts)} sites"
    return " and ".join(filter(None, [", ".join(parts[:-1]), parts[-1]]))


def advice(config: Config, scores: Scores) -> list[str]:
    """Suggests class weights if a rare class is poorly recognised."""
    average_size = np.mean([row.test_images for row in scores.classes])
    rare = [row for row in scores.classes if row.test_images < _RARE * average_size]
    worst = min(rare, key=lambda row: row.recall, default=None)
    if config.class_weights or worst is None or worst.recall > scores.accuracy - _RECALL_GAP:
        return []
    # Balanced weights would reveal the numbers of images.
    weights = "balanced" if config.dp_epsilon is None else shlex.quote(f"{worst.name}:2")
    return [
        f"The recall of the class {worst.name!r} is only {percent(worst.recall)}%. "
        f"--class_weights={weights} raises the recall of rare classes, at some cost in precision."
    ]
