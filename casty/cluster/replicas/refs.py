"""`ReplicaClient`: takes the messages, asks and queries of this node to replicated actors.

A ref to a replicated actor holds only its name. A message goes through the session of this node, so it takes
effect exactly once.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Any

from casty.actor import Asker, Envelope, Terminated
from casty.base.arguments import SECONDS_MAX
from casty.cluster.node.node import Node
from casty.cluster.raft_host.host import RaftHost
from casty.cluster.replicas.reads import Reads
from casty.cluster.services.log_client import LogClient
from casty.dead_letters import DeadLetter
from casty.entities.actor import ReplicatedRef, is_query
from casty.entities.executor import NOT_FOUND, OVERLOADED, Executor
from casty.errors import (
    ActorFailedError,
    ActorNotFoundError,
    ActorStoppedError,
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
from casty.replication.layout import Call, address_of
from casty.replication.requests import REPLICAS
from casty.replication.sessions import Applied, Response, Status

SEND_SECONDS = 30.0
"""How long a message that was sent may take until it is a dead letter."""

SENDS_MAX = 1024
"""So many messages may be on their way to the log. Further senders wait."""

DRAIN_SECONDS = 1.0
"""How long a node that ends waits until the messages that were sent are handled."""


class ClusterRef[M](ReplicatedRef[M]):
    """A ref that reaches its actor through one node."""

    __slots__ = ("_client",)

    def __init__(self, client: ReplicaClient, address: str) -> None:
        self._client = client
        self.address = address

    async def send(self, msg: M) -> None:
        with self._client.around("send", self, msg):
            await self._client.send(self.address, msg)

    async def _ask(self, msg: M, timeout: float | None) -> Any:
        with self._client.around("ask", self, msg):
            return await self._client.ask(self.address, msg, timeout)

    def observe(self, query: Any) -> AsyncGenerator[Any]:
        if not is_query(query):
            raise TypeError(f"observe() takes a Query, not a {type(query).__qualname__}, because it repeats it")
        return self._client.observe(self.address, query)

    async def terminated(self) -> Terminated:
        """Does not return, because a replicated actor does not end with any node."""
        never: asyncio.Future[Terminated] = asyncio.get_running_loop().create_future()
        return await never


class ReplicaClient:
    """The replicated actors, as one node reaches them."""

    def __init__(
        self,
        node: Node,
        host: RaftHost,
        client: LogClient,
        reads: Reads,
        executor: Executor,
        class_at: Callable[[str], str | None],
    ) -> None:
        self._node = node
        self._host = host
        self._client = client
        self._reads = reads
        self._executor = executor
        self._class_at = class_at
        self._room = asyncio.Semaphore(SENDS_MAX)
        self._sent: dict[asyncio.Event, str] = {}
        """The messages on their way, in order: an event that is set at the end, and the address."""
        self.around = node.registry.around
        node.registry.elsewhere = self.take

    def ref(self, address: str) -> ReplicatedRef[Any]:
        """The ref of a replicated actor, whether this node knows it or not."""
        name, _, key = address.partition("/")
        return ClusterRef(self, address_of(name, key))

    def _command(self, address: str, message: object) -> bytes:
        """Raises SerializationError, MessageTooLargeError, and RuntimeError outside the node's event loop."""
        self._node.registry.check_loop()
        executor = self._executor
        command = Call(
            address, executor.environment.messages.encode(message), executor.encode_context()
        ).encode()
        self._host.proposals.check_size(command)
        return command

    def _reply(self, response: Response, address: str, message: object) -> Any:
        """The reply in a response. Raises the error of a failure."""
        if response.status is Status.OK:
            return self._client.decode(response.data)
        kind, _, text = response.data.decode(errors="replace").partition(": ")
        if kind in _ERRORS:
            raise _ERRORS[kind](_with_actor(f"the message has no effect: {text}", address, message))
        raise ActorFailedError(kind, text, None, address, type(message).__qualname__)

    # --------------------------------------------------------------------------------------------- messages

    async def ask(self, address: str, message: object, timeout: float | None) -> Any:
        """Raises the errors of `ActorRef.ask`."""
        command, seconds = self._command(address, message), SECONDS_MAX if timeout is None else timeout
        try:
            if not self._node.is_started:
                raise NotExecutedError("this node has not started")
            if is_query(message):
                if self._sent:
                    seconds = await self._follow_sent(address, seconds)
                response = _response_in(await self._reads.read({"op": "query", "command": command}, seconds))
            else:
                response = await self._client.response_to(command, REPLICAS, seconds)
        except CastyError as error:
            raise _ask_error(error, address, message) from error.__cause__
        return self._reply(response, address, message)

    async def observe(self, address: str, query: object) -> AsyncGenerator[Any]:
        """See `ReplicatedRef.observe`."""
        request = {"op": "query", "command": self._command(address, query), "known": None}
        await self._follow_sent(address, SECONDS_MAX)
        while True:
            answer = await self._reads.read(request, None)
            if "status" in answer:
                request["known"] = answer["version"]
                yield self._reply(_response_in(answer), address, query)

    async def keys(self, name: str, prefix: str, seconds: float) -> AsyncGenerator[str]:
        """See `LogReplicationMixin.keys`."""
        request: dict[str, Any] = {"op": "keys", "name": name, "prefix": prefix, "after": None}
        while keys := (await self._reads.read(request, seconds))["keys"]:
            for key in keys:
                yield key
            request["after"] = keys[-1]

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

    async def send(self, address: str, message: object) -> None:
        """Sends a message in the order of the calls. Waits only while many others are on their way."""
        command = self._command(address, message)
        if not self._node.is_started:
            self._dead_letter(address, message, "this node has not started")
            return
        await self._room.acquire()
        is_over = asyncio.Event()
        self._sent[is_over] = address
        self._client.session.begin(command, REPLICAS, SEND_SECONDS, partial(self._end_send, is_over, message))

    async def drain(self) -> None:
        """Waits until the messages that were sent are handled, but not for long."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_SECONDS):
                for is_over in list(self._sent):
                    await is_over.wait()

    def _end_send(self, is_over: asyncio.Event, message: object, outcome: Applied | CastyError) -> None:
        address = self._sent.pop(is_over)
        self._room.release()
        is_over.set()
        if not isinstance(outcome, Applied | ResultLostError):
            self._dead_letter(
                address, message, str(outcome), may_be_handled=isinstance(outcome, CommitUncertainError)
            )
        elif isinstance(outcome, Applied) and outcome.response.status is not Status.OK:
            self._dead_letter(
                address, message, outcome.response.data.decode(errors="replace").removeprefix("$")
            )

    def _dead_letter(self, address: str, message: object, why: str, *, may_be_handled: bool = False) -> None:
        self._node.registry.dead_letters.add(DeadLetter(message, address, None, why, may_be_handled))

    # ------------------------------------------------------------ for nodes that do not know replicated actors

    def take(self, address: str, envelope: Envelope) -> bool:
        """Takes a message from another node, if this node has a replicated actor with that address."""
        if self._class_at(address) is None:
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


_ERRORS: dict[str, type[CastyError]] = {NOT_FOUND: ActorNotFoundError, OVERLOADED: OverloadedError}


def _response_in(answer: dict[str, Any]) -> Response:
    return Response(Status(answer["status"]), answer["data"])


def _with_actor(text: object, address: str, message: object) -> str:
    return f"{text} (replicated actor {address}, message {type(message).__qualname__})"


def _ask_error(error: CastyError, address: str, message: object) -> CastyError:
    """The error of `ActorRef.ask` for an error of the log."""
    text = _with_actor(error, address, message)
    match error:
        case NotExecutedError():
            return NodeUnreachableError(f"the message was not handled: {text}")
        case CommitUncertainError():
            return AskTimeoutError(text)
        case OverloadedError():
            return MailboxFullError(text)
        case ResultLostError():
            return ResultLostError(text)
        case StorageError():
            return ActorStoppedError(text)
        case _:
            return error
