"""`run_with_faults`: finds state machines that do not keep their promises, and names the seed."""

from __future__ import annotations

import itertools
import re
from dataclasses import dataclass
from random import Random

import pytest

from casty import DistributedActorSystem, NotExecutedError, Query, ReplicatedActor, ReplicatedContext
from casty.raft.types import Index
from casty.replicated.sessions import Applied, Done, Response, Status
from casty.testing import run_with_faults
from casty.types import LogPosition
from casty.values.packing import pack
from tests.support import seeds
from tests.testing.test_cluster import Total, prepare


async def add(system: DistributedActorSystem, random: Random) -> None:
    await system.execute(random.randint(1, 9), to="total")


@pytest.mark.slow
@seeds(3)
def test_a_state_machine_survives(seed: int) -> None:
    async def check(system: DistributedActorSystem) -> None:
        assert await system.execute(0, to="total") > 0

    run_with_faults(prepare, add, check, seeds=[seed])


def test_members_with_different_states_are_found() -> None:
    """This machine counts in a variable that all members of this process share."""
    counter = itertools.count()

    class Wrong(Total):
        def apply(self, command: int, at: LogPosition) -> int:
            self.value = next(counter)
            return 0

    with pytest.raises(AssertionError, match="other snapshots after the same commands") as caught:
        run_with_faults(lambda system: system.replicate("total", Wrong()), add, seeds=[5], seconds=2)
    replay, trace = caught.value.__notes__
    assert replay == "Seed 5 failed. To repeat it, call run_with_faults(..., seeds=[5])."
    assert re.search(r"\d+\.\d{4} +--- \w+", trace)


def test_a_lost_command_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def lie(client: object, request: object, seconds: object, done: Done) -> None:
        done(Applied(Index(1), Response(Status.OK, pack(1))))

    monkeypatch.setattr("casty.replicated.log_client.NodeLogClient.send", lie)
    with pytest.raises(AssertionError, match="an acknowledged command is not lost"):
        run_with_faults(prepare, add, seeds=[1], seconds=1)


@pytest.mark.slow
def test_a_command_that_takes_effect_twice_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """The members forget what they have executed, so a command that is sent again is applied again."""
    monkeypatch.setattr("casty.replicated.sessions.Session.earlier_response", lambda *call: None)
    with pytest.raises(AssertionError, match="a command takes effect once"):
        run_with_faults(prepare, add, seeds=range(30))


@pytest.mark.slow
def test_a_false_refusal_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    async def hurry(system: DistributedActorSystem, random: Random) -> None:
        await system.execute(1, to="total", timeout=0.005)

    monkeypatch.setattr("casty.replicated.session_client.CommitUncertainError", NotExecutedError)
    with pytest.raises(AssertionError, match="a refused command has no effect"):
        run_with_faults(prepare, hurry, seeds=range(5), seconds=2)


@pytest.mark.slow
def test_a_stale_read_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    async def any_index(*call: object) -> Index:
        return Index(1)

    monkeypatch.setattr("casty.log.read_barriers.ReadBarriers._read_index", any_index)
    with pytest.raises(AssertionError, match="a read is not stale"):
        run_with_faults(prepare, add, seeds=range(5))


@dataclass(frozen=True)
class Sum(Query[int]):
    pass


class Account(ReplicatedActor[int | Sum]):
    def __init__(self) -> None:
        self.total = 0

    async def receive(self, msg: int | Sum, ctx: ReplicatedContext[int | Sum]) -> None:
        if isinstance(msg, int):
            self.total += msg
        ctx.reply(self.total)


@pytest.mark.slow
@seeds(3)
def test_replicated_actors_with_several_keys_survive(seed: int) -> None:
    async def use(system: DistributedActorSystem, random: Random) -> None:
        account = await system.lookup(f"account/{random.choice('abc')}")
        await account.ask(random.choice((1, Sum())))

    run_with_faults(lambda system: system.replicate("account", Account), use, seeds=[seed])


def test_a_failed_check_names_its_seed() -> None:
    async def check(system: DistributedActorSystem) -> None:
        assert await system.execute(0, to="total") < 0, "too much"

    with pytest.raises(AssertionError, match="too much") as caught:
        run_with_faults(prepare, add, check, seeds=range(2, 9), seconds=1)
    assert caught.value.__notes__[0].startswith("Seed 2 failed.")
