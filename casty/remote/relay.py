"""`Relay`: takes the message of a light client to an ordinary actor, on whichever node (spec CLIENT-5).

Messages and replies stay bytes on their way, because a member need not know their types.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

from casty.actor import Progress
from casty.base.arguments import SECONDS_MAX
from casty.base.futures import fail, resolve
from casty.base.text import packable
from casty.errors import (
    ActorNotFoundError,
    CastyError,
    NodeUnreachableError,
    ResultLostError,
    SerializationError,
    SystemStoppedError,
)
from casty.network.node import Node
from casty.raft.types import NodeId
from casty.remote.ask_errors import code_of
from casty.remote.messaging import REACH_SECONDS, TEXT_MAX, RemoteMessaging
from casty.remote.watches import ACTOR

UNREACHABLE: Final = "UNREACHABLE"
OVERDUE: Final = "OVERDUE"
"""The codes if the actor's node is not connected, and if the time is over. The message may have been
handled."""

LOOKUP_SHARE: Final = 0.9
"""Of the client's time, for the lookup. So the client learns in time that there is no such actor."""

ASK_SEARCH_SECONDS: Final = 60.0
"""Stands for the timeout of an ask that has none. An ask waits for its actor, which may be a singleton."""

type Answer = dict[str, Any]


class Relayed(NamedTuple):
    """The fields of the op `relay`."""

    kind: str
    """send, ask or watch."""
    actor: str
    node: str | None
    """None if the actor is to be found by its name."""
    message: bytes
    context: bytes | None
    timeout_ms: int | None


class _Asker:
    """Waits for the reply of an actor on this node."""

    __slots__ = ("_encode", "outcome", "progress")

    def __init__(self, outcome: asyncio.Future[bytes], encode: Callable[[object], bytes]) -> None:
        self.outcome = outcome
        self.progress: Progress = "still queued"
        self._encode = encode

    def done(self) -> bool:
        return self.outcome.done()

    def reply(self, value: object, /) -> None:
        try:
            resolve(self.outcome, self._encode(value))
        except SerializationError as error:
            self.fail(ResultLostError(f"the reply cannot be sent: {error}"))

    def fail(self, error: CastyError, /) -> None:
        fail(self.outcome, error)


class Relay:
    """`in_context` calls a function with the context variables of a message."""

    def __init__(self, node: Node, remote: RemoteMessaging, in_context: Callable[..., object]) -> None:
        self._node = node
        self._remote = remote
        self._in_context = in_context
        self._nodes: dict[str, NodeId] = {}
        """Where actors were found since the last tick."""
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """They keep the order of the messages that wait for a lookup."""
        node.on_tick(self._nodes.clear)

    async def answer(self, request: Relayed) -> Answer:
        """Delivers the message. A failure is an answer, too."""
        loop = self._node.loop
        seconds = None if request.timeout_ms is None else min(request.timeout_ms / 1000, SECONDS_MAX)
        deadline = None if seconds is None else loop.time() + seconds
        search_seconds = LOOKUP_SHARE * (ASK_SEARCH_SECONDS if seconds is None else seconds)
        search_end = loop.time() + (
            search_seconds if request.kind == "ask" else min(search_seconds, REACH_SECONDS)
        )
        answer = await self._attempt(request, deadline, search_end)
        has_moved = (
            answer.get("code") == "ACTOR_NOT_FOUND" and request.node is None and answer["node"] is not None
        )
        return (
            await self._attempt(request, deadline, search_end)
            if has_moved and request.kind == "ask"
            else answer
        )

    async def _attempt(self, request: Relayed, deadline: float | None, search_end: float) -> Answer:
        node_id = request.node
        answer: Answer
        try:
            node_id = await self._node_of(request, search_end)
            if node_id == self._node.known_as:
                async with asyncio.timeout_at(deadline):
                    answer = {"node": node_id, "value": await self._deliver(request)}
            else:
                answer = await self._forward(request._replace(node=node_id), deadline)
        except TimeoutError:
            answer = {"node": node_id, "code": OVERDUE, "error_type": "", "text": ""}
        except (NodeUnreachableError, SystemStoppedError) as error:
            answer = {"node": node_id, "code": UNREACHABLE, "error_type": "", "text": str(error)}
        except CastyError as error:
            code, kind, text = code_of(error)
            answer = {"node": node_id, "code": code, "error_type": kind, "text": packable(text[:TEXT_MAX])}
        if "code" in answer and answer["code"] != "ACTOR_FAILED":
            self._nodes.pop(request.actor, None)
        return answer

    async def _node_of(self, request: Relayed, end: float) -> str:
        """Raises ActorNotFoundError at `end`. A request that names its node waits its turn, too."""
        name, node = request.actor, self._node
        async with self._turns.setdefault(name, asyncio.Lock()):
            if request.node is not None:
                return request.node
            if node.registry.find_live(name) is not None:
                return node.identity.node_id
            if name not in self._nodes or not self._remote.reaches(self._nodes[name]):
                found = await self._remote.lookups.find(name, round(max(0.0, end - node.loop.time()), 2))
                self._nodes[name] = found.node_id
            return self._nodes[name]

    async def _forward(self, request: Relayed, deadline: float | None) -> Answer:
        seconds = None if deadline is None else max(0.0, deadline - self._node.loop.time())
        message = {"op": "relay", **request._asdict()}
        answer: Answer = await self._remote.ask_remote(NodeId(request.node or ""), ACTOR, message, seconds)
        return answer

    async def _deliver(self, request: Relayed) -> bytes:
        """The encoded reply; for a watch, the reason and the text of the end."""
        registry, values, address = self._node.registry, self._node.wire.values, request.actor
        cell = registry.find(address)
        if cell is None and request.kind != "ask":
            raise ActorNotFoundError(f"there is no actor {address}{registry.on_node()}")
        if cell is not None and request.kind == "watch":
            event = await cell.ref.terminated()
            return values.encode([event.reason, event.text])
        asker = _Asker(self._node.loop.create_future(), values.encode) if request.kind == "ask" else None
        self._in_context(request.context, registry.deliver, address, (values.decode(request.message), asker))
        return values.encode(None) if asker is None else await asker.outcome
