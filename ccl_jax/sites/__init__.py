"""Sites: hospitals, plants or farms that train together, each on images that nobody else reads.

Each site is a process with one agent or more; a simulation has all sites in one process. Both go
through this file: what sites have to know of each other is one value, `Sites`, and the training step
sees batches of its agents alone.
"""

import dataclasses
import hashlib
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding, PartitionSpec

from ccl_jax import randomness
from ccl_jax.data import feeds, partition
from ccl_jax.data._class_weights import BALANCED
from ccl_jax.data.dataset import Dataset, DatasetInfo, Origins, StreamedDataset
from ccl_jax.devices import hosts
from ccl_jax.devices.parallel import Plan
from ccl_jax.models.finetuning import Model
from ccl_jax.network import Network
from ccl_jax.runs import provenance, run_data
from ccl_jax.runs._location import DataLocation
from ccl_jax.runs.config import Config
from ccl_jax.runs.directory import RunDirectory
from ccl_jax.runs.preparation import Run
from ccl_jax.runs.summary import text_table
from ccl_jax.sites import _site_classes, _site_images
from ccl_jax.training import evaluation, metrics
from ccl_jax.version import __version__

PyTree = Any


class Site(NamedTuple):
    """What all sites know of one: names, and numbers of training images, test images and agents."""

    name: str
    classes: tuple[str, ...]
    images: int
    tests: int
    agents: int


@dataclasses.dataclass(frozen=True)
class Sites(DataLocation):
    """What a process knows of all sites. The trainer knows it only as a `DataLocation`.

    Attributes:
      all: Each of them.
      here: The numbers of those whose images this process has.
      class_totals: `[classes]` training images of all sites. None unless balanced class weights need
        them, because sites otherwise keep these numbers to themselves.
    """

    all: tuple[Site, ...]
    here: tuple[int, ...]
    class_totals: np.ndarray | None = dataclasses.field(default=None, compare=False)

    shares_models: ClassVar[bool] = False

    @property
    def class_names(self) -> tuple[str, ...]:
        """The classes of all sites, in one order: numbers by value, then texts."""
        order = lambda name: (not name.isdecimal(), int(name) if name.isdecimal() else 0, name)
        return tuple(sorted({name for site in self.all for name in site.classes}, key=order))

    @property
    def of_agents(self) -> np.ndarray:
        """`[agents]` the site of each agent."""
        return np.repeat(np.arange(len(self.all)), [site.agents for site in self.all])

    def checkpoint_policy(self, config: Config, plan: Plan) -> tuple[int, np.ndarray | None]:
        """A real site saves its own agents. It keeps two checkpoints, as it may be one ahead."""
        if not hosts.are_sites():
            return super().checkpoint_policy(config, plan)
        return max(2, config.keep), plan.agents_here(config.agents)

    def make_evaluator(
        self, config: Config, model: Model, dataset: Dataset | StreamedDataset, plan: Plan
    ) -> "Evaluator":
        """Each model is evaluated at its own site."""
        assert isinstance(dataset, Dataset)
        return Evaluator(model, dataset, self, plan)

    def fetch_models(self, plan: Plan, models: tuple[PyTree, PyTree]) -> dict[str, PyTree]:
        """Sites keep their models, so the result is empty."""
        return {}

    def describe_exchange(self, config: Config, network: Network, start_bytes: int) -> str:
        """Lists everything that a site sends."""
        return _describe_exchange(config, network, start_bytes)


def read(config: Config, found_at: Sequence[Path]) -> list[Dataset]:
    """Reads the images of sites, each by itself, from their folders or files."""
    return [_site_images.read_site(config, place) for place in found_at]


places = _site_images.places


def agents_in(directory: Path) -> list[int] | None:
    """The agents whose models a run directory has, if the run is of sites; else None."""
    return RunDirectory(directory).own_agents()


def load(config: Config, class_names: tuple[str, ...]) -> Dataset:
    """The images of which a run directory of sites tells, with the classes of all sites."""
    if config.coordinator:
        own = read(config, [Path(config.data_dir or "")])
    elif config.agents == 1:  # The report on images without sites.
        own = list(_site_images.read_folder(config).values())
    else:
        own = list(_site_images.read_several(config).values())
    if other := sorted({name for each in own for name in each.class_names} - {*class_names}):
        raise ValueError(
            f"{config.data_dir} has the class {other[0]!r}, which the run was not trained on. Pass "
            "the run's original dataset as --data_dir."
        )
    return _join(own, class_names)


