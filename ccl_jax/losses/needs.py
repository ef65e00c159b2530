"""What feature losses can need, and how agents come by it.

Everything here acts on stacks: leaves lead with the agents axis. What is received is detached.
"""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp

from ccl_jax import lowering
from ccl_jax._core.batch import Batch
from ccl_jax.losses.base import Own
from ccl_jax.network import Message, Round

PyTree = Any


class NeighborFeatures(NamedTuple):
    """The model-variant cross-features: my neighbours' models on my batch.

    Attributes:
      features: `[degree, batch, F]` float32, z_ij; 0 where there is no neighbour.
      mask: `[degree]` bool, which of them are real.
    """

    features: jax.Array
    mask: jax.Array


class NeighborLogits(NamedTuple):
    """What my neighbours' models say of my batch.

    Attributes:
      logits: `[degree, batch, classes]` float32; 0 where there is no neighbour.
      mask: `[degree]` bool, which of them are real.
    """

    logits: jax.Array
    mask: jax.Array


class ClassSums(NamedTuple):
    """Features summed by class: of my model on my neighbours' data, or of one batch.

    Attributes:
      sums: `[classes, F]` float32.
      counts: `[classes]` float32, of how many samples.
    """

    sums: jax.Array
    counts: jax.Array


class NeighborPrototypes(NamedTuple):
    """My neighbours' class means, of their own features on their own last batch.

    Attributes:
      means: `[degree, classes, F]` float32.
      known: `[degree, classes]` bool, which neighbour had samples of which class.
    """

    means: jax.Array
    known: jax.Array


class Need(NamedTuple):
    """What having it costs.

    Attributes:
      text: What it is, in words.
      foreign: Whether it takes neighbours' models: one forward pass for each, without gradient, which
        all such needs share.
      sends: What goes to each neighbour for it in a step, beside models: S, class sums and counts.
      own: Whether it takes another model of the agent's own: one forward pass, without gradient.
      keeps: What an agent keeps of a step for those after it: S, or with local steps a model P.
    """

    text: str
    foreign: bool
    sends: str
    own: bool = False
    keeps: str = ""


NEEDS = {
    "neighbor_features": Need("the neighbours' features on the local batch", True, ""),
    "neighbor_logits": Need("the neighbours' logits on the local batch", True, ""),
    "class_sums": Need(
        "class sums of the local model's features on the neighbours' batches", True, "S"
    ),
    "neighbor_prototypes": Need(
        "class means of the neighbours' own features", False, "S", keeps="S"
    ),
    "previous_features": Need("features of the local model before mixing", False, "", True, "P"),
    "mixed_features": Need(
        "features of the local model after the last mixing", False, "", True, "P"
    ),
}

NEIGHBOR_SCALE = "neighbor_scale"
"""The key under which `collect` returns the factor of sums over a selection of the neighbours."""


def foreign(needs: Iterable[str]) -> bool:
    """Whether any of the needs takes neighbours' models."""
    return any(NEEDS[need].foreign for need in needs)


def of_neighbors(needs: Iterable[str]) -> bool:
    """Whether any of the needs comes from neighbours, so that it is there after an exchange only."""
    return any(not NEEDS[need].own for need in needs)


def start(
    needs: Iterable[str],
    agents: int,
    num_classes: int,
    features: jax.ShapeDtypeStruct,
    models: PyTree = None,
) -> dict[str, PyTree]:
    """What agents keep from one step to the next, before the first.

    Args:
      needs: Keys of `NEEDS`.
      agents: Number of agents.
      num_classes: C.
      features: One agent's features, `[batch, F]`.
      models: Where agents work alone for some steps between exchanges, the models that all start from,
        leaves `[agents, ...]`; None where they talk in every step.
    """
    kept: dict[str, PyTree] = {}
    if "neighbor_prototypes" in needs:
        zeros = lambda *shape: jnp.zeros((agents, num_classes, *shape), features.dtype)
        kept["prototypes"] = ClassSums(zeros(features.shape[-1]), zeros())
    own = own_models(needs)
    if models is not None and own:
        kept["models"] = {need: jax.tree.map(jnp.copy, models) for need in own}
    return kept


def own_models(needs: Iterable[str]) -> list[str]:
    """Returns the needs that use another version of the agent's own model, in the order of `NEEDS`."""
    return [need for need, about in NEEDS.items() if about.own and need in needs]


def keep(needs: Iterable[str], own: Own, num_classes: int) -> dict[str, ClassSums]:
    """What one agent keeps of a step for its neighbours in the next.

    Args:
      needs: Keys of `NEEDS`.
      own: Its forward pass.
      num_classes: C.
    """
    if "neighbor_prototypes" not in needs:
        return {}
    return {"prototypes": class_sums(own.features, own.labels, own.mask, num_classes)}


