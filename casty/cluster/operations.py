"""`$cluster`, an actor on every member, through which operators see and change the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any

from casty.actor import Actor, Context
from casty.cluster.leader_calls import LeaderCalls
from casty.cluster.members import members_of
from casty.cluster.raft_host import RaftHost
from casty.raft.configuration import encode_configuration
from casty.raft.types import Configuration
from casty.runtime.threads import run_in_thread

PART_BYTES = 1 << 20
"""The most data in one answer."""

SNAPSHOT_SECONDS = 30.0
"""How long this node may take to apply everything before it makes a snapshot for a backup."""


class Operations(Actor[dict[str, Any]]):
    """Answers `status` and `snapshot`, and carries out `change` and `transfer` if this node leads."""

    def __init__(self, host: RaftHost, calls: LeaderCalls) -> None:
        self._host = host
        self._calls = calls
        self._tasks: set[asyncio.Task[None]] = set()

    def on_error(self, exc: Exception) -> bool:
        return True

    async def receive(self, msg: dict[str, Any], ctx: Context[dict[str, Any]]) -> None:
        if msg.get("op") == "status":
            ctx.reply(status(self._host))
            return
        answer = self._part(msg) if msg.get("op") == "snapshot" else self._calls.perform(msg)
        task = asyncio.ensure_future(_reply(ctx, answer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _part(self, request: dict[str, Any]) -> dict[str, Any]:
        """A part of a snapshot. Without an index, it is a new one with all that is committed now."""
        index, offset, raft = request.get("index"), int(request.get("offset", 0)), self._host.raft
        if index is None and raft is not None:
            await self._host.readiness.wait(SNAPSHOT_SECONDS)
            await self._host.create_snapshot()
            self._host.snapshots.backup = raft.snapshot
        snapshot = self._host.snapshots.backup
        if snapshot is None or index not in (None, snapshot.last_included_index):
            return {"reason": "there is no such snapshot; begin again"}
        data = await run_in_thread(self._host.snapshots.read, snapshot, offset, PART_BYTES)
        if offset + len(data) == snapshot.size:
            self._host.snapshots.backup = None
        return {
            "reason": "",
            "index": snapshot.last_included_index,
            "term": snapshot.last_included_term,
            "origin": encode_configuration(Configuration(snapshot.configuration.cluster_id, snapshot.origin)),
            "configuration": encode_configuration(snapshot.configuration),
            "size": snapshot.size,
            "checksum": snapshot.checksum,
            "data": data,
        }

    async def on_stop(self) -> None:
        for task in self._tasks:
            task.cancel()


async def _reply(ctx: Context[dict[str, Any]], answer: Awaitable[dict[str, Any]]) -> None:
    """Replies when the answer is there. Meanwhile the actor answers others."""
    try:
        ctx.reply(await answer)
    except Exception as error:
        ctx.reply({"result": "refused", "reason": str(error) or repr(error), "leader": None})


def status(host: RaftHost) -> dict[str, Any]:
    """The state of one node, for `casty status`."""
    raft, node, connections = host.raft, host.node, host.connections
    identity = node.identity
    answer: dict[str, Any] = {
        "node": identity.node_id,
        "address": str(node.advertise),
        "cluster": identity.cluster,
        "cluster_id": host.cluster_id,
        "disk": host.directory is not None,
        "failure": str(node.failure.error) if node.failure.error is not None else None,
        "difference": host.difference,
        "stale": connections.refusals.stale,
        "leader": host.leader_id,
        "role": "none",
        "store": identity.store_id,
        "servers": sorted(server.node_id for server in connections.address_book.discovered(node.loop.time())),
        "members": [],
        "outlook": None,
    }
    if raft is not None:
        answer["members"] = [
            [each.node_id, each.role, each.store_id, each.address, each.is_connected]
            for each in members_of(raft, node, connections)
        ]
        now, machine = raft.status(), host.state_machine
        if raft.leader is None:
            answer["outlook"] = ": ".join(host.readiness.prospects(raft))
        answer |= {
            "state": str(now.membership_state),
            "role": str(now.role),
            "term": now.term,
            "last": now.last_log_index,
            "commit": now.commit_index,
            "applied": machine.last_applied if machine.machines.is_active else now.commit_index,
            "snapshot": now.snapshot_index,
            "replaces": host.options.replace_lost_disks,
        }
    return answer
