"""Refs that follow a singleton from node to node (ACTOR-54).

A node finds the running instance with a lookup, and then watches it. That needs neither the store nor a leader,
so it also works on a non-member node. The lease alone would not do: other nodes can learn of a new holder
before it has spawned the actor, and a message sent in that moment would be lost.

While no instance is known, calls wait in order on the caller's node. Sends also wait once the instance's node
has announced its shutdown. That node lets the earlier ones arrive before it stops the instance.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from contextvars import Context, copy_context
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any, Final

from casty.actor import ActorRef, Terminated
from casty.base.futures import raise_after_yield, resolve
from casty.dead_letters import DeadLetter
from casty.errors import (
    ActorNotFoundError,
    ActorStoppedError,
    CastyError,
    SerializationError,
    StorageError,
    SystemStoppedError,
)
from casty.network.roles import MEMBER
from casty.node.node import Node
from casty.node.options import LEASE_HOLDER
from casty.raft.types import NodeId
from casty.raft_host.calls.leader_route import LeaderRoute
from casty.remote.messaging import RemoteMessaging
from casty.replicated.leases.expiry import Grant, LeaseExpiry
from casty.runtime.cell import Cell
from casty.runtime.senders import current_actor
from casty.wire.messages import ActorMessage

LEASE_PREFIX: Final = "$singleton/"

SEND_SECONDS: Final = 30.0
"""How long a send waits while no instance runs, before it becomes a dead letter."""

WAITING_MAX: Final = 1024
"""How many calls can wait for one singleton before `send` blocks its caller."""

WATCH_SECONDS: Final = 2.0
"""How long a watch searches for an instance, before it reports that there is none."""

DRAIN_SECONDS: Final = 2.0
"""How long a node that shuts down waits for an instance to take its sends, if none is moving."""

POLL_SECONDS: Final = 0.05


class SingletonRef[M](ActorRef[M]):
    """A ref that reaches a singleton on whichever node runs it. All refs to one singleton are equal."""

    __slots__ = ("_routes",)

    def __init__(self, routes: SingletonRoutes, name: str) -> None:
        self._routes = routes
        self.address = name

    @property
    def node_id(self) -> str:
        """The id of the node that runs the singleton, or ":::" while this node does not know of one."""
        return self._routes.node_of(self.address)

    @property
    def _home(self) -> object:
        return LEASE_HOLDER

    @property
    def _incarnation(self) -> object:
        return self._routes.local_cell(self.address) or self._routes.to(self.address).incarnation

    async def send(self, msg: M) -> None:
        await self._routes.to(self.address).send(msg)

    async def _ask(self, msg: M, timeout: float | None) -> Any:
        return await self._routes.ask(self.address, msg, timeout)

    async def terminated(self) -> Terminated:
        """Wait until the current instance of the singleton has stopped."""
        return replace(await self._watch(None), ref=self)

    async def _watch(self, watcher: object) -> Terminated:
        event = await self._routes.to(self.address).terminated()
        return event or Terminated(self, "unknown", self._routes.describe_absence(self.address))

    def __str__(self) -> str:
        return self.address if self.node_id == LEASE_HOLDER else super().__str__()


class SingletonRoutes:
    """Keeps a `Route` to each singleton that this node calls."""

    def __init__(self, node: Node, remote: RemoteMessaging, leases: LeaseExpiry, leader: LeaderRoute) -> None:
        self.node = node
        self.remote = remote
        self._leases = leases
        self._leader = leader
        self._routes: dict[str, Route] = {}
        self.context: Context | None = None
        """The context of the node's own tasks, or None until the node has started."""
        node.on_tick(self._tick)

    def start(self) -> None:
        """Begin to search for the singletons that were called while the node was starting."""
        self.context = copy_context()
        self._tick()

    def ref(self, name: str) -> ActorRef[Any]:
        return SingletonRef(self, name)

    def to(self, name: str) -> Route:
        """Return the route to a singleton. Do not keep it across an `await`, because idle ones are dropped."""
        self.node.registry.check_loop()
        if name not in self._routes:
            self._routes[name] = Route(self, name)
        return self._routes[name]

    def local_cell(self, name: str) -> Cell | None:
        """Return the singleton's instance on this node, even if it is starting or stopping."""
        cell = self.node.registry.find(name)
        return cell if cell in self.node.registry.singleton_refs else None

    def grant_of(self, name: str) -> Grant | None:
        """Return the singleton's lease as this node's store shows it. A non-member node has no store."""
        return self._leases.grants.get(LEASE_PREFIX + name)

    def node_of(self, name: str) -> str:
        """Return the id of the node that runs the singleton, or `LEASE_HOLDER` if that is unknown."""
        if (cell := self.local_cell(name)) is not None:
            return cell.ref.node_id or LEASE_HOLDER
        route = self._routes.get(name)
        if route is not None and (holder := route.holder) is not None:
            return holder
        grant = self.grant_of(name)
        return LEASE_HOLDER if grant is None else grant.holder

    def describe_absence(self, name: str) -> str:
        """Say why this node has no instance of a singleton to deliver a message to."""
        if not self.node.is_started:
            return f"singleton {name} cannot be reached, because this node has not started"
        if self.node.is_ending:
            return f"this node shut down before it reached singleton {name}"
        holder = NodeId(self.node_of(name))
        if holder == LEASE_HOLDER:
            if problem := self._leader.problem():
                return f"no node is known to run singleton {name} ({problem})"
        elif holder != self.node.known_as:
            connection = self.remote.connection_to(holder, MEMBER)
            if connection is None:
                return f"node {holder}, which holds the lease of singleton {name}, cannot be reached"
            if connection.boot_id in self.remote.mesh.leaving:
                return f"node {holder}, which holds the lease of singleton {name}, is still shutting down"
        return f"no node is running singleton {name}"

    async def ask(self, name: str, message: object, timeout: float | None) -> Any:
        """Send a message to the singleton once it is running, and wait for the reply.

        If an instance stops before it handles the message, send the message to the next one. Raise
        ActorNotFoundError if no instance starts before the timeout.
        """
        node = self.node
        if not node.is_started:
            await node.require_running("ask() of a singleton")
        deadline = None if timeout is None else node.loop.time() + timeout

        def seconds_left() -> float | None:
            return None if deadline is None else max(0.0, deadline - node.loop.time())

        def ask_instance(instance: ActorRef[Any]) -> Coroutine[Any, Any, Any]:
            return instance.ask(message, timeout=seconds_left())

        while True:
            try:
                await node.require_running("ask()")
            except StorageError as error:
                text = f"singleton {name} is no longer reachable: {error}"
                raise ActorStoppedError(text).with_effect("no") from None
            # The tick drops idle routes. One kept from an earlier attempt might no longer be advanced.
            route = self.to(name)
            incarnation = route.incarnation
            reply: Awaitable[Any] | None
            if (instance := route.instance_for_call(is_send=False)) is not None:
                reply = ask_instance(instance)
            else:
                reply = await route.begin_later(ask_instance, seconds_left())
            if reply is not None:
                try:
                    return await reply
                except (ActorNotFoundError, ActorStoppedError) as error:
                    # Retrying a message that may have been handled could run it twice. A stopping instance
                    # that asks itself would only reach itself again, until its timeout.
                    if error.effect != "no" or route.is_called_by_instance():
                        raise
                # Another call may have found the successor meanwhile, which this failure says nothing about.
                if route.incarnation is incarnation:
                    route.forget_instance()
            if seconds_left() == 0.0:
                why = f"{self.describe_absence(name)} after {timeout:g} s"
                text = f"{why}; the message was not handled ({type(message).__qualname__})"
                await raise_after_yield(ActorNotFoundError(text))

    def _tick(self) -> None:
        for name, route in list(self._routes.items()):
            route.tick()
            if route.is_idle:
                del self._routes[name]

    async def drain(self, seconds: float | None) -> None:
        """Give the waiting sends time to reach an instance, unless no node stays that could run one.

        While another member is shutting down, and so may be about to release a singleton, that time is
        extended for up to `seconds`.
        """
        mesh = self.remote.mesh
        loop = self.node.loop
        latest = inf if seconds is None else loop.time() + seconds
        deadline = loop.time() + DRAIN_SECONDS
        while loop.time() < deadline and any(route.has_sends for route in self._routes.values()):
            peers = mesh.routes.to_all("actor", MEMBER)
            are_leaving = [each.boot_id in mesh.leaving for each in peers if each.hello and each.hello.member]
            if all(are_leaving):
                return
            if any(are_leaving):
                deadline = max(deadline, min(loop.time() + DRAIN_SECONDS, latest))
            await asyncio.sleep(POLL_SECONDS)

    def abort(self) -> None:
        """Give up on all waiting calls, because this node has shut down or failed."""
        for route in list(self._routes.values()):
            route.abort()


