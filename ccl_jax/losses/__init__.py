"""Losses on features beside the cross-entropy; one idea a file, `base` the contract."""

# First, so that a loss written as an extension also works as a module of this package.
from ccl_jax._core import lazy
from ccl_jax.losses.base import DISTANCES, REGISTRY, FeatureLoss, Own, get, masked_mean, register
from ccl_jax.losses.needs import NEEDS, ClassSums, class_sums, collect

# isort: split
from ccl_jax.losses import (
    cross_features,
    decorrelation,
    feature_norm,
    logit_distillation,
    moon,
    prototype,
)

__all__ = ["Own", "masked_mean", "register"]


lazy.attach(__name__)
