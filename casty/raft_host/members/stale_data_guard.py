"""Rejects members that restarted from a stale data directory (spec HELLO-11)."""

from collections.abc import Iterable

from casty.base.logs import logger_of
from casty.errors import ProtocolError
from casty.network.connection import Connection
from casty.network.mesh import Mesh
from casty.network.observer import MeshObserver
from casty.network.roles import MEMBER
from casty.node.node import Node
from casty.raft.events import LostData
from casty.raft.types import PeerRevision, ServerId, StoreId, Write
from casty.raft_host.disk.writer import LogStorage
from casty.raft_host.loop import RaftLoop
from casty.raft_host.members.stale_data import StaleDataDetector
from casty.wire.messages import Hello, Peers

logger = logger_of(__name__)


class StaleDataGuard(MeshObserver):
    """Feeds the revisions that peers report to a `StaleDataDetector`, and persists them."""

    def __init__(self, node: Node, mesh: Mesh, loop: RaftLoop, log_storage: LogStorage) -> None:
        self._node = node
        self._mesh = mesh
        self._loop = loop
        self._log_storage = log_storage
        self.detector = StaleDataDetector()
        mesh.subscribe(self)
        node.on_tick(self._tick)

    def start(self, known: Iterable[PeerRevision]) -> None:
        """Restore the peer revisions that this node saved before restarting."""
        self.detector = StaleDataDetector(known)

    def _tick(self) -> None:
        raft = self._loop.raft
        if raft is not None and raft.configuration is not None:
            self.detector.keep(raft.configuration.servers)

    def peer_up(self, connection: Connection) -> None:
        if connection.hello is not None:
            self._record_revision(connection, connection.hello.revision)
        self.save_revisions()

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        self._record_revision(connection, message.revision)

    def _record_revision(self, connection: Connection, revision: int | None) -> None:
        """Record a member's storage revision from its handshake or a PEER_LIST (spec HELLO-11, PEER-11)."""
        hello = connection.hello
        server = connection.server
        if hello is None or server is None or revision is None:
            return
        if hello.member and self._node.identity.member:
            address = self._mesh.address_book.address_of(server.node_id)
            self.detector.record(server, revision, hello.boot_id, hello.boots, str(address or ""))

    @property
    def revision(self) -> int | None:
        """The data directory's last durable storage revision, or None if there is no data directory.

        Peers use this counter to detect a directory that was rolled back (spec HELLO-10).
        """
        storage = self._log_storage.storage
        if storage is None or self._log_storage.writer is None:
            return None
        return storage.revision

    def stale_data_reason(self, hello: Hello) -> str | None:
        """Return why a peer's data directory is out of date, or None if it seems current (spec HELLO-11)."""
        if not (hello.member and self._node.identity.member):
            return None
        server = ServerId(hello.node_id, StoreId(hello.store_id))
        return self.detector.rejection(server, hello.boot_id, hello.revision, hello.boots)

    def with_revisions(self, write: Write) -> Write:
        """Piggyback any changed peer revisions on a log write."""
        peers = None
        if self._log_storage.writer is not None:
            peers = self.detector.to_write()
        return write if peers is None else write._replace(peers=peers)

    def save_revisions(self) -> None:
        """Persist the peers' storage revisions if any have changed (spec HELLO-11).

        Do not call this for every report. Each write increases this node's own revision, which its peers
        would then persist in turn, causing an endless cycle of writes.
        """
        write = self.with_revisions(Write(0))
        if write.peers is not None:
            self._log_storage.write(write)

    def exclude(self, lost: LostData) -> None:
        """Disconnect and reject a member that has lost acknowledged entries (spec LEADER-10)."""
        why = self.detector.record_loss(lost)
        logger.error("%s", why, extra={"peer": lost.server.node_id})
        for connection in self._mesh.routes.of(lost.server.node_id, MEMBER):
            if connection.server == lost.server and connection.boot_id == lost.boot_id:
                self._mesh.close_with_error(connection, ProtocolError("STALE_DATA", "LEADER-10", why))
