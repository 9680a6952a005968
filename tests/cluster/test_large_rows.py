"""With the default settings, a client can send 10 MB of ordinary JSON rows (CLIENT-6)."""

import json
from dataclasses import dataclass
from datetime import date
from typing import Any

import pytest

from casty import Actor, ReplicatedActor

pytestmark = pytest.mark.extended


@dataclass(frozen=True)
class Import:
    day: date
    rows: list[dict[str, Any]]


class Ledger(ReplicatedActor[Import]):
    async def receive(self, msg, ctx):
        ctx.reply(len(msg.rows))


class Importer(Actor[Import]):
    def __init__(self, key, lease):
        pass

    async def receive(self, msg, ctx):
        ctx.reply(len(msg.rows))


def setup(system):
    system.replicate("ledger", Ledger)
    system.distribute("importer", Importer)


@pytest.mark.parametrize(("address", "kind"), [("ledger/a", Ledger), ("importer/a", Importer)])
async def test_a_client_can_send_ten_megabytes_of_rows(cluster, address, kind):
    """[ACTOR-88]"""
    rows = [
        {"id": n, "name": f"customer {n}", "active": True, "balance": n / 4, "tags": ["new", "web"]}
        for n in range(115_000)
    ]
    assert len(json.dumps(rows, separators=(",", ":"))) > 10_000_000
    await cluster.start(1, setup)
    async with cluster.connect() as client:
        assert await client.ref(address, kind).ask(Import(date(2027, 1, 1), rows)) == len(rows)
