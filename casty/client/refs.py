"""`RelayClient`: the refs of a light client to ordinary actors. A member relays their messages (spec CLIENT-5).

What must never happen: a message overtakes one that was sent before it. So the client changes to another member
only when the old one has answered for all sent messages, or is lost.
"""

from __future__ import annotations

import asyncio
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from casty.actor import ActorRef, Operation, Terminated
from casty.base.deadlines import OverdueError
from casty.client.leader import ClientLeader
from casty.errors import (
    ActorNotFoundError,
    ActorStoppedError,
    AskTimeoutError,
    CastyError,
    NodeUnreachableError,
    ResultLostError,
    SerializationError,
)
from casty.log.proposals import check_size
from casty.network.connection import Connection
from casty.network.endpoint import Endpoint
from casty.remote.ask_errors import error_of, named
from casty.remote.relay import OVERDUE, UNREACHABLE, Relayed
from casty.remote.watches import ACTOR
from casty.replicated.executor import encode_context
from casty.replicated.sends import SEND_SECONDS, End, Sends
from casty.wire.messages import AskResponse

WATCH_SECONDS = 60.0
"""A watch is repeated after this time, so that a cancelled one does not stay on the members."""


class _NotSentError(NodeUnreachableError):
    """No member has got the message."""


class RelayedRef[M](ActorRef[M]):
    """A ref to an ordinary actor. Without a node id, it reaches the actor of that name on whichever node."""

    __slots__ = ("_client", "_node_id")

    def __init__(self, client: RelayClient, node_id: str | None, address: str) -> None:
        self._client = client
        self._node_id = node_id
        self.address = address

    @property
    def node_id(self) -> str | None:
        return self._node_id

    async def send(self, msg: M) -> None:
        with self._client.around("send", self, msg):
            await self._client.send(self, msg)

    async def _ask(self, msg: M, timeout: float | None) -> Any:
        with self._client.around("ask", self, msg):
            return await self._client.ask(self, msg, timeout)

    async def terminated(self) -> Terminated:
        return await self._client.terminated(self)


class RelayClient:
    """The messages of one light client for ordinary actors."""

    def __init__(self, endpoint: Endpoint, leader: ClientLeader, sends: Sends) -> None:
        self._endpoint = endpoint
        self._leader = leader
        self._sends = sends
        self._turn = asyncio.Lock()
        self._via: Connection | None = None
        self._unanswered = 0
        """The sent messages on that connection."""

    def around(
        self, operation: Operation, ref: ActorRef[Any], message: object
    ) -> AbstractContextManager[object]:
        """What the interceptor does before and after the operation."""
        tracing = self._endpoint.tracing
        return nullcontext() if tracing is None else tracing.around(operation, ref, message)

    async def ask(self, ref: ActorRef[Any], message: object, timeout: float | None) -> Any:
        """Raises the errors of `ActorRef.ask`."""
        request, kind = self._request("ask", ref, message), type(message).__qualname__
        await self._endpoint.require_running("ask()")
        try:
            data = await self._relay(request, timeout, kind)
        except OverdueError:
            raise AskTimeoutError(f"actor {ref} gave no answer to {kind} in {timeout:g} s") from None
        try:
            return self._endpoint.wire.values.decode(data)
        except SerializationError as error:
            text = f"the message was handled, but the reply of actor {ref} cannot be decoded: {error}"
            raise ResultLostError(text) from None

    async def send(self, ref: ActorRef[Any], message: object) -> None:
        """Waits only while many other messages are on their way."""
        request = self._request("send", ref, message)
        if (end := await self._sends.begin(ref.address, ref.node_id, message)) is not None:
            self._endpoint.create_task(self._send(request, type(message).__qualname__, end), eager=True)

    async def _send(self, request: Relayed, kind: str, end: End) -> None:
        try:
            await self._relay(request, SEND_SECONDS, kind)
        except OverdueError:
            end(f"there is no answer after {SEND_SECONDS:g} s", True)
        except CastyError as error:
            end(str(error), type(error) is NodeUnreachableError)
        except asyncio.CancelledError:
            end("this client is closed", True)
            raise
        else:
            end(None, False)

    async def terminated(self, ref: ActorRef[Any]) -> Terminated:
        """See `ActorRef.terminated`."""
        request = self._request("watch", ref, None)
        while True:
            try:
                how: Any = self._endpoint.wire.values.decode(await self._relay(request, WATCH_SECONDS, "watch"))
            except OverdueError:
                continue
            except ActorNotFoundError as error:
                return Terminated(ref, "unknown", str(error))
            except CastyError as error:
                return Terminated(ref, "unreachable", str(error))
            return Terminated(ref, *how)

    def _request(self, kind: str, ref: ActorRef[Any], message: object) -> Relayed:
        """Raises SerializationError, MessageTooLargeError, and RuntimeError outside the event loop."""
        endpoint = self._endpoint
        endpoint.check_loop()
        data, context = (
            endpoint.wire.values.encode(message),
            encode_context(endpoint.tracing, endpoint.wire.values),
        )
        check_size(data, endpoint.wire.frame_bytes_max - len(context or b""))
        return Relayed(kind, ref.address, ref.node_id, data, context, None)

    async def _relay(self, request: Relayed, seconds: float | None, kind: str) -> bytes:
        """The value in the member's answer. Raises the error in it, and OverdueError."""
        loop, is_sent = self._endpoint.loop, request.kind == "send"
        deadline = None if seconds is None else loop.time() + seconds
        try:
            async with asyncio.timeout_at(deadline), self._turn:
                while (connection := self._member()) is None:
                    await self._leader.pause()
        except TimeoutError:
            why = self._leader.connections.explain() if self._via is None else "no member takes it"
            raise _NotSentError(f"the message for actor {request.actor} was not sent: {why}") from None
        if deadline is not None:
            request = request._replace(timeout_ms=max(1, int(1000 * (deadline - loop.time()))))
        self._unanswered += is_sent
        try:
            answer = await self._leader.ask_on(
                connection, ACTOR, {"op": "relay", **request._asdict()}, deadline
            )
        except ActorStoppedError:  # the relay has stopped, and not the actor
            text = f"node {connection.node_id} has shut down; the message may have been handled"
            raise NodeUnreachableError(f"{text} (for actor {request.actor}, message {kind})") from None
        finally:
            self._unanswered -= is_sent
        if "value" in answer:
            return bytes(answer["value"])
        if answer["code"] == OVERDUE:
            raise OverdueError
        if answer["code"] == UNREACHABLE:
            raise NodeUnreachableError(f"{answer['text']} (for actor {request.actor}, message {kind})")
        failure = AskResponse(0, None, answer["code"], answer["error_type"], answer["text"])
        error = error_of(failure, answer["node"])
        raise error if answer["node"] is None else named(error, answer["node"], request.actor, kind)

    def _member(self) -> Connection | None:
        """The connection for the next message; None if it must wait."""
        connection = self._leader.connections.member()
        if not self._unanswered:
            self._via = connection
        return connection if connection is self._via and connection and not connection.out.is_paused else None
