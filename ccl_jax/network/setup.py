"""How agents communicate: on which graph, how often, through which channels, with which faults."""

import copy
import dataclasses
import functools
import zlib
from typing import Any, NamedTuple, Self

import jax
import numpy as np

from ccl_jax._core import messages, randomness, ranges
from ccl_jax._core.settings import NETWORK, check, in_group
from ccl_jax.graphs.topology import Topology
from ccl_jax.network import _custom_compressor, device_blocks, low_bit
from ccl_jax.network.channels import Channel, Compressed, Exact, Feedback, Lagging, Noisy, OnlySums
from ccl_jax.network.compression import Compression
from ccl_jax.network.faults import Faults, find_contacts
from ccl_jax.network.mixing import choose
from ccl_jax.network.speeds import Speeds

setting = in_group(NETWORK)


@dataclasses.dataclass(frozen=True, eq=False)
class TalkSettings:
    """How agents talk, as users set it."""

    local_steps: int = setting(1, "steps per exchange; with proxskip their mean", ranges.COUNT)
    gossip_steps: int = setting(1, "gossip rounds per step", ranges.COUNT)
    message_noise: float = setting(
        0.0, "standard deviation of Gaussian noise on messages", ranges.NOT_NEGATIVE
    )
    compression_start: str = setting(
        "model",
        "initial reference of compressed differences: model (the initial one) or zero",
        ranges.one_of(("model", "zero")),
    )
    secure_sums: bool = setting(
        False,
        "mask each site's gradient, so that the other sites learn only the total; requires "
        "tree-all-reduce and at least three sites; the commands for sites mask whenever they can",
        keyword_only=True,
    )


class Forwarding(NamedTuple):
    """The messages that bring slow agents the updated model; see `training.delegation`.

    Attributes:
      size: The bytes of a message.
      messages: `[agents]`, the number that each agent sends in a step.
      rounds: The number of messages that follow each other.
    """

    size: int
    messages: np.ndarray
    rounds: int


