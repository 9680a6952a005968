"""Distinguishes a crashed leader from a broken connection, for fast failover (spec ELECT-1).

When a process dies, its kernel closes its connections and refuses new ones. A firewall or proxy can also close
connections, but then a new one succeeds. A hung or unreachable machine does neither, and is left to the
election timeout.
"""

from casty.network.address_book import Dial
from casty.network.connection import Connection
from casty.network.mesh import Mesh
from casty.network.observer import MeshObserver
from casty.network.roles import MEMBER
from casty.raft.events import LeaderDown
from casty.raft_host.loop import RaftLoop


class LeaderProbe(MeshObserver):
    """Reconnects to the leader after a disconnect, and tells the Raft core if the connection is refused."""

    def __init__(self, mesh: Mesh, loop: RaftLoop) -> None:
        self._mesh = mesh
        self._loop = loop
        self._lost: Connection | None = None
        """The closed connection to the leader, until the probe has a result."""
        self._was_refused = False

    def connection_ended(self, connection: Connection) -> None:
        raft = self._loop.raft
        dial = connection.dial
        is_leader = raft is not None and raft.leader is not None and connection.server == raft.leader
        # Only an address that has worked counts: a one-way firewall refuses dials to a healthy leader, too.
        if is_leader and dial is not None and dial.lane == "raft":
            self._lost = connection
            self._was_refused = False
            self._mesh.dialing.redial(dial)
        self._report_if_down()

    def peer_up(self, connection: Connection) -> None:
        if self._lost is not None and connection.server == self._lost.server:
            self._lost = None

    def dial_refused(self, dial: Dial) -> None:
        if self._lost is not None and dial == self._lost.dial:
            self._was_refused = True
            self._report_if_down()

    def _report_if_down(self) -> None:
        if self._lost is None or not self._was_refused:
            return
        leader = self._lost.server
        assert leader is not None, "the connection led to the leader"
        # A remaining connection means that the leader is alive, or that its last requests are still unread.
        # Those would restart the election timer.
        connections = self._mesh.routes.of(leader.node_id, MEMBER)
        if not any(connection.server == leader for connection in connections):
            self._lost = None
            self._loop.post(LeaderDown(leader))
