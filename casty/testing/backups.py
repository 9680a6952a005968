"""`check_backup`: whether a new version of the program can read the replicated actors in a backup."""

from __future__ import annotations

import inspect
import os
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from casty.base.sorted_map import SortedMap
from casty.base.text import printable
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.errors import ActorStartError, SerializationError
from casty.log.snapshot_data import read_chunks, read_contents
from casty.replicated import layout
from casty.replicated.executor import Executor
from casty.replicated.idempotency import First
from casty.replicated.jobs.job import Done, Failed, Job
from casty.replicated.jobs.messages import PREFIX, Entry, enqueue_in
from casty.replicated.jobs.stored_queue import StoredQueue
from casty.replicated.layout import ACTORS, DEAD, IDEMPOTENCY, OUTBOX, TIMERS, DeadLetter, OutboxMessage, Timer
from casty.replicated.store import Store
from casty.replicated.transaction import UnreadableError
from casty.storage import snapshots
from casty.testing.cluster import Setup
from casty.testing.virtual_time import ADDRESS, run

EXAMPLES_MAX: Final = 3
"""The summary shows so many errors for each name and kind of thing."""

JOBS: Final = "jobs"
KINDS: Final = {
    ACTORS: "actors",
    TIMERS: "timers",
    OUTBOX: "waiting messages",
    DEAD: "dead letters",
    IDEMPOTENCY: "idempotency keys",
}


def check_backup(file: str | os.PathLike[str], setup: Setup) -> dict[str, int]:
    """Loads all replicated actors in a file of `casty backup` with the classes that `setup` declares.

    `setup` is as for `Cluster.start`, and runs in virtual time. The check reads each actor with all its rows,
    and each timer, waiting message, dead letter and idempotency key of such an actor. It reads each job that is
    open or a dead letter, and checks that its actor still takes its `Done` and `Failed`. It calls constructors
    and `migrate`, but never `receive` or a handler. For the state of an apply callback it checks only that
    there are snapshot callbacks. It holds the stored bytes in memory, and one actor at a time.

    Returns how many "actors", "timers", "waiting messages", "dead letters", "idempotency keys" and "jobs" it
    has read. Raises AssertionError if one cannot be read, or if `setup` neither declares nor retires a stored
    name. Raises what `setup` raises, OSError if the file is missing or no intact backup, and RuntimeError in a
    running event loop.
    """
    has_callback_state, data = _read(Path(file))

    async def main() -> _Check:
        system = DistributedActorSystem(ADDRESS, 0, [], 1)
        try:
            if inspect.isawaitable(done := setup(system)):
                await done
            parts = parts_of(system)
            check = _Check(parts.replicas.executor, parts.replicas.deploys.retired, data)
            check.run()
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


class _Check:
    """Counts what it reads, and keeps the first errors."""

    def __init__(self, executor: Executor, retired: set[str], data: SortedMap) -> None:
        self.counts = dict.fromkeys((*KINDS.values(), JOBS), 0)
        self.needs_callbacks = False
        self._executor = executor
        self._retired = retired
        self._data = data
        self._stored = Counter[tuple[str, str]]()
        """By name and kind, as the next two. The name of a job is that of its class."""
        self._failed = Counter[tuple[str, str]]()
        self._examples: dict[tuple[str, str], list[str]] = {}

    def run(self) -> None:
        for space, kind in KINDS.items():
            for key, value in self._data.with_prefix(space):
                address = key[1:].decode() if space == ACTORS else layout.address_in(key)
                name = address.partition("/")[0]
                if name in self._retired or name.startswith("$"):
                    continue
                if name in self._executor.classes:
                    self._try(name, kind, address, partial(self._read, address, key, value))
                else:
                    self._stored[name, kind] += 1
        for queue, stamp, entry, outcome in self._jobs():
            read = partial(self._read_job, stamp, entry, outcome)
            self._try(queue.removeprefix(PREFIX), JOBS, entry.actor, read)

    def _try(self, name: str, kind: str, address: str, read: Callable[[], None]) -> None:
        self._stored[name, kind] += 1
        self.counts[kind] += 1
        try:
            read()
        except (UnreadableError, ActorStartError, SerializationError, TypeError) as error:
            self._failed[name, kind] += 1
            if len(examples := self._examples.setdefault((name, kind), [])) < EXAMPLES_MAX:
                examples.append(str(error) if address in str(error) else f"{address}: {error}")

    def _read(self, address: str, key: bytes, value: bytes) -> None:
        """Reads what has this key in one of the KINDS."""
        check = partial(self._executor.check, self._data, address)
        if key.startswith(ACTORS):
            check(None)
        elif key.startswith(TIMERS):
            check(Timer.decode(key, value).message)
        elif key.startswith(DEAD):
            check(DeadLetter.decode(value).message)
        elif key.startswith(OUTBOX):
            sent = OutboxMessage.decode(value)
            if sent.job is None or (sent.message and self._is_awaited(address, sent.job.stamp)):
                check(sent.message)
        else:
            check(First.decode(value).message)

    def _is_awaited(self, address: str, stamp: bytes) -> bool:
        """Whether the actor will get the result of this job."""
        return self._data.get(layout.job_key(address, stamp)) is not None

    def _jobs(self) -> Iterator[tuple[str, bytes, Entry, bytes | None]]:
        """The queue, the stamp, the entry and a stored outcome of each job that may run again or is running."""
        for queue in StoredQueue.all_in(self._data):
            for stamp, entry, progress in queue.jobs():
                yield queue.address, stamp, entry, progress.result or progress.error
        for space, decode in ((DEAD, DeadLetter.decode), (OUTBOX, OutboxMessage.decode)):
            for key, value in self._data.with_prefix(space + PREFIX.encode()):
                address = layout.address_in(key)
                if (enqueued := enqueue_in(address, decode(value).message)) is not None:
                    yield address, *enqueued, None

    def _read_job(self, stamp: bytes, entry: Entry, outcome: bytes | None) -> None:
        """Jobs outlive their actor, also a retired one."""
        states = self._executor.environment.states
        job = states.decode(entry.job)
        if Job not in type(job).__mro__:
            raise TypeError(f"{type(job).__qualname__} is no Job in this version")
        actor_class = self._executor.classes.get(entry.actor.partition("/")[0])
        if actor_class is None or not self._is_awaited(entry.actor, stamp):
            return
        if outcome is not None:
            states.decode(outcome)
        for kind, is_sent in ((Done, entry.takes_done), (Failed, entry.takes_failed)):
            if is_sent and not actor_class.takes(kind, job):
                message = f"{kind.__name__}[{type(job).__qualname__}]"
                raise TypeError(f"{actor_class.kind.__qualname__} takes no {message} in this version")

    def problems(self) -> Iterator[str]:
        """The lines of the summary; none if all is well."""
        remedy = "setup must call replicate() or retire() with this name"
        if self.needs_callbacks:
            yield "the apply callback has a stored state: setup must call set_snapshot_callbacks()"
        for (name, kind), stored in sorted(self._stored.items()):
            if kind != JOBS and name not in self._executor.classes:
                yield f"{name!r} has stored {kind} ({stored:,}): {remedy}"
            elif failed := self._failed[name, kind]:
                yield f"{name!r}: {failed:,} of {stored:,} {kind} cannot be read"
                yield from (f"  {example}" for example in self._examples[name, kind])
