"""`CallbackApplier` gives the committed values to the apply callback, and takes and restores its snapshots.

The user's functions run in one task of their own, so a slow one delays neither Raft nor the store.

How a snapshot gets both states of one moment. The store is never behind the callback. So the store is copied
first, and the callback's state is taken when the callback has reached that index.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, NamedTuple

from casty.base.exceptions import EXIT_EXCEPTIONS, for_log, line_of, safe_exception, text_of
from casty.base.logs import logger_of
from casty.base.threads import run_in_thread
from casty.errors import ApplyError, CastyError, CommitUncertainError, OverloadedError, StorageError
from casty.log.apply import backlog
from casty.log.apply.backlog import AppliedIndex, Backlog, Proposal, ReadEntries, last_index_of, proposal_at
from casty.log.apply.callbacks import Callbacks, LogPosition, is_environment_error
from casty.log.apply.reentrancy import ReentrancyGuard
from casty.log.apply.skips import Skips, failed_here, unreadable
from casty.log.apply.snapshot_format import SnapshotData, read_contents
from casty.log.apply.snapshotter import Snapshotter
from casty.log.entries import is_batch, value_of
from casty.raft.events import Committed, Restored
from casty.raft.types import Entry, EntryKind, Index, Snapshot

logger = logger_of(__name__)

WAIT_SHARE: Final = 0.75
"""The share of its timeout that a command may be expected to take. Under overload each accepted command takes
so long, so without a reserve most would end as uncertain."""

FORGET_SECONDS: Final = 5.0
"""After so long without a command the estimate is forgotten, because the next commands may be different."""

WINDOW: Final = 16
"""About so many measurements make the average."""

OUTLIER_FACTOR: Final = 8
"""A measurement counts at most as so many times the average, unless the one before it was as high."""

FAST_SECONDS: Final = 0.0001
"""A lower estimate refuses almost nothing, so it is not worth correcting."""


class ApplyTime:
    """The recent average time of a command."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.is_slow = False
        """Whether single commands should be measured, too, so that an old high value does not stay."""
        self._last = 0.0

    def age(self, idle_seconds: float) -> None:
        """Forgets the estimate if the callback has been idle for long."""
        if idle_seconds > FORGET_SECONDS:
            self.seconds = 0.0
            self._last = 0.0
            self.is_slow = False

    def record(self, seconds: float) -> None:
        """Adds a measurement. A single high value counts little, because it may be a snapshot or a pause."""
        limit = max(self._last, self.seconds * OUTLIER_FACTOR)
        self.seconds += (min(seconds, limit) - self.seconds) / WINDOW
        self._last = seconds
        self.is_slow = max(seconds, self.seconds) > FAST_SECONDS


AHEAD_MAX = 65_536
"""So many commands may wait to be applied. Further ones are refused, because they would only fill the
memory."""

YIELD_EVERY = 512
YIELD_SECONDS = 0.005
"""Limits of commands, and of time, after which other tasks run. Callbacks that never await must not block the
loop."""


class StoreCopy(NamedTuple):
    """The state of the store after one entry; None if it has got no batch."""

    last_index: Index
    state: Iterator[bytes] | None


class Sources(NamedTuple):
    """Where the entries and snapshots come from."""

    read_entries: ReadEntries
    read_chunk: Callable[[Snapshot, int, int], bytes]
    decode: Callable[[bytes], object]
    """Reads a user's value."""
    skips: Skips