@dataclass(eq=False, slots=True)
class _WaitingCall:
    """A send, ask or watch that waits for an instance."""

    begin: Callable[[ActorRef[Any] | None], None]
    """Passes the call to an instance without yielding, or gives up on it if the argument is None."""
    is_send: bool
    since: float
    context: Context = field(default_factory=copy_context)


class Route:
    """Tracks where one singleton runs, and holds this node's calls while no instance can take them."""

    def __init__(self, routes: SingletonRoutes, name: str) -> None:
        self._routes = routes
        self._node = routes.node
        self._remote = routes.remote
        self._name = name
        self._found_on: NodeId | None = None
        """The other node on which a lookup found the instance, until the watch of that instance ends."""
        self._token: int | None = None
        """The token that this node's store showed for the lease when the instance was found."""
        self._last_seen = 0.0
        """The last time at which an instance was known to run on another node."""
        self.incarnation = object()
        """Stands for the instance on another node, or for the next one to be found."""
        self._task: asyncio.Task[None] | None = None
        """Watches the instance if one was found, and otherwise searches for one."""
        self._waiting: OrderedDict[_WaitingCall, None] = OrderedDict()

    @property
    def is_idle(self) -> bool:
        return self._task is None and not self._waiting

    @property
    def has_sends(self) -> bool:
        return any(call.is_send for call in self._waiting)

    # Finding the instance.

    @property
    def holder(self) -> NodeId | None:
        """The other node that runs the instance, or None if none is known."""
        # A frozen holder keeps its connection, and therefore the watch, for longer than a short lease.
        grant = self._routes.grant_of(self._name)
        if grant is None:
            has_lost_lease = self._token is not None
        else:
            has_lost_lease = grant.token != self._token and grant.holder != self._found_on
        return None if has_lost_lease else self._found_on

    def record_instance(self, node_id: NodeId) -> None:
        """Record that the singleton runs on a node, which may be this one, and begin the waiting calls."""
        if node_id != self.holder:
            self._reset()
            if node_id != self._node.known_as and self._routes.context is not None:
                grant = self._routes.grant_of(self._name)
                self._found_on = node_id
                self._token = None if grant is None else grant.token
                self._start_task(self._watch(node_id), eager=True)
        self._advance()

    def forget_instance(self) -> None:
        """Record that the instance on another node has stopped, or cannot be reached."""
        if self._found_on is not None:
            self._reset()
            self._advance()

    def _reset(self) -> None:
        if self._found_on is not None:
            self._found_on = None
            self._last_seen = self._node.loop.time()
            self.incarnation = object()
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def _start_task(self, work: Coroutine[Any, Any, None], *, eager: bool) -> None:
        # In a caller's context, the watch would carry that caller's propagated variables.
        assert self._routes.context is not None, "the callers check that the node has started"
        self._task = self._routes.context.copy().run(self._node.create_task, work, eager=eager)

    async def _search(self) -> None:
        with suppress(SystemStoppedError):
            found = await self._remote.lookups.find(self._name, None, only_singleton=True)
            self.record_instance(found.node_id)

    async def _watch(self, node_id: NodeId) -> None:
        await self._remote.ref(node_id, self._name, MEMBER).terminated()
        self.forget_instance()

    def _instance(self, *, is_send: bool) -> ActorRef[Any] | None:
        """Return a direct ref to the instance, if it can take a call now."""
        cell = self._routes.local_cell(self._name)
        if cell is not None:
            return cell.ref if cell.is_open else None
        holder = self.holder
        connection = None if holder is None else self._remote.connection_to(holder, MEMBER)
        # A stopping instance refuses an ask, which is then retried. Nobody would retry a send.
        if connection is None or (is_send and connection.boot_id in self._remote.mesh.leaving):
            return None
        return self._remote.ref(connection.node_id, self._name, MEMBER)

    def is_called_by_instance(self) -> bool:
        """Return whether the current task belongs to the singleton or one of its descendants."""
        return self._name in current_actor.get() and self._routes.local_cell(self._name) is not None

    def instance_for_call(self, *, is_send: bool) -> ActorRef[Any] | None:
        """Return a direct ref to the instance, or None if a new call must wait."""
        cell = self._routes.local_cell(self._name)
        if cell is not None and self.is_called_by_instance():
            # If its own messages went to its successor, an actor that feeds itself would gain a second loop.
            return cell.ref
        return None if self._waiting else self._instance(is_send=is_send)

    # Calls.

    async def send(self, message: object) -> None:
        """Send a message now, or keep it for the next instance."""
        node = self._node
        instance = self.instance_for_call(is_send=True)
        if instance is not None:
            await instance.send(message)
            return
        copy = self._copy(message)
        if not node.is_started or node.is_ending or node.failure.error is not None:
            await node.registry.drop(self._dead_letter(copy))
            return
        has_left: asyncio.Future[None] = node.loop.create_future()

        def begin(instance: ActorRef[Any] | None) -> None:
            resolve(has_left, None)
            if instance is None:
                node.registry.dead_letters.add(self._dead_letter(copy))
            else:
                node.create_task(self._send_kept(instance, copy), eager=True)

        call = self._enqueue(begin, is_send=True)
        if len(self._waiting) <= WAITING_MAX:
            await node.registry.checkpoint()
            return
        try:
            await has_left
        finally:
            self._waiting.pop(call, None)

    def _copy(self, message: object) -> object:
        """Return a copy that the sender cannot change. Raise an error if no other node could receive it."""
        wire = self._node.wire
        wire.encode(ActorMessage(self._name, message))
        try:
            return wire.values.decode(wire.values.encode(message))
        except SerializationError:
            return message  # a node can send classes that it does not accept

    async def _send_kept(self, instance: ActorRef[Any], message: object) -> None:
        try:
            await instance.send(message)
        except CastyError as error:  # its `send` has returned, so nobody else would hear of this
            self._node.registry.dead_letters.add(DeadLetter(message, self._name, instance.node_id, str(error)))

    def _dead_letter(self, message: object) -> DeadLetter:
        return DeadLetter(message, self._name, None, self._routes.describe_absence(self._name))

    async def terminated(self) -> Terminated | None:
        """Wait until the current instance has stopped. Return None if there is none."""
        if (cell := self._routes.local_cell(self._name)) is not None:
            return await cell.ref.terminated()
        if (holder := self.holder) is not None:
            return await self._remote.ref(holder, self._name, MEMBER).terminated()
        if not self._node.is_started or self._node.is_ending:
            await asyncio.sleep(0)  # so that a loop of calls does not block the event loop
            return None
        watch = await self.begin_later(lambda instance: instance.terminated(), WATCH_SECONDS)
        return None if watch is None else await watch

    async def begin_later[T](
        self, work: Callable[[ActorRef[Any]], Coroutine[Any, Any, T]], seconds: float | None
    ) -> asyncio.Task[T] | None:
        """Start `work` on the next instance, after the earlier calls. Return None if none comes in time."""
        loop = self._node.loop
        begun: asyncio.Future[asyncio.Task[T] | None] = loop.create_future()

        def begin(instance: ActorRef[Any] | None) -> None:
            task = None if instance is None else asyncio.Task(work(instance), loop=loop, eager_start=True)
            begun.set_result(task)

        call = self._enqueue(begin, is_send=False)
        try:
            await asyncio.wait([begun], timeout=seconds)
        except asyncio.CancelledError:
            if begun.done() and (task := begun.result()) is not None:
                task.cancel()
            raise
        finally:
            self._waiting.pop(call, None)
        return begun.result() if begun.done() else None

    # The waiting calls.

    def _enqueue(self, begin: Callable[[ActorRef[Any] | None], None], *, is_send: bool) -> _WaitingCall:
        call = _WaitingCall(begin, is_send, self._node.loop.time())
        self._waiting[call] = None
        self._search_if_needed()
        return call

    def _advance(self) -> None:
        """Begin the waiting calls in order, as far as an instance can take them."""
        while self._waiting:
            call = next(iter(self._waiting))
            instance = self._instance(is_send=call.is_send)
            if instance is None:
                # An ask further back might be able to begin, but it would overtake this call.
                self._search_if_needed()
                return
            self._begin(call, instance)

    def _begin(self, call: _WaitingCall, instance: ActorRef[Any] | None) -> None:
        del self._waiting[call]
        call.context.run(call.begin, instance)

    def _search_if_needed(self) -> None:
        if self.holder != self._found_on:
            self._reset()
        if self._task is None and self._routes.context is not None and not self._node.is_ending:
            self._start_task(self._search(), eager=False)

    def tick(self) -> None:
        """Give up on the sends that have waited too long, and end a search that no call needs."""
        self._advance()
        if self.holder is not None:
            return  # sends do not expire while the instance's node takes its time to shut down
        overdue = self._node.loop.time() - SEND_SECONDS
        for call in list(self._waiting):
            if call.is_send and max(call.since, self._last_seen) <= overdue:
                self._begin(call, None)
        if not self._waiting:
            self._reset()

    def abort(self) -> None:
        for call in list(self._waiting):
            self._begin(call, None)
