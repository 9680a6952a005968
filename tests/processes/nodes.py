"""Starts node processes like a launcher, and reads their output, log and exit status."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, override

from child import Child, spawn

from tests.cluster.harness import REAL_ELECTION_SECONDS
from tests.support import ROOT
from tests.support.peers import Peer

BOUND = 30.0
"""Seconds within which a process has done whatever it is waited for, under strace and on a busy machine."""


def injecting(fault: str, *calls: str) -> tuple[str, ...]:
    """What comes before a command for strace to do that to these system calls of it."""
    names = ",".join(calls)
    return ("strace", "-f", "-qq", "-o", "/dev/null", "-e", f"trace={names}", "-e", f"inject={names}:{fault}")


def limited(resource: str, most: int) -> tuple[str, ...]:
    """What comes before a command for it to have no more of a resource: `RLIMIT_…`.

    Its coverage is not measured, because that needs files of its own.
    """
    limit = f"import os, resource, sys; resource.setrlimit(resource.{resource}, ({most}, {most}))"
    code = f"{limit}; os.environ.pop('COVERAGE_PROCESS_CONFIG', None); os.execv(sys.argv[1], sys.argv[1:])"
    return (sys.executable, "-c", code)


class NodeProcess(Child):
    """A process that runs `casty node` or another module. Waiting for it fails after `BOUND` seconds."""

    def __init__(self, process: asyncio.subprocess.Process, log: Path, *, is_traced: bool) -> None:
        super().__init__(process)
        self._log = log
        self._is_traced = is_traced
        self.peers: list[Peer] = []

    @property
    @override
    def pid(self) -> int:
        """The process id of the node itself, even if it runs as a child of strace."""
        if not self._is_traced:
            return self.process.pid
        strace = self.process.pid
        return int(Path(f"/proc/{strace}/task/{strace}/children").read_text().split()[0])

    @property
    def log(self) -> str:
        """Everything that the process has written to standard error so far."""
        return self._log.read_text()

    @override
    async def read_line(self) -> str:
        async with asyncio.timeout(BOUND):
            return await super().read_line()

    @override
    async def wait(self) -> int:
        async with asyncio.timeout(BOUND):
            return await super().wait()

    async def ready(self) -> None:
        """Wait for the node's READY line, and store the address from it in `listen`."""
        line = await self.read_line()
        assert line.startswith("READY "), f"{line!r}\n{self.log}"
        self.listen = json.loads(line.removeprefix("READY "))["listen"]

    async def connect(self, node_id: str = "peer") -> Peer:
        """A connection before the hellos."""
        host, _, port = self.listen.rpartition(":")
        peer = Peer(*await asyncio.open_connection(host, int(port)), node_id, cluster="casty")
        self.peers.append(peer)
        return peer


@contextlib.asynccontextmanager
async def node(
    folder: Path,
    *arguments: str,
    node_id: str = "n1",
    under: tuple[str, ...] = (),
    module: str = "casty",
) -> AsyncIterator[NodeProcess]:
    """A node that is started, and killed in the end if it still runs. Its directory is `folder / node_id`."""
    if module == "casty":
        arguments = ("node", "--node-id", node_id, "--persistence-dir", str(folder / node_id), *arguments)
    log = folder / f"{node_id}.log"
    with log.open("ab") as errors:
        process = await spawn(*under, sys.executable, "-m", module, *arguments, cwd=ROOT, stderr=errors)
    started = NodeProcess(process, log, is_traced=under[:1] == ("strace",))
    try:
        yield started
    finally:
        # A socket that a failed test leaves open would fail a later test with a ResourceWarning.
        for peer in started.peers:
            peer.close()
        await started.kill()


ALONE = ("--expected-cluster-size", "1", "--election-timeout", "0.1", "--heartbeat-interval", "0.03")
"""Arguments of a node that soon leads itself."""

STABLE = ("--election-timeout", str(REAL_ELECTION_SECONDS), "--heartbeat-interval", "0.1")
"""Arguments of nodes that must keep their leader, also on a busy machine."""


async def kv(peer: Peer, number: int, **request: Any) -> dict[str, Any]:
    """What `$kv` answers, once there is a leader. AssertionError if the connection ends first."""
    while True:
        payload = await peer.ask("$kv", request, number, timeout_ms=int(BOUND * 1000))
        answer: dict[str, Any] = payload.get("value") or {"ok": False, "code": payload["code"]}
        if answer["ok"] or answer["code"] != "not_leader":
            return answer
        await asyncio.sleep(0.02)
