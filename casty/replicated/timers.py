"""`Timers`: on the leader, it runs the timers of all actors in the order of their times (spec REPLICA-14).

A timer that cannot run stays in the store, and holds up nothing. New timers always sort behind it: their times
are not in the past, and their stamps are higher. So a position in the keys is enough to skip it.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import islice
from math import inf

from casty.base.timer import Timer as LoopTimer
from casty.network.node import Node
from casty.raft.types import Millis
from casty.replicated import layout
from casty.replicated.deploys import Deploys
from casty.replicated.executor import Executor
from casty.replicated.layout import DEAD, DUE, TIMERS, Channel, Timer
from casty.replicated.leader import Leader
from casty.replicated.scheduler import Kind, Scheduler, SliceObserver
from casty.replicated.store import Writes
from casty.replicated.stored_messages import StoredMessages


class Timers(StoredMessages, SliceObserver):
    """A million timers that are not due cost nothing, because it looks only at the first."""

    def __init__(
        self, node: Node, leader: Leader, scheduler: Scheduler, executor: Executor, deploys: Deploys
    ) -> None:
        super().__init__(node, leader, scheduler, executor, deploys)
        self.next_time = inf
        """No timer that can run is due before this time, except those of the present time slice."""
        self._start = DUE
        """The timers of all lower due keys wait."""
        self._starts: dict[str, bytes] = {}
        """The same for the keys of one actor, if one of its timers waits."""
        self._skipped: OrderedDict[bytes, None] = OrderedDict()
        """The keys of the timers that wait, in the order of their times."""
        self._alarm = LoopTimer(self._wake)
        scheduler.subscribe(self)

    def pending_state_begins(self) -> None:
        self.problems.clear()
        self._skipped.clear()
        self._starts.clear()
        self._start = DUE
        self.next_time = 0
        self._wake()

    def end(self) -> None:
        self._alarm.cancel()

    def overdue_seconds(self, now: Millis) -> float:
        """How long the oldest timer has been due. Only the leader knows it; on other members it is 0."""
        if not self._leader.is_ready:
            return 0.0
        skipped = [layout.due_time(key) for key in islice(self._skipped, 1)]
        return (now - min(now, self.next_time or now, *skipped)) / 1000

    def _tick(self) -> None:
        super()._tick()
        if not self.problems:
            self._starts.clear()
        if self.next_time < inf:  # the clocks may have jumped
            self._wake()

    def _wake(self) -> None:
        if self._leader.is_ready:
            self._scheduler.add(Kind.TIMERS, self._run_next)

    def slice_ends(self) -> None:
        if not self._leader.is_ready:
            return
        pending, loop = self._leader.pending, self._node.loop
        due = pending.data.first(DUE, self._start)
        self.next_time = inf if due is None else layout.time_of(due[len(DUE) :])
        if self.next_time <= pending.now:
            self._wake()
        else:
            self._alarm.set(loop, None if due is None else loop.time() + (self.next_time - pending.now) / 1000)

    def _run_next(self) -> bool:
        pending = self._leader.pending
        due = pending.data.first(DUE, self._start)
        if due is None or layout.time_of(due[len(DUE) :]) > pending.now:
            return False
        key = layout.timer_key(due)
        if key not in self.problems:
            self._run_timer(key)
        if key in self.problems:
            self._start = due + b"\0"
            self._skipped[key] = None
        return True

    def run_due(self, address: str, time: int) -> bool:
        """Runs the next timer of this actor that was due at that time. Returns False if there is none."""
        key = self._leader.pending.data.first(layout.prefix_of(TIMERS, address), self._starts.get(address, b""))
        if key is None or layout.due_time(key) > time:
            return False
        self._run_timer(key)
        return True

    def _retry(self, waiting: bytes) -> None:
        self._run_timer(waiting)
        if waiting not in self.problems:
            self._skipped.pop(waiting, None)

    def _run_timer(self, key: bytes) -> None:
        pending = self._leader.pending
        if (timer := Timer.find(key, pending.data.get)) is None:  # its actor was deleted
            self._leader.make_room(len(key))
            pending.set(layout.due_key(key), None)
            return
        address, consume = timer.address, Writes()
        timer.fire_in(consume, pending.now)
        layout.note_change(consume, address, pending.data.get(layout.actor_key(address)), pending.new_stamp())
        dead_key = Channel(address, address).prefix(DEAD) + timer.stamp  # one that repeats keeps its latest
        if (problem := self._run(address, timer, consume, dead_key, consume)) is not None:
            self.problems[key] = problem
            self._starts[address] = max(self._starts.get(address, b""), key + b"\0")
