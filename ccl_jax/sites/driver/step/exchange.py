"""The interface by which a site exchanges messages with the other members of its group."""

import abc
from typing import Any

import networkx as nx

from ccl_jax.privacy import Mechanism, share_of_noise
from ccl_jax.sites._transport.formats import Format
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.driver.step.masks import Masks


class Exchange(abc.ABC):
    """Moves messages between neighbouring members. They arrive in the order in which they were sent.

    Attributes:
      graph: The sites, numbered from 0, with an edge wherever two of them ever communicate.
      site: The number of this site.
      members: The connected part of the graph that works together.
      is_secure: Whether every sum must be a secure one.
      is_private: Whether the steps are differentially private.
      masks: The masks of secure sums, once the members have agreed on their keys.
      privacy: The mechanism of this site's private steps.
      colluders: The most colluders that a member's shared noise allows for; None if none shares it.
    """

    is_secure = False
    is_private = False
    masks: Masks | None = None
    privacy: Mechanism | None = None
    colluders: int | None = None

    def __init__(self, graph: nx.Graph, site: int) -> None:
        self.graph, self.site = graph, site
        self.set_members(graph)

    def set_members(self, members: nx.Graph) -> None:
        """Restricts all messages to a connected part of the graph."""
        self.members = members
        self.is_whole = members.size() == self.graph.size()

    @property
    def has_all_sites(self) -> bool:
        """Whether no site is absent. Unless the group `is_whole`, it may still lack a link."""
        return len(self.members) == len(self.graph)

    @property
    def of_steps(self) -> Protection:
        """The protection of a training step's messages, and of all that depends only on them."""
        return Protection.PRIVATE if self.is_private else Protection.NONE

    @property
    def noise_share(self) -> float:
        """The fraction of the noise's variance that this site adds to a sum of the current members."""
        if self.privacy is None or self.privacy.colluders is None:
            return 1.0
        return share_of_noise(len(self.members), self.colluders)

    @abc.abstractmethod
    def send(
        self, neighbor: int, name: str, format: Format, value: Any, protection: Protection
    ) -> None:
        """Sends a value without waiting. Its arrays must not be changed afterwards.

        Args:
          neighbor: The receiver.
          name: The name of the message.
          format: Its format.
          value: Its content.
          protection: Why the value reveals no example. Without it, the site needs consent.
        """

    @abc.abstractmethod
    def receive(self, neighbor: int, name: str, format: Format) -> Any:
        """Waits for a neighbour's next message, which must have this name and format."""
