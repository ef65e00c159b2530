"""Messages that carry the flags which may help. `_trials` decides which of these are shown."""

from collections.abc import Mapping
from typing import NamedTuple


class Offer(NamedTuple):
    """Flags that change how a folder is read.

    Attributes:
      purpose: Completes the sentence "To ..., pass FLAGS."
      flags: The values of the flags, by name.
    """

    purpose: str
    flags: Mapping[str, str]


class Message(str):
    """A note, or the text of an error. The offers are untried, so they are not part of the text."""

    offers: tuple[Offer, ...]

    def __new__(cls, text: str, *offers: Offer) -> "Message":
        message = super().__new__(cls, text)
        message.offers = offers
        return message


def offer(purpose: str, **flags: object) -> Offer:
    """Returns an offer, for example `offer("ignore the patients", group_column="none")`."""
    return Offer(purpose, {name: str(value) for name, value in flags.items()})


def offers_of(source: str | ValueError) -> tuple[Offer, ...]:
    """Returns the offers of a note or an error."""
    message = source.args[0] if isinstance(source, ValueError) and source.args else source
    return message.offers if isinstance(message, Message) else ()


def add_offers(error: ValueError, *offers: Offer) -> None:
    """Appends offers to those of an error."""
    error.args = (Message(str(error), *offers_of(error), *offers),)


def located(root: object, note: str) -> str:
    """Prefixes a note with its folder, unless it starts with a path in that folder."""
    return note if note.startswith(f"{root}/") else Message(f"{root}: {note}", *offers_of(note))
