"""The upgrade drill's messages to ordinary actors, and the check that none is lost in silence.

Each node writes what it has sent to `NAME.sent`, and what it has handled or seen as a dead letter to
`NAME.settled`. A message is one line with its sender, its receiver, the time and a number.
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
from typing import Final

from casty import Actor, Context, DistributedActorSystem
from casty.types import DeadLetter
from stress.nodes import CheckError

PAUSE_SECONDS: Final = 0.03
"""The time between two messages from one node to another."""

LAST_MESSAGES: Final = 500
"""The number of messages that a node sends to each other node just before it shuts down."""

_WARNING: Final = re.compile(
    r"^([\d.]+) WARNING the connection with node (\S+) closed before that node confirmed the last ([\d,]+)",
    re.MULTILINE,
)


class Sink(Actor[str]):
    """An ordinary actor that records the messages that it handles."""

    def __init__(self, messenger: Messenger) -> None:
        self._messenger = messenger

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        self._messenger.record("settled", msg)


class Messenger:
    """Sends messages from the node `name` to the others among `nodes`, and keeps its files in `folder`."""

    def __init__(self, folder: str, name: str, nodes: Sequence[str]) -> None:
        self._name = name
        self._receivers = [node for node in nodes if node != name]
        self._numbers = itertools.count()
        # The files stay open until the exit, because a dead letter can come at any time.
        paths = {kind: Path(folder, f"{name}.{kind}") for kind in ("sent", "settled")}
        self._files = {kind: path.open("a", buffering=1, encoding="ascii") for kind, path in paths.items()}

    def record(self, kind: str, message: str) -> None:
        self._files[kind].write(f"{message}\n")

    def on_dead_letter(self, letter: DeadLetter) -> None:
        if letter.address == "sink":
            self.record("settled", str(letter.message))

    @asynccontextmanager
    async def running(self, system: DistributedActorSystem) -> AsyncIterator[None]:
        """Run `system` during the block, and keep sending until its shutdown has finished."""
        await system.spawn(Sink, self, name="sink")
        async with asyncio.TaskGroup() as group:
            async with system:
                senders = [group.create_task(self._keep_sending(system, each)) for each in self._receivers]
                yield
                for receiver in self._receivers:
                    for _ in range(LAST_MESSAGES if receiver in system.peers else 0):
                        await self._send(system, receiver)
            for sender in senders:
                sender.cancel()

    async def _keep_sending(self, system: DistributedActorSystem, receiver: str) -> None:
        while True:
            await self._send(system, receiver)
            await asyncio.sleep(PAUSE_SECONDS)

    async def _send(self, system: DistributedActorSystem, receiver: str) -> None:
        message = f"{self._name} {receiver} {time.time():.3f} {next(self._numbers)}"
        await system.ref("sink", Sink, node=receiver).send(message)
        self.record("sent", message)


def audit(folder: Path, nodes: Sequence[str], since: float) -> str:
    """Check the messages sent from the Unix time `since` on, after all nodes have exited, and describe them.

    Raises:
        CheckError: A message was handled twice, or more are missing than their sender has warned of (ACTOR-3).
    """

    def read(kind: str) -> list[str]:
        lines = [line for node in nodes for line in (folder / f"{node}.{kind}").read_text("ascii").splitlines()]
        return [line for line in lines if float(line.split()[2]) >= since]

    sent = read("sent")
    settled = Counter(read("settled"))
    if not sent:
        raise CheckError("no message was sent to an ordinary actor after the upgrade")
    if duplicates := [message for message, count in settled.items() if count > 1]:
        raise CheckError(f"{len(duplicates):,} messages were handled twice, such as {duplicates[0]!r}")
    missing = Counter(tuple(message.split()[:2]) for message in sent if message not in settled)
    warned = Counter[tuple[str, ...]]()
    for sender in nodes:
        log = (folder / f"{sender}.log").read_text(encoding="utf-8", errors="replace")
        for logged_at, receiver, count in _WARNING.findall(log):
            if float(logged_at) >= since:
                warned[sender, receiver] += int(count.replace(",", ""))
    for (sender, receiver), count in (missing - warned).items():
        raise CheckError(f"{count:,} messages from {sender} to {receiver} were lost without a warning")
    return (
        f"of {len(sent):,} messages to ordinary actors since the upgrade, {missing.total():,} were neither "
        f"handled nor dead letters, and their senders warned of {warned.total():,}"
    )
