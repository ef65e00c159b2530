"""The images of all sites in one table, and their assignment to cross-validation folds."""

import dataclasses
from typing import NamedTuple

import numpy as np

from ccl_jax.data import copies, image_readers, splits
from ccl_jax.data.dataset import Dataset
from ccl_jax.data.examples import positions_by
from ccl_jax.sites.images.description import Sites

FOLDS = 5
NEVER_TESTED = -1


class Duplicate(NamedTuple):
    """A test image whose pixels also occur in the training data of its fold.

    Attributes:
      image: The index of the test image.
      copy: The index of a training image with the same pixels, at the same site if there is one.
    """

    image: int
    copy: int


@dataclasses.dataclass(frozen=True, eq=False)
class Images:
    """The images of all sites: first the training images of `experiments.site`, then its test images.

    Attributes:
      site_names: The name of each site.
      class_names: The name of each class, over all sites.
      pixels: `[n, H, W, C]` uint8.
      files: `[n]` the path of each image.
      labels: `[n]` the class of each image.
      sites: `[n]` the site of each image.
      groups: `[n]` the group of each image; None if there are no groups.
      folds: `[n]` the fold in which each image is tested, or `NEVER_TESTED`. Fold 0 holds the test
        images of `experiments.site`.
      clusters: `[n]` equal for images that are connected by groups or copies, and so stay in one fold.
    """

    site_names: tuple[str, ...]
    class_names: tuple[str, ...]
    pixels: np.ndarray
    files: np.ndarray
    labels: np.ndarray
    sites: np.ndarray
    groups: np.ndarray | None
    folds: np.ndarray
    clusters: np.ndarray

    @classmethod
    def collect(
        cls, dataset: Dataset, sites: Sites, names: tuple[str, ...], cross_validate: bool
    ) -> "Images":
        """Builds the table from the dataset of a simulation of these sites."""
        pooled = dataset.pooled()
        assert pooled.train_origins is not None
        numbers = np.arange(len(names))
        train_sites = np.repeat(numbers, [site.images for site in sites.all])
        test_sites = np.repeat(numbers, [site.tests for site in sites.all])
        labels, groups = pooled.train_labels, pooled.train_groups
        clusters = find_clusters(pooled.train_images, labels, groups)
        folds = np.full(len(train_sites), NEVER_TESTED)
        if cross_validate:
            strata = train_sites * dataset.num_classes + dataset.train_labels
            folds = 1 + splits.folds(strata, clusters[: len(strata)], FOLDS - 1)
        # A private run keeps the test images that are connected to training images. They are not
        # tested in fold 0, but the final model needs them, or its data would depend on other images.
        fold_of_cluster = np.zeros(clusters.max() + 1, int)
        fold_of_cluster[clusters[: len(folds)]] = folds
        return cls(
            site_names=names,
            class_names=dataset.class_names,
            pixels=pooled.train_images,
            files=pooled.train_origins.files,
            labels=labels,
            sites=np.concatenate([train_sites, test_sites]),
            groups=groups,
            folds=fold_of_cluster[clusters],
            clusters=clusters,
        )

    def redrawn(self, draw: int) -> "Images":
        """Returns the images with another assignment to cross-validation folds; draw 0 is this one."""
        if draw == 0:
            return self
        strata = self.sites * len(self.class_names) + self.labels
        return dataclasses.replace(self, folds=splits.folds(strata, self.clusters, FOLDS, draw))

    @property
    def has_copies_across_groups(self) -> bool:
        """Whether some images stay in one fold only because they are copies."""
        groups = len(self.labels) if self.groups is None else len(np.unique(self.groups))
        return len(np.unique(self.clusters)) < groups

    @property
    def tested(self) -> np.ndarray:
        """`[n]` bool, True for the images that are tested in some fold."""
        return self.folds != NEVER_TESTED

    @property
    def fold_numbers(self) -> list[int]:
        """The folds that have test images."""
        return np.unique(self.folds[self.tested]).tolist()

    def groups_of(self, chosen: np.ndarray) -> np.ndarray | None:
        """Returns the groups of the chosen images, or None if there are no groups."""
        return None if self.groups is None else self.groups[chosen]

    def training_shards(self, fold: int) -> list[np.ndarray]:
        """Returns, for each site, the indices of the images that it trains on in a fold."""
        shards = [
            np.flatnonzero((self.sites == site) & (self.folds != fold))
            for site in range(len(self.site_names))
        ]
        for name, shard in zip(self.site_names, shards, strict=True):
            if not len(shard):
                raise ValueError(
                    f"Site {name} has no training images in fold {fold}, because it has too few images "
                    "or groups. Add images, or remove the site."
                )
        return shards

    def check_folds(self) -> None:
        """Raises ValueError if a site has no training images in some fold, or no test images."""
        for site in np.setdiff1d(self.sites, self.sites[self.tested]):
            raise ValueError(
                f"Site {self.site_names[site]} has no test images that are independent of the "
                "training images. Keep each image and patient in only one split."
            )
        for fold in self.fold_numbers:
            self.training_shards(fold)

    def shards_without(self, site: int) -> list[np.ndarray]:
        """Returns the other sites' training images of fold 0, without this site's groups and copies."""
        shards = [shard for other, shard in enumerate(self.training_shards(0)) if other != site]
        is_excluded = np.isin(self.clusters, self.clusters[self.sites == site])
        shards = [shard[~is_excluded[shard]] for shard in shards]
        return [shard for shard in shards if len(shard)]

    def duplicates(self) -> list[Duplicate]:
        """Finds the test images that also occur in training data, within a site or across sites."""
        duplicates, units = [], self.clusters
        for key, positions in positions_by(_contents(self.pixels, self.labels)).items():
            indices = [] if key == copies.NONE else positions.tolist()
            for image in (index for index in indices if self.folds[index] != NEVER_TESTED):
                trained = [index for index in indices if self.folds[index] != self.folds[image]]
                at_site = [index for index in trained if self.sites[index] == self.sites[image]]
                # The model that leaves this site out trains on the other sites' images of any fold.
                elsewhere = [
                    index
                    for index in indices
                    if self.sites[index] != self.sites[image]
                    and self.folds[index] != 0
                    and units[index] != units[image]
                ]
                if found := at_site or trained or elsewhere:
                    duplicates.append(Duplicate(image, found[0]))
        return sorted(duplicates)


def find_clusters(pixels: np.ndarray, labels: np.ndarray, groups: np.ndarray | None) -> np.ndarray:
    """Returns `Images.clusters`."""
    return splits.clusters(copies.without_placeholders(_contents(pixels, labels), labels), groups)


def _contents(pixels: np.ndarray, labels: np.ndarray) -> np.ndarray:
    return image_readers.keys_of(image_readers.InMemory("images", pixels, labels))
