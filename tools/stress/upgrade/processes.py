"""Starts and controls node processes that run either the old or the new version of Casty."""

import asyncio
import json
import os
import pickle
import sys
import time
from asyncio.subprocess import DEVNULL
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

from child import Child, spawn

from stress.nodes import CheckError, Nodes
from stress.transfers.accounts import Statement
from stress.upgrade import process

TOOLS: Final = Path(__file__).resolve().parents[2]

WAIT_SECONDS: Final = 90.0
"""The time limit for one command or condition. It is generous, because the machine may be busy."""

POLL_SECONDS: Final = 0.2

STORE_FORMAT: Final = 6
"""The store format that both versions use. A later one would rule out the rollback."""

ROOMS: Final = 12
"""The number of distributed actors that a check calls."""


class CommandError(CheckError):
    """A `casty` command failed. The message includes its output."""


class Processes:
    """The base class of the upgrade drills, which controls processes that run `process.py`.

    Args:
        nodes: The manager of the child processes and their files.
        trees: For each of "old" and "new", the directory that contains that version's `casty` package.
    """

    def __init__(self, nodes: Nodes, trees: Mapping[str, Path]) -> None:
        self.versions: dict[str, str] = {}
        """Whether each process is "old" or "new"."""
        self._nodes = nodes
        self._trees = trees
        self._tls_directory = nodes.folder / "tls"

    async def _start(self, name: str, version: str, role: str, **settings: object) -> None:
        await self._launch(name, version, role, settings)
        await self._check_imports(name)

    async def _launch(self, name: str, version: str, role: str, settings: Mapping[str, object]) -> str:
        """Start `process.py`, and return the first line that it prints."""
        self.versions[name] = version
        variables = {"PYTHONPATH": f"{self._trees[version]}{os.pathsep}{TOOLS}"}
        async with _time_limit(f"{name} did not start"):
            return await self._nodes.start_script(name, Path(process.__file__), [role, settings], variables)

    async def _stop(self, name: str, *, kill: bool = False) -> None:
        await self._check_imports(name)  # Some modules are imported only when they are needed.
        async with _time_limit(f"{name} did not shut down"):
            child = self._nodes.running[name]
            try:
                await self._nodes.end([name], gracefully=not kill)
            except asyncio.CancelledError:
                await child.kill()
                raise

    async def _check_imports(self, name: str) -> None:
        tree = self._trees[self.versions[name]]
        foreign = await self._call(name, "foreign_modules", str(tree))
        if foreign:
            raise CheckError(f"{name} must import Casty from {tree}, but imported {', '.join(foreign)}")

    async def _call(self, name: str, method: str, *arguments: object) -> Any:
        """Call a method of a `process.Process`, and return its result."""
        async with _time_limit(f"{name} did not answer the command {method!r}"):
            try:
                return await self._nodes.running[name].command(json.dumps([method, *arguments]))
            except json.JSONDecodeError:
                raise CheckError(f"{name} exited unexpectedly; {name}.log says why") from None

    async def _polls(self, failure: Callable[[], str]) -> AsyncIterator[None]:
        """Drive a polling loop: yield every `POLL_SECONDS` until the caller leaves its `async for`.

        Raise CheckError if a process exits, or with the text of `failure()` after `WAIT_SECONDS`.
        """
        deadline = time.monotonic() + WAIT_SECONDS
        while time.monotonic() < deadline:
            yield
            await asyncio.sleep(POLL_SECONDS)
            for name in self._nodes.running:
                await self._call(name, "ping")
        raise CheckError(failure())

    async def _statements(self, name: str) -> list[Statement]:
        path = self._nodes.folder / f"{name}.statements"
        await self._call(name, "save_statements", str(path))
        statements: list[Statement] = pickle.loads(path.read_bytes())
        return statements

    async def _certificates(self, version: str, verb: str, *arguments: str) -> None:
        """Run a version's `casty certificates issue` or `casty certificates revoke`."""
        await self._casty(version, "certificates", verb, str(self._tls_directory), *arguments)

    async def _casty(self, version: str, *arguments: str) -> None:
        """Run a version's `casty` command. Raise CommandError if it fails."""
        title = f"`casty {' '.join(arguments)}` ({version})"
        path = self._nodes.folder / "command.log"
        with path.open("wb") as log:
            # `python -m` looks in the working directory first.
            command = [sys.executable, "-m", "casty", *arguments]
            child = Child(
                await spawn(*command, cwd=self._trees[version], stdin=DEVNULL, stdout=log, stderr=log)
            )
        try:
            async with _time_limit(f"{title} did not finish"):
                status = await child.wait()
        finally:
            await child.kill()
        if status != 0:
            output = path.read_text(encoding="utf-8", errors="replace").strip()
            raise CommandError(f"{title} exited with status {status}: {output}")

    async def _check_format(self, name: str) -> None:
        """Raise CheckError unless a node's store has `STORE_FORMAT`."""
        found = await self._call(name, "store_format")
        if found != STORE_FORMAT:
            raise CheckError(
                f"{name} ({self.versions[name]}) has store format {found}; expected {STORE_FORMAT}"
            )

    async def _check_features(self, names: Sequence[str]) -> None:
        """Check that indexes and distributed actors work through each named process, waiting until they answer.

        The indexes must match their actors, and the unique one must reject a duplicate. All the processes must
        reach the same instance of each distributed actor.
        """
        for name in names:
            await self._check_index(name)
            await self._check_uniqueness(name)
        for room in range(ROOMS):
            await self._check_room(f"room/{room}", names)

    async def _check_index(self, name: str) -> None:
        reply: list[Any] = []
        async for _ in self._polls(lambda: f"{name} cannot read the index: {reply}"):
            reply[:] = await self._call(name, "inspect_index")
            is_answered, result = reply
            if is_answered:
                entries, expected = result
                if entries != expected:
                    raise CheckError(f"{name} read the index entries {entries}; expected {expected}")
                return

    async def _check_uniqueness(self, name: str) -> None:
        number = await self._call(name, "accepted_duplicate")
        if number is not None:
            raise CheckError(f"{name} accepted a second card with the number {number}")

    async def _check_room(self, address: str, names: Sequence[str]) -> None:
        """Wait until these processes reach the same instance of a distributed actor."""
        # A room that moves to another host starts counting again, so one bad round is not a failure.
        replies: list[Any] = []
        async for _ in self._polls(lambda: f"the calls to {address} did not reach one instance: {replies}"):
            replies[:] = [await self._call(name, "visit", address) for name in (*names, *names)]
            if all(is_answered for is_answered, _ in replies):
                visits = [visit for _, visit in replies]
                host, first = visits[0]
                if visits == [[host, first + offset] for offset in range(len(visits))]:
                    return


@asynccontextmanager
async def _time_limit(failure: str) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(WAIT_SECONDS):
            yield
    except TimeoutError:
        raise CheckError(f"{failure} within {WAIT_SECONDS:.0f} s; see its log") from None
