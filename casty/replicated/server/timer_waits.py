"""Holds back the answer to a query that has read an actor with a due timer (spec REPLICA-20).

After an outage or under load, the leader is behind with its timers. The query would then see a state that
should have ended long ago, such as an expired session. So the leader fires those timers out of turn, and the
query runs again on the same member.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from casty.errors import CastyError, NotExecutedError
from casty.raft_host.calls.leader_route import LeaderRoute
from casty.raft_host.calls.log_service import checked
from casty.raft_host.calls.read_barriers import ReadBarriers
from casty.raft_host.host import RaftHost
from casty.replicated.leader.timers import Timers
from casty.replicated.protocol.requests import REPLICAS_SERVICE, ObserveRequest, QueryRequest, RequestFrame
from casty.replicated.scheduling.request_queues import REQUEST_BYTES, QueuedFrame
from casty.replicated.store.clock import LogClock

WAIT_SECONDS: Final = 5.0
"""How long a query waits for timers before it is refused. The caller then retries it."""


class TimerWaits:
    """Has the leader fire the timers that a query waits for, and then passes the query to `run_again`."""

    def __init__(
        self,
        host: RaftHost,
        clock: LogClock,
        timers: Timers,
        to_leader: LeaderRoute,
        barriers: ReadBarriers,
        run_again: Callable[[QueuedFrame], None],
    ) -> None:
        self._host = host
        self._clock = clock
        self._timers = timers
        self._to_leader = to_leader
        self._barriers = barriers
        self._run_again = run_again

    def hold(
        self, frame: QueuedFrame, request: QueryRequest | ObserveRequest, read: Iterable[str | bytes]
    ) -> bool:
        """Take over a request if an actor in `read` has a due timer. Return False if it may be answered now."""
        # The time of arrival is too early. The query has since waited for its read barrier, which takes longer
        # on a follower, and would see a `ctx.time` after the deadline of a timer that has not fired.
        now = self._clock.now()
        late = self._timers.with_due_timers(read, now)
        # A follower cannot tell that a timer is blocked. Asking twice for the same actor might never end.
        if not late or frame.awaited_actors.issuperset(late):
            return False
        size = REQUEST_BYTES * (1 + len(late)) + len(request.message) + len(request.context or b"")
        requests = RequestFrame(frame.requests.kind, b"", 0, [request])
        again = QueuedFrame(frame.caller, requests, frame.usage, size, frame.arrived, may_wait=frame.may_wait)
        again.awaited_actors = frame.awaited_actors.union(late)
        again.usage.add(size)
        self._host.node.create_task(self._wait(again, late, now), eager=True)
        return True

    async def _wait(self, frame: QueuedFrame, addresses: list[str], time: int) -> None:
        try:
            async with asyncio.timeout(WAIT_SECONDS):
                await self._fire(addresses, time)
        except (CastyError, TimeoutError) as error:
            why = str(error) or f"the leader has not fired it within {WAIT_SECONDS:g} s"
            frame.refuse(NotExecutedError(f"the query waits for a due timer of {addresses[0]}: {why}"))
        else:
            self._run_again(frame)

    async def _fire(self, addresses: list[str], time: int) -> None:
        """Return once this member's store has the effects of the timers that can run."""
        if self._host.proposals.leads:
            await self._timers.fire_due(addresses, time)
        else:
            checked(
                await self._to_leader.ask(REPLICAS_SERVICE, {"op": "fire", "actors": addresses, "time": time})
            )
            await self._barriers.wait_for_store(WAIT_SECONDS)
