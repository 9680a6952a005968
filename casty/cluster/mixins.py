"""The public interface of a cluster node: one mixin for each subject.

The mixins have no state. They check their arguments, and call the `Parts` of the node.
"""

from __future__ import annotations

import inspect
import typing
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from types import MappingProxyType
from typing import Any, cast, get_origin, overload

from casty.actor import Actor, ActorRef, Receiver, Supervision, checked_strategy
from casty.base.arguments import (
    checked_callable,
    checked_flag,
    checked_seconds,
    checked_text,
    checked_texts,
    checked_timeout,
    shown_value,
)
from casty.cluster.admin import Member, members_of
from casty.cluster.arguments import checked_duration, checked_keys, checked_replicated, own_name
from casty.cluster.parts import Parts
from casty.events import ClusterEvent
from casty.log.apply.callbacks import ApplyCallback, CreateSnapshot, RestoreSnapshot
from casty.network.address import Address
from casty.network.options import checked_node_id
from casty.raft.events import Role
from casty.raft.types import NodeId
from casty.replicated.api.actor import Query, ReplicatedActor, ReplicatedRef
from casty.replicated.api.changes import Change
from casty.replicated.api.jobs import Handler, JobOf
from casty.replicated.changes.client import read_changes
from casty.replicated.leases.client import Lease
from casty.runtime.message_types import message_hint
from casty.runtime.registry import check_name
from casty.system import ActorSystem, check_class


class ClusterSystem(ActorSystem):
    """What the mixins share. `DistributedActorSystem` creates the parts."""

    _parts: Parts


class PeerMixin(ClusterSystem):
    """The other nodes of the cluster."""

    @property
    def node_id(self) -> NodeId | None:
        """This node's id; None before the start, unless the user gave one."""
        return self._parts.node.known_as

    @property
    def listen(self) -> Address:
        """The host and port that this node listens on. A port 0 becomes the real one at the start.

        The port stays 0 on a node that accepts no connections.
        """
        return self._parts.node.listen

    @property
    def peers(self) -> Mapping[NodeId, Address]:
        """The nodes that are connected to this one now, and their addresses."""
        return MappingProxyType(self._parts.peers())

    def events(self) -> AsyncIterator[ClusterEvent]:
        """What this node knows about the cluster, as events, and then each change, until the node ends.

        The events are `NodeUp`, `NodeLeaving`, `NodeDown`, `LeaderChanged`, `MembersChanged` and
        `ReadinessChanged`. An iterator that is read slowly gets fewer of them, and the last ones always tell
        the present state. To pass them to an actor, send them: `async for event in system.events(): await
        ref.send(event)`. Raises RuntimeError outside the node's event loop.
        """
        self._parts.node.registry.check_loop()
        return self._parts.cluster_events.iterate()


