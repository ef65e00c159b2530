"""Trains every model of a report, stores it, and collects its predictions."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np
from flax import traverse_util

from experiments import commands
from experiments.site_report._images import Images
from experiments.site_report._training import SubsetTrainer, Variables

NO_PREDICTION = -1


class Predictions(NamedTuple):
    """Predicted classes, or `NO_PREDICTION`. Each comes from a model that did not train on the image.

    `stack` adds a leading axis of seeds to all arrays.

    Attributes:
      alone: `[sites, n]` by the model that each site trains on its own images.
      together: `[sites, n]` by each site's model after training with the other sites.
      pooled: `[n]` by one model that is trained on the images of all sites in one place.
      left_out: `[n]` by the consensus model of the other sites, trained without the image's site.
      without_privacy: `[sites, n]` like `together`, without differential privacy; only in a report
        with a privacy budget, which applies to `together` and `left_out`.
    """

    alone: np.ndarray
    together: np.ndarray
    pooled: np.ndarray
    left_out: np.ndarray
    without_privacy: np.ndarray


def stack(by_seed: Sequence[Predictions]) -> Predictions:
    """Stacks the predictions of several seeds."""
    return Predictions(*map(np.stack, zip(*by_seed, strict=True)))


def count_models(images: Images, is_private: bool) -> int:
    """Returns how many models `Predictor.run` trains or loads."""
    sites, folds = len(images.site_names), len(images.fold_numbers)
    comparisons = 0 if sites == 1 else folds * (sites + 1) + sites
    return folds * (2 if is_private else 1) + comparisons


class Predictor:
    """Trains the models of one seed. A model that is already in `folder` is loaded instead."""

    def __init__(
        self,
        trainer: SubsetTrainer,
        images: Images,
        seed: int,
        folder: Path,
        advance: Callable[[int], None],
    ) -> None:
        self._trainer, self._images, self._seed = trainer, images, seed
        self._folder, self._advance = folder, advance

    def save(self, name: str, variables: Variables) -> None:
        """Stores models as `folder/name.npz`, with keys such as params/head/kernel."""
        self._folder.mkdir(parents=True, exist_ok=True)
        with commands.whole(self._folder / f"{name}.npz") as file:
            # The paths of an NNX model contain list indices.
            arrays = traverse_util.flatten_dict(variables)
            np.savez(file, **{"/".join(map(str, path)): arrays[path] for path in arrays})

    def run(self) -> Predictions:
        """Returns the predictions for all test images."""
        images = self._images
        sites, size = len(images.site_names), len(images.labels)
        alone, together, without_privacy = np.full((3, sites, size), NO_PREDICTION)
        pooled, left_out = np.full((2, size), NO_PREDICTION)
        predict = self._trainer.predict
        for fold in images.fold_numbers:
            shards, test = images.training_shards(fold), np.flatnonzero(images.folds == fold)
            together[:, test] = predict(self._models(f"together-fold-{fold}", shards), test)
            if self._trainer.is_private:
                models = self._models(f"without-privacy-fold-{fold}", shards, plain=True)
                without_privacy[:, test] = predict(models, test)
            if sites == 1:
                continue
            for site, shard in enumerate(shards):
                # A site that trains alone sends nothing, so it needs no noise.
                models = self._models(f"alone-site-{site}-fold-{fold}", [shard], plain=True)
                alone[site, test] = predict(models, test)[0]
            models = self._models(f"pooled-fold-{fold}", [np.concatenate(shards)], plain=True)
            pooled[test] = predict(models, test)[0]
        for site in range(sites):
            if shards := images.shards_without(site):
                models = self._models(f"without-site-{site}", shards)
                consensus = jax.tree.map(lambda leaf: leaf.mean(axis=0, keepdims=True), models)
                test = np.flatnonzero(images.tested & (images.sites == site))
                left_out[test] = predict(consensus, test)[0]
        return Predictions(alone, together, pooled, left_out, without_privacy)

    def _models(self, name: str, shards: Sequence[np.ndarray], *, plain: bool = False) -> Variables:
        file = self._folder / f"{name}.npz"
        if file.exists():
            with np.load(file) as arrays:
                variables = traverse_util.unflatten_dict(dict(arrays), sep="/")
        else:
            variables = self._trainer.train(shards, self._seed, plain=plain)
            self.save(name, variables)
        self._advance(1)
        return variables
