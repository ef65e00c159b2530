"""Divides the examples of a task among the agents of a run."""

import dataclasses
import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any, cast

import numpy as np

from ccl_jax import privacy, tasks
from ccl_jax._core.names import look_up
from ccl_jax._core.randomness import Stream, generator
from ccl_jax.data import heterogeneity, partition
from ccl_jax.data.dataset import IMAGE, TEST_SEED
from ccl_jax.data.partition import Partition
from ccl_jax.runs.config import TASK, Config
from ccl_jax.runs.preparation import protection, run_data
from ccl_jax.tasks import Split, TaskDataset

BY_CLIENT = (TASK, "users", "sites")
"""The partitions that keep the examples of each client together."""


@dataclasses.dataclass(frozen=True)
class DividedTask(run_data.Data):
    """The data of a run of a task. At a real site, the other sites' positions lie beyond its own.

    Attributes:
      has_group_column: Whether a column names the protected groups, even if each has only one row.
    """

    dataset: TaskDataset  # type: ignore[assignment]
    has_group_column: bool = False

    @property
    def privacy_notes(self) -> list[str]:
        """The guarantee of a private run and any warnings about it, one line each."""
        if self.privacy is None or self.guarantee is None:
            return []
        notes = [*privacy.mechanism_details(self.privacy), self.guarantee.statement]
        if self.has_group_column and (agents := privacy.most_agents(self.groups_by_agent)) > 1:
            notes.append(
                f"A group has rows at {agents} agents, which share its budget and so add more noise. "
                "If each site numbers its own patients, pass --group_column=site/NAME."
            )
        return notes

    @property
    def _local_size(self) -> int:
        return self.dataset.train.size

    def _guarantee_of(self, mechanism: privacy.Mechanism, budget: float) -> privacy.Guarantee:
        remarks = [
            "The guarantee does not cover preprocessing that combines examples, such as scaling by "
            "their mean."
        ]
        if self.dataset.means:
            remarks = [
                "This includes the noisy results of mean_over_sites, but no other preprocessing that "
                "combines examples."
            ]
        if self.has_group_column:  # Groups of one row are trained as examples, but remain the unit.
            mechanism = dataclasses.replace(mechanism, group_size=mechanism.group_size or 1)
        if self.dataset.has_schema:
            unit = "An example is one row, so a person with several rows is less protected."
            if mechanism.group_size is not None and self.dataset.group:
                here = "A" if self.is_simulated else "At this site, a"
                unit = f"{here} group is {self.dataset.group}."
            elif mechanism.group_size is not None:  # Only other real sites have groups.
                unit = "At this site, a group is one row."
            source = " comes from the schema, and" if self.dataset.is_table else ""
            remarks = [unit, f"The preprocessing{source} depends on no row."]
        if not self.is_simulated:
            remarks.append(run_data.UNLINKED_RECORDS)
        agents = privacy.most_agents(self.groups_by_agent)
        return privacy.guarantee_of_task(mechanism, budget, agents, self.copies, *remarks)

    @functools.cached_property
    def copies(self) -> int:
        """Identical examples are copies, unless the task has assigned them to different groups."""
        train = self.dataset.train
        if train.groups is not None and self.protected_groups is not None:
            return 1

        def take(positions: np.ndarray) -> tuple[Any, ...]:
            groups = None if train.groups is None else train.groups[positions]
            return train.take(positions), groups

        return privacy.most_copies(privacy.records_of(take, train.size))


Divide = Callable[[Config, TaskDataset, int | None], DividedTask]


def select(config: Config, dataset: TaskDataset) -> TaskDataset:
    """Returns the examples that a run trains on and evaluates on."""
    is_private = config.dp_epsilon is not None
    dataset = dataset.with_test_examples(is_private)
    train, test = dataset.train, dataset.test
    if config.train_samples is not None:
        train = _sample("--train_samples", train, config.train_samples, config.seed)
    if config.validation and dataset.validation is not None:
        test = dataset.validation
        note = "The task has its own validation examples, so --validation holds out no others."
        dataset = dataclasses.replace(dataset, notes=(*dataset.notes, note))
    elif config.validation:
        if is_private:
            salt = f"validation {config.seed}"
            train, held_out = train.hold_out_by_hash(config.validation, salt)
        else:
            train, held_out = train.hold_out(config.validation, config.seed)
        if not held_out.size:
            raise ValueError(
                f"--validation={config.validation:g} holds out none of the {train.size} training "
                "examples, because every client keeps at least one. Increase the fraction."
            )
        # Validation reports the same metrics as the test, so it has clients only if the test has.
        has_clients = test.clients is not None
        test = held_out if has_clients else dataclasses.replace(held_out, clients=None)
    if config.test_samples is not None:
        test = _sample("--test_samples", test, config.test_samples, TEST_SEED, 1)
    return dataclasses.replace(dataset, train=train, test=test)


def with_choices(config: Config, dataset: TaskDataset, given: Collection[str]) -> Config:
    """Returns the settings of a command, with those that the task chooses for its data."""
    config = config.replace(regression=dataset.regression)
    if (length := dataset.task.length) is None or "epochs" in given:
        return config
    return config.replace(epochs=max(length.epochs, config.warmup_epochs))