class MessagingMixin(ClusterSystem):
    """Actors on other nodes."""

    def register_type[T](
        self,
        cls: type[T],
        name: str | None = None,
        *,
        encode: Callable[[T], object] | None = None,
        decode: Callable[[Any], T] | None = None,
    ) -> None:
        """Allows a dataclass or enum in messages from other nodes, and trusts its package (spec VALUE-2).

        `name` is the type's name on the wire; with it, the class can move between modules. An ApplicationError
        may get one, too. Message types of spawned actors need no registration. You may call this at any time.

        Any other class needs `encode`, which returns a value that can be sent, and `decode`, which creates the
        instance from it. Its package is not trusted. An exception of either becomes a SerializationError.
        `decode` gets data from the network; for commands, it must give the same result on all members, always.

        Raises TypeError for such a class without both functions. Raises ValueError for a name that is taken,
        and if a class gets the functions after it was sent or registered without them.
        """
        self._parts.types.register(cls, name, encode=encode, decode=decode)
        self._parts.raft_host.announcer.on_schema_changed()

    @overload  # type: ignore[override]  # checkers reject the narrower result for replicated actors
    async def lookup(self, name: str, actor: None = None, *, timeout: float | None = 2.0) -> ActorRef[Any]: ...
    @overload
    async def lookup[T](
        self, name: str, actor: type[ReplicatedActor[T]], *, timeout: float | None = 2.0
    ) -> ReplicatedRef[T]: ...
    @overload
    async def lookup[T](
        self, name: str, actor: type[Receiver[T]], *, timeout: float | None = 2.0
    ) -> ActorRef[T]: ...
    async def lookup(  # pyright: ignore[reportIncompatibleMethodOverride]
        self, name: str, actor: type[Receiver[Any]] | None = None, *, timeout: float | None = 2.0
    ) -> ActorRef[Any]:
        """Finds the actor of that name: on this node, else on any other. All others are asked at once.

        If several nodes have one, the smallest node id wins. The search lasts `timeout` seconds, or without
        limit for None. In that time it also asks nodes that connect later, and asks all nodes again, because
        the actor may be spawned meanwhile. Before the start of this node, no other node is asked. A replicated
        actor is found by its name and key, such as "account/42", also before its first message. Under TLS, only
        nodes with a member's certificate are asked.

        Raises ActorNotFoundError; SystemStoppedError after the shutdown; TypeError if the actor has another
        class than `actor`; TypeError or ValueError for an invalid timeout; and RuntimeError outside the node's
        event loop.
        """
        checked_timeout(timeout)
        ref = self._lookup_here(name, actor)
        if ref is not None:
            return ref
        replicated_class = self._parts.replicas.class_at(name)
        if replicated_class is None:
            found = await self._parts.remote.lookups.find(name, timeout)
            check_class(name, actor, found.actor_class)
            if not found.is_replicated:
                return self._parts.remote.ref(found.node_id, name)
        else:
            check_class(name, actor, replicated_class)
        check_name(name)  # its first message may create the actor
        return self._parts.replica_client.ref(name)

    @overload
    def ref(self, name: str, actor: None = None) -> ReplicatedRef[Any]: ...
    @overload
    def ref[T](self, name: str, actor: Callable[..., ReplicatedActor[T]]) -> ReplicatedRef[T]: ...
    @overload
    def ref(self, name: str, actor: None = None, *, node: str) -> ActorRef[Any]: ...
    @overload
    def ref[T](self, name: str, actor: Callable[..., Actor[T]], *, node: str) -> ActorRef[T]: ...
    def ref(
        self, name: str, actor: Callable[..., Receiver[Any]] | None = None, *, node: str | None = None
    ) -> ActorRef[Any]:
        """The ref of the replicated actor with that name, such as "account/42". With `node`, the ref of the
        ordinary actor with that name on the node with this id.

        It costs no lookup, and does not check whether the actor exists. You may call this at any time. `actor`
        is its class, or `ReplicatedActor[M]` if you have only the messages: it types the ref. The class of a
        replicated actor also lets replies hold the types of its package.

        The caller's fault: TypeError or ValueError for an invalid name or node id, and TypeError for the class
        of an ordinary actor without `node`, or for another class than that of `replicate`.
        """
        if node is not None:
            if not checked_text("name", name).startswith("@"):
                check_name(name)
            return self._parts.remote.ref(checked_node_id(checked_text("node", node)), name)
        checked_replicated(name, actor)
        kind: Any = get_origin(actor) or actor
        if (
            kind not in (None, ReplicatedActor)
            and (declared := self._parts.replicas.class_at(name)) is not None
        ):
            check_class(name, kind, declared)
        self._parts.actors.add(actor)
        return self._parts.replica_client.ref(name)


