"""The soak test's callers. Each is a task, called a *lane*, that uses one feature and checks its answers."""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from casty import (
    ActorRef,
    ActorUnavailableError,
    CastyError,
    Changed,
    Client,
    CommitUncertainError,
    CursorExpiredError,
    DistributedActorSystem,
    LeaseLostError,
    WaitTimeoutError,
)
from stress.nodes import EXPECTED, CheckError, until_answered
from stress.soak.app import (
    PADDING_BYTES,
    Count,
    Forward,
    GetCounts,
    NoSeriesError,
    Read,
    Room,
    Step,
    Tally,
    Total,
    Trip,
    Visit,
)

PAUSE_SECONDS: Final = 0.3
"""The longest pause between two calls of a lane."""

EXPLAINED: Final = (*EXPECTED, ActorUnavailableError, LeaseLostError, WaitTimeoutError)
"""The errors that a fault can cause."""

type Increment = Callable[[str, str | None], Awaitable[int]]
"""Adds one to a series, with an idempotency key or without, and returns the count."""


@dataclass
class Series:
    is_in_log: bool
    acknowledged: int = 0
    is_uncertain: bool = False
    """Whether one more call may have taken effect. The lane then begins another series."""
    is_retrying: bool = False
    """Whether a call with a key has failed. It must be repeated, even if the traffic is stopping."""

    def admits(self, count: int) -> bool:
        return self.acknowledged <= count <= self.acknowledged + self.is_uncertain


