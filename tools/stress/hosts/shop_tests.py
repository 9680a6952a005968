"""The tests of the `shop` application, which `tooling` runs."""

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any

import pytest
import sentry_sdk
import time_machine
from freezegun import freeze_time
from sentry_sdk.integrations.asyncio import AsyncioIntegration

from casty import DistributedActorSystem, SerializationError
from casty.testing import Cluster
from stress.hosts.shop import Account, CountUpdated, Deposit

type Freeze = Callable[[], AbstractContextManager[object]]

NOON = datetime(2024, 2, 1, 12, tzinfo=UTC)
CLOCKS: dict[str, Freeze] = {
    "freezegun": lambda: freeze_time(NOON),
    "time-machine": lambda: time_machine.travel(NOON, tick=False),
    "unfrozen": nullcontext,  # last, to show that the others leave nothing behind
}
with_each_clock = pytest.mark.parametrize("freeze", CLOCKS.values(), ids=list(CLOCKS))


def declare_actors(system: DistributedActorSystem) -> None:
    system.replicate("account", Account)


def single_node() -> DistributedActorSystem:
    return DistributedActorSystem("127.0.0.1", 0, expected_cluster_size=1)


@with_each_clock
async def test_dates_are_stored_and_indexed(cluster: Cluster, freeze: Freeze) -> None:
    with freeze():
        now = datetime.now(UTC)
        system = await cluster.start(1, declare_actors)
        account = system.ref("account/a", Account)
        assert await account.ask(Deposit(Decimal(5), now)) == {now.date(): 5}
        assert await account.ask(Deposit(Decimal(5), now)) == {now.date(): 10}
        assert await account.ask(CountUpdated(now)) == 1
        assert cluster.now.year == 1970
    await cluster.kill("n1")
    await cluster.restart("n1")
    assert await account.ask(Deposit(Decimal(5), now)) == {now.date(): 15}
    assert await account.ask(CountUpdated(now)) == 1


@with_each_clock
async def test_a_command_has_dates_as_keys(virtual_time: None, freeze: Freeze) -> None:
    applied: list[Any] = []
    with freeze():
        now = datetime.now(UTC)
        command = {now.date(): {now}}
        async with single_node() as system:
            system.set_apply_callback(applied.append)
            await system.wait_ready()
            await system.append_command(command)
    assert applied == [command]
    assert [type(day) for day in applied[0]] == [date]


@with_each_clock
async def test_other_subclasses_of_date_are_refused(virtual_time: None, freeze: Freeze) -> None:
    with freeze():

        class Birthday(date):
            pass

        async with single_node() as system:
            system.set_apply_callback(lambda command: None)
            await system.wait_ready()
            with pytest.raises(SerializationError, match="Birthday"):
                await system.append_command(Birthday(2000, 1, 1))


def test_a_real_node_runs_under_freezegun() -> None:
    async def deposit() -> dict[date, Decimal]:
        system = single_node()
        declare_actors(system)
        async with system:
            await system.wait_ready()
            return await system.ref("account/a", Account).ask(Deposit(Decimal(5), datetime.now(UTC)))

    with freeze_time(NOON, real_asyncio=True):
        assert asyncio.run(deposit()) == {NOON.date(): 5}


async def test_sentry_reports_only_the_applications_errors(cluster: Cluster) -> None:
    reported: list[object] = []

    def record(event: Any, hint: Any) -> None:
        """Keep an event's exception. Returning None discards the event, so nothing is sent."""
        reported.append(hint["exc_info"][1] if "exc_info" in hint else event)

    async def fail() -> None:
        raise ZeroDivisionError

    system = await cluster.start(3, declare_actors)
    sentry_sdk.init(
        "http://key@127.0.0.1:9/1",
        before_send=record,
        auto_enabling_integrations=False,
        send_client_reports=False,
        integrations=[AsyncioIntegration()],
    )

    async def watch_tasks(node: DistributedActorSystem) -> None:
        AsyncioIntegration.setup_once()  # each simulated node has an event loop of its own
        with pytest.raises(ZeroDivisionError):
            await asyncio.create_task(fail())

    try:
        for name in ("n1", "n2"):
            await cluster.run_on(name, watch_tasks)
        await cluster.stop("n3")
        await asyncio.sleep(30)
        assert await system.ref("account/a", Account).ask(Deposit(Decimal(5), NOON)) == {NOON.date(): 5}
    finally:
        sentry_sdk.get_client().close()
    assert [type(error) for error in reported] == [ZeroDivisionError, ZeroDivisionError], reported
