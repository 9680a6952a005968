"""Decides whether a follower tells clients that they may send their queries to it (spec CLIENT-8).

A client notices a query that gets no answer. But while it waits for an actor to change, a stalled follower
looks exactly like one whose actors do not change. So the follower regularly tests itself with a read barrier:
it asks the leader how far the log is committed, and waits until it has applied that much. This costs the leader
the same however many clients there are.
"""

from collections.abc import Callable
from typing import Final

from casty.errors import CastyError
from casty.raft_host.calls.read_barriers import ReadBarriers
from casty.raft_host.host import RaftHost

STALL_SECONDS: Final = 1.0
"""A follower that needs longer than this to pass a read barrier withdraws its offer until it passes one."""


class ReadOffer:
    """Decides whether this member tells clients that they may send their queries to it.

    It does so while it follows a leader, is ready, and keeps up with the log.

    Args:
        host: The member's Raft host.
        barriers: Confirms that the local store is up to date.
        is_ready: Returns whether the member is ready to run the application's queries.
        has_clients: Returns whether any client sends requests to this member.
    """

    def __init__(
        self,
        host: RaftHost,
        barriers: ReadBarriers,
        *,
        is_ready: Callable[[], bool],
        has_clients: Callable[[], bool],
    ) -> None:
        self._host = host
        self._barriers = barriers
        self._is_ready = is_ready
        self._has_clients = has_clients
        self._is_stalled = False
        self._is_testing = False
        host.node.on_tick(self._tick)

    def is_open(self) -> bool:
        """Return whether this member currently offers to serve reads."""
        if not self._is_following or self._is_stalled or self._host.health.replay.is_active:
            return False
        return self._is_ready()

    @property
    def _is_following(self) -> bool:
        leader = self._host.cluster.followed
        return leader is not None and leader != self._host.node.identity.node_id

    def _tick(self) -> None:
        if self._is_following and not self._is_testing and (self._is_stalled or self._has_clients()):
            self._is_testing = True
            self._host.node.create_task(self._test_barrier())

    async def _test_barrier(self) -> None:
        try:
            await self._barriers.wait_for_store(STALL_SECONDS)
        except CastyError:
            self._is_stalled = True
        else:
            self._is_stalled = False
        finally:
            self._is_testing = False
        self._host.mesh.clients.announce()