class CallbackApplier:
    """Keeps the commands for a callback that is not set yet (spec COMMIT-3).

    `copy_store` returns the store as it is now. `fail` ends Raft on this node, with a text and its cause.
    """

    def __init__(
        self,
        sources: Sources,
        callbacks: Callbacks,
        calls: ReentrancyGuard,
        snapshotter: Snapshotter,
        copy_store: Callable[[], StoreCopy],
        fail: Callable[[str, BaseException | None], None],
    ) -> None:
        self.applied = AppliedIndex()
        self.backlog = Backlog(sources.read_entries)
        self._sources = sources
        self._callbacks = callbacks
        self._calls = calls
        self._snapshotter = snapshotter
        self._copy_store = copy_store
        self._fail = fail
        self._store_copy: StoreCopy | None = None
        """For the next snapshot. It waits until the callback has reached its index."""
        self._has_state = False
        """The callback has got a command or a snapshot."""
        self._needs_apply = self._needs_restore = False
        self._has_ended = False
        self._in_a_row = 0
        """Entries handled since other tasks last ran."""
        self._yield_at = 0.0
        self._apply_time = ApplyTime()

    @property
    def missing(self) -> str | None:
        """What the next item needs that this node does not have; None if nothing is missing."""
        if self._needs_apply and self._callbacks.apply is None:
            return "the next entry needs set_apply_callback()"
        if self._needs_restore and not self._callbacks.has_snapshots:
            return "a snapshot needs set_snapshot_callbacks()"
        return None

    def pass_to(self, index: Index) -> None:
        """Takes entries up to this one, none of which is for the callback."""
        if self.backlog.items or self.backlog.awaits_snapshot:
            self.backlog.add(Committed(Index(index + 1), (), {}))
        else:
            self.applied.advance(index)
            self._snapshotter.follow(index)

    def check_overload(self, ahead: int, seconds: float | None) -> None:
        """Raises OverloadedError if one more command, behind `ahead` others, would wait too long."""
        if self._apply_time.is_slow and not self.backlog.items:
            self._apply_time.age(asyncio.get_running_loop().time() - self._yield_at)
        wait = ahead * self._apply_time.seconds
        if ahead > AHEAD_MAX or self.backlog.bytes > backlog.MEMORY_BYTES_MAX:
            text = f"{ahead:,} commands, {self.backlog.bytes:,} bytes of them committed,"
            raise OverloadedError(f"{text} are not applied yet; nothing was appended")
        if wait and seconds is not None and wait + self._apply_time.seconds > seconds * WAIT_SHARE:
            text = f"{ahead:,} commands wait for the apply callback, about {wait:.1f} s by the last ones"
            raise OverloadedError(f"{text}; the timeout is {max(seconds, 0):.3g} s; nothing was appended")

    def end(self) -> None:
        """Ends `run` after the current command."""
        self._has_ended = True
        self.backlog.clear()

    async def run(self) -> None:
        """Applies commands and takes snapshots until ended or cancelled."""
        self._calls.begin()
        try:
            while not self._has_ended:
                await self._snapshot_if_wanted()
                await self._do_next()
        finally:
            self._snapshotter.cancel()

    async def _do_next(self) -> None:
        try:
            item = await self.backlog.first()
        except StorageError as error:
            self._fail(str(error), error)
            return
        match item:
            case Committed():
                await self._apply(item)
                self.backlog.remove_first()
            case Restored(snapshot):
                await self._restore(snapshot)
                self.backlog.remove_first()
            case None if not self._has_ended and (self._store_copy or not self._snapshotter.is_wanted):
                if self._in_a_row and self._apply_time.is_slow:
                    self._measure()
                await self._wait()
            case None:
                pass

    async def _wait(self) -> None:
        with self._calls.idle():
            await self.backlog.wait()
        self._start_time_slice()

    async def _wait_for_callback(self) -> None:
        """Waits until nothing is `missing`, or until the end."""
        while (missing := self.missing) is not None and not self._has_ended:
            self._store_copy = None
            self._snapshotter.refuse(missing)
            await self._wait()

    # ------------------------------------------------------------------------------------------- applying

    async def _apply(self, item: Committed) -> None:
        time = asyncio.get_running_loop().time
        for number, entry in enumerate(item.entries, item.first_index):
            index = Index(number)
            if self._store_copy is not None and self._store_copy.last_index < index:
                await self._take_snapshot(self._store_copy)
            if entry.kind is EntryKind.COMMAND and not is_batch(entry) and not self._sources.skips.names(index):
                await self._apply_value(index, entry, proposal_at(item, index))
            if self._has_ended:
                return
            self.applied.advance(index)
            self._in_a_row += 1
            if self._in_a_row >= YIELD_EVERY or time() >= self._yield_at:
                await self._yield_to_loop()
        if not item.entries:
            self.applied.advance(last_index_of(item))

    async def _apply_value(self, index: Index, entry: Entry, proposal: Proposal | None) -> None:
        if self._callbacks.apply is None:  # an entry that cannot be read does no harm yet
            self._needs_apply = True
            await self._wait_for_callback()
        if (apply := self._callbacks.apply) is None or self._has_ended:
            return
        place, data = value_of(index, entry)
        try:
            command = self._sources.decode(data)
        except BaseException as problem:  # the class of a command may run its own code
            self._fail(unreadable(index, entry, text_of(problem)), problem)
            return
        self._has_state = True
        failure: CastyError | None = None
        try:
            result = apply(command, LogPosition(place, entry.term))
            if result is not None and inspect.isawaitable(result):
                await self._calls.run_callback(result)
        except BaseException as raised:
            error = safe_exception(raised)
            if self._calls.ends_task(error):
                raise
            failure = self._report_error(index, entry, error)
        if proposal is not None:
            proposal.end(failure)

    def _report_error(
        self, index: Index, entry: Entry, error: BaseException
    ) -> ApplyError | CommitUncertainError:
        """Logs that the callback has raised, and returns the error for the caller."""
        text = "the apply callback raised %s on entry %d, which is committed"
        logger.error(text, line_of(error), index, exc_info=for_log(error))
        what = text_of(error, repr)
        # After these two, the callback may have made half of its change, on this node only.
        if isinstance(error, EXIT_EXCEPTIONS):
            self._fail(f"the program ended while the apply callback handled entry {index}", error)
        elif is_environment_error(error):
            self._fail(failed_here(index, entry, f"the apply callback raised {what}"), error)
        else:
            failure = ApplyError(f"entry {index} is committed, but the apply callback raised {what}")
            failure.__cause__ = error
            return failure
        return CommitUncertainError(f"the command is committed, but this node has failed: {what}")

    async def _yield_to_loop(self) -> None:
        self._measure()
        with self._calls.idle():
            await asyncio.sleep(0)
        self._start_time_slice()

    def _measure(self) -> None:
        now = asyncio.get_running_loop().time()
        self._apply_time.record((now - self._yield_at + YIELD_SECONDS) / self._in_a_row)

    def _start_time_slice(self) -> None:
        self._in_a_row = 0
        self._yield_at = asyncio.get_running_loop().time() + YIELD_SECONDS

    # ------------------------------------------------------------------------------------------ snapshots

    async def _snapshot_if_wanted(self) -> None:
        self._snapshotter.follow(self.applied.value)
        if self._store_copy is None and self._snapshotter.is_wanted:
            self._store_copy = self._copy_store()
        if self._store_copy is not None and self._store_copy.last_index <= self.applied.value:
            await self._take_snapshot(self._store_copy)

    async def _take_snapshot(self, store: StoreCopy) -> None:
        """The callback has got all commands up to the index of this copy, and no later one."""
        self._store_copy = None
        await self._snapshotter.take(store.last_index, partial(self._data_with, store.state))

    async def _data_with(self, store: Iterator[bytes] | None) -> SnapshotData:
        # A state without a command would keep a version without the callback from reading the snapshot.
        is_needed = self._has_state or (store is None and self._callbacks.apply is not None)
        return SnapshotData(store, await self._callbacks.create() if is_needed else None)

    async def _restore(self, snapshot: Snapshot) -> None:
        index = snapshot.last_included_index
        read = partial(self._sources.read_chunk, snapshot)
        if self._store_copy is not None and self._store_copy.last_index < index:
            self._store_copy = None
        try:
            state = (await run_in_thread(read_contents, read, snapshot.size)).callback
            if state is not None:
                self._needs_restore = True
                if self.missing is not None and self._callbacks.apply is not None:
                    logger.error(
                        "a snapshot came, but there is no callback to restore it: see set_snapshot_callbacks"
                    )
                await self._wait_for_callback()
                if self._has_ended:
                    return
                self._has_state = True
                await self._callbacks.restore(read, state)
        except BaseException as raised:
            error = safe_exception(raised)
            if self._calls.ends_task(error):
                raise
            self._fail(f"the snapshot that ends at {index} cannot be restored: {text_of(error, repr)}", error)
            return
        self._snapshotter.on_restored(snapshot)
        self.applied.advance(index)
