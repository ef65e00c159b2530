"""The gate for outgoing messages: without consent, only public and private ones pass.

The `board` needs no declaration. Its rows hold settings, progress and the roster.
"""

import enum

from ccl_jax.sites._transport.failures import Refusal


class Protection(enum.Enum):
    """The reason why a message does not reveal the examples of its sender.

    Attributes:
      NONE: There is none, or the sender has declared none. Masks alone are no such reason.
      PUBLIC: It depends only on the sites' names, sizes, settings and times.
      PRIVATE: It was computed from results of a differentially private mechanism.
    """

    NONE = enum.auto()
    PUBLIC = enum.auto()
    PRIVATE = enum.auto()


def check(protection: Protection, receiver: str, is_trusted: bool) -> None:
    """Raises Refusal if a message must not leave this site."""
    if protection is Protection.NONE and not is_trusted:
        raise Refusal(
            f"Differential privacy does not cover a message to {receiver}, so {receiver} might recover "
            "examples from it. It was not sent. To send such messages, pass --trust_peers."
        )
