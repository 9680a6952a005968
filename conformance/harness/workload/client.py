"""A workload client for the dictionary `$kv`, which finds the leader and records only certain outcomes."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from random import Random
from typing import Any

from conformance.harness.peer.answers import checked_kv_answer
from conformance.harness.peer.client import Client as ActorClient
from conformance.harness.peer.peer import Peer
from conformance.history.operation import Operation, request_of
from conformance.outcome import ExpectationFailed
from conformance.trace.store import Trace
from conformance.wire.message import Message

NOT_HANDLED = ("ACTOR_NOT_FOUND", "MAILBOX_FULL", "UNKNOWN_TYPE", "BAD_MESSAGE")
"""The error codes that guarantee that a request had no effect (spec/messaging.md)."""
WORTH_REPEATING = ("not_leader", "ACTOR_NOT_FOUND", "MAILBOX_FULL")
"""The error codes after which a retry may succeed, on another node or later."""
RETRY_SECONDS = (0.01, 0.05)
"""The range of the random delay between attempts while no leader is known, in seconds."""


@dataclass(frozen=True, slots=True)
class Answer:
    """The outcome of one attempt at an operation: "ok", "failed" (no effect) or "unknown"."""

    outcome: str
    value: Any = None
    index: int | None = None
    term: int | None = None
    leader: str | None = None
    code: str = ""


class Client:
    """A workload client that runs one operation at a time on the node that it believes to be the leader.

    Args:
        number: The client's number in the history.
        addresses: Each node's current address, which is looked up again for every attempt.
        now: The clock for the history's timestamps.
        rng: The source of all random choices.
        size: The cluster size to announce in hellos.
        attempt_seconds: How long to wait for a response before giving up with an unknown outcome. It should
            be shorter than the election timeout.
        timeout: How many seconds to keep retrying after errors that guarantee that nothing happened.
    """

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
        """The client's node id. It is random, because a node rejects an id that is in use (HELLO-7)."""
        self._addresses = addresses
        self._now = now
        self._rng = rng
        self._attempt_seconds = attempt_seconds
        self._timeout = timeout
        trace = Trace(keep=False)
        self._peer = Peer(self.name, size=size, trace=trace, rng=rng, timeout=attempt_seconds, member=False)
        self._clients: dict[str, tuple[str, ActorClient]] = {}
        """The open connection to each node, with the address that was dialed."""
        self._favourite: str | None = None

    async def run(self, op: str, key: str, argument: Any = None) -> Operation:
        """Run one operation, and return its history record with the outcome "ok", "failed" or "unknown"."""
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
        """Close the client's connections to all nodes. If cancelled, finish closing them first."""
        self._clients.clear()
        closing = asyncio.create_task(self._peer.close())
        try:
            await asyncio.shield(closing)
        except asyncio.CancelledError:  # another client has failed at the same time
            await closing
            raise

    def _choose(self) -> str:
        if self._favourite is not None and self._favourite in self._addresses:
            return self._favourite
        return self._rng.choice(sorted(self._addresses))

    def _learn(self, node: str, answer: Answer) -> None:
        """Choose where to send the next request: to the node that succeeded, the leader it named, or any."""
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
        """Send a request to an actor, and return the response, or None if none arrives in time."""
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
    """Interpret a response from `$kv`.

    Raises:
        ExpectationFailed: The answer is malformed.
    """
    code = said.get("code")
    if code is not None:
        return Answer("failed" if code in NOT_HANDLED else "unknown", code=code)
    answer = checked_kv_answer(said.get("value"))
    if answer["ok"]:
        return Answer("ok", answer["value"], answer["index"], answer["term"])
    if answer["definite"]:
        return Answer("failed", code=answer["code"], leader=answer["leader"])
    return Answer("unknown", leader=answer["leader"])
