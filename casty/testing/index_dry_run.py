"""Simulates building indexes from a backup, to find the actors on which a real build would fail (ACTOR-122)."""

import hashlib
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from typing import Final

from casty.base.sorted_map import OrderedMap
from casty.replicated.execution.index_entries import DeclaredIndex
from casty.replicated.indexes.evaluator import Evaluator
from casty.replicated.indexes.plan import BuildError, EntriesOrError
from casty.replicated.store import keys as store_keys
from casty.replicated.store.keys import ACTORS
from casty.replicated.store.pending import View

DUPLICATES_LISTED: Final = 20
"""The number of duplicates that are named for each index. The rest are only counted."""

FAILURES_MAX: Final = 3
"""The number of failures after which an index method is no longer called, since each may be a timeout."""


class _EntryOwners:
    """Finds duplicates in unique indexes, by remembering the first actor that had each entry.

    The entries may not fit in memory, so they go to a temporary SQLite database, which has a cache of a few
    megabytes and disappears when it is closed. It holds only hashes of the values.
    """

    def __init__(self) -> None:
        self._database = sqlite3.connect("")
        self._database.execute("CREATE TABLE owners (entry BLOB PRIMARY KEY, address TEXT) WITHOUT ROWID")

    def claim(self, entry: bytes, address: str) -> str | None:
        """Record that the actor at `address` has an entry in a unique index, unless another had it first.

        Return the address of that other actor, or None if the entry is new.
        """
        digest = hashlib.blake2b(entry, digest_size=16).digest()
        if self._database.execute("INSERT OR IGNORE INTO owners VALUES (?, ?)", (digest, address)).rowcount:
            return None
        (owner,) = self._database.execute("SELECT address FROM owners WHERE entry = ?", (digest,)).fetchone()
        return str(owner)

    def close(self) -> None:
        self._database.close()


class _DryRun:
    """Collects the failures and duplicates that a build of one index would run into."""

    def __init__(self, declared: DeclaredIndex, owners: _EntryOwners) -> None:
        self.declared = declared
        self.failures: list[str] = []
        self._owners = owners
        self._duplicates = 0
        self._listed_duplicates: list[str] = []

    def add(self, address: str, outcome: EntriesOrError) -> None:
        """Record one actor's failure to compute its index entries, or check its entries for duplicates."""
        if isinstance(outcome, BuildError):
            self.failures.append(f"{address}: {outcome.reason}")
            return
        if not self.declared.definition.is_unique:
            return
        prefix = self.declared.keys.entries
        owners = [self._owners.claim(prefix + values, address) for values in outcome]
        owner = next(filter(None, owners), None)
        if owner is not None:
            self._duplicates += 1
            if len(self._listed_duplicates) < DUPLICATES_LISTED:
                self._listed_duplicates.append(f"{address} has the same entry as {owner}")

    def problems(self) -> Iterator[str]:
        """Yield the lines that report this index's failures and duplicates, if it has any."""
        keys = self.declared.keys
        if self.failures:
            rest = "; the remaining actors were not tried" if len(self.failures) == FAILURES_MAX else ""
            yield f"the index {keys} cannot be built{rest}"
            yield from (f"  {failure}" for failure in self.failures)
        if self._duplicates:
            yield (
                f"the unique index {keys} has duplicates ({self._duplicates:,}); "
                "change or delete these actors before you deploy it"
            )
            yield from (f"  {duplicate}" for duplicate in self._listed_duplicates)


def index_problems(
    evaluator: Evaluator, view: View, indexes: list[DeclaredIndex], skipped: OrderedMap
) -> list[str]:
    """Simulate building one actor type's indexes from a backup, and report any failures and duplicates.

    Args:
        evaluator: Runs the index methods.
        view: The backup's data.
        indexes: The indexes of one actor type. There must be at least one.
        skipped: The store keys of the actors that have already been reported as unreadable.

    Returns:
        The lines of a report, which name actors but no indexed values.
    """
    with closing(_EntryOwners()) as owners:
        dry_runs = [_DryRun(declared, owners) for declared in indexes]
        for start, stop in store_keys.ranges_with(ACTORS, indexes[0].keys.actor_type, ""):
            for key, _ in view.data.items(start, stop):
                running = [dry_run for dry_run in dry_runs if len(dry_run.failures) < FAILURES_MAX]
                if not running or skipped.get(key) is not None:
                    continue
                address = key[len(ACTORS) :].decode()
                outcomes = evaluator.evaluate(view, address, [dry_run.declared for dry_run in running])
                for dry_run, outcome in zip(running, outcomes, strict=True):
                    dry_run.add(address, outcome)
    return [line for dry_run in dry_runs for line in dry_run.problems()]
