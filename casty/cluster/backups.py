"""Serves an up-to-date snapshot to `casty backup create`, in chunks."""

import asyncio
from typing import Any, Final

from casty.base import platform
from casty.base.threads import run_in_thread
from casty.raft.configuration import encode_configuration
from casty.raft.types import Configuration, Snapshot
from casty.raft_host.calls.leader_route import PAUSE_SECONDS
from casty.raft_host.disk.file_formats import format_of_snapshot
from casty.raft_host.host import RaftHost

PART_BYTES: Final = 1 << 20
"""Maximum size of the chunk in one response."""

APPLY_SECONDS: Final = 30.0
"""How long a member that is behind may go without applying an entry before it refuses the backup."""

KEEP_SECONDS: Final = 120.0
"""Idle time after which a backup is considered abandoned, so that its snapshot can be deleted."""


class Backups:
    """Tracks the backups being downloaded from this node.

    Each download is identified by a number, and keeps its snapshot available while in progress.
    """

    def __init__(self, host: RaftHost) -> None:
        self._host = host
        self._snapshots = host.snapshots.backups
        self._asked_at: dict[int, float] = {}
        host.node.on_tick(self._tick)

    async def part(self, number: int | None, offset: int, newest_format: int) -> dict[str, Any]:
        """Return the chunk of a backup at byte `offset`. Start a new backup if `number` is None.

        `newest_format` is the newest file format that the caller can write.
        """
        if number is None:
            # A random number cannot be confused with one issued before a restart.
            number = platform.current().random.getrandbits(63)
            self._snapshots[number] = await self.current_snapshot()
        snapshot = self._snapshots.get(number)
        if snapshot is None:
            raise RuntimeError(f"no such backup is in progress: {number}; start a new backup")
        self._asked_at[number] = self._host.node.loop.time()
        data = await run_in_thread(self._host.snapshots.read, snapshot, offset, PART_BYTES)
        # The caller would label the backup with an older format, and its release would report it as damaged.
        if not offset and (needed := format_of_snapshot(data)) > newest_format:
            self._end(number)
            raise RuntimeError(f"the backup needs file format {needed}; use the members' version of `casty`")
        if offset + len(data) == snapshot.size:
            self._end(number)
        elif not data:
            raise RuntimeError(
                f"the node's snapshot is damaged: it has {offset:,} bytes; expected {snapshot.size:,}"
            )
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

    async def current_snapshot(self) -> Snapshot:
        """Return a snapshot that includes every command committed before this call."""
        host = self._host
        applier = self._host.applier
        loop = self._host.node.loop
        await self._wait_until_ready()
        end = loop.time() + APPLY_SECONDS
        raft = host.raft
        assert raft is not None, "it is ready"
        index = raft.commit_index
        while applier.last_applied < index:  # Without an apply callback, being ready does not imply this.
            if applier.missing is not None or loop.time() >= end:
                why = f": {applier.missing}" if applier.missing is not None else ""
                text = f"the node has applied {applier.last_applied:,} of {index:,} entries{why}"
                raise RuntimeError(applier.monitor.explain(text))
            applied = applier.last_applied
            await asyncio.sleep(PAUSE_SECONDS)
            if applier.last_applied > applied:
                end = loop.time() + APPLY_SECONDS
        for _ in range(2):  # the first call may share a snapshot that began before the last batches
            await asyncio.shield(applier.snapshotter.create())
            if raft.snapshot is not None and raft.snapshot.last_included_index >= index:
                return raft.snapshot
        raise RuntimeError(f"the node has no snapshot up to entry {index:,}; run the command again")

    async def _wait_until_ready(self) -> None:
        """Wait for this member to catch up. Raises TimeoutError if it stops applying entries."""
        while True:
            applied = self._host.applier.last_applied
            try:
                await self._host.readiness.wait(APPLY_SECONDS)
            except TimeoutError:
                if self._host.applier.last_applied == applied or self._host.applier.missing is not None:
                    raise
            else:
                return

    def _tick(self) -> None:
        for number, asked_at in list(self._asked_at.items()):
            if self._host.node.loop.time() - asked_at >= KEEP_SECONDS:
                self._end(number)

    def _end(self, number: int) -> None:
        self._asked_at.pop(number, None)
        self._snapshots.pop(number, None)