class ElectionMixin(ClusterSystem):
    """The leader, and whether this node is ready."""

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader, as far as it knows; False before the start and after the end.

        This is a hint: another node may have been elected since. Any thread may read it.
        """
        raft = self._parts.raft_host.raft
        return raft is not None and raft.role is Role.LEADER

    @property
    def leader_id(self) -> NodeId | None:
        """The leader's node id, as far as this node knows; None if it knows no leader, before the start and
        after the end. Any thread may read it."""
        return self._parts.raft_host.cluster.leader_id

    async def wait_ready(self, timeout: float | None = None) -> None:
        """Waits until this node knows a leader and has applied all that was committed before this call.

        In detail: either this node leads and has committed an entry of its own term; or its leader has answered
        since the call and has committed an entry of its term, and this node has applied everything up to the
        leader's commit index at that time. Without an apply callback, committed entries are enough. So set the
        callback first.

        A node that has lost its data, such as a node without a directory after each restart, also waits until
        the cluster has put it in its old place, if the cluster does that by itself (`replace_lost_disks`). Then
        you may restart the next node.

        After the return `is_leader` and `leader_id` name the leader. This is not a linearizable read: a leader
        that was deposed and does not know it yet does not know what its successor has committed. If it is cut
        off from the majority, it continues to lead for about two election timeouts. If that matters, use
        `read_barrier`.

        It does not wait for the check of the store, which may take minutes or fail. `health` includes that.

        If the node is still starting, the call waits for the start. `timeout` is in seconds; None means no
        limit. Raises:

        - TimeoutError, which names what is missing;
        - HandshakeError if no leader is known and all seeds and this node refuse each other, because they
          differ in cluster, size or version, or because the node id is in use; also if a member reports that
          this node's data directory is an older copy;
        - ReentrancyError in the apply callback or a snapshot callback;
        - RuntimeError on a node with `member=False`, and the common errors (see `DistributedActorSystem`).
        """
        await self._parts.raft_host.readiness.wait(checked_timeout(timeout))

    async def transfer_leadership(self, to: str | None = None, *, timeout: float = 10.0) -> None:
        """Lets another voter lead, without the pause of an election. You may call this on any node.

        `to` is a node id; None means the best one (ACTOR-62). Commands wait or are refused meanwhile, for
        some round trips. A leader that is shut down does this by itself. Raises:

        - ChangeRefusedError if that node does not take over in time; the old leader leads on;
        - CommitUncertainError if the outcome is not known after `timeout` seconds;
        - ReentrancyError in the apply callback or a snapshot callback;
        - the common errors (see `DistributedActorSystem`).
        """
        target = checked_node_id(checked_text("to", to)) if to is not None else None
        seconds = checked_seconds("timeout", timeout)
        await self._parts.leader_calls.transfer(target, seconds)


class MembershipMixin(ClusterSystem):
    """The servers that hold the log, and which of them decide."""

    @property
    def members(self) -> tuple[Member, ...]:
        """The members of the cluster, as far as this node knows; empty before it has formed. Any thread may
        read it."""
        raft = self._parts.raft_host.raft
        return members_of(raft, self._parts.node, self._parts.mesh) if raft is not None else ()

    async def change_members(
        self,
        add: Iterable[str] = (),
        remove: Iterable[str] = (),
        *,
        learners: Iterable[str] = (),
        timeout: float = 30.0,
    ) -> None:
        """Changes the members of the cluster while it runs. You may call this on any node.

        All arguments are node ids. `add` are to vote, `learners` only get a copy of the log, and `remove`
        leave. New nodes must be running and know one node of the cluster. They get the log first; the change
        takes effect when they have it, all at once (paper §6). To replace a machine, add the new one and remove
        the old one in the same call. To replace a lost disk, start the node with an empty directory and add its
        id again.

        The call may be repeated: what is already true stays as it is. Raises:

        - ChangeRefusedError if nothing has changed, with the reason: for example, a new node did not get the
          log within `timeout` seconds;
        - CommitUncertainError if the outcome is not known, because the leader changed or was not reached;
        - the common errors (see `DistributedActorSystem`).
        """
        given = {"add": add, "learn": learners, "remove": remove}
        lists = {name: checked_texts(name, ids, "node ids") for name, ids in given.items()}
        every = [checked_node_id(node_id) for ids in lists.values() for node_id in ids]
        if twice := {node_id for node_id in every if every.count(node_id) > 1}:
            msg = f"name each node once, in one of the three lists, not {', '.join(sorted(twice))}"
            raise ValueError(msg)
        await self._parts.leader_calls.call({"op": "change", **lists}, checked_seconds("timeout", timeout))


class PersistenceMixin(ClusterSystem):
    """The data that survives a crash."""

    @property
    def persistence_dir(self) -> Path | None:
        """The directory with this node's log and snapshots; None if they are only in memory."""
        return self._parts.node.options.directory


