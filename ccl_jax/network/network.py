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
    """A graph on which agents communicate; its arguments are those of `Setup`."""

    def start(self, say: Callable[[Round], Any]) -> Memory:
        """The memory before the first step.

        Args:
          say: `say(round)` does all the talking of one step; it is traced for shapes, and not run.
        """

        def remember() -> Memory:
            talk = Round(self.whole(), 0)
            say(talk)
            return talk.memory()

        return Memory.before(jax.eval_shape(remember))

    @accepts_old_form("empty_memory", memory=Memory)
    def round(self, step: jax.Array | int, memory: Memory = Memory()) -> Round:  # noqa: B008
        """The communication of one step.

        Args:
          step: Steps done so far; a graph over time repeats after its last round.
          memory: What the round of the step before returned from `Round.memory`, or `start`. Without
            it everything that is sent is new to its receivers.
        """
        return Round(self, step, memory)
