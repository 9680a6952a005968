"""`DistributedActorSystem`, a node of a cluster: creates the parts of the node, starts and ends them in
order."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import os
import socket
from collections.abc import Iterable
from types import TracebackType
from typing import Any, Self, cast, get_origin

from casty.actor import ActorRef
from casty.base import platform
from casty.base.arguments import checked_count, checked_flag, checked_text, checked_texts, shown_value
from casty.base.exceptions import for_log
from casty.base.platform import absolute
from casty.cluster.loop_watchdog import LoopWatchdog
from casty.cluster.mixins import (
    ElectionMixin,
    LogReplicationMixin,
    MembershipMixin,
    MessagingMixin,
    PeerMixin,
    PersistenceMixin,
    SnapshotMixin,
)
from casty.cluster.network.mesh import Mesh
from casty.cluster.network.tls import TLS
from casty.cluster.node.address import Address, parse_address
from casty.cluster.node.node import CancelScope, Node, to_the_end
from casty.cluster.node.options import (
    EVERY_MEMBER,
    check_options,
    checked_cluster_name,
    checked_node_id,
    core_options,
    default_node_id,
)
from casty.cluster.raft_host.host import RaftHost
from casty.cluster.raft_host.skips import Skips
from casty.cluster.raft_host.snapshotter import SNAPSHOT_ENTRIES
from casty.cluster.remote.groups import RemoteGroups
from casty.cluster.remote.messaging import RemoteMessaging
from casty.cluster.remote.service import ActorService
from casty.cluster.remote.spawning import Spawning
from casty.cluster.remote.watches import ACTOR as ACTORS_ACTOR
from casty.cluster.services.admin import ACTOR, LeaderCalls, Operations
from casty.cluster.services.events import Events
from casty.cluster.services.leases import LeaseClient
from casty.cluster.services.log_client import LogClient
from casty.cluster.services.log_service import ACTOR as LOG_ACTOR
from casty.cluster.services.log_service import LogService
from casty.cluster.services.replicas import Replicas, ReplicatedRef
from casty.cluster.services.singletons import Singletons
from casty.errors import CommitUncertainError, SerializationError, StorageError, SystemStoppedError
from casty.raft.types import NodeId
from casty.replication.actors import ReplicatedActor
from casty.runtime.message_types import message_hint
from casty.wire import _protocol as p
from casty.wire.messages import MessageCodec
from casty.wire.types import CommonTypes, TypeRegistry
from casty.wire.value_codec import ValueCodec

logger = logging.getLogger(__name__)

LEAVE_SECONDS = 1.0
"""How long a shutdown waits until the other nodes know of it, if this node has members of groups."""


class DistributedActorSystem(
    PeerMixin,
    MessagingMixin,
    ElectionMixin,
    MembershipMixin,
    PersistenceMixin,
    LogReplicationMixin,
    SnapshotMixin,
):
    """An actor system that is one node of a cluster.

    The node listens on `host` and `port`; port 0 means that the system chooses one. `seeds` are addresses of
    other nodes. `expected_cluster_size` is the number of members that form the cluster; give all of them the
    same number.

    - `node_id` names this node permanently. Without it, the node uses the name in its `persistence_dir`, else
      the address it listens on.
    - `persistence_dir` holds the log. Without it everything is in memory, and the cluster is lost if a majority
      of its members is lost.
    - `advertise` is the address that other nodes get, if it differs from the one listened on.
    - `member=False` makes a node that hosts and asks actors, but takes no part in Raft.
    - `join_only=True` makes a member that waits until `change_members` adds it to a cluster. Give it to nodes
      that come later. Otherwise new nodes that reach each other, but no member, could form another cluster. On
      a node that has joined, it has no effect.
    - `tls` demands certificates from both sides.
    - `trusted_modules` lists the packages whose dataclasses may arrive in messages. None means those of the
      types that this node registered, spawned actors with, or sent.
    - `heartbeat_interval` and `election_timeout` are in seconds.
    - `snapshot_every` compacts the log by itself after at most so many entries, or after 64 MiB of commands, or
      as many as the last snapshot had if that is more. It needs snapshot callbacks. None means never.
    - `kept_entries` is how many entries stay in the log behind a snapshot, for nodes that lack only a few.
    - `replace_lost_disks` lets a leader by itself replace a member that comes back with an empty directory.
      Otherwise `change_members` does that. Without directories the cluster always does it.
    - `scrub_rate` is how many bytes a second of the stored data are verified; None means never.
    - `random_seed` makes election timeouts and pauses between attempts repeatable, but never identities.
    - `skip_entries` names log entries that no member can read and that are not applied. The StorageError of
      each entry gives its name, such as `"4711:3:9a0b1c2d"`. Give all members the same names.

    Other keywords are those of `ActorSystem`. Relative paths start at the working directory of this call; `~`
    is the home directory.

    Actors may be spawned before the start. The first use binds the system to the running event loop; calls from
    another loop or thread raise RuntimeError. Any thread may read the properties.

    Raises TypeError and ValueError for invalid options, and for options that contradict each other.
    """

    def __init__(
        self,
        host: str,
        port: int,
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
        snapshot_every: int | None = SNAPSHOT_ENTRIES,
        kept_entries: int = 5000,
        replace_lost_disks: bool = False,
        scrub_rate: int | None = 1 << 20,
        random_seed: int | None = None,
        skip_entries: Iterable[str] = (),
        **local_options: Any,
    ) -> None:
        super().__init__(**local_options)
        # Refs outlive a process. So the next process must not give the same numbers to other actors.
        self._registry.uids = itertools.count(platform.current().random.getrandbits(48))
        checked_count("port", port, least=0, most=65535)
        check_options(snapshot_every, kept_entries, scrub_rate, random_seed)
        self.listen = Address(checked_text("host", host).removeprefix("[").removesuffix("]") or "0.0.0.0", port)
        known_as = checked_node_id(checked_text("node_id", node_id)) if node_id is not None else None
        options = core_options(
            expected_cluster_size,
            join_only=checked_flag("join_only", join_only),
            heartbeat_interval=heartbeat_interval,
            election_timeout=election_timeout,
            frame_bytes_max=max_frame_size,
            kept_entries=kept_entries,
            replace_lost_disks=checked_flag("replace_lost_disks", replace_lost_disks)
            or persistence_dir is None,
        )
        directory = absolute(persistence_dir, "persistence_dir") if persistence_dir is not None else None
        self._advertised = (
            parse_address(checked_text("advertise", advertise)) if advertise is not None else None
        )
        addresses = list(map(parse_address, checked_texts("seeds", seeds, "addresses")))
        self._cluster = checked_cluster_name(checked_text("cluster", cluster))
        self._member = checked_flag("member", member)
        self._random_seed = random_seed
        self.types = TypeRegistry(
            checked_texts("trusted_modules", trusted_modules, "names") if trusted_modules is not None else None
        )
        values = ValueCodec(self.types, ref_parts=_ref_parts, make_ref=self._make_ref)
        commands = self._codec_of_members(buffers=True)
        self.node = Node(self._registry, MessageCodec(values, max_frame_size), known_as)
        self.raft_host = RaftHost(
            self.node,
            options,
            commands,
            values,
            self.types,
            directory=directory,
            frame_bytes_max=max_frame_size,
            snapshot_every=snapshot_every,
            skips=Skips(skip_entries),
            random_seed=random_seed,
            scrub_rate=scrub_rate,
            name=str(self.listen),
        )
        self.mesh = Mesh(self.node, addresses, self.raft_host, _checked_tls(tls), max_frame_size)
        self.remote = RemoteMessaging(self.node, self.mesh)
        self.remote_groups = RemoteGroups(self.remote)
        self.spawning = Spawning(self.node, self.remote)
        self.raft_host.attach(self.mesh)
        checked = commands if self._member else values  # others do not know which types all members admit
        self.log_client = LogClient(self.node, self.remote, self.raft_host, checked, values)
        states = self._codec_of_members(buffers=False)  # a restored state would have bytes instead
        self.replicas = Replicas(self.node, self.remote, self.raft_host, self.log_client, states, values)
        self.leases = LeaseClient(self.node, self.mesh, self.raft_host, self.log_client)
        self.singletons = Singletons(self.node, self.remote, self.leases)
        self.leader_calls = LeaderCalls(self.node, self.mesh, self.remote, self.raft_host)
        self.cluster_events = Events(self.mesh, self.raft_host)
        self.node.failure.listen(self._on_failure)

    _scope: CancelScope | None = None
    _watchdog: LoopWatchdog | None = None
    _ended: asyncio.Future[None] | None = None
    """Set by `serve`, which waits for it."""

    # ------------------------------------------------------------------------------------ starting, serving

    async def serve(self) -> None:
        """Starts the node and runs it until `shutdown()`.

        Raises OSError if it cannot listen, UnusableStoreError if it cannot use its data directory, StorageError
        if the disk fails later, SystemStoppedError if it is shut down before it has started, and RuntimeError
        if it was started before or belongs to another event loop.
        """
        await self._start()
        self._ended = self.node.loop.create_future()
        try:
            await self._ended
        finally:
            await to_the_end(self.shutdown)
        if self.node.failure.error is not None:
            raise self.node.failure.error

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
            await self._scope.leave(exc, self.node.failure, self.shutdown)

    async def _start(self) -> None:
        node = self.node
        if node.is_started:
            msg = "this node has been started already; make a new DistributedActorSystem to start again"
            raise RuntimeError(msg)
        self._require_open()
        self._registry.bind()
        node.is_started = True
        node.loop = asyncio.get_running_loop()
        try:
            bound = await self.mesh.listen(self.listen)
            self._require_open()
            default = default_node_id(self._advertised or bound, socket.gethostname())
            await self.raft_host.open(default, self._cluster, member=self._member)
            self._require_open()
            self.listen = bound
            node.advertise = self._advertised or bound
            self.mesh.start(self._random_seed)
            self.raft_host.start()
            await self.spawn(ActorService, name=ACTORS_ACTOR, registry=self._registry, spawning=self.spawning)
            if self._member:
                await self.spawn(Operations, name=ACTOR, host=self.raft_host, calls=self.leader_calls)
                await self.spawn(LogService, name=LOG_ACTOR, host=self.raft_host)
            if platform.current().has_watchdog:
                seconds = self.raft_host.options.heartbeat_ms / 1000
                self._watchdog = LoopWatchdog(node.loop, seconds, str(self.node_id))
                self._watchdog.start()
            logger.info("node %s listens on %s", self.node_id, bound)
            if node.failure.error is not None:
                raise node.failure.error
        except BaseException:
            await self.shutdown()
            await self._disconnect()  # a shutdown during the start has not seen what the start made later
            raise
        finally:
            node.start_finished.set()

    def _require_open(self) -> None:
        if self._registry.is_closed:
            msg = "the actor system has been shut down; make a new one"
            raise SystemStoppedError(msg)

    def _on_failure(self, error: StorageError) -> None:
        """Ends Raft on this node: all open calls get the error."""
        self.leases.end(error)
        cause = error.__cause__
        bug = None if isinstance(cause, OSError) else cause  # an error of the disk needs no traceback
        logger.error("Raft has ended on node %s: %s", self.node_id, error, exc_info=for_log(bug))
        self.raft_host.end(
            error,
            CommitUncertainError(f"the command may still be committed; Raft has ended on this node: {error}"),
        )
        if self._scope is not None:
            self._scope.interrupt()
        if self._ended is not None and not self._ended.done():
            self._ended.set_result(None)

    def _codec_of_members(self, *, buffers: bool) -> ValueCodec:
        """For values that must be the same on all members."""
        return ValueCodec(
            CommonTypes(self.types),
            ref_parts=_ref_parts,
            make_ref=self._make_ref,
            replicated=True,
            buffers=buffers,
        )

    def _make_ref(self, node_id: str, address: str) -> ActorRef[Any]:
        if node_id == EVERY_MEMBER:
            return self.replicas.ref(address)
        return self.remote.ref(NodeId(node_id), address)

    def _admitted(self, kind: Any) -> None:
        """Allows the messages of a spawned actor from other nodes, and trusts its package (VALUE-2)."""
        cls = get_origin(kind) or kind
        if issubclass(cls, ReplicatedActor):
            msg = f"{cls.__qualname__} is a replicated actor: declare it with replicate(), not spawn()"
            raise TypeError(msg)
        self.types.trust(cls)
        self.types.admit(message_hint(kind))

    # ----------------------------------------------------------------------------------------------- the end

    async def _announce_leave(self) -> None:
        """Phase 2: tells the other nodes, and lets another voter lead, while the actors here still answer."""
        self.cluster_events.leave()
        if any(group.here for group in self._registry.groups.found.values()):
            # What others have sent to the members before they knew must arrive before the actors stop.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LEAVE_SECONDS):
                    await self.raft_host.pings.reach(self.mesh.routes.all())
        await self.raft_host.hand_over()

    async def _disconnect(self) -> None:
        """Phases 4 to 7: fails open asks, ends Raft, sends what is queued and closes connections, closes the
        store."""
        if not self.node.is_started:
            return
        self.leases.end(SystemStoppedError("this node has shut down"))
        await self.leases.drain()
        await self.replicas.drain()
        self.node.is_ending = True
        if self._watchdog is not None:
            self._watchdog.end()
        self.log_client.end(SystemStoppedError("this node has shut down"))
        self.cluster_events.end()
        self.remote.end(SystemStoppedError("this node has shut down; the message may have been handled"))
        self.raft_host.end(
            SystemStoppedError("this node has shut down"),
            CommitUncertainError("this node has shut down; the command may still be committed"),
        )
        self.raft_host.announced.announce()
        await self.mesh.end()
        await self.node.end_tasks()
        await self.raft_host.close()
        if self._ended is not None and not self._ended.done():
            self._ended.set_result(None)


def _checked_tls(tls: TLS | None) -> TLS | None:
    if tls is not None and not isinstance(cast("object", tls), TLS):
        msg = f"tls must be a casty.TLS, not {shown_value(tls)}"
        raise TypeError(msg)
    return tls


def _ref_parts(value: object) -> tuple[str, str] | None:
    """The node id and address of a ref; None for any other value."""
    if not isinstance(value, ActorRef):
        return None
    if isinstance(value, ReplicatedRef):
        return EVERY_MEMBER, value.address
    if value.node_id is None:
        raise SerializationError(f"{value!r} belongs to a system without a cluster; no other node can reach it")
    return value.node_id, value.address
