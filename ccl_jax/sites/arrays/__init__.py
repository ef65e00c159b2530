"""Runs a step from `make_train_step` at a real site, on the site's own arrays, and sums over sites."""

from ccl_jax.sites.arrays._data import OrderedData
from ccl_jax.sites.arrays._function import train_at_site
from ccl_jax.sites.arrays._result import SiteResult, StopTraining, load_site_model
from ccl_jax.sites.arrays._sum import TaskValues, sum_over_sites

__all__ = ["SiteResult", "StopTraining", "load_site_model", "sum_over_sites", "train_at_site"]
