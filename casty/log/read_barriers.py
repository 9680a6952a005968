"""`ReadBarriers`: lets callers wait until this member has applied all that was committed (thesis §6.4).

All calls that come while the leader is asked share the next question. Each needs only a future.
"""

from __future__ import annotations

import asyncio
from functools import partial

from casty.base.containers import OrderedSet
from casty.base.deadlines import OverdueError
from casty.base.futures import settle
from casty.errors import CastyError, NotExecutedError
from casty.log.host import RaftHost
from casty.log.leader_route import Leader
from casty.log.log_service import ACTOR, index_of
from casty.network.node import Node
from casty.raft.types import Index

type Waiters = OrderedSet[asyncio.Future[None]]


class ReadBarriers:
    """The reads of one member."""

    def __init__(self, node: Node, host: RaftHost, leader: Leader) -> None:
        self._node = node
        self._host = host
        self._leader = leader
        self._next: Waiters = OrderedSet()
        """The reads that share the next question to the leader."""
        self._is_reading = False

    async def wait(self, seconds: float) -> None:
        """See `LogReplicationMixin.read_barrier`."""
        node, host = self._node, self._host
        await host.require_member("read_barrier()")
        if why := host.health.outvoted:
            await asyncio.sleep(0)  # a loop of retries must let others run
            raise NotExecutedError(f"this node serves no reads: {why}")
        waiters, passed = self._next, node.loop.create_future()
        waiters.add(passed)
        if not self._is_reading:
            self._is_reading = True
            node.create_task(self._read_for_all())
        calls = host.applier.calls.open
        calls[passed] = asyncio.current_task()
        try:
            await node.deadlines.wait(passed, node.loop.time() + seconds)
        except OverdueError:
            raise NotExecutedError(f"no leader has answered a read within {seconds:g} s") from None
        finally:
            del calls[passed]
            waiters.discard(passed)

    async def _read_for_all(self) -> None:
        """Asks the leader for all reads that have come, again and again while there are more."""
        try:
            while self._next:
                waiters, self._next = self._next, OrderedSet()
                try:
                    applied = self._host.applier.applied(await self._leader.retry(self._read_index, None))
                except CastyError as error:
                    _end(waiters, error)
                    continue
                if applied.done():
                    _pass(waiters, applied)
                else:
                    applied.add_done_callback(partial(_pass, waiters))
        finally:
            self._is_reading = False

    async def _read_index(self) -> Index:
        """The leader's commit index, confirmed by a majority after this call."""
        if self._leader.require() == self._node.identity.node_id:
            return await self._host.read_index()
        return index_of(await self._leader.ask(ACTOR, {"op": "read"}))


def _pass(waiters: Waiters, applied: asyncio.Future[None]) -> None:
    _end(waiters, applied.exception())


def _end(waiters: Waiters, error: BaseException | None) -> None:
    for waiter in waiters:
        settle(waiter, error)
