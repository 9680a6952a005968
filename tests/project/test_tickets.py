"""The example `casty/docs/examples/tickets.py`: as a program, and with a leader that is killed."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from typing import override
from uuid import UUID

import pytest

from casty import ActorFailedError
from casty.docs.examples import tickets
from casty.docs.examples.tickets import CountSeats, Event, Open, Pay, Provider, Reserve, Seats
from casty.testing import Cluster, run

OUTPUT = """\
events in 2027: ['2027-jazz', '2027-opera']
ann has paid: 8 free, 2 sold
mallory holds the rest: 0 free, 2 sold
bob gets: None
mallory's card is declined: 8 free, 2 sold
bob's hold has expired: 8 free, 2 sold
"""


@pytest.mark.slow
@pytest.mark.processes
def test_one_command_runs_the_program() -> None:
    ended = subprocess.run([sys.executable, tickets.__file__], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, OUTPUT, "")


class SlowProvider(Provider):
    """Charges at once, and answers a second later."""

    def __init__(self) -> None:
        super().__init__()
        self.calls = 0

    @override
    async def charge(self, key: UUID, customer: str, seats: int) -> bool:
        self.calls += 1
        is_paid = await super().charge(key, customer, seats)
        await asyncio.sleep(1)
        return is_paid


def test_a_leader_that_dies_during_a_payment_loses_nothing() -> None:
    """ACTOR-57, ACTOR-58, ACTOR-60: the card is charged once, the hold expires, and the count continues."""

    async def scenario() -> None:
        cluster, provider = Cluster(), SlowProvider()
        system = await cluster.start(3, lambda system: tickets.setup(system, provider))
        jazz = await system.lookup("event/jazz", Event)
        assert [await jazz.ask(Open(10)), await jazz.ask(Open(99))] == [True, False]
        paid, unpaid = [await jazz.ask(Reserve(name, 2, seconds=30)) for name in ("ann", "bob")]
        assert paid is not None and unpaid is not None
        assert await jazz.ask(Pay(paid))
        counts = jazz.observe(CountSeats())
        assert await anext(counts) == Seats(free=6, sold=0)
        await asyncio.sleep(0.5)
        assert provider.calls == 1
        await cluster.kill(await cluster.leader())

        await tickets.show_until(counts, Seats(free=6, sold=2), "paid")
        await tickets.show_until(counts, Seats(free=8, sold=2), "expired")
        await counts.aclose()
        assert (provider.calls, list(provider.charges.values())) == (2, [("ann", 2)])
        assert not await jazz.ask(Pay(unpaid))
        with pytest.raises(ActorFailedError, match="no event 'typo'"):
            await (await system.lookup("event/typo", Event)).ask(Reserve("ann", 1))
        assert [key async for key in system.keys("event")] == ["jazz"]

    run(scenario)
