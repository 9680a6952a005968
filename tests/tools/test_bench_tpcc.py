"""Tests that the checks of the benchmark's `tpcc` group accept a correct database and reject faulty ones."""

import json
from dataclasses import replace
from decimal import Decimal
from pathlib import Path

import pytest

import casty
from bench.tpcc.actors import ACTOR_TYPES, ActorDatabase
from bench.tpcc.checks import Acknowledged, CheckFailedError, check_agreement, check_state, digest_of
from bench.tpcc.generator import SCALE_MIN
from bench.tpcc.model import (
    START,
    CustomerSummary,
    DistrictSummary,
    OrderSummary,
    Payment,
    Receipt,
    State,
    StockSummary,
)
from bench.tpcc.workload import OrderEntry
from bench.worker import Request, Roles


@pytest.mark.parametrize(
    ("table", "field", "value", "condition"),
    [
        ("districts", "ytd", 16, "warehouse total"),
        ("districts", "next_order", 4, "order numbers"),
        ("districts", "undelivered", [], "undelivered orders"),
        ("customers", "history_total", 16, "total of district"),
        ("customers", "ytd", 16, "payment histories"),
        ("customers", "balance", 0, "balances"),
        ("customers", "deliveries", 2, "acknowledged deliveries"),
        ("orders", "delivered_lines", 1, "delivery dates"),
        ("orders", "lines", 4, "acknowledged orders"),
        ("stock", "ytd", 8, "stock"),
    ],
)
def test_one_wrong_value_violates_a_condition(table: str, field: str, value: object, condition: str) -> None:
    """One customer has paid 5, received their initial order of 40, and placed a second order."""
    acknowledged = Acknowledged(orders=[((1, 2), 1, 5)], paid=Decimal(5), deliveries=[(1, 1)])
    paid = Decimal(15)
    state = State(
        warehouse_ytd=paid,
        districts={1: DistrictSummary(paid, next_order=3, undelivered=[2])},
        customers={(1, 1): CustomerSummary(40 - paid, paid, 2, 1, "", paid)},
        orders={
            (1, 1): OrderSummary(1, 9, 5, 5, Decimal(40), 25),
            (1, 2): OrderSummary(1, None, 5, 0, Decimal(30), 7),
        },
        stock={1: StockSummary(quantity=50, ytd=7, orders=5)},
    )
    check_state(state, acknowledged, district_size=1)

    rows = getattr(state, table)
    rows[max(rows)] = replace(rows[max(rows)], **{field: value})
    with pytest.raises(CheckFailedError, match=condition):
        check_state(state, acknowledged, district_size=1)


def test_replies_that_differ_by_a_cent_are_reported() -> None:
    def digests(amount: str) -> dict[str, str]:
        return {"reply 1": digest_of(Receipt(1, "BAR", "GC", Decimal(2), [("nail", 10, "G", Decimal(amount))]))}

    check_agreement({"Casty": digests("1.5"), "PostgreSQL": digests("1.50")}, "PostgreSQL")
    with pytest.raises(CheckFailedError, match="Casty and PostgreSQL differ in reply 1"):
        check_agreement({"Casty": digests("1.51"), "PostgreSQL": digests("1.50")}, "PostgreSQL")


@pytest.mark.slow
async def test_the_actors_pass_the_audit_until_a_payment_is_not_acknowledged(tmp_path: Path) -> None:
    def setup(system: casty.DistributedActorSystem) -> None:
        for name, actor in ACTOR_TYPES.items():
            system.replicate(name, actor)

    async def servers() -> Roles:
        return {}

    audit = Request(work="audit", batch=1, in_flight=1, seconds=0)
    async with casty.embedded(tmp_path, setup, transaction_timeout=60) as system:
        database = ActorDatabase(system)
        workload = OrderEntry(database, SCALE_MIN, servers)
        await workload.prepare(replies=100)
        assert len(set(json.loads(workload.ready)["digests"].values())) > 90
        await workload.measure(Request(work="mix", batch=25, in_flight=4, seconds=0))
        await workload.measure(audit)

        await database.run(Payment(1, 1, Decimal("0.01"), START))
        with pytest.raises(CheckFailedError, match=r"in: acknowledged payments$"):
            await workload.measure(audit)
