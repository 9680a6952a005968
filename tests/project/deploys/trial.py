"""`try_row` deploys one row of the schema change table under traffic, and rolls it back."""

import asyncio
import re
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Final, Protocol, override

from casty import CastyError, Client
from stress.nodes import CheckError
from tests.project.deploys.page import Deploy, Result
from tests.project.deploys.providers import Providers
from tests.project.deploys.rows import Migrate, Row, Step
from tests.project.deploys.traffic import WAIT_SECONDS, Caller, Traffic
from tests.project.deploys.versions import Version

NODES: Final = "n1", "n2", "n3"

GATE_SECONDS: Final = 0.5
"""The interval between two calls of `casty status`."""


class Site(Protocol):
    """The operator's interface to a deployment of three members and a worker."""

    async def start(self, version: Version) -> None:
        """Start all members on `version`."""

    async def restart(self, node: str, version: Version) -> None:
        """Shut a member down gracefully and start it on `version`, without waiting until it is ready."""

    async def replace_worker(self, version: Version) -> None: ...

    async def status(self, restarted: str | None = None) -> tuple[int, str]:
        """Return the exit status and output of `casty status`, with `--restarted` if a node is given."""
        ...

    async def migrate(self, name: str) -> None: ...

    def connect(self) -> Client: ...


type NewSite = Callable[[Providers], AbstractAsyncContextManager[Site]]


class Deployment(ABC):
    """A running shop, to which the steps of a row can be applied."""

    @abstractmethod
    async def deploy(self, version: Version, *, is_rollback: bool = False) -> bool:
        """Deploy a version. If the first member refuses it, restore the previous version and return False."""

    @abstractmethod
    async def migrate(self, name: str) -> None:
        """Run `casty actors migrate` for an actor type."""

    async def follow(self, steps: tuple[Step, ...], *, is_rollback: bool = False) -> None:
        """Take the steps of a remedy. Raise CheckError if there are none, or if one is refused."""
        if not steps:
            raise CheckError("the deploy was refused, and the row has no remedy")
        for number, step in enumerate(steps, 1):
            match step:
                case Migrate(name):
                    await self.migrate(name)
                case Version():
                    if not await self.deploy(step, is_rollback=is_rollback):
                        raise CheckError(f"step {number} of the remedy was refused")

    async def roll_back(self, row: Row, deploy: Deploy) -> Result:
        """Go back to the row's old version, and return the result together with that of the `deploy`."""
        if await self.deploy(row.old, is_rollback=True):
            return Result(deploy, "works")
        if not row.undo:
            return Result(deploy, "is refused")
        await self.follow(row.undo, is_rollback=True)
        return Result(deploy, "needs more")


async def try_row(row: Row, new_site: NewSite, note: Callable[[str], object]) -> Result:
    """Deploy a row's change, roll it back, and return the result of each.

    `note` receives a description of each refusal or harm. Raise CheckError if the row's remedy does not work.
    """
    deploy: Deploy = "works"
    try:
        async with _running(row, new_site, note) as shop:
            shop.may_break = bool(row.remedy)
            works = await shop.deploy(row.new)
            shop.may_break = False
            if not works:
                deploy = "is refused"
                await shop.follow(row.remedy)
            return await shop.roll_back(row, deploy)
    except _HarmError as harm:
        note(f"harm: {harm}")
    async with _running(row, new_site, note) as shop:
        await shop.follow(row.remedy)
        return await shop.roll_back(row, "does harm")


class _HarmError(Exception):
    """A call failed or the audit found a difference, while a change was deployed without its remedy."""


@asynccontextmanager
async def _running(row: Row, new_site: NewSite, note: Callable[[str], object]) -> AsyncIterator[_Shop]:
    traffic = Traffic()
    first = row.past or row.old
    async with AsyncExitStack() as stack:
        site = await stack.enter_async_context(new_site(traffic.providers))
        await site.start(first)
        await site.replace_worker(first)
        caller = await stack.enter_async_context(traffic.caller(site.connect, first))
        await traffic.open(caller)
        await traffic.visit(caller)
        shop = _Shop(site, traffic, caller, first, note)
        shop.orders_may_wait = row.orders_may_wait
        if row.past is not None:
            await shop.follow((row.old,))
        try:
            yield shop
        except* (CastyError, CheckError) as errors:
            if shop.may_break:
                raise _HarmError(errors.exceptions[0]) from None
            raise


class _Shop(Deployment):
    def __init__(
        self,
        site: Site,
        traffic: Traffic,
        caller: Caller,
        version: Version,
        note: Callable[[str], object],
    ) -> None:
        self.may_break = self.orders_may_wait = False
        self._site = site
        self._traffic = traffic
        self._caller = caller
        """The long-running client, which stays on the first version."""
        self._version = version
        self._note = note

    @override
    async def migrate(self, name: str) -> None:
        await self._site.migrate(name)

    @override
    async def deploy(self, version: Version, *, is_rollback: bool = False) -> bool:
        async with self._traffic.running(self._caller):
            if is_rollback:
                await self._site.replace_worker(version)
            if works := await self._restart_members(version):
                self._version = version
            if works != is_rollback:  # the workers follow the members, or return to them
                await self._site.replace_worker(self._version)
        await self._expect_health()
        if works and not is_rollback:
            await asyncio.create_task(self._visit(version))  # a task sees one version
        return works

    async def _visit(self, version: Version) -> None:
        async with self._traffic.caller(self._site.connect, version) as caller:
            await self._traffic.visit(caller)

    async def _restart_members(self, version: Version) -> bool:
        for node in NODES:
            if refusal := await self._restart(node, version):
                self._note(refusal)
                if node != NODES[0]:
                    raise CheckError(f"the deploy was refused too late, after the restart of {node}")
                if refusal := await self._restart(node, self._version):
                    raise CheckError(f"the former version was refused:\n{refusal}")
                return False
        return True

    async def _restart(self, node: str, version: Version) -> str:
        """Restart a member as `upgrade.md` describes.

        Return the output of `casty status` if the member cannot read the store, or an empty string otherwise.
        """
        await self._site.restart(node, version)
        try:
            async with asyncio.timeout(WAIT_SECONDS):
                status, output = await self._site.status(node)
        except TimeoutError:
            _, output = await self._site.status()
            raise CheckError(f"casty status still waits for {node}:\n{output}") from None
        if status != 0 and not re.search(rf"\b{node}\b.* cannot read the store", output):
            raise CheckError(f"casty status exited with {status}:\n{output}")
        if not self.orders_may_wait:
            await self._traffic.progress()
        return output if status != 0 else ""

    async def _expect_health(self) -> None:
        deadline = asyncio.get_running_loop().time() + WAIT_SECONDS
        while (result := await self._site.status())[0] != 0:
            if asyncio.get_running_loop().time() > deadline:
                raise CheckError(f"after the deploy, casty status exits with {result[0]}:\n{result[1]}")
            await asyncio.sleep(GATE_SECONDS)
