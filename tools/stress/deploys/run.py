"""Deploys each row of the manual's table of changes to the example `shop`, and rolls it back.

Each row has three processes of `casty node` and one of `casty worker`. They are restarted one after the other,
and `casty status --restarted` says when to go on. A client with the old version orders all the time, and some
orders wait with their jobs and timers until the deploy has ended. A client with the new version orders after
it.

A change is first deployed alone, and then with what the table says, if it was refused or did harm. The test
fails if

- the result of a deploy or a rollback is not the one in the table;
- a call of a client fails, or an order has the wrong outcome;
- no order ends between two restarts, unless the row lets jobs wait for a new worker;
- an order changes after its end, or a repeated checkout has an effect;
- the stock, the wallet, the charges and the parcels do not agree after a deploy.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import sys
import time
import traceback
from asyncio.subprocess import DEVNULL, PIPE, STDOUT, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import mkdtemp
from typing import Final

from casty import Client, connect
from stress.deploys.page import CLAIMS
from stress.deploys.rows import ROWS
from stress.deploys.traffic import SteadyProviders
from stress.deploys.trial import NODES, try_row
from stress.deploys.versions import Version, side_by_side
from stress.nodes import CheckError

CASTY: Final = sys.executable, "-m", "casty"
WIDTH: Final = max(map(len, ROWS))


class Processes:
    """A `Site` of real processes. Each start of a member has a new port."""

    def __init__(self, folder: Path, providers: str) -> None:
        self._folder = folder
        self._providers = providers
        self._running: dict[str, Process] = {}
        self._addresses: dict[str, str] = {}

    async def start(self, version: Version) -> None:
        await self.restart(NODES[0], version)
        await asyncio.gather(*(self.restart(node, version) for node in NODES[1:]))

    async def restart(self, node: str, version: Version) -> None:
        await self._stop(node)
        options = "--node-id", node, "--persistence-dir", node, "--expected-cluster-size", str(len(NODES))
        process = await self._start(node, version, "node", "shop:setup", *options)
        assert process.stdout is not None
        if not (ready := await process.stdout.readline()):
            raise CheckError(f"{node} did not start; its log says why")
        self._addresses[node] = json.loads(ready.removeprefix(b"READY"))["listen"]

    async def replace_worker(self, version: Version) -> None:
        await self._stop("worker")
        await self._start("worker", version, "worker", "shop_worker:setup")

    async def status(self, restarted: str | None = None) -> tuple[int, str]:
        return await self._command("status", *(["--restarted", restarted] if restarted else []))

    async def migrate(self, name: str) -> None:
        status, output = await self._command("actors", "migrate", name)
        if status != 0:
            raise CheckError(f"casty actors migrate has ended with {status}:\n{output}")

    def connect(self) -> Client:
        return connect(self._addresses.values())

    async def close(self) -> None:
        for process in self._running.values():
            with suppress(ProcessLookupError):
                process.kill()
            await process.communicate()

    @property
    def _environment(self) -> dict[str, str]:
        return os.environ | {"CASTY_SEEDS": ",".join(self._addresses.values()), "PROVIDERS": self._providers}

    async def _start(self, name: str, version: Version, *arguments: str) -> Process:
        with (self._folder / f"{name}.log").open("ab") as log:
            self._running[name] = await asyncio.create_subprocess_exec(
                *CASTY,
                *arguments,
                "--exit-on-eof",
                cwd=self._folder,
                env=self._environment | {"PYTHONPATH": str(version.folder_in(self._folder))},
                stdin=PIPE,
                stdout=PIPE,
                stderr=log,
            )
        return self._running[name]

    async def _stop(self, name: str) -> None:
        if (process := self._running.get(name)) is not None:
            await process.communicate(b"")
            self._addresses.pop(name, None)
            if process.returncode != 0:
                raise CheckError(f"{name} ended with status {process.returncode}; its log says why")

    async def _command(self, *arguments: str) -> tuple[int, str]:
        process = await asyncio.create_subprocess_exec(
            *CASTY, *arguments, env=self._environment, stdin=DEVNULL, stdout=PIPE, stderr=STDOUT
        )
        self._running[f"command {process.pid}"] = process  # so that `close` ends one that still waits
        output, _ = await process.communicate()
        with (self._folder / "operator.log").open("ab") as log:
            log.write(f"{time.strftime('%X')} $ casty {' '.join(arguments)}\n".encode() + output)
        return await process.wait(), output.decode()


@asynccontextmanager
async def _site(folder: Path, providers: SteadyProviders) -> AsyncIterator[Processes]:
    async with providers.serving() as url:
        processes = Processes(Path(mkdtemp(prefix="cluster-", dir=folder)), url)
        try:
            yield processes
        finally:
            await processes.close()


async def _passes(change: str, folder: Path, places: asyncio.Semaphore) -> bool:
    """Prints the line of a row. If it fails, the refusals and the error follow."""
    async with places:
        await asyncio.to_thread(folder.mkdir)
        began, notes = time.monotonic(), list[str]()
        try:
            seen = await try_row(ROWS[change], partial(_site, folder), notes.append)
        except Exception:
            print(f"FAIL  {change}: see {folder}", *notes, traceback.format_exc(), sep="\n", flush=True)
            return False
    passes = seen == CLAIMS[change]
    line = f"{change:{WIDTH}}  {seen.deploy:10}  {seen.rollback:10}  {time.monotonic() - began:3.0f} s"
    print("ok   " if passes else "FAIL ", line, flush=True)
    if not passes:
        print(f"the manual says {CLAIMS[change]}; see {folder}", *notes, sep="\n", flush=True)
    return passes


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("words", nargs="*", help="run only the rows whose change contains one of these")
    parser.add_argument("--jobs", type=int, default=3, help="rows to run in parallel (default: %(default)s)")


async def stress(options: argparse.Namespace, folder: Path) -> None:
    """Runs the workload. Raises CheckError."""
    changes = [each for each in CLAIMS if any(word in each for word in options.words or [""])]
    if not changes:
        raise CheckError(f"no change contains one of {options.words}")
    places = asyncio.Semaphore(options.jobs)
    print(f"      {'CHANGE':{WIDTH}}  ALONE, IT   A ROLLBACK")
    with side_by_side():
        passed = await asyncio.gather(
            *(_passes(each, folder / f"row-{number}", places) for number, each in enumerate(changes, 1))
        )
    if not all(passed):
        raise CheckError(f"{passed.count(False)} of {len(passed)} rows have failed")
