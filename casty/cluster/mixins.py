"""The public interface of a cluster node: seven mixins, one for each subject.

The mixins have no state. They check their arguments, and call the `Parts` of the node.
"""

from __future__ import annotations

import asyncio
import inspect
import typing
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from types import MappingProxyType
from typing import Any, cast, get_origin, overload

from casty.actor import Actor, ActorRef, Receiver, Request, Supervision, checked_strategy
from casty.base.arguments import (
    checked_callable,
    checked_count,
    checked_seconds,
    checked_text,
    checked_texts,
    checked_timeout,
    shown_value,
)
from casty.cluster.admin import Member, members_of
from casty.cluster.arguments import checked_duration, checked_keys, own_machine, own_name
from casty.cluster.events import ClusterEvent
from casty.cluster.parts import Parts
from casty.log.machines import ApplyCallback, CreateSnapshot, RestoreSnapshot, StateMachine
from casty.network.address import Address
from casty.network.options import checked_node_id
from casty.raft.events import Role
from casty.raft.types import Index, NodeId
from casty.replicated.actor import ReplicatedActor, ReplicatedRef
from casty.replicated.leases import Lease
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
        """The host and port that this node listens on. A port 0 becomes the real one at the start."""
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

        `name` is the type's name on the wire; with it, the class can move between modules. Message types of
        spawned actors need no registration. You may call this at any time.

        Any other class needs `encode`, which returns a value that can be sent, and `decode`, which creates the
        instance from it. Its package is not trusted. An exception of either becomes a SerializationError.
        `decode` gets data from the network; for commands, it must give the same result on all members, always.

        Raises TypeError for such a class without both functions. Raises ValueError for a name that is taken,
        and if a class gets the functions after it was sent or registered without them.
        """
        self._parts.types.register(cls, name, encode=encode, decode=decode)
        self._parts.raft_host.peers.note_commands()

    def register_actor(self, actor: type[Actor[Any]], name: str | None = None) -> None:
        """Allows other nodes to spawn actors of this class here, with `spawn_on`. They can spawn no others.

        `name` is the name of the class on the wire; give it on all nodes, or on none. You may call this at any
        time. Raises TypeError for anything but an Actor class, and ValueError for a name that is taken.
        """
        self._parts.spawning.admit(actor, name)
        self._parts.types.trust(get_origin(actor) or actor)
        self._parts.types.admit(message_hint(actor), *_parameter_types(actor.__init__))

    async def spawn_on[T](
        self, node_id: str, actor: type[Actor[T]], /, *, name: str | None = None, **kwargs: Any
    ) -> ActorRef[T]:
        """Spawns `actor(**kwargs)` on that node, and returns a ref to it when it has started.

        The arguments travel like a message. The node must have called `register_actor` with the class. If this
        call is cancelled, the actor may be spawned all the same. Raises:

        - UnknownTypeError if the node does not admit the class;
        - ActorStartError and NameTakenError as `spawn` does;
        - NodeUnreachableError if the node is not connected, and also if the connection was lost; then the text
          says that the actor may have been spawned;
        - SerializationError or MessageTooLargeError if an argument cannot be sent;
        - TypeError or ValueError for a wrong argument, SystemStoppedError after the shutdown, and RuntimeError
          before the start and outside the node's event loop.
        """
        checked_node_id(checked_text("node_id", node_id))
        if name is not None:
            check_name(name)
        if "supervision" in kwargs:
            msg = "spawn_on takes no `supervision`: a strategy does not travel; set it on the class"
            raise TypeError(msg)
        return await self._parts.spawning.spawn_on(NodeId(node_id), actor, name, kwargs)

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
        actor is found by its name and key, such as "account/42", also before its first message.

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
    def ref(self, node_id: str, name: str, actor: None = None) -> ActorRef[Any]: ...
    @overload
    def ref[T](self, node_id: str, name: str, actor: type[Actor[T]]) -> ActorRef[T]: ...
    def ref(self, node_id: str, name: str, actor: type[Actor[Any]] | None = None) -> ActorRef[Any]:
        """A ref to the actor of that name on that node. It does not check whether the actor exists.

        `actor` is only for type checkers; `lookup` checks the class. You may call this at any time. Raises
        TypeError and ValueError for an invalid node id or name.
        """
        checked_node_id(checked_text("node_id", node_id))
        if not checked_text("name", name).startswith("@"):
            check_name(name)
        return self._parts.remote.ref(NodeId(node_id), name)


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
        return self._parts.raft_host.peers.leader_id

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
        off from the majority, it continues to lead for about two election timeouts. If that matters, append a
        command.

        If the node is still starting, the call waits for the start. `timeout` is in seconds; None means no
        limit. Raises:

        - TimeoutError, which names what is missing;
        - HandshakeError if no leader is known and all seeds and this node refuse each other, because they
          differ in cluster, size or version, or because the node id is in use; also if a member reports that
          this node's data directory is an older copy;
        - ReentrancyError in a callback of the state machine;
        - RuntimeError on a node with `member=False`, and the common errors (see `DistributedActorSystem`).
        """
        await self._parts.raft_host.readiness.wait(checked_timeout(timeout))

    async def transfer_leadership(self, to: str | None = None, *, timeout: float = 10.0) -> None:
        """Lets another voter lead, without the pause of an election. You may call this on any node.

        `to` is a node id; None means the voter with the newest log. Commands wait or are refused meanwhile, for
        some round trips. A leader that is shut down does this by itself. Raises:

        - ChangeRefusedError if that node does not take over in time; the old leader leads on;
        - CommitUncertainError if the outcome is not known after `timeout` seconds;
        - ReentrancyError in a callback of the state machine;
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
        self._parts.node.require_not_over("set_apply_callback()")
        self._parts.raft_host.applier.set_apply_callback(callback)
        self._parts.types.admit_commands(callback, *_parameter_types(callback))
        self._parts.raft_host.peers.note_commands()

    def replicate(
        self, name: str, machine: StateMachine[Any, Any] | type[ReplicatedActor[Any]], **kwargs: Any
    ) -> None:
        """Adds a state machine to this member. Every member adds one with the same name and the same code.

        `execute(command, to=name)` sends it commands. It gets the whole history, as the apply callback does,
        and the log waits on a member that lacks it; so add all state machines before the start. The types in
        the annotations of its `apply` are allowed in commands. One log and one snapshot hold all of them.

        With a class of replicated actors, it declares them: `lookup("name/key")` finds the one with that key,
        and its first message creates it with these arguments. Only the leader runs them, so members may have
        different versions of the class (ACTOR-62).

        Raises ValueError for a name that is invalid or taken, TypeError for anything else and for a class that
        cannot work, and otherwise the errors of `set_apply_callback`.
        """
        self._parts.node.require_not_over("replicate()")
        own_name("state machine", name)
        kind: Any = get_origin(machine) or machine
        if isinstance(kind, type) and issubclass(kind, ReplicatedActor):
            self._parts.types.admit_commands(cast("object", kind), message_hint(machine))
            self._parts.replicas.add(name, cast("type[ReplicatedActor[Any]]", machine), kwargs)
        elif isinstance(machine, StateMachine) and not kwargs:
            self._parts.raft_host.applier.add(name, machine)
            self._parts.types.admit_commands(machine.apply, *_parameter_types(machine.apply))
        else:
            what = f"{shown_value(machine)}{' with arguments' if kwargs else ''}"
            msg = f"machine must be a StateMachine, not {what}, or a class of replicated actors"
            raise TypeError(msg)
        self._parts.raft_host.peers.note_commands()

    def keys(self, name: str, *, prefix: str = "", timeout: float = 5.0) -> AsyncGenerator[str]:
        """Yields the keys of the replicated actors with this name that begin with `prefix`, in order.

        You may call this on any node. It misses no actor that exists from the call to the end of the iteration.
        It reads a page at a time, and raises NotExecutedError if no leader answers within `timeout` seconds.
        Raises the common errors, too (see `DistributedActorSystem`).
        """
        return self._parts.replica_client.keys(*checked_keys(name, prefix), checked_seconds("timeout", timeout))

    def retire(self, name: str) -> None:
        """Removes a state machine that earlier versions of your program had. Call it instead of `replicate`.

        The cluster accepts no more commands for it. This member drops its state and its commands in the log, so
        a later `replicate` does not bring them back. When every member has taken a snapshot with this call, a
        later version may leave it out. Replicated actors with this name are deleted when no member has their
        class. Raises ValueError for a name that is invalid or that `replicate` got, and otherwise the errors of
        `set_apply_callback`.
        """
        self._parts.node.require_not_over("retire()")
        self._parts.raft_host.applier.retire(own_name("state machine", name))

    @overload
    async def execute[R](self, command: Request[R], *, to: str = "", timeout: float = 5.0) -> R: ...
    # If the caller expects another type than R, mypy tries the next overload; this one keeps it from `Any`.
    @overload
    async def execute(self, command: Request[Any], *, to: str = "", timeout: float = 5.0) -> object: ...
    @overload
    async def execute(self, command: object, *, to: str = "", timeout: float = 5.0) -> Any: ...
    async def execute(self, command: object, *, to: str = "", timeout: float = 5.0) -> Any:
        """Executes a command on the replicated state, exactly once, and returns what the state machine
        returned.

        You may call this on any node. It finds the leader, follows it when it changes, and repeats the command
        until it has the result, for `timeout` seconds. `to` is the name of a state machine (see `replicate`);
        the empty name means the apply callback. On a member the command is also applied here when the call
        returns, so this node sees its effect. Commands of one node take effect in call order. If you cancel the
        call, the command may take effect all the same.

        If the command derives from `Request[R]`, type checkers know that the result is an R. Raises:

        - ApplyError: the command is committed, but the state machine raised;
        - ResultLostError: the command has taken effect, but its result cannot be returned;
        - CommitUncertainError: the command may have taken effect, or may do so until this node executes a later
          one;
        - NotExecutedError: no leader took it in time, or a member lacks the state machine. It has no effect,
          now or later;
        - DiskFullError, a NotExecutedError: the disks of the cluster are full;
        - OverloadedError: the leader had too much to do for nine tenths of `timeout`. It has no effect;
        - SerializationError, MessageTooLargeError, ReentrancyError: as `append_command`, it has no effect;
        - the common errors (see `DistributedActorSystem`).
        """
        return await self._parts.log_client.execute(
            command, own_machine(to), checked_seconds("timeout", timeout)
        )

    async def execute_many(
        self, commands: Iterable[object], *, to: str = "", timeout: float = 5.0
    ) -> list[Any]:
        """Executes commands together and in this order, within one `timeout`. Returns their results in order.

        This is much faster than `execute`, but no transaction: commands of other calls may come between them.
        If some fail, the others are still executed, and the first error is raised. An error that means "no
        effect" says that none has one; if some may have, it becomes CommitUncertainError.
        """
        seconds = checked_seconds("timeout", timeout)
        return await self._parts.log_client.execute_many(commands, own_machine(to), seconds)

    async def read_barrier(self, *, timeout: float = 5.0) -> None:
        """Waits until this member has applied everything that was committed before this call.

        A read of the local state after it is linearizable: it never misses a command whose `execute` or
        `append_command` had returned, on whatever node. This costs one round trip, but no entry in the log.
        Calls that overlap share it.

        Raises NotExecutedError if no leader has answered within `timeout` seconds, ReentrancyError in a
        callback of a state machine, and otherwise the errors of `wait_ready`.
        """
        await self._parts.barriers.wait(checked_seconds("timeout", timeout))

    async def wait_applied(self, index: int, *, timeout: float | None = None) -> None:
        """Waits until this member has applied the log up to `index`.

        With `last_applied` of another node, this node then has seen all that the other had. Raises TimeoutError
        after `timeout` seconds (None means no limit), and otherwise the errors of `create_snapshot`.
        """
        host = self._parts.raft_host
        wanted = Index(checked_count("index", index, least=0))
        await host.require_member("wait_applied()")
        try:
            async with asyncio.timeout(checked_timeout(timeout)):
                await host.wait_applied(wanted)
        except TimeoutError:
            applied = self.last_applied
            msg = f"after {timeout or 0.0:g} s the log is applied up to {applied}, not {wanted}"
            raise TimeoutError(msg) from None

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
        - SerializationError if some member could not read the command, and MessageTooLargeError if it does not
          fit a frame;
        - ReentrancyError in a callback of the state machine, because the call would wait for that callback;
        - the common errors (see `DistributedActorSystem`).
        """
        return await self._parts.raft_host.proposals.append(command, checked_timeout(timeout)) is not None

    def lease(
        self, name: str, *, duration: float = 10.0, timeout: float | None = None
    ) -> AbstractAsyncContextManager[Lease]:
        """A lease on a name, for an `async with` block: at most one node of the cluster holds it at a time.

        The block begins when this node gets the lease, and its end gives the lease back. Meanwhile the lease is
        renewed. If that fails for three quarters of `duration` seconds, for example because the majority cannot
        be reached, the block is cancelled. It then has the last quarter to clean up, and raises LeaseLostError.
        If a holder dies, another node gets the lease at most 1.25 times `duration` later, and the time of one
        command.

        Code that blocks the event loop cannot be cancelled. It checks `lease.is_held`, or passes `lease.token`
        on to what it changes. The block raises:

        - TimeoutError if this node does not get the lease within `timeout` seconds; None means no limit;
        - LeaseLostError, as above;
        - OverloadedError and CommitUncertainError, as `execute`;
        - RuntimeError on a node without the log (`member=False`), and the common errors (see
          `DistributedActorSystem`).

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
    """Snapshots of the state machine, which replace old log entries."""

    def set_snapshot_callbacks(self, create: CreateSnapshot, restore: RestoreSnapshot) -> None:
        """Sets the functions that save the state machine as bytes and load it again. Each may be async.

        `create` is called between two commands and returns the bytes. If that takes long, it should copy the
        state and return a function that makes the bytes of the copy: this function runs in another thread,
        while commands continue. It may also return an iterator of bytes, as `DiskStateMachine.snapshot` does.

        If `restore` raises, Raft ends on this node, because there is no valid state to apply commands to. Both
        are set once, and raise the same errors as `set_apply_callback`.
        """
        self._parts.node.require_not_over("set_snapshot_callbacks()")
        self._parts.raft_host.applier.set_snapshot_callbacks(create, restore)

    async def create_snapshot(self) -> bool:
        """Saves the state of the state machine between two commands, and drops the log entries before it.

        Any member may do this. If the node is still starting, the call waits for the start. Returns False if
        nothing was applied since the last snapshot. Raises:

        - the exception of the callback, TypeError if it returns no bytes, and ValueError if it returns more
          than the members accept;
        - OSError if the disk cannot store the snapshot; the log is unchanged and Raft continues;
        - ReentrancyError in a callback of the state machine;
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
