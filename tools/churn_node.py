"""One node of `tools/churn.py`, with its clients.

The argument is `Settings` as a JSON object. The node prints its address. It answers each line of standard input
with its state, and ends when standard input is closed. The line is the number of seconds that each write to the
disk takes longer from now on.
"""

from __future__ import annotations

import asyncio
import json
import logging
import sys
import time
from contextlib import redirect_stderr
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from child import read_line
from churn_clients import Clients
from churn_machines import Banks, Journal, Journaled

from casty import DistributedActorSystem
from casty.base import platform
from casty.base.disk import Disk
from casty.cli.node.kv import KeyValue
from casty_console import program


@dataclass(frozen=True)
class Settings:
    node_id: str
    folder: str
    advertise: str
    """The address at which others reach this node."""
    seeds: list[str]
    size: int
    """The expected size of the cluster."""
    is_member: bool
    has_disk: bool
    election_seconds: float
    first_client: int
    """The number of this node's first client."""


class SlowDisk(Disk):
    """Each sync of the log takes `seconds` longer."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def sync_data(self, fd: int) -> None:
        time.sleep(self.seconds)
        super().sync_data(fd)


def state_of(system: DistributedActorSystem) -> dict[str, Any]:
    return {
        "applied": system.last_applied,
        "store": str(system._parts.node.identity.store_id),
        "members": [[each.node_id, each.role, str(each.store_id)] for each in system.members],
    }


async def run(settings: Settings) -> None:
    """Runs the node until its standard input ends."""
    disk = platform.current().disk = SlowDisk()
    folder = Path(settings.folder)
    files = f"{settings.node_id}.{settings.first_client}"
    system = DistributedActorSystem(
        "127.0.0.1",
        0,
        settings.seeds,
        settings.size,
        node_id=settings.node_id,
        cluster=folder.name,
        member=settings.is_member,
        advertise=settings.advertise,
        persistence_dir=folder / settings.node_id if settings.has_disk else None,
        heartbeat_interval=settings.election_seconds / 4,
        election_timeout=settings.election_seconds,
        snapshot_every=200,
        kept_entries=50,
    )
    journal = Journal(folder / f"{files}.journal")
    machines = {"kv": Journaled(KeyValue(), journal), "bank": Journaled(Banks(), journal)}
    for name, machine in machines.items():
        system.replicate(name, machine)
    clients = Clients(
        system,
        machines,
        folder / f"{files}.history",
        first=settings.first_client,
        is_member=settings.is_member,
    )
    async with system:
        working = asyncio.create_task(clients.run())
        print(system.listen, flush=True)
        while line := await read_line():
            disk.seconds = float(line)
            print(json.dumps(state_of(system)), flush=True)
    clients.is_ending = True
    await working


@program
def main() -> int:
    """Runs the node. Its log is a file next to its directory."""
    settings = Settings(**json.loads(sys.argv[1]))
    path = Path(settings.folder, f"{settings.node_id}.log")
    with path.open("a", buffering=1, encoding="utf-8") as log, redirect_stderr(log):
        logging.basicConfig(stream=log, level="INFO", format="%(asctime)s %(levelname)s %(message)s")
        asyncio.run(run(settings))
    return 0


if __name__ == "__main__":
    sys.exit(main())
