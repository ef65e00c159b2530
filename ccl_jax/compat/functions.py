"""Functions and values of earlier releases that today's package does without, in terms of today's."""

import contextlib
import hashlib
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ccl_jax import losses, lowering
from ccl_jax.algorithms import Method, capabilities
from ccl_jax.compat import forecast
from ccl_jax.compat.old_forms import Round
from ccl_jax.data import datasets
from ccl_jax.data.datasets import Request
from ccl_jax.data.sets.declaration import Published
from ccl_jax.data.sets.formats import idx
from ccl_jax.data.sets.formats.arrays import Arrays
from ccl_jax.data.sets.published import CIFAR10, CIFAR100, FMNIST, MNIST
from ccl_jax.graphs.topology import Topology
from ccl_jax.losses import Batch
from ccl_jax.network import Faults, Memory, Network, mixing
from ccl_jax.network.messages import Message
from ccl_jax.runs import sweep, trackers, trainer
from ccl_jax.runs.config import Config
from ccl_jax.runs.directory import RunDirectory
from ccl_jax.runs.preparation import Run, prepare, provenance
from ccl_jax.runs.reporting import console
from ccl_jax.training import TrainState
from ccl_jax.training.divergence import Diverged
from ccl_jax.training.progress import Row

PyTree = Any


# A rise of the learning rate by more than this was told where a run got more epochs.
LARGE_RISE = 5


def seeds_of(config: Config) -> range:
    """The seeds that the settings ask for."""
    return range(config.seed, config.seed + config.seeds)


def prepare_seeds(
    config: Config, seeds: Sequence[int], workdir: Path, dataset: Any = None
) -> list[Run]:
    """Prepares a run for each seed, below a work directory."""
    runs = sweep.by_seed(config, seeds)
    return prepare_all(config.replace(workdir=str(workdir)), runs, dataset)[1]


def prepare_all(
    config: Config, members: Mapping[str, Config], dataset: Any = None
) -> tuple[RunDirectory, list[Run]]:
    """Prepares several runs in one work directory."""
    workdir, runs = sweep.members(config, members)
    return workdir, [prepare(run, dataset) for run in runs]


def execute_seeds(runs: Sequence[Run]) -> list[trainer.Result]:
    """Trains runs that are prepared, one after another."""
    results: list[trainer.Result] = []
    for run in runs:
        try:
            results.append(trainer.execute(run))
        except Diverged as error:
            results.append(error)
    return results


def claim(workdir: RunDirectory, runs: Sequence[Run]) -> list[Run]:
    """The runs in a directory that is made for them, which nobody has asked for by name."""
    planned = workdir.path
    workdir.claim()
    return [run.at(workdir.path / run.directory.path.relative_to(planned)) for run in runs]


def opening(run: Run, state: TrainState, parameters: int) -> str:
    """What a run trains, on what, and what an agent will send: one line."""
    sent = forecast.bytes_sent(run, state, run.steps) / 1e6
    return f"{console.opening(run, parameters)}; an agent will send {sent:,.2f} MB"


def made_of(run: Run) -> dict[str, dict[str, str]]:
    """Checksums of what a run trains on."""
    return run.checksums


def agree(run: Run) -> None:
    """Makes sure that all processes are about to train the same run."""
    provenance.agree(run.config, run.checksums)


def board_of(run: Run) -> contextlib.AbstractContextManager[Callable[[Row], None]]:
    """Where the rows of a run go for TensorBoard, if its settings ask for that."""
    if run.config.tensorboard:
        return scalars(run.directory.path / "tensorboard", 0)
    return contextlib.nullcontext(lambda row: None)


def check_tensorboard() -> None:
    """Raises ValueError where tensorboardX is not installed."""
    trackers.check_installed(["tensorboard"])


@contextlib.contextmanager
def scalars(
    path: str | os.PathLike, after: int | None = None
) -> Iterator[Callable[[Mapping[str, Any]], None]]:
    """Opens a TensorBoard log. One that cannot be written is a warning: a run has its metrics twice.

    Args:
      path: Its directory; one that is there already is added to.
      after: The step of the last row to keep; TensorBoard hides what the log has of later steps.

    Yields:
      `write(row)`: writes all numbers of a row of metrics at the row's `step`.
    """
    log: trackers.EventFile | None = None

    def attempt(call: Callable[[], Any]) -> Any:
        nonlocal log
        try:
            return call()
        except OSError as error:
            broken, log = log, None
            with contextlib.suppress(OSError):
                if broken is not None:
                    broken.close()
            print(
                f"warning: TensorBoard logging has stopped because {path} cannot be written "
                f"({error.strerror}). All metrics are still saved in metrics.jsonl.",
                file=sys.stderr,
            )

    log = attempt(lambda: trackers.EventFile(Path(path), after))
    try:
        yield lambda row: attempt(lambda: log and log.write(row))
    finally:
        attempt(lambda: log and log.close())


def check_unchanged(run: Run) -> None:
    """Makes sure that a run can go on."""
    provenance.check_unchanged(run.directory, run.checksums, run.class_counts)


# Up to where agents' convolutions on a CPU were patches, and were unrolled.
SMALL = 2**17
MOST_UNROLLED = 64


