"""`Runner`: on the leader, it runs the messages of replicated actors and appends the results.

How it works. Requests wait in one queue. Once in each loop iteration the runner gives them, and the timers and
outbox messages that are due, to `Ahead`, and appends the runs as one entry. It does not wait for the commit, so
many messages for one actor are in flight.

After an election, and after a run has had no effect, `Ahead` is wrong. The runner then appends an empty batch,
waits until that is applied, and copies the committed state (spec REPLICA-8).

What must never happen: a command of a session overtakes an earlier request of that session. So commands for
other state machines use the same queue, unless it is empty.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, cast

from casty.base.futures import settle
from casty.base.timer import Timer
from casty.errors import CastyError, NotExecutedError, OverloadedError
from casty.log.host import RaftHost
from casty.log.requests import REPLICAS, SESSIONS, ClientRequest
from casty.network.node import Node
from casty.raft.types import Index, Millis
from casty.replicated import layout
from casty.replicated.deploys import Versions
from casty.replicated.executor import Executor, failure
from casty.replicated.layout import Call, Channel
from casty.replicated.pending import Ahead
from casty.replicated.sessions import EARLY, Applied, Done
from casty.replicated.store import Batch, Outcome, Run
from casty.replicated.transaction import UnreadableError

RUNS_MAX = 1024
RUN_SECONDS: Final = 0.01
"""After so many requests, or after this time, other tasks run. Stored messages have the same share."""

OPEN_MAX: Final = 4
"""Stored messages wait while so many batches are not applied, because no client waits to limit them."""

RETRIES: Final = 64
"""So many channels and timers that cannot run are tried again each second."""

type Job = Callable[[Ahead], bool]
"""Adds one run and returns True, or adds none."""

type Work = tuple[Done, ClientRequest, Call | Callable[[], None]] | tuple[Done, None, Job]
"""A message for a replicated actor, a command with the function that appends it, or the leader's own work."""


