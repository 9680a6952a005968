"""What runs in each node: workers that fail on request, and owners that check how they behave."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import count
from random import Random
from typing import Any, Final

from casty import Actor, ActorRef, Context, DistributedActorSystem, Escalate, Restart, Resume, Stop, Terminated
from casty.errors import (
    ActorFailedError,
    ActorStoppedError,
    ActorUnavailableError,
    AskTimeoutError,
    CastyError,
    NodeUnreachableError,
)
from casty.types import Supervision
from stress.measures import resident_bytes

NAMES: Final = ("n1", "n2", "n3")

WORKERS: Final = 67
"""The workers of each node."""

TIMEOUT: Final = 1.0
"""Seconds of each ask."""

STRATEGIES: Final[tuple[Supervision, ...]] = (
    Restart(times=3, within=3600.0, pause=0.01),
    Restart(times=1_000_000, within=1.0, pause=0.01, pause_max=0.02),
    Resume(),
    Stop(),
    Escalate(),
)


# -------------------------------------------------------------------------------------------------- workers


@dataclass(frozen=True)
class Add:
    """Adds one. The reply is `State`."""


@dataclass(frozen=True)
class Fail:
    """Fails in `receive`; then also in `on_stop`, or in `on_start` of the next object, if `hook` says so."""

    hook: str = ""


@dataclass(frozen=True)
class FailChild:
    """Spawns a child that fails and passes its failure on."""


@dataclass(frozen=True)
class Nested:
    """Asks another worker, which fails. This one goes on."""

    other: ActorRef[Any]


@dataclass(frozen=True)
class Poke:
    """Fails, but `on_error` keeps the worker."""


@dataclass(frozen=True)
class Sleep:
    """Does not reply in time."""


@dataclass(frozen=True)
class State:
    """The state of a worker."""

    object: int
    """Another number for each object, also after a restart of the node."""
    count: int


type Command = Add | Fail | FailChild | Nested | Poke | Sleep


class RequestedError(Exception):
    """A failure that an owner asked for."""


class PokedError(Exception):
    """A failure that changes nothing."""


NOT_TO_START: Final[set[str]] = set()
"""The workers whose next object fails in `on_start`."""


class Worker(Actor[Command]):
    """Counts, and fails on request."""

    objects = count(time.time_ns() // 1000)

    def __init__(self) -> None:
        self._state = State(next(self.objects), 0)
        self._end_fails = False

    async def on_start(self) -> None:
        address = self.context.self_ref.address
        if address in NOT_TO_START:
            NOT_TO_START.remove(address)
            raise RequestedError("on_start")

    async def on_stop(self) -> None:
        if self._end_fails:
            raise RequestedError("on_stop")

    def on_error(self, exc: Exception) -> bool:
        return isinstance(exc, PokedError) or super().on_error(exc) is True

    async def receive(self, msg: Command, ctx: Context[Command]) -> None:
        match msg:
            case Add():
                self._state = State(self._state.object, self._state.count + 1)
                ctx.reply(self._state)
            case Fail(hook):
                self._end_fails = hook == "on_stop"
                if hook == "on_start":
                    NOT_TO_START.add(ctx.self_ref.address)
                raise RequestedError(hook or "receive")
            case FailChild():  # the failure of the child then fails this worker
                await (await ctx.spawn(Worker, supervision=Escalate())).send(Fail())
            case Nested(other):
                await other.ask(Poke(), timeout=TIMEOUT)
            case Poke():
                raise PokedError
            case Sleep():
                await asyncio.sleep(1.5 * TIMEOUT)


class Spawner(Actor[int]):
    """Spawns the workers of its node: all at the start, and then those that have ended, by number."""

    supervision = Resume()

    async def on_start(self) -> None:
        for number in range(WORKERS):
            await self._spawn(number)

    async def receive(self, msg: int, ctx: Context[int]) -> None:
        await self._spawn(msg)
        ctx.reply(None)

    async def _spawn(self, number: int) -> None:
        strategy = STRATEGIES[number % len(STRATEGIES)]
        NOT_TO_START.discard(f"worker-{number}")
        await self.context.system.spawn(Worker, name=f"worker-{number}", supervision=strategy)


# --------------------------------------------------------------------------------------------------- owners


class Watcher(Actor[None]):
    """Watches one worker, and records its end."""

    def __init__(self, worker: ActorRef[Any]) -> None:
        self._worker = worker
        self.is_watching = False
        self.event: asyncio.Future[Terminated] = asyncio.get_running_loop().create_future()
        self.unexpected = 0

    async def receive(self, msg: None, ctx: Context[None]) -> None:
        self.is_watching = True
        self.event = asyncio.get_running_loop().create_future()
        ctx.watch(self._worker)
        ctx.reply(None)

    async def on_terminated(self, event: Terminated) -> None:
        if self.is_watching and event.ref == self._worker:
            self.is_watching = False
            self.event.set_result(event)
        else:
            self.unexpected += 1


class Owner:
    """Sends commands to one worker, one after the other, and knows how it must behave."""

    def __init__(
        self, system: DistributedActorSystem, node: str, number: int, rng: Random, late: float
    ) -> None:
        """An ask or the report of an end may take `late` seconds longer than `TIMEOUT`."""
        self.replied = 0.0
        """When the worker last replied with its state."""
        self._limit = TIMEOUT + late
        self.violations: list[str] = []
        self.outcomes: Counter[str] = Counter()
        self.ends: Counter[str] = Counter()
        self._system = system
        self._node = node
        self._number = number
        self._rng = rng
        self._strategy = STRATEGIES[number % len(STRATEGIES)]
        self._worker: ActorRef[Command] = system.ref(f"worker-{number}", node=node)
        self._state: State | None = None
        """None if it is not known, because the connection was lost."""
        self._failures: int | None = None
        """The failures of the worker since it was spawned."""

    async def run(self) -> None:
        """Works until it is cancelled."""
        watcher = Watcher(self._worker)
        control = await self._system.spawn(lambda: watcher)
        while True:
            if watcher.event.done():
                await self._follow_end(watcher.event.result())
            if not watcher.is_watching:
                await control.ask(None, timeout=None)
            await self._step(watcher)
            if watcher.unexpected:
                self._violate(f"its end was reported {watcher.unexpected} times too often")
            await asyncio.sleep(self._rng.uniform(0, 0.5))

    async def _step(self, watcher: Watcher) -> None:
        """Sends one command, and works out what follows from it."""
        command = self._choose()
        answer = await self._ask(command)
        match answer:
            case State():
                self._compare(answer)
            case ActorFailedError() | ActorStoppedError() if isinstance(command, Fail | FailChild):
                fails = 2 if command == Fail("on_start") and isinstance(self._strategy, Restart) else 1
                await self._follow_failure(watcher, fails)
            case ActorFailedError() if isinstance(command, Poke | Nested):
                pass
            case AskTimeoutError():  # a busy machine, or `Sleep`
                if not isinstance(command, Sleep):
                    self._forget()
            case NodeUnreachableError():
                self._forget()
            case ActorUnavailableError():  # its end is reported, too, or that of the connection
                self._state = None
            case _:
                self._violate(f"{answer!r} after {command}")

    def _choose(self) -> Command:
        if self._state is None or self._rng.random() < 0.5:
            return Add()
        node = self._rng.choice([str(self._system.node_id), *map(str, self._system.peers)])
        other = self._system.ref(f"worker-{self._rng.randrange(WORKERS)}", node=node)
        hooks = ["", "on_stop", "on_start"]
        choices: list[Command] = [Fail(self._rng.choice(hooks)), FailChild(), Poke(), Sleep()]
        return self._rng.choice([*choices, Nested(other)] if other != self._worker else choices)

    async def _ask(self, command: Command) -> object:
        """The reply, or the error. Notes an ask that does not end in time."""
        began = time.monotonic()
        answer: object
        try:
            answer = await self._worker.ask(command, timeout=TIMEOUT)
        except CastyError as error:
            answer = error
        if (took := time.monotonic() - began) > self._limit:
            self._violate(f"an ask took {took:.1f} s")
        self.outcomes[type(answer).__name__] += 1
        return answer

    def _compare(self, state: State) -> None:
        expected = self._state
        self._state, self.replied = state, time.monotonic()
        if expected is None:
            return
        is_same = state == State(expected.object, expected.count + 1)
        is_new = expected.count == 0 and state.object > expected.object and state.count == 1
        if not is_same and not is_new:
            self._violate(f"{state} after {expected}")

    async def _follow_failure(self, watcher: Watcher, fails: int) -> None:
        """The worker has failed. Its strategy says whether it goes on, restarts or ends."""
        if self._failures is not None:
            self._failures += fails
        if isinstance(self._strategy, Resume):
            return
        if isinstance(self._strategy, Restart) and (self._failures is None or not self._may_end):
            self._state = State(self._state.object, 0) if self._state and self._failures else None
            return
        try:
            async with asyncio.timeout(self._limit):
                await asyncio.shield(watcher.event)
        except TimeoutError:
            self._violate(f"its end was not reported after {self._failures} failures")

    async def _follow_end(self, event: Terminated) -> None:
        """The worker has ended, or its node is gone. Waits until there is one again."""
        self.ends[event.reason] += 1
        if event.reason == "stopped" or (event.reason == "failed" and not self._may_end):
            self._violate(f"{event.reason} after {self._failures} failures ({event.text})")
        self._forget()
        if event.reason == "unreachable":
            return
        try:
            await self._system.ref("spawner", node=self._node).ask(self._number, timeout=self._limit)
        except CastyError as error:
            if isinstance(error, ActorFailedError) and event.reason == "failed":
                self._violate(f"it cannot be spawned again: {error}")
        else:
            self._failures = 0

    @property
    def _may_end(self) -> bool:
        """Whether the worker ends by its strategy, as far as its failures are known."""
        if isinstance(self._strategy, Restart):
            return self._failures is None or self._failures > self._strategy.times
        return isinstance(self._strategy, Stop | Escalate)

    def _forget(self) -> None:
        self._state = self._failures = None

    def _violate(self, text: str) -> None:
        strategy = type(self._strategy).__name__
        self.violations.append(f"{self._worker} ({strategy}), owned by {self._system.node_id}: {text}")


@asynccontextmanager
async def serve(
    system: DistributedActorSystem, seed: int, late: float
) -> AsyncIterator[Callable[[], dict[str, Any]]]:
    """Runs the node with its workers, and the owners of a third of the workers of each node."""

    def report() -> dict[str, Any]:
        return {
            "violations": [each for owner in owners for each in owner.violations][:20],
            "outcomes": sum((owner.outcomes for owner in owners), Counter[str]()),
            "ends": sum((owner.ends for owner in owners), Counter[str]()),
            "replied": min(owner.replied for owner in owners),
            "tasks": len(asyncio.all_tasks()),
            "memory": resident_bytes(),
        }

    async with system, asyncio.TaskGroup() as group:
        await system.spawn(Spawner, name="spawner")
        rng, here = Random(seed), NAMES.index(str(system.node_id))
        owners = [
            Owner(system, node, number, Random(rng.random()), late)
            for place, node in enumerate(NAMES)
            for number in range(WORKERS)
            if (place + number) % len(NAMES) == here
        ]
        tasks = [group.create_task(owner.run()) for owner in owners]
        yield report
        for task in tasks:
            task.cancel()
