"""The settings of a run's data."""

import dataclasses

import numpy as np

from ccl_jax._core import ranges
from ccl_jax._core.settings import DATA, in_group, listed
from ccl_jax.data import datasets
from ccl_jax.data import partition as partitions

setting = in_group(DATA)


@dataclasses.dataclass(frozen=True)
class DataSettings:
    """Which data, and how they are divided among the agents."""

    dataset: str = setting(
        "digits",
        f"{listed(datasets.names())}, or hub:OWNER/NAME on the Hugging Face Hub; folder, folder-full, "
        "npz and table read your --data_dir",
    )
    data_dir: str | None = setting(
        None,
        "dataset directory or file, also for downloads; default: the standard dataset directories, "
        "then ~/.cache/ccl_jax/data",
        may_differ=True,
    )
    partition: str = setting(
        "dirichlet",
        f"division of the training data among agents: {listed(partitions.NAMES)}; dirichlet is the CCL "
        "paper's, users and sites require each image's user or site",
    )
    alpha: float = setting(
        0.1,
        "Dirichlet concentration, > 0; smaller values are more heterogeneous",
        ranges.POSITIVE,
    )
    classes_per_agent: int = setting(
        2, "number of classes per agent with --partition=classes", ranges.at_least(1)
    )
    shards_per_agent: int = setting(
        2, "number of shards per agent with --partition=shards", ranges.at_least(1)
    )
    quantity_alpha: float | None = setting(
        None,
        "Dirichlet concentration of the agents' sample counts, > 0; smaller values discard more "
        "samples and make the counts more uneven; default: keep all samples",
        ranges.POSITIVE,
    )
    feature_shift: tuple[str, ...] = setting(
        (),
        "per-agent image transformation KIND:STRENGTH, for example rotation:0.5; KIND is "
        "rotation, colour, blur or noise; repeatable",
    )
    label_noise: str = setting(
        "0",
        "fraction of training labels to replace with wrong ones; a range such as 0:0.4 increases "
        "linearly from the first agent to the last",
    )
    domain: tuple[str, ...] = setting(
        (),
        "additional dataset with the same classes, NAME or NAME:PATH; each agent trains on one "
        "domain; folder:PATH may contain one subfolder per domain; repeatable",
    )
    validation: float = setting(
        0.0,
        "fraction of the training data to hold out and evaluate on instead of the test set",
        ranges.BELOW_1,
    )
    train_samples: int | None = setting(
        None,
        "number of training images to use per domain, sampled with --seed; default: all",
        ranges.at_least(1),
    )
    renumber_labels: bool = setting(
        False, "remove classes that have no images and renumber the remaining classes"
    )
    image_size: int | None = setting(
        None,
        "height and width in pixels to which image files are resized; default: 32, 224 for "
        "streamed datasets, or the input size of a pretrained model; CIFAR and Fashion-MNIST are "
        "downsampled by averaging",
    )
    verify_checksums: bool = setting(
        False, "compare dataset files with their published checksums", may_differ=True
    )
    workers: int = setting(
        16,
        "number of image decoding threads for streamed datasets",
        ranges.at_least(1),
        may_differ=True,
    )
    max_unreadable: int = setting(
        10,
        "number of unreadable images that a streamed dataset may skip before the run fails",
        ranges.at_least(0),
        may_differ=True,
    )
    test_samples: int | None = setting(
        None,
        "number of test images to use per domain, the same in every run; default: all",
        ranges.at_least(1),
    )
    download: bool = setting(
        True,
        f"download missing files of {listed(datasets.downloadable())} and Hugging Face Hub datasets",
        may_differ=True,
    )
    mirror: str | None = setting(
        None,
        "URL of an alternative download server; default: $CCL_MIRROR, or the original servers",
        may_differ=True,
    )
    labels: str | None = setting(
        None,
        "source of the labels of your own images: a label file or manifest, folders (folder "
        "names), names (file name prefixes), or a layout that names each folder level as class, "
        "site, patient, split or part (ignored), such as site/class/patient; default: auto-detect",
        may_differ=True,
    )
    label_column: str | None = setting(
        None,
        "name of the label column in a label file or table; default: auto-detect",
        may_differ=True,
    )
    group_column: str | None = setting(
        None,
        "column or array whose groups (for example patients) stay on one side of the split into "
        "training and test images; or folders, dicom or none; prefix site/ if each site numbers its own "
        "patients; default: a column such as patient_id, DICOM headers, and paths such as patient_01/",
    )
    site_column: str | None = setting(
        None,
        "column of a label file that names the site of each image, or folders, dicom or none; "
        "default: a column such as site or hospital",
    )
    _: dataclasses.KW_ONLY
    task: str | None = setting(
        None,
        "registered task with its own examples, model, loss and metrics, such as heart or shakespeare; "
        "it replaces --dataset and --model, and its clients replace the default --partition",
    )
    steps_per_epoch: int | None = setting(
        None,
        "with --task, the length of an epoch, in which every agent takes full batches and reshuffles "
        "its examples whenever they run out; default: one pass over all examples",
        ranges.at_least(1),
    )
    class_names: str | None = setting(
        None,
        "comma-separated list of all classes, including any without images; a site then does not reveal "
        "which classes it has; default: the classes that occur in the data",
    )
    regression: bool | None = setting(
        None,
        "with --task=tabular, whether --label_column has numbers to predict instead of classes; "
        "default: true for fractions, or for more than ten different whole numbers",
    )
    time_column: str | None = setting(
        None,
        "with --task=tabular, the column with the time to an event or to the end of observation; "
        "--label_column then tells whether the event occurred",
    )
    schema: str | None = setting(
        None,
        "with --task=tabular, a TOML file that declares the columns, which real sites and "
        "--dp_epsilon require (docs/tables.md); default: draft one from the rows",
        may_differ=True,
    )
    text_column: str | None = setting(
        None,
        "with --task=text, the name of the column of texts, or two comma-separated names to classify "
        "pairs",
    )
    prompt_column: str | None = setting(
        None,
        "with --task=text, the name of a column of prompts; a language model then learns only their "
        "answers, which are in --text_column",
    )
    max_length: int | None = setting(
        None,
        "with --task=text, the number of tokens to which longer rows are truncated; default: 128, "
        "or the model's limit if that is lower",
        ranges.at_least(4),
    )
    skip: str | None = setting(
        None,
        "comma-separated names or patterns of files and folders in --data_dir to skip, for example "
        "'thumbs,*_old.png'; the masks of other images are also skipped, unless one entry is none",
    )


def noise_rates(text: str, agents: int) -> np.ndarray:
    """Reads rates in [0, 1]: "0.1" for all agents, "0:0.4" for rates that grow evenly over agents."""
    try:
        low, _, high = text.partition(":")
        first, last = float(low), float(high or low)
    except ValueError:
        first = last = np.nan
    if not (0 <= first <= 1 and 0 <= last <= 1):
        raise ValueError(
            f"--label_noise has the invalid value {text!r}. Pass a rate in [0, 1] such as 0.1, or "
            "the rates of the first and the last agent, such as 0:0.4."
        )
    return np.linspace(first, last, agents)
