"""Trains a registered task at a real site, with `joint_run`."""

from ccl_jax.sites.tasks._check import check
from ccl_jax.sites.tasks._scores import COMPARED
from ccl_jax.sites.tasks._setup import simulated
from ccl_jax.sites.tasks._training import train

__all__ = ["COMPARED", "check", "simulated", "train"]
