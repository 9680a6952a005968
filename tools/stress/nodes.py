"""`Nodes`, the node processes of a workload, and the ways to wait for them."""

from __future__ import annotations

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
"""The errors that the faults explain. Any other error of a call is a failure of the test."""

POLL_SECONDS: Final = 0.05
"""Between two checks of a condition."""

POLLS_MAX: Final = 2000
"""How often a condition is checked that must come true. A count, because all is slower on a busy machine."""

RETRY_SECONDS: Final = 300.0
"""For all attempts of one call, such as a change of the members."""


class CheckError(Exception):
    """The cluster broke a guarantee; the text says which."""


class Nodes:
    """Processes of `stress/node.py`. The end of the `async with` block kills those that still run.

    Each node has a directory and a log in the folder. The name of the folder is the name of the cluster.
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
        """Where the running nodes listen."""
        return [node.listen for node in self.running.values()]

    def client(self, seeds: Iterable[str] | None = None) -> DistributedActorSystem:
        """A node in this process that is not a member. Its default seeds are the running nodes."""
        return DistributedActorSystem(
            "127.0.0.1", 0, seeds or self.addresses, node_id="client", cluster=self.folder.name, member=False
        )

    async def start(self, name: str, parameters: Mapping[str, object], **options: object) -> str:
        """Starts a node and returns its address.

        `parameters` are for the workload's `serve`, and `options` for `DistributedActorSystem`. `tls` is a list
        of three paths.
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
            raise CheckError(f"{name} did not start; its log says why")
        return node.listen

    async def end(self, names: Iterable[str], *, gracefully: bool = False) -> None:
        """Kills those of the nodes that run, or shuts them down. Checks their exit statuses."""
        ending = {name: self.running.pop(name) for name in sorted(names) if name in self.running}
        ends = (node.stop() if gracefully else node.kill() for node in ending.values())
        for name, status in zip(ending, await asyncio.gather(*ends), strict=True):
            if status != (0 if gracefully else -signal.SIGKILL):
                raise CheckError(f"{name} ended with status {status}; its log says why")

    async def report(self, name: str, *, sync_delay: float = 0.0) -> dict[str, Any]:
        """The report of a running node. From now on, each sync of its log takes `sync_delay` s longer."""
        try:
            report: dict[str, Any] = await self.running[name].command(str(sync_delay))
        except ValueError:
            raise CheckError(f"{name} has ended by itself; its log says why") from None
        return report


async def polls(failure: Callable[[], str]) -> AsyncIterator[None]:
    """Yields until the caller leaves its loop. Raises CheckError with this text if that takes too long."""
    for _ in range(POLLS_MAX):
        yield
        await asyncio.sleep(POLL_SECONDS)
    raise CheckError(failure())


async def retry(call: Callable[[], Awaitable[None]]) -> None:
    """Repeats a change of the members or of the leader until it is done."""
    deadline = time.monotonic() + RETRY_SECONDS
    while True:
        try:
            await call()
            return
        except (ChangeRefusedError, CommitUncertainError) as error:
            if time.monotonic() > deadline:
                raise CheckError(f"a change does not succeed: {error}") from None
            await asyncio.sleep(POLL_SECONDS)
