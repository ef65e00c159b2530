"""Runs a step from `make_train_step` at a real site, on the site's own arrays."""

from ccl_jax.sites.arrays._function import train_at_site
from ccl_jax.sites.arrays._result import SiteResult, StopTraining, load_site_model

__all__ = ["SiteResult", "StopTraining", "load_site_model", "train_at_site"]
