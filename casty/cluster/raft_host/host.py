"""`RaftHost` runs the Raft core on a node: it carries out the core's effects and tells it what has happened.

How it works. Every event (a message, a finished write, a command) goes to `post`. Once in a turn of the event
loop, `RaftLoop` steps the core through all of them and gives the resulting `Ready` to `_perform`. This sends
writes to the disk's thread (`LogWriter`), messages to `Mesh`, and committed entries to the task of the
state machine (`Applier`). It waits for none of them; their results come back as events.

What must never happen:

- a message leaves before the write that it depends on is durable. The core prevents this: it keeps such a
  message until it gets `Persisted`.
- Raft continues after a failed write or a bug. `Failure` ends Raft on this node permanently, and every open
  call gets the error.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, cast

from casty.base.containers import OrderedSet
from casty.base.exceptions import is_cancelled
from casty.cluster.network.connection import Connection
from casty.cluster.network.handshake import cluster_mismatch
from casty.cluster.network.mesh import Mesh, MeshObserver
from casty.cluster.network.pings import Pings
from casty.cluster.node.node import Identity, Node
from casty.cluster.node.options import random_from
from casty.cluster.raft_host.applier import Applier
from casty.cluster.raft_host.log_lines import log_line
from casty.cluster.raft_host.log_store import CLOSE_SECONDS, LogReader, LogWriter, close_store, open_store
from casty.cluster.raft_host.loop import RaftLoop, millis
from casty.cluster.raft_host.peers import Announcements
from casty.cluster.raft_host.proposals import Proposals
from casty.cluster.raft_host.readiness import Readiness
from casty.cluster.raft_host.rollback import RollbackDetector
from casty.cluster.raft_host.skips import Skips
from casty.cluster.raft_host.snapshot_files import SnapshotFiles
from casty.errors import (
    CastyError,
    MessageTooLargeError,
    NotExecutedError,
    ProtocolError,
    UnusableStoreError,
)
from casty.raft.events import (
    Connected,
    Disconnected,
    Discovered,
    Event,
    LoadChunk,
    LostData,
    Outcome,
    Outgoing,
    Persisted,
    ReadRequested,
    Ready,
    Received,
    Result,
    Role,
    TransferRequested,
)
from casty.raft.messages import Refusal
from casty.raft.node import Raft
from casty.raft.notices import Notice
from casty.raft.types import ClusterId, Configuration, Index, NodeId, ServerId, StoreId, Write
from casty.replication.compatibility import Compatibility
from casty.replication.divergence import Difference
from casty.storage.api import Store
from casty.storage.files import FileStore
from casty.wire import _protocol as p
from casty.wire.messages import ErrorFrame, Hello, Peers
from casty.wire.types import TypeRegistry
from casty.wire.value_codec import ValueCodec

logger = logging.getLogger(__name__)

_RAFT_FRAMES = (
    p.VOTE_REQUEST,
    p.VOTE_RESPONSE,
    p.PRE_VOTE_REQUEST,
    p.PRE_VOTE_RESPONSE,
    p.APPEND_ENTRIES_REQ,
    p.APPEND_ENTRIES_RES,
    p.INSTALL_SNAPSHOT_REQ,
    p.INSTALL_SNAPSHOT_RES,
    p.TIMEOUT_NOW,
)


class RaftHost(MeshObserver):
    """Owns the core, the store of the log, the state machine, and the calls that wait for them."""

    def __init__(self, node: Node, commands: ValueCodec, types: TypeRegistry) -> None:
        """`commands` encodes the appended commands, with types that every member can read."""
        self.node = node
        self.options = node.options.raft
        self.directory = node.options.directory
        self.store: Store | None = None
        self.raft: Raft | None = None
        """None if this node takes no part in Raft, before the start, and after Raft has ended."""
        self.proposals = Proposals(self, node, commands, node.options.max_frame_size)
        self.requests: OrderedSet[asyncio.Future[Any]] = OrderedSet()
        """The calls of `request` and `read_index` that wait for their outcome."""
        self.rollbacks = RollbackDetector()
        self.log_reader = LogReader(self, node)
        self.snapshots = SnapshotFiles(self)
        self.applier = Applier(
            commands.decode,
            node.wire.values.encode,
            self.log_reader.entries,
            self.snapshots.save,
            self.snapshots.read,
            node.failure.happen,
            snapshot_every=node.options.snapshot_every,
            skips=Skips(node.options.skip_entries),
            random=random_from(node.options.random_seed, str(node.options.listen), "snapshots"),
        )
        self.applier.machines.on_difference = self._note_difference
        self.difference = ""
        """The first result here that differed from the leader's; empty if there was none."""
        self.compatibility = Compatibility(types, self.applier.machines, commands.encode)
        self.pings = Pings(node)
        self.readiness = Readiness(self, node, self.pings)
        self._random_seed = node.options.random_seed
        self._scrub_rate = node.options.scrub_rate
        self._raft_loop: RaftLoop | None = None
        self._writer: LogWriter | None = None
        """None for a store in memory, which writes at once."""
        self.announced = Announcements(self, node)
        self._reported_leader: NodeId | None = None
        """The leader according to other nodes, for a node that does not get the log."""
        self.leader_observers: list[Callable[[], None]] = []
        """Called when this node knows another leader, or none."""
        self._reported: dict[NodeId, Connection] = {}
        """The connection for requests to each node, as last reported to the core."""

    def attach(self, mesh: Mesh) -> None:
        """Connects this host to the node's connections, before the start."""
        self.mesh = mesh
        self.readiness.mesh = mesh
        mesh.observers.append(self)
        mesh.handlers |= dict.fromkeys(_RAFT_FRAMES, self._on_message)

    # ------------------------------------------------------------------------------- the start and the end

    async def open(self, default: NodeId) -> None:
        """Opens the store, and sets the identity of the node.

        Raises UnusableStoreError and StorageError.
        """
        node, cluster, member = self.node, self.node.options.cluster, self.node.options.member
        memory = self.options.log_memory_bytes
        self.store, node_id, recovered = await open_store(self.directory, node.known_as, default, memory)
        if member and self.directory is None:
            logger.warning("%s keeps its part of the cluster in memory only", node_id)
        node.known_as = node_id
        self.rollbacks = RollbackDetector(recovered.peers)
        boots, locked = recovered.boots, recovered.hard_state.lock
        node.identity = Identity(
            node_id,
            recovered.store_id,
            boots[0].boot_id,
            cluster,
            len(locked) if locked else self.options.expected_size,
            member,
            boots if member and self.directory is not None else (),
        )
        if member:
            random = random_from(self._random_seed, node_id, "elections")
            try:
                self.raft = Raft(node.server, self.options, recovered, random, millis(node.loop))
            except ValueError as error:  # a configuration in its log
                raise UnusableStoreError(f"{self.directory}: {error}") from error
            failed = partial(node.failure.crash, "Raft")
            self._raft_loop = RaftLoop(self.raft, node.loop, self._perform, failed)
            if self.directory is not None:
                self._writer = LogWriter(self.store, node.loop, self._on_persisted, node.failure.happen)
                self._writer.start()
            if isinstance(self.store, FileStore) and self._scrub_rate is not None:
                self.store.scrub(self._scrub_rate, self.snapshots.report)

    def start(self) -> None:
        """Starts the core and the state machine, and dials the members that this node knew before."""
        self.compatibility.follow(self.configuration)
        self.announced.commands = self.readable_commands  # each connection begins with them
        self.mesh.learn(self.rollbacks.addresses)
        self.node.create_task(self._run_state_machine())
        if self._raft_loop is not None:
            self._raft_loop.run()

    async def _run_state_machine(self) -> None:
        try:
            await self.applier.run()
        except BaseException as error:  # without this, commands would silently no longer be applied
            if is_cancelled(error) or isinstance(error, GeneratorExit):
                raise
            self.node.failure.crash("the state machine's task", error)

    def end(self, error: CastyError, outcome: CastyError) -> None:
        """Ends Raft on this node. Open appends fail with `outcome`, all other open calls with `error`."""
        if self._raft_loop is not None:
            self._raft_loop.end()
        self.raft = self._raft_loop = self._reported_leader = None
        self.proposals.end(outcome)
        for request in self.requests:
            if not request.done():
                request.set_exception(error)
        self.readiness.fail(error)
        self.applier.end(error)

    async def close(self) -> None:
        """Closes the store after the queued writes."""
        self._remember_peers()  # includes reports that came since the last write
        store, self.store = self.store, None
        if store is not None and not await close_store(store, self._writer):
            text = "the disk of node %s has hung for %g s; its unfinished writes were not acknowledged"
            logger.error(text, self.node.known_as, CLOSE_SECONDS)

    # --------------------------------------------------------------------------------------- the core's loop

    def post(self, event: Event) -> None:
        """Gives an event to the core, which handles all events of one turn of the loop together."""
        if self._raft_loop is not None:
            self._raft_loop.post(event)

    def _perform(self, ready: Ready) -> None:
        leader = self.announced.leader
        if self.announced.cluster_id is None and self.cluster_id is not None:
            self.announced.announce()  # before the first request of its cluster (spec PEER-20)
        if ready.messages:
            self._send(ready.messages)
        if ready.write is not None:  # after the requests have left, because it may wait for the disk
            self.compatibility.follow(self.configuration)  # which changes only with the log
            self._persist(ready.write)
        for item in ready.apply:
            self.applier.submit(item)
        if not ready.has_only_common_effects:
            self._perform_rare(ready)
        if self.followed != leader:
            self.announced.announce()
            self._tell_leader()

    def _perform_rare(self, ready: Ready) -> None:
        """Carries out the effects that most commands do not have."""
        self.proposals.settle(ready)
        if ready.passed:
            self.readiness.pass_barriers(ready.passed)
        for outcome in ready.outcomes:
            _resolve(outcome.key, outcome._replace(key=None))
        for read in ready.reads:
            _resolve(read.key, read.index)
        for load in ready.loads:
            if isinstance(load, LoadChunk):
                self.snapshots.load(load)
            else:
                self.log_reader.load(load)
        self._log(ready.notices)
        for lost in ready.lost_data:
            self._keep_out(lost)

    def _persist(self, write: Write) -> None:
        """Writes to the store; the core gets `Persisted` when the write is durable (spec PERSIST-1)."""
        if write.snapshot is not None:
            self.snapshots.write_begins(write.token, write.snapshot)
            write = write._replace(kept=(*write.kept, *self.snapshots.in_use))
        if self._writer is not None:
            peers = self.rollbacks.to_write()
            self._writer.submit(write if peers is None else write._replace(peers=peers))
        elif self.store is not None:
            self.store.write([write])
            self._on_persisted(write.token)

    def _on_persisted(self, token: int) -> None:
        if self.snapshots.writes:
            self.snapshots.write_ended(token)
        self.post(Persisted(token))

    def _log(self, notices: Iterable[Notice]) -> None:
        """Writes the core's log lines."""
        for level, text, about in map(log_line, notices):
            self.node.note(logger, level, ("raft", about), f"{self.node.known_as}: {text}", state="")

    def _send(self, messages: Iterable[Outgoing]) -> None:
        """Sends requests on this node's connection to their target, and replies on the connection of their
        request (PEER-6)."""
        routes, wire = self.mesh.routes, self.node.wire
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
                    frame = wire.encode_raft(self.node.identity.node_id, message)
            except MessageTooLargeError as error:  # the limit was higher when the command was appended
                text = f"node {connection.node_id} cannot be brought up to date: {error}: raise max_frame_size"
                self.node.note(logger, logging.ERROR, ("unsendable", connection.node_id), text, state="")
                continue
            frames.setdefault(connection, []).append(frame)
        for connection, joined in frames.items():
            connection.send(b"".join(joined), flush=True)

    def _on_message(self, connection: Connection, message: Any) -> None:
        if self.readiness.waiters:
            self.readiness.hear_leader(connection, message)
        if connection.server is not None and self._raft_loop is not None:
            post = self._raft_loop.post_now if connection.is_single else self._raft_loop.post
            post(Received(connection.server, message, connection))

    # -------------------------------------------------------------------------------------------- the peers

    @property
    def leader_id(self) -> NodeId | None:
        """The leader's node id, as far as this node knows.

        A node that does not get the log hears of it from others. They may report a leader that has just died,
        so it must be one that can be asked now.
        """
        if self.gets_log or self._reported_leader is None:
            return self.followed
        leader = self._reported_leader
        return leader if self.mesh.routes.to(leader, "actor") is not None else None

    @property
    def followed(self) -> NodeId | None:
        """The leader that this node follows, or this node if it leads."""
        leader = self.raft.leader if self.raft is not None else None
        return leader.node_id if leader is not None else None

    @property
    def gets_log(self) -> bool:
        """Whether the cluster replicates its log to this node, as far as it knows. It does not before the node
        is added, and after it was removed."""
        return self.configuration is not None and self.node.server in self.configuration.servers

    @property
    def configuration(self) -> Configuration | None:
        """The cluster's id and servers, as far as this node knows them."""
        return self.raft.configuration if self.raft is not None else None

    @property
    def cluster_id(self) -> ClusterId | None:
        """None until this node has entries or a snapshot."""
        return self.configuration.cluster_id if self.configuration is not None else None

    def is_preferred(self, hello: Hello, incumbent: Connection) -> bool:
        """Whether the cluster needs the sender more than a connected process with its node id (spec
        HELLO-12)."""
        raft = self.raft
        if raft is None or incumbent.server is None or not hello.member:
            return False
        server = ServerId(hello.node_id, StoreId(hello.store_id))
        if server == incumbent.server:
            return False  # a restart or a copy: a ping decides (spec HELLO-7)
        announced = self.mesh.routes.clusters().get(incumbent.server)
        return raft.need_for(server, hello.cluster_id) > raft.need_for(incumbent.server, announced)

    @property
    def revision(self) -> int | None:
        """The durable revision of this node's data directory; None without a directory (spec HELLO-10)."""
        if self.store is None or self.directory is None or not self.node.identity.member:
            return None
        return self.store.revision

    @property
    def readable_commands(self) -> bytes | None:
        """The commands that this node can read; None if it takes no part in Raft (spec PEER-16)."""
        is_member = self.store is not None and self.node.identity.member
        return self.compatibility.readable if is_member else None

    def note_commands(self) -> None:
        """Tells the others that this node can read other commands than before."""
        self.compatibility.renew()
        if self.node.is_started:
            self.node.loop.call_soon(self.announced.announce)  # several changes together

    def rejection_of_data(self, hello: Hello) -> str | None:
        """Why the sender's data directory is an older copy; None if nothing shows that (spec HELLO-11)."""
        if not (hello.member and self.node.identity.member):
            return None
        server = ServerId(hello.node_id, StoreId(hello.store_id))
        return self.rollbacks.rejection(server, hello.boot_id, hello.revision, hello.boots)

    def peer_up(self, connection: Connection) -> None:
        if connection.hello is not None and connection.hello.member:
            self._note_revision(connection, connection.hello.revision)
            self._discover()
        self._update_route(connection.node_id)
        self._remember_peers()

    def route_opened(self, connection: Connection, lane: str) -> None:
        if lane == "raft":
            self._update_route(connection.node_id)

    def route_lost(self, node_id: NodeId) -> None:
        self._update_route(node_id)

    def _update_route(self, node_id: NodeId) -> None:
        """Tells the core if the connection for requests to that node has changed (spec LEADER-7)."""
        connection, before = self.mesh.routes.to(node_id, "raft"), self._reported.get(node_id)
        if connection is before:
            return
        if (
            connection is not None
            and connection.server is not None
            and connection.hello is not None
            and connection.hello.member
        ):
            self._reported[node_id] = connection
            self.post(Connected(connection.server, connection.hello.boot_id))
        elif before is not None and before.server is not None:
            del self._reported[node_id]
            self.post(Disconnected(before.server))

    def _discover(self) -> None:
        """Tells the core which servers are connected (spec FORM-4)."""
        if self.node.identity.member:
            others = self.mesh.address_book.discovered(self.node.loop.time())
            self.post(Discovered(others | {self.node.server}, self.mesh.routes.clusters()))

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        self._note_revision(connection, message.revision)
        if message.cluster_id is not None and connection.cluster_id is None:
            connection.cluster_id = message.cluster_id
            self._discover()
        self._note_commands_of(connection, message.commands)
        if message.leader is not None and message.leader != self._reported_leader:
            self._reported_leader = message.leader
            if not self.gets_log:
                self._tell_leader()

    def _note_commands_of(self, connection: Connection, commands: bytes | None) -> None:
        """Notes the commands that a member can read. If its first PEER_LIST names none, it is of an older
        version."""
        if connection.server is None or connection.hello is None or not connection.hello.member:
            return
        if commands is not None or not connection.has_listed:
            connection.has_listed = True
            try:
                self.compatibility.learn(connection.server, commands)
            except ValueError as error:
                raise ProtocolError("BAD_PAYLOAD", "PEER-16", f"PEER_LIST.commands: {error}") from None

    def _note_revision(self, connection: Connection, revision: int | None) -> None:
        """Notes the revision of a member's data directory, from its hello or a later PEER_LIST (spec HELLO-11,
        PEER-11)."""
        hello, server = connection.hello, connection.server
        if hello is None or server is None or revision is None:
            return
        if hello.member and self.node.identity.member:
            address = self.mesh.address_book.address_of(server.node_id)
            self.rollbacks.note(server, revision, hello.boot_id, hello.boots, str(address or ""))

    def _remember_peers(self) -> None:
        """Writes the revisions that peers reported, if one has changed (spec HELLO-11).

        This does not happen at each report. A write raises this node's own revision, which it reports to its
        peers; they would write that in turn, and so on without end.
        """
        if self._writer is not None and (peers := self.rollbacks.to_write()) is not None:
            self._writer.submit(Write(0, peers=peers))

    def _tell_leader(self) -> None:
        for observer in self.leader_observers:
            observer()

    def _close_other_clusters(self) -> None:
        """Closes the connections with nodes that have joined another cluster (spec MEMBERS-15)."""
        clusters = self.mesh.routes.clusters()  # an id that came on one connection counts for all
        for connection in self.mesh.routes.all():
            theirs = clusters.get(connection.server) if connection.server is not None else None
            mismatch = cluster_mismatch(connection.node_id, theirs, self.cluster_id, "MEMBERS-15")
            if mismatch is not None and connection.is_open:
                self.mesh.close_with_error(connection, mismatch)

    def _keep_out(self, lost: LostData) -> None:
        """Refuses the current boot of a member that has lost entries it had acknowledged (LEADER-10)."""
        why = self.rollbacks.lose(lost)
        logger.error("%s", why)
        for connection in self.mesh.routes.of(lost.server.node_id):
            if connection.server == lost.server and connection.boot_id == lost.boot_id:
                self.mesh.close_with_error(connection, ProtocolError("STALE_DATA", "LEADER-10", why))

    def connection_ended(self, connection: Connection) -> None:
        self.pings.connection_ended(connection)

    def refused(self) -> None:
        self.readiness.fail(self.readiness.fatal_error())

    def pong(self, connection: Connection, number: int) -> None:
        self.pings.hear_pong(connection, number)

    def swept(self) -> None:
        if (configuration := self.configuration) is not None:
            self.mesh.address_book.keep(configuration.servers)
            self.rollbacks.keep(configuration.servers)
        self.compatibility.keep([connection.server for connection in self.mesh.routes.all()])
        self.announced.announce()
        self._close_other_clusters()
        self._discover()
        self.proposals.end_deadlocks()
        self.proposals.compare_results()

    def _note_difference(self, found: Difference) -> None:
        """Reports that a command had another result here than on the leader (spec REQUEST-7)."""
        if not self.difference:
            entry, me = f"entry {found.entry} ({found.kind})", self.node.known_as
            there = f"on {found.leader}" if found.leader != me else "before its restart"
            self.difference = f"the result of {entry} was not the same on {me} as {there}"
            logger.error("%s, so the states differ", self.difference)

    # --------------------------------------------------------------------------------------------- requests

    async def request(self, event_for: Callable[[object], Event]) -> Outcome:
        """Gives the core a request for a change of the members or of the leader, and waits for the outcome."""
        await self.node.require_running("this call")
        return await self._ask_core(event_for)

    async def read_index(self) -> Index:
        """The index of a linearizable read (spec READ-1 to READ-3).

        A state machine that has applied the log up to there, on any node, has everything that was committed
        before the call. Raises NotExecutedError if this node does not lead, or no longer leads.
        """
        await self.node.require_running("this call")
        index: Index | None = await self._ask_core(ReadRequested) if self.raft is not None else None
        if index is None:
            raise NotExecutedError(f"node {self.node.known_as} does not lead")
        return index

    async def _ask_core[T](self, event_for: Callable[[asyncio.Future[T]], Event]) -> T:
        request: asyncio.Future[T] = self.node.loop.create_future()
        self.requests.add(request)
        self.post(event_for(request))
        try:
            return await request
        finally:
            self.requests.discard(request)

    async def hand_over(self) -> None:
        """If this node leads, lets another voter lead before this node ends (spec TRANSFER-3).

        On return, the other nodes know the new leader, and all that they sent before has arrived. So the actors
        here can still answer everything that was meant for the leader.
        """
        if self.raft is None or self.raft.role is not Role.LEADER or self.node.failure.error is not None:
            return
        with contextlib.suppress(TimeoutError, CastyError):  # this node ends in any case
            outcome = await self.request(TransferRequested)
            if outcome.result is Result.DONE:
                async with asyncio.timeout(self.options.election_ms / 1000):
                    await self.readiness.wait(None)
                    await self.pings.reach(self.mesh.routes.all())

    # -------------------------------------------------------------------------------------------- snapshots

    async def create_snapshot(self) -> bool:
        """See `SnapshotMixin.create_snapshot`."""
        await self.node.require_running("create_snapshot()")
        await self.node.start_finished.wait()
        await self.node.require_running("create_snapshot()")
        if self.raft is None:
            msg = "create_snapshot() needs a node that takes part in Raft (member=True)"
            raise RuntimeError(msg)
        await self.applier.calls.refuse_callbacks("create_snapshot()")
        return await self.applier.calls.outcome(asyncio.shield(self.applier.create_snapshot()))


def _resolve(key: object, result: object = None) -> None:
    """Ends a call that still waits. The key is its future, or None if the core itself made the request."""
    future = cast("asyncio.Future[object] | None", key)
    if future is not None and not future.done():
        future.set_result(result)
