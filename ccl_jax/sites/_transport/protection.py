"""The gate for outgoing messages: without consent, only those with a declared protection pass.

Control frames need no declaration. Their fixed fields hold settings, progress and the roster.
"""

import enum

from ccl_jax.sites._transport.failures import Refusal


class Protection(enum.Enum):
    """The reason why a message does not reveal the examples of its sender.

    Attributes:
      NONE: There is none, or the sender has declared none.
      PUBLIC: It depends only on settings, on the sizes of the sites, and on totals that all sites know.
      MASKED: It is part of a secure sum, or was computed from the totals of such sums.
      PRIVATE: It was computed from results of a differentially private mechanism.
    """

    NONE = enum.auto()
    PUBLIC = enum.auto()
    MASKED = enum.auto()
    PRIVATE = enum.auto()


def check(protection: Protection, receiver: str, is_trusted: bool) -> None:
    """Raises Refusal if a message must not leave this site."""
    if protection is Protection.NONE and not is_trusted:
        raise Refusal(
            f"A message to {receiver} is neither masked nor private, so {receiver} might reconstruct "
            "examples from it. It was not sent. To send such messages, pass --trust_peers."
        )
