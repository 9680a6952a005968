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
from casty.log.machines import RETIRED, StateMachines
from casty.log.requests import REPLICAS
from casty.log.snapshot_data import read_chunks, read_contents
from casty.replicated import layout
from casty.replicated.executor import Executor
from casty.replicated.layout import ACTORS, DEAD, OUTBOX, TIMERS, Channel, Letter
from casty.replicated.store import ActorStore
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
    never `receive`. Of state machines it checks only the names. It holds the stored bytes in memory, and one
    actor at a time.

    Returns how many "actors", "timers", "waiting messages" and "dead letters" it has read. Raises
    AssertionError if one cannot be read, or if `setup` neither declares nor retires a stored name. Raises what
    `setup` raises, OSError if the file is missing or no intact backup, and RuntimeError in a running event
    loop.
    """
    names, data = _read(Path(file))

    async def main() -> _Check:
        system = DistributedActorSystem(ADDRESS, 0, [], 1)
        try:
            if inspect.isawaitable(done := setup(system)):
                await done
            parts = parts_of(system)
            check = _Check(parts.replicas.executor, parts.raft_host.applier.machines)
            check.run(names, data)
            return check
        finally:
            await system.shutdown()

    check = run(main)
    if problems := list(check.problems()):
        raise AssertionError("\n".join(map(printable, [f"this version cannot use all of {file}:", *problems])))
    return check.counts


def _read(path: Path) -> tuple[list[str], SortedMap]:
    """The names of the state machines in a backup, and the data of its replicated actors."""
    size, read, store = snapshots.read_file(path)[0].size, snapshots.data_reader(path), ActorStore()
    states = read_contents(read, size).states
    store.restore(read_chunks(read, *states.get(REPLICAS, (0, 0))))
    return list(states), store.data


class _Check:
    """Counts what it reads, and keeps the first errors."""

    def __init__(self, executor: Executor, machines: StateMachines) -> None:
        self.counts = dict.fromkeys(KINDS.values(), 0)
        self._executor = executor
        self._machines = machines
        self._lacking: list[str] = []
        self._stored = Counter[tuple[str, str]]()
        """By name and kind, as the next two."""
        self._failed = Counter[tuple[str, str]]()
        self._examples: dict[tuple[str, str], list[str]] = {}

    def run(self, machines: list[str], data: SortedMap) -> None:
        self._lacking = [name for name in machines if not self._machines.restores(name)]
        for space, kind in KINDS.items():
            for key, value in data.with_prefix(space):
                address = key[1:].decode() if space == ACTORS else layout.owner_of(key)
                name = address.partition("/")[0]
                is_declared = name in self._executor.entity_types
                is_ordinary = space == OUTBOX and (bool(Channel.of(key).node) or not is_declared)
                if is_ordinary or name in self._machines.retired:
                    continue
                self._stored[name, kind] += 1
                if not is_declared:
                    continue
                self.counts[kind] += 1
                try:
                    self._executor.check(
                        data, address, None if space == ACTORS else Letter.decode(value).message
                    )
                except (UnreadableError, ActorStartError, SerializationError, TypeError) as error:
                    self._failed[name, kind] += 1
                    if len(examples := self._examples.setdefault((name, kind), [])) < EXAMPLES_MAX:
                        examples.append(str(error) if address in str(error) else f"{address}: {error}")

    def problems(self) -> Iterator[str]:
        """The lines of the summary; none if all is well."""
        remedy = "setup must call replicate() or retire() with this name"
        for name in self._lacking:
            if name.startswith(RETIRED):
                yield f"{name.removeprefix(RETIRED)!r} was retired: a new state machine needs another name"
            elif name:
                yield f"{name!r} is a stored state machine: {remedy}"
            else:
                yield "the apply callback has a stored state: setup must call set_snapshot_callbacks()"
        for (name, kind), stored in sorted(self._stored.items()):
            if name not in self._executor.entity_types:
                yield f"{name!r} has stored {kind} ({stored:,}): {remedy}"
            elif failed := self._failed[name, kind]:
                yield f"{name!r}: {failed:,} of {stored:,} {kind} cannot be read"
                yield from (f"  {example}" for example in self._examples[name, kind])