class Traffic:
    """Calls the cluster through a client, and its ordinary actors through a non-member node."""

    def __init__(self, client: Client, node: DistributedActorSystem, members: Collection[str]) -> None:
        self.answers = Counter[str]()
        """The number of answers in each lane."""
        self.errors = Counter[str]()
        self.is_stopping = False
        self.is_calm = False
        """True between the recovery from one round's faults and the next round, when calls must succeed."""
        self.calm_calls = 0
        """The number of unfinished calls that began while `is_calm` was set. The next round waits for them."""
        self._client = client
        self._node = node
        self._members = members
        self._series: dict[str, Series] = {}

    async def run(self) -> None:
        """Run the lanes until `is_stopping` is set, and each call with a key has been answered."""
        lanes: dict[str, Callable[[str], Coroutine[Any, Any, None]]] = {
            "execute": partial(self._count, self._execute, is_in_log=True, has_keys=False),
            "execute-with-key": partial(self._count, self._execute, is_in_log=True, has_keys=True),
            "append-on-member": partial(self._count, self._forward, is_in_log=True, has_keys=False),
            "execute-on-member": partial(self._count, self._forward, is_in_log=True, has_keys=True),
            "ask": partial(self._count, self._step, is_in_log=False, has_keys=False),
            "ask-with-key": partial(self._count, self._step, is_in_log=False, has_keys=True),
            "workflow": partial(self._count, self._travel, is_in_log=False, has_keys=True),
            "singleton": partial(self._visit, partial(self._node.lookup, "lobby", Room)),
            **{f"room-{key}": partial(self._visit, partial(self._find_room, key)) for key in "abc"},
            "lease": self._hold_leases,
            "rejection": self._get_rejected,
        }
        readers = {"commands": self._follow_commands, "changes": self._follow_changes}
        self.answers.update(dict.fromkeys([*lanes, *readers], 0))
        async with asyncio.TaskGroup() as group:
            reading = [group.create_task(read(lane)) for lane, read in readers.items()]
            await asyncio.wait([group.create_task(run(lane)) for lane, run in lanes.items()])
            for task in reading:
                task.cancel()

    def log_differences(self, counts: Mapping[str, int]) -> list[str]:
        """After `run`, describe how a member's counts differ from the answers to the commands."""
        return [
            f"{name} is {counts.get(name, 0)}; expected {series}"
            for name, series in self._series.items()
            if series.is_in_log and not series.admits(counts.get(name, 0))
        ]

    async def actor_differences(self) -> list[str]:
        """After `run`, describe what is wrong with the replicated actors, or has yet to happen."""
        found: list[str] = []
        steps = 0
        for name, series in self._series.items():
            if not series.is_in_log:
                counts = await until_answered(partial(self._client.ref(f"tally/{name}", Tally).ask, Read()))
                steps += counts["steps"]
                if set(counts.values()) != {counts["steps"]} or not series.admits(counts["steps"]):
                    found.append(f"{name} has {counts}; expected {series}")
        total = await until_answered(partial(self._client.ref("total/main", Total).ask, Read()))
        if set(total.values()) != {steps}:
            found.append(f"the tallies have {steps} steps, but the total and the index have {total}")
        return found

    async def _attempt[T](self, lane: str | None, call: Callable[[], Awaitable[T]]) -> T | CastyError:
        """Pause, make a call, and return its answer, or its error if a fault can explain that.

        An answer counts as progress of `lane`, if that is given.
        """
        await asyncio.sleep(random.uniform(0, PAUSE_SECONDS))
        is_calm = self.is_calm
        self.calm_calls += is_calm
        try:
            answer = await call()
        except EXPLAINED as error:
            if is_calm:
                raise CheckError(f"a call of {lane or 'commands'} failed without a fault: {error!r}") from error
            self.errors[type(error).__name__] += 1
            return error
        finally:
            self.calm_calls -= is_calm
        if lane is not None:
            self.answers[lane] += 1
        return answer

    async def _count(self, increment: Increment, lane: str, *, is_in_log: bool, has_keys: bool) -> None:
        while not self.is_stopping:
            name = f"{lane}-{len(self._series)}"
            series = self._series[name] = Series(is_in_log)
            while series.is_retrying or not (series.is_uncertain or self.is_stopping):
                key = f"{name}-{series.acknowledged}" if has_keys else None
                count = await self._attempt(lane, partial(increment, name, key))
                if isinstance(count, CastyError):
                    series.is_retrying = has_keys
                    series.is_uncertain = not has_keys and count.effect != "no"
                elif count == series.acknowledged + 1:
                    series.is_retrying = False
                    series.acknowledged = count
                else:
                    raise CheckError(f"{name} went from {series.acknowledged} to {count} in one call")

    async def _execute(self, series: str, key: str | None) -> int:
        return await self._client.execute(Count(series, bytes(PADDING_BYTES)), idempotency_key=key)

    async def _forward(self, series: str, key: str | None) -> int:
        relay = self._node.ref("relay", node=random.choice(sorted(self._members)))
        reply: tuple[int, Any] = await relay.ask(Forward(Count(series, bytes(PADDING_BYTES)), key))
        count, effect = reply
        if effect:
            raise CommitUncertainError("the member's call failed").with_effect(effect)
        return count

    async def _step(self, series: str, key: str | None) -> int:
        tally = self._client.ref(f"tally/{series}", Tally)
        count = await tally.ask(Step(), idempotency_key=key)
        with suppress(*EXPECTED):
            seen = await tally.ask(Read())
            if seen["steps"] != count:
                raise CheckError(f"a query of {series} saw {seen} after step {count}")
        return count

    async def _travel(self, series: str, key: str | None) -> int:
        trip = self._client.ref(f"trip/{key}", Trip)
        await trip.ask(series, idempotency_key="start")
        return await Trip.result_of(trip)

    async def _find_room(self, key: str) -> ActorRef[Visit]:
        return self._client.ref(f"room/{key}", Room)

    async def _visit(self, find: Callable[[], Awaitable[ActorRef[Visit]]], lane: str) -> None:
        """Check that no replaced instance of an actor answers, and that calls run at most once and in order."""

        async def visit(number: int) -> tuple[int, bytes, int]:
            room = await find()
            return await room.ask(Visit(number))

        last_token = last_number = 0
        last_instance = b""
        for number in itertools.takewhile(lambda _: not self.is_stopping, itertools.count(1)):
            reply = await self._attempt(lane, partial(visit, number))
            if isinstance(reply, CastyError):
                continue
            token, instance, previous = reply
            is_continuous = (
                previous >= last_number if instance == last_instance else not 0 < previous <= last_number
            )
            if token < last_token or previous >= number or not is_continuous:
                raise CheckError(
                    f"{lane} answered visit {number} with {reply}, "
                    f"after visit {last_number} with the token {last_token} and the instance {last_instance!r}"
                )
            last_token = token
            last_instance = instance
            last_number = number

    async def _hold_leases(self, lane: str) -> None:
        async def hold() -> int:
            async with self._client.lease("baton", duration=4, timeout=10) as lease:
                await asyncio.sleep(1.5)
                return lease.token

        last = 0
        while not self.is_stopping:
            token = await self._attempt(lane, hold)
            if isinstance(token, int):
                if token <= last:
                    raise CheckError(f"a lease got the token {token} after {last}")
                last = token

    async def _get_rejected(self, lane: str) -> None:
        async def execute() -> None:
            with suppress(NoSeriesError):
                raise CheckError(f"an invalid command returned {await self._client.execute(Count(''))}")

        while not self.is_stopping:
            await self._attempt(lane, execute)

    async def _follow_commands(self, lane: str) -> None:
        """Keep a copy of the counts from the log's commands, and compare it with the members' state."""
        while True:
            start = await self._attempt(None, partial(self._client.execute, GetCounts()))
            if isinstance(start, CastyError):
                continue
            with suppress(CursorExpiredError):
                await self._compare_copy(lane, *start)
            self.errors["CursorExpiredError"] += 1

    async def _compare_copy(self, lane: str, counts: dict[str, int], index: int) -> None:
        copy = Counter(counts)
        async with aclosing(self._client.commands(after=index)) as commands:
            while True:
                state = await self._attempt(None, partial(self._client.execute, GetCounts()))
                if isinstance(state, CastyError):
                    continue
                counts, index = state
                async for command, at in commands:
                    if at.index >= index:
                        break
                    if isinstance(command, Count):
                        copy[command.series] += 1
                if copy != Counter(counts):
                    raise CheckError(f"at entry {index}, the reader's copy is {copy}; expected {counts}")
                self.answers[lane] += 1
                await asyncio.sleep(1)

    async def _follow_changes(self, lane: str) -> None:
        """Check that the change feed never takes a tally back."""
        seen = Counter[str]()
        async with aclosing(self._client.changes("tally", Read())) as changes:
            async for change in changes:
                if isinstance(change, Changed):
                    if change.value["steps"] < seen[change.key]:
                        raise CheckError(f"the feed has {change} after step {seen[change.key]}")
                    seen[change.key] = change.value["steps"]
                    self.answers[lane] += 1
