"""Starts, kills and stops the node processes of the demonstration."""

from __future__ import annotations

import asyncio
import shutil
import signal
import sys
from pathlib import Path

from casty.cli.child import Child

START_SECONDS = 15.0


class NodeProcess:
    """One node process. It can be killed, and started again with the same data directory."""

    def __init__(self, node_id: str, folder: Path, *, size: int) -> None:
        self.node_id = node_id
        self.listen = ""
        self._data = folder / node_id
        self._log = folder / f"{node_id}.log"
        self._size = size
        self._child: Child | None = None

    @property
    def pid(self) -> int | None:
        return self._child.pid if self._child is not None else None

    @property
    def is_running(self) -> bool:
        return self._child is not None and not self._child.ended.done()

    async def start(self, seeds: list[str]) -> None:
        """Starts the node and waits for its READY line. Raises RuntimeError with the end of its log if there is
        none."""
        command = [sys.executable, "-m", "casty.cli.demo.member", "--node-id", self.node_id]
        command += [
            "--persistence-dir",
            str(self._data),
            "--expected-cluster-size",
            str(self._size),
            "--seeds",
            ",".join(seeds),
        ]
        command += ["--heartbeat-interval", "0.1", "--election-timeout", "0.4", "--kept-entries", "0"]
        self._child = child = await Child.start(command, {}, self._write)
        await asyncio.wait([child.ready], timeout=START_SECONDS)
        if not child.ready.done() or (ready := child.ready.result()) is None:
            self._write("")
            tail = self._log.read_text(encoding="utf-8", errors="replace")[-2000:]
            msg = f"node {self.node_id} did not start:\n{tail}"
            raise RuntimeError(msg)
        self.listen = ready["listen"]

    def _write(self, line: str) -> None:
        with self._log.open("a", encoding="utf-8") as log:
            print(line, file=log)

    async def kill(self) -> None:
        """Kills the process with SIGKILL, so that it cannot shut down or flush anything."""
        if self._child is not None:
            await self._child.end(signal.SIGKILL)

    async def destroy(self) -> None:
        """Kills the process and deletes its data."""
        await self.kill()
        await asyncio.to_thread(shutil.rmtree, self._data)

    async def stop(self) -> None:
        """Shuts the node down, and kills it if that takes too long."""
        if self._child is not None:
            await self._child.end()
