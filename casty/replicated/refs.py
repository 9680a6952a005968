"""`ReplicaClient`: takes the messages, asks and queries of this node to replicated actors.

A ref to a replicated actor holds only its name. A message goes through the session of this node, so it takes
effect exactly once.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine
from functools import partial
from typing import Any

from casty.actor import Asker, Envelope, Terminated
from casty.base.arguments import SECONDS_MAX
from casty.base.futures import settle
from casty.errors import (
    ActorFailedError,
    ActorNotFoundError,
    ActorStoppedError,
    AskTimeoutError,
    CastyError,
    CommitUncertainError,
    DiskFullError,
    MailboxFullError,
    NodeUnreachableError,
    NotExecutedError,
    OverloadedError,
    ResultLostError,
    StorageError,
)
from casty.log.proposals import check_size
from casty.log.requests import REPLICAS
from casty.network.endpoint import Endpoint
from casty.network.node import Node
from casty.replicated.actor import ReplicatedRef, is_query
from casty.replicated.executor import NOT_FOUND, OVERLOADED, encode_context
from casty.replicated.layout import Call, address_of
from casty.replicated.log_client import LogClient
from casty.replicated.reads import LeaderReads, response_in
from casty.replicated.sends import SEND_SECONDS, End, Sends
from casty.replicated.sessions import LOST, Applied, Response, Status
from casty.runtime.tracing import Tracing
from casty.values.value_codec import ValueCodec


class ClusterRef[M](ReplicatedRef[M]):
    """A ref that reaches its actor through one node or light client."""

    __slots__ = ("_client",)

    def __init__(self, client: ReplicaClient, address: str) -> None:
        self._client = client
        self.address = address

    async def send(self, msg: M) -> None:
        await self._client.send(self.address, msg)

    def _ask(self, msg: M, timeout: float | None) -> Coroutine[Any, Any, Any]:
        return self._client.ask(self.address, msg, timeout)

    def observe(self, query: Any) -> AsyncGenerator[Any]:
        if not is_query(query):
            raise TypeError(f"observe() takes a Query, not a {type(query).__qualname__}, because it repeats it")
        return self._client.observe(self.address, query)

    async def terminated(self) -> Terminated:
        """Does not return, because a replicated actor does not end with any node."""
        never: asyncio.Future[Terminated] = asyncio.get_running_loop().create_future()
        return await never


class TracedClusterRef[M](ClusterRef[M]):
    """One that sends and asks inside the interceptor."""

    __slots__ = ("_tracing",)

    def __init__(self, client: ReplicaClient, address: str, tracing: Tracing) -> None:
        super().__init__(client, address)
        self._tracing = tracing

    async def send(self, msg: M) -> None:
        with self._tracing.around("send", self, msg):
            await super().send(msg)

    async def _ask(self, msg: M, timeout: float | None) -> Any:
        with self._tracing.around("ask", self, msg):
            return await super()._ask(msg, timeout)


class ReplicaClient:
    """The replicated actors, as one node or light client reaches them."""

    def __init__(self, endpoint: Endpoint, log: LogClient, reads: LeaderReads, messages: ValueCodec) -> None:
        self.sends = Sends(endpoint)
        self._endpoint = endpoint
        self._log = log
        self._reads = reads
        self._messages = messages

    def ref(self, address: str) -> ReplicatedRef[Any]:
        """The ref of a replicated actor, whether it is known here or not."""
        name, _, key = address.partition("/")
        address, tracing = address_of(name, key), self._endpoint.tracing
        return ClusterRef(self, address) if tracing is None else TracedClusterRef(self, address, tracing)

    def _command(self, address: str, message: object) -> bytes:
        """Raises SerializationError, MessageTooLargeError, and RuntimeError outside the event loop."""
        endpoint = self._endpoint
        endpoint.check_loop()
        context = encode_context(endpoint.tracing, endpoint.wire.values)
        command = Call(address, self._messages.encode(message), context).encode()
        check_size(command, endpoint.wire.frame_bytes_max)
        return command

    def _reply(self, response: Response, address: str, message: object) -> Any:
        """The reply in a response. Raises the error of a failure."""
        if response.status is Status.OK:
            return self._log.decode(response.data)
        kind, _, text = response.data.decode(errors="replace").partition(": ")
        if response.data.startswith(LOST):
            raise ResultLostError(_with_actor(text, address, message))
        if kind in _ERRORS:
            raise _ERRORS[kind](_with_actor(f"the message has no effect: {text}", address, message))
        raise ActorFailedError(kind, text, None, address, type(message).__qualname__)

    # --------------------------------------------------------------------------------------------- messages

    async def ask(self, address: str, message: object, timeout: float | None) -> Any:
        """Raises the errors of `ActorRef.ask`."""
        command, seconds = self._command(address, message), SECONDS_MAX if timeout is None else timeout
        try:
            if not self._endpoint.is_started:
                raise NotExecutedError("this node has not started")
            if is_query(message):
                if self.sends.open:  # a query is not in the log, so it could overtake them
                    seconds = await self.sends.follow(address, seconds)
                response = await self._reads.query(command, seconds)
            else:
                await self._log.admit("ask()")
                outcome: asyncio.Future[Applied] = self._endpoint.loop.create_future()
                call = self._log.session.begin(command, REPLICAS, seconds, partial(settle, outcome))
                try:
                    response = (await outcome).response
                except asyncio.CancelledError:
                    self._log.session.give_up(call)
                    raise
        except CastyError as error:
            raise _ask_error(error, address, message) from error.__cause__
        return self._reply(response, address, message)

    async def observe(self, address: str, query: object) -> AsyncGenerator[Any]:
        """See `ReplicatedRef.observe`."""
        request = {"op": "query", "command": self._command(address, query), "known": None}
        await self.sends.follow(address, SECONDS_MAX)
        while True:
            answer = await self._reads.read(request, None)
            if "status" in answer:
                request["known"] = answer["version"]
                yield self._reply(response_in(answer), address, query)

    async def keys(self, name: str, prefix: str, seconds: float) -> AsyncGenerator[str]:
        """See `LogReplicationMixin.keys`."""
        request: dict[str, Any] = {"op": "keys", "name": name, "prefix": prefix, "after": None}
        while keys := (await self._reads.read(request, seconds))["keys"]:
            for key in keys:
                yield key
            request["after"] = keys[-1]

    async def send(self, address: str, message: object) -> None:
        """Sends a message in the order of the calls. Waits only while many others are on their way."""
        command = self._command(address, message)
        if (end := await self.sends.begin(address, None, message)) is not None:
            self._log.session.begin(command, REPLICAS, SEND_SECONDS, partial(_end_send, end))


def _end_send(end: End, outcome: Applied | CastyError) -> None:
    if isinstance(outcome, Applied):
        status, data = outcome.response
        end(None if status is Status.OK else data.decode(errors="replace").removeprefix("$"), False)
    else:
        why = None if isinstance(outcome, ResultLostError) else str(outcome)
        end(why, isinstance(outcome, CommitUncertainError))


class Proxy:
    """Executes the messages of nodes that do not know replicated actors (spec REPLICA-13)."""

    def __init__(self, node: Node, client: ReplicaClient, class_at: Callable[[str], str | None]) -> None:
        self._node = node
        self._client = client
        self._class_at = class_at

    def take(self, address: str, envelope: Envelope) -> bool:
        """Takes a message from another node, if this node has a replicated actor with that address."""
        if self._class_at(address) is None:
            return False
        self._node.create_task(self._pass_on(address, *envelope), eager=True)
        return True

    async def _pass_on(self, address: str, message: object, asker: Asker | None) -> None:
        try:
            if asker is None:
                await self._client.send(address, message)
                return
            value = await self._client.ask(address, message, SEND_SECONDS)
        except CastyError as error:
            self._node.registry.refuse(address, (message, asker), error)
        else:
            if not asker.done():
                asker.reply(value)


_ERRORS: dict[str, type[CastyError]] = {NOT_FOUND: ActorNotFoundError, OVERLOADED: OverloadedError}


def _with_actor(text: object, address: str, message: object) -> str:
    return f"{text} (replicated actor {address}, message {type(message).__qualname__})"


def _ask_error(error: CastyError, address: str, message: object) -> CastyError:
    """The error of `ActorRef.ask` for an error of the log."""
    text = _with_actor(error, address, message)
    match error:
        case DiskFullError():
            return DiskFullError(text)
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
