"""From a Config to its data: the dataset, its partition among the agents, and its guarantee."""

import dataclasses
import functools
import json
from collections.abc import Iterator
from fractions import Fraction
from pathlib import Path
from typing import Any

import numpy as np

from ccl_jax._core import randomness
from ccl_jax.data import (
    datasets,
    declared_classes,
    feature_shift,
    feeds,
    heterogeneity,
    partition,
)
from ccl_jax.data.dataset import (
    IMAGE,
    Dataset,
    renumber,
)
from ccl_jax.privacy import (
    PATIENT,
    Guarantee,
    Mechanism,
    after,
    guarantee,
    mechanism_details,
    most_agents,
    most_copies,
    not_private,
    patient_notes,
)
from ccl_jax.privacy.statistics import Releases
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import held_out
from ccl_jax.runs.preparation.location import DataLocation
from ccl_jax.runs.preparation.sources import (
    AnyDataset,
    all_sets,
    check_data_settings,
    list_sources,
    source_name,
)
from ccl_jax.runs.storage import formats

# Models hardly change in epochs of fewer steps.
_FEW_STEPS = 3
# Where no other batch size is asked for.
_USUAL_BATCH = 32

UNLINKED_RECORDS = "Unlinked records of one person at several sites each spend this budget."


@dataclasses.dataclass(frozen=True)
class Data:
    """The data of a run.

    Attributes:
      dataset: The set, with the labels that agents train on.
      partition: Who holds which training samples.
      shifts: What agents' images go through.
      degrees: How much, `feature_shift.degrees`.
      report: What is known about the split; see `describe`.
      notes: What a user should know of the files before training, one line each.
      batch_size: Samples per agent and step.
      sites: The sites, if each has its own images to train and test on.
      privacy: The mechanism that samples the batches of a private run; see `with_privacy`.
      groups: `[n]` the patient of each training image; None if unknown.
      budget: The epsilon for which `privacy` was calibrated.
      init_from: The setting of this name. The guarantee includes that of the earlier model.
      privacy_gaps: The reasons why the model is not private although its steps are.
      releases: The noisy statistics of a private run, if it can have any.
      noisy_class_totals: The `class_totals` of a private simulation with balanced class weights.
      is_fold: Whether the run only serves cross-validation. Its guarantee is then not printed, because
        the final model, which is trained on all images, may have a weaker one.
      fixed_steps: The setting `steps_per_epoch`.
      period_steps: The mean steps of an epoch in a run with `budget_seconds`, once they are known.
      agent_batch_sizes: The batch size of each agent, if `site_batch_size` reduces any.
    """

    dataset: AnyDataset
    partition: partition.Partition
    shifts: tuple[feature_shift.Shift, ...]
    degrees: tuple[np.ndarray, ...]
    report: dict[str, Any]
    notes: tuple[str, ...] = ()
    batch_size: int = _USUAL_BATCH
    sites: DataLocation | None = None
    privacy: Mechanism | None = None
    groups: np.ndarray | None = None
    budget: float | None = None
    init_from: str | None = None
    privacy_gaps: tuple[str, ...] = ()
    releases: Releases | None = None
    noisy_class_totals: np.ndarray | None = None
    is_fold: bool = False
    fixed_steps: int | None = None
    period_steps: Fraction | None = None
    agent_batch_sizes: tuple[int, ...] = ()

    @functools.cached_property
    def guarantee(self) -> Guarantee | None:
        """The privacy statement of a private run; None for other runs."""
        if self.privacy is None:
            return None
        stated = self._guarantee_of(self.privacy, self.budget or self.privacy.epsilon())
        if self.init_from:
            stated = after(guarantee_of_model(self.init_from), stated)
        if self.privacy.secret and self.releases and self.releases.seed is not None:
            stated = not_private(stated, "the noise of its statistics is derived from the seed")
        return functools.reduce(not_private, self.privacy_gaps, stated)

    def _guarantee_of(self, mechanism: Mechanism, budget: float) -> Guarantee:
        scope = ""
        if self.sites is not None and len(self.partition.indices) > 1:
            scope = UNLINKED_RECORDS
        if not self.is_simulated:
            scope += " Each of the other sites states the unit for its own images."
        agents = most_agents(self.groups_by_agent)
        return guarantee(mechanism, budget, self._units, agents, self.copies, scope)

    @functools.cached_property
    def copies(self) -> int:
        """The largest number of identical training images, or of protected groups that share one."""
        positions, groups = np.concatenate(self._local_shards), self.protected_groups
        images = _image_records(self.dataset, positions)
        return most_copies(images, None if groups is None else groups[positions])

    @property
    def protected_groups(self) -> np.ndarray | None:
        """`[n]` the group of each training image, if privacy protects groups; otherwise None."""
        if self.privacy is None or self.privacy.group_size is None:
            return None
        # A real site may lack the groups that the others have.
        return np.arange(self._local_size) if self.groups is None else self.groups

    @property
    def _local_size(self) -> int:
        return len(self.dataset.train_labels)

    @property
    def privacy_notes(self) -> list[str]:
        """The guarantee of a private run and any warnings about it, one line each."""
        if self.privacy is None or self.guarantee is None:
            return []
        advice = patient_notes(self.privacy, self.groups_by_agent, self._units)
        statement = [] if self.is_fold else [self.guarantee.statement]
        return [*mechanism_details(self.privacy), *statement, *advice]

    @property
    def is_simulated(self) -> bool:
        """Whether this process has the data of all agents."""
        return len(self._local_shards) == self.partition.agents

    @property
    def _local_shards(self) -> list[np.ndarray]:
        """The images of other real sites have positions beyond those that this process has read."""
        return [shard for shard in self.partition.indices if (shard < self._local_size).all()]

    @property
    def groups_by_agent(self) -> list[np.ndarray]:
        """The group of each training image, for each agent of this process; [] without groups."""
        return [] if self.groups is None else [self.groups[shard] for shard in self._local_shards]

    @property
    def _units(self) -> set[str]:
        """What the groups of the training images are."""
        if self.groups is None:
            return {IMAGE}
        if (units := self.dataset.train_units) is not None:
            return set(units[np.concatenate(self._local_shards)].tolist())
        # The users of a folder of images are its sites.
        are_sites = self.dataset.train_groups is None and self.dataset.name.startswith("folder")
        return {"site" if are_sites else PATIENT}

    @property
    def steps_per_epoch(self) -> int:
        """The number of steps of an epoch."""
        if self.privacy is not None:
            return self.privacy.steps_per_epoch
        given = int(self.period_steps or 0) or self.fixed_steps
        return given or feeds.steps_per_epoch(self.partition, self.batch_size)

    @property
    def padded_batch_size(self) -> int:
        """The number of samples that a step computes for each agent, including padding."""
        if self.privacy is not None:
            return self.privacy.padded_batch_size
        return min(self.batch_size, int(self.partition.sizes.max()))

    @property
    def location(self) -> DataLocation:
        """Where the data are: at sites, or all in one place."""
        return self.sites or DataLocation()

    @property
    def class_totals(self) -> np.ndarray:
        """`[classes]` numbers of training images, summed over all agents."""
        for totals in (self.noisy_class_totals, self.location.class_totals):
            if totals is not None:
                return totals
        return self.report["samples_by_agent_and_class"].sum(axis=0)

    def with_noisy_class_totals(self, labels: np.ndarray) -> "Data":
        """Releases the sizes of the classes in a simulation. Real sites sum their own."""
        if self.releases is None or not self.is_simulated:
            return self
        held, groups = np.concatenate(self.partition.indices), self.protected_groups
        counts = self.releases.class_counts(
            labels[held], None if groups is None else groups[held], len(self.class_totals)
        )
        totals = self.releases.usable_counts(counts, self.partition.agents)
        return dataclasses.replace(self, noisy_class_totals=totals)


