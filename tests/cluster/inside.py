"""The internals of `casty.cluster`, for tests that cannot use public names."""

from __future__ import annotations

from casty import DistributedActorSystem
from casty.cluster.parts import Parts
from casty.cluster.system import parts_of


def node_parts(system: DistributedActorSystem) -> Parts:
    return parts_of(system)