def of_convolution(
    agents: int, groups: int, numbers: int, inputs: int, outputs: int, side_by_side: bool = True
) -> str:
    """How a convolution of several agents on one device is computed."""
    return lowering.way_of_convolution(inputs, outputs, side_by_side and groups == 1)


def with_network_memory(step: Callable[..., Any], state: TrainState, *batch: Any) -> TrainState:
    """A first state with the memory that the network will keep."""
    state = state._replace(memory=Memory.before(Memory()))
    memory = jax.eval_shape(lambda *args: step(*args)[0].memory, state, *batch)
    return state._replace(memory=Memory.before(memory))


def clip_per_agent(grads: PyTree, norms: jax.Array, largest: float) -> PyTree:
    """Scales down each agent's gradient whose l2 norm (`norms [agents]`) is above `largest`."""
    scale = jnp.minimum(1.0, largest / jnp.maximum(norms, 1e-12))
    return jax.tree.map(lambda g: g * scale.astype(g.dtype).reshape(-1, *[1] * (g.ndim - 1)), grads)


def subtract(x: PyTree, y: PyTree) -> PyTree:
    """x - y, leaf by leaf."""
    return jax.tree.map(jnp.subtract, x, y)


def dense(tables: Any, collected: PyTree) -> PyTree:
    """`[Wx]_i = sum_j W[i, j] x_j`, an einsum with the mixing matrix."""
    return mixing.dense(tables, collected, collected)


def sparse_is_cheaper(degree: int, agents: int) -> bool:
    """Whether neighbour sums cost less than the einsum with the mixing matrix."""
    return mixing.choose("auto", degree, agents) is mixing.sparse


def check_settings(network: Network, method: Method) -> None:
    """Makes sure that a method stays what it is with the settings of the network."""
    capabilities.check_network(method, network)


def check_faults(
    faults: Faults, method: Method, topology: Topology, **hyperparameters: Any
) -> None:
    """Makes sure that a method stays what it is under faults."""
    capabilities.check_network(method, Network(topology, faults=faults), **hyperparameters)


class CrossFeatures(NamedTuple):
    """What agents' own features are compared with; leaves lead with the agents axis.

    Attributes:
      neighbors: `[degree, batch, F]` float32, the neighbours' models on the own batch.
      mask: `[degree]` bool, which of them are real.
      sums: `[classes, F]` float32, class sums of the own model on the neighbours' data, or None.
      counts: `[classes]` float32, of how many samples, or None.
    """

    neighbors: jax.Array
    mask: jax.Array
    sums: jax.Array | None
    counts: jax.Array | None


def exchange(
    network: Round,
    features_fn: Callable[[PyTree, jax.Array], jax.Array],
    models: PyTree,
    batch: Batch,
    *,
    num_classes: int,
    data_variant: bool = True,
    message: PyTree | None = None,
) -> CrossFeatures:
    """The cross-features of all agents; today `ccl_jax.losses.collect`."""
    network = Round.of(network)
    if message is not None:
        sent = network.message(message)
        models = Message(models, network._known(models), None, None, sent.sources)
    needs = ["neighbor_features", *(["class_sums"] if data_variant else [])]
    forward: Any = lambda model, images: (features_fn(model, images), None)
    received = losses.collect(needs, network, forward, network.message(models), batch, num_classes)
    sums, counts = received.get("class_sums", (None, None))
    seen = received["neighbor_features"]
    return CrossFeatures(seen.features, seen.mask, sums, counts)


FMNIST_SYSTEM_DIR = datasets.SYSTEM_DIR / "fashion-mnist"

load_cifar10, load_cifar100, load_fmnist, load_mnist = (
    published.load for published in (CIFAR10, CIFAR100, FMNIST, MNIST)
)


def find(form: Published, data_dir: Path, *, packed_first: bool = False) -> Path | None:
    """Where the files of CIFAR-10 or CIFAR-100 are; today `ccl_jax.data.datasets.load` finds them."""
    place = Path(data_dir)
    return next(iter(form.find(place, packed_first)), None) if place.is_dir() else place


def check_md5(path: Path, *expected: str) -> None:
    """Raises ValueError unless the file's MD5 checksum is one of the expected ones."""
    found = hashlib.md5(path.read_bytes()).hexdigest()
    if found not in expected:
        raise ValueError(
            f"{path} has MD5 {found}, but the published checksum is {' or '.join(expected)}. The "
            "file is corrupt or another version; download it again."
        )


def read_images_and_labels(
    images_path: str | os.PathLike,
    labels_path: str | os.PathLike,
    image_shape: tuple[int, int],
    num_classes: int,
) -> tuple[Any, Any]:
    """An IDX file of grey images and the one of their labels; today `idx.read`."""
    return idx.read([images_path, labels_path], (*image_shape, 1), num_classes)


def read(form: Published, source: Path, *, verify_checksum: bool = False) -> Arrays:
    """The arrays of CIFAR-10 or CIFAR-100; today `ccl_jax.data.datasets.load`."""
    request = Request(form.name, Path(source), verify_checksums=verify_checksum)
    found = form.load(request)
    labels = (found.train_labels, found.test_labels)
    return Arrays(found.train_images, labels[0], found.test_images, labels[1], found.class_names)
