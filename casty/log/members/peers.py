"""`RaftPeers`: what the Raft core learns from the mesh, and what the mesh learns from the core.

It reports connections and discovered servers to the core, and sends the core's messages. It answers the
handshake's questions about the cluster (`ClusterView`), and announces what changes after the hellos.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple, cast
from zlib import crc32

from casty.base import _protocol as p
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.errors import (
    MessageTooLargeError,
    ProtocolError,
)
from casty.log.disk.writer import (
    LogStorage,
)
from casty.log.loop import RaftLoop
from casty.log.members.health import wall_clock
from casty.log.members.leader_probe import LeaderProbe
from casty.log.members.poison_messages import Crashes
from casty.log.members.schemas import Compatibility
from casty.log.members.stale_data import RollbackDetector
from casty.network.cluster_binding import ClusterBinding
from casty.network.connection import Connection
from casty.network.handshake import cluster_mismatch
from casty.network.mesh import Mesh, MeshObserver
from casty.network.node import Node
from casty.network.roles import MEMBER
from casty.raft.events import (
    Connected,
    Disconnected,
    Discovered,
    LostData,
    Outgoing,
)
from casty.raft.messages import Refusal
from casty.raft.types import ClusterId, Configuration, NodeId, PeerRevision, ServerId, StoreId, Write
from casty.wire.member_schema import OF_VERSION_0_2, OF_VERSION_0_3, Schema
from casty.wire.messages import ErrorFrame, Hello, Peers

logger = logger_of(__name__)


class Announced(NamedTuple):
    """What the other nodes know from this one."""

    cluster_id: ClusterId | None = None
    leader: NodeId | None = None
    commands: bytes | None = None


class RaftPeers(MeshObserver):
    """The other nodes, as far as Raft needs them."""

    def __init__(
        self,
        node: Node,
        mesh: Mesh,
        loop: RaftLoop,
        log_storage: LogStorage,
        compatibility: Compatibility,
        crashes: Crashes,
    ) -> None:
        self._crashes = crashes
        self._leader_observers: list[Callable[[], None]] = []
        self.binding = ClusterBinding()
        self._node = node
        self._mesh = mesh
        self._loop = loop
        self._log_storage = log_storage
        self._compatibility = compatibility
        self._log = LimitedLogger(logger, node.log_limiter)
        self._rollbacks = RollbackDetector()
        self._announced = Announced()
        self._reported_leader: NodeId | None = None
        """The leader according to other nodes, for a node that does not get the log."""
        self._request_routes: dict[NodeId, Connection] = {}
        """The connection for requests to each node, as last reported to the core."""
        mesh.subscribe(self)
        mesh.subscribe(LeaderProbe(mesh, loop))
        node.on_tick(self._tick)

    def on_leader(self, observer: Callable[[], None]) -> None:
        """Calls the function when this node knows another leader, or none."""
        self._leader_observers.append(observer)

    def start(self, known: Iterable[PeerRevision]) -> None:
        """Starts the mesh, and dials the peers that the store remembers."""
        self._rollbacks = RollbackDetector(known)
        self._announced = Announced(commands=self.readable_commands)  # each connection begins with them
        self._mesh.start(self)
        self._mesh.learn(self._rollbacks.addresses)

    def end(self) -> None:
        """Forgets the leader, because Raft has ended on this node."""
        self._reported_leader = None

    def _tick(self) -> None:
        if (configuration := self.configuration) is not None:
            self._mesh.keep(configuration.servers)
            self._rollbacks.keep(configuration.servers)
        self._compatibility.keep([connection.server for connection in self._mesh.routes.all()])
        self.announce()
        self._close_other_clusters()
        self._discover()

    # ---------------------------------------------------------------------------------------------- sending

    def send(self, messages: Iterable[Outgoing]) -> None:
        """Sends requests on this node's connection to their target, and replies on the connection of their
        request (PEER-6)."""
        routes, wire = self._mesh.routes, self._node.wire
        frames: dict[Connection, list[bytes]] = {}
        for to, message, via in messages:
            connection = cast("Connection", via) if via is not None else routes.to(to.node_id, "raft")
            if (
                connection is None
                or not connection.is_open
                or connection.server != to
                or (connection.out.is_paused and connection.out.is_congested)
            ):
                continue  # Raft tolerates lost messages, and sends them again
            try:
                if isinstance(message, Refusal):
                    if message.code == "NOT_A_MEMBER" and not connection.is_new(message.code):
                        continue  # once on each connection (spec ERROR-4)
                    frame = wire.encode(ErrorFrame(message.code, message.rule, message.text))
                else:
                    frame = wire.encode_raft(self._node.identity.node_id, message)
            except MessageTooLargeError as error:  # the limit was higher when the command was appended
                text = f"node {connection.node_id} cannot be brought up to date: {error}: raise max_frame_size"
                self._log.error(text, key=("unsendable", connection.node_id), peer=connection.peer)
                continue
            frames.setdefault(connection, []).append(frame)
        for connection, joined in frames.items():
            connection.send(b"".join(joined), flush=True)

    def announce(self) -> None:
        """Sends the revision of this node's data directory (spec PEER-11), the id of its cluster (PEER-20), the
        leader (PEER-15) and the commands that it can read (PEER-16), if one of them has changed.

        One connection to each node is enough for the revision and the leader. The cluster id and the commands
        go on all, because they must arrive before later frames there.
        """
        revision, before = self.revision, self._announced
        is_new = revision is not None and self._rollbacks.is_new(revision)
        now = self._announced = Announced(self.cluster_id, self.followed, self.readable_commands)
        if now == before and not is_new:
            return
        is_for_all = (now.cluster_id, now.commands) != (before.cluster_id, before.commands)
        commands = now.commands if now.commands != before.commands else None
        me = self._node.identity.node_id
        frame = self._node.wire.encode(Peers(me, (), revision, now.cluster_id, now.leader, commands))
        connections = [connection for connection in self._mesh.routes.all() if connection.is_open]
        for connection in connections if is_for_all else {each.node_id: each for each in connections}.values():
            connection.send(frame)

    def announce_cluster(self) -> NodeId | None:
        """Announces a new cluster id before the first request of that cluster (spec PEER-20).

        Returns the leader that was announced before, for `announce_leader`.
        """
        before = self._announced
        if before.cluster_id is None and self.cluster_id is not None:
            self.announce()
        return before.leader

    def announce_leader(self, before: NodeId | None) -> None:
        """Tells the peers and the observers if the leader has changed."""
        if self.followed != before:
            self.announce()
            self._notify_leader_observers()

    # ------------------------------------------------------------------------------------------ the cluster

    @property
    def leader_id(self) -> NodeId | None:
        """The leader's node id, as far as this node knows.

        A node that does not get the log hears of it from others. They may report a leader that has just died,
        so it must be one that can be asked now.
        """
        if self.gets_log or self._reported_leader is None:
            return self.followed
        routes, home = self._mesh.routes, self.home
        connection = routes.to(self._reported_leader, "actor")
        if connection is None or connection.server is None or connection.role < MEMBER:
            return None
        if (connection.cluster_id or routes.clusters().get(connection.server)) != home:
            return None
        is_unsure = self.cluster_id is None and not self.binding.is_confirmed
        return None if is_unsure and self._mesh.address_book.is_reaching_seeds else self._reported_leader

    @property
    def home(self) -> ClusterId | None:
        """The cluster that gets this node's commands: that of its log, else the one that it is a client of."""
        return self.cluster_id or self.binding.cluster_id

    def complete(self, hello: Hello) -> Hello:
        """This node's hello, with the optional fields about its cluster and its clock."""
        if not hello.member:
            return hello._replace(client_of=self.home)
        ancestors = self.configuration.ancestors if self.configuration is not None else b""
        options = self._node.options
        return hello._replace(
            ancestors=ancestors,
            volatile=options.directory is None,
            clock=wall_clock(),
            crashes=self._crashes.recent(),
            frame_max=options.max_frame_size if options.max_frame_size < p.FRAME_BYTES_MAX else None,
        )

    def check_cluster(self, connection: Connection, hello: Hello) -> None:
        """Raises ProtocolError if this node is a client of another cluster than the sender (spec CLIENT-1).

        A member without a log refuses no cluster, because any may add it. But it sends commands only to one.
        """
        before, dial, seeds = self.home, connection.dial, self._mesh.address_book.seeds
        theirs, is_client = (
            hello.cluster_id if hello.member else hello.client_of,
            not self._node.identity.member,
        )
        is_stranger = dial is None and not connection.is_open and hello.address not in map(str, seeds)
        if is_client and before is None and theirs is not None and seeds and is_stranger:
            text = f"node {hello.node_id} has a cluster, and its peer waits for that of its own seeds"
            raise ProtocolError("CLUSTER_MISMATCH", "CLIENT-1", text)
        if self.cluster_id is None and hello.member and theirs is not None:
            seed = dial.address if dial is not None and dial.address in seeds else None
            # A member also dials back the strangers that a client refuses.
            is_dialled = (dial if is_client else seed) is not None
            self.binding.meet(hello, seed, is_dialled=is_dialled, has_leader=self.leader_id is not None)
            if self.home != before:
                self._change_home(before, connection)
        if is_client and (error := cluster_mismatch(hello.node_id, theirs, self.home, "CLIENT-1")):
            raise error

    def _change_home(self, before: ClusterId | None, via: Connection) -> None:
        """Leaves the nodes of all other clusters, and tells the other clients."""
        home, self._reported_leader = self.home, None
        assert home is not None, "this node has met a member"
        if before is not None:
            text = "%s follows the cluster %s at %s, which replaces %s. Its open commands are uncertain"
            fields = {"peer": via.peer}
            logger.warning(text, self._node.known_as, home.hex(), via.place, before.hex(), extra=fields)
        if self._node.identity.member:
            return
        if before is not None:
            self._mesh.address_book.forget_peers()
        frame = self._node.wire.encode(Peers(self._node.identity.node_id, (), client_of=home))
        for connection in self._mesh.routes.all():
            hello = connection.hello
            if connection is via or not connection.is_open or hello is None:
                continue
            if (connection.cluster_id if hello.member else hello.client_of) not in (None, home):
                connection.retire()
            elif not hello.member:
                connection.send(frame)

    @property
    def followed(self) -> NodeId | None:
        """The leader that this node follows, or this node if it leads."""
        leader = self._loop.raft.leader if self._loop.raft is not None else None
        return leader.node_id if leader is not None else None

    @property
    def gets_log(self) -> bool:
        """Whether the cluster replicates its log to this node, as far as it knows. It does not before the node
        is added, and after it was removed."""
        return self.configuration is not None and self._node.server in self.configuration.servers

    @property
    def configuration(self) -> Configuration | None:
        """The cluster's id and servers, as far as this node knows them."""
        return self._loop.raft.configuration if self._loop.raft is not None else None

    @property
    def member_ids(self) -> list[NodeId]:
        """The node ids in the configuration, sorted."""
        return sorted({server.node_id for server in self.configuration.servers}) if self.configuration else []

    @property
    def cluster_id(self) -> ClusterId | None:
        """None until this node has entries or a snapshot."""
        return self.configuration.cluster_id if self.configuration is not None else None

    def is_preferred(self, hello: Hello, incumbent: Connection) -> bool:
        """Whether the cluster needs the sender more than a connected process with its node id (spec
        HELLO-12)."""
        raft = self._loop.raft
        if raft is None or incumbent.server is None or not hello.member:
            return False
        server = ServerId(hello.node_id, StoreId(hello.store_id))
        if server == incumbent.server:
            return False  # a restart or a copy: a ping decides (spec HELLO-7)
        announced = self._mesh.routes.clusters().get(incumbent.server)
        return raft.need_for(server, hello.cluster_id) > raft.need_for(incumbent.server, announced)

    @property
    def revision(self) -> int | None:
        """The durable revision of this node's data directory; None without a directory (spec HELLO-10)."""
        store = self._log_storage.storage
        return store.revision if store is not None and self._log_storage.writer is not None else None

    @property
    def readable_commands(self) -> bytes | None:
        """The commands that this node can read; None if it takes no part in Raft (spec PEER-16)."""
        is_member = self._log_storage.storage is not None and self._node.identity.member
        return self._compatibility.readable if is_member else None

    def note_commands(self) -> None:
        """Tells the others that this node can read other commands than before."""
        self._compatibility.renew()
        if self._node.is_started:
            self._node.loop.call_soon(self.announce)  # several changes together

    def rejection_of_data(self, hello: Hello) -> str | None:
        """Why the sender's data directory is an older copy; None if nothing shows that (spec HELLO-11)."""
        if not (hello.member and self._node.identity.member):
            return None
        server = ServerId(hello.node_id, StoreId(hello.store_id))
        return self._rollbacks.rejection(server, hello.boot_id, hello.revision, hello.boots)

    # --------------------------------------------------------------------------------- events of the mesh

    def peer_up(self, connection: Connection) -> None:
        if connection.hello is not None and connection.hello.member:
            self._note_revision(connection, connection.hello.revision)
            self._discover()
        self._update_route(connection.node_id)
        self.save_revisions()

    def route_opened(self, connection: Connection, lane: str) -> None:
        if lane == "raft":
            self._update_route(connection.node_id)

    def route_lost(self, node_id: NodeId) -> None:
        self._update_route(node_id)

    def _update_route(self, node_id: NodeId) -> None:
        """Tells the core if the connection for requests to that node has changed (spec LEADER-7)."""
        connection, before = self._mesh.routes.to(node_id, "raft"), self._request_routes.get(node_id)
        if connection is before:
            return
        if (
            connection is not None
            and connection.server is not None
            and connection.hello is not None
            and connection.hello.member
        ):
            self._request_routes[node_id] = connection
            self._loop.post(Connected(connection.server, connection.hello.boot_id))
        elif before is not None and before.server is not None:
            del self._request_routes[node_id]
            self._loop.post(Disconnected(before.server))

    def _discover(self) -> None:
        """Tells the core which servers are connected (spec FORM-4)."""
        if self._node.identity.member:
            others = self._mesh.address_book.discovered(self._node.loop.time())
            self._loop.post(Discovered(others | {self._node.server}, self._mesh.routes.clusters()))

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        self._note_revision(connection, message.revision)
        hello = connection.hello
        assert hello is not None, "the connection is open"
        if message.client_of is not None:
            connection.hello = hello._replace(client_of=message.client_of)
            self.check_cluster(connection, connection.hello)
        if message.cluster_id is not None and connection.cluster_id is None:
            self.check_cluster(connection, hello._replace(cluster_id=message.cluster_id))
            connection.cluster_id = message.cluster_id
            self._discover()
        self._note_commands_of(connection, message.commands)
        if (
            connection.cluster_id in (None, self.home)
            and message.client_of is None
            and message.clock is None
            and not message.leaving
        ):
            self._note_leader(connection.node_id, message.leader)

    def _note_leader(self, sender: NodeId, leader: NodeId | None) -> None:
        """Notes the leader that a member names. If it names none, it does not lead itself."""
        if leader != self._reported_leader and (leader is not None or sender == self._reported_leader):
            self._reported_leader = leader
            if not self.gets_log:
                self._notify_leader_observers()

    def _note_commands_of(self, connection: Connection, commands: bytes | None) -> None:
        """Notes the commands that a member can read. Its first PEER_LIST may name none (spec PEER-16)."""
        if connection.server is None or connection.hello is None or not connection.hello.member:
            return
        if commands is not None or not connection.has_listed:
            connection.has_listed = True
            schema = None if commands is None else _schema_in(commands, connection.node_id)
            self._compatibility.learn(connection.server, schema, crc32(commands or b""))

    def _note_revision(self, connection: Connection, revision: int | None) -> None:
        """Notes the revision of a member's data directory, from its hello or a later PEER_LIST (spec HELLO-11,
        PEER-11)."""
        hello, server = connection.hello, connection.server
        if hello is None or server is None or revision is None:
            return
        if hello.member and self._node.identity.member:
            address = self._mesh.address_book.address_of(server.node_id)
            self._rollbacks.note(server, revision, hello.boot_id, hello.boots, str(address or ""))

    def with_revisions(self, write: Write) -> Write:
        """The write, with the revisions that peers have reported since the last one."""
        peers = self._rollbacks.to_write() if self._log_storage.writer is not None else None
        return write if peers is None else write._replace(peers=peers)

    def save_revisions(self) -> None:
        """Writes the revisions that peers reported, if one has changed (spec HELLO-11).

        This does not happen at each report. A write raises this node's own revision, which it reports to its
        peers; they would write that in turn, and so on without end.
        """
        if (write := self.with_revisions(Write(0))).peers is not None:
            self._log_storage.write(write)

    def _notify_leader_observers(self) -> None:
        self._mesh.clients.announce()
        for observer in self._leader_observers:
            observer()

    def _close_other_clusters(self) -> None:
        """Closes the connections with nodes that have joined another cluster (spec MEMBERS-15)."""
        clusters = self._mesh.routes.clusters()  # an id that came on one connection counts for all
        for connection in self._mesh.routes.all():
            theirs = clusters.get(connection.server) if connection.server is not None else None
            mismatch = cluster_mismatch(connection.node_id, theirs, self.cluster_id, "MEMBERS-15")
            if mismatch is not None and connection.is_open:
                self._mesh.close_with_error(connection, mismatch)

    def exclude(self, lost: LostData) -> None:
        """Refuses the current boot of a member that has lost entries it had acknowledged (LEADER-10)."""
        why = self._rollbacks.lose(lost)
        logger.error("%s", why, extra={"peer": lost.server.node_id})
        for connection in self._mesh.routes.of(lost.server.node_id):
            if connection.server == lost.server and connection.boot_id == lost.boot_id:
                self._mesh.close_with_error(connection, ProtocolError("STALE_DATA", "LEADER-10", why))


def _schema_in(commands: bytes, sender: NodeId) -> Schema:
    """Raises ProtocolError if the schema is invalid, or that of a member whose log has other commands."""
    try:
        schema = Schema.decode(commands)
    except ValueError as error:
        raise ProtocolError("BAD_PAYLOAD", "PEER-16", f"PEER_LIST.commands: {error}") from None
    if schema.machines & OF_VERSION_0_2:
        text = f"node {sender} runs Casty 0.2, and cannot share a log with later versions"
        raise ProtocolError("VERSION_MISMATCH", "PEER-16", text)
    if OF_VERSION_0_3 in schema.machines:
        text = (
            f"node {sender} runs Casty 0.3, and cannot work with later versions: "
            "stop all nodes, upgrade them, and restart them with their data"
        )
        raise ProtocolError("VERSION_MISMATCH", "PEER-16", text)
    return schema
