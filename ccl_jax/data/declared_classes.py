"""Classes that the user declares, so that their names do not depend on the images."""

import dataclasses

import numpy as np

from ccl_jax.data.dataset import AnyDataset


def parse(setting: str) -> tuple[str, ...]:
    """Returns the names in the value of `--class_names`; raises ValueError if it is invalid."""
    names = tuple(name.strip() for name in setting.split(","))
    if len(names) < 2 or "" in names or len(set(names)) < len(names):
        raise ValueError(
            f"--class_names={setting} is invalid. Pass at least two different names, separated by "
            "commas, for example --class_names=healthy,ill."
        )
    return names


def apply(dataset: AnyDataset, setting: str | None) -> AnyDataset:
    """Returns the dataset with exactly the declared classes, some of which may have no images."""
    if setting is None:
        return dataset
    names = parse(setting)
    present = np.union1d(dataset.train_labels, dataset.test_labels)
    numbers = np.zeros(dataset.num_classes, np.int32)
    for label in present:
        name = dataset.class_names[label]
        if name not in names:
            raise ValueError(
                f"The images have the class {name!r}, which is not in --class_names={setting}. Add it "
                "to the list, or correct the label."
            )
        numbers[label] = names.index(name)
    # The labels must be valid for the classes at every stage.
    zeros = dataset.with_labels(0 * dataset.train_labels, 0 * dataset.test_labels)
    declared = dataclasses.replace(zeros, num_classes=len(names), class_names=names)
    return declared.with_labels(numbers[dataset.train_labels], numbers[dataset.test_labels])