class LogReplicationMixin(ClusterSystem):
    """Commands that every member applies in the same order."""

    @property
    def commit_index(self) -> int:
        """The last log index that this node knows to be committed; 0 before the start and after the end."""
        return self._parts.raft_host.raft.commit_index if self._parts.raft_host.raft is not None else 0

    @property
    def last_applied(self) -> int:
        """The last log index that was applied here. It keeps its value after the end."""
        return self._parts.raft_host.applier.last_applied

    def set_apply_callback(self, callback: ApplyCallback) -> None:
        """Sets the function that gets each committed command, in log order. It may be a coroutine function.

        It gets the whole history: the restore callback gets the state of a snapshot, then this one gets each
        command after it. After a restart this begins again. If the callback raises, the error is logged, and
        the caller of `append_command` gets it. Types in the annotation of its parameter are allowed in
        commands, as with `register_type`, and its package is trusted.

        Set it once, before or after the start; it then gets what it has missed. Setting the same function again
        has no effect. On a node without Raft it is never called. Raises RuntimeError for a second function and
        outside the node's event loop, TypeError for an object that cannot be called, StorageError if Raft has
        failed here, and SystemStoppedError after the shutdown.
        """
        self._parts.node.require_not_stopped("set_apply_callback()")
        self._parts.raft_host.applier.set_apply_callback(callback)
        self._parts.types.admit_commands(callback, *_parameter_types(callback))
        self._parts.raft_host.announcer.on_schema_changed()

    async def read_barrier(self, *, timeout: float = 5.0) -> None:
        """Waits until this member has applied everything that was committed before this call.

        A read of the local state after it is linearizable: it never misses a command whose
        `append_command` had returned, on whatever node. This costs one round trip, but no entry in the log.
        Calls that overlap share it.

        Raises NotExecutedError if no leader has answered within `timeout` seconds, ReentrancyError in a
        callback, and otherwise the errors of `wait_ready`.
        """
        await self._parts.barriers.wait(checked_seconds("timeout", timeout))

    async def append_command(self, command: object, *, timeout: float | None = 5.0) -> bool:
        """Appends a command to the replicated log. Waits until it is committed and applied here.

        Returns False if the command was certainly not appended: this node is not the leader, has
        `member=False`, or is starting. Try the leader, or try again later. Other tasks run before False is
        returned, so a loop of retries does not block them. Commands of one caller commit in call order.

        Two errors leave the command in the log, or may do so. CommitUncertainError: it may still be committed,
        because this node lost leadership, the disk failed, the node has shut down, or `timeout` seconds have
        passed (None means no limit). ApplyError: it is committed, but the callback raised.

        After any other error the command was certainly not appended:

        - OverloadedError if too many commands wait to be committed or applied, and DiskFullError;
        - NotExecutedError if some member has replicated actors, but no apply callback;
        - SerializationError if some member could not read the command, and MessageTooLargeError if it does not
          fit a frame;
        - ReentrancyError in the apply callback or a snapshot callback, because the call would wait for it;
        - RuntimeError if this node has replicated actors, but no apply callback;
        - the common errors (see `DistributedActorSystem`).
        """
        return await self._parts.raft_host.proposals.append(command, checked_timeout(timeout))


