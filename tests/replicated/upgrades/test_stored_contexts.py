"""A deploy that changes the class of a context variable, whose values are stored with timers and jobs."""

import asyncio
from argparse import Namespace
from contextvars import ContextVar
from dataclasses import dataclass, make_dataclass
from pathlib import Path
from typing import Any

import pytest

import casty
from casty import DistributedActorSystem, Job, ReplicatedActor, ReplicatedContext
from casty.cli.admin.backup import back_up
from casty.errors import UnusableStorageError
from casty.testing import Cluster, check_backup, run
from casty.testing.cluster import Setup

pytestmark = pytest.mark.extended

TENANT: ContextVar[Any] = ContextVar("tenant", default=None)
REQUEST: ContextVar[str] = ContextVar("request", default="-")

NAME_ONLY = make_dataclass("Tenant", ["name"])
OPTIONAL_REGION = make_dataclass("Tenant", ["name", ("region", str, "eu")])
REQUIRED_REGION = make_dataclass("Tenant", ["name", "region"])


@dataclass(frozen=True)
class TenantExport(Job[None]):
    pass


def caller() -> str:
    return f"{getattr(TENANT.get(), 'name', 'default')}/{REQUEST.get()}"


class TenantDesk(ReplicatedActor[str]):
    def __init__(self) -> None:
        self.callers: list[str] = []

    async def receive(self, msg: str, ctx: ReplicatedContext[str]) -> None:
        if msg in ("timer", "job"):
            TENANT.set(NAME_ONLY("north"))
            REQUEST.set("r1")
        if msg == "timer":
            ctx.send_after(100, "fire")
        elif msg == "job":
            ctx.enqueue(TenantExport())
        elif msg == "fire":
            self.callers.append(caller())
        ctx.reply(self.callers)


def version(tenant: type | None, exports: list[str] | None = None) -> Setup:
    """Return the setup of a version with this class of tenants. It has a worker if `exports` is given."""

    async def export(job: TenantExport, ctx: object) -> None:
        assert exports is not None
        exports.append(caller())

    def setup(system: DistributedActorSystem) -> None:
        if tenant is not None:
            system.register_type(tenant, "app:Tenant")
        system.replicate("desk", TenantDesk)
        if exports is not None:
            system.worker(TenantExport, export)

    return setup


async def store(directory: Path, *kinds: str) -> None:
    async with casty.embedded(directory, version(NAME_ONLY), context=[TENANT, REQUEST]) as system:
        for kind in kinds:
            await system.ref("desk").ask(kind)
        await asyncio.sleep(1)


async def callers_under(directory: Path, tenant: type | None, **options: Any) -> list[str]:
    """Run a version until the stored timer and job are due, and return the callers for whom they have run."""
    exports: list[str] = []
    options.setdefault("context", [TENANT, REQUEST])
    async with casty.embedded(directory, version(tenant, exports), **options) as system:
        await asyncio.sleep(400)
        return await system.ref("desk").ask("read") + exports


@pytest.mark.parametrize("kind", ["timer", "job"])
async def test_a_version_that_cannot_decode_a_stored_context_is_refused(tmp_path: Path, kind: str) -> None:
    """[ACTOR-48], [ACTOR-96]"""
    await store(tmp_path, kind)
    with pytest.raises(UnusableStorageError, match=rf"1 of the {kind}s .*context cannot be decoded.*region"):
        await callers_under(tmp_path, REQUIRED_REGION)


@pytest.mark.usefixtures("failing_actors")
async def test_work_waits_for_a_version_that_can_decode_its_context(tmp_path: Path) -> None:
    """[ACTOR-48], REPLICA-22"""
    await store(tmp_path, "timer", "job")
    assert await callers_under(tmp_path, REQUIRED_REGION, accept_unreadable=True) == []
    assert await callers_under(tmp_path, OPTIONAL_REGION) == ["north/r1", "north/r1"]


async def test_a_variable_may_be_removed_together_with_its_class(tmp_path: Path) -> None:
    """[ACTOR-48], REPLICA-22"""
    await store(tmp_path, "timer", "job")
    assert await callers_under(tmp_path, None, context=[REQUEST]) == ["default/r1", "default/r1"]


def test_check_backup_decodes_the_listed_variables(tmp_path: Path) -> None:
    """[ACTOR-48]"""
    file = tmp_path / "backup"

    async def main() -> None:
        system = await Cluster().start(1, version(NAME_ONLY), context=[TENANT])
        await system.ref("desk").ask("timer")
        assert await back_up(system, Namespace(file=str(file))) == 0

    run(main)
    assert check_backup(file, version(OPTIONAL_REGION), context=[TENANT])["timers"] == 1
    with pytest.raises(AssertionError, match="context cannot be decoded"):
        check_backup(file, version(REQUIRED_REGION), context=[TENANT])


async def test_migrate_rewrites_stored_contexts(cluster: Cluster) -> None:
    """[ACTOR-97], REPAIR-6"""
    system = await cluster.start(1, version(NAME_ONLY), context=[TENANT, REQUEST])
    for kind in ("timer", "job"):
        await system.ref("desk").ask(kind)
    await cluster.restart("n1", version(OPTIONAL_REGION))
    await system.ref("$replicas", node="n1").ask({"op": "migrate", "name": "desk", "begin": True})
    await asyncio.sleep(5)
    exports: list[str] = []
    await cluster.restart("n1", version(REQUIRED_REGION, exports))
    await asyncio.sleep(100)
    assert await system.ref("desk").ask("read") + exports == ["north/r1", "north/r1"]
