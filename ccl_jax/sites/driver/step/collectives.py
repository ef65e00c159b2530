"""The operations over all members of a group that are not sums."""

import dataclasses
import functools
from collections.abc import Callable, Collection
from typing import Any

import numpy as np

from ccl_jax.sites._transport.failures import Refusal
from ccl_jax.sites._transport.formats import Arrays, Format, Json, Spec
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.driver import fingerprints
from ccl_jax.sites.driver.step import tree as trees
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.sites.driver.step.tree import Tree

Leaves = list[np.ndarray]


@dataclasses.dataclass
class Folding:
    """An encoding that folds the values of all members into one.

    Attributes:
      formats: The formats of the partial results, and of the conclusion.
      fold: Combines this site's value with that of a child.
      value: This site's value.
      conclude: Computes the message for all sites from the value of the root.
    """

    formats: tuple[Format, Format]
    fold: Callable[[Any, Any], Any]
    value: Any
    conclude: Callable[[Any], Any] = lambda value: value

    def reduce(self, of_children: list[Any], is_root: bool) -> Any:
        value = functools.reduce(self.fold, of_children, self.value)
        return self.conclude(value) if is_root else value

    def store(self, message: Any) -> None:
        self.value = message

    def over(self, exchange: Exchange, name: str, protection: Protection) -> Any:
        """Walks a tree of the members, and returns the conclusion."""
        tree = trees.shallowest(exchange.members)
        trees.advance_together([trees.walk(exchange, name, tree, self, protection)])
        return self.value


def gather(
    exchange: Exchange,
    name: str,
    value: Any,
    is_valid: Callable[[Any], bool],
    protection: Protection,
) -> dict[int, Any]:
    """Returns one JSON value of each member; `is_valid` checks the structure of those that arrive."""
    numbers = set(map(str, exchange.members))

    def are_valid(values: Any) -> bool:
        is_by_site = type(values) is dict and values.keys() <= numbers
        return is_by_site and all(map(is_valid, values.values()))

    def complete(values: dict[str, Any]) -> dict[str, Any]:
        if values.keys() != numbers:
            raise Refusal(
                f"A site has omitted a part of {name!r}. Use the same version at all sites."
            )
        return values

    formats = (Json(are_valid), Json(lambda values: are_valid(values) and values.keys() == numbers))
    folding = Folding(
        formats, lambda own, other: other | own, {str(exchange.site): value}, complete
    )
    values = folding.over(exchange, name, protection)
    return {site: values[str(site)] for site in exchange.members}


def find_differing(exchange: Exchange, name: str, leaves: Leaves) -> list[int]:
    """Returns the positions of the arrays that are not the same at all members."""

    def keep_equal(own: Leaves, other: Leaves) -> Leaves:
        return [np.where(own[0] == other[0], own[0], np.uint64(0))]

    checksums = np.array([int(fingerprints.digest([x])[:16], 16) for x in leaves], np.uint64)
    format = Arrays((Spec.of(checksums),))
    folding = Folding((format, format), keep_equal, [checksums])
    return np.flatnonzero(folding.over(exchange, name, exchange.of_steps)[0] == 0).tolist()


def pass_down(
    exchange: Exchange,
    name: str,
    tree: Tree,
    format: Arrays,
    own: Leaves | None,
    receivers: Collection[int],
    forwards: bool = False,
) -> Leaves | None:
    """Returns the parent's arrays, if any, and sends them or else `own` to the children in `receivers`.

    The other children get an empty message. With `forwards`, the parent's arrays go to all children.
    """
    site, received = exchange.site, None
    if site in tree.parents:
        received = exchange.receive(tree.parents[site], name, format)
    for child in tree.children[site]:
        is_receiver = child in receivers or (forwards and received is not None)
        message = (received or own) if is_receiver else None
        exchange.send(child, name, format, message, exchange.of_steps)
    return received