class ReplicatedActorsMixin(ClusterSystem):
    """Replicated actors and the features built on them: jobs, change feeds, leases and singletons."""

    def replicate(
        self, name: str, actor: type[ReplicatedActor[Any]], /, *, changes: bool = False, **kwargs: Any
    ) -> None:
        """Declares replicated actors of this class. Every member does so, before its start.

        `ref("name/key")` then reaches the one with that key, and its first message creates it with these
        arguments. Only the leader runs them, so members may have different versions of the class (ACTOR-62).

        With `changes`, the store keeps these actors in the order of their last change, for the method
        `changes`. It does so until the name is retired, whatever later versions declare.

        Raises ValueError for a name that is invalid or taken, TypeError for anything else than such a class and
        for one that cannot work, and otherwise the errors of `set_apply_callback`.
        """
        self._parts.node.require_not_stopped("replicate()")
        own_name("class of replicated actors", name)
        kind: Any = get_origin(actor) or actor
        if not (isinstance(kind, type) and issubclass(kind, ReplicatedActor)):
            raise TypeError(f"actor must be a class of replicated actors, not {shown_value(actor)}")
        self._parts.types.admit_commands(cast("object", kind), message_hint(actor))
        self._parts.replicas.add(name, actor, kwargs, changes=checked_flag("changes", changes))

    def worker[J, R](
        self,
        job: Callable[..., JobOf[J, R]],
        handler: Handler[J, R],
        *,
        concurrency: int = 10,
        stop_timeout: float = 5.0,
    ) -> None:
        """Works on the jobs of this class, from the start of this node to its shutdown (ACTOR-80).

        `handler(job, ctx)` returns the result. It is an async function, or a plain one that runs in a thread.
        An ApplicationError ends the job; after any other error it is repeated. At most `concurrency` attempts
        run here at a time, and other processes may work on the same class. At a shutdown, the attempts have
        `stop_timeout` seconds to end, and are then cancelled. Under TLS, the certificate needs the role worker
        or member.

        Raises TypeError or ValueError for a wrong argument and for a second worker of one class, and otherwise
        the errors of `set_apply_callback`.
        """
        self._parts.node.require_not_stopped("worker()")
        self._parts.workers.add(job, handler, concurrency, stop_timeout)

    def changes[R](self, name: str, query: Query[R], *, after: str | None = None) -> AsyncGenerator[Change[R]]:
        """Yields the answer to the query for each replicated actor of this name, and then for each that changes
        (ACTOR-83). The members must declare them with `changes=True`.

        A reader gets the latest state of each actor, and may skip earlier ones. Each item has a `cursor`; pass
        it as `after` to continue there, also in another process. `UpToDate` comes when the reader has seen one
        committed state of all these actors, and then at least every 11 seconds. While there is no leader, it
        waits. The query cannot ask other actors.

        Raises CursorExpiredError if the reader must begin again, ActorNotFoundError if the name has no changes,
        ActorFailedError if the class does not take the query, and TypeError or ValueError for a wrong argument.
        """
        return read_changes(self._parts.replica_client, checked_keys(name, "")[0], query, after)

    def keys(self, name: str, *, prefix: str = "", timeout: float = 5.0) -> AsyncGenerator[str]:
        """Yields the keys of the replicated actors with this name that begin with `prefix`, in order.

        You may call this on any node. It misses no actor that exists from the call to the end of the iteration.
        It reads a page at a time, and raises NotExecutedError if no leader answers within `timeout` seconds.
        Raises the common errors, too (see `DistributedActorSystem`).
        """
        return self._parts.replica_client.keys(*checked_keys(name, prefix), checked_seconds("timeout", timeout))

    def retire(self, name: str) -> None:
        """Deletes the replicated actors that earlier versions of your program had under this name.

        Call it instead of `replicate`. The actors are deleted when no member has their class. Raises ValueError
        for a name that is invalid or that `replicate` got, and otherwise the errors of `set_apply_callback`.
        """
        self._parts.node.require_not_stopped("retire()")
        self._parts.replicas.retire(own_name("class of replicated actors", name))

    def lease(
        self, name: str, *, duration: float = 10.0, timeout: float | None = None
    ) -> AbstractAsyncContextManager[Lease]:
        """A lease on a name, for an `async with` block: at most one node of the cluster holds it at a time.

        The block begins when this node gets the lease, and its end gives the lease back. Meanwhile the lease is
        renewed. If that fails for three quarters of `duration` seconds, for example because the majority cannot
        be reached, the block is cancelled. It then has the last quarter to clean up, and raises LeaseLostError.
        If a holder dies, another node gets the lease at most 1.25 times `duration` later, and the time of two
        commits. The duration is from 0.1 to 3,600 seconds.

        Code that blocks the event loop cannot be cancelled. It checks `lease.is_held`, or passes `lease.token`
        on to what it changes. The block raises:

        - TimeoutError if this node does not get the lease within `timeout` seconds; None means no limit;
        - LeaseLostError, as above;
        - NotExecutedError if the cluster grants no lease now, and CommitUncertainError if the outcome is lost;
        - the common errors (see `DistributedActorSystem`).

        Raises TypeError or ValueError for an invalid argument.
        """
        return self._parts.leases.hold(
            own_name("lease", name), checked_duration(duration), checked_timeout(timeout)
        )

    async def singleton[T](
        self,
        name: str,
        make: Callable[[Lease], Actor[T]],
        *,
        duration: float = 10.0,
        supervision: Supervision | None = None,
    ) -> ActorRef[T]:
        """Runs one actor for the whole cluster. Call this on every node that may run it, also before the start.

        One of these nodes gets a lease, calls `make(lease)` and spawns the actor under this name. When the
        actor has ended or its node is shut down, the next node does so at once. After a crash or when the node
        is cut off, that takes at most 1.25 times `duration` seconds; the old actor is stopped before.
        `supervision` is that of `spawn`: it decides first when the actor fails.

        The ref works on this node, whichever node runs the actor. `ask` waits while none does, up to its
        timeout, and then raises ActorNotFoundError; a message that was sent is a dead letter. Other nodes use
        `lookup`.

        Raises NameTakenError for a second call on this node or if another actor here has the name, TypeError or
        ValueError for an invalid argument, StorageError and SystemStoppedError as `lease`, and RuntimeError
        with `member=False`.
        """
        strategy = checked_strategy(supervision) if supervision is not None else None
        checked_callable("make", make)
        return await self._parts.singletons.add(
            own_name("singleton", name), make, checked_duration(duration), strategy
        )


