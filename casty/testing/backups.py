"""`check_backup`: whether a new version of the program can read the replicated actors in a backup."""

from __future__ import annotations

import inspect
import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from casty.base.sorted_map import SortedMap
from casty.base.text import printable
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.errors import ActorStartError, SerializationError
from casty.log.snapshot_data import read_chunks, read_contents
from casty.replicated import layout
from casty.replicated.executor import Executor
from casty.replicated.layout import ACTORS, DEAD, OUTBOX, TIMERS, DeadLetter, OutboxMessage, Timer
from casty.replicated.store import Store
from casty.replicated.transaction import UnreadableError
from casty.storage import snapshots
from casty.testing.cluster import Setup
from casty.testing.virtual_time import ADDRESS, run

EXAMPLES_MAX: Final = 3
"""The summary shows so many errors for each name and kind of thing."""

KINDS: Final = {ACTORS: "actors", TIMERS: "timers", OUTBOX: "waiting messages", DEAD: "dead letters"}


def check_backup(file: str | os.PathLike[str], setup: Setup) -> dict[str, int]:
    """Loads all replicated actors in a file of `casty backup` with the classes that `setup` declares.

    `setup` is as for `Cluster.start`, and runs in virtual time. The check reads each actor with all its rows,
    and each timer, waiting message and dead letter for such an actor. It calls constructors and `migrate`, but
    never `receive`. For the state of an apply callback it checks only that there are snapshot callbacks. It
    holds the stored bytes in memory, and one actor at a time.

    Returns how many "actors", "timers", "waiting messages" and "dead letters" it has read. Raises
    AssertionError if one cannot be read, or if `setup` neither declares nor retires a stored name. Raises what
    `setup` raises, OSError if the file is missing or no intact backup, and RuntimeError in a running event
    loop.
    """
    has_callback_state, data = _read(Path(file))

    async def main() -> _Check:
        system = DistributedActorSystem(ADDRESS, 0, [], 1)
        try:
            if inspect.isawaitable(done := setup(system)):
                await done
            parts = parts_of(system)
            check = _Check(parts.replicas.executor, parts.replicas.deploys.retired)
            check.run(data)
            check.needs_callbacks = has_callback_state and not parts.raft_host.applier.callbacks.has_snapshots
            return check
        finally:
            await system.shutdown()

    check = run(main)
    if problems := list(check.problems()):
        raise AssertionError("\n".join(map(printable, [f"this version cannot use all of {file}:", *problems])))
    return check.counts


def _read(path: Path) -> tuple[bool, SortedMap]:
    """Whether a backup has a state of the apply callback, and the data of its store."""
    read, store = snapshots.data_reader(path), Store()
    contents = read_contents(read, snapshots.read_file(path)[0].size)
    store.load(read_chunks(read, *contents.store))()
    return contents.callback is not None, store.data


def _message_in(key: bytes, value: bytes) -> bytes | None:
    """The message of a timer, of the outbox or of a dead letter; None for an actor."""
    if key.startswith(ACTORS):
        return None
    if key.startswith(TIMERS):
        return Timer.decode(key, value).message
    return (OutboxMessage if key.startswith(OUTBOX) else DeadLetter).decode(value).message


class _Check:
    """Counts what it reads, and keeps the first errors."""

    def __init__(self, executor: Executor, retired: set[str]) -> None:
        self.counts = dict.fromkeys(KINDS.values(), 0)
        self.needs_callbacks = False
        self._executor = executor
        self._retired = retired
        self._stored = Counter[tuple[str, str]]()
        """By name and kind, as the next two."""
        self._failed = Counter[tuple[str, str]]()
        self._examples: dict[tuple[str, str], list[str]] = {}

    def run(self, data: SortedMap) -> None:
        for space, kind in KINDS.items():
            for key, value in data.with_prefix(space):
                address = key[1:].decode() if space == ACTORS else layout.address_in(key)
                name = address.partition("/")[0]
                is_declared = name in self._executor.classes
                if _message_in(key, value) == b"" or name in self._retired or name.startswith("$"):
                    continue
                self._stored[name, kind] += 1
                if not is_declared:
                    continue
                self.counts[kind] += 1
                try:
                    self._executor.check(data, address, _message_in(key, value))
                except (UnreadableError, ActorStartError, SerializationError, TypeError) as error:
                    self._failed[name, kind] += 1
                    if len(examples := self._examples.setdefault((name, kind), [])) < EXAMPLES_MAX:
                        examples.append(str(error) if address in str(error) else f"{address}: {error}")

    def problems(self) -> Iterator[str]:
        """The lines of the summary; none if all is well."""
        remedy = "setup must call replicate() or retire() with this name"
        if self.needs_callbacks:
            yield "the apply callback has a stored state: setup must call set_snapshot_callbacks()"
        for (name, kind), stored in sorted(self._stored.items()):
            if name not in self._executor.classes:
                yield f"{name!r} has stored {kind} ({stored:,}): {remedy}"
            elif failed := self._failed[name, kind]:
                yield f"{name!r}: {failed:,} of {stored:,} {kind} cannot be read"
                yield from (f"  {example}" for example in self._examples[name, kind])
