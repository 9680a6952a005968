"""A test bench that feeds log entries to an `Applier` without a cluster, and records what it does."""

import asyncio
import contextlib
import pickle
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from random import Random
from typing import Any

from casty.base.futures import fail
from casty.base.threads import run_in_thread
from casty.errors import CastyError, StorageError
from casty.raft.events import Committed, Restored, Stored
from casty.raft.types import ClusterId, Configuration, Entry, EntryKind, Index, Millis, Snapshot, Term
from casty.raft_host.apply.applier import Applier
from casty.raft_host.apply.backlog import Proposal, ReadEntries
from casty.raft_host.apply.callback_applier import Sources
from casty.raft_host.apply.outcomes import Outcomes
from casty.raft_host.apply.skips import Skips
from casty.raft_host.apply.snapshot_format import SnapshotData, read_chunks, read_contents
from casty.raft_host.apply.snapshotter import SnapshotSchedule
from casty.replicated.store.state_machine import Batch, Store, Writes
from tests.cluster.harness import until
from tests.support.snapshots import DATA, with_data


def entry_of(command: object) -> Entry:
    """Wrap a command or batch in a log entry. None becomes a no-op, and an `Entry` is returned unchanged."""
    if command is None:
        return Entry(Term(1), EntryKind.NOOP, b"")
    if isinstance(command, Entry):
        return command
    data = command.encode() if isinstance(command, Batch) else pickle.dumps(command)
    return Entry(Term(1), EntryKind.COMMAND, data)


def batch(previous: int, number: int) -> Batch:
    """Return a batch with revision `number` that follows `previous` (0 for an empty store) and adds one key."""
    writes = Writes()
    writes.keys[number.to_bytes(2)] = b""
    return Batch(previous.to_bytes(16) if previous else b"", number.to_bytes(16), Millis(number), writes)


def states_in(data: bytes) -> tuple[Store, bytes | None]:
    """Decode a snapshot into its store and the apply callback's state, which is None if absent."""

    def read(offset: int, size: int) -> bytes:
        return data[offset : offset + size]

    contents = read_contents(read, len(data))
    store = Store()
    store.load(read_chunks(read, *contents.store))()
    return store, None if contents.callback is None else read(*contents.callback)


def _settle(future: asyncio.Future[bool], error: CastyError | None) -> None:
    if error is None:
        future.set_result(True)
    else:
        fail(future, error)


def _ignore(value: object) -> None:
    pass


class Bench:
    """A test fixture that runs an `Applier` of log entries on a fake disk, and records snapshots and
    fatal errors.
    """

    def __init__(
        self,
        snapshot_every: int | None = None,
        random: Random | None = None,
        skips: Iterable[str] = (),
        decode: Callable[[bytes], object] = pickle.loads,
        read: ReadEntries | None = None,
    ) -> None:
        self.saved: list[tuple[int, bytes]] = []
        self.fatal: list[StorageError] = []
        self.may_save = asyncio.Event()
        self.may_save.set()
        self.save_error: Exception | None = None
        self.is_overtaken = False
        """Whether a newer snapshot from the leader is being written, so that local ones are not saved."""
        self.stored: tuple[Entry, ...] = ()
        """The log on the fake disk, starting at index 1."""
        self.read_error: StorageError | None = None
        self.map = Store()
        sources = Sources(read or self.read, self.read_chunk, decode, Skips(skips))
        schedule = SnapshotSchedule(snapshot_every, random)
        self.applier = Applier(
            self.map,
            sources,
            schedule,
            self.save,
            self.fatal.append,
            asyncio.get_running_loop().time,
            Outcomes(),
        )

    async def read(self, first: Index, bytes_max: int) -> tuple[Entry, ...]:
        """Read a single entry from the fake disk, as if each entry filled `bytes_max`."""
        if self.read_error is not None:
            raise self.read_error
        return self.stored[first - 1 : first]

    async def save(self, index: Index, data: SnapshotData) -> bool:
        await self.may_save.wait()
        if self.save_error is not None:
            raise self.save_error
        if self.is_overtaken:
            return False
        self.saved.append((index, await run_in_thread(data.whole)))
        return True

    def read_chunk(self, snapshot: Snapshot, offset: int, size: int) -> bytes:
        return DATA[snapshot][offset : offset + size]

    def commit(self, first: int, *commands: Any) -> list[asyncio.Future[bool]]:
        """Commit `commands` from index `first` on, and return futures that resolve when each is applied."""
        futures: list[asyncio.Future[bool]] = [asyncio.get_running_loop().create_future() for _ in commands]
        entries = tuple(map(entry_of, commands))
        proposals = {Index(first + n): Proposal(partial(_settle, future)) for n, future in enumerate(futures)}
        self.applier.submit(Committed(Index(first), entries, dict(proposals)))
        return futures

    def follow(self, index: int) -> None:
        """Store and commit a command that another node proposed. The command's value is its index."""
        entry = Entry(Term(1), EntryKind.COMMAND, pickle.dumps(index))
        self.stored += (entry,)
        self.applier.submit(Committed(Index(index), (entry,), {}))

    def store(self, first: int, last: int) -> None:
        """Tell the applier that entries `first` to `last` are committed on disk. Each value is its index."""
        self.stored = tuple(
            Entry(Term(1), EntryKind.COMMAND, pickle.dumps(index)) for index in range(1, last + 1)
        )
        self.applier.submit(Stored(Index(first), Index(last)))

    async def applied(self, index: int) -> None:
        """Wait until both the store and the apply callback have reached `index`."""
        await until(lambda: self.applier.last_applied == index)

    def set_callbacks(self, apply: Any = _ignore, create: Any = bytes, restore: Any = _ignore) -> None:
        self.applier.set_apply_callback(apply)
        self.applier.set_snapshot_callbacks(create, restore)

    async def ready_for_snapshots(self, apply: Any = _ignore, create: Any = bytes) -> None:
        """Set the apply and snapshot callbacks, and apply the command "a"."""
        self.set_callbacks(apply, create)
        self.commit(1, "a")
        await self.applied(1)

    def restored(self, index: int, data: bytes) -> None:
        configuration = Configuration(ClusterId(bytes(16)), ())
        self.applier.submit(
            Restored(with_data(Snapshot(Index(index), Term(1), configuration.voters, configuration), data))
        )


@contextlib.asynccontextmanager
async def bench(**options: Any) -> AsyncIterator[Bench]:
    """Yield a `Bench` whose applier is running."""
    made = Bench(**options)
    working = [asyncio.create_task(run()) for run in (made.applier.run_store, made.applier.run_callbacks)]
    try:
        yield made
    finally:
        for task in working:
            task.cancel()
        await asyncio.gather(*working, return_exceptions=True)