def with_batch_size(config: Config, dataset: TaskDataset, sizes: np.ndarray) -> Config:
    """Replaces a batch size of 0 by the task's choice, given the number of examples of each agent."""
    if (length := dataset.task.length) is None or config.batch_size:
        return config
    return config.replace(batch_size=-(-int(sizes.max()) // length.steps))


def _sample(flag: str, split: Split, size: int, *seed: int) -> Split:
    if size > split.size:
        raise ValueError(
            f"{flag} is {size:,}, but there are only {split.size:,} examples. Lower it."
        )
    return split.select(np.sort(generator(Stream.TAKE, *seed).permutation(split.size)[:size]))


def divide(config: Config, dataset: TaskDataset, num_classes: int | None) -> DividedTask:
    """Returns the data of a simulation, given the result of `select`.

    `num_classes` is None unless every example has a class label.
    """
    shards = _partition(config, dataset, has_labels=num_classes is not None)
    notes = _client_notes(config, dataset)
    config = with_batch_size(config, dataset, shards.sizes)
    batch_size, batch_notes = run_data.choose_batch_size(config.batch_size, shards)
    if config.quantity_alpha is not None:
        shards = heterogeneity.quantity_skew(shards, config.quantity_alpha, config.seed, batch_size)
    if not config.batch_size:
        notes += batch_notes
    if config.alpha != Config.alpha and not config.partition.startswith("dirichlet"):
        notes.append("--alpha has no effect on a task without --partition=dirichlet.")
    counts = np.stack([class_counts(dataset.train, x, num_classes) for x in shards.indices])
    units = np.array([count_protected(config, dataset, shard) for shard in shards.indices])
    return divided(config.replace(batch_size=batch_size), dataset, shards, counts, units, notes)


def class_counts(train: Split, positions: np.ndarray, num_classes: int | None) -> np.ndarray:
    """Returns the `[classes]` counts of some examples; without classes, their number as `[1]`."""
    if num_classes is None or train.labels is None:
        return np.array([len(positions)])
    labels = train.labels[positions]
    return np.bincount(labels[labels >= 0], minlength=num_classes)


def count_protected(config: Config, dataset: TaskDataset, positions: np.ndarray) -> int:
    """Returns the number of some training examples, or of their groups if privacy protects these."""
    if config.dp_unit == privacy.PATIENT and dataset.has_schema and not dataset.group:
        raise ValueError(
            "--dp_unit=patient needs the patient of every row. Pass their column as --group_column."
        )
    lacks_groups = config.dp_unit is None and dataset.train.groups is None
    if config.dp_epsilon is None or config.dp_unit == IMAGE or lacks_groups:
        return len(positions)
    if dataset.train.groups is None:
        raise ValueError(
            f"--dp_unit=patient needs the group of every example, but the task {dataset.name} has none. "
            "Return train_groups in its TaskData, or remove --dp_unit."
        )
    return len(np.unique(dataset.train.groups[positions]))


def divided(
    config: Config,
    dataset: TaskDataset,
    shards: Partition,
    counts: np.ndarray,
    units: np.ndarray,
    notes: Sequence[str] = (),
) -> DividedTask:
    """Returns the data of a run, given each agent's `class_counts` and `count_protected`."""
    if config.dp_epsilon is not None and dataset.train.has_weights:
        raise ValueError(
            f"The task {dataset.name} has weights, but privacy clips the gradient of each example. Pass "
            "the weights in the targets and apply them in loss_fn, or remove --dp_epsilon."
        )
    report: dict[str, Any] = {
        "partition": shards.name,
        "samples": partition.size_summary(shards),
        "samples_by_agent": shards.sizes,
        "samples_by_agent_and_class": counts,
        "label_divergence": partition.label_divergence(counts[counts.any(axis=1)]),
        "agent_by_client": {
            dataset.client_names[client]: agent
            for client, agent in agent_of_client(config, dataset, shards).items()
        },
    }
    releases = dataset.releases
    if releases is None and protection.has_noisy_classes(config):
        releases = protection.releases_of(config, is_simulated=True)
    data = DividedTask(
        dataset=dataset,
        partition=shards,
        shifts=(),
        degrees=(),
        report=report,
        notes=(*dataset.notes, *notes),
        batch_size=config.batch_size,
        groups=dataset.train.groups,
        budget=config.dp_epsilon,
        init_from=config.init_from,
        privacy_gaps=_privacy_gaps(dataset),
        releases=releases,
        fixed_steps=config.steps_per_epoch,
        has_group_column=bool(dataset.group) and config.dp_unit != IMAGE,
    )
    groups = None if config.dp_unit == IMAGE else units
    data = dataclasses.replace(data, privacy=protection.make_mechanism(config, data, groups))
    if protection.has_noisy_classes(config):
        return cast(DividedTask, data.with_noisy_class_totals(labels_of(dataset)))
    return data


def labels_of(dataset: TaskDataset) -> np.ndarray:
    """Returns the class of each training example, which balanced class weights need."""
    if dataset.train.labels is None:
        raise ValueError(
            f"The task {dataset.name} does not have one class per example. Remove --class_weights."
        )
    return dataset.train.labels


def _privacy_gaps(dataset: TaskDataset) -> tuple[str, ...]:
    """Returns the reason why a task's preprocessing is not private, if there is one."""
    noisy = dataset.means if dataset.releases else ()
    if len(dataset.sums) > len(noisy):
        return (privacy.EXACT_SUMS,)
    if dataset.name == tasks.heart.OWN_SCALING:
        return ("each hospital scales its inputs with its own exact statistics",)
    if dataset.has_schema or not dataset.preprocessing:
        return ()
    if not noisy:
        return (privacy.STORED_STATISTICS,)
    # A value that is computed from a noisy mean may also depend on the examples themselves.
    return tuple(
        f"preprocessing[{name!r}] is not an unchanged result of mean_over_sites"
        for name, value in dataset.preprocessing.items()
        if not any(np.array_equal(np.float32(value), np.float32(mean)) for mean in noisy)
    )


def agent_of_client(config: Config, dataset: TaskDataset, shards: Partition) -> dict[int, int]:
    """Returns the agent of each client; nothing if the partition ignores the clients."""
    clients = dataset.train.clients
    if clients is None or config.partition not in BY_CLIENT:
        return {}
    here = [(agent, x) for agent, x in enumerate(shards.indices) if x.max() < len(clients)]
    pairs = ((client, agent) for agent, shard in here for client in set(clients[shard]))
    return {int(client): agent for client, agent in sorted(pairs)}


def check_settings(config: Config) -> None:
    """Checks the settings of a task's data before any are read."""
    tasks.get(cast(str, config.task))
    look_up("partition", config.partition, dict.fromkeys([TASK, *partition.NAMES]))


def _partition(config: Config, dataset: TaskDataset, has_labels: bool) -> Partition:
    train, agents = dataset.train, config.agents
    unlabelled = np.zeros(train.size, np.int32)
    if config.partition == "iid" or (config.partition == TASK and train.clients is None):
        return partition.iid(unlabelled, agents, config.seed)
    if config.partition in BY_CLIENT:
        return _by_client(config, dataset)
    if not has_labels or train.labels is None:
        raise ValueError(
            f"--partition={config.partition} needs one class label per example, which the task "
            f"{dataset.name} does not declare. Remove --partition, or register the task with integer "
            "targets and num_classes."
        )
    return partition.make(
        config.partition,
        train.labels,
        agents,
        alpha=config.alpha,
        seed=config.seed,
        min_samples=min(max(10, config.batch_size), max(1, train.size // agents)),
        classes_per_agent=config.classes_per_agent,
        shards_per_agent=config.shards_per_agent,
    )


def _by_client(config: Config, dataset: TaskDataset) -> Partition:
    train = dataset.train
    if train.clients is None:
        raise ValueError(
            f"--partition={config.partition} needs clients, but the task {dataset.name} has none. "
            "Remove --partition, or return train_clients in its TaskData."
        )
    by_client = list(train.by_client().values())
    if config.agents > len(by_client):
        subject = f"The task {dataset.name} has"
        if config.train_samples is not None:
            subject = f"With --train_samples={config.train_samples}, the task {dataset.name} has"
        raise ValueError(
            f"{subject} training examples of {len(by_client)} clients, but there are "
            f"{config.agents} agents. Set --agents to at most {len(by_client)}. To ignore the "
            "clients, set --partition to iid."
        )
    if config.agents == len(by_client):
        return Partition("clients", tuple(rows.astype(np.int32) for rows in by_client))
    unlabelled = np.zeros(train.size, np.int32)
    shards = partition.by_user(unlabelled, config.agents, train.clients, config.seed)
    return dataclasses.replace(shards, name="clients")


def _client_notes(config: Config, dataset: TaskDataset) -> list[str]:
    if dataset.train.clients is None:
        return []
    if config.partition not in BY_CLIENT:
        return [f"--partition={config.partition} ignores the clients of the task {dataset.name}."]
    notes, trained = [], set(dataset.train.by_client())
    if len(trained) > config.agents > 1:
        notes.append(
            f"The {len(trained):,} clients are divided among {config.agents} agents, so that these "
            "hold about equally many examples."
        )
    if dataset.test.clients is None:
        return notes
    tested, kind = set(dataset.test.by_client()), "validation" if config.validation else "test"
    if untested := trained - tested:
        notes.append(
            f"There are no {kind} examples of {_listed(dataset, untested)}, which the metrics by client "
            "therefore omit."
        )
    if untrained := tested - trained:
        notes.append(
            f"There are no training examples of {_listed(dataset, untrained)}, which the metrics on own "
            "data therefore omit. The consensus model is evaluated on them instead."
        )
    return notes


def _listed(dataset: TaskDataset, clients: set[int]) -> str:
    names = [dataset.client_names[client] for client in sorted(clients)]
    more = f" and {len(names) - 5:,} more" if len(names) > 5 else ""
    return f"the client{'s' * (len(names) > 1)} {', '.join(names[:5])}{more}"
