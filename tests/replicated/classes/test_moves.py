"""Moved classes beside imported classes of the same name, and stored classes that a member cannot use."""

import asyncio
import sys
from pathlib import Path
from typing import Any

import pytest

import casty
from casty import DistributedActorSystem
from casty.testing import Cluster
from tests.replicated.classes.modules import add_module

pytestmark = pytest.mark.extended

MODELS = """
@dataclass(frozen=True)
class Order:
    cents: int
"""

SHOP = """
@dataclass
class Charge(casty.Job[Order]):
    order: Any

@dataclass
class Show(casty.Query[schemas.Order]):
    pass

class Till(casty.ReplicatedActor[Order | Show | str | casty.Done[Any]]):
    def __init__(self):
        self.orders = []
        self.job = None

    async def receive(self, msg, ctx):
        if isinstance(msg, Show):
            ctx.reply(schemas.Order(1))
        elif msg == "progress":
            ctx.reply(self.job.progress(Order))
        elif msg == "unrelated":
            ctx.reply(unrelated())
        elif msg == "modules":
            ctx.reply([type(order).__module__ for order in self.orders])
        elif isinstance(msg, casty.Done):
            self.orders += [msg.job.order, msg.result]
        else:
            if not self.orders:
                ctx.send_after(20, msg)
                self.job = ctx.enqueue(Charge(msg))
            self.orders.append(msg)

def setup(system):
    system.replicate("till", Till)
"""


async def test_stored_values_follow_a_move_that_leaves_an_imported_copy(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-94] [VALUE-11] Sending the copy or another class of its name changes nothing.

    An old client's message is refused until the moved class is registered under its old name.
    """
    schemas = add_module(monkeypatch, "schemas", MODELS)
    old = add_module(monkeypatch, "old_models", MODELS)
    new = add_module(monkeypatch, "new_models", MODELS)
    first = add_module(monkeypatch, "till", SHOP, Order=old.Order, schemas=schemas)
    is_deployed = False

    async def charge(job: Any, ctx: casty.JobContext) -> object:
        if not is_deployed:
            ctx.report_progress(job.order)
            raise casty.Retry(after=15)
        assert job.order == ctx.last_progress(new.Order) == new.Order(5)
        return job.order

    def setup(system: DistributedActorSystem) -> None:
        app = sys.modules["till"]
        app.setup(system)
        system.worker(app.Charge, charge)

    await cluster.start(1, setup)
    old_till = cluster.connect().ref("till", first.Till)
    await old_till.ask(old.Order(5), idempotency_key="key")
    await asyncio.sleep(2)

    second = add_module(
        monkeypatch, "till", SHOP, Order=new.Order, schemas=schemas, unrelated=lambda: old.Order(1)
    )
    await cluster.restart("n1")
    is_deployed = True
    till = cluster.connect().ref("till", second.Till)
    assert await till.ask(second.Show()) == schemas.Order(1)
    assert await till.ask("unrelated") == old.Order(1)
    await asyncio.sleep(2)
    assert await till.ask("progress") == new.Order(5)
    await till.ask(new.Order(5), idempotency_key="key")
    await asyncio.sleep(25)
    await cluster.restart("n1")
    assert await till.ask("modules") == ["new_models"] * 4

    with pytest.raises(casty.ActorFailedError, match=r"register_type\(cls, 'old_models:Order'\)"):
        await old_till.ask(old.Order(6))

    def setup_with_remedy(system: DistributedActorSystem) -> None:
        system.register_type(new.Order, "old_models:Order")
        setup(system)

    await cluster.restart("n1", setup_with_remedy)
    await old_till.ask(old.Order(6))
    await till.ask(new.Order(7))
    assert await till.ask("modules") == ["new_models"] * 6


async def test_simulated_deploy_follows_a_move_in_an_old_clients_message(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-94] The old version is imported only because all simulated nodes share a process."""
    schemas = add_module(monkeypatch, "schemas", MODELS)
    old = add_module(monkeypatch, "till_v1", MODELS + SHOP, schemas=schemas)
    new = add_module(monkeypatch, "till_v2", MODELS + SHOP, schemas=schemas)
    await cluster.start(1, old.setup)
    await cluster.restart("n1", new.setup)
    till = cluster.connect().ref("till", old.Till)
    await till.ask(old.Order(5))
    assert await till.ask("modules") == ["till_v2"]


@pytest.mark.parametrize("fate", ["untrusted", "not imported", "removed"])
async def test_idempotency_record_blocks_a_start_only_if_its_class_was_removed(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, fate: str
) -> None:
    """[ACTOR-94] A class that is merely untrusted or not imported passes the compatibility check."""
    source = "@dataclass\nclass Slip:\n    def __post_init__(self): pass"
    slips = add_module(monkeypatch, "slips", source)
    variables = {"schemas": add_module(monkeypatch, "schemas", MODELS), "unrelated": slips.Slip}
    first = add_module(monkeypatch, "till", MODELS + SHOP, **variables)
    system = await cluster.start(1, first.setup)
    system.register_type(slips.Slip)
    await system.ref("till").ask("unrelated", idempotency_key="key")

    if fate != "untrusted":
        monkeypatch.delitem(sys.modules, "slips")
    if fate == "not imported":
        (tmp_path / "slips.py").touch()
        monkeypatch.syspath_prepend(tmp_path)
    second = add_module(monkeypatch, "till", MODELS + SHOP.replace("| str", "| str | int"), **variables)
    if fate == "removed":
        with pytest.raises(TimeoutError, match="slips:Slip"):
            await cluster.restart("n1", second.setup)
    else:
        await cluster.restart("n1", second.setup)
        assert await system.ref("till").ask("unrelated", idempotency_key="key") == slips.Slip()
