"""The actors and commands of the soak test. They only count, so that their data stays bounded.

A *series* is a counter with one caller. A lost or repeated call shows in the next reply of its series.
"""

import os
from collections import Counter
from dataclasses import dataclass
from datetime import timedelta
from typing import Final
from zlib import crc32

from casty import (
    Actor,
    ApplicationError,
    Context,
    DistributedActorSystem,
    Done,
    Job,
    JobContext,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Request,
    Table,
    index,
)
from casty.types import Lease, LogPosition
from casty.workflow import Flow, Workflow
from stress.nodes import EXPECTED

KEY_SECONDS: Final = 300
"""How long idempotency keys and ended workflows are kept. It outlasts a round, and so every retry."""

PADDING_BYTES: Final = 1500
"""The size of a command or row. With it, the buffers that have a limit in bytes fill up in minutes."""

ROWS: Final = 20


@dataclass(frozen=True)
class Count(Request[int]):
    """A command that adds one to a series, and returns its count. One without a series is rejected."""

    series: str
    padding: bytes = b""


@dataclass(frozen=True)
class GetCounts(Request[tuple[dict[str, int], int]]):
    """A command that returns the count of each series, and its own log index."""


class NoSeriesError(ApplicationError):
    pass


class Counts:
    """The state of the apply callback."""

    def __init__(self, system: DistributedActorSystem) -> None:
        self.by_series: dict[str, int] = {}
        self.checksums: dict[int, int] = {0: 0}
        """The checksum of all commands up to each of the latest ones, by their number."""
        self._system = system

    def apply(self, command: Count | GetCounts, at: LogPosition) -> object:
        if isinstance(command, GetCounts):
            return self.by_series, at.index
        if not command.series:
            raise NoSeriesError
        number = next(reversed(self.checksums))
        self.checksums[number + 1] = crc32(command.series.encode(), self.checksums[number])
        self.checksums.pop(number - 500, None)
        self.by_series[command.series] = self.by_series.get(command.series, 0) + 1
        return self.by_series[command.series]

    def save(self) -> bytes:
        return self._system.encode_state((self.by_series, self.checksums))

    def restore(self, data: bytes) -> None:
        self.by_series, self.checksums = self._system.decode_state(data)


@dataclass(frozen=True)
class Forward(Request[tuple[int, str]]):
    """Asks a member to execute a command with a key, or to append one without.

    The reply is the count, or else 0 and the effect of the error.
    """

    command: Count
    key: str | None


class Relay(Actor[Forward]):
    def __init__(self, node: DistributedActorSystem, counts: Counts) -> None:
        self._node = node
        self._counts = counts

    async def receive(self, msg: Forward, ctx: Context[Forward]) -> None:
        try:
            if msg.key is None:
                await self._node.append_command(msg.command, forward=True)
                ctx.reply((self._counts.by_series[msg.command.series], ""))
            else:
                ctx.reply((await self._node.execute(msg.command, idempotency_key=msg.key), ""))
        except EXPECTED as error:  # any other error fails the ask, and with it the soak
            ctx.reply((0, error.effect))


@dataclass(frozen=True)
class Step(Request[int]):
    pass


@dataclass(frozen=True)
class Errand(Job[None]):
    timeout = 5.0
    max_attempts = 100


@dataclass(frozen=True)
class Read(Query[dict[str, int]]):
    pass


async def run_errand(job: Errand, ctx: JobContext) -> None:
    """Do nothing. The actors count the results."""


type TallyMessage = Step | str | Done[Errand] | Read


class Tally(ReplicatedActor[TallyMessage]):
    """Counts the steps of a series. Each writes a row and the total, and causes a send, a timer and a job."""

    idempotency_seconds = KEY_SECONDS

    def __init__(self) -> None:
        self.counts = dict.fromkeys(("steps", "sends", "timers", "jobs"), 0)
        self.rows = Table[int, bytes]()

    @index
    def by_steps(self) -> list[tuple[int]]:
        return [(self.counts["steps"],)]

    async def receive(self, msg: TallyMessage, ctx: ReplicatedContext[TallyMessage]) -> None:
        match msg:
            case Step():
                self.counts["steps"] = steps = self.counts["steps"] + 1
                self.rows[steps] = os.urandom(PADDING_BYTES)
                self.rows.pop(steps - ROWS, None)
                await ctx.ref("total/main", Total).ask(Step())
                await ctx.self_ref.send("sends")
                ctx.send_after(steps % 5, "timers")
                ctx.enqueue(Errand())
                ctx.reply(steps)
            case str():
                self.counts[msg] += 1
            case Done():
                self.counts["jobs"] += 1
            case Read():
                ctx.reply(self.counts)


class Total(ReplicatedActor[Step | Read]):
    """Counts the steps of all tallies, in their transactions."""

    def __init__(self) -> None:
        self.steps = 0

    async def receive(self, msg: Step | Read, ctx: ReplicatedContext[Step | Read]) -> None:
        if isinstance(msg, Step):
            self.steps += 1
            ctx.reply(self.steps)
        else:
            entries = ctx.index("tally", Tally.by_steps).page(1000)
            ctx.reply({"steps": self.steps, "indexed": sum(steps for steps, _ in entries)})


class Trip(Workflow[str, int]):
    """Receives the name of a series, runs a job, sleeps, and then takes one step of that series."""

    keep_for = timedelta(seconds=KEY_SECONDS)

    @staticmethod
    async def run(flow: Flow) -> int:
        series = await flow.receive("start", str)
        await flow.job("errand", Errand())
        await flow.sleep("rest", timedelta(seconds=0.1))
        return await flow.once("step", lambda ctx: ctx.ref(f"tally/{series}", Tally).ask(Step()))


@dataclass(frozen=True)
class Visit(Request[tuple[int, bytes, int]]):
    """The reply has the fencing token, the id of the actor's instance, and the number of its previous visit."""

    number: int


class Room(Actor[Visit]):
    """Serves as a distributed actor and as a singleton."""

    def __init__(self, key: str, lease: Lease) -> None:
        self._lease = lease
        self._instance = os.urandom(8)
        self._previous = 0

    async def receive(self, msg: Visit, ctx: Context[Visit]) -> None:
        ctx.reply((self._lease.token, self._instance, self._previous))
        self._previous = msg.number


class TopicCheck:
    """Checks that a subscriber gets each publisher's numbers in order, or else a gap (ACTOR-144)."""

    def __init__(self) -> None:
        self.events = Counter[str]()
        self.repeated: list[str] = []
        self.skipped: list[str] = []
        """The skips for which no gap has arrived yet."""
        self.latest: dict[str, tuple[int, int]] = {}
        """Each publisher's latest number, and the number of gaps at that time."""

    def record_gap(self) -> None:
        self.events["gaps"] += 1
        self.skipped.clear()

    def record(self, publisher: str, number: int) -> None:
        self.events["messages"] += 1
        previous, gaps = self.latest.get(publisher, (number - 1, 0))
        text = f"{publisher} published {number} after {previous}"
        if number <= previous:
            self.repeated.append(text)
        elif number > previous + 1 and gaps == self.events["gaps"]:
            self.skipped.append(text)
        self.latest[publisher] = number, self.events["gaps"]
