"""Everything that sites with images know about each other, and the data of their run.

Each site is one agent. A real site has only its own images, and a simulation has those of all sites.
Both describe the sites by one value, `Sites`.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import numpy as np

from ccl_jax._core import randomness
from ccl_jax.algorithms import tree_all_reduce
from ccl_jax.data import feeds, partition, site_batches
from ccl_jax.data.dataset import Dataset, concatenate
from ccl_jax.data.examples import positions_by
from ccl_jax.devices import hosts
from ccl_jax.network import Network
from ccl_jax.privacy import (
    OF_EACH_SITE,
    PATIENT,
    colluders_of,
    require_patients,
    share_of_noise,
)
from ccl_jax.runs.adapters import images as image_adapter
from ccl_jax.runs.config import Config
from ccl_jax.runs.fine_tuning import backbones
from ccl_jax.runs.inputs import code
from ccl_jax.runs.preparation import Run, provenance, run_data, run_inputs
from ccl_jax.runs.preparation.location import DataLocation
from ccl_jax.runs.summary import text_table
from ccl_jax.sites import defaults
from ccl_jax.sites._transport.frames import has_fields, printable
from ccl_jax.sites.driver import fingerprints
from ccl_jax.sites.images import disclosure, site_classes, site_images
from ccl_jax.sites.images.scoring import SiteEvaluation
from ccl_jax.training import evaluation, secure_sums

# Every site allocates an index for each image of every other site.
_MAX_IMAGES = 1 << 25

# Settings that describe how a site stores its own images.
_OF_A_SITE = (
    *("dataset", "labels", "label_column", "group_column", "site_column", "image_size"),
    "skip",
)


class Site(NamedTuple):
    """What all sites know of one: names, and numbers of training and test images.

    `colluders` is that of its privacy mechanism.
    """

    name: str
    classes: tuple[str, ...]
    images: int
    tests: int
    colluders: int | None = None


@dataclasses.dataclass(frozen=True)
class Sites(DataLocation):
    """What a process knows of all sites. The trainer knows it only as a `DataLocation`.

    Attributes:
      all: Each of them.
      here: The numbers of those whose images this process has.
      class_totals: `[classes]` training images of all sites, if a real site has summed them.
      patients: `[sites]` numbers of patients in the training images. None unless they are protected.
      batch_sizes: The values of --site_batch_size, by the number of a site in this process.
      min_sites: The value of --min_sites, for which the default batch size allows.
    """

    all: tuple[Site, ...]
    here: tuple[int, ...]
    class_totals: np.ndarray | None = dataclasses.field(default=None, compare=False)
    patients: np.ndarray | None = dataclasses.field(default=None, compare=False)
    batch_sizes: Mapping[int, int] = dataclasses.field(default_factory=dict, hash=False)
    min_sites: int | None = None

    shares_models: ClassVar[bool] = False

    @property
    def class_names(self) -> tuple[str, ...]:
        """The classes of all sites, in one order: numbers by value, then texts."""
        order = lambda name: (not name.isdecimal(), int(name) if name.isdecimal() else 0, name)
        return tuple(sorted({name for site in self.all for name in site.classes}, key=order))

    @property
    def total_noise(self) -> float:
        """The variance of a private total of all sites, in units of the full noise of one agent."""
        most = max(site.colluders or 0 for site in self.all)
        share = share_of_noise(len(self.all), most)
        return sum(1 if site.colluders is None else share for site in self.all)

    def make_evaluation(self, usual: evaluation.Evaluation) -> SiteEvaluation:
        """The test images in this process are those of its sites, one site after another."""
        tests = positions_by(np.repeat(self.here, [self.all[site].tests for site in self.here]))
        return SiteEvaluation(
            {site: usual.evaluator.on(x, self.batch_sizes.get(site)) for site, x in tests.items()}
        )

    def describe_exchange(self, config: Config, network: Network) -> str:
        """Lists everything that a site sends."""
        return disclosure.describe_exchange(config, network)


def sites_of(run: Run) -> Sites:
    """Returns the sites of a run that has some."""
    assert isinstance(run.data.sites, Sites)
    return run.data.sites


def scoring_of(run: Run) -> SiteEvaluation:
    """Returns the evaluation of a run that has sites."""
    assert isinstance(run.evaluation, SiteEvaluation)
    return run.evaluation


def load(config: Config, class_names: tuple[str, ...], is_real_site: bool) -> Dataset:
    """The images of which a run directory of sites tells, with the classes of all sites."""
    if is_real_site:
        own = [site_images.read_site(config, Path(config.data_dir or ""))]
    elif config.agents == 1:  # The report on images without sites.
        own = list(site_images.read_folder(config).values())
    else:
        own = list(site_images.read_several(config).values())
    if other := sorted({name for each in own for name in each.class_names} - {*class_names}):
        raise ValueError(
            f"{config.data_dir} has the class {other[0]!r}, which the run was not trained on. Pass "
            "the run's original dataset as --data_dir."
        )
    return _join(own, class_names)


def agree(config: Config, own: Sequence[Dataset], names: Sequence[str]) -> Sites:
    """Checks that the sites of a simulation are about to train the same model, and describes them.

    The sites have these images and names.
    """
    pairs = zip(names, own, strict=True)
    hosts.check_equal({name: must_agree(config, dataset) for name, dataset in pairs})
    facts = [facts_of(config, dataset, len(dataset.train_labels)) for dataset in own]
    return from_facts(config, names, facts, here=range(len(own)))


def facts_of(config: Config, dataset: Dataset, images: int) -> dict[str, Any]:
    """Returns everything that a site tells all other sites, if it trains on so many of its images."""
    facts = {
        "classes": list(dataset.class_names),
        "images": images,
        "tests": len(dataset.test_labels),
    }
    is_default = config.dp_epsilon is not None and config.dp_unit is None
    if config.dp_unit == PATIENT or (is_default and image_adapter.has_patients(dataset)):
        groups = require_patients(image_adapter.groups_of(dataset), "one of the sites")
        facts["patients"] = len(np.unique(groups))
    if (colluders := colluders_of(config.dp_noise, config.dp_colluders)) is not None:
        facts["colluders"] = colluders
    return facts


def is_valid_facts(facts: Any) -> bool:
    """Whether a value from another site could be a result of `facts_of`."""
    types = {"classes": list, "images": int, "tests": int}
    optional = [
        key for key in ("patients", "colluders") if isinstance(facts, dict) and key in facts
    ]
    return (
        has_fields(facts, types | dict.fromkeys(optional, int))
        and 0 < facts.get("patients", 1) <= facts["images"]
        and all(type(name) is str for name in facts["classes"])
        and 0 < facts["images"] <= _MAX_IMAGES
        and 0 <= facts["tests"] < 2**31
    )


def from_facts(
    config: Config, names: Sequence[str], facts: Sequence[Mapping[str, Any]], here: Sequence[int]
) -> Sites:
    """Returns the sites with these names and `facts_of`, after checking that their classes fit."""
    for name, own in zip(names, facts, strict=True):
        if not is_valid_facts(own):
            raise ValueError(
                f"The description of the images at {name} is invalid. Check that all sites run the "
                "same release of ccl_jax."
            )
    every = tuple(
        Site(name, tuple(own["classes"]), own["images"], own["tests"], own.get("colluders"))
        for name, own in zip(names, facts, strict=True)
    )
    if config.secure_sums:
        secure_sums.check_sites(len(every))
    site_classes.check_spellings({site.name: site.classes for site in every})
    patients = None
    if any("patients" in own for own in facts):  # Elsewhere, each image counts as a patient.
        patients = np.array([own.get("patients", own["images"]) for own in facts])
    known = Sites(every, tuple(here), patients=patients)
    if len(known.class_names) < 2:
        raise ValueError(
            f"All images belong to the class {known.class_names[0]!r}. A classifier needs at least two "
            "classes: put the images of each class into a folder of their own."
        )
    return known


def must_agree(config: Config, dataset: Dataset | None) -> dict[str, Any]:
    """What must be equal at all sites, by what messages call it; of images only if they are given."""
    settings = provenance.shared_settings(config)
    own = ("agents", *_OF_A_SITE, *OF_EACH_SITE)
    shared = {name: value for name, value in settings.items() if name not in own}
    if dataset is not None:
        height, width, channels = dataset.image_shape
        shared["image size"] = f"{height} x {width} with {channels} channels"
        shared["normalisation"] = [list(dataset.mean), list(dataset.std), dataset.scale]
    model = backbones.identity(config, 2 if dataset is None else dataset.num_classes)
    return shared | {
        **fingerprints.versions(),
        **provenance.shared_model(model),
        # The files may have other names at other sites.
        "the code of the extensions": sorted(code.users_files(run_inputs.of_code(config)).values()),
    }


def share(
    config: Config, own: Sequence[Dataset], sites: Sites, trained: np.ndarray | None = None
) -> run_data.Data:
    """Returns the data of a run as this process knows them.

    Args:
      config: The settings.
      own: The images of the sites in this process. Those of other sites get later positions.
      sites: All sites.
      trained: The positions of the images on which a real site trains; by default, all of them.
    """
    lengths = {number: len(x.train_labels) for number, x in zip(sites.here, own, strict=True)}
    lengths |= {number: x.images for number, x in enumerate(sites.all) if number not in lengths}
    starts = dict(zip(lengths, [0, *np.cumsum(list(lengths.values()))[:-1]], strict=True))
    held = [shuffled(x.images, config.seed, k) + starts[k] for k, x in enumerate(sites.all)]
    if trained is not None:
        (site,) = sites.here
        held[site] = trained[held[site]]
    every = partition.Partition("sites", tuple(held))
    batch_size, notes = choose_batch_size(config, every, sites)
    for size in sites.batch_sizes.values():
        check_site_batch_size(config.replace(batch_size=batch_size), size)
    dataset = _join(own, sites.class_names)
    known = partition.Partition("sites", tuple(held[site] for site in sites.here))
    domains = np.repeat(sites.here, [len(each.train_labels) for each in own])
    report = image_adapter.describe(known, dataset, domains, np.zeros(len(domains), bool))
    report |= {"agents": sites.here, "domains": [site.name for site in sites.all]}
    if sites.batch_sizes:
        report["site_batch_sizes"] = sorted(sites.batch_sizes.items())
    notes = [
        *(note for each in own for note in each.notes),
        *site_classes.notes({site.name: site.classes for site in sites.all}),
        *notes,
    ]
    groups = image_adapter.groups_of(dataset)
    divided = (every, report, tuple(notes), batch_size)
    return run_data.Data(dataset, len(domains), groups, *divided, sites, sites.patients)


def choose_batch_size(
    config: Config, held: partition.Partition, sites: Sites
) -> tuple[int, list[str]]:
    """Like `run_data.choose_batch_size`, but with a larger default for masked sums."""
    usual, notes = run_data.choose_batch_size(config.batch_size, held)
    if config.batch_size and config.algorithm == tree_all_reduce.NAME:
        return usual, []  # The note suggests a smaller size, which hides the examples less well.
    if not config.secure_sums or config.dp_epsilon is not None:
        return usual, notes
    size, of_masks = defaults.masked_batch_size(usual, held.sizes, sites.min_sites)
    return size, of_masks or notes


def check_site_batch_size(config: Config, size: int) -> None:
    """Raises ValueError if --site_batch_size does not suit a run, whose batch size may still be open."""
    site_batches.check_not_private(config.dp_epsilon is not None)
    site_batches.checked_size("--site_batch_size", size, config.batch_size or size)


def shuffled(images: int, seed: int, site: int) -> np.ndarray:
    """Returns the positions of the training images of the site with this number, in a random order."""
    return partition.iid(np.zeros(images, np.int32), 1, randomness.seed_of(seed, site)).indices[0]


def _join(own: Sequence[Dataset], names: tuple[str, ...]) -> Dataset:
    """One dataset of those of some sites, one after another, with the classes of all."""

    def with_all_classes(dataset: Dataset) -> Dataset:
        number = np.array([names.index(name) for name in dataset.class_names], np.int32)
        return dataclasses.replace(
            dataset,
            train_labels=number[dataset.train_labels],
            test_labels=number[dataset.test_labels],
            num_classes=len(names),
            class_names=names,
        )

    return dataclasses.replace(
        concatenate(list(map(with_all_classes, own))), users=_join_users(own)
    )


def _join_users(own: Sequence[Dataset]) -> np.ndarray | None:
    """The users of several sites' arrays. At a site without them, each image is its own user."""
    known = [each.users if image_adapter.has_patients(each) else None for each in own]
    if all(users is None for users in known):
        return None
    names = []
    for site, (each, users) in enumerate(zip(own, known, strict=True)):
        of_site = range(len(each.train_labels)) if users is None else users
        names += [f"{site}/{user}" for user in of_site]
    return np.array(names)


