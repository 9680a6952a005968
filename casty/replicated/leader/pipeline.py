"""The write pipeline: owns the leader's pending state and appends its writes in batches (spec REPLICA-8).

How it works.

1. It waits until the store has passed every entry of its log, also its own. It then copies the store.
2. The scheduler runs one transaction after the other on that copy, the pending state.
3. The writes of one time slice are one batch. The leader does not wait for the commit, so many messages for one
   actor are in flight.
4. If a batch has no effect, or the term ends, it drops the pending state and begins at 1.

What must never happen: an answer leaves before its batch is applied. It may come from a state that never
exists. That is also true of a failure, of the answer to a copy, and of "expired". So such a batch may have no
writes.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from casty.base import platform
from casty.base.futures import fail, settle
from casty.base.timer import Timer
from casty.errors import CastyError, DiskFullError, NotExecutedError
from casty.log.calls.leader_route import PAUSE_SECONDS
from casty.log.calls.log_service import UnsupportedError
from casty.log.host import RaftHost
from casty.network.node import Node
from casty.raft.types import Index, NodeId
from casty.replicated.leader.admission import AdmissionPolicy, Priority
from casty.replicated.leader.memory_quota import MemoryQuota
from casty.replicated.leader.sessions import Sessions
from casty.replicated.protocol.requests import Answer, failure, refusal
from casty.replicated.scheduling.request_queues import Caller
from casty.replicated.scheduling.scheduler import Kind, Scheduler, SliceObserver
from casty.replicated.store.clock import LogClock
from casty.replicated.store.keys import Channel
from casty.replicated.store.pending import PendingState
from casty.replicated.store.state_machine import BOOKKEEPING_BYTES, Store, Writes, revisions

BATCH_BYTES = 1 << 20
"""A batch ends at this size, so that a follower applies it in a few milliseconds. A larger transaction has its
own."""

MAX_BATCHES_IN_FLIGHT: Final = 4
"""While so many batches are not applied, work waits and makes the next one larger. With fewer, a message often
waits for a whole commit before its own begins."""

HEAD_BYTES: Final = 64
"""What a batch needs besides its writes: the stamps and the time."""


LIMITED: Final = (Kind.CLIENTS, Kind.TIMERS, Kind.OUTBOX, Kind.BACKGROUND)
WRITING: Final = (Kind.RENEWALS, *LIMITED)
"""The kinds of work that need the pending state. A renewal must not wait for the limit of open batches."""

type Operation[T] = Callable[[PendingState], T]
"""A change that the leader makes outside any actor, such as a repair."""


class WriteTooLargeError(Exception):
    """A write exceeds its size limit. `response` is the failure to report to the sender."""

    def __init__(self, size: int, limit: int) -> None:
        super().__init__(f"its changes and its reply have {size:,} bytes; the limit is {limit:,}")
        self.response = failure("MessageTooLargeError", str(self))


class PipelineObserver:
    """Hears what the leader does. The default methods do nothing."""

    def pending_state_begins(self) -> None:
        """Called with a new pending state. All that was known of the last one is void."""

    def message_sent(self, channel: Channel) -> None:
        """Called when a transaction has put a message into the outbox."""

    def writes_refused(self, error: CastyError) -> None:
        """Called when this member can append no batch for now, because it does not lead, for example."""


@dataclass(slots=True)
class _Waiters:
    """What waits until one batch is applied."""

    answers: dict[Caller, list[Answer]] = field(default_factory=dict[Caller, list[Answer]])
    callbacks: list[Callable[[CastyError | None], None]] = field(
        default_factory=list[Callable[[CastyError | None], None]]
    )
    is_limited: bool = False
    """The batch has more than renewals, so it counts for the limit."""

    def end(self, error: CastyError | None) -> None:
        for caller, answers in self.answers.items():
            promised = sum([len(data) for _, _, data in answers])
            caller.respond(
                answers if error is None else [refusal(each[0], error) for each in answers], promised
            )
        for callback in self.callbacks:
            callback(error)


class Pipeline(SliceObserver):
    """Steps of the kinds in WRITING run only while there is a pending state. They may use it without a
    check."""

    pending: PendingState
    sessions: Sessions
    """Both are valid while `is_ready`."""

    def __init__(self, node: Node, host: RaftHost, store: Store, clock: LogClock, scheduler: Scheduler) -> None:
        self.is_ready = False
        self.bytes_max = host.proposals.bytes_max - BOOKKEEPING_BYTES
        """The limit for the writes and the reply of one transaction."""
        self.limit = MemoryQuota(node, host, store)
        self._node = node
        self._host = host
        self.store = store
        self._clock = clock
        self._scheduler = scheduler
        self._observers: list[PipelineObserver] = []
        self._first_index: Index | None = None
        """That of the term which `_stamps` belong to."""
        self._revisions: Iterator[bytes] = iter(())
        self._next = _Waiters()
        self._open = 0
        self._open_limited = 0
        self._operations: deque[tuple[Operation[object], asyncio.Future[object]]] = deque()
        self._pause = Timer(self._begin)
        self._catching_up: asyncio.Future[None] | None = None
        scheduler.pause(WRITING)
        scheduler.subscribe(self)
        host.cluster.on_leader(self._begin)
        node.on_tick(self._tick)

    def subscribe(self, observer: PipelineObserver) -> None:
        self._observers.append(observer)

    def refusal(self) -> CastyError | None:
        """Why this member takes no request that writes; None if it does."""
        if not self._host.proposals.leads:
            return NotExecutedError(f"node {self._node.known_as} does not lead")
        if why := self._host.compatibility.batch_refusal:
            return UnsupportedError(f"{why}, and replicated actors and leases need one on every member")
        return None

    # ------------------------------------------------------------------------------------- the pending state

    def _begin(self) -> None:
        """Copies the store as soon as it has passed the whole log. May be called at any time."""
        raft, error = self._host.raft, self.refusal()
        first_index = None if raft is None else raft.first_index_of_term
        if error is not None or first_index != self._first_index:
            self._drop()
        if error is not None:
            self._refuse_waiting(error)
            return
        assert first_index is not None, "this node leads"
        if first_index != self._first_index:
            self._first_index = first_index
            self._revisions = revisions(first_index)
        if self.is_ready or self._open:  # the last open batch calls this again
            return
        if self._host.policy.is_transferring:
            self._begin_later()
        elif self._host.applier.in_store.value < first_index:
            self._begin_after(first_index)
        else:
            self._copy_store()

    def _begin_later(self) -> None:
        self._pause.set(self._node.loop, self._node.loop.time() + PAUSE_SECONDS)

    def _begin_after(self, index: Index) -> None:
        def begin(reached: asyncio.Future[None]) -> None:
            if not reached.cancelled():
                self._begin()

        if self._catching_up is not None:
            self._catching_up.cancel()
        self._catching_up = self._host.applier.in_store.reached(index)
        self._catching_up.add_done_callback(begin)

    def _copy_store(self) -> None:
        self.pending = PendingState(self.store, self._revisions)
        self.sessions = Sessions(self.pending, platform.current().random.randbytes)
        self.is_ready = True
        self._scheduler.resume(WRITING)
        for observer in self._observers:
            observer.pending_state_begins()

    def _drop(self) -> None:
        """Forgets the pending state. The open batches still get their outcomes."""
        if self.is_ready:
            self.is_ready = False
            self._scheduler.pause(WRITING)
            del self.pending, self.sessions  # they would keep the memory of an old state
            waiters, self._next = self._next, _Waiters()
            waiters.end(NotExecutedError("the leader has not appended it"))

    def _refuse_waiting(self, error: CastyError) -> None:
        operations, self._operations = self._operations, deque()
        for _, outcome in operations:
            fail(outcome, error)
        for observer in self._observers:
            observer.writes_refused(error)

    def _tick(self) -> None:
        self._begin()
        if self.is_ready and self.sessions.first_idle(self._clock.now()) is not None:
            self._scheduler.add(Kind.BACKGROUND, self._end_idle_session)

    def _end_idle_session(self) -> bool:
        if (session := self.sessions.first_idle(self.pending.now)) is not None:
            self.commit(Writes(), Priority.EXEMPT)
            self.sessions.close(session)
        return session is not None

    def end(self, error: CastyError) -> None:
        """Fails all that waits, because Raft ends on this node."""
        self._drop()
        self._refuse_waiting(error)
        self._pause.cancel()

    def hand_over(self, successor: NodeId, why: str) -> None:
        """Appends the present batch, and lets that voter lead. Meanwhile no transaction runs."""
        self._append_batch()
        self._host.policy.transfer(successor, why)
        self._drop()
        self._begin_later()

    # ------------------------------------------------------------------------------------------ transactions

    def is_committed(self, key: bytes) -> bool:
        return self.store.data.get(key) is not None

    def commit(
        self,
        writes: Writes,
        priority: Priority,
        *,
        reply_bytes: int = 0,
        sent: Sequence[Channel] = (),
        max_bytes: int | None = None,
    ) -> int:
        """Admit `writes` and add them to the next batch. They are durable only once that batch is applied.

        Args:
            writes: The changes, to which this adds the entries of change feeds. May be empty.
            priority: Determines whether the write proceeds when space runs out.
            reply_bytes: Space for the reply or session record that the caller adds to the same batch.
            sent: The outbox channels to which `writes` adds messages.
            max_bytes: Size limit for the writes and the reply. Defaults to the capacity of a log entry.

        Returns:
            The size of the writes in bytes.

        Raises:
            WriteTooLargeError: The size limit is exceeded. Nothing changed.
            NotExecutedError: Memory or disks are too full for this priority. Nothing changed.
        """
        pending = self.pending
        size = pending.complete(writes)
        total = size + reply_bytes
        if max_bytes is None:
            max_bytes = self._host.proposals.bytes_max - HEAD_BYTES
        if total > max_bytes:
            raise WriteTooLargeError(total, max_bytes)
        if pending.data.size >= self.limit.least or not self._host.disks.has_space(pending.size + total):
            self._enforce(AdmissionPolicy(pending, writes, priority, reply_bytes), total)
        if pending.size and pending.size + total > min(BATCH_BYTES, self.bytes_max):
            self._append_batch()
        self._next.is_limited |= priority is not Priority.RENEWAL
        if size:
            pending.add(writes, size)
        for channel in sent:
            for observer in self._observers:
                observer.message_sent(channel)
        return size

    def require_space(self, size: int, priority: Priority) -> None:
        """Raise NotExecutedError unless `size` bytes would be admitted, for work that cannot stop halfway."""
        self._enforce(AdmissionPolicy(self.pending, Writes(), priority, size), size)

    def _enforce(self, policy: AdmissionPolicy, size: int) -> None:
        share = policy.memory_share()
        if share is not None and (store_full := self.limit.refusal(self.pending.data.size, share)):
            raise store_full
        allowance = policy.disk_allowance(size)
        if allowance is None:
            return
        disks = self._host.disks
        batch_size = self.pending.size + size
        error = disks.refusal(batch_size, allowance.reserve_share)
        if isinstance(error, DiskFullError) and allowance.while_it_fits and disks.fits(batch_size):
            return
        if error is not None:
            raise error

    def answer(self, caller: Caller, answer: Answer) -> None:
        """Sends the answer when the next batch is applied."""
        if (answers := self._next.answers.get(caller)) is None:
            answers = self._next.answers[caller] = []
        answers.append(answer)
        caller.promise(len(answer[2]))

    def when_applied(self, callback: Callable[[CastyError | None], None]) -> None:
        """Calls the function with the outcome of the next batch: None if it has taken effect."""
        self._next.callbacks.append(callback)

    def change[T](self, operation: Operation[T]) -> asyncio.Future[T]:
        """Does a small change as background work, also if the disks are full.

        The future has the result when its batch is applied. It fails with NotExecutedError, or with
        CommitUncertainError if the term has ended meanwhile.
        """
        outcome = self._node.loop.create_future()
        if (error := self.refusal()) is not None:
            fail(outcome, error)
        else:
            self._operations.append((operation, outcome))
            self._scheduler.add(Kind.BACKGROUND, self._run_operation)
        return outcome

    def _run_operation(self) -> bool:
        if self._operations:
            operation, outcome = self._operations.popleft()
            self.commit(Writes(), Priority.EXEMPT)
            result = operation(self.pending)
            self.when_applied(lambda error: settle(outcome, error or result))
        return bool(self._operations)

    # ----------------------------------------------------------------------------------------------- batches

    def slice_begins(self) -> None:
        if self.is_ready and (raft := self._host.raft) is not None and self.refusal() is None:
            self.pending.advance(self._clock.now(), raft.commit_index)
        elif self.is_ready:
            self._begin()

    def step_failed(self) -> None:
        self._drop()
        self._begin_later()

    def slice_ends(self) -> None:
        if self.is_ready:
            self._host.loop.run_after(self._append_batch)

    def _append_batch(self) -> None:
        waiters = self._next
        if not (self.pending.size or waiters.answers or waiters.callbacks):
            return
        self._next = _Waiters()
        self.sessions.write_changes()
        batch = self.pending.take_batch()
        self._open += 1
        self._open_limited += waiters.is_limited
        if self._open_limited >= MAX_BATCHES_IN_FLIGHT:
            self._scheduler.pause(LIMITED)
        self._host.proposals.propose(batch.encode(), partial(self._end_batch, waiters), batch)

    def _end_batch(self, waiters: _Waiters, error: CastyError | None) -> None:
        self._open -= 1
        self._open_limited -= waiters.is_limited
        if error is not None:
            self._drop()
        if not self.is_ready:
            self._begin_later()  # the core may refuse batches for a while, and each attempt copies the store
        elif waiters.is_limited and self._open_limited == MAX_BATCHES_IN_FLIGHT - 1:
            self._scheduler.resume(LIMITED)
        waiters.end(error)
