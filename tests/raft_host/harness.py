"""A test application that keeps state both in an apply callback and in a replicated actor."""

import asyncio
import json
from dataclasses import dataclass
from typing import Any

from casty import DistributedActorSystem, Query, ReplicatedActor, ReplicatedContext
from casty.raft.node import Raft
from casty.testing import Cluster
from casty.types import LogPosition
from tests.raft_host.inside import raft_host_of


@dataclass(frozen=True)
class Lines(Query[list[Any]]):
    pass


class Notes(ReplicatedActor[Any]):
    """A replicated actor that records its messages, and returns them for the query `Lines`."""

    def __init__(self) -> None:
        self.lines: list[Any] = []

    async def receive(self, msg: Any, ctx: ReplicatedContext[Any]) -> None:
        if isinstance(msg, Lines):
            ctx.reply(self.lines)
        else:
            self.lines.append(msg)


def with_notes(system: DistributedActorSystem) -> None:
    system.register_type(Lines)
    system.replicate("notes", Notes)


class Values:
    """A state machine that records the commands of a node's apply callback. Set `is_held` to block it."""

    def __init__(self, system: DistributedActorSystem) -> None:
        self.seen: list[Any] = []
        self.indexes: list[int] = []
        """The log indexes of the applied commands, excluding those restored from a snapshot."""
        self.is_held = False
        system.set_apply_callback(self.apply)
        system.set_snapshot_callbacks(self.create, self.restore)

    async def apply(self, command: Any, at: LogPosition) -> None:
        while self.is_held:
            await asyncio.sleep(0.1)
        self.seen.append(command)
        self.indexes.append(at.index)

    async def create(self) -> bytes:
        return json.dumps(self.seen).encode()

    def restore(self, data: bytes) -> None:
        self.seen = json.loads(data)


class Members(dict[str, Values]):
    """A `setup` for `Cluster.start` that installs `Notes` and a new `Values` on each node, keyed by node id."""

    def __init__(self, kind: type[Values] = Values) -> None:
        self.kind = kind
        self.without_callback: set[str] = set()

    def __call__(self, system: DistributedActorSystem) -> None:
        with_notes(system)
        if system.node_id not in self.without_callback:
            self[str(system.node_id)] = self.kind(system)


async def commit(cluster: Cluster, command: object, timeout: float = 5.0) -> None:
    """Append a command on the current leader, retrying for up to a minute while the node refuses it."""

    async def append(system: DistributedActorSystem) -> bool:
        return await system.append_command(command, timeout=timeout)

    async with asyncio.timeout(60):
        while not await cluster.run_on(await cluster.leader(), append):
            await asyncio.sleep(0.1)


def raft_of(system: DistributedActorSystem) -> Raft:
    """Return the Raft core of a running member."""
    raft = raft_host_of(system).raft
    assert raft is not None
    return raft
