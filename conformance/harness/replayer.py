"""Replays recorded frames to a running node and collects its responses.

Used by `conformance replay --as-script` and `wire-dump replay`. Each recorded connection is opened
afresh. After each frame, the replayer waits for as many responses as were recorded. A new data directory
has a new storage id, which is substituted for the recorded one.
"""

import asyncio
from collections.abc import AsyncGenerator, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final

from conformance._protocol import REPLIES
from conformance.harness.connection import Connection, Received
from conformance.outcome import ExpectationFailed
from conformance.trace.store import Trace
from conformance.wire.describe import value_text
from conformance.wire.frame import Frame
from conformance.wire.message import Message, PayloadError, decode

_UNSOLICITED_KINDS: Final = frozenset({"PING", "PEER_LIST.peers", "HEARTBEAT"})
"""Message kinds that a node sends on a timer, and which are therefore not treated as responses."""
_RANDOM_FIELDS: Final = frozenset(
    {"store_id", "boot_id", "cluster_id", "address", "revision", "boots", "clock"}
)
"""Fields whose values differ between runs even if the node behaves identically."""


@dataclass(slots=True)
class Step:
    """One write to a node in a recording, together with the frames that the node sent in response."""

    number: int
    """The position of this write in the recording."""
    connection: int
    source: str
    data: bytes
    """The bytes that were sent, or empty if the sender closed the connection."""
    frame: Frame | None = None
    """The bytes parsed as a frame, or None if they are not exactly one frame."""
    answers: list[Frame] = field(default_factory=list["Frame"])


class Pairing:
    """Matches each response to its request by `seq` or `id`, or else to the latest write on its connection."""

    def __init__(self) -> None:
        self._latest: dict[int, Step] = {}
        self._requests: dict[tuple[int, int, Any], Step] = {}

    def add_step(self, step: Step) -> None:
        self._latest[step.connection] = step
        message = None if step.frame is None else decoded(step.frame)
        if step.frame is not None and message is not None and step.frame.type in REPLIES:
            self._requests[step.connection, REPLIES[step.frame.type], _request_id(message)] = step

    def add_answer(self, connection: int, frame: Frame) -> None:
        message = decoded(frame)
        if message is None or message.kind in _UNSOLICITED_KINDS:
            return
        step = self._requests.get((connection, frame.type, _request_id(message)), self._latest.get(connection))
        if step is not None:
            step.answers.append(frame)


async def replay(address: str, steps: Iterable[Step], seconds: float) -> AsyncGenerator[tuple[Step, Step]]:
    """Send recorded steps to the node at `address`, and yield each as a pair of recorded and replayed step.

    Each step waits at most `seconds` for its responses, but later ones are still added to it. Steps on a
    connection that the node has closed are omitted.

    Raises:
        OSError: The node cannot be reached.
        TimeoutError: Connecting took longer than `seconds`.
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
    """Yield a line for each field in which the response `now` differs from the recorded response `then`.

    None stands for a missing response. Fields with random values are not compared.
    """
    before, after = (None if frame is None else decoded(frame) for frame in (then, now))
    if before is None or after is None or before.kind != after.kind:
        if before is not after:
            recorded, got = ("no answer" if each is None else each.kind for each in (before, after))
            yield f"recorded {recorded}, now {got}"
        return
    for name in dict.fromkeys([*before.fields, *after.fields]):
        if before.get(name) != after.get(name) and name not in _RANDOM_FIELDS:
            yield (
                f"{before.kind}.{name}: recorded {value_text(before.get(name))}, "
                f"now {value_text(after.get(name))}"
            )


def decoded(frame: Frame) -> Message | None:
    """Decode a frame, or return None if its payload is malformed."""
    try:
        return decode(frame)
    except PayloadError:
        return None


def _request_id(message: Message) -> Any:
    return message.get("seq", message.get("id"))


def _store_id(answers: Sequence[Frame]) -> bytes:
    """Return the storage id from the first hello among `answers`, or empty bytes if there is no hello."""
    hellos = (message for frame in answers if (message := decoded(frame)) and message.kind == "PEER_LIST.hello")
    return next((hello["store_id"] for hello in hellos), b"")
