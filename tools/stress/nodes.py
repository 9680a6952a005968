"""`Nodes` manages the node processes of a workload. `polls` and `retry` wait for the cluster."""

import asyncio
import json
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, Self

from child import Child, start

from casty import DistributedActorSystem
from casty.errors import (
    AskTimeoutError,
    ChangeRefusedError,
    CommitUncertainError,
    NotExecutedError,
    SystemStoppedError,
)

EXPECTED: Final = (NotExecutedError, AskTimeoutError, CommitUncertainError, SystemStoppedError)
"""The errors that injected faults can cause. Any other error from a call fails the test."""

POLL_SECONDS: Final = 0.05
"""The interval between two checks of a condition."""

POLLS_MAX: Final = 2000
"""How often to check a condition before giving up. Unlike a deadline, a count allows for a busy machine."""

RETRY_SECONDS: Final = 300.0
"""The total time allowed for all attempts of one call, such as a membership change."""


class CheckError(Exception):
    """A check of a stress test failed. The message says which guarantee the cluster broke."""


class Nodes:
    """A group of processes that run `stress/node.py`. Leaving the `async with` block kills any that remain.

    Each node has a data directory and a log file in `folder`. The folder's name is also the cluster's name.
    """

    def __init__(self, workload: str, folder: Path) -> None:
        self.folder = folder
        self.running: dict[str, Child] = {}
        self._workload = workload

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.gather(*(node.kill() for node in self.running.values()))

    @property
    def addresses(self) -> list[str]:
        """The listening addresses of the running nodes."""
        return [node.listen for node in self.running.values()]

    def client(self, seeds: Iterable[str] | None = None) -> DistributedActorSystem:
        """Create a non-member node in this process. By default, its seeds are the running nodes."""
        return DistributedActorSystem(
            "127.0.0.1", 0, seeds or self.addresses, node_id="client", cluster=self.folder.name, member=False
        )

    async def start(self, name: str, parameters: Mapping[str, object], **options: object) -> str:
        """Start a node and return its address.

        `parameters` go to the workload's `serve`, and `options` go to `DistributedActorSystem`. The option
        `tls` is
        a list of the three paths that `casty.TLS` takes.
        """
        defaults = {
            "seeds": self.addresses,
            "node_id": name,
            "cluster": self.folder.name,
            "persistence_dir": str(self.folder / name),
        }
        settings = [self._workload, parameters, defaults | options]
        return await self.start_script(name, Path(__file__).with_name("node.py"), settings)

    async def start_script(
        self, name: str, script: Path, settings: object, variables: Mapping[str, str] = {}
    ) -> str:
        """Run a script with `settings` as its JSON argument, and return the first line that it prints.

        The `variables` are added to its environment.
        """
        with (self.folder / f"{name}.log").open("ab") as log:
            node = await start(str(script), json.dumps(settings), errors=log, variables=variables)
        self.running[name] = node
        if not node.listen:
            raise CheckError(f"{name} did not start; see its log")
        return node.listen

    async def end(self, names: Iterable[str], *, gracefully: bool = False) -> None:
        """Kill the named nodes or shut them down gracefully, skipping any that are not running.

        Raise CheckError if a node has an unexpected exit status.
        """
        ending = {name: self.running.pop(name) for name in sorted(names) if name in self.running}
        ends = (node.stop() if gracefully else node.kill() for node in ending.values())
        for name, status in zip(ending, await asyncio.gather(*ends), strict=True):
            if status != (0 if gracefully else -signal.SIGKILL):
                raise CheckError(f"{name} exited with status {status}; see its log")

    async def terminate_all(self) -> None:
        """Send SIGTERM to all nodes at once. Raise CheckError unless they all exit with status 0."""
        for node in self.running.values():
            node.signal(signal.SIGTERM)
        await asyncio.gather(*(node.wait() for node in self.running.values()))
        await self.end(list(self.running), gracefully=True)

    async def report(self, name: str, *, sync_delay: float = 0.0) -> dict[str, Any]:
        """Return a running node's status report, and delay each later sync of its log by
        `sync_delay` seconds.
        """
        try:
            report: dict[str, Any] = await self.running[name].command(str(sync_delay))
        except ValueError:
            raise CheckError(f"{name} exited unexpectedly; see its log") from None
        return report


async def polls(failure: Callable[[], str]) -> AsyncIterator[None]:
    """Yield at intervals until the caller leaves its loop. After `POLLS_MAX` turns, raise
    `CheckError(failure())`.
    """
    for _ in range(POLLS_MAX):
        yield
        await asyncio.sleep(POLL_SECONDS)
    raise CheckError(failure())


async def retry(call: Callable[[], Awaitable[None]]) -> None:
    """Retry a membership change or leadership transfer until it succeeds, for at most `RETRY_SECONDS`."""
    deadline = time.monotonic() + RETRY_SECONDS
    while True:
        try:
            await call()
            return
        except (ChangeRefusedError, CommitUncertainError) as error:
            if time.monotonic() > deadline:
                raise CheckError(f"a membership or leadership change kept failing: {error}") from None
            await asyncio.sleep(POLL_SECONDS)


async def until_answered[T](call: Callable[[], Awaitable[T]]) -> T:
    """Retry an idempotent call through failovers, and return its reply."""
    deadline = time.monotonic() + RETRY_SECONDS
    while True:
        try:
            return await call()
        except EXPECTED as error:
            if time.monotonic() > deadline:
                raise CheckError(f"a call kept failing: {error!r}") from None
            await asyncio.sleep(POLL_SECONDS)
