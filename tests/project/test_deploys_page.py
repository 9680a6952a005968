"""Each row on replicated actors in `upgrade.md` is deployed to the shop and rolled back, in virtual time."""

import asyncio
from argparse import Namespace
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import casty
from casty import Client, DistributedActorSystem
from casty.cli.admin import repairs
from casty.cli.admin.status import fetch_report, format_report, wait_for_restart
from casty.testing import Cluster, run
from tests.project.deploys import catalog as batched
from tests.project.deploys.embedded import try_row_embedded
from tests.project.deploys.page import CLAIMS
from tests.project.deploys.providers import Providers
from tests.project.deploys.rows import ROWS
from tests.project.deploys.trial import NODES, try_row
from tests.project.deploys.versions import Version, side_by_side

FAST = [
    ROWS["add an attribute"],
    ROWS["rename an attribute"],
    ROWS["move a class to another module"],
    ROWS["rename a field of a reply"],
]
"""The rows in the quick tier: a deploy that works, is refused, affects old clients, or does harm."""


class Simulated:
    """A deployment `Site` that runs in virtual time."""

    operator: DistributedActorSystem

    def __init__(self, folder: Path, providers: Providers) -> None:
        self.folder = folder
        self.cluster = Cluster()
        self.providers = providers
        self.versions: dict[str, Version] = {}
        self.has_started = asyncio.Event()
        self.tasks: dict[str, asyncio.Task[None]] = {}

    def setup(self, system: DistributedActorSystem) -> None:
        version = self.versions[str(system.node_id)]
        shop = version.enter()
        shop.__file__ = str(version.folder_in(self.folder) / "shop.py")  # members compare their files
        shop.setup(system)
        self.has_started.set()

    async def start(self, version: Version) -> None:
        self.versions = dict.fromkeys(NODES, version)
        version.enter()  # A new simulated process inherits the version, even in its connection callbacks.
        self.operator = await self.cluster.start(len(NODES), self.setup)

    async def restart(self, node: str, version: Version) -> None:
        await self.end(node)
        self.versions[node] = version
        self.has_started.clear()
        self.tasks[node] = asyncio.create_task(self.start_again(node))
        await self.has_started.wait()

    async def start_again(self, node: str) -> None:
        """Restart a node with its assigned version, and wait until it is ready."""
        self.versions[node].enter()
        await self.cluster.restart(node)

    async def replace_worker(self, version: Version) -> None:
        await self.end("worker")
        self.tasks["worker"] = asyncio.create_task(self.work(version))

    async def work(self, version: Version) -> None:
        module = version.enter("shop_worker")
        module.post = self.providers.post
        async with self.connect() as client:
            module.setup(client)
            await asyncio.Event().wait()

    async def status(self, restarted: str | None = None) -> tuple[int, str]:
        if restarted is None:
            report = await fetch_report(self.operator)
            return report.exit_status, format_report(report, "")
        report = await wait_for_restart(self.operator, restarted, "")
        return int(not report.can_continue_deploy(restarted)), format_report(report, "")

    async def migrate(self, name: str) -> None:
        await repairs._migrate(self.operator, Namespace(name=name, timeout=10, json=False))

    def connect(self) -> Client:
        return self.cluster.connect()

    async def end(self, name: str) -> None:
        if (task := self.tasks.pop(name, None)) is not None:
            task.cancel()
            await asyncio.wait([task])


@asynccontextmanager
async def simulated(folder: Path, providers: Providers) -> AsyncIterator[Simulated]:
    site = Simulated(folder, providers)
    try:
        yield site
    finally:
        await site.end("worker")
        for node in NODES:
            await site.end(node)
            await site.cluster.kill(node)


def test_each_row_has_a_test() -> None:
    assert CLAIMS.keys() == ROWS.keys()


@pytest.mark.extended
@pytest.mark.parametrize(
    "change", [pytest.param(each, marks=[] if ROWS[each] in FAST else pytest.mark.slow) for each in ROWS]
)
@pytest.mark.usefixtures("failing_actors")
def test_the_deploy_and_the_rollback_end_as_the_row_says(change: str, tmp_path: Path) -> None:
    """[ACTOR-61], [ACTOR-62], [ACTOR-94], [ACTOR-96]."""
    with side_by_side():
        assert run(lambda: try_row(ROWS[change], partial(simulated, tmp_path), print)) == CLAIMS[change]


@pytest.mark.extended
@pytest.mark.parametrize(
    "change",
    [
        pytest.param(each, marks=[] if ROWS[each] in FAST else pytest.mark.slow)
        for each in ROWS
        if CLAIMS[each].deploy != "does harm"
    ],
)
def test_an_embedded_node_deploys_and_rolls_back_as_the_row_says(change: str, tmp_path: Path) -> None:
    """A refused start changes no record, and the previous version finishes its open orders [ACTOR-96]."""
    with side_by_side():
        assert run(lambda: try_row_embedded(ROWS[change], tmp_path, print)) == CLAIMS[change]


class DictCatalog(casty.ReplicatedActor[str]):
    def __init__(self) -> None:
        self.prices: Any = {}

    async def receive(self, msg: str, ctx: casty.ReplicatedContext[str]) -> None:
        if msg == "fill":
            self.prices = {str(number): number % 100 for number in range(5000)}


class TableCatalog(DictCatalog):
    def __init__(self) -> None:
        super().__init__()
        self.prices = casty.Table[str, int]()


@pytest.mark.extended
def test_a_dict_too_large_to_convert_can_be_moved_in_batches() -> None:
    """[ACTOR-95]."""
    versions: list[Any] = [DictCatalog, TableCatalog, batched.Catalog]

    def setup(system: DistributedActorSystem) -> None:
        system.replicate("catalog", versions.pop(0))

    async def main() -> None:
        cluster = Cluster()
        system = await cluster.start(
            1, setup, max_frame_size=80_000, transaction_timeout=0, accept_unreadable=True
        )
        catalog = system.ref("catalog/1")
        await catalog.ask("fill")

        await cluster.restart("n1")
        with pytest.raises(casty.ActorFailedError, match="bytes"):
            await catalog.ask("convert")

        await cluster.restart("n1")
        assert await catalog.ask(batched.MoveBatch()) == 4000
        assert await catalog.ask(batched.GetPrice("4998")) == 98
        await catalog.ask(batched.SetPrice("4999", 500))
        await batched.move_prices(catalog)
        assert await catalog.ask(batched.MoveBatch()) == 0
        for product, cents in {"1": 1, "2550": 50, "4998": 98, "4999": 500}.items():
            assert await catalog.ask(batched.GetPrice(product)) == cents

    run(main)
