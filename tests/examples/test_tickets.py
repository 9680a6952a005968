"""The ticket service with a leader that is killed: in a browser, and in virtual time."""

import asyncio
import re
from pathlib import Path

import pytest
from playwright.async_api import expect

import tickets
from casty import JobContext
from casty.testing import Cluster, run
from tests.examples.terminal import KILLED, started
from tests.support.browser import page_at
from tickets import Booking, Charge, Event, Hold, Pay, Seats


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.needs("chromium")
async def test_each_seat_is_sold_once_while_the_leader_is_killed(tmp_path: Path) -> None:
    """[ACTOR-64] The browser never reloads the page, and no request fails."""
    async with started("tickets", tmp_path) as dev:
        url = (await dev.wait_for_line(r"Uvicorn running on (\S+)"))[1]
        async with page_at(url) as page:
            status, seats = page.get_by_role("status"), page.locator("#seats button")
            await seats.nth(40).click()
            await page.get_by_text("Pay for my seats").click()
            await expect(status).to_contain_text(re.compile(r"^1 of 96 seats sold · leader: n"))

            await page.get_by_text("Let a crowd in").click()
            await expect(seats.nth(2)).to_have_class(re.compile("sold"))
            dev.type("kill")
            leader = (await dev.wait_for_line(KILLED))[1]
            assert await page.locator("#seats .free").count() > 0
            await page.get_by_label("Speed").fill("20")
            await expect(status).to_contain_text(re.compile(rf"^96 of 96 seats sold · leader: (?!{leader})n"))
            await expect(page.get_by_text("Let a crowd in")).to_be_enabled()
            log = await page.locator("#log li").all_inner_texts()
            owners: list[str] = await seats.evaluate_all("seats => seats.map(seat => seat.title)")
            dev.type("quit")
            await dev.wait_for_line(
                "Application shutdown complete"
            )  # The open page does not block the shutdown.
            await dev.wait_for_exit(130)
    assert owners[40] == "you"
    assert sorted(line for line in log if "too late" not in line) == sorted(
        f"{owner} {verb} seat {seat}" for seat, owner in enumerate(owners, 1) for verb in ("holds", "pays")
    )


@pytest.mark.extended
def test_a_leader_that_dies_during_a_payment_loses_nothing() -> None:
    """[ACTOR-58] [ACTOR-60] [ACTOR-80] [ACTOR-82] The charge is retried with the same job id, and the unpaid
    hold expires.
    """
    keys: list[str] = []

    async def slow_charge(job: Charge, ctx: JobContext) -> None:
        keys.append(ctx.id)
        await asyncio.sleep(1)
        if len(keys) == 1:
            raise ConnectionError("the answer is lost")
        await tickets.charge(job, ctx)

    async def scenario() -> None:
        cluster = Cluster()
        cluster.worker(Charge, slow_charge)
        system = await cluster.start(3, tickets.setup)
        jazz = system.ref("event/jazz", Event)
        holds = [Hold(0, "ann"), Hold(1, "bob"), Hold(0, "bob"), Hold(96, "bob")]
        assert [await jazz.ask(hold) for hold in holds] == [True, True, False, False]
        assert [await jazz.ask(Pay(0, name)) for name in ("bob", "ann", "ann")] == [False, True, False]
        changes = jazz.observe(Seats())
        assert (await anext(changes))[:2] == [Booking("ann", "paying"), Booking("bob", "held")]
        await asyncio.sleep(0.5)
        await cluster.kill(await cluster.leader())
        while (await anext(changes))[:2] != [Booking("ann", "sold"), None]:
            pass
        await changes.aclose()
        assert keys == [keys[0]] * 2

        assert not await jazz.ask(Pay(1, "bob"))
        assert await jazz.ask(Hold(1, "mallory")) and await jazz.ask(Pay(1, "mallory"))
        await asyncio.sleep(2)
        assert await jazz.ask(Hold(1, "bob"))

    run(scenario)
