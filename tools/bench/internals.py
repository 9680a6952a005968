"""The internals of Casty that the benchmarks need."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgpack

from casty import DistributedActorSystem
from casty.cluster.system import parts_of

if TYPE_CHECKING:
    from casty.replicated.server.engine import Engine


def engine_of(system: DistributedActorSystem) -> Engine:
    """Return the engine that runs a node's replicated actors."""
    return parts_of(system).engine


async def ask_job_queue(system: DistributedActorSystem, kind: type, message: list[object]) -> Any:
    """Send a worker's message (spec JOB-1) to the queue of a job class, and return the reply."""
    client = parts_of(system).replica_client
    queue = f"$jobs/{kind.__module__}:{kind.__qualname__}"
    response = await client.session.call(queue, msgpack.packb(message), None, 60)
    return client.reply_in(response, queue, message)
