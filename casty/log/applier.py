"""`Applier` applies what is committed to the state machines, and restores their snapshots.

The functions of the state machines run in one task of their own, so a slow one does not delay Raft or cause an
election.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import Any, Final

from casty.base._protocol import FRAME_BYTES_MAX
from casty.base.exceptions import (
    ENDS_PROGRAM,
    for_log,
    line_of,
    raise_from_loop,
    safe_exception,
    text_of,
)
from casty.base.futures import fail, resolve, settle
from casty.base.logs import logger_of
from casty.base.threads import run_in_thread
from casty.errors import (
    ApplyError,
    CastyError,
    CommandRefusedError,
    CommitUncertainError,
    OverloadedError,
    StorageError,
)
from casty.log.machines import (
    RETIRED,
    ApplyCallback,
    CreateSnapshot,
    RestoreSnapshot,
    StateMachine,
    StateMachines,
)
from casty.log.reentrancy import CallbackCalls
from casty.log.requests import REPLICAS, ClientRequest, original
from casty.log.skips import Skips, failed_here, name_of, unreadable
from casty.log.snapshot_data import SnapshotData, read_contents
from casty.log.snapshotter import SnapshotSchedule, Snapshotter
from casty.raft.events import Committed, Restored, Stored
from casty.raft.types import Entry, EntryKind, Index, Millis, Snapshot
from casty.replicated.lease_table import LEASES, PendingLeases
from casty.replicated.sessions import LOST, NOTHING, Applied, Response, Status
from casty.replicated.store import decode_batch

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
        """Forgets the estimate if the state machines have been idle for long."""
        if idle_seconds > FORGET_SECONDS:
            self.seconds, self._last, self.is_slow = 0.0, 0.0, False

    def note(self, seconds: float) -> None:
        """Adds a measurement. A single high value counts little, because it may be a snapshot or a pause."""
        limit = max(self._last, self.seconds * OUTLIER_FACTOR)
        self.seconds += (min(seconds, limit) - self.seconds) / WINDOW
        self._last = seconds
        self.is_slow = max(seconds, self.seconds) > FAST_SECONDS


AHEAD_MAX = 65_536
AHEAD_BYTES_MAX = 64 << 20
"""Limits of what may wait to be applied. Further commands are refused, because they would only fill the
memory."""

LOAD_BYTES: Final = 1 << 20
"""How much is read from the store at a time."""

RESULT_BYTES_MAX: Final = FRAME_BYTES_MAX - 1024
"""A longer result would not fit the answer to another node. It is the same on all members (spec SESSION-3)."""

HEADER_BYTES_MAX: Final = 96
_LEASES: Final = LEASES.encode()
"""The header of a command for `$leases` names it within so many bytes, also in a recovered log."""

SKIPPED: Final = "the command was skipped"

YIELD_EVERY = 512
YIELD_SECONDS = 0.005
"""Limits of commands, and of time, after which other tasks run. Callbacks that never await must not block the
loop."""


class Applier:
    """Applies committed entries. It keeps those for a state machine that is not there yet (spec COMMIT-3).

    `decode` reads the commands; `encode` writes what the state machines return. `read` reads committed entries
    that are not in memory, like `Storage.read_entries`. `save` stores a snapshot of the state after an index,
    and compacts the log; `read_chunk` is `Storage.read_chunk`. `fatal` ends Raft on this node: it is called if
    a state cannot be restored or a command cannot be read, because the state would then be wrong. `skips` names
    the entries to leave out. `snapshot_every` and `random` are those of `SnapshotSchedule`.
    """

    def __init__(
        self,
        decode: Callable[[bytes], object],
        encode: Callable[[object], bytes],
        read: Callable[[Index, int], Awaitable[tuple[Entry, ...]]],
        save: Callable[[Index, SnapshotData], Awaitable[bool]],
        read_chunk: Callable[[Snapshot, int, int], bytes],
        fatal: Callable[[StorageError], None],
        *,
        snapshot_every: int | None = None,
        skips: Skips | None = None,
        random: Random | None = None,
    ) -> None:
        self.on_late_renewal: Callable[[object], None] = lambda proposal: None
        """Called with each renewal that is committed, but must wait until it is applied."""
        self.last_time = Millis(0), 0.0
        """The time of the log after the last entry that was applied here, and that of the event loop then."""
        self.last_applied = Index(0)
        self.machines = StateMachines()
        self.calls = CallbackCalls()
        self.proposed: dict[object, ClientRequest] = {}
        """The requests that this node appends for a caller, by proposal. It need not decode them."""
        self.renewals: dict[object, tuple[str, int]] = {}
        """The name and the token of the lease that a proposal renews."""
        self._decode = decode
        self._encode = encode
        self._read = read
        self._read_chunk = read_chunk
        self._fatal = fatal
        self._skips = skips or Skips()
        self._schedule = SnapshotSchedule(snapshot_every, random)
        self.snapshotter = Snapshotter(self.machines, self.calls, self._schedule, save, self._wake)
        self._work: deque[Committed | Stored | Restored] = deque()
        self._pending_leases = PendingLeases()
        self._restoring: Snapshot | None = None
        self._awaited: str | None = None
        """The name of the state machine that the next entry or snapshot needs, if it was not there."""
        self._wakeup: asyncio.Future[None] | None = None
        self._ended: CastyError | None = None
        self._waiting: list[tuple[Index, asyncio.Future[None]]] = []
        """The callers that wait until everything up to an index is applied."""
        self._in_a_row = 0
        """Entries handled since other tasks last ran."""
        self._yield_at = 0.0
        self._apply_time = ApplyTime()
        self._waiting_bytes = 0
        """The size of the committed entries that are not applied yet."""

    # ----------------------------------------------------------------------------------- what others call

    @property
    def lack(self) -> str | None:
        """What the next item needs that this node does not have; None if nothing is missing."""
        if not self._work or self._is_ready_for(self._work[0]):
            return None
        name = self._awaited or ""
        if name.startswith(RETIRED):
            return f"a snapshot needs retire({name.removeprefix(RETIRED)!r}), because that state is dropped"
        if isinstance(self._work[0], Restored):
            return f"a snapshot needs {f'replicate({name!r}, ...)' if name else 'set_snapshot_callbacks()'}"
        if name.startswith("$"):
            return "the next entry needs a newer version of Casty"
        return f"the next entry needs {f'replicate({name!r}, ...)' if name else 'set_apply_callback()'}"

    @property
    def unrestored(self) -> list[Snapshot]:
        """The snapshots whose data is still needed here."""
        waiting = [item.snapshot for item in self._work if isinstance(item, Restored)]
        return waiting if self._restoring is None else [self._restoring, *waiting]

    def set_apply_callback(self, callback: ApplyCallback) -> None:
        """See `StateMachines.set_apply_callback`."""
        self.machines.set_apply_callback(callback)
        self._wake()

    def set_snapshot_callbacks(self, create: CreateSnapshot, restore: RestoreSnapshot) -> None:
        """See `StateMachines.set_snapshot_callbacks`."""
        self.machines.set_snapshot_callbacks(create, restore)
        self._wake()

    def add(self, name: str, machine: StateMachine[Any, Any]) -> None:
        """See `StateMachines.add`."""
        self.machines.add(name, machine)
        self._wake()

    def submit(self, item: Committed | Stored | Restored) -> None:
        """Queues what Raft hands over. Without a state machine of the user, a command for one is done when it
        is committed.

        If too much waits already, entries that no caller waits for leave the memory, and are read again later.
        """
        self._note_leases(item)
        if isinstance(item, Committed) and not self.machines.is_active:
            for index, proposal in item.proposals.items():
                entry = item.entries[index - item.first_index]
                if not self.machines.applies(_machine_of(entry)):
                    settle(proposal, Applied(index, NOTHING))
        if isinstance(item, Committed) and self._waiting_bytes > AHEAD_BYTES_MAX and not item.proposals:
            item = Stored(item.first_index, Index(item.first_index + len(item.entries) - 1))
        if isinstance(item, Committed):
            self._waiting_bytes += sum([len(entry.data) for entry in item.entries])
        elif isinstance(item, Stored) and self._work and isinstance(last := self._work[-1], Stored):
            self._work.pop()
            item = Stored(last.first_index, item.last_index)
        self._work.append(item)
        self._wake()

    def _note_leases(self, item: Committed | Stored | Restored) -> None:
        """Answers the renewals that will certainly succeed, before they are applied (spec LEASE-4)."""
        pending = self._pending_leases
        if not isinstance(item, Committed):
            pending.skip_to(item.last_index if isinstance(item, Stored) else item.snapshot.last_included_index)
            return
        for index, entry in enumerate(item.entries, item.first_index):
            if entry.data.find(_LEASES, 0, HEADER_BYTES_MAX) < 0:
                continue
            if self._skips.names(Index(index)):
                pending.skip_to(index)
            proposal = item.proposals.get(Index(index))
            lease = self.renewals.get(proposal)
            if lease is not None and pending.will_hold(self.machines.leases, *lease, self.last_applied):
                settle(proposal, Applied(Index(index), NOTHING, index))
            elif lease is not None:
                self.on_late_renewal(proposal)
            pending.note(index, entry.data, self.last_applied)

    def retire(self, name: str) -> None:
        """See `StateMachines.retire`."""
        self.machines.retire(name)
        self._wake()

    def refuse_load(self, ahead: int, seconds: float | None) -> None:
        """Raises OverloadedError if one more command, behind `ahead` others, would wait too long."""
        if not self.machines.is_active:
            return
        if self._apply_time.is_slow and self._wakeup is not None:
            self._apply_time.age(asyncio.get_running_loop().time() - self._yield_at)
        wait = ahead * self._apply_time.seconds
        if ahead > AHEAD_MAX or self._waiting_bytes > AHEAD_BYTES_MAX:
            text = f"{ahead:,} commands, {self._waiting_bytes:,} bytes of them committed,"
            raise OverloadedError(f"{text} are not applied yet; nothing was appended")
        if wait and seconds is not None and wait + self._apply_time.seconds > seconds * WAIT_SHARE:
            text = f"{ahead:,} commands wait for the apply callback, about {wait:.1f} s by the last ones"
            raise OverloadedError(f"{text}; the timeout is {max(seconds, 0):.3g} s; nothing was appended")

    def applied(self, index: Index) -> asyncio.Future[None]:
        """A future that is done when everything up to `index` is applied; at once if there is no state machine.

        It fails with the error that ends this applier. Each call has its own future, so the caller may cancel
        it.
        """
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if self._ended is not None:
            done.set_exception(self._ended)
        elif not self.machines.is_active or self.last_applied >= index:
            done.set_result(None)
        else:
            self._waiting.append((index, done))
        return done

    def _note_applied(self, index: Index) -> None:
        self.last_applied = index
        for wanted, done in self._waiting:
            if wanted <= index:
                resolve(done, None)
        self._waiting = [(wanted, done) for wanted, done in self._waiting if not done.done()]

    def end(self, error: CastyError) -> None:
        """Ends this applier after the current command. All waiting calls get this error."""
        self._ended = self._ended or error
        self._work.clear()
        waiting, self._waiting = self._waiting, []
        for _, done in waiting:
            fail(done, self._ended)
        self.snapshotter.end(error)
        self._wake()

    async def run(self) -> None:
        """Applies commands and takes snapshots until ended or cancelled."""
        self.calls.task, snapshotter = asyncio.current_task(), self.snapshotter
        try:
            while self._ended is None:
                if self._work and self._is_ready_for(self._work[0]):
                    await self._do(self._work.popleft())
                elif not snapshotter.is_wanted:
                    if self._in_a_row and self._apply_time.is_slow:
                        self._measure()
                    self._wakeup = asyncio.get_running_loop().create_future()
                    self.calls.is_idle = True
                    await self._wakeup
                    self.calls.is_idle = False
                    self._wakeup = None
                    self._others_ran()
                if self._schedule.is_due(self.last_applied):
                    snapshotter.request_if_possible()
                if snapshotter.is_wanted:
                    await snapshotter.take(self.last_applied)
        finally:
            snapshotter.cancel()

    # ------------------------------------------------------------------------------------------- applying

    def _wake(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    def _is_ready_for(self, item: Committed | Stored | Restored) -> bool:
        """Whether the state machines are there that this item needs next, as far as it was read."""
        has = self.machines.restores if isinstance(item, Restored) else self.machines.knows
        return self._awaited is None or has(self._awaited)

    async def _do(self, item: Committed | Stored | Restored) -> None:
        match item:
            case Stored():
                await self._load(item)
            case Restored(snapshot):
                self._restoring = snapshot
                await self._restore(snapshot)
                self._restoring = None
            case Committed():
                await self._apply(item)

    async def _load(self, item: Stored) -> None:
        """Reads the first entries of the item from the store, and puts them before the rest of it."""
        first, last = item
        try:
            entries = (await self._read(first, LOAD_BYTES))[: last - first + 1]
        except StorageError as error:
            if self._ended is None:
                self._fail(str(error), error)
            return
        if self._ended is not None:
            return
        if not entries:  # the next snapshot to restore has replaced them, and all other entries before it
            while self._work and not isinstance(self._work[0], Restored):
                self._drop(self._work.popleft())
            return
        if first + len(entries) <= last:
            self._work.appendleft(Stored(Index(first + len(entries)), last))
        self._waiting_bytes += sum(len(entry.data) for entry in entries)
        self._work.appendleft(Committed(first, entries, {}))

    def _drop(self, item: Committed | Stored | Restored) -> None:
        """Forgets entries that will not be applied, because a snapshot contains them."""
        if isinstance(item, Committed):
            self._waiting_bytes -= sum(len(entry.data) for entry in item.entries)
            for proposal in item.proposals.values():
                settle(proposal, CommitUncertainError("only a snapshot contains the outcome of the command"))

    async def _apply(self, item: Committed) -> None:
        """Applies entries, until one needs a state machine that is not there yet."""
        first_index, entries, proposals = item
        time, schedule = asyncio.get_running_loop().time, self._schedule
        for place, entry in enumerate(entries):
            index = Index(first_index + place)
            await self._apply_one(index, entry, proposals.get(index))
            if self._is_stopped:
                if self._awaited is not None:
                    self._work.appendleft(Committed(index, entries[place:], proposals))
                return
            self.last_applied = index
            if self._waiting:
                self._note_applied(index)
            schedule.bytes += (size := len(entry.data))
            self._waiting_bytes -= size
            self._in_a_row += 1
            self.last_time = self.machines.time, (now := time())
            if self._in_a_row >= YIELD_EVERY or now >= self._yield_at:
                await self._let_others_run()
                if self._ended is not None:
                    return

    @property
    def _is_stopped(self) -> bool:
        """Whether the next entry cannot be applied, or not yet."""
        return self._ended is not None or self._awaited is not None

    async def _let_others_run(self) -> None:
        """Lets other tasks run. That is due after YIELD_EVERY commands or YIELD_SECONDS."""
        self._measure()
        self.calls.is_idle = True
        await asyncio.sleep(0)
        self.calls.is_idle = False
        self._others_ran()

    def _measure(self) -> None:
        now = asyncio.get_running_loop().time()
        self._apply_time.note((now - self._yield_at + YIELD_SECONDS) / self._in_a_row)

    def _others_ran(self) -> None:
        self._in_a_row = 0
        self._yield_at = asyncio.get_running_loop().time() + YIELD_SECONDS

    def _is_skipped(self, index: Index, entry: Entry) -> bool:
        try:
            return self._skips.skips(index, entry)
        except ValueError as error:
            self._fail(str(error))
            return False

    async def _apply_one(self, index: Index, entry: Entry, proposal: object | None) -> None:
        """Applies a command, unless its session has executed it before, or notes the state machine that it
        needs and that is not there yet."""
        self._awaited = None
        if self._skips and self._is_skipped(index, entry):
            self._skip(index, entry, proposal)
            return
        if entry.kind is not EntryKind.COMMAND or self._ended is not None:
            return
        machines = self.machines
        if not machines.is_active and not machines.knows(name := _machine_of(entry)):
            self._awaited = name  # an entry that cannot be read does no harm yet
            return
        try:
            known = self.proposed.get(proposal)
            place, request = original(index, entry.data) if known is None else (index, known)
            if not machines.knows(request.machine):
                self._awaited = request.machine
                return
            at = machines.position(place, entry.term, request.time)
            response = machines.answer(place, request)
            decode = decode_batch if request.machine == REPLICAS else self._decode
            command = decode(request.command) if response is None else None
        except BaseException as problem:  # the class of a command may run its own code
            self._fail(unreadable(index, entry, text_of(problem)), problem)
            return
        result, session = None, request.session
        if response is None:
            try:
                result = machines.apply(request.machine, command, at)
                if result is not None and inspect.isawaitable(result):
                    result = await self.calls.run_callback(result)
                response = NOTHING if result is None or not session else self._response(result)
            except BaseException as raised:
                error = safe_exception(raised)
                if self.calls.ends_task(error):
                    raise
                if (response := self._note_error(index, entry, request, error, proposal)) is None:
                    return
            if session:
                machines.sessions.executed(request, response)
                machines.results.note(place, machines.kind_of(request.machine, command), response)
        if proposal is not None:
            settle(proposal, Applied(index, response, result))

    def _skip(self, index: Index, entry: Entry, proposal: object | None) -> None:
        """Leaves an entry out. If its header can be read, it counts for its session (spec COMMIT-5)."""
        logger.warning("entry %s is skipped, as skip_entries says", name_of(index, entry))
        text = f"entry {index} is committed, but was skipped, as skip_entries says"
        with contextlib.suppress(ValueError):
            place, request = original(index, entry.data)
            if request.session:
                machines = self.machines
                machines.position(place, entry.term, request.time)
                earlier = machines.sessions.earlier_response(request, machines.time)
                settle(proposal, Applied(index, earlier or machines.leave_out(request, SKIPPED)))
        settle(proposal, ApplyError(text))

    def _response(self, result: object) -> Response:
        """The response for what a state machine returned. `$leases` returns a failure itself."""
        try:
            response = result if isinstance(result, Response) else Response(Status.OK, self._encode(result))
        except Exception as problem:
            if isinstance(problem.__cause__, MemoryError):
                raise
            text = f"the result, of type {type(result).__qualname__}, cannot be sent: {text_of(problem)}"
            return Response(Status.FAILED, LOST + text.encode(errors="replace"))
        if len(response.data) > RESULT_BYTES_MAX:
            text = f"the result has {len(response.data):,} bytes; the limit is {RESULT_BYTES_MAX:,}"
            return Response(Status.FAILED, LOST + text.encode())
        return response

    def _note_error(
        self, index: Index, entry: Entry, request: ClientRequest, error: BaseException, proposal: object | None
    ) -> Response | None:
        """Reports that a state machine raised, and returns the response; None if the error stops this
        member."""
        where = f"state machine {request.machine!r}" if request.machine else "the apply callback"
        level = logging.DEBUG if isinstance(error, CommandRefusedError) else logging.ERROR
        text = "%s raised %s on entry %d, which is committed"
        logger.log(level, text, where, line_of(error), index, exc_info=for_log(error))
        what = text_of(error, repr)
        # After these two, the callback may have made half of its change, on this node only.
        if isinstance(error, ENDS_PROGRAM):
            self._fail(f"the program ended while {where} handled entry {index}", error)
        elif self.machines.is_local_error(request.machine, error):
            self._fail(failed_here(index, entry, f"{where} raised {what}"), error)
        else:
            failure = ApplyError(f"entry {index} is committed, but {where} raised {what}")
            failure.__cause__ = error
            settle(None if request.session else proposal, failure)
            return Response(Status.FAILED, what.encode(errors="replace"))
        settle(proposal, CommitUncertainError(f"the command is committed, but this node has failed: {what}"))
        return None

    async def _restore(self, snapshot: Snapshot) -> None:
        """Restores a snapshot, or notes the state machine that it needs and that is not there yet."""
        index, read = snapshot.last_included_index, partial(self._read_chunk, snapshot)
        try:
            contents = await run_in_thread(read_contents, read, snapshot.size)
            missing = (name for name in contents.states if not self.machines.restores(name))
            self._awaited = next(missing, None)
            if self._awaited is not None:
                if self.machines.is_active:
                    logger.error(
                        "a snapshot came, but there is no callback to restore it: see set_snapshot_callbacks"
                    )
                self._work.appendleft(Restored(snapshot))
                return
            await self.machines.restore(read, contents)
        except BaseException as raised:
            error = safe_exception(raised)
            if self.calls.ends_task(error):
                raise
            self._fail(f"the snapshot that ends at {index} cannot be restored: {text_of(error, repr)}", error)
            return
        self._schedule.last_index, self._schedule.last_bytes = index, snapshot.size
        self._note_applied(index)
        for name in self._skips.up_to(index):
            text = "entry %s is not skipped here: the state is that of a snapshot that ends at %d"
            logger.warning(text, name, index)

    def _fail(self, why: str, cause: BaseException | None = None) -> None:
        """Ends Raft on this node, because later commands must not be applied to a wrong state."""
        failure = StorageError(why)
        failure.__cause__ = cause
        self.end(failure)
        self._fatal(failure)
        if isinstance(cause, ENDS_PROGRAM):
            raise_from_loop(cause)


def _machine_of(entry: Entry) -> str:
    """The name of the state machine that gets this command; empty if it cannot be read."""
    try:
        return original(Index(0), entry.data)[1].machine
    except ValueError:
        return ""
