"""Keeps the ledger's entry of a run, a sum or a check up to date.

The entry is written before the site connects, and again before the first message that depends on the
records. A start that fails between the two therefore costs no privacy.
"""

import contextlib
import dataclasses
import math
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from ccl_jax.sites._transport.failures import Refusal
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites.driver import consent, ledger
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.sites.driver.ledger import Balance, Entries, Entry

# After a kill, the counts of at most so many seconds are missing.
_UPDATE_SECONDS = 10.0


class Recording:
    """One process's part in an entry. A resumed run continues the entry of its earlier processes.

    Args:
      connection: The options of the site, with its ledger.
      directory: Its run directory.
      label: The label of a sum.
      id: The identifier that the sites have agreed on, if they have.
      note: Shows a line to the user.

    Attributes:
      summary: The entries for a run's summary.json.
    """

    def __init__(
        self,
        connection: Connection,
        directory: Path,
        label: str = "",
        id: str = "",
        note: Callable[[str], None] = lambda text: None,
    ) -> None:
        self._connection, self._note = connection, note
        self._new = Entry(
            site=connection.names[connection.site],
            subject="",
            id=id or secrets.token_hex(8),
            directory=str(directory.absolute()),
            recipients=connection.others,
            date=ledger.now(),
            label=label,
            has_begun=bool(id),
        )
        self._lock = threading.Lock()
        self._links: list[Link] = []
        self._begun: Disclosure | None = None
        self.summary: dict[str, Any] = {}
        self._private_steps = self._recorded_bytes = self._recorded_steps = 0

    def refusal(self, planned: Disclosure, id: str | None = None) -> Refusal | None:
        """Returns the reason why this site must not send these messages; None if it may.

        A site that has lost its run directory passes the `id` once it knows it, to count the run once.
        """
        if planned.exact and not self._connection.trusts_peers:
            return consent.refusal(planned, self._new.has_begun)
        if self._connection.total_epsilon == math.inf:
            return None
        return self._refusal_of_total(planned, id, ledger.read(self._connection.ledger))

    def balance_after(self, planned: Disclosure) -> Balance:
        """Returns the total that the ledger will have once these messages have been sent."""
        return self._balance_after(planned, None, ledger.read(self._connection.ledger))

    @contextlib.contextmanager
    def open(self, disclosure: Disclosure) -> Iterator[None]:
        """Writes the entry, and updates its counts until the context ends."""
        with ledger.editing(self._connection.ledger) as entries:
            if self._new.has_begun and self._new.key not in entries:
                self._note(
                    f"warning: The ledger {self._connection.ledger} has no entry for the earlier part "
                    "of this run. If the run began with another ledger, pass that one as --ledger."
                )
            _add_to(entries, self._new, disclosure)
            self._count(entries, unfinished=1)
        has_ended = threading.Event()
        updater = threading.Thread(target=self._update_until, args=(has_ended,), daemon=True)
        updater.start()
        try:
            yield
        finally:
            has_ended.set()
            updater.join()
            self._update(unfinished=-1)

    def watch(self, links: Iterable[Link]) -> None:
        """Counts the messages on some links."""
        self._links += links

    def begin(self, id: str, disclosure: Disclosure) -> None:
        """Records all messages as sent, inside `open`, when the sites have agreed on an identifier.

        A private run then states the total.

        Raises:
          Refusal: If the total would exceed the limit, for example because of a concurrent run.
        """
        with self._lock, ledger.editing(self._connection.ledger) as entries:
            if refusal := self._refusal_of_total(disclosure, id, entries):
                raise refusal
            before, self._new = self._new, self._new._replace(id=id, has_begun=True)
            _add_to(entries, self._new, disclosure)
            if before.id != id:
                entries.pop(before.key, None)
                self._recorded_bytes = 0
                self._count(entries, unfinished=1)
        self._begun = disclosure
        if disclosure.is_private:
            balance = ledger.balance(entries)
            self._note(f"{balance.describe()} The ledger is {self._connection.ledger}.")
            self.summary["privacy_total"] = balance.to_json()

    def add_private_step(self, remaining: int) -> None:
        """Counts a step that is about to use the data, and is the first of so many `remaining` ones.

        If all sites have restored a backup, they repeat steps, and the run costs more than planned.
        """
        assert self._begun is not None
        if not self._private_steps and (spending := self._begun.spending) is not None:
            entry = ledger.read(self._connection.ledger).get(self._new.key, self._new)
            if (steps := entry.private_steps + remaining) > spending.mechanism.steps:
                mechanism = dataclasses.replace(spending.mechanism, steps=steps)
                longer = self._begun._replace(spending=spending._replace(mechanism=mechanism))
                self._note("warning: This run repeats earlier steps, which spend privacy again.")
                self.begin(self._new.id, longer)
        self._private_steps += 1

    def _refusal_of_total(
        self, planned: Disclosure, id: str | None, entries: Entries
    ) -> Refusal | None:
        limit = self._connection.total_epsilon
        if limit == math.inf or not (planned.exact or planned.spending):
            return None
        if (after := self._balance_after(planned, id, entries)).epsilon <= limit:
            return None
        local = f"The ledger {self._connection.ledger} would then state: {after.describe()}"
        return consent.refusal_of_total(planned, limit, after.epsilon, local)

    def _balance_after(self, planned: Disclosure, id: str | None, entries: Entries) -> Balance:
        after = dict(entries)
        _add_to(after, self._new._replace(id=id or self._new.id, has_begun=True), planned)
        return ledger.balance(after)

    def _update_until(self, has_ended: threading.Event) -> None:
        while not has_ended.wait(_UPDATE_SECONDS):
            self._update()

    def _update(self, unfinished: int = 0) -> None:
        # The entry already covers all messages, so a full disk need not end the run or hide its error.
        path = self._connection.ledger
        with self._lock, contextlib.suppress(ValueError), ledger.editing(path) as entries:
            self._count(entries, unfinished)

    def _count(self, entries: Entries, unfinished: int) -> None:
        """Adds the counts since the last call to the entry."""
        if (entry := entries.get(self._new.key)) is None:  # Somebody has removed the ledger.
            return
        links = self._links
        sent, steps = sum(link.bytes_sent for link in links), self._private_steps
        names = set(entry.messages).union(*(link.names_sent for link in links))
        entries[entry.key] = entry._replace(
            messages=tuple(sorted(names)),
            bytes=entry.bytes + sent - self._recorded_bytes,
            private_steps=entry.private_steps + steps - self._recorded_steps,
            unfinished=entry.unfinished + unfinished,
        )
        self._recorded_bytes, self._recorded_steps = sent, steps


def _add_to(entries: Entries, new: Entry, disclosure: Disclosure) -> None:
    """Adds messages to an entry, which is `new` unless it exists. Nothing is ever removed from it."""
    entry = entries.get(new.key, new._replace(subject=disclosure.subject))
    spendings = filter(None, [entry.spending, disclosure.spending if new.has_begun else None])
    entries[new.key] = entry._replace(
        protections={**entry.protections, **disclosure.protections(new.has_begun)},
        is_exact=entry.is_exact or any(new.has_begun or x.is_early for x in disclosure.exact),
        spending=max(spendings, key=lambda x: x.mechanism.steps, default=None),
    )