class Runner:
    """Takes all requests of sessions on the leader."""

    def __init__(self, node: Node, host: RaftHost, executor: Executor, versions: Versions) -> None:
        self.ahead: Ahead | None = None
        """None on other members, and while the leader waits for its log."""
        self.on_committed: Callable[[Channel], None] = lambda channel: None
        """Called when a message for an ordinary actor is committed."""
        self._node = node
        self._host = host
        self._executor = executor
        self._versions = versions
        self._machines = host.applier.machines
        self._queue: deque[Work] = deque()
        self._callers: list[tuple[int, Done]] = []
        """Those of the runs that are in no batch yet, each with the place of its run."""
        self._serials: dict[int, int] = {}
        """The last serial of each session that will be executed."""
        self._term = 0
        self._stamps: Iterator[bytes] = iter(())
        self._now = Millis(0)
        self._barrier: object = None
        """Stands for the empty batch that the runner waits for."""
        self._open = 0
        self._is_due = False
        self._timer = Timer(self.wake)
        host.peers.leader_observers.append(self._follow_leader)
        node.on_tick(self._tick)

    def submit(
        self, request: ClientRequest, seconds: float | None, done: Done, *, is_awaited: bool = False
    ) -> None:
        """Executes a request after those that came before. See `Proposals.propose` for the errors."""
        propose = self._host.proposals.propose
        if request.machine == REPLICAS:
            self._queue.append((done, request, Call.decode(request.command)))
        elif self._queue:
            self._queue.append((done, request, partial(propose, request, seconds, done, is_awaited=is_awaited)))
        else:
            propose(request, seconds, done, is_awaited=is_awaited)
            if self.ahead is not None or self._barrier is not None:
                self._follow(request)
            return
        self.wake()

    def change(self, job: Job) -> asyncio.Future[Applied]:
        """Does work of the leader itself. The response is EARLY if it has no effect."""
        outcome: asyncio.Future[Applied] = self._node.loop.create_future()
        self._queue.append((partial(settle, outcome), None, job))
        self.wake()
        return outcome

    def wake(self) -> None:
        """Looks for work in the next loop iteration."""
        if not self._is_due:
            self._is_due = True
            self._node.loop.call_soon(self._work)

    def _tick(self) -> None:
        if self.ahead is not None:
            self.ahead.retry(RETRIES)
            sessions = self._machines.sessions
            self._serials = {number: last for number, last in self._serials.items() if number in sessions}
        if self._host.proposals.leads and (self.ahead is not None or self._machines.actors.data):
            self.wake()

    def _follow_leader(self) -> None:
        self.ahead = self._barrier = None
        self._timer.cancel()
        if self._queue or self._machines.actors.data:
            self.wake()

    def end(self, error: CastyError) -> None:
        """Fails the requests that wait."""
        self.ahead = self._barrier = None
        self._timer.cancel()
        self._refuse(error)

    # ---------------------------------------------------------------------------------------------- running

    def _work(self) -> None:
        self._is_due = False
        try:
            self._host.proposals.require_runs()
        except CastyError as error:
            if not isinstance(error, OverloadedError):
                self.ahead = None
            self._refuse(error)
            return
        raft, ahead = self._host.raft, self.ahead
        assert raft is not None, "this node leads"
        if raft.term != self._term:
            self._term, self._stamps, ahead, self._barrier = raft.term, layout.stamps(raft.term), None, None
        if ahead is None:
            self._recover()
            return
        ahead.now = self._now = max(self._now, self._host.health.now())
        try:
            self._run_queue(ahead)
            self._run_stored(ahead)
        finally:  # also after a KeyboardInterrupt in `receive`
            self._flush(ahead)
        self._versions.hand_over()
        self._plan(ahead)

    def _plan(self, ahead: Ahead) -> None:
        when, loop = ahead.next_time if self._open < OPEN_MAX else None, self._node.loop
        if self._queue or (when is not None and when <= self._now):
            self.wake()
        else:
            self._timer.set(loop, None if when is None else loop.time() + (when - self._now) / 1000)

    def _run_queue(self, ahead: Ahead) -> None:
        queue, time = self._queue, self._node.loop.time
        end = time() + RUN_SECONDS
        for _ in range(min(len(queue), RUNS_MAX)):
            done, request, work = queue.popleft()
            try:
                if isinstance(work, Call) and request is not None:
                    self._run_request(ahead, request, work)
                elif request is not None:
                    self._flush(ahead)
                    cast("Callable[[], None]", work)()
                    self._follow(request)
                    continue
                elif not cast("Job", work)(ahead):
                    done(Applied(Index(0), EARLY))
                    continue
            except CastyError as error:
                done(error)
            else:
                self._callers.append((ahead.size - 1, done))
            if time() > end:
                return

    def _run_request(self, ahead: Ahead, request: ClientRequest, call: Call) -> None:
        """Adds a run as the last one. Raises NotExecutedError if this leader does not run the message."""
        origin = request[3:]
        if request.serial > (self._machines.sessions.last_serial(request.session) or 0):  # it has no response
            self._host.disks.admit(len(request.command))
        if not self._is_next(request):
            ahead.add(Run(origin, read=None))  # the session table answers it
            return
        try:
            ahead.run_request(origin, call)
        except UnreadableError as error:
            if self._versions.find_successor(ahead, call, error):
                raise NotExecutedError(f"the leader hands over to another version: {error}") from None
            ahead.fail_request(origin, call.address, failure(error.kind, str(error)))
        self._serials[request.session] = request.serial

    def _is_next(self, request: ClientRequest) -> bool:
        """Whether the session will execute the request, after all that this leader has appended."""
        last = self._serials.get(request.session)
        if last is None:
            last = self._machines.sessions.last_serial(request.session)
        return last is not None and request.after <= last < request.serial

    def _follow(self, request: ClientRequest) -> None:
        if request.machine != SESSIONS and self._is_next(request):
            self._serials[request.session] = request.serial

    def _run_stored(self, ahead: Ahead) -> None:
        time = self._node.loop.time
        end = time() + RUN_SECONDS
        ahead.is_paused = self._host.disks.refusal() is not None
        for _ in range(RUNS_MAX if self._open < OPEN_MAX else 0):
            if not ahead.run_stored() or time() > end:
                return

    # -------------------------------------------------------------------------------------------- appending

    def _flush(self, ahead: Ahead) -> None:
        channels, ahead.ordinary = ahead.ordinary, []
        if (batch := ahead.take_batch()) is None:
            for channel in channels:
                self.on_committed(channel)
            return
        callers, self._callers = self._callers, []
        self._open += 1
        self._host.proposals.propose_runs(batch, self._now, partial(self._finish, ahead, callers, channels))

    def _finish(
        self,
        ahead: Ahead,
        callers: list[tuple[int, Done]],
        channels: list[Channel],
        outcome: Applied | CastyError,
    ) -> None:
        """Answers the callers of a batch."""
        self._open -= 1
        if isinstance(outcome, Applied):
            responses, has_conflict = cast("Outcome", outcome.result)
            for place, done in callers:
                done(Applied(outcome.index, responses[place]))
            for channel in channels:
                self.on_committed(channel)
        else:
            has_conflict = True
            for _, done in callers:
                done(outcome)
        if ahead is not self.ahead:
            return
        if has_conflict:
            self.ahead = None
            self.wake()
        elif self._open == OPEN_MAX - 1:
            self._plan(ahead)

    def _recover(self) -> None:
        self.ahead = None
        if self._barrier is None:
            self._serials.clear()
            self._barrier = barrier = object()
            self._host.proposals.propose_runs(
                Batch.of([], []), self._host.health.now(), partial(self._resume, barrier)
            )

    def _resume(self, barrier: object, outcome: Applied | CastyError) -> None:
        if barrier is not self._barrier:
            return
        self._barrier = None
        if not isinstance(outcome, Applied):
            self._refuse(outcome if isinstance(outcome, OverloadedError) else NotExecutedError(str(outcome)))
            return
        data, bytes_max = self._machines.actors.data.copy(), self._host.proposals.bytes_max
        self.ahead = ahead = Ahead(data, self._stamps, self._executor, bytes_max, self._versions.is_replicated)
        ahead.on_full = partial(self._flush, ahead)
        ahead.on_unreadable = partial(self._versions.report, ahead)
        self._now = max(self._now, self._machines.time)
        self.wake()

    def _refuse(self, error: CastyError) -> None:
        """Fails the requests in the queue. None of them was appended."""
        queue, self._queue = self._queue, deque()
        for done, _, work in queue:
            is_final = isinstance(work, Call) or isinstance(error, OverloadedError)
            done(error if is_final else NotExecutedError(str(error)))
