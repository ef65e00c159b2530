"""The settings of a run's data."""

import dataclasses

from ccl_jax import ranges
from ccl_jax.data import datasets
from ccl_jax.data import partition as partitions
from ccl_jax.settings import DATA, in_group, listed

setting = in_group(DATA)


@dataclasses.dataclass(frozen=True)
class DataSettings:
    """Which data, and how they are divided among the agents."""

    dataset: str = setting(
        "digits",
        f"{listed(datasets.names())}. Your own: folder, folder-full (streamed), npz, table. Of the "
        "Hugging Face Hub: hub:OWNER/NAME",
    )
    data_dir: str | None = setting(
        None,
        "dataset directory, also for downloads; default: the usual places, else ~/.cache/ccl_jax/data",
        may_differ=True,
    )
    partition: str = setting(
        "dirichlet",
        f"data partition: {listed(partitions.NAMES)}; dirichlet is the published one, users needs an "
        "array users in an npz, sites folders DIR/<site>/<class>/",
    )
    alpha: float = setting(
        0.1,
        "Dirichlet concentration, > 0; small is heterogeneous",
        ranges.POSITIVE,
    )
    classes_per_agent: int = setting(
        2, "classes per agent, with --partition=classes", ranges.at_least(1)
    )
    shards_per_agent: int = setting(
        2, "shards per agent, with --partition=shards", ranges.at_least(1)
    )
    quantity_alpha: float | None = setting(
        None,
        "Dirichlet concentration of the numbers of samples, > 0; default: no samples left out",
        ranges.POSITIVE,
    )
    feature_shift: tuple[str, ...] = setting(
        (),
        "per-agent image transformation KIND:STRENGTH, as rotation:0.5; kinds: rotation, colour, blur, "
        "noise; repeatable",
    )
    label_noise: str = setting(
        "0", "fraction of wrong labels; 0:0.4 grows from the first agent to the last"
    )
    domain: tuple[str, ...] = setting(
        (),
        "another dataset with the same classes, NAME or NAME:PATH; each agent holds samples of one; "
        "folder:PATH may contain several domains; repeatable",
    )
    validation: float = setting(
        0.0,
        "fraction of the training data to hold out and evaluate on instead of the test set",
        ranges.BELOW_1,
    )
    train_samples: int | None = setting(
        None,
        "number of training images, of each domain, chosen by the seed; default: all",
        ranges.at_least(1),
    )
    renumber_labels: bool = setting(False, "leave out classes without images")
    image_size: int | None = setting(
        None,
        "image side in pixels, for datasets of image files; default: 32, streamed 224",
    )
    verify_checksums: bool = setting(
        False, "compare dataset files with their published checksums", may_differ=True
    )
    workers: int = setting(
        16,
        "image decoding threads, for streamed datasets",
        ranges.at_least(1),
        may_differ=True,
    )
    max_unreadable: int = setting(
        10,
        "unreadable images to skip before a run fails, for streamed datasets",
        ranges.at_least(0),
        may_differ=True,
    )
    test_samples: int | None = setting(
        None,
        "number of test images, of each domain, the same in every run; default: all",
        ranges.at_least(1),
    )
    download: bool = setting(
        True,
        f"download missing files of {listed(datasets.downloadable())}",
        may_differ=True,
    )
    mirror: str | None = setting(
        None,
        "download server URL; default: $CCL_MIRROR, else the published servers",
        may_differ=True,
    )
    labels: str | None = setting(
        None,
        "where the labels of your own images are: a file, folders, or what the levels of folders are, "
        "as site/class; default: found",
        may_differ=True,
    )
    label_column: str | None = setting(
        None, "column with the labels in a file of labels; default: found", may_differ=True
    )
    group_column: str | None = setting(
        None,
        "column of a label file whose groups (for example patients) stay on one side of the split into "
        "training and test images, or none; default: a column such as patient_id or lesion_id",
    )
    site_column: str | None = setting(
        None,
        "column of a label file that names the site of each image, or none; default: a column such as "
        "site or hospital",
    )