class SnapshotMixin(ClusterSystem):
    """Snapshots of the store and of the apply callback's state, which replace old log entries."""

    def set_snapshot_callbacks(
        self, create: CreateSnapshot, restore: RestoreSnapshot, *, chunks: bool = False
    ) -> None:
        """Sets the functions that save the callback's state as bytes and load it again. Each may be async.

        `create` is called between two commands and returns the bytes. If that takes long, it should copy the
        state and return a function that makes the bytes of the copy: this function runs in another thread,
        while commands continue.

        For a state that is larger than the memory, `create` returns an iterator of bytes. Its first chunk is
        taken before the next command, the others in another thread. So open a view that later commands do not
        change, such as a read transaction, before the first chunk. With `chunks=True`, `restore` gets an
        iterator of bytes, too. It then runs in another thread, and is not async.

        If `restore` raises, Raft ends on this node, because there is no valid state to apply commands to. Both
        are set once, and raise the same errors as `set_apply_callback`.
        """
        self._parts.node.require_not_stopped("set_snapshot_callbacks()")
        self._parts.raft_host.applier.set_snapshot_callbacks(
            create, restore, chunks=checked_flag("chunks", chunks)
        )

    async def create_snapshot(self) -> bool:
        """Saves the replicated state between two commands, and drops the log entries before it.

        Any member may do this. If the node is still starting, the call waits for the start. Returns False if
        nothing was applied since the last snapshot. Raises:

        - the exception of the callback, TypeError if it returns no bytes, and ValueError if it returns more
          than the members accept;
        - OSError if the disk cannot store the snapshot; the log is unchanged and Raft continues;
        - ReentrancyError in the apply callback or a snapshot callback;
        - RuntimeError without callbacks or on a node with `member=False`, and the common errors (see
          `DistributedActorSystem`).
        """
        return await self._parts.raft_host.create_snapshot()


def _parameter_types(callback: ApplyCallback) -> tuple[Any, ...]:
    """The types in the callback's annotations, as far as they can be resolved."""
    try:
        hints = typing.get_type_hints(callback if inspect.isroutine(callback) else type(callback).__call__)
        return tuple(hints[name] for name in inspect.signature(callback).parameters if name in hints)
    except Exception:  # an annotation may be any expression, also one that only type checkers can resolve
        return ()
