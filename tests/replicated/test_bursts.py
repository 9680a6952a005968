"""Bursts: a refusal by the leader's estimate loses no work that the cluster can do in time. In virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from casty import (
    CommitUncertainError,
    DistributedActorSystem,
    OverloadedError,
    ReplicatedActor,
    ReplicatedContext,
    testing,
)
from casty.log.proposals import Proposals
from casty.log.requests import ClientRequest
from casty.replicated.sessions import Done

pytestmark = pytest.mark.slow

everywhere = pytest.mark.parametrize("where", ["leader", "follower"])


class Counter(ReplicatedActor[int]):
    """Counts the numbers that come in order, and replies with the count."""

    def __init__(self) -> None:
        self.count = 0

    async def receive(self, msg: int, ctx: ReplicatedContext[int]) -> None:
        self.count += msg == self.count
        ctx.reply(self.count)


def run(where: str, load: Callable[[DistributedActorSystem], Awaitable[None]]) -> None:
    """Runs `load` on a member. A command takes as many seconds as it says, and returns its number."""

    def setup(system: DistributedActorSystem) -> None:
        applied: list[float] = []

        async def apply(seconds: float) -> int:
            if seconds:
                await asyncio.sleep(seconds)
            applied.append(seconds)
            return len(applied)

        system.set_apply_callback(apply)
        system.replicate("counter", Counter)

    async def main() -> None:
        nodes = testing.Cluster()
        await nodes.start(3, setup)
        leader = await nodes.leader()
        follower = next(name for name in nodes.systems if name != leader)
        await nodes.run_on(leader if where == "leader" else follower, load)

    testing.run(main)


async def teach(system: DistributedActorSystem, count: int, seconds: float) -> None:
    """Gives the leader an estimate."""
    for _ in range(count):
        await system.execute(seconds)


@everywhere
@pytest.mark.parametrize("idle", [0, 10])
def test_messages_after_slow_commands_are_handled_in_order(where: str, idle: float) -> None:
    """ACTOR-45: none is a dead letter, and an ask behind them gets its answer."""

    async def load(system: DistributedActorSystem) -> None:
        await teach(system, 2, 2.0)
        await asyncio.sleep(idle)
        counter: Any = await system.lookup("counter/a")
        for number in range(300):
            await counter.send(number)
        assert await counter.ask(300) == 301
        assert system.dead_letter_count == 0

    run(where, load)


@everywhere
@pytest.mark.parametrize(("before", "each", "count"), [(0.04, 0.04, 110), (2.0, 0.0, 200)])
def test_a_burst_that_fits_its_timeout_is_executed(where: str, before: float, each: float, count: int) -> None:
    """SESSION-2: in order, whether the estimate is right or far too high."""

    async def load(system: DistributedActorSystem) -> None:
        await teach(system, 40, before)
        assert await system.execute_many([each] * count, timeout=5) == list(range(41, 41 + count))

    run(where, load)


def test_an_idle_leader_forgets_its_estimate() -> None:
    """COMMIT-4: `append_command` does not try again, so an old estimate must not refuse it."""

    async def load(system: DistributedActorSystem) -> None:
        await teach(system, 2, 2.0)
        await asyncio.sleep(10)
        assert all(await asyncio.gather(*(system.append_command(0.0) for _ in range(100))))

    run("leader", load)


@everywhere
def test_a_burst_that_is_too_long_says_what_took_effect(where: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """COMMIT-4: its error does not deny the effect. The rest is refused, with few requests and no holes."""
    requests: list[ClientRequest] = []
    propose = Proposals.propose

    def count(self: Proposals, request: ClientRequest, *rest: Any, **named: Any) -> None:
        requests.append(request)
        propose(self, request, *rest, **named)

    async def load(system: DistributedActorSystem) -> None:
        await teach(system, 60, 0.04)
        monkeypatch.setattr(Proposals, "propose", count)
        with pytest.raises(CommitUncertainError, match=r"1\d\d of 200 commands have taken effect") as caught:
            await system.execute_many([0.04] * 200, timeout=5)
        assert isinstance(caught.value.__cause__, OverloadedError)
        assert len(requests) < 400
        done = await system.execute(0.0) - 61
        assert f"{done} of 200" in str(caught.value)
        assert f"commands[{done}]" in str(caught.value)

    run(where, load)


@everywhere
def test_a_repeat_is_not_checked_against_the_estimate(where: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """SESSION-3: a command that may have had an effect fetches its result, whatever the estimate is."""
    propose = Proposals.propose

    async def load(system: DistributedActorSystem) -> None:
        others: list[asyncio.Future[Any]] = []

        async def keep_busy(leader: Proposals) -> None:
            for _ in range(5):
                await leader.append(0.25, None)

        def lose_answer(
            self: Proposals, request: ClientRequest, seconds: Any, done: Done, **named: Any
        ) -> None:
            def lose(_: object) -> None:
                others.extend(asyncio.ensure_future(keep_busy(self)) for _ in range(6))
                done(CommitUncertainError("the answer is lost"))

            monkeypatch.undo()
            propose(self, request, seconds, lose, **named)

        await teach(system, 20, 2.0)
        monkeypatch.setattr(Proposals, "propose", lose_answer)
        assert await system.execute(0.0, timeout=5) == 21
        while not all(other.done() for other in others):  # they run in the event loop of the leader
            await asyncio.sleep(1)

    run(where, load)