def agree(config: Config, own: Sequence[Dataset], names: Sequence[str]) -> Sites:
    """Tells all sites of each other, and makes sure that they are about to train the same.

    The sites of this process have these images and names, and each of them so many agents as `config`.
    """
    told = []
    for name, dataset in zip(names, own, strict=True):
        images, tests = len(dataset.train_labels), len(dataset.test_labels)
        site = Site(name, dataset.class_names, images, tests, config.agents)
        told.append([site, must_agree(config, dataset)])
    every = [each for process in hosts.exchange(told) for each in process]
    sites = tuple(Site(name, tuple(classes), *rest) for (name, classes, *rest), _ in every)
    hosts.check_equal({site.name: common for site, (_, common) in zip(sites, every, strict=True)})
    _site_classes.check_spellings({site.name: site.classes for site in sites})
    known = Sites(sites, (jax.process_index(),) if hosts.are_sites() else tuple(range(len(own))))
    if len(known.class_names) < 2:
        raise ValueError(
            f"All images belong to the class {known.class_names[0]!r}. A classifier needs at least two "
            "classes: put the images of each class into a folder of their own."
        )
    if config.class_weights != BALANCED:
        return known
    labels = _join(own, known.class_names).train_labels
    counts = np.bincount(labels, minlength=len(known.class_names)).tolist()
    return dataclasses.replace(known, class_totals=np.sum(hosts.exchange(counts), axis=0))


