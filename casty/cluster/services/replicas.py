"""`Replicas`: finds the replicated actors of the cluster, and takes messages, asks and queries to them.

A ref to a replicated actor holds only its name, because every member has the actor. An ask goes through the
session of this node, so it is handled exactly once. This node answers a query itself, after a read barrier, or
asks the leader if it has no replica.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

from casty.actor import ActorRef, Asker, Envelope, Terminated
from casty.base.arguments import SECONDS_MAX
from casty.cluster.node.node import Node
from casty.cluster.raft_host.host import RaftHost
from casty.cluster.remote.messaging import RemoteMessaging
from casty.cluster.services.leader import Leader
from casty.cluster.services.log_client import LogClient
from casty.dead_letters import DeadLetter
from casty.errors import (
    ActorFailedError,
    ActorStoppedError,
    ApplyError,
    AskTimeoutError,
    CastyError,
    CommitUncertainError,
    MailboxFullError,
    NodeUnreachableError,
    NotExecutedError,
    OverloadedError,
    ResultLostError,
    StorageError,
)
from casty.replication.actors import EntityType, Query, ReplicatedActor, address_of, is_query
from casty.replication.sessions import Response, Status
from casty.runtime.message_types import class_name
from casty.wire.value_codec import ValueCodec

SEND_SECONDS = 30.0
"""How long a message that was sent may take until it is a dead letter."""

SENDS_MAX = 1024
"""So many messages may be on their way to the log. Further senders wait."""

DRAIN_SECONDS = 1.0
"""How long a node that ends waits until the messages that were sent are handled."""


class ReplicatedRef[M](ActorRef[M]):
    """A ref to a replicated actor. It is equal on all nodes, and works on each."""

    __slots__ = ("_replicas",)

    def __init__(self, replicas: Replicas, address: str) -> None:
        self._replicas = replicas
        self.address = address

    @property
    def node_id(self) -> None:
        return None

    async def send(self, msg: M) -> None:
        with self._replicas.around("send", self, msg):
            await self._replicas.send(self.address, msg)

    async def _ask(self, msg: M, timeout: float | None) -> Any:
        with self._replicas.around("ask", self, msg):
            return await self._replicas.ask(self.address, msg, timeout)

    async def terminated(self) -> Terminated:
        """Does not return, because a replicated actor does not end with any node."""
        never: asyncio.Future[Terminated] = asyncio.get_running_loop().create_future()
        return await never


class Replicas:
    """The replicated actors, as one node reaches them."""

    def __init__(
        self,
        node: Node,
        remote: RemoteMessaging,
        host: RaftHost,
        leader: Leader,
        client: LogClient,
        states: ValueCodec,
        values: ValueCodec,
    ) -> None:
        """`states` encodes the states of actors, `values` their replies."""
        self._node = node
        self._host = host
        self._leader = leader
        self._client = client
        self._states = states
        self._values = values
        self._entity_types: dict[str, EntityType] = {}
        self._room = asyncio.Semaphore(SENDS_MAX)
        self._sent: dict[asyncio.Event, str] = {}
        """The messages on their way, in order: an event that is set at the end, and the address."""
        self.around = node.registry.around
        node.registry.elsewhere = self.take
        remote.lookups.replicated_class = self.class_at

    def add(self, name: str, kind: type[ReplicatedActor[Any]], arguments: dict[str, Any]) -> None:
        """Declares the actors with that name on this node. Raises what `EntityType` raises, and ValueError."""
        if "/" in name:
            msg = f"the name of replicated actors contains no slash, because their keys follow one: {name!r}"
            raise ValueError(msg)
        entity_type = EntityType(
            name, kind, arguments, states=self._states, replies=self._values, make_ref=self.ref
        )
        self._host.applier.add(name, entity_type)
        self._entity_types[name] = entity_type

    def ref(self, address: str) -> ActorRef[Any]:
        """The ref of a replicated actor, whether this node knows it or not."""
        name, _, key = address.partition("/")
        return ReplicatedRef(self, address_of(name, key))

    def class_at(self, address: str) -> str | None:
        """The class of the replicated actor with that address; None if this node has none."""
        entity_type = self._entity_types.get(address.partition("/")[0])
        return None if entity_type is None else class_name(entity_type.kind)

    # --------------------------------------------------------------------------------------------- messages

    async def ask(self, address: str, message: object, timeout: float | None) -> Any:
        """Raises the errors of `ActorRef.ask`."""
        self._node.registry.check_loop()
        seconds = SECONDS_MAX if timeout is None else timeout
        name, _, key = address.partition("/")
        try:
            if not self._node.is_started:
                raise NotExecutedError("this node has not started")
            if not is_query(message):
                response = await self._client.response_to(self._client.encode([key, message]), name, seconds)
            else:
                if self._sent:
                    seconds = await self._follow_sent(address, seconds)
                if name not in self._entity_types or self._host.raft is None:
                    await self._node.require_running("ask()")
                    return await self._leader.retry(lambda: self._leader.ask(address, message), seconds)
                response = await self._read(name, key, message, seconds)
        except CastyError as error:
            raise _ask_error(error, address, message) from error.__cause__
        if response.status is Status.OK:
            return self._client.decode(response.data)
        kind, _, text = response.data.decode().partition(": ")
        raise ActorFailedError(kind, text, None, address, type(message).__qualname__)

    async def _follow_sent(self, address: str, seconds: float) -> float:
        """Waits until the actor has handled what this node has sent to it, because a query is not in the log.

        Returns how many of the seconds are left.
        """
        loop = self._node.loop
        end = loop.time() + seconds
        try:
            async with asyncio.timeout_at(end):
                for is_over in [is_over for is_over, target in self._sent.items() if target == address]:
                    await is_over.wait()
        except TimeoutError:
            raise NotExecutedError(f"a message sent before it is not handled after {seconds:g} s") from None
        return max(0.0, end - loop.time())

    async def _read(self, name: str, key: str, query: Query[Any], seconds: float) -> Response:
        """The answer of this node's own replica."""
        await self._client.read_barrier(seconds)
        copy: Any = self._values.decode(self._values.encode(query))
        applier = self._host.applier
        time = applier.machines.time / 1000
        return self._entity_types[name].answer(key, copy, applier.last_applied, time)

    async def send(self, address: str, message: object) -> None:
        """Sends a message in the order of the calls. Waits only while many others are on their way.

        Raises SerializationError, and RuntimeError outside the node's event loop.
        """
        self._node.registry.check_loop()
        command = self._client.encode([address.partition("/")[2], message])
        if not self._node.is_started:
            self._dead_letter(address, message, "this node has not started")
            return
        await self._room.acquire()
        self._node.create_task(self._deliver(address, message, command), eager=True)

    async def drain(self) -> None:
        """Waits until the messages that were sent are handled, but not for long."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_SECONDS):
                for is_over in list(self._sent):
                    await is_over.wait()

    async def _deliver(self, address: str, message: object, command: bytes) -> None:
        is_over = asyncio.Event()
        self._sent[is_over] = address
        try:
            await self._client.response_to(command, address.partition("/")[0], SEND_SECONDS)
        except CastyError as error:
            is_unknown = isinstance(error, CommitUncertainError)
            if not isinstance(error, ResultLostError):
                self._dead_letter(address, message, str(error), may_be_handled=is_unknown)
        except asyncio.CancelledError:
            self._dead_letter(address, message, "this node has shut down", may_be_handled=True)
            raise
        finally:
            self._room.release()
            del self._sent[is_over]
            is_over.set()

    def _dead_letter(self, address: str, message: object, why: str, *, may_be_handled: bool = False) -> None:
        self._node.registry.dead_letters.add(DeadLetter(message, address, None, why, may_be_handled))

    # ----------------------------------------------------------------------------- for nodes without replicas

    def take(self, address: str, envelope: Envelope) -> bool:
        """Takes a message from another node, if this node has a replicated actor with that address."""
        if self.class_at(address) is None:
            return False
        self._node.create_task(self._pass_on(address, *envelope), eager=True)
        return True

    async def _pass_on(self, address: str, message: object, asker: Asker | None) -> None:
        try:
            if asker is None:
                await self.send(address, message)
                return
            value = await self.ask(address, message, SEND_SECONDS)
        except CastyError as error:
            self._node.registry.refuse(address, (message, asker), error)
        else:
            if not asker.done():
                asker.reply(value)


def _ask_error(error: CastyError, address: str, message: object) -> CastyError:
    """The error of `ActorRef.ask` for an error of the log."""
    kind = type(message).__qualname__
    text = f"{error} (replicated actor {address}, message {kind})"
    match error:
        case NotExecutedError():
            return NodeUnreachableError(f"the message was not handled: {text}")
        case CommitUncertainError():
            return AskTimeoutError(text)
        case OverloadedError():
            return MailboxFullError(text)
        case StorageError():
            return ActorStoppedError(text)
        case ApplyError():
            return ActorFailedError("ApplyError", str(error), None, address, kind)
        case _:
            return error
