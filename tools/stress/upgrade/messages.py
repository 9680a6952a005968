"""The upgrade drill's messages to ordinary actors, and the check that none is lost.

Each node records messages in four files: those that it has sent in `NAME.sent`, those that it has handled in
`NAME.handled`, its dead letters in `NAME.dead`, and the last message of each complete burst in `NAME.burst`.
Each line holds the fields of one `Message`.
"""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final, Literal, NamedTuple

from casty import Actor, Context, DistributedActorSystem
from casty.types import DeadLetter
from stress.nodes import CheckError

type Kind = Literal["sent", "handled", "dead", "burst"]

KINDS: Final[tuple[Kind, ...]] = ("sent", "handled", "dead", "burst")

INTERVAL_SECONDS: Final = 0.03
"""The time between two messages from one node to another."""

LAST_MESSAGES: Final = 500
"""The number of messages that a node sends to each connected node when its ordinary actors stop."""


class Message(NamedTuple):
    """A message to an ordinary actor. It is sent and recorded as a line of text."""

    sender: str
    receiver: str
    sent_at: float
    """The Unix time of the call to `send`."""
    number: int

    def __str__(self) -> str:
        return f"{self.sender} {self.receiver} {self.sent_at} {self.number}"

    def describe(self) -> str:
        """Return this message's number, sender, receiver and time, for use in an error."""
        return f"message {self.number} from {self.sender} to {self.receiver} (sent at {self.sent_at})"

    @classmethod
    def parse(cls, line: str) -> Message:
        sender, receiver, sent_at, number = line.split()
        return cls(sender, receiver, float(sent_at), int(number))


class Sink(Actor[str]):
    """An ordinary actor that records the messages that it handles, and sends a burst when it stops."""

    def __init__(self, messenger: Messenger, system: DistributedActorSystem) -> None:
        self._messenger = messenger
        self._system = system

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        self._messenger.record("handled", msg)

    async def on_stop(self) -> None:
        # The shutdown first pings the peers, and their replies would confirm any earlier burst.
        await self._messenger.send_last_messages(self._system)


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
        await system.spawn(Sink, self, system, name="sink")
        async with asyncio.TaskGroup() as group:
            async with system:
                senders = [group.create_task(self._keep_sending(system, each)) for each in self._receivers]
                yield
            for sender in senders:
                sender.cancel()

    async def send_last_messages(self, system: DistributedActorSystem) -> None:
        """Send `LAST_MESSAGES` messages to each connected node."""
        for receiver in self._receivers:
            for number in range(1, LAST_MESSAGES + 1):
                if receiver not in system.peers:
                    break  # each send would wait for a connection, and delay the shutdown
                line = await self._send(system, receiver)
                if number == LAST_MESSAGES:
                    self.record("burst", line)

    async def _keep_sending(self, system: DistributedActorSystem, receiver: str) -> None:
        while True:
            await self._send(system, receiver)
            await asyncio.sleep(INTERVAL_SECONDS)

    async def _send(self, system: DistributedActorSystem, receiver: str) -> str:
        """Send and record one message, and return its line of text."""
        line = str(Message(self._name, receiver, time.time(), next(self._numbers)))
        await system.ref("sink", Sink, node=receiver).send(line)
        self.record("sent", line)
        return line


def list_missing_deliveries(folder: Path, nodes: Sequence[str], since: float) -> list[str]:
    """List the pairs of nodes, such as "n1 to n2", whose receiver has handled no message from the sender.

    Only messages that were sent at or after the Unix time `since` count.
    """
    handled = _read_messages(folder, nodes, "handled")
    deliveries = {(message.sender, message.receiver) for message in handled if message.sent_at >= since}
    directions = itertools.permutations(nodes, 2)
    return [
        f"{sender} to {receiver}" for sender, receiver in directions if (sender, receiver) not in deliveries
    ]


def audit(folder: Path, nodes: Sequence[str], upgraded_at: float) -> str:
    """Check the recorded messages after all nodes have exited, and return a summary.

    The drill kills a node before the Unix time `upgraded_at`, so losses count only from then on.

    Raises:
        CheckError: A message was duplicated or lost (ACTOR-3), or a stopping node sent no complete burst.
    """
    sent, handled, dead, bursts = (_read_messages(folder, nodes, kind) for kind in KINDS)
    burst_senders = {message.sender for message in bursts if message.sent_at >= upgraded_at}
    for node in nodes:
        if node not in burst_senders:
            raise CheckError(f"{node} sent no complete burst as it stopped on the new version; see {node}.log")

    outcomes = Counter(handled + dead)
    for message, count in outcomes.items():
        if count > 1:
            raise CheckError(f"{message.describe()} was handled or became a dead letter {count} times")

    recent = {message for message in sent if message.sent_at >= upgraded_at}
    if lost := recent - outcomes.keys():
        raise CheckError(
            f"{min(lost).describe()} was neither handled nor became a dead letter ({len(lost):,} lost in all)"
        )
    return (
        f"of {len(recent):,} messages to ordinary actors since the upgrade, "
        f"{len(recent.intersection(handled)):,} were handled, and {len(recent.intersection(dead)):,} became "
        "dead letters"
    )


def _read_messages(folder: Path, nodes: Sequence[str], kind: Kind) -> list[Message]:
    texts = [(folder / f"{node}.{kind}").read_text(encoding="ascii") for node in nodes]
    # A running node may be in the middle of its last line.
    lines = [line for text in texts for line in text.split("\n")[:-1]]
    return [Message.parse(line) for line in lines]
