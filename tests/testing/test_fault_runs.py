"""`run_with_faults`: finds state machines that do not keep their promises, and names the seed."""

from __future__ import annotations

import itertools
import re
from random import Random

import pytest

from casty import DistributedActorSystem, LogPosition
from casty.cluster.raft_host.applier import Applied
from casty.raft.types import Index
from casty.replication.sessions import Response, Status
from casty.testing import run_with_faults
from casty.wire.packing import pack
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
    async def lie(*call: object) -> Applied:
        return Applied(Index(1), Response(Status.OK, pack(1)))

    monkeypatch.setattr("casty.cluster.services.log_client.LogClient._forward", lie)
    with pytest.raises(AssertionError, match="commands are lost, though callers got their results"):
        run_with_faults(prepare, add, seeds=[1], seconds=1)


def test_a_failed_check_names_its_seed() -> None:
    async def check(system: DistributedActorSystem) -> None:
        assert await system.execute(0, to="total") < 0, "too much"

    with pytest.raises(AssertionError, match="too much") as caught:
        run_with_faults(prepare, add, check, seeds=range(2, 9), seconds=1)
    assert caught.value.__notes__[0].startswith("Seed 2 failed.")
