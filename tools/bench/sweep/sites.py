"""A cluster of one member for a workload, and the interfaces through which the workload calls it.

The member and its callers share this process, so its CPU time covers both sides of every call.
"""

import asyncio
import gc
import resource
import sys
import time
from collections.abc import AsyncGenerator, Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, aclosing, closing, contextmanager
from functools import partial
from itertools import islice, takewhile
from pathlib import Path
from typing import Any, Final

from child import spawn

from bench.sweep import app
from bench.systems import CASTY, variables_of
from bench.tpcc.checks import CheckFailedError
from casty import ClusterHandle, DistributedActorSystem, UpToDate, connect, connect_blocking, embedded
from casty.cluster.system import EmbeddedOptions
from casty.types import BlockingClient, Change

IN_FLIGHT: Final = 32
TIMEOUT_SECONDS: Final = 120.0

CLASSES: Final[dict[str, Any]] = {
    "purchase": app.Purchase,
    "ledger": app.Ledger,
    "cart": app.Cart,
    "review": app.Review,
}


class Caller:
    """The calls that every interface offers, made through a node or an asynchronous client."""

    def __init__(self, handle: ClusterHandle) -> None:
        self.handle = handle

    def _ref(self, address: str) -> Any:
        return self.handle.ref(address, CLASSES[address.partition("/")[0]])

    async def ask(self, address: str, message: object, **options: str) -> Any:
        return await self._ref(address).ask(message, timeout=TIMEOUT_SECONDS, **options)

    async def send(self, address: str, message: object) -> None:
        await self._ref(address).send(message)

    def observe(self, address: str, query: object) -> AsyncGenerator[Any]:
        replies: AsyncGenerator[Any] = self._ref(address).observe(query)
        return replies

    async def keys(self, name: str) -> list[str]:
        return [key async for key in self.handle.keys(name, timeout=TIMEOUT_SECONDS)]

    async def changes(self, name: str) -> list[Change[int]]:
        """Read a change feed from its start until it is up to date."""
        items: list[Change[int]] = []
        async with aclosing(self.handle.changes(name, app.Total())) as feed:
            while not isinstance(item := await anext(feed), UpToDate):
                items.append(item)
        return items

    async def lease(self, name: str) -> bool:
        """Acquire and release a lease, and return whether it was held in between."""
        async with self.handle.lease(name) as lease:
            return lease.is_held

    async def execute(self, command: object, key: str | None = None) -> Any:
        return await self.handle.execute(command, timeout=TIMEOUT_SECONDS, idempotency_key=key)

    async def commands(self, count: int) -> list[object]:
        """Read the first `count` commands of the log."""
        async with aclosing(self.handle.commands(after=0)) as feed:
            return [(await anext(feed))[0] for _ in range(count)]


class BlockingCaller(Caller):
    """The same calls, made through a blocking client from a pool of threads."""

    def __init__(self, client: BlockingClient, threads: ThreadPoolExecutor) -> None:
        self._client = client
        self._threads = threads

    async def _run[T](self, call: Callable[[], T]) -> T:
        return await asyncio.wrap_future(self._threads.submit(call))

    def _ref(self, address: str) -> Any:
        return self._client.ref(address, CLASSES[address.partition("/")[0]])

    async def ask(self, address: str, message: object, **options: str) -> Any:
        return await self._run(partial(self._ref(address).ask, message, timeout=TIMEOUT_SECONDS, **options))

    async def send(self, address: str, message: object) -> None:
        await self._run(partial(self._ref(address).send, message, timeout=TIMEOUT_SECONDS))

    def observe(self, address: str, query: object) -> AsyncGenerator[Any]:
        replies: AsyncGenerator[Any] = self._ref(address).observe_async(query)
        return replies

    async def keys(self, name: str) -> list[str]:
        return await self._run(lambda: list(self._client.keys(name, timeout=TIMEOUT_SECONDS)))

    async def changes(self, name: str) -> list[Change[int]]:
        def read() -> list[Change[int]]:
            with closing(self._client.changes(name, app.Total())) as feed:
                return list(takewhile(lambda item: not isinstance(item, UpToDate), feed))

        return await self._run(read)

    async def lease(self, name: str) -> bool:
        def hold() -> bool:
            with self._client.lease(name) as lease:
                return lease.is_held

        return await self._run(hold)

    async def execute(self, command: object, key: str | None = None) -> Any:
        return await self._run(
            lambda: self._client.execute(command, timeout=TIMEOUT_SECONDS, idempotency_key=key)
        )

    async def commands(self, count: int) -> list[object]:
        def read() -> list[object]:
            with closing(self._client.commands(after=0)) as feed:
                return [command for command, _ in islice(feed, count)]

        return await self._run(read)


