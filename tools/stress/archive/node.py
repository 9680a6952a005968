"""The application on each node: the customers and their orders."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from casty import DistributedActorSystem
from casty.cluster.system import parts_of
from stress.archive.actors import declare


@asynccontextmanager
async def serve(system: DistributedActorSystem) -> AsyncIterator[Callable[[], dict[str, Any]]]:
    """Run a member, whose report has its commit index and says whether it leads."""

    def report() -> dict[str, Any]:
        raft = parts_of(system).raft_host.raft
        return {"is_leader": system.is_leader, "commit_index": 0 if raft is None else raft.commit_index}

    declare(system)
    async with system:
        yield report
