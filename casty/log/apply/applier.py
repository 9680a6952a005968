"""`Applier` applies what is committed: batches to the store, and users' values to the apply callback.

The store comes first, and never waits for the callback. So there are two applied indexes. `CallbackApplier`
gets each entry and each snapshot when the store has passed it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, Protocol

from casty.base.exceptions import EXIT_EXCEPTIONS, raise_from_loop, text_of
from casty.base.logs import logger_of
from casty.base.threads import run_in_thread
from casty.errors import ApplyError, CastyError, NotExecutedError, StorageError
from casty.log.apply.backlog import AppliedIndex, Backlog, Item, Proposal, is_small, last_index_of, proposal_at
from casty.log.apply.callback_applier import CallbackApplier, Sources, StoreCopy
from casty.log.apply.callbacks import ApplyCallback, Callbacks, CreateSnapshot, RestoreSnapshot
from casty.log.apply.reentrancy import ReentrancyGuard
from casty.log.apply.skips import name_of, unreadable
from casty.log.apply.snapshot_format import SnapshotData, read_chunks, read_contents
from casty.log.apply.snapshotter import SnapshotSchedule, Snapshotter
from casty.log.entries import is_batch
from casty.raft.events import Committed, Restored
from casty.raft.types import Entry, EntryKind, Index, Snapshot

logger = logger_of(__name__)


class BatchStore(Protocol):
    """The state that batches change. It runs no code of the user."""

    def apply(self, data: bytes, decoded: Any = None) -> bool:
        """Returns whether the batch has taken effect. Raises ValueError if it cannot be read."""
        ...

    def snapshot(self) -> Iterator[bytes] | None:
        """The state of this moment, for any thread; None if no batch was ever applied."""

    def load(self, chunks: Iterator[bytes]) -> Callable[[], None]:
        """Reads a state, in any thread. Returns the function that makes it the present one. Raises
        ValueError."""
        ...


class Applier:
    """Applies committed entries and installed snapshots, in order.

    `save` stores a snapshot of the state after an index, and compacts the log. `fatal` ends Raft on this node:
    it is called if a state cannot be restored or a command cannot be read, because the state would then be
    wrong.
    """

    def __init__(
        self,
        store: BatchStore,
        sources: Sources,
        schedule: SnapshotSchedule,
        save: Callable[[Index, SnapshotData], Awaitable[bool]],
        fatal: Callable[[StorageError], None],
    ) -> None:
        self.in_store = AppliedIndex()
        self.callbacks = Callbacks()
        self.calls = ReentrancyGuard()
        self.is_active = False
        """Whether the user has given this node a state. If not, it only keeps the commands for a callback."""
        self.snapshotter = Snapshotter(self.calls, schedule, save, self._snapshot_refusal, self._wake)
        self._store = store
        self._sources = sources
        self._schedule = schedule
        self._fatal = fatal
        self._backlog = Backlog(sources.read_entries)
        self._callback = CallbackApplier(
            sources, self.callbacks, self.calls, self.snapshotter, self._copy_store, self._fail
        )
        self._has_ended = False

    # ----------------------------------------------------------------------------------- what others call

    @property
    def last_applied(self) -> Index:
        """The last entry that both the store and the callback have passed."""
        return self._callback.applied.value

    @property
    def missing(self) -> str | None:
        """The callback that the next entry or snapshot needs, in a sentence; None if none is missing."""
        return self._callback.missing

    @property
    def unrestored(self) -> list[Snapshot]:
        """The snapshots whose data is still needed here."""
        return [*self._callback.backlog.snapshots, *self._backlog.snapshots]

    def activate(self) -> None:
        """Notes that the user keeps state in the store. From now on a missing callback is a fault."""
        self.is_active = True

    def set_apply_callback(self, callback: ApplyCallback) -> None:
        """See `Callbacks.set_apply`."""
        self.callbacks.set_apply(callback)
        self.activate()
        self._wake()

    def set_snapshot_callbacks(
        self, create: CreateSnapshot, restore: RestoreSnapshot, *, chunks: bool = False
    ) -> None:
        """See `Callbacks.set_snapshots`."""
        self.callbacks.set_snapshots(create, restore, takes_chunks=chunks)
        self._wake()

    def submit(self, item: Item) -> None:
        """Takes what Raft hands over. The store applies a few entries in this call, if none wait before
        them."""
        if self._has_ended:
            return
        if isinstance(item, Committed) and not self._backlog.items and is_small(item):
            self._apply(item)
        else:
            self._backlog.add(item)

    def check_overload(self, ahead: int, seconds: float | None) -> None:
        """See `CallbackApplier.check_overload`."""
        if self.is_active:
            self._callback.check_overload(ahead, seconds)

    def applied(self, index: Index) -> asyncio.Future[None]:
        """Like `AppliedIndex.reached`, for both states. A node that is not active waits only for its store."""
        return (self._callback.applied if self.is_active else self.in_store).reached(index)

    def end(self, error: CastyError) -> None:
        """Ends this applier after the current command. All waiting calls get this error."""
        self._has_ended = True
        self._backlog.clear()
        self._callback.end()
        self.in_store.end(error)
        self._callback.applied.end(error)
        self.snapshotter.end(error)

    async def run_callbacks(self) -> None:
        """See `CallbackApplier.run`."""
        await self._callback.run()

    async def run_store(self) -> None:
        """Applies what `submit` has left, until ended or cancelled."""
        while not self._has_ended:
            try:
                item = await self._backlog.first()
            except StorageError as error:
                self._fail(str(error), error)
                return
            if isinstance(item, Committed):
                self._apply(item)
                self._backlog.remove_first()
                await asyncio.sleep(0)
            elif isinstance(item, Restored):
                await self._restore(item.snapshot)
                self._backlog.remove_first()
            elif self._is_running:
                await self._backlog.wait()

    # ------------------------------------------------------------------------------------------- applying

    @property
    def _is_running(self) -> bool:
        return not self._has_ended

    def _wake(self) -> None:
        self._callback.backlog.wake()

    def _apply(self, item: Committed) -> None:
        has_values = False
        for number, entry in enumerate(item.entries, item.first_index):
            index = Index(number)
            proposal = proposal_at(item, index)
            self._schedule.count(len(entry.data))
            if self._sources.skips.names(index):
                self._skip(index, entry, proposal)
            elif is_batch(entry):
                self._apply_batch(index, entry, proposal)
            elif entry.kind is EntryKind.COMMAND:
                has_values = True
                if proposal is not None and not self.is_active:
                    proposal.end(None)
            if self._has_ended:
                return
        self.in_store.advance(last := last_index_of(item))
        if has_values:
            self._callback.backlog.add(item)
        else:
            self._callback.pass_to(last)

    def _apply_batch(self, index: Index, entry: Entry, proposal: Proposal | None) -> None:
        try:
            has_effect = self._store.apply(entry.data, None if proposal is None else proposal.decoded)
        except ValueError as problem:
            self._fail(unreadable(index, entry, str(problem)), problem)
            return
        if proposal is not None:
            proposal.end(None if has_effect else NotExecutedError("the batch before it has had no effect"))

    def _skip(self, index: Index, entry: Entry, proposal: Proposal | None) -> None:
        """Leaves out the entry that `skip_entries` names (spec COMMIT-5)."""
        try:
            self._sources.skips.check(index, entry)
        except ValueError as error:
            self._fail(str(error), None)
            return
        logger.warning("entry %s is skipped, as skip_entries says", name_of(index, entry))
        if proposal is not None:
            proposal.end(ApplyError(f"entry {index} is committed, but was skipped, as skip_entries says"))

    async def _restore(self, snapshot: Snapshot) -> None:
        index = snapshot.last_included_index
        try:
            install = await run_in_thread(self._load, snapshot)
        except Exception as error:
            self._fail(f"the snapshot that ends at {index} cannot be restored: {text_of(error, repr)}", error)
            return
        if self._has_ended:
            return
        install()
        self.in_store.advance(index)
        self._callback.backlog.add(Restored(snapshot))
        for name in self._sources.skips.up_to(index):
            text = "entry %s is not skipped here: the state is that of a snapshot that ends at %d"
            logger.warning(text, name, index)

    def _load(self, snapshot: Snapshot) -> Callable[[], None]:
        read = partial(self._sources.read_chunk, snapshot)
        return self._store.load(read_chunks(read, *read_contents(read, snapshot.size).store))

    def _copy_store(self) -> StoreCopy:
        return StoreCopy(self.in_store.value, self._store.snapshot())

    def _snapshot_refusal(self) -> str | None:
        """Why no snapshot can be taken now; None if one can."""
        if self.callbacks.apply is not None and not self.callbacks.has_snapshots:
            return "the apply callback needs set_snapshot_callbacks(create, restore)"
        return self.missing

    def _fail(self, why: str, cause: BaseException | None) -> None:
        """Ends Raft on this node, because later commands must not be applied to a wrong state."""
        if not self._has_ended:
            failure = StorageError(why)
            failure.__cause__ = cause
            self.end(failure)
            self._fatal(failure)
        if isinstance(cause, EXIT_EXCEPTIONS):
            raise_from_loop(cause)