def cpu_seconds() -> float:
    """Return the CPU time of this process and of the commands that it has run."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


class Site:
    """One run of a workload: its cluster, its interface and its measurements."""

    member: DistributedActorSystem
    node: DistributedActorSystem
    """A non-member node for the interface "node", and otherwise the member."""
    caller: Caller

    def __init__(self, interface: str, folder: Path) -> None:
        self.interface = interface
        self.folder = folder
        self.seconds: dict[str, float] = {}
        """The CPU time of each timed block, by its name."""
        self._stack = AsyncExitStack()

    @contextmanager
    def timed(self, row: str) -> Generator[None]:
        gc.collect()  # Otherwise, this block could pay for the garbage of an earlier one.
        began = cpu_seconds()
        yield
        self.seconds[row] = cpu_seconds() - began

    async def start(
        self,
        setup: Callable[[DistributedActorSystem], None] = app.setup,
        *,
        data: str = "data",
        archive: Path | None = None,
    ) -> None:
        """Start the member on the subfolder `data`, and connect the interface to it."""
        enter = self._stack.enter_async_context
        # On a busy machine, the time limit would interrupt handlers that are only waiting for a processor.
        options = EmbeddedOptions(node_id="member", transaction_timeout=0, archive=archive)
        # A member that has a port waits for an election timeout before it leads, in each of a hundred runs.
        options |= {"heartbeat_interval": 0.1, "election_timeout": 0.2}
        port = None if self.interface == "embedded" else 0
        self.member = await enter(embedded(self.folder / data, setup, port=port, **options))
        self.node = self.member
        self.caller = Caller(self.member)
        if self.interface == "node":
            self.node = await enter(DistributedActorSystem("127.0.0.1", 0, [self.member.listen], member=False))
            self.caller = Caller(self.node)
        elif self.interface == "client":
            self.caller = Caller(await enter(connect([self.member.listen])))
        elif self.interface == "blocking":
            client = connect_blocking([self.member.listen])
            threads = self._stack.enter_context(ThreadPoolExecutor(IN_FLIGHT))
            # The member runs on this loop, and must answer while the client closes.
            self._stack.push_async_callback(asyncio.to_thread, client.close)
            self.caller = BlockingCaller(client, threads)
        if setup is app.setup:
            await self.caller.ask("ledger/first", app.Total())  # No row should include connecting.

    async def stop(self) -> None:
        await self._stack.aclose()

    async def command(self, *arguments: str, is_online: bool = True) -> str:
        """Run `casty` in the site's folder, and return its output. Raise CheckFailedError if it fails."""
        seeds = ["--seeds", str(self.member.listen)] if is_online else []
        command = (sys.executable, "-m", "casty", *arguments, *seeds)
        with (self.folder / "errors").open("w+b") as errors:
            process = await spawn(*command, cwd=self.folder, variables=variables_of(CASTY), stderr=errors)
            output, _ = await process.communicate()
            if process.returncode:
                errors.seek(0)
                raise CheckFailedError(
                    f"casty {' '.join(arguments)} failed: {(errors.read() + output).decode()}"
                )
        return output.decode()
