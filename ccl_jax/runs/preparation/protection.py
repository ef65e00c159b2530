"""Calibrates the privacy mechanism of a run for its examples or for their groups."""

import dataclasses
import math

import numpy as np

from ccl_jax import privacy
from ccl_jax.data import copies
from ccl_jax.data.class_weights import BALANCED
from ccl_jax.data.dataset import IMAGE
from ccl_jax.devices import hosts
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation._workdir import stored_run
from ccl_jax.runs.preparation.run_data import Data
from ccl_jax.runs.problem import Problem
from ccl_jax.runs.storage.directory import RunDirectory

STATISTICS_FILE = "statistics.json"


def protect(config: Config, problem: Problem, data: Data) -> Data:
    """Returns the data with the privacy mechanism that the settings ask for, if any."""
    releases = problem.releases
    if releases is None and has_noisy_classes(config):
        releases = releases_of(config, data.is_simulated)
    data = dataclasses.replace(
        data,
        releases=releases,
        noisy_class_totals=None,
        budget=config.dp_epsilon,
        init_from=config.init_from,
    )
    if config.dp_epsilon is None:
        return dataclasses.replace(data, privacy=None, terms=None)
    mechanism = _calibrate(config, data, _count_groups(config, problem, data))
    data = dataclasses.replace(data, privacy=mechanism)

    positions, groups = np.concatenate(data.local_shards), data.protected_groups
    holders = None if groups is None else groups[positions]
    terms = problem.privacy_terms(config, data)._replace(
        copies=copies.most(problem.copies()[positions], holders),
        agents=1 if groups is None else privacy.most_agents(data.groups_by_agent),
    )
    data = dataclasses.replace(data, terms=terms)
    if releases is None or not has_noisy_classes(config) or not data.is_simulated:
        return data  # Real sites sum the sizes of their own classes.
    counts = releases.class_counts(labels_of(problem)[positions], holders, len(data.class_totals))
    totals = releases.usable_counts(counts, data.partition.agents)
    return dataclasses.replace(data, noisy_class_totals=totals)


def labels_of(problem: Problem) -> np.ndarray:
    """Returns the class of each training example, which balanced class weights need."""
    if problem.train.labels is None:
        raise ValueError("The data do not have one class per example. Remove --class_weights.")
    return problem.train.labels


def has_noisy_classes(config: Config) -> bool:
    """Whether a run releases the sizes of its classes with noise."""
    return config.dp_epsilon is not None and config.class_weights == BALANCED


def releases_of(config: Config, is_simulated: bool) -> "privacy.Releases":
    """Returns the source of a private run's statistics, with any that it has already released."""
    assert config.dp_epsilon is not None
    directory, stored = RunDirectory(config.workdir or ""), {}
    if (config.resume or not is_simulated) and (directory.path / STATISTICS_FILE).exists():
        stored = directory.read_json(STATISTICS_FILE)
    if not is_simulated:
        return privacy.Releases(config.dp_epsilon, config.dp_delta, None, 1, stored)
    if hosts.count() > 1:
        raise ValueError(
            "With --dp_epsilon, mean_over_sites and --class_weights=balanced are not supported with "
            "several JAX processes. Train in one process."
        )
    seed = config.seed if config.dp_secret is False else None
    return privacy.Releases(config.dp_epsilon, config.dp_delta, seed, config.agents, stored)


def save_releases(directory: RunDirectory, releases: "privacy.Releases | None") -> None:
    """Stores the noisy statistics. Call it before they are sent or trained with."""
    if releases and releases.stored:
        directory.write_json(STATISTICS_FILE, releases.stored)


def _calibrate(config: Config, data: Data, groups: np.ndarray | None) -> "privacy.Mechanism | None":
    """Calibrates a private run, given the `[agents]` numbers of groups if these need protection."""
    sizes, secret = data.partition.sizes, data.privacy is not None and data.privacy.secret
    holders = privacy.most_agents(data.groups_by_agent)
    noise = _statistics_noise(config, data.releases)
    # A group of one example is protected like an example, which needs no padding.
    if groups is None or (config.dp_unit is None and holders == 1 and (groups == sizes).all()):
        return privacy.for_run(config, sizes, secret, statistics_noise=noise)
    if config.resume and (stored := stored_run(config)):
        # All steps of a run must have the same noise, or its guarantee would be wrong.
        holders = stored.made_with().get("budget_shares", holders)
    # The accountant assumes that each holder releases the statistics. A simulation releases them only
    # once, with the noise of all agents.
    noise *= math.sqrt(holders)
    return privacy.for_run(
        config, groups, secret, by_group=True, holders=holders, statistics_noise=noise
    )


def _statistics_noise(config: Config, releases: "privacy.Releases | None") -> float:
    """Returns the noise multiplier of the one Gaussian mechanism to which all statistics compose."""
    if releases is None:
        return 0.0
    names = {*releases.stored, *[privacy.CLASS_COUNTS] * has_noisy_classes(config)}
    return releases.noise_multiplier / math.sqrt(len(names)) if names else 0.0


def count_protected(config: Config, problem: Problem, data: Data) -> np.ndarray:
    """Returns `[agents]`, each agent's number of examples, or of groups if these are protected."""
    groups = _count_groups(config, problem, data)
    return data.partition.sizes if groups is None else groups


def _count_groups(config: Config, problem: Problem, data: Data) -> np.ndarray | None:
    """Returns `[agents]` numbers of groups; None if these are unknown or need no protection."""
    if config.dp_epsilon is None or config.dp_unit == IMAGE:
        return None
    if data.patients is not None:
        return data.patients
    if (groups := problem.groups_to_protect(config, data.partition)) is None:
        return None
    return np.array([len(np.unique(groups[shard])) for shard in data.partition.indices])
