"""The internals of `casty.raft_host`, for tests that cannot use public names."""

import asyncio
from collections.abc import Callable
from typing import Any

from casty import DistributedActorSystem
from casty.cluster.system import parts_of
from casty.raft.node import Raft
from casty.raft.types import Snapshot
from casty.raft_host.host import RaftHost


def raft_host_of(system: DistributedActorSystem) -> RaftHost:
    return parts_of(system).raft_host


def core_of(system: DistributedActorSystem) -> Raft:
    """Return the Raft core of a running member."""
    raft = raft_host_of(system).raft
    assert raft is not None
    return raft


def stall_entries(system: DistributedActorSystem, is_stalled: Callable[[], bool]) -> None:
    """Keep a member's store from applying log entries whenever `is_stalled` returns True."""
    applier: Any = raft_host_of(system).applier
    must_wait = applier._must_wait
    applier._must_wait = lambda item: is_stalled() or must_wait(item)


def stall_snapshots(system: DistributedActorSystem, is_stalled: Callable[[], bool]) -> None:
    """Keep a member's store from restoring a snapshot whenever `is_stalled` returns True."""
    applier: Any = raft_host_of(system).applier
    restore = applier._restore

    async def restore_later(snapshot: Snapshot) -> None:
        while is_stalled():
            await asyncio.sleep(0.01)
        await restore(snapshot)

    applier._restore = restore_later
