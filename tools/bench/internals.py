"""The internals of Casty that the benchmarks need."""

from typing import TYPE_CHECKING

from casty import DistributedActorSystem
from casty.cluster.system import parts_of

if TYPE_CHECKING:
    from casty.replicated.server.engine import Engine


def engine_of(system: DistributedActorSystem) -> Engine:
    """Return the engine that runs a node's replicated actors."""
    return parts_of(system).engine