def load(config: Config, dataset: AnyDataset | None = None) -> Data:
    """Loads and splits the data of a run. The first `dataset` may be loaded already."""
    shifts, rates = check_data_settings(config)
    names = [source_name(*source) for source in list_sources(config)]
    sets: list[Any] = all_sets(config, dataset)
    if config.renumber_labels:
        sets = [renumber(each) for each in sets]
    sets = [declared_classes.apply(each, config.class_names) for each in sets]
    sets = [held_out.with_test_images(config, each) for each in sets]
    notes = [note for pair in zip(names, sets, strict=True) for note in _notes(*pair)]
    sets = [held_out.cut(config, each) for each in sets]
    notes += [note for each in sets for note in each.notes if note not in notes]
    dataset, domains, held = _share_out(config, sets)
    batch_size, more = choose_batch_size(config.batch_size, held)
    # Exact averages need many rounds per step, so users choose few large steps on purpose.
    if not (config.batch_size and config.algorithm == "tree-all-reduce"):
        notes += more
    clean = dataset.train_labels
    missing = np.setdiff1d(clean, clean[np.concatenate(held.indices)])
    if lost := _named(dataset, np.isin(range(dataset.num_classes), missing)):
        notes += [f"No agent holds an image of {lost}. Use more agents or a more even partition."]
    if any(rates):
        noisy = heterogeneity.label_noise(clean, held, rates, dataset.num_classes, config.seed)
        dataset = dataset.with_labels(noisy)
    degrees = feature_shift.degrees(shifts, config.agents, dataset.image_shape[2], config.seed)
    report = describe(held, dataset, domains, dataset.train_labels != clean)
    report["domains"] = names
    for shift, degree in zip(shifts, degrees, strict=True):
        report[f"feature_shift {shift.kind}:{shift.strength:g}"] = degree
    return Data(
        dataset, held, shifts, degrees, report, tuple(notes), batch_size, groups=groups_of(dataset)
    )


