"""A client of `$kv` that finds the leader and reports an outcome only if it is certain."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from random import Random
from typing import Any

from conformance.harness.peer.client import Client as ActorClient
from conformance.harness.peer.peer import Peer
from conformance.history.operation import Operation, request_of
from conformance.outcome import ExpectationFailed
from conformance.trace.store import Trace
from conformance.wire.message import Message

NOT_HANDLED = ("ACTOR_NOT_FOUND", "MAILBOX_FULL", "UNKNOWN_TYPE", "BAD_MESSAGE")
"""Ask errors after which the message was certainly not handled (spec/messaging.md). After others it may have
been."""
WORTH_REPEATING = ("not_leader", "ACTOR_NOT_FOUND", "MAILBOX_FULL")
"""Refusals that another node, or the same node later, may not repeat."""
RETRY_SECONDS = (0.01, 0.05)
"""Seconds between two attempts while no leader is known. An election takes much longer."""


@dataclass(frozen=True, slots=True)
class Answer:
    """The result of one attempt."""

    outcome: str
    value: Any = None
    index: int | None = None
    term: int | None = None
    leader: str | None = None
    code: str = ""


class Client:
    """One client. It runs one operation at a time, on the node that it takes for the leader.

    `addresses` holds the current address of each node; it is read at every attempt, because nodes may move.
    `now` is the clock of the history. An attempt without an answer within `attempt_seconds` has an unknown
    outcome and ends the operation; this time should be shorter than an election timeout. If the node certainly
    did nothing, because it does not lead, the client tries another one for up to `timeout` seconds."""

    def __init__(
        self,
        number: int,
        addresses: Mapping[str, str],
        now: Callable[[], float],
        rng: Random,
        *,
        size: int = 3,
        attempt_seconds: float = 0.5,
        timeout: float = 5.0,
    ) -> None:
        self.number = number
        self.name = f"client-{number}-{rng.randrange(1 << 32):08x}"
        """Unique, because a node refuses an id that another process uses (HELLO-7)."""
        self._addresses = addresses
        self._now = now
        self._rng = rng
        self._attempt_seconds = attempt_seconds
        self._timeout = timeout
        trace = Trace(keep=False)
        self._peer = Peer(self.name, size=size, trace=trace, rng=rng, timeout=attempt_seconds, member=False)
        self._clients: dict[str, tuple[str, ActorClient]] = {}
        """By node, with the address that was dialled."""
        self._favourite: str | None = None

    async def run(self, op: str, key: str, argument: Any = None) -> Operation:
        """Runs one operation; returns it with the outcome ok, failed or unknown."""
        operation = Operation(self.number, op, key, argument, self._now(), None, "failed")
        request = request_of(op, key, argument)
        give_up = operation.called + self._timeout
        while True:
            node = self._choose()
            operation.node = node
            answer = await self._ask(node, request)
            self._learn(node, answer)
            if answer.code not in WORTH_REPEATING or self._now() >= give_up:
                break
            if self._favourite is None:
                await asyncio.sleep(self._rng.uniform(*RETRY_SECONDS))
        operation.outcome, operation.value = answer.outcome, answer.value
        operation.index, operation.term = answer.index, answer.term
        operation.returned = self._now() if answer.outcome != "unknown" else None
        return operation

    async def close(self) -> None:
        """Ends its connections."""
        await self._peer.close()
        self._clients.clear()

    def _choose(self) -> str:
        if self._favourite is not None and self._favourite in self._addresses:
            return self._favourite
        return self._rng.choice(sorted(self._addresses))

    def _learn(self, node: str, answer: Answer) -> None:
        """Chooses the next node: the one that answered, the leader that it named, or any."""
        if answer.outcome == "ok":
            self._favourite = node
        elif answer.leader is not None and answer.leader != node:
            self._favourite = answer.leader
        else:
            self._favourite = None

    async def _ask(self, node: str, request: dict[str, Any]) -> Answer:
        try:
            client = await self._connect(node)
        except ExpectationFailed:
            return Answer("failed", code="not_leader")  # the request was not sent
        said = await self._answer(client, "$kv", request)
        return Answer("unknown") if said is None else read_answer(said)

    async def _answer(self, client: ActorClient, actor: str, request: dict[str, Any]) -> Message | None:
        """The answer of an actor; None if none comes in time."""
        id = client.send_ask(actor, request, timeout_ms=int(self._attempt_seconds * 1000))
        try:
            return (await client.connection.receive("ASK_RES", id=id)).message
        except ExpectationFailed:
            return None

    async def _connect(self, node: str) -> ActorClient:
        address = self._addresses[node]
        if node in self._clients:
            known, client = self._clients[node]
            if known == address and not client.connection.closed.is_set():
                return client
            del self._clients[node]
            await self._peer.disconnect(client.connection)
        client = ActorClient(self._peer, await self._peer.dial(address, node, "actor"))
        self._clients[node] = address, client
        return client


def read_answer(said: Message) -> Answer:
    """The outcome that an ASK_RES of `$kv` shows; unknown if the answer does not follow the contract."""
    code = said.get("code")
    if code is not None:
        return Answer("failed" if code in NOT_HANDLED else "unknown", code=code)
    match said.get("value"):
        case {"ok": True, "value": value, "index": index, "term": term}:
            return Answer("ok", value, _number(index), _number(term))
        case {"ok": False, "definite": True, "code": str(why), "leader": leader}:
            return Answer("failed", code=why, leader=leader if isinstance(leader, str) else None)
        case {"ok": False, "leader": str(leader)}:
            return Answer("unknown", leader=leader)
        case _:
            return Answer("unknown")


def _number(value: object) -> int | None:
    return value if isinstance(value, int) and not isinstance(value, bool) else None
