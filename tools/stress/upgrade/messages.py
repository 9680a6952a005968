"""The upgrade drill's messages to ordinary actors, and the check that none is lost in silence.

Each node records messages in three files: those that it has sent in `NAME.sent`, those that it has handled in
`NAME.handled`, and its dead letters in `NAME.dead`. Each line holds the fields of one `Message`.
"""

from __future__ import annotations

import asyncio
import itertools
import re
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final, Literal, NamedTuple

from casty import Actor, Context, DistributedActorSystem
from casty.types import DeadLetter
from stress.nodes import CheckError

type Kind = Literal["sent", "handled", "dead"]

KINDS: Final[tuple[Kind, ...]] = ("sent", "handled", "dead")

INTERVAL_SECONDS: Final = 0.03
"""The time between two messages from one node to another."""

LAST_MESSAGES: Final = 500
"""The number of messages that a node sends to each connected node just before it shuts down."""

_WARNING: Final = re.compile(
    r"^([\d.]+) WARNING the connection with node (\S+) closed before that node confirmed the last ([\d,]+)",
    re.MULTILINE,
)


class Message(NamedTuple):
    """A message to an ordinary actor. It is sent and recorded as a line of text."""

    sender: str
    receiver: str
    sent_at: float
    """The Unix time of the call to `send`."""
    number: int

    def __str__(self) -> str:
        return f"{self.sender} {self.receiver} {self.sent_at} {self.number}"

    @classmethod
    def parse(cls, line: str) -> Message:
        sender, receiver, sent_at, number = line.split()
        return cls(sender, receiver, float(sent_at), int(number))


class Sink(Actor[str]):
    """An ordinary actor that records the messages that it handles."""

    def __init__(self, messenger: Messenger) -> None:
        self._messenger = messenger

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        self._messenger.record("handled", msg)


class Messenger:
    """Sends messages from the node `name` to the others among `nodes`, and keeps its files in `folder`."""

    def __init__(self, folder: str, name: str, nodes: Sequence[str]) -> None:
        self._name = name
        self._receivers = [node for node in nodes if node != name]
        self._numbers = itertools.count()
        # The files stay open until the exit, because a dead letter can come at any time.
        paths = {kind: Path(folder, f"{name}.{kind}") for kind in KINDS}
        self._files = {kind: path.open("a", buffering=1, encoding="ascii") for kind, path in paths.items()}

    def record(self, kind: Kind, line: str) -> None:
        """Append a message to one of this node's files."""
        self._files[kind].write(f"{line}\n")

    def on_dead_letter(self, letter: DeadLetter) -> None:
        if letter.address == "sink":
            self.record("dead", str(letter.message))

    @asynccontextmanager
    async def running(self, system: DistributedActorSystem) -> AsyncIterator[None]:
        """Run `system` during the block, and keep sending until its shutdown has finished."""
        await system.spawn(Sink, self, name="sink")
        async with asyncio.TaskGroup() as group:
            async with system:
                senders = [group.create_task(self._keep_sending(system, each)) for each in self._receivers]
                yield
                await self._send_last_messages(system)
            for sender in senders:
                sender.cancel()

    async def _keep_sending(self, system: DistributedActorSystem, receiver: str) -> None:
        while True:
            await self._send(system, receiver)
            await asyncio.sleep(INTERVAL_SECONDS)

    async def _send_last_messages(self, system: DistributedActorSystem) -> None:
        for receiver in self._receivers:
            for _ in range(LAST_MESSAGES):
                if receiver not in system.peers:
                    break  # each send would wait for a connection, and delay the shutdown
                await self._send(system, receiver)

    async def _send(self, system: DistributedActorSystem, receiver: str) -> None:
        line = str(Message(self._name, receiver, time.time(), next(self._numbers)))
        await system.ref("sink", Sink, node=receiver).send(line)
        self.record("sent", line)


def audit(folder: Path, nodes: Sequence[str], upgraded_at: float) -> str:
    """Check the recorded messages after all nodes have exited, and return a summary.

    The old version may lose messages, so losses count only from the Unix time `upgraded_at` on.

    Raises:
        CheckError: A message was duplicated, or lost without a warning (ACTOR-3). Or one node received nothing
            from another, either before the upgrade or after it.
    """
    sent, handled, dead = (_read_messages(folder, nodes, kind) for kind in KINDS)
    outcomes = Counter(handled + dead)
    for message, count in outcomes.items():
        if count > 1:
            raise CheckError(f"the message '{message}' was handled or became a dead letter {count} times")

    deliveries = {(message.sender, message.receiver, message.sent_at >= upgraded_at) for message in handled}
    for sender, receiver in itertools.permutations(nodes, 2):
        for period, is_upgraded in (("before", False), ("after", True)):
            if (sender, receiver, is_upgraded) not in deliveries:
                raise CheckError(f"{receiver} handled no message from {sender} {period} the upgrade")

    recent = {message for message in sent if message.sent_at >= upgraded_at}
    lost = recent - outcomes.keys()
    for sender in nodes:
        _check_warnings(folder / f"{sender}.log", [message for message in lost if message.sender == sender])
    return (
        f"of {len(recent):,} messages to ordinary actors since the upgrade, "
        f"{len(recent.intersection(handled)):,} were handled, {len(recent.intersection(dead)):,} became dead "
        f"letters, and {len(lost):,} were lost with a warning"
    )


def _read_messages(folder: Path, nodes: Sequence[str], kind: Kind) -> list[Message]:
    texts = [(folder / f"{node}.{kind}").read_text(encoding="ascii") for node in nodes]
    return [Message.parse(line) for text in texts for line in text.splitlines()]


def _check_warnings(log: Path, lost: list[Message]) -> None:
    """Raise CheckError unless the sender's log counts each of its lost messages in a warning.

    A warning covers only the messages that were sent to its node since the previous warning about that node.
    """
    unexplained = sorted(lost)
    for logged_at, receiver, count in _WARNING.findall(log.read_text(encoding="utf-8", errors="replace")):
        # The log rounds its times to milliseconds.
        closed_at = float(logged_at) + 0.001
        earlier = [each for each in unexplained if each.receiver == receiver and each.sent_at <= closed_at]
        if len(earlier) > int(count.replace(",", "")):
            unexplained = earlier
            break
        unexplained = [each for each in unexplained if each not in earlier]
    if unexplained:
        raise CheckError(f"the message '{unexplained[0]}' was lost, but no warning in {log.name} counts it")
