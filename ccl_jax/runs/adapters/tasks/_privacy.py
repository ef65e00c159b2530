"""Decides whether privacy protects the examples or the groups of a task, and words its statement."""

import numpy as np

from ccl_jax import privacy, tasks
from ccl_jax.data.dataset import IMAGE
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation.run_data import UNLINKED_RECORDS, Data
from ccl_jax.tasks import TaskDataset


def groups_to_protect(config: Config, dataset: TaskDataset) -> np.ndarray | None:
    """Returns the groups of the training examples; None if there are none and none are required."""
    if config.dp_unit != privacy.PATIENT:
        return dataset.train.groups
    if dataset.is_public and not dataset.group:
        raise ValueError(
            "--dp_unit=patient needs the patient of every row. Pass their column as --group_column."
        )
    if dataset.train.groups is None:
        raise ValueError(
            f"--dp_unit=patient needs the group of every example, but the task {dataset.name} has none. "
            "Return train_groups in its TaskData, or remove --dp_unit."
        )
    return dataset.train.groups


def terms(config: Config, dataset: TaskDataset, data: Data) -> privacy.Terms:
    """Returns the unit, and what the guarantee does not cover."""
    assert data.privacy is not None
    if dataset.train.has_weights:
        raise ValueError(
            f"The task {dataset.name} has weights, but privacy clips the gradient of each example. Pass "
            "the weights in the targets and apply them in loss_fn, or remove --dp_epsilon."
        )
    # Groups of one row are trained as examples, but remain the unit.
    has_group_column = bool(dataset.group) and config.dp_unit != IMAGE
    protects_groups = has_group_column or data.privacy.group_size is not None
    remarks = _of_preprocessing(dataset)
    if dataset.is_public:
        remarks.insert(0, _of_unit(dataset, protects_groups, data.is_simulated))
    if not data.is_simulated:
        remarks.append(UNLINKED_RECORDS)
    advice = []
    if has_group_column and (agents := privacy.most_agents(data.groups_by_agent)) > 1:
        advice.append(
            f"A group has rows at {agents} agents, which share its budget and so add more noise. "
            "If each site numbers its own patients, pass --group_column=site/NAME."
        )
    return privacy.Terms.of_task(
        protects_groups, *remarks, gaps=_gaps(dataset), advice=tuple(advice)
    )


def _of_unit(dataset: TaskDataset, protects_groups: bool, is_simulated: bool) -> str:
    if not protects_groups:
        return "An example is one row, so a person with several rows is less protected."
    if not dataset.group:  # Only other real sites have groups.
        return "At this site, a group is one row."
    return f"{'A' if is_simulated else 'At this site, a'} group is {dataset.group}."


def _of_preprocessing(dataset: TaskDataset) -> list[str]:
    if dataset.is_public:
        source = " comes from the schema, and" if dataset.is_table else ""
        return [f"The preprocessing{source} depends on no row."]
    if dataset.means:
        return [
            "This includes the noisy results of mean_over_sites, but no other preprocessing that "
            "combines examples."
        ]
    return [
        "The guarantee does not cover preprocessing that combines examples, such as scaling by their "
        "mean."
    ]


def _gaps(dataset: TaskDataset) -> tuple[str, ...]:
    """Returns the reason why a task's preprocessing is not private, if there is one."""
    noisy = dataset.means if dataset.releases else ()
    if len(dataset.sums) > len(noisy):
        return (privacy.EXACT_SUMS,)
    if dataset.name == tasks.heart.OWN_SCALING:
        return ("each hospital scales its inputs with its own exact statistics",)
    if dataset.is_public or not dataset.preprocessing:
        return ()
    if not noisy:
        return (privacy.STORED_STATISTICS,)
    # A value that is computed from a noisy mean may also depend on the examples themselves.
    return tuple(
        f"preprocessing[{name!r}] is not an unchanged result of mean_over_sites"
        for name, value in dataset.preprocessing.items()
        if not any(np.array_equal(np.float32(value), np.float32(mean)) for mean in noisy)
    )
