"""`Cluster` runs members and clients on two versions of Casty, and checks them."""

from __future__ import annotations

import asyncio
import json
import os
import pickle
import time
from collections.abc import AsyncIterator, Callable, Mapping, Set
from contextlib import asynccontextmanager
from dataclasses import astuple
from pathlib import Path
from typing import Any, Final

from stress.nodes import CheckError, Nodes
from stress.transfers.accounts import Statement
from stress.upgrade import process
from stress.upgrade.ledger import Ledger, Reply

MEMBERS: Final = ("n1", "n2", "n3")
CLIENTS: Final = {"old-client": "old", "new-client": "new"}

TOOLS: Final = Path(__file__).resolve().parents[2]

WAIT_SECONDS: Final = 90.0
"""The time limit for one command or condition. It is generous, because the machine may be busy."""

POLL_SECONDS: Final = 0.2

PROGRESS: Final = 5
"""The number of transfers and of jobs that each client must complete to show progress."""

REPLAYS: Final = 10
"""Roughly how many earlier transfers each client resends in a check."""


class Cluster:
    """Three members and two clients. `trees` maps "old" and "new" to directories with a `casty` package."""

    def __init__(self, nodes: Nodes, trees: Mapping[str, Path]) -> None:
        self.versions: dict[str, str] = {}
        """Whether each process is "old" or "new"."""
        self.ledger = Ledger(nodes.folder)
        self._nodes = nodes
        self._trees = trees

    async def form(self) -> None:
        """Start all members on the old version, and a client on each version."""
        for name in MEMBERS:
            await self._start_member(name, "old")
        for name in MEMBERS:
            await self._wait_until_ready(name)
        # A snapshot includes the callback's state, and so the signature, only after the first command.
        await self._call(MEMBERS[0], "append", 1)
        for index, (name, version) in enumerate(CLIENTS.items()):
            files = str(self._nodes.folder / name)
            await self._start(name, version, "client", files=files, first_number=index * 1_000_000)

    async def switch(self, name: str, version: str, *, kill: bool = False) -> None:
        """Restart a member on another version, with a snapshot and later log entries in its data directory."""
        signature = self._signature(name)
        await self._call(name, "snapshot")
        await self._wait_for_progress()
        await self._stop(name, kill=kill)
        await self._start_member(name, version)
        await self._wait_until_ready(name)
        await self._wait_for_restore(name, {signature})

    async def send_snapshot(self, leader: str, name: str) -> None:
        """Keep a member down until the others have compacted their logs, so that it needs a snapshot."""
        await self._call(leader, "lead")
        await self._stop(name)
        await self._call(leader, "append", process.KEPT_ENTRIES + 1)
        await self._wait_for_progress()
        others = [other for other in MEMBERS if other != name]
        for other in others:
            await self._call(other, "snapshot")
        await self._start_member(name, self.versions[name])
        senders = [other for other in others if self.versions[other] != self.versions[name]]
        await self._wait_for_restore(name, {self._signature(sender) for sender in senders})
        await self._wait_until_ready(name)

    async def check(self, leader: str) -> None:
        """Check progress and idempotency keys under this leader, and audit all transfers so far."""
        # A busy machine can cause an election. The checks count only if the intended member still leads.
        async for _ in self._polls(lambda: f"{leader} does not keep the leadership"):
            await self._call(leader, "lead")
            await self._wait_for_progress()
            await self._replay()
            if await self._call(leader, "is_leader"):
                break
        await self._audit()

    async def finish(self) -> None:
        """Stop the traffic, audit the last transfers, and shut down every process."""
        for name in CLIENTS:
            await self._call(name, "finish")
        await self._audit()
        for name in (*CLIENTS, *MEMBERS):
            await self._stop(name)

    def _signature(self, name: str) -> str:
        return f"{name} ({self.versions[name]})"

    async def _start_member(self, name: str, version: str) -> None:
        directory = str(self._nodes.folder / name)
        signature = f"{name} ({version})"
        await self._start(name, version, "member", signature=signature, node_id=name, persistence_dir=directory)

    async def _start(self, name: str, version: str, role: str, **settings: object) -> None:
        self.versions[name] = version
        settings["cluster"] = self._nodes.folder.name
        settings["seeds"] = [node.listen for other, node in self._nodes.running.items() if other in MEMBERS]
        variables = {"PYTHONPATH": f"{self._trees[version]}{os.pathsep}{TOOLS}"}
        async with _time_limit(f"{name} did not start"):
            await self._nodes.start_script(name, Path(process.__file__), [role, settings], variables)
        await self._check_imports(name)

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
        """Call a method of `process.Member` or `process.Customer`, and return its result."""
        async with _time_limit(f"{name} did not answer the command {method!r}"):
            try:
                return await self._nodes.running[name].command(json.dumps([method, *arguments]))
            except json.JSONDecodeError:
                raise CheckError(f"{name} exited unexpectedly; {name}.log says why") from None

    async def _polls(self, failure: Callable[[], str]) -> AsyncIterator[None]:
        """Yield until the caller leaves its loop. Raise CheckError if time runs out or a process exits."""
        deadline = time.monotonic() + WAIT_SECONDS
        while time.monotonic() < deadline:
            yield
            await asyncio.sleep(POLL_SECONDS)
            for name in self._nodes.running:
                await self._call(name, "ping")
        raise CheckError(failure())

    async def _wait_until_ready(self, name: str) -> None:
        async for _ in self._polls(lambda: f"{name} did not become ready; {name}.log says why"):
            if await self._call(name, "is_ready"):
                return

    async def _wait_for_restore(self, name: str, signatures: Set[str]) -> None:
        authors = " or ".join(sorted(signatures))
        async for _ in self._polls(lambda: f"{self._signature(name)} restored no snapshot of {authors}"):
            if not signatures.isdisjoint(await self._call(name, "restored")):
                return

    async def _wait_for_progress(self) -> None:
        self.ledger.read()
        before = self.ledger.completed.copy()
        stalled = [f"{name}.{kind}" for name in CLIENTS for kind in ("transfers", "charges")]
        async for _ in self._polls(lambda: f"a majority is running, but {', '.join(stalled)} made no progress"):
            self.ledger.read()
            stalled[:] = [file for file in stalled if self.ledger.completed[file] < before[file] + PROGRESS]
            if not stalled:
                return

    async def _replay(self) -> None:
        """Resend transfers from all phases through both clients, and expect the original replies."""
        replies = list(self.ledger.replies.items())
        stride = max(1, len(replies) // REPLAYS)
        for number, original in replies[::stride]:
            for name in CLIENTS:
                reply = Reply(*await self._call(name, "submit", astuple(self.ledger.transfers[number])))
                if reply != original:
                    raise CheckError(
                        f"{name} resent transfer {number} with its idempotency key and got {reply}; "
                        f"expected {original}"
                    )

    async def _audit(self) -> None:
        """Wait until every process sees exactly the expected effects of all transfers sent so far."""
        self.ledger.read()
        numbers = set(self.ledger.transfers)
        # Reading every account is costly, so do not start before the timers are due.
        await asyncio.sleep(process.DELAY_SECONDS_MAX)
        found: list[str] = []
        for name in self._nodes.running:
            async for _ in self._polls(lambda: "\n".join(found[:20])):
                statements = await self._statements(name)
                found[:] = [f"{name}: {text}" for text in self.ledger.differences(numbers, statements)]
                if not found:
                    break

    async def _statements(self, name: str) -> list[Statement]:
        path = self._nodes.folder / f"{name}.statements"
        await self._call(name, "save_statements", str(path))
        statements: list[Statement] = pickle.loads(path.read_bytes())
        return statements


@asynccontextmanager
async def _time_limit(failure: str) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(WAIT_SECONDS):
            yield
    except TimeoutError:
        raise CheckError(f"{failure} within {WAIT_SECONDS:.0f} s; see its log") from None