class Setup(TalkSettings):
    """The settings that a `Round` reads. `Network` documents them, and adds the rounds."""

    @messages.python_names(messages.LIBRARY_SPELLINGS)
    def __init__(
        self,
        topology: Topology,
        *,
        coins: int | None = None,
        compressor: Compression = None,
        devices: int = 1,
        faults: Faults | None = None,
        noise_seed: int = 0,
        average_from: int | None = None,
        mixing: str = "auto",
        sites: bool = False,
        along_tree: bool = False,
        speeds: Speeds | None = None,
        **talk: Any,
    ) -> None:
        super().__init__(**talk)
        check(self)
        self.topology = topology
        self.coins = coins
        self.compressor = compressor
        self.faults = faults or Faults()
        self.noise_seed = noise_seed
        self.average_from = average_from
        if average_from is not None and (compressor is not None or self.faults.any):
            raise ValueError(
                "merge_at computes exact averages, so it cannot be combined with compression or "
                "faults. Remove --merge_at, or the compression and faults."
            )
        # Bytes of one message by what it is, of every step that has been traced.
        self.sizes: dict[str, int] = {}
        self.along_tree = along_tree
        lasting_faults = dataclasses.replace(self.faults, drop=0.0) if along_tree else self.faults
        self.channels = _channels(
            topology, compressor, self.compression_start, lasting_faults, self.message_noise
        )
        self.weighted_sums = choose(mixing, topology.degree, topology.agents)
        self.sites = sites
        self.schedule = device_blocks.make_schedule(topology, devices, sites)
        self.speeds = speeds
        self.forwarding: Forwarding | None = None
        self.rates = None if speeds is None else speeds.for_agents(topology.agents)
        if self.rates is not None:
            self.rates.check_links(topology.sparse.outgoing.pairs.tolist())
        if average_from is not None:
            self.check_all_reduce()

    @property
    def sites(self) -> bool:
        """Whether the agents are at sites. `train_at_site` sets this on a copy of a step's network."""
        return self._sites

    @sites.setter
    def sites(self, sites: bool) -> None:
        # Sites would send dense arrays, and count the bytes that the compressor declares.
        if sites and isinstance(self.compressor, _custom_compressor.CustomCompressor):
            raise ValueError(
                f"The compressor {self.compressor.name} does not work at sites, which can encode only "
                "the built-in compressors. Use --compression=int8, sign or top-k:FRACTION."
            )
        self._sites = sites

    @functools.cached_property
    def contacts(self) -> np.ndarray:
        """The agents whose faults each agent follows; see `find_contacts`."""
        return find_contacts(self.topology)

    def check_all_reduce(self) -> None:
        """Raises ValueError if the table of links omits one that a ring all-reduce uses."""
        agents = self.topology.agents
        if self.rates is not None:
            self.rates.check_links((agent, (agent + 1) % agents) for agent in range(agents))

    def block(self) -> device_blocks.Block:
        """The agents that the calling step computes."""
        return device_blocks.Block(self.schedule)

    def whole(self) -> Self:
        """The same on one device; enough to learn shapes from."""
        other = copy.copy(self)
        other.schedule = device_blocks.make_schedule(self.topology, 1)
        return other

    def balanced(self, seconds_per_step: np.ndarray, forwarding: Forwarding | None) -> Self:
        """Returns a copy with other times per step, which include the time of the `forwarding`."""
        assert self.speeds is not None
        other = copy.copy(self)
        other.speeds = dataclasses.replace(self.speeds, seconds_per_step=seconds_per_step)
        other.rates, other.forwarding = other.speeds.for_agents(self.topology.agents), forwarding
        return other

    @property
    def remembers(self) -> bool:
        """Whether a step depends on what was said, or failed, in those before."""
        return self.compressor is not None or self.faults.any

    def talks(self, step: jax.Array) -> jax.Array:
        """Scalar bool, whether there is an exchange in a step."""
        if self.coins is None or self.local_steps == 1:
            return step % self.local_steps == (self.local_steps - 1 if self.along_tree else 0)
        key = randomness.step_key(jax.random.key(self.coins), randomness.Stream.EXCHANGES, step)
        return jax.random.bernoulli(key, 1 / self.local_steps)

    def noise_key(self, step: jax.Array) -> jax.Array | None:
        """The key of all noise of a step; None without noise."""
        if not self.message_noise:
            return None
        return randomness.step_key(jax.random.key(self.noise_seed), randomness.Stream.NOISE, step)

    def compression_key(self, step: jax.Array) -> jax.Array | None:
        """Returns the key of a user's compressor in a step, or None without such a compressor."""
        if self.compressor is None:
            return None
        if not isinstance(self.compressor, _custom_compressor.CustomCompressor):
            return None
        return jax.random.fold_in(self.named_key("ccl_jax.network.compression"), step)

    def named_key(self, name: str) -> jax.Array:
        """Returns a key for an algorithm's own random numbers, which does not depend on the step."""
        key = jax.random.fold_in(jax.random.key(self.noise_seed), int(randomness.Stream.ALGORITHM))
        return jax.random.fold_in(key, np.uint32(zlib.crc32(name.encode())))

    def sampling_key(self, step: jax.Array) -> jax.Array:
        """Returns the key that samples agents, which is the same in all local steps of an exchange."""
        key = jax.random.key(self.noise_seed)
        return randomness.step_key(key, randomness.Stream.CLIENTS, step // self.local_steps)


def message_keys(key: jax.Array, name: str, hop: jax.Array | int, ids: jax.Array) -> jax.Array:
    """Derives from the key of a step one key for each agent's `hop`-th message with a name."""
    for part in (np.uint32(zlib.crc32(name.encode())), hop):
        key = jax.random.fold_in(key, part)
    return jax.vmap(jax.random.fold_in, in_axes=(None, 0))(key, ids)


class Channels(NamedTuple):
    """Which values go through which channel.

    Attributes:
      untouched: Of what nothing must change: neither compression nor noise.
      exact: Of what must not be compressed.
      usual: Of all other messages.
      exact_replies: Of replies that must not be compressed.
      replies: Of all others.
    """

    untouched: Channel
    exact: Channel
    usual: Channel
    exact_replies: Channel
    replies: Channel


def _channels(
    topology: Topology,
    compressor: Compression,
    start: str,
    faults: Faults,
    message_noise: float,
) -> Channels:
    """What a network's messages go through.

    Raises:
      ValueError: Compression where receivers of one message would know different things, or a start of
        copies that there are not.
    """
    noisy = lambda channel: Noisy(message_noise, channel) if message_noise else channel
    untouched = Lagging(faults.delay) if faults.straggle else Exact()
    exact, replies = noisy(untouched), noisy(Exact())
    if compressor is None:
        if start != "model":
            raise ValueError(
                f"compression_start is {start}, but nothing is compressed. Remove "
                "--compression_start, or set --compression."
            )
        return Channels(untouched, exact, exact, replies, replies)
    why = "Compression requires that all neighbours hold the same copy of a model"
    if faults.drop or faults.offline:
        raise ValueError(
            f"{why}, but dropped messages make the copies differ. Remove --compression, or --drop "
            "and --offline."
        )
    if topology.rounds > 1:
        raise ValueError(
            f"{why}, but on {topology.name} the neighbours change. Remove --compression, or use a "
            "static graph."
        )
    if isinstance(compressor, low_bit.Codec):
        return Channels(untouched, exact, OnlySums(), replies, OnlySums())
    smaller = Compressed(compressor, exact, start == "zero")
    return Channels(untouched, exact, smaller, replies, Feedback(compressor, replies))
