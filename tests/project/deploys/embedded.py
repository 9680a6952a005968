"""Helpers that deploy a schema change from the manual to the `shop` example in embedded mode, and undo it."""

import asyncio
from argparse import Namespace
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, override

import casty
from casty import CastyError, DistributedActorSystem, UnusableStorageError
from casty.cli.admin import repairs
from casty.cluster.system import parts_of
from stress.nodes import CheckError
from tests.project.deploys.page import Result
from tests.project.deploys.rows import Row
from tests.project.deploys.traffic import Caller, Traffic
from tests.project.deploys.trial import Deployment
from tests.project.deploys.versions import Version


async def try_row_embedded(row: Row, folder: Path, note: Callable[[str], object]) -> Result:
    """Deploy the schema change `row`, from a table in the manual, to the embedded `shop` example, and undo it.

    Return whether the deploy and the rollback each worked or were refused. `row` must not be a change that the
    table lists as harmful. `note` receives the text of each refusal.

    Raise CheckError if a refused start changes the stored data, if the shop's records are wrong after any
    start, or if the table's remedy for a refusal does not work.
    """
    shop = _EmbeddedShop(row.past or row.old, folder, note)
    await shop.open()
    if row.past is not None:
        await shop.follow((row.old,))
    if await shop.deploy(row.new):
        return await shop.roll_back(row, "works")
    await shop.follow(row.remedy)
    return await shop.roll_back(row, "is refused")


class _EmbeddedShop(Deployment):
    """The `shop` example and its job worker on an embedded node, restarted for each step of a deploy."""

    def __init__(self, version: Version, folder: Path, note: Callable[[str], object]) -> None:
        self._version = version
        self._folder = folder
        self._note = note
        self._traffic = Traffic()
        self._system: DistributedActorSystem
        """The node that was started last, even if it was refused."""

    async def open(self) -> None:
        """Stock the shop, and complete its first orders."""
        async with self._running(self._version) as caller:
            await self._traffic.open(caller)
            await self._traffic.visit(caller)

    @override
    async def migrate(self, name: str) -> None:
        async with self._running(self._version):
            await repairs._migrate(self._system, Namespace(name=name, timeout=10, json=False))

    @override
    async def deploy(self, version: Version, *, is_rollback: bool = False) -> bool:
        async with self._running(self._version) as caller:
            held = await self._traffic.hold_orders(caller)
        before = self._records()
        try:
            async with self._running(version) as caller:
                await self._traffic.release_orders(caller, held)
                await self._traffic.visit(caller)
        except UnusableStorageError as refusal:
            self._note(str(refusal))
            if "this version cannot read" not in str(refusal):
                raise
        else:
            self._version = version
            return True

        if changed := before.items() ^ self._records().items():
            raise CheckError(f"the refused version has changed the store: {sorted(changed)}")
        async with self._running(self._version) as caller:
            await self._traffic.release_orders(caller, held)
        return False

    @asynccontextmanager
    async def _running(self, version: Version) -> AsyncIterator[Caller]:
        shop = version.enter()
        shop.__file__ = str(version.folder_in(self._folder) / "shop.py")  # a node compares its files
        worker = version.enter("shop_worker")
        worker.post = self._traffic.providers.post

        writes: list[asyncio.Task[None]] = []

        def setup(system: DistributedActorSystem) -> None:
            self._system = system
            shop.setup(system)
            worker.setup(system)
            writes.append(asyncio.create_task(_write_early(system, shop)))

        try:
            async with casty.embedded(self._folder / "data", setup) as system:
                yield Caller(system, shop)
        finally:
            await asyncio.gather(*writes)

    def _records(self) -> dict[bytes, bytes]:
        return dict(parts_of(self._system).engine.store.data.items(b"", b"\xff"))


async def _write_early(system: DistributedActorSystem, shop: Any) -> None:
    """Try a write as soon as the node is ready, to reveal a version that writes before its start is refused."""
    with suppress(CastyError):
        await system.wait_ready()
        await system.ref("stock/pot").ask(shop.Add(1))
