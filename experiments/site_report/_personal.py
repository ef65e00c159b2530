"""Compares the personal models with the others, and recommends a model for each site."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ccl_jax.runs.reporting.statistics import Difference
from experiments.site_report import _results
from experiments.site_report._images import Images
from experiments.site_report._predictions import Predictions
from experiments.site_report._results import SiteRow

ALONE, TOGETHER, PERSONAL = "alone", "together", "personal"

MARGIN = 0.01
"""A site loses if its accuracy falls by more than this."""


class PersonalRow(NamedTuple):
    """The results of the personal model of one site, or of all sites.

    Attributes:
      site: The results of training alone and together.
      own: The accuracy on the site's own test images.
      over_alone: Its difference from training alone.
      over_together: Its difference from training together.
      others: The accuracy on the test images of all other sites.
    """

    site: SiteRow
    own: float
    over_alone: Difference
    over_together: Difference
    others: float

    @property
    def recommended(self) -> str:
        """The model for the site's own images. One that transfers less must be clearly better."""
        is_alone_better = self.site.own.difference.high < 0
        if self.over_together.low > 0:
            return ALONE if is_alone_better and self.over_alone.high < 0 else PERSONAL
        return ALONE if is_alone_better else TOGETHER


def rows(images: Images, predictions: Predictions, sites: Sequence[SiteRow]) -> list[PersonalRow]:
    """Extends the result of `site_rows`."""
    numbers = np.arange(len(images.site_names))
    selections = [*(numbers[[site]] for site in numbers), numbers]
    pairs = zip(sites, selections, strict=True)
    return [_row(row, chosen, images, predictions) for row, chosen in pairs]


def _row(row: SiteRow, sites: np.ndarray, images: Images, predictions: Predictions) -> PersonalRow:
    is_own = images.sites[None] == sites[:, None]

    def compare(baseline: np.ndarray, pairs: np.ndarray) -> tuple[float, float, Difference]:
        return _results.compare(images, baseline[:, sites], predictions.personal[:, sites], pairs)

    _, own, over_alone = compare(predictions.alone, is_own)
    _, _, over_together = compare(predictions.together, is_own)
    _, others, _ = compare(predictions.alone, ~is_own)
    return PersonalRow(row, own, over_alone, over_together, others)


def count_losses(differences: Sequence[Difference]) -> int:
    """Returns the number of sites that lose more than `MARGIN`."""
    return sum(difference.mean < -MARGIN for difference in differences)