def make_plan(sites: Sites) -> Plan | None:
    """Where agents are: on devices of their own site. None in a simulation, where they are anywhere."""
    if not hosts.are_sites():
        return None
    numbers = [site.agents for site in sites.all]
    devices = [[d for d in jax.devices() if d.process_index == k] for k in range(len(numbers))]
    # Every device has as many agents as any other.
    common = math.gcd(*numbers)
    for size in (size for size in range(1, common + 1) if common % size == 0):
        among = [own[: n // size] for n, own in zip(numbers, devices, strict=True)]
        if size * sum(map(len, among)) == sum(numbers):
            return Plan(sum(numbers) // size, among=[device for own in among for device in own])
    raise ValueError(
        f"The sites have {numbers} agents on {list(map(len, devices))} devices, which cannot be "
        "divided evenly. Pass the same --agents at every site."
    )


def must_agree(config: Config, dataset: Dataset) -> dict[str, Any]:
    """What must be equal at all sites, by what messages call it."""
    height, width, channels = dataset.image_shape
    package = Path(__file__).parents[1]
    code = b"".join(file.read_bytes() for file in sorted(package.rglob("*.py")))
    shared = provenance.shared_settings(config)
    return {name: value for name, value in shared.items() if name != "agents"} | {
        "image size": f"{height} x {width} with {channels} channels",
        "normalisation": [list(dataset.mean), list(dataset.std), dataset.scale],
        "code": f"ccl_jax {__version__} ({hashlib.sha256(code).hexdigest()[:8]})",
        "JAX": jax.__version__,
        **provenance.shared_model(config, dataset.num_classes),
        **provenance.extension_checksums(config),
    }


def share(config: Config, own: Sequence[Dataset], sites: Sites) -> run_data.Data:
    """The data of a run as this process knows them; the images of a site are shared by its agents.

    Agents elsewhere hold as many images, of which nothing is known: positions behind those of `own`. The
    agents of `config` are those of all sites.
    """
    order = sorted(range(len(sites.all)), key=lambda number: number not in sites.here)
    ends = np.cumsum([sites.all[number].images for number in order])
    starts = dict(zip(order, [0, *ends[:-1]], strict=True))
    held = []
    for number, site in enumerate(sites.all):
        parts = divide_site(site.images, site.agents, config.seed, number)
        held += [part + starts[number] for part in parts]
    every = partition.Partition("sites", tuple(held))
    batch_size, notes = run_data.choose_batch_size(config.batch_size, every)
    dataset = _join(own, sites.class_names)
    agents = np.flatnonzero(np.isin(sites.of_agents, sites.here))
    known = partition.Partition("sites", tuple(held[agent] for agent in agents))
    domains = np.repeat(sites.here, [len(each.train_labels) for each in own])
    report = run_data.describe(known, dataset, domains, np.zeros(len(domains), bool))
    report |= {"agents": agents, "domains": [site.name for site in sites.all]}
    notes = [
        *(note for each in own for note in each.notes),
        *_site_classes.notes({site.name: site.classes for site in sites.all}),
        *notes,
    ]
    return run_data.Data(dataset, every, (), (), report, tuple(notes), batch_size, sites)


def divide_site(images: int, agents: int, seed: int, site: int) -> tuple[np.ndarray, ...]:
    """Returns the positions of the training images of each agent of the site with this number."""
    return partition.iid(np.zeros(images, np.int32), agents, randomness.seed_of(seed, site)).indices


def _join(own: Sequence[Dataset], names: tuple[str, ...]) -> Dataset:
    """One dataset of those of some sites, one after another, with the classes of all."""
    parts = []
    for each in own:
        number = np.array([names.index(name) for name in each.class_names], np.int32)
        labels = number[each.train_labels], number[each.test_labels]
        parts.append((each.train_images, labels[0], each.test_images, labels[1]))
    train_images, train_labels, test_images, test_labels = map(
        np.concatenate, zip(*parts, strict=True)
    )
    return dataclasses.replace(
        own[0],
        train_images=train_images,
        train_labels=train_labels,
        test_images=test_images,
        test_labels=test_labels,
        num_classes=len(names),
        class_names=names,
        users=None,
        train_origins=_join_origins([each.train_origins for each in own]),
        test_origins=_join_origins([each.test_origins for each in own]),
    )


def _join_origins(origins: Sequence[Origins | None]) -> Origins | None:
    """The origins of several sites. At a site without groups, each file is a group of its own."""
    known = [each for each in origins if each is not None]
    if len(known) < len(origins):
        return None
    files = np.concatenate([each.files for each in known])
    drawn = all(each.drawn for each in known)
    if all(each.groups is None for each in known):
        return Origins(files, None, drawn)
    groups = [each.files if each.groups is None else each.groups for each in known]
    return Origins(files, np.concatenate(groups), drawn)


def epochs_between_evaluations(data: run_data.Data) -> int:
    """As often as evaluations take under a tenth of the time, wherever that is longest."""
    assert isinstance(data.sites, Sites)
    most = max((site.agents + 1) * site.tests / site.agents for site in data.sites.all)
    steps = feeds.steps_per_epoch(data.partition, data.batch_size)
    return evaluation.interval(3 * steps * data.batch_size, most)


class Evaluator:
    """Evaluates models where their test images are; what travels are counts, and the mean of all models.

    Used as `evaluation.Evaluator`. The dataset has the test images of the sites here, one after another.
    """

    def __init__(self, model: Model, dataset: Dataset, sites: Sites, plan: Plan) -> None:
        evaluation.forget_own(model)
        self._model, self._dataset, self._sites = model, dataset, sites
        everywhere = NamedSharding(plan.mesh, PartitionSpec())
        self._mean = jax.jit(evaluation.consensus, out_shardings=everywhere)
        ends = np.cumsum([sites.all[site].tests for site in sites.here])
        self._tests = dict(zip(sites.here, np.split(np.arange(ends[-1]), ends[:-1]), strict=True))

    def __call__(self, params: PyTree, model_state: PyTree) -> evaluation.Evaluation:
        """How good each agent's model is at its own site, and the mean of all models on average.

        Among the metrics are the accuracies at each site.
        """
        models = {"params": params, **model_state}
        mean = jax.tree.map(np.asarray, self._mean(models))
        own, of_agents = hosts.own_part(models), self._sites.of_agents
        # Of each agent's model, and then of the mean one at each site: what `_show` gives, and the
        # squared distance to the mean.
        count = len(of_agents)
        found = np.zeros((count + len(self._sites.all), 4 + len(metrics.REGISTRY)))
        for k, agent in enumerate(np.flatnonzero(np.isin(of_agents, self._sites.here))):
            variables = jax.tree.map(lambda x, k=k: np.asarray(x[k]), own)
            square = lambda x, y: np.square(x - y).sum()
            apart = jax.tree.map(square, variables["params"], mean["params"])
            found[agent] = *self._show(variables, of_agents[agent]), sum(jax.tree.leaves(apart))
        for site in self._sites.here:
            found[count + site, :-1] = self._show(mean, site)
        agents, sites = np.split(hosts.gather(found).sum(axis=0), [count])
        accuracy, loss = map(float, sites.mean(axis=0)[:2])
        distance = float(np.sqrt(agents[:, -1].mean()))
        own_metrics = metrics.summary(agents[:, 3:-1], sites[:, 3:-1])
        own_metrics["local_balanced_accuracy_mean"] = float(agents[:, 2].mean())
        local = np.bincount(of_agents, agents[:, 0]) / np.bincount(of_agents)
        balanced = np.bincount(of_agents, agents[:, 2]) / np.bincount(of_agents)
        accuracies = {"local": local, "local_balanced": balanced, "consensus": sites[:, 0]}
        for name, by_site in accuracies.items():
            own_metrics |= {f"{name}_accuracy_site_{k}": float(x) for k, x in enumerate(by_site)}
        return evaluation.Evaluation(
            agents[:, 0], agents[:, 1], accuracy, loss, distance, metrics=own_metrics
        )

    def _show(self, variables: PyTree, site: int) -> tuple[float, ...]:
        """Accuracy, loss, balanced accuracy and registered metrics on the test images of a site."""
        info, chosen = DatasetInfo.of(self._dataset), self._tests[site]
        images = jnp.asarray(self._dataset.test_images[chosen])
        labels = self._dataset.test_labels[chosen]
        found = evaluation.features_and_logits(self._model, info, variables, images)[1]
        losses = optax.losses.softmax_cross_entropy_with_integer_labels(found, labels)
        logits = np.asarray(found)
        correct = logits.argmax(axis=-1) == labels
        balanced = float(np.mean([correct[labels == label].mean() for label in np.unique(labels)]))
        loss = float(np.asarray(losses, np.float64).sum())
        return float(correct.mean()), loss / len(labels), balanced, *metrics.measure(logits, labels)


def exchanged(run: Run) -> str:
    """What sites send each other, in one line, once the step of a run is compiled."""
    return _describe_exchange(run.config, run.network, run.start_bytes)


def _describe_exchange(config: Config, network: Network, start_bytes: int) -> str:
    sizes = [f"{name} ({size:,} bytes)" for name, size in network.sizes.items()]
    seen = ", ".join(["losses", "counts of correct predictions", *metrics.REGISTRY])
    said = (
        f"In each step, every neighbour receives: {', '.join(sizes) or 'nothing'}. All sites "
        f"receive {seen}, and the mean of all models for evaluation."
    )
    if config.class_weights == BALANCED:
        said += " They received the number of images per class, for the class weights."
    if start_bytes:
        said += (
            " They received sums of features and the number of images per class, to initialize "
            "the classifier."
        )
    return said


def results(summary: Mapping[str, Any], sites: Sites) -> str:
    """A table of accuracies at each site, for a terminal."""

    def percentages(ending: str, consensus: str) -> list[str]:
        names = (f"local_accuracy_{ending}", f"local_balanced_accuracy_{ending}", consensus)
        # Runs of earlier releases have no balanced accuracy.
        return [f"{100 * summary[name]:.2f}%" if name in summary else "" for name in names]

    rows = [
        (site.name, f"{site.tests:,}", *percentages(f"site_{k}", f"consensus_accuracy_site_{k}"))
        for k, site in enumerate(sites.all)
    ]
    rows += [("mean", "", *percentages("mean", "consensus_accuracy"))]
    header = (
        "accuracy on the site's own test images",
        "images",
        "own model",
        "own model, balanced",
    )
    return text_table((*header, "consensus model"), rows)


def classes(sites: Sites) -> str:
    """A table of the classes that each site has, for a terminal."""
    rows = [(site.name, ", ".join(site.classes)) for site in sites.all]
    return text_table(("site", "classes"), rows, texts=2)