def groups_of(dataset: AnyDataset) -> np.ndarray | None:
    """Returns the patient, user or other group of each training image, if the dataset has them."""
    if dataset.train_groups is not None:
        return dataset.train_groups
    return getattr(dataset, "users", None)


def guarantee_of_model(path: str) -> Guarantee | None:
    """Returns the guarantee of a run directory's or an export's model; None if it states none."""
    place = Path(path).expanduser()
    try:
        if place.is_dir():
            return formats.guarantee(json.loads((place / "privacy.json").read_bytes()))
        return formats.guarantee(json.loads(Path(f"{place}.json").read_bytes())["privacy"])
    except (OSError, ValueError, KeyError, TypeError):  # Loading the model reports damaged files.
        return None


def _image_records(dataset: AnyDataset, positions: np.ndarray) -> Iterator[bytes]:
    """Yields the bytes of training images; none for a blank or unreadable image."""
    for position in positions.tolist():
        if isinstance(dataset, Dataset):
            image = dataset.train_images[position]
            yield image.tobytes() if image.min() < image.max() else b""
            continue
        try:
            yield dataset.train.read(position)
        except (OSError, ValueError):  # Training skips and reports a few unreadable images.
            yield b""


def _share_out(
    config: Config, sets: list[Any]
) -> tuple[AnyDataset, np.ndarray, partition.Partition]:
    """One dataset of all sets, the domain of each training sample, and who holds which."""
    batch_size = config.batch_size or _USUAL_BATCH

    def split(labels: np.ndarray, agents: int, domain: int = 0) -> partition.Partition:
        return partition.make(
            config.partition,
            labels,
            agents,
            alpha=config.alpha,
            seed=randomness.seed_of(config.seed, domain),
            # What the clean Dirichlet split guarantees: Flower's minimum, and one full batch.
            min_samples=min(max(10, batch_size), max(1, len(labels) // agents)),
            classes_per_agent=config.classes_per_agent,
            shards_per_agent=config.shards_per_agent,
            users=None if config.domain else sets[0].users,  # Several sets' are not told apart.
        )

    if config.domain:
        dataset, domains = heterogeneity.join(sets)
        held = partition.by_domain(dataset.train_labels, domains, config.agents, split)
    else:
        dataset, domains = sets[0], np.zeros(len(sets[0].train_labels), int)
        held = split(dataset.train_labels, config.agents)
    if config.quantity_alpha is not None:
        held = heterogeneity.quantity_skew(held, config.quantity_alpha, config.seed, batch_size)
    return dataset, domains, held


def _notes(name: str, dataset: AnyDataset) -> list[str]:
    """What a user should know of the files of a set."""
    notes = [note] if (note := datasets.size_note(dataset)) else []
    notes += dataset.notes
    counts = np.bincount(dataset.train_labels, minlength=dataset.num_classes)
    if empty := _named(dataset, counts == 0):
        notes += [
            f"{name}: there is no training image of {empty}. --renumber_labels removes classes "
            "that have no test image either."
        ]
    return notes


def _named(dataset: AnyDataset, chosen: np.ndarray) -> str:
    """Which classes are chosen, `[classes]` bool, with their number; "" for none."""
    names = [name for name, yes in zip(dataset.class_names, chosen, strict=True) if yes]
    shown = ", ".join(names[:10]) + (", ..." if len(names) > 10 else "")
    return f"{len(names)} of {len(chosen)} classes ({shown})" if names else ""


def choose_batch_size(asked: int, held: partition.Partition) -> tuple[int, list[str]]:
    """Returns the batch size, for 0 one that fits the data, and notes about it."""
    size, smaller = asked or _USUAL_BATCH, feeds.smaller_batch(held)
    steps = feeds.steps_per_epoch(held, size)
    if steps >= _FEW_STEPS or smaller >= size:
        return size, []
    if not asked:
        return smaller, [
            f"batch_size is {smaller}, because the largest agent has only {held.sizes.max()} samples."
        ]
    return size, [
        (
            f"an epoch has only {steps} step{'s' * (steps > 1)} with batch_size {size}; "
            f"--batch_size={smaller} gives {feeds.steps_per_epoch(held, smaller)} steps."
        )
    ]


def describe(
    held: partition.Partition, dataset: AnyDataset, domains: np.ndarray, wrong: np.ndarray
) -> dict[str, Any]:
    """What is known about a split, for partition.json; label noise has made `wrong` labels."""
    counts = partition.class_counts(held, dataset.train_labels, dataset.num_classes)
    return {
        "partition": held.name,
        "samples": partition.size_summary(held),
        "label_divergence": partition.label_divergence(counts),
        "classes": dataset.class_names,
        "samples_by_agent": held.sizes,
        "domain_by_agent": [int(domains[own[0]]) for own in held.indices],
        "wrong_labels_by_agent": [float(wrong[own].mean()) for own in held.indices],
        "samples_by_agent_and_class": counts,
    }
