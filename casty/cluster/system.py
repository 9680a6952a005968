"""`DistributedActorSystem`, a node of a cluster: its options, its start and its end."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable
from contextlib import suppress
from types import TracebackType
from typing import Any, Self, get_origin

from casty.base import _protocol as p
from casty.base import platform
from casty.base.arguments import checked_flag, checked_text, checked_texts
from casty.base.exceptions import for_log
from casty.base.logs import current_node, logger_of
from casty.base.platform import absolute
from casty.cluster.arguments import checked_tls
from casty.cluster.mixins import (
    ElectionMixin,
    LogReplicationMixin,
    MembershipMixin,
    MessagingMixin,
    PeerMixin,
    PersistenceMixin,
    ReplicatedActorsMixin,
    SnapshotMixin,
)
from casty.cluster.parts import Parts
from casty.cluster.probe import NodeHealth
from casty.errors import StorageError, SystemStoppedError
from casty.log.apply.snapshotter import SNAPSHOT_ENTRIES
from casty.monitoring.http import HttpPort, http_address
from casty.network.address import Address, parse_address
from casty.network.node import CancelScope, finish_shutdown
from casty.network.options import (
    NodeOptions,
    default_store_size,
    listen_address,
)
from casty.network.tls import TLS
from casty.raft.types import NodeId
from casty.replicated.protocol.builtin_types import new_registry
from casty.runtime.message_types import message_hint

logger = logger_of(__name__)


class DistributedActorSystem(  # pyright: ignore[reportIncompatibleMethodOverride] (see `lookup`)
    PeerMixin,
    MessagingMixin,
    ElectionMixin,
    MembershipMixin,
    PersistenceMixin,
    LogReplicationMixin,
    ReplicatedActorsMixin,
    SnapshotMixin,
):
    """An actor system that is one node of a cluster.

    - `host` is the address to listen on. An empty one means all interfaces.
    - `port` is the port to listen on. With 0, the operating system chooses one. With None, the node
      accepts no connections, and must be the only member of its cluster (see `casty.embedded`).
    - `seeds` are addresses of other nodes, such as `"10.0.0.1:8001"`. The node learns the rest from them.
    - `expected_cluster_size` is the number of members that form the cluster; give all of them the same number.
    - `node_id` names this node permanently. Without it, the node uses the name in its `persistence_dir`, else
      the address it listens on.
    - `persistence_dir` holds the log. Without it everything is in memory, and the cluster is lost if a majority
      of its members is lost.
    - `advertise` is the address that other nodes get, if it differs from the one listened on.
    - `cluster` is the name of the cluster. Nodes with different names refuse each other.
    - `member=False` makes a node that hosts and asks actors, but takes no part in Raft.
    - `join_only=True` makes a member that waits until `change_members` adds it to a cluster. Give it to nodes
      that come later. Otherwise new nodes that reach each other, but no member, could form another cluster. On
      a node that has joined, it has no effect.
    - `max_frame_size` limits a message or command, in bytes. It should be the same on all nodes: a node closes
      a connection that brings more.
    - `tls` demands certificates from both sides.
    - `trusted_modules` lists the packages whose dataclasses may arrive in messages. None means those of the
      types that this node registered, spawned actors with, or sent.
    - `heartbeat_interval` is the time between two heartbeats of the leader, in seconds.
    - `election_timeout` is in seconds. A member that hears no leader for one to two times this starts an
      election.
    - `transaction_timeout` interrupts a message or a query of a replicated actor after so many seconds, but not
      before 0.2 (ACTOR-85). None means half of `election_timeout`. 0 is for debuggers: it turns off the
      time limit and the watchdog, and no message is blamed if the process dies.
    - `snapshot_every` compacts the log by itself after at most so many entries, or after 64 MiB of commands, or
      as many as the last snapshot had if that is more. An apply callback needs snapshot callbacks for
      this. None means never.
    - `kept_entries` is how many entries stay in the log behind a snapshot, for nodes that lack only a few.
    - `max_store_size` limits the memory of all replicated actors, in bytes. Beyond it, a message that adds data
      raises StoreFullError. None means a quarter of the container's or the machine's memory.
    - `erase_every` lets the leader remove deleted data from the disks of all members every so many seconds, as
      `casty erase` does. None means never. Give all members the same value.
    - `replace_lost_disks` lets a leader by itself replace a member that comes back with an empty directory.
      Otherwise `change_members` does that. Without directories the cluster always does it.
    - `accept_unreadable` makes a member ready although its code cannot read all replicated actors (ACTOR-96).
      It is for an urgent rollback.
    - `scrub_rate` is how many bytes a second of the stored data are verified; None means never.
    - `skip_entries` names log entries that no member can read and that are not applied. The StorageError of
      each entry gives its name, such as `"4711:3:9a0b1c2d"`. Give all members the same names.

    Other keywords are those of `ActorSystem`. Relative paths start at the working directory of this call; `~`
    is the home directory.

    Actors may be spawned before the start. The first use binds the system to the running event loop; calls from
    another loop or thread raise RuntimeError. Any thread may read the properties.

    Raises TypeError and ValueError for invalid options, and for options that contradict each other.

    The methods that use the log have these common errors. TypeError or ValueError for an invalid argument, and
    RuntimeError before the start or outside the node's event loop, are the caller's fault. StorageError means
    that Raft has failed on this node, and SystemStoppedError that the node has shut down.
    """

    def __init__(
        self,
        host: str,
        port: int | None,
        seeds: Iterable[str] = (),
        expected_cluster_size: int = 3,
        *,
        node_id: str | None = None,
        persistence_dir: str | os.PathLike[str] | None = None,
        advertise: str | None = None,
        cluster: str = "casty",
        member: bool = True,
        join_only: bool = False,
        tls: TLS | None = None,
        trusted_modules: Iterable[str] | None = None,
        max_frame_size: int = p.FRAME_BYTES_MAX,
        heartbeat_interval: float = 0.3,
        election_timeout: float = 1.0,
        transaction_timeout: float | None = None,
        snapshot_every: int | None = SNAPSHOT_ENTRIES,
        kept_entries: int = 5000,
        max_store_size: int | None = None,
        erase_every: float | None = None,
        replace_lost_disks: bool = False,
        accept_unreadable: bool = False,
        scrub_rate: int | None = 1 << 20,
        skip_entries: Iterable[str] = (),
        **local_options: Any,
    ) -> None:
        super().__init__(**local_options)
        # Refs outlive a process. So the next process must not give the same numbers to other actors.
        self._registry.number_actors_from(platform.current().random.getrandbits(48))
        options = NodeOptions(
            listen=listen_address(host, 0 if port is None else port),
            accepts_connections=port is not None,
            advertise=parse_address(checked_text("advertise", advertise)) if advertise is not None else None,
            seeds=tuple(map(parse_address, checked_texts("seeds", seeds, "addresses"))),
            directory=absolute(persistence_dir, "persistence_dir") if persistence_dir is not None else None,
            node_id=node_id,
            cluster=cluster,
            member=member,
            expected_cluster_size=expected_cluster_size,
            join_only=join_only,
            max_frame_size=max_frame_size,
            heartbeat_interval=heartbeat_interval,
            election_timeout=election_timeout,
            transaction_timeout=transaction_timeout,
            snapshot_every=snapshot_every,
            kept_entries=kept_entries,
            max_store_size=default_store_size() if max_store_size is None else max_store_size,
            erase_every=erase_every,
            replace_lost_disks=replace_lost_disks,
            accept_unreadable=accept_unreadable,
            scrub_rate=scrub_rate,
            random_seed=platform.current().seed,
            skip_entries=tuple(checked_texts("skip_entries", skip_entries, "names")),
        )
        trusted = (
            checked_texts("trusted_modules", trusted_modules, "names") if trusted_modules is not None else None
        )
        self._parts = Parts(options, self._registry, new_registry(trusted), checked_tls(tls))
        self._parts.node.failure.listen(self._on_failure)
        self._http: list[HttpPort] = []

    _default_node_id: NodeId | None = None
    """The node id for a new data directory if the user gives none. None derives it from the address."""
    _scope: CancelScope | None = None
    _ended: asyncio.Future[None] | None = None
    """Set by `serve`, which waits for it."""

    # ------------------------------------------------------------------------------------ starting, serving

    async def serve(self) -> None:
        """Starts the node and runs it until `shutdown()`.

        Raises OSError if it cannot listen, UnusableStorageError if it cannot use its data directory,
        StorageError if the disk fails later, SystemStoppedError if it is shut down before it has started, and
        RuntimeError if it was started before or belongs to another event loop.
        """
        await self._start()
        self._ended = self._parts.node.loop.create_future()
        try:
            await self._ended
        finally:
            await finish_shutdown(self.shutdown)
        if self._parts.node.failure.error is not None:
            raise self._parts.node.failure.error

    async def __aenter__(self) -> Self:
        """Starts the node. On return it listens, and connects to the others in the background.

        Raises the same errors as `serve`.
        """
        await self._start()
        self._scope = CancelScope()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._scope is not None:
            await self._scope.leave(exc, self._parts.node.failure, self.shutdown)

    async def _start(self) -> None:
        node = self._parts.node
        if node.is_started:
            msg = "this node has been started already; make a new DistributedActorSystem to start again"
            raise RuntimeError(msg)
        self._require_open()
        self._registry.bind()
        node.begin()
        token = current_node.set(node.log_name)  # the tasks, threads and connections of the node inherit it
        try:
            await self._parts.start(self._require_open, self._default_node_id)
            if node.options.accepts_connections:
                logger.info("node %s listens on %s", self.node_id, self.listen)
            else:
                logger.info("node %s started without a port", self.node_id)
            if node.failure.error is not None:
                raise node.failure.error
        except BaseException:
            await self.shutdown()
            await self._disconnect()  # a shutdown during the start has not seen what the start made later
            raise
        finally:
            node.start_finished.set()
            with suppress(ValueError):  # a task that is destroyed ends in another context
                current_node.reset(token)

    def _require_open(self) -> None:
        if self._registry.is_closed:
            msg = "the actor system has been shut down; make a new one"
            raise SystemStoppedError(msg)

    def _on_failure(self, error: StorageError) -> None:
        """Ends Raft on this node: all open calls get the error."""
        cause = error.__cause__
        bug = None if isinstance(cause, OSError) else cause  # an error of the disk needs no traceback
        text = "Raft has ended on node %s: %s"
        logger.error(text, self.node_id, error, exc_info=for_log(bug), extra={"node": self.node_id})
        self._parts.end_raft(error)
        if self._scope is not None:
            self._scope.interrupt()
        if self._ended is not None and not self._ended.done():
            self._ended.set_result(None)

    def _admitted(self, kind: Any) -> None:
        """Allows the messages of a spawned actor from other nodes, and trusts its package (VALUE-2)."""
        cls = get_origin(kind) or kind
        self._parts.types.trust(cls)
        self._parts.types.admit(message_hint(kind))

    # -------------------------------------------------------------------------------------------- monitoring

    def health(self) -> NodeHealth:
        """Whether this node is live, and whether it is ready for requests. Any thread may call this, at any
        time.

        A member is not ready until it has caught up with a leader, while it is some seconds behind, while it is
        impaired, and from the start of its shutdown. With new code, it is not ready until it has checked that
        it can read the store (ACTOR-96). It stays ready if other nodes, or the leader, are lost.
        """
        return self._parts.probe.health()

    async def serve_http(
        self, address: str | int, *, hosts: Iterable[str] = (), browse: bool = False
    ) -> Address:
        """Serve health probes, metrics and a web page over HTTP until this node shuts down.

        The port is read-only, and has neither TLS nor authentication. Call this method before starting the
        node, so that the probes answer while a large log is being replayed.

        Args:
            address: `"HOST:PORT"`, or just a port on the loopback interface. Port 0 picks a free port.
            hosts: Additional names to accept in the `Host` header, or `"*"` for any. IP addresses, private
                names and the hosts of `address` and `advertise` are always accepted. Other requests get
                status 421.
            browse: Show the contents of replicated actors, jobs and dead letters on the page. Anyone who
                can reach the port can then read your application's data.

        Returns:
            The address that the server listens on.

        Raises:
            OSError: The address cannot be bound.
            SystemStoppedError: The node has shut down.
            TypeError: An argument has the wrong type.
            ValueError: The address or a host is invalid.
            RuntimeError: The call was made outside the node's event loop.
        """
        checked_flag("browse", browse)
        names = [checked_text("each of hosts", host) for host in ([hosts] if isinstance(hosts, str) else hosts)]
        where = http_address(str(address) if isinstance(address, int) else checked_text("address", address))
        self._require_open()
        self._registry.bind()
        self._http.append(port := HttpPort(self._parts, names, browse=browse))
        real = await port.open(where)
        if self._registry.is_closed:
            await port.close()
            self._require_open()
        logger.info("the page, the probes and the metrics of this node are at http://%s/", real)
        return real

    # ----------------------------------------------------------------------------------------------- the end

    async def _shut_down(self) -> None:
        current_node.set(self._parts.node.log_name)  # this task is the node's own
        await super()._shut_down()

    async def _announce_leave(self) -> None:
        """Phase 2: stops the workers, tells the other nodes, and lets another voter lead. The actors here still
        answer."""
        await self._parts.leave()

    async def _disconnect(self) -> None:
        """Phases 4 to 7: fails open asks, ends Raft, sends what is queued and closes connections, closes the
        store."""
        try:
            if self._parts.node.is_started:
                await self._parts.end()
        finally:
            for port in self._http:
                await port.close()
        if self._ended is not None and not self._ended.done():
            self._ended.set_result(None)


def parts_of(system: DistributedActorSystem) -> Parts:
    """The parts of a node, for `casty node` and `casty.testing`. They are not public."""
    return system._parts  # pyright: ignore[reportPrivateUsage] (the one way in)
