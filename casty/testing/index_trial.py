"""Predicts where the builds of an application's indexes would get stuck on a backup's actors (ACTOR-122)."""

from __future__ import annotations

import hashlib
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from typing import Final

from casty.base.sorted_map import OrderedMap
from casty.replicated.execution.index_entries import DeclaredIndex
from casty.replicated.indexes.evaluator import Evaluator
from casty.replicated.indexes.plan import Obstacle, Outcome
from casty.replicated.store import keys as store_keys
from casty.replicated.store.keys import ACTORS
from casty.replicated.store.pending import View

DUPLICATES_LISTED: Final = 20
"""The number of duplicates that are named for each index. The rest are only counted."""

FAILURES_MAX: Final = 3
"""The number of failures after which an index method is no longer called, since each may be a timeout."""


class _Holders:
    """The first actor seen with each entry of a unique index.

    The entries may not fit in memory, so they go to a temporary SQLite database, which has a cache of a few
    megabytes and disappears when it is closed. It holds only hashes of the values.
    """

    def __init__(self) -> None:
        self._database = sqlite3.connect("")
        self._database.execute("CREATE TABLE holders (entry BLOB PRIMARY KEY, address TEXT) WITHOUT ROWID")

    def claim(self, entry: bytes, address: str) -> str | None:
        """Record that an actor has an entry, and return the address of an earlier actor that has it too."""
        digest = hashlib.blake2b(entry, digest_size=16).digest()
        if self._database.execute("INSERT OR IGNORE INTO holders VALUES (?, ?)", (digest, address)).rowcount:
            return None
        (holder,) = self._database.execute("SELECT address FROM holders WHERE entry = ?", (digest,)).fetchone()
        return str(holder)

    def close(self) -> None:
        self._database.close()


class _Trial:
    """The obstacles that one index has met so far."""

    def __init__(self, declared: DeclaredIndex, holders: _Holders) -> None:
        self.declared = declared
        self.failures: list[str] = []
        self._holders = holders
        self._duplicates = 0
        self._listed_duplicates: list[str] = []

    def add(self, address: str, outcome: Outcome) -> None:
        if isinstance(outcome, Obstacle):
            self.failures.append(f"{address}: {outcome.reason}")
            return
        if not self.declared.definition.is_unique:
            return
        prefix = self.declared.keys.entries
        holders = [self._holders.claim(prefix + values, address) for values in outcome]
        holder = next(filter(None, holders), None)
        if holder is not None:
            self._duplicates += 1
            if len(self._listed_duplicates) < DUPLICATES_LISTED:
                self._listed_duplicates.append(f"{address} has the same entry as {holder}")

    def problems(self) -> Iterator[str]:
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
    """Compute the entries of every stored actor of one type, and describe the failures and duplicates.

    Args:
        evaluator: Runs the index methods.
        view: The backup's data.
        indexes: The indexes of one actor type. There must be at least one.
        skipped: The store keys of the actors that have already been reported as unreadable.

    Returns:
        The lines of a report, which name actors but no indexed values.
    """
    with closing(_Holders()) as holders:
        trials = [_Trial(declared, holders) for declared in indexes]
        for start, stop in store_keys.ranges_with(ACTORS, indexes[0].keys.actor_type, ""):
            for key, _ in view.data.items(start, stop):
                running = [trial for trial in trials if len(trial.failures) < FAILURES_MAX]
                if not running or skipped.get(key) is not None:
                    continue
                address = key[len(ACTORS) :].decode()
                outcomes = evaluator.evaluate(view, address, [trial.declared for trial in running])
                for trial, outcome in zip(running, outcomes, strict=True):
                    trial.add(address, outcome)
    return [line for trial in trials for line in trial.problems()]
