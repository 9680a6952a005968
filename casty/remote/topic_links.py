"""Links the topics of two nodes with ordinary messages for the address `$topics` (spec TOPIC-1 to TOPIC-3).

A node takes part from its first use of a topic, and finds the others that do with an ask. Each then sends the
other a stream on its own connection: `open`, a `join` for each subscription, `sync`, and later changes. A node
answers `sync` with `live`, and from then on sends each message that the peer has subscribed to. All state
belongs to a connection, so nothing has to expire, and a new connection starts from nothing.
"""

import asyncio
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Literal, override

from casty.actor import Envelope
from casty.base._protocol import ACTOR_MSG
from casty.base.futures import resolve
from casty.base.internal import Internal
from casty.dead_letters import DeadLetter
from casty.errors import (
    ActorNotFoundError,
    CastyError,
    NodeUnreachableError,
    NotPermittedError,
    SerializationError,
)
from casty.network.connection import Connection
from casty.network.observer import MeshObserver
from casty.network.roles import ANY_ROLE, TOPICS
from casty.node.address import CLI_ADDRESS
from casty.raft.types import NodeId
from casty.remote.messaging import RemoteMessaging
from casty.remote.reaching import REACH_SECONDS
from casty.runtime.registry import NAME_BYTES_MAX
from casty.runtime.senders import current_actor
from casty.serialization.expansion import plain_form
from casty.serialization.packing import pack
from casty.topics import hub
from casty.wire.frames import encode_frame
from casty.wire.messages import Peers

PUBLISHED_MAX: Final = 100
"""A node that has published on this many topics reports a gap on all of a peer's, instead of naming them."""

GAP_SECONDS: Final = 10.0
"""How often the subscribers get a gap while some node may be publishing messages that cannot reach them."""

PAIR_BYTES: Final = 300
"""The memory for a peer's subscription, without its topic and name. A client's quota is charged for it."""


@dataclass(slots=True)
class _Link:
    outgoing: Connection | None = None
    incoming: Connection | None = None
    topics: dict[str, set[str]] = field(default_factory=dict[str, set[str]])
    """The peer's subscriptions, as the names under each topic."""
    name_count: int = 0
    charged_bytes: int = 0
    synced: int = 0
    """The number in the peer's latest `sync`."""
    is_live: bool = False
    """Whether this node sends the peer everything that it has subscribed to."""
    confirmed: int = 0
    """The number of this node's latest `sync` that the peer has answered."""
    late: dict[str, int] = field(default_factory=dict[str, int])
    """The topics whose subscribers have not waited for that answer, each with the number that it needs."""


