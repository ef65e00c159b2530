"""The network: the only place where values cross between agents.

In every step it provides a `Round`, and algorithms and losses do all their communication through that.
"""

from collections.abc import Callable
from typing import Any

import jax

from ccl_jax._deprecation import accepts_old_form
from ccl_jax.network.memory import Memory
from ccl_jax.network.round import Round
from ccl_jax.network.setup import Setup


class Network(Setup):
    """A graph together with the compression, faults and noise of its messages.

    `make_train_step` and the trainer build the network themselves. Build one to run an algorithm with
    `algorithms.advance`, or to test it.

    Args:
      topology: The graph and its mixing weights.
      compressor: The result of `ccl_jax.network.compression.make`, or None. Neighbours keep a copy of
        each message and receive the compressed difference, as in CHOCO-SGD (arXiv:1902.00340).
      faults: The `Faults`, or None.
      local_steps: The number of steps per exchange.
      gossip_steps: The number of gossip rounds per exchange.
      message_noise: The standard deviation of Gaussian noise on messages.
      noise_seed: The seed of that noise, and of the random keys of a `Round`.
      compression_start: The initial copy of a compressed message: "model" or "zero".
      coins: A seed for exchanges at random steps, with probability `1 / local_steps`. None exchanges
        in every `local_steps`-th step.
      average_from: The step from which `Round.mix` is the exact mean over all agents, or None.
      mixing: "dense" (an einsum), "sparse" (neighbour by neighbour) or "auto".
      devices: The number of devices. With more than one, call `round` inside `shard_step`.
      sites: Whether data must stay on their device, and messages may reach only neighbours.
      along_tree: Whether all messages use `Round.tree_sum`, which sends a dropped message again.
        Compression can then be combined with dropped messages.
      compresses_pieces: Whether `Round.send` and `Round.reply` compress the layers of a stacked
        parameter separately.
      speeds: The `Speeds` of the agents and links, or None if the time is not modelled.

    Raises:
      ValueError: If a value is out of range, or if compression is combined with dropped messages or a
        time-varying graph.

    Example:
      >>> ring = ccl_jax.graphs.make("ring", 4)
      >>> network = ccl_jax.network.Network(ring, faults=ccl_jax.Faults(drop=0.5))
      >>> @jax.jit
      ... def step(x, memory, t):
      ...     comm = network.round(t, memory)
      ...     return comm.mix(comm.send("x", x)), comm.memory()
      >>> x = jnp.array([0.0, 3.0, 6.0, 9.0])
      >>> memory = network.start(lambda comm: comm.send("x", x))
      >>> for t in range(100):
      ...     x, memory = step(x, memory, t)
      >>> print(x.round(2))
      [4.5 4.5 4.5 4.5]
    """

    def start(self, say: Callable[[Round], Any]) -> Memory:
        """Returns the network's memory before the first step.

        Args:
          say: `say(round)` sends all messages of one step. It is traced for shapes and is not run.
        """

        def remember() -> Memory:
            talk = Round(self.whole(), 0)
            say(talk)
            return talk.memory()

        return Memory.before(jax.eval_shape(remember))

    @accepts_old_form("empty_memory", memory=Memory)
    def round(self, step: jax.Array | int, memory: Memory = Memory()) -> Round:  # noqa: B008
        """Returns the `Round` of one step.

        Args:
          step: The number of steps done. A time-varying graph repeats after its last round.
          memory: The result of the previous round's `Round.memory`, or of `start`. With compression or
            faults it must be passed; otherwise their state starts anew in every step.
        """
        return Round(self, step, memory)
