"""`Backups`: gives `casty backup` a snapshot with all that is committed, part by part."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from casty.base import platform
from casty.base.threads import run_in_thread
from casty.log.calls.leader_route import PAUSE_SECONDS
from casty.log.host import RaftHost
from casty.raft.configuration import encode_configuration
from casty.raft.types import Configuration, Snapshot

PART_BYTES: Final = 1 << 20
"""The most data in one answer."""

APPLY_SECONDS: Final = 30.0
"""How long this node may take to apply everything before it makes the snapshot."""

KEEP_SECONDS: Final = 120.0
"""A backup that asks for no part for so long has ended. Its snapshot would otherwise stay on the disk."""


class Backups:
    """The backups that are being copied from this node. Each has a number, and keeps its own snapshot."""

    def __init__(self, host: RaftHost) -> None:
        self._host = host
        self._snapshots = host.snapshots.backups
        self._asked_at: dict[int, float] = {}
        host.node.on_tick(self._tick)

    async def part(self, number: int | None, offset: int) -> dict[str, Any]:
        """A part of a backup; without a number, of a new one. Raises an error that says why there is none."""
        if number is None:
            number = platform.current().random.getrandbits(63)  # none from before a restart fits
            self._snapshots[number] = await self._snapshot()
        snapshot = self._snapshots.get(number)
        if snapshot is None:
            raise RuntimeError("there is no such backup; begin again")
        self._asked_at[number] = self._host.node.loop.time()
        data = await run_in_thread(self._host.snapshots.read, snapshot, offset, PART_BYTES)
        if offset + len(data) == snapshot.size:
            self._end(number)
        elif not data:
            raise RuntimeError(f"its snapshot is damaged: it has {offset:,} bytes; expected {snapshot.size:,}")
        return {
            "reason": "",
            "backup": number,
            "index": snapshot.last_included_index,
            "term": snapshot.last_included_term,
            "origin": encode_configuration(Configuration(snapshot.configuration.cluster_id, snapshot.origin)),
            "configuration": encode_configuration(snapshot.configuration),
            "size": snapshot.size,
            "checksum": snapshot.checksum,
            "data": data,
        }

    async def _snapshot(self) -> Snapshot:
        """A snapshot with every command that was committed before this call."""
        host, applier, loop = self._host, self._host.applier, self._host.node.loop
        end = loop.time() + APPLY_SECONDS
        await host.readiness.wait(APPLY_SECONDS)
        raft = host.raft
        assert raft is not None, "it is ready"
        index = raft.commit_index
        while applier.last_applied < index:  # a node without a callback is ready before that
            if applier.missing is not None or loop.time() >= end:
                why = f": {applier.missing}" if applier.missing is not None else ""
                raise RuntimeError(f"it has applied {applier.last_applied:,} of {index:,} entries{why}")
            await asyncio.sleep(PAUSE_SECONDS)
        for _ in range(2):  # the first call may share a snapshot that began before the last batches
            await asyncio.shield(applier.snapshotter.create())
            if raft.snapshot is not None and raft.snapshot.last_included_index >= index:
                return raft.snapshot
        raise RuntimeError(f"it has no snapshot up to entry {index:,}; begin again")

    def _tick(self) -> None:
        for number, asked_at in list(self._asked_at.items()):
            if self._host.node.loop.time() - asked_at >= KEEP_SECONDS:
                self._end(number)

    def _end(self, number: int) -> None:
        self._asked_at.pop(number, None)
        self._snapshots.pop(number, None)
