"""Replays recorded frames to a running node and collects its responses.

Used by `conformance replay --as-script` and `wire-dump replay`. Each recorded connection is opened
afresh. After each frame, the replayer waits for as many responses as were recorded. A new data directory
has a new storage id, which is substituted for the recorded one.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final

from conformance._protocol import REPLIES
from conformance.harness.connection import Connection, Received
from conformance.outcome import ExpectationFailed
from conformance.trace.store import Trace
from conformance.wire.describe import said
from conformance.wire.frame import Frame
from conformance.wire.message import Message, PayloadError, decode

_UNASKED: Final = frozenset({"PING", "PEER_LIST.peers", "HEARTBEAT"})
"""Kinds that depend on the clock: they are no answers."""
_RANDOM: Final = frozenset({"store_id", "boot_id", "cluster_id", "address", "revision", "boots", "clock"})
"""Fields that differ between two nodes that behave alike."""


@dataclass(slots=True)
class Step:
    """Bytes that a node was sent, and its answers to them."""

    number: int
    """Of the record or frame in the recording."""
    connection: int
    source: str
    data: bytes
    """Empty if the sender closed the connection."""
    frame: Frame | None = None
    """None if the bytes are not one frame."""
    answers: list[Frame] = field(default_factory=list["Frame"])


class Pairing:
    """Assigns each answer to the step with its `seq` or `id`, or else to the latest step of its connection."""

    def __init__(self) -> None:
        self._latest: dict[int, Step] = {}
        self._requests: dict[tuple[int, int, Any], Step] = {}

    def add_step(self, step: Step) -> None:
        self._latest[step.connection] = step
        message = None if step.frame is None else decoded(step.frame)
        if step.frame is not None and message is not None and step.frame.type in REPLIES:
            self._requests[step.connection, REPLIES[step.frame.type], _number(message)] = step

    def add_answer(self, connection: int, frame: Frame) -> None:
        message = decoded(frame)
        if message is None or message.kind in _UNASKED:
            return
        step = self._requests.get((connection, frame.type, _number(message)), self._latest.get(connection))
        if step is not None:
            step.answers.append(frame)


async def replay(address: str, steps: Iterable[Step], seconds: float) -> AsyncGenerator[tuple[Step, Step]]:
    """Yields each recorded step with the same step as it went now.

    Waits at most `seconds` for the answers to a step; later answers are still added to it. Steps on a
    connection that the node has closed are left out. Raises `OSError` or `TimeoutError` if the node cannot be
    reached.
    """
    connections: dict[int, Connection] = {}
    pairing = Pairing()
    stores = b"", b""
    async with AsyncExitStack() as closing:
        for step in steps:
            connection = connections.get(step.connection)
            if connection is None:
                connection = await Connection.dial(
                    address, peer=step.source, node=None, trace=Trace(keep=False), timeout=seconds
                )
                closing.push_async_callback(connection.close)
                connections[step.connection] = connection

                def add(received: Received, number: int = step.connection) -> bool:
                    pairing.add_answer(number, received.frame)
                    return False

                connection.on_received = add
            if not step.data:
                await connection.close()
            if connection.closed.is_set() or not step.data:
                continue
            now = replace(step, answers=[])
            pairing.add_step(now)
            connection.send_bytes(step.data.replace(*stores) if all(stores) else step.data)
            with suppress(TimeoutError, ExpectationFailed):
                async with asyncio.timeout(seconds):
                    while len(now.answers) < len(step.answers):
                        await connection.receive()
            stores = _store_id(step.answers) or stores[0], _store_id(now.answers) or stores[1]
            yield step, now


def differences(then: Frame | None, now: Frame | None) -> Iterator[str]:
    """How the answer `now` differs from the recorded one, a line for each field. None stands for no answer.

    Fields with random values are not compared.
    """
    before, after = (None if frame is None else decoded(frame) for frame in (then, now))
    if before is None or after is None or before.kind != after.kind:
        if before is not after:
            recorded, got = ("no answer" if each is None else each.kind for each in (before, after))
            yield f"recorded {recorded}, now {got}"
        return
    for name in dict.fromkeys([*before.fields, *after.fields]):
        if before.get(name) != after.get(name) and name not in _RANDOM:
            yield f"{before.kind}.{name}: recorded {said(before.get(name))}, now {said(after.get(name))}"


def decoded(frame: Frame) -> Message | None:
    """The message, or None if the payload is malformed."""
    try:
        return decode(frame)
    except PayloadError:
        return None


def _number(message: Message) -> Any:
    return message.get("seq", message.get("id"))


def _store_id(answers: Sequence[Frame]) -> bytes:
    """The store id that a hello among the answers names; empty without a hello."""
    hellos = (message for frame in answers if (message := decoded(frame)) and message.kind == "PEER_LIST.hello")
    return next((hello["store_id"] for hello in hellos), b"")