def epochs_between_evaluations(data: run_data.Data) -> int:
    """As often as evaluations take under a tenth of the time, wherever that is longest."""
    assert isinstance(data.sites, Sites)
    most = 2 * max(site.tests for site in data.sites.all)  # The own and the consensus model.
    steps = feeds.steps_per_epoch(data.partition, data.batch_size)
    return evaluation.interval(3 * steps * data.batch_size, most)


def results(summary: Mapping[str, Any], sites: Sites) -> str:
    """A table of accuracies at each site, for a terminal."""

    def percentages(ending: str, consensus: str) -> list[str]:
        names = (f"local_accuracy_{ending}", f"local_balanced_accuracy_{ending}", consensus)
        values = np.array([summary.get(name) for name in names], float)
        return ["" if np.isnan(value) else f"{100 * value:.2f}%" for value in values]

    is_simulation = len(sites.here) == len(sites.all)
    rows = [
        (site.name, f"{site.tests:,}", *percentages(f"site_{k}", f"consensus_accuracy_site_{k}"))
        for k, site in enumerate(sites.all)
        if k in sites.here
    ]
    if is_simulation:
        rows += [("mean", "", *percentages("mean", "consensus_accuracy"))]
    header = (
        "accuracy on the site's own test images",
        "images",
        "own model",
        "own model, balanced",
    )
    table = text_table((*header, "consensus model"), rows)
    if not is_simulation:
        table += "\nEach site keeps its test scores to itself."
    return table


def show_classes(run: Run) -> None:
    """Prints a table of the classes that each site has."""
    rows = [(site.name, ", ".join(map(printable, site.classes))) for site in sites_of(run).all]
    if not run.config.quiet:
        hosts.note(text_table(("site", "classes"), rows, texts=2))
