"""The internals of `casty.log`, for tests that cannot use public names."""

from __future__ import annotations

from casty import DistributedActorSystem
from casty.cluster.system import parts_of
from casty.log.host import RaftHost
from casty.raft.node import Raft


def raft_host_of(system: DistributedActorSystem) -> RaftHost:
    return parts_of(system).raft_host


def core_of(system: DistributedActorSystem) -> Raft:
    """Return the Raft core of a running member."""
    raft = raft_host_of(system).raft
    assert raft is not None
    return raft
