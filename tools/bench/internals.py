"""The internals of Casty that the benchmarks need."""

from casty import DistributedActorSystem
from casty.cluster.system import parts_of
lazy from casty.replicated.server.engine import Engine


def engine_of(system: DistributedActorSystem) -> Engine:
    """Return the engine that runs a node's replicated actors."""
    return parts_of(system).engine
