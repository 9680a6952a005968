"""A class that the application should have registered causes an error or a warning, and never a second run."""

import asyncio
from dataclasses import dataclass, make_dataclass
from typing import Any

import pytest

import casty
from casty import DistributedActorSystem, Done, Failed, Job, ReplicatedActor, ReplicatedContext
from casty.testing import Cluster
from tests.replicated.classes.modules import add_module


@dataclass
class Charge(Job[Any]):
    timeout = 4


class Invoice(ReplicatedActor[str | list[Any] | Done[Charge] | Failed[Charge]]):
    def __init__(self) -> None:
        self.outcome = ""

    async def receive(self, msg: Any, ctx: ReplicatedContext[Any]) -> None:
        if msg == "pay":
            ctx.enqueue(Charge())
        elif isinstance(msg, Done | Failed):
            self.outcome = repr(msg)
        ctx.reply(self.outcome)


def setup(system: DistributedActorSystem) -> None:
    system.replicate("invoice", Invoice)


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.name == "casty.node.type_warnings"]


@pytest.fixture
def payments(monkeypatch: pytest.MonkeyPatch) -> Any:
    source = """
@dataclass
class Plain:
    pass

@dataclass
class Card:
    def __post_init__(self):
        pass
"""
    return add_module(monkeypatch, "payments", source)


async def test_class_that_is_accepted_only_after_sending_is_reported_once(
    cluster: Cluster, payments: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """[VALUE-2] A node warns about a class that it would refuse after a restart."""
    await cluster.start(1, setup)
    for _ in range(2):
        await cluster.run_on(
            "n1", lambda system: system.ref("invoice").ask([payments.Plain(), payments.Card()])
        )
    [warning] = warnings_in(caplog)
    assert "call system.register_type(payments.Card) on every member" in warning


@pytest.mark.parametrize("carrier", ["progress", "error"])
async def test_class_of_a_dropped_value_is_reported_once(
    cluster: Cluster, payments: Any, caplog: pytest.LogCaptureFixture, carrier: str
) -> None:
    """[CLIENT-7] The sender of a dropped value gets no error, so the receiver logs a warning."""

    async def charge(job: Charge, ctx: casty.JobContext) -> None:
        if carrier == "progress":
            ctx.report_progress(payments.Plain())
        raise casty.ApplicationError(payments.Plain() if carrier == "error" else "declined")

    await cluster.start(1, setup)
    client = cluster.connect()
    client.worker(Charge, charge)
    for _ in range(2):
        await client.ref("invoice").ask("pay")
        await asyncio.sleep(1)
    [warning] = warnings_in(caplog)
    assert f"{carrier} was dropped" in warning
    assert "register_type(payments.Plain)" in warning


@pytest.mark.extended
async def test_invented_names_neither_flood_the_log_nor_hide_a_real_class(
    cluster: Cluster, payments: Any, caplog: pytest.LogCaptureFixture
) -> None:
    await cluster.start(1, setup)
    client = cluster.connect()
    classes = [make_dataclass(f"Invented{number}", []) for number in range(120)]
    for number, invented in enumerate(classes):
        client.register_type(invented, f"os:system('{number}')")
    classes.append(payments.Plain)

    async def charge(job: Charge, ctx: casty.JobContext) -> None:
        raise casty.ApplicationError(classes.pop(0)())

    client.worker(Charge, charge)
    while classes:
        await client.ref("invoice").ask("pay")
        await asyncio.sleep(0.1)
    *about_invented, last = warnings_in(caplog)
    assert len(about_invented) == 100
    assert all("register_type(...)" in warning for warning in about_invented)
    assert "register_type(payments.Plain)" in last


@pytest.mark.extended
async def test_result_that_the_leader_lacks_waits_for_the_timeout_and_fails_after_one_run(
    cluster: Cluster, payments: Any
) -> None:
    """[CLIENT-7] [ACTOR-81] A missing result class does not repeat a job's side effects."""
    attempts: list[int] = []

    async def charge(job: Charge, ctx: casty.JobContext) -> object:
        attempts.append(ctx.attempt)
        return payments.Plain()

    await cluster.start(1, setup)
    client = cluster.connect()
    client.register_type(payments.Plain, "only_in_worker:Slip")
    client.worker(Charge, charge)
    invoice = client.ref("invoice")
    await invoice.ask("pay")
    await asyncio.sleep(3)
    assert await invoice.ask("read") == ""
    await asyncio.sleep(30)
    outcome = await invoice.ask("read")
    for part in ("Failed", "only_in_worker:Slip", "register_type", "may_have_acted=True"):
        assert part in outcome
    assert attempts == [1]


async def test_client_cannot_pass_an_undeclared_class_to_migrate(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[CLIENT-7] A stored result is decoded like a member's, but not in a field that only the client has."""
    library = add_module(monkeypatch, "library", "class Mode(Enum):\n    DEBUG = 1")
    received: list[dict[str, Any]] = []

    @dataclass
    class Receipt:
        @classmethod
        def migrate(cls, old: dict[str, Any]) -> dict[str, Any]:
            received.append(dict(old))
            return {}

    def setup_with_receipt(system: DistributedActorSystem) -> None:
        system.register_type(Receipt, "Receipt")
        setup(system)

    await cluster.start(1, setup_with_receipt)
    forged = make_dataclass("Forged", [("number", int), ("mode", Any, library.Mode.DEBUG)])
    client = cluster.connect()
    client.register_type(forged, "Receipt")
    client.worker(Charge, lambda job, ctx: forged(1))
    await client.ref("invoice").ask("pay")
    await asyncio.sleep(1)
    assert "Done" in await client.ref("invoice").ask("read")
    assert received
    assert all(fields == {"number": 1} for fields in received)