def collect(
    needs: Iterable[str],
    comm: Round,
    forward: Callable[[PyTree, jax.Array], tuple[jax.Array, jax.Array]],
    models: Message | None,
    batch: Batch,
    num_classes: int,
    kept: dict[str, PyTree] | None = None,
    received: dict[str, Any] | None = None,
    own: dict[str, PyTree] | None = None,
    *,
    per_sample: bool = True,
    cross_neighbors: int | None = None,
) -> dict[str, Any]:
    """Exchanges what losses need.

    Args:
      needs: Keys of `NEEDS`.
      comm: The communication of the step.
      forward: `forward(model, images [batch, ...]) -> (features [batch, F], logits [batch, C])` for
        one model, in evaluation mode.
      models: The models as neighbours know them, before mixing; None where no need takes them.
      batch: Stacked batches of the step, augmented.
      num_classes: C.
      kept: What agents have kept from the step before, if a need asks for it; see `start`.
      received: What has been received in this step already, if anything.
      own: By need, the other models of the agents' own that needs take, leaves `[agents, ...]`.
      per_sample: Whether `forward` treats each sample independently; see `Round.cross`.
      cross_neighbors: The number of neighbours whose models each agent evaluates; None for all.

    Returns:
      `received`, and for each need its NamedTuple of this module, or its features `[agents, batch, F]`,
      stacked and detached. If only some neighbours are evaluated, it also has `NEIGHBOR_SCALE`.
    """
    chex.assert_rank([batch.labels, batch.mask], 2)
    received = dict(received or {})
    features = lambda model, images: forward(model, images)[0]
    if "neighbor_prototypes" in needs:  # They are sent first, to share a round with the models.
        prototypes = comm.send("prototypes", kept["prototypes"], compress=False, after_mix=False)
    turn = comm.turn(cross_neighbors) if foreign(needs) else None
    mask = comm.mask if turn is None else turn.mask
    if turn is not None:
        received[NEIGHBOR_SCALE] = turn.scale
    if "neighbor_logits" in needs:
        z, logits = comm.cross(forward, models, batch.inputs, per_sample=per_sample, turn=turn)
        received["neighbor_features"] = NeighborFeatures(z, mask)
        received["neighbor_logits"] = NeighborLogits(logits, mask)
    elif foreign(needs) and "neighbor_features" not in received:
        z = comm.cross(features, models, batch.inputs, per_sample=per_sample, turn=turn)
        received["neighbor_features"] = NeighborFeatures(z, mask)
    for need in own_models(needs):
        received[need] = lowering.over_agents(features)(own[need], batch.inputs)
    if "class_sums" in needs:
        # A neighbour applies this agent's model to its data, and returns only the sums of each class.
        per_neighbor = jax.vmap(class_sums, in_axes=(0, None, None, None))
        sums, counts = jax.vmap(per_neighbor, in_axes=(0, 0, 0, None))(
            received["neighbor_features"].features, batch.labels, batch.mask, num_classes
        )
        sums = comm.reply("class sums", sums, turn=turn).sum(axis=1)
        counts = comm.reply("class counts", counts, compress=False, turn=turn)
        # Counts are integers, so rounding removes small noise of the network.
        counts = jnp.round(counts).sum(axis=1)
        received["class_sums"] = ClassSums(sums, counts)
    if "neighbor_prototypes" in needs:
        sums, counts = comm.gather(prototypes)
        counts = jnp.round(counts)
        received["neighbor_prototypes"] = NeighborPrototypes(class_means(sums, counts), counts > 0)
    return jax.lax.stop_gradient(received)


def class_sums(
    features: jax.Array, labels: jax.Array, sample_mask: jax.Array, num_classes: int
) -> ClassSums:
    """Sums of features by class; both sums and counts are 0 for a class that is not in the batch.

    Args:
      features: `[batch, F]` float.
      labels: `[batch]` int.
      sample_mask: `[batch]` bool, False for padding.
      num_classes: C.
    """
    chex.assert_rank([features, labels, sample_mask], [2, 1, 1])
    member = jax.nn.one_hot(labels, num_classes, dtype=features.dtype)
    member = member * sample_mask.astype(features.dtype)[:, None]
    sums = jnp.einsum("bc,bf->cf", member, features, precision=jax.lax.Precision.HIGHEST)
    return ClassSums(sums, member.sum(axis=0))


def class_means(sums: jax.Array, counts: jax.Array) -> jax.Array:
    """Means by class, `[..., classes, F]`, of sums and counts `[..., classes]`; 0 for none."""
    return sums / jnp.maximum(counts, 1.0)[..., None]
