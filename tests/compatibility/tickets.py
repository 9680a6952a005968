"""An application on the log, and the function that saves what it stores in file format 8.

The fixtures name this module and its classes, so do not move or rename them.
"""

import asyncio
import tempfile
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from casty import ApplicationError, DistributedActorSystem, Request
from casty.archive import decisions
from casty.base import platform
from casty.types import Stamp
from tests.archive.faulty_bucket import FaultyBucket
from tests.compatibility.releases import DATA, read_directory
from tests.compatibility.shop import cli


@dataclass(frozen=True)
class Ticket:
    number: int
    version: int
    second: int | None
    """The cluster's time when it was issued, or None before version 2."""


@dataclass(frozen=True)
class Take(Request[Ticket]):
    name: str


class BannedError(ApplicationError):
    pass


class Queue:
    """Gives each name the next number, so a command that runs twice gets another result."""

    def __init__(self) -> None:
        self.names: list[str] = []

    def apply(self, command: Take, at: Stamp) -> Ticket:
        if command.name == "mallory":
            raise BannedError(f"after {len(self.names)} tickets")
        self.names.append(command.name)
        return Ticket(len(self.names), at.version, int(at.time) if at.version >= 2 else None)

    def setup(self, system: DistributedActorSystem, version: int = 2) -> None:
        def restore(data: bytes) -> None:
            self.names = system.decode_state(data)

        system.set_apply_callback(self.apply, version=version, clients=True)
        system.set_snapshot_callbacks(lambda: system.encode_state(self.names), restore)


@asynccontextmanager
async def node(queue: Queue, version: int = 2, **options) -> AsyncGenerator[DistributedActorSystem]:
    """Run the only member of a cluster on the simulated disk."""
    system = DistributedActorSystem("127.0.0.1", 0, [], 1, node_id="n1", persistence_dir=DATA, **options)
    queue.setup(system, version)
    async with system:
        await system.wait_ready()
        yield system


async def write_files() -> dict[str, bytes]:
    """Return two data directories, a backup and an archive, by path. `test_commands.py` lists their states.

    `unsnapshotted` has only a log. `data` has a snapshot with sessions, and each form of header after it.
    """
    files: dict[str, bytes] = {}

    def add(folder: str, contents: dict[str, bytes]) -> None:
        files.update({f"{folder}/{name}": data for name, data in contents.items()})

    async def sleep_until(second: int) -> None:
        await asyncio.sleep(second + 0.5 - platform.current().time())

    async with node(Queue(), version=0) as system:
        await system.append_command(Take("ann"))
        await sleep_until(10)
        await system.execute(Take("bob"), idempotency_key="bob")
        with suppress(BannedError):
            await system.execute(Take("mallory"), idempotency_key="mallory")
        add("unsnapshotted", read_directory())

    bucket = FaultyBucket()
    with (
        patch.object(platform.Platform, "open_bucket", staticmethod(lambda url: bucket)),
        patch.object(decisions, "CHAIN_MS", 60_000),
        tempfile.TemporaryDirectory() as folder,
    ):
        async with node(Queue(), archive="s3://backups/tickets") as system:
            await sleep_until(30)
            await system.execute(Take("cy"), idempotency_key="cy")
            await sleep_until(40)
            await system.append_command(Take("di"))
            backup = Path(folder, "backup")
            await cli(system, "backup", "create", str(backup))
            files["backup"] = backup.read_bytes()  # noqa: ASYNC240
            await sleep_until(90)  # The second chain has begun by now.
        async with node(Queue(), archive="s3://backups/tickets") as system:
            await sleep_until(100)
            await system.execute(Take("ed"), idempotency_key="ed")
            await sleep_until(110)
            await system.append_command(Take("flo"))
            add("data", read_directory())
    add("archive", bucket.objects)
    return files
