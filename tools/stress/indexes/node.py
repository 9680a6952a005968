"""The application on each node: the tickets, with or without their indexes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from casty import DistributedActorSystem
from casty.cluster.system import parts_of
from casty.replicated.store.index_keys import COMPLETE, NOT_STARTED, stored_indexes
from stress.indexes.actors import declare


@asynccontextmanager
async def serve(
    system: DistributedActorSystem, *, has_indexes: bool
) -> AsyncIterator[Callable[[], dict[str, Any]]]:
    """Run a member, whose report says whether it leads and whether it has a half-built index."""

    def report() -> dict[str, Any]:
        indexes = stored_indexes(parts_of(system).engine.store.data)
        is_building = any(state.position not in (NOT_STARTED, COMPLETE) for _, state in indexes)
        return {"is_leader": system.is_leader, "is_building": is_building}

    declare(system, has_indexes=has_indexes)
    async with system:
        yield report