class LinkedHub(hub.Hub, MeshObserver):
    """The subscriptions of a node, and its links to the other nodes that use topics."""

    def __init__(self, remote: RemoteMessaging) -> None:
        super().__init__(remote.node.registry)
        self._remote = remote
        self._node = remote.node
        self._mesh = remote.mesh
        self._links: dict[NodeId, _Link] = {}
        self._starting: asyncio.Task[None] | None = None
        self._published: dict[str, None] = {}
        self._sync = 1
        self._joins = deque[tuple[int, str, float, asyncio.Future[None]]]()
        """The number of the `sync`, the topic, the deadline and the future of each call of `confirm`."""
        self._silent: dict[NodeId, Connection | bytes | None] = {}
        """The nodes that publish nothing: the connection that refused a probe, or the boot id that stopped."""
        self._missing_since: dict[NodeId, float] = {}
        self._lost: dict[NodeId, bytes | None] = {}
        """The nodes that were out of reach, each with the boot id of its last stream, until their `live`."""
        self._mesh.subscribe(self)
        self._node.on_tick(self._tick)

    @override
    async def ready(self) -> None:
        self.registry.bind()
        if self._starting is None and self._node.is_started and not self.is_closed:
            self._starting = self._node.create_task(self._start())
        if self._starting is not None and not self._starting.done():
            await asyncio.wait([self._starting])
        await super().ready()

    async def _start(self) -> None:
        """Wait briefly for the first links. A message that was published before them would cause a gap."""
        for connection in self._mesh.routes.to_all("actor", ANY_ROLE):
            self.route_opened(connection, "actor")
        with suppress(TimeoutError):
            async with asyncio.timeout(REACH_SECONDS):
                await self._node.start_finished.wait()
                while self._is_linking():
                    await asyncio.sleep(0.002)

    def _is_linking(self) -> bool:
        remote = self._remote
        if any(remote.reaches(each, ANY_ROLE) or remote.is_connecting(each) for each in self._missing()):
            return True
        return self._mesh.address_book.is_reaching_seeds or not all(it.is_live for it in self._links.values())

    def _missing(self) -> list[NodeId]:
        """Return the known nodes that may publish messages without sending them here."""
        complete = {*self._silent, *(each for each, it in self._links.items() if it.confirmed and not it.late)}
        known = self._mesh.address_book.known()
        return [each for each, address in known if each not in complete and str(address) != CLI_ADDRESS]

    def _tick(self) -> None:
        self._settle_joins()
        now = self.registry.loop.time()
        self._silent = {it: why for it, why in self._silent.items() if self._mesh.address_book.address_of(it)}
        for link in self._links.values():
            link.late = {topic: number for topic, number in link.late.items() if topic in self.audiences}
        missing = self._missing() if self._starting or self.audiences else []  # or no peer has been probed
        self._missing_since = {each: self._missing_since.get(each, now) for each in missing}
        for each, since in self._missing_since.items():
            if now - since >= GAP_SECONDS and each not in self._links:
                self._lost.setdefault(each, None)
        # A lost node that is forgotten, or is back without topics, sends no `live` for its last messages.
        gone = self._lost.keys() - self._missing_since.keys()
        if gone or any(now - since >= GAP_SECONDS for since in self._missing_since.values()):
            self._lost = {each: boot_id for each, boot_id in self._lost.items() if each not in gone}
            self._missing_since = dict.fromkeys(self._missing_since, now)
            self.report_gap(self.audiences, "connection")

    # ----------------------------------------------------------------------------------- the outgoing stream

    @override
    def route_opened(self, connection: Connection, lane: str) -> None:
        is_command = connection.hello is not None and connection.hello.address == CLI_ADDRESS
        if lane == "actor" and not is_command and not self.is_closed:
            self._node.create_task(self._probe(connection))

    async def _probe(self, connection: Connection) -> None:
        """Ask whether a peer takes part. Its own probe or its `close` can overtake the answer, and then win."""
        with suppress(CastyError):  # the next connection is probed again
            try:
                await self._remote.ask_remote(connection.node_id, ANY_ROLE, TOPICS, ["probe"], None)
            except ActorNotFoundError, NotPermittedError:  # the peer probes this node once it uses topics
                has_begun = self._links.get(connection.node_id, _Link()).outgoing is connection
                has_stopped = self._silent.get(connection.node_id, connection) == connection.boot_id
                if connection.is_open and not has_begun and not has_stopped:
                    self._silent[connection.node_id] = connection
            else:
                if self._silent.get(connection.node_id) != connection.boot_id:
                    self._open(connection)

    def _open(self, heard_on: Connection) -> None:
        """Begin this node's stream to a peer that has shown that it takes part."""
        self._silent.pop(heard_on.node_id, None)
        route = self._remote.connection_to(heard_on.node_id, ANY_ROLE)
        if route is None or route.boot_id != heard_on.boot_id or self.is_closed:
            self._lost.setdefault(heard_on.node_id, heard_on.boot_id)
            return
        link = self._links.setdefault(route.node_id, _Link())
        if link.outgoing is not route:
            link.outgoing, link.is_live = route, False
            joins = (("join", topic, name) for topic, it in self.audiences.items() for name in it.names)
            for message in (("open",), *joins, ("sync", self._sync)):
                route.send(self._frame(*message))
            self._go_live(link)

    def _go_live(self, link: _Link) -> None:
        """Answer the peer's latest `sync`, and name the topics on which it may have missed messages."""
        if link.outgoing is not None and link.synced:
            missed = [*self._published] if len(self._published) < PUBLISHED_MAX else None
            link.outgoing.send(self._frame("live", link.synced, [] if link.is_live else missed))
            link.is_live = True

    def _frame(self, *message: object) -> bytes:
        return encode_frame(ACTOR_MSG, TOPICS, pack([*message]), self._node.wire.frame_bytes_max)

    def _send_to_all(self, *message: object) -> None:
        for link in self._links.values():
            if link.outgoing is not None:
                link.outgoing.send(self._frame(*message))

    @override
    def announce(self, op: Literal["join", "leave"], topic: str, name: str) -> None:
        self._send_to_all(op, topic, name)

    @override
    def confirm(self, topic: str) -> asyncio.Future[None]:
        self._sync += 1
        self._send_to_all("sync", self._sync)
        announced: asyncio.Future[None] = self.registry.loop.create_future()
        self._joins.append((self._sync, topic, self.registry.loop.time() + REACH_SECONDS, announced))
        self._settle_joins()
        return announced

    def _settle_joins(self) -> None:
        """Let the subscribers go on that all peers know of, or that have waited long enough for a slow one."""
        while self._joins:
            number, topic, deadline, announced = self._joins[0]
            behind = [
                it for it in self._links.values() if (it.outgoing or it.confirmed) and it.confirmed < number
            ]
            if self.registry.loop.time() < deadline and not all(link.late for link in behind):
                return
            for link in behind:
                link.late[topic] = number
            self._joins.popleft()
            resolve(announced, None)

    @override
    async def publish(self, topic: str, message: object) -> None:
        await self.ready()
        # Encode before any delivery. Otherwise, an encoding error would depend on who subscribes, and could be
        # raised after some subscribers had received the message.
        data = self._node.wire.values.encode(message)
        frame = self._frame("message", topic, data)
        if len(self._published) < PUBLISHED_MAX:
            self._published[topic] = None
        links = [(it, it.outgoing) for it in self._links.values() if it.is_live and topic in it.topics]
        for _, route in links:
            if route is not None and route.is_open:
                sent = frame if route.reads_tables else self._frame("message", topic, plain_form(data))
                with suppress(NodeUnreachableError):  # the peer's subscriptions have ended with its actors
                    self._remote.queue(route, "", sent, current_actor.get())  # a later reply must follow it
        self.deliver(topic, self.registry.copy(message), len(data))
        for link, route in links:
            if route is not None and route.out.is_busy:
                try:
                    await self._remote.wait_to_send(route, lambda: None)
                except NodeUnreachableError:
                    if link.is_live and link.outgoing is route:  # skip the peer until it reads again
                        link.is_live = False
                        self._mesh.pings.send(route, partial(self._go_live, link))
        await self.pace()

    @override
    async def close(self) -> None:
        """End the streams, and wait until the peers have read them. One that has missed messages sees a gap."""
        await super().close()
        routes = [link.outgoing for link in self._links.values() if link.outgoing is not None]
        for link in self._links.values():
            if link.outgoing is not None and (link.is_live or not self._published):
                link.outgoing.send(self._frame("close"))
            link.outgoing = None
        self._settle_joins()
        await self._mesh.pings.reach(routes)

    # ----------------------------------------------------------------------------------- the incoming stream

    def handle(self, address: str, envelope: Envelope) -> bool:
        """Handle a node's message at once, before any later frame. Return False if it is not for topics."""
        connection = self._mesh.sender
        if address != TOPICS or connection is None or connection.hello is None or connection.hello.light:
            return False
        message, asker = envelope
        link = self._links.get(connection.node_id)
        if asker is not None:
            if self.is_closed:
                # A refusal alone would say that the peer has missed nothing. A stream without `close` is a gap.
                if self._published and (link is None or not link.is_live):
                    connection.send(self._frame("open"))
                return False
            asker.reply(None)
            self._open(connection)
        elif message == ["open"]:
            link = self._links.setdefault(connection.node_id, _Link())
            self._end_incoming(link, is_complete=False)
            link.incoming = connection
            self._open(connection)
        elif link is not None and link.incoming is connection:
            self._read(link, connection, message)
        return True

    def _read(self, link: _Link, connection: Connection, message: Any) -> None:
        match message:
            case ["message", str(topic), bytes(data)]:
                if not connection.deliveries.has_received:
                    connection.deliveries.record_received()
                if topic in self.audiences:
                    self._receive(connection, topic, data)
            case ["join", str(topic), str(name)] if name not in link.topics.get(topic, ()):
                size = max(len(topic.encode()), len(name.encode()))
                has_room = not connection.is_limited or connection.quota.observers.has_room(PAIR_BYTES)
                if link.name_count >= hub.NAMES_MAX or size > NAME_BYTES_MAX or not has_room:
                    self._drop(f"node {connection.node_id} has too many subscriptions, or too long a name")
                    connection.close()
                    return
                link.topics.setdefault(topic, set()).add(name)
                self._count_remote(link, connection, topic, name, +1)
            case ["leave", str(topic), str(name)] if name in link.topics.get(topic, ()):
                link.topics[topic].remove(name)
                if not link.topics[topic]:
                    del link.topics[topic]
                self._count_remote(link, connection, topic, name, -1)
            case ["sync", int(number)]:
                link.synced = number
                self._go_live(link)
            case ["live", int(number), None | [*_] as missed]:
                link.confirmed = number
                if self._lost.pop(connection.node_id, connection.boot_id) != connection.boot_id:
                    missed = None  # this process cannot know what an earlier one has published
                late = [topic for topic, needed in link.late.items() if needed <= number]
                topics = self.audiences if missed is None else dict.fromkeys([*late, *map(str, missed)])
                self.report_gap(topics, "connection")
                link.late = {topic: needed for topic, needed in link.late.items() if needed > number}
                self._settle_joins()
            case ["close"]:
                self._end_incoming(link, is_complete=link.outgoing is not None)
                self._silent[connection.node_id] = connection.boot_id
                del self._links[connection.node_id]
                self._settle_joins()
            case _:
                pass  # a later release may add operations

    def _count_remote(self, link: _Link, connection: Connection, topic: str, name: str, change: int) -> None:
        size = change * (PAIR_BYTES + len(topic.encode()) + len(name.encode()))
        connection.quota.observers.add(size)
        link.charged_bytes += size
        link.name_count += change
        self.presence_changed(topic, [name])

    def _receive(self, connection: Connection, topic: str, data: bytes) -> None:
        admission = self._mesh.admission
        try:
            if not admission.admit_inner(connection, data):
                raise SerializationError("it is too expensive to decode")
            message = admission.codec_for(connection).values.decode(data)
            if isinstance(message, Internal) and not connection.may_send_internal:
                raise admission.refuse_internal(connection, TOPICS, message)
        except CastyError as error:
            self._drop(f"a message of node {connection.node_id} for the topic {topic!r} is unreadable: {error}")
            self.report_gap([topic], "unreadable")
        else:
            self.deliver(topic, message, len(data))

    def _drop(self, reason: str) -> None:
        self.registry.dead_letters.add(DeadLetter(None, TOPICS, self._node.known_as, reason))

    @override
    def peers_listed(self, connection: Connection, message: Peers) -> None:
        if not message.stopped or connection.node_id in self._lost:
            return
        # A peer that has begun no stream cannot end it. Its messages are missed only if somebody subscribes.
        link = self._links.get(connection.node_id)
        if link is None or (link.incoming is None and not self.audiences):
            self._silent[connection.node_id] = connection.boot_id

    @override
    def connection_ended(self, connection: Connection) -> None:
        if self._silent.get(connection.node_id) is connection:  # the peer may now begin to publish unheard
            del self._silent[connection.node_id]
            self._lost.setdefault(connection.node_id, connection.boot_id)
        if link := self._links.get(connection.node_id):
            if link.outgoing is connection:
                link.outgoing, link.is_live = None, False
                # The peer forgets this node's subscriptions, even if its own stream goes on.
                self._sync += 1
                link.late |= dict.fromkeys(self.audiences, self._sync)
                if link.incoming is None and self._silent.get(connection.node_id) != connection.boot_id:
                    # The peer uses topics, and may have published before it could dial this node. If it has
                    # stopped, its next process cannot say so, and the messages would vanish without a gap.
                    self._lost.setdefault(connection.node_id, connection.boot_id)
            if link.incoming is connection:
                self._end_incoming(link, is_complete=False)
            if link.outgoing is None and link.incoming is None:
                del self._links[connection.node_id]
            self._settle_joins()

    def _end_incoming(self, link: _Link, *, is_complete: bool) -> None:
        if link.incoming is not None:
            link.incoming.quota.observers.add(-link.charged_bytes)
            self.report_gap(link.late if is_complete else self.audiences, "connection")
            if not is_complete:
                self._lost.setdefault(link.incoming.node_id, link.incoming.boot_id)
        for topic, names in link.topics.items():
            self.presence_changed(topic, names)
        link.incoming = None
        link.topics = {}
        link.is_live = False
        link.name_count = link.charged_bytes = 0
        link.synced = link.confirmed = 0

    @override
    def remote_names(self, topic: str) -> Iterable[set[str]]:
        return [link.topics[topic] for link in self._links.values() if topic in link.topics]
