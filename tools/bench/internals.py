"""Access to Casty's internals that also works with the baseline, version 0.3."""

from __future__ import annotations

from typing import TYPE_CHECKING

from casty import DistributedActorSystem
from casty.cluster.system import parts_of

if TYPE_CHECKING:
    from casty.replicated.server.engine import Engine


def engine_of(system: DistributedActorSystem) -> Engine:
    """Return the engine that runs a node's replicated actors. Version 0.3 calls it `replicas`."""
    parts = parts_of(system)
    return vars(parts).get("replicas") or parts.engine
