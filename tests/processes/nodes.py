"""Starts node processes for tests, and reads their output, log and exit status."""

import asyncio
import contextlib
import json
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, override

import psutil
from child import Child, spawn

from tests.cluster.harness import REAL_ELECTION_SECONDS
from tests.support import ROOT
from tests.support.peers import Peer

BOUND = 30.0
"""The timeout in seconds for any wait on a process. It allows for strace and a busy machine."""


def inject_fault(fault: str, *calls: str) -> tuple[str, ...]:
    """Return a command prefix that makes strace inject `fault` into the named system calls."""
    names = ",".join(calls)
    return ("strace", "-f", "-qq", "-o", "/dev/null", "-e", f"trace={names}", "-e", f"inject={names}:{fault}")


def limit_resource(resource: str, most: int) -> tuple[str, ...]:
    """Return a command prefix that sets a resource limit, such as `RLIMIT_NOFILE`, to `most`.

    The prefix also disables coverage measurement, which needs files of its own.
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
        return psutil.Process(self.process.pid).children()[0].pid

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
        """Open a connection to the node as a scripted peer, without starting the handshake."""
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
    """Run `casty node`, or another `module`, and kill it at the end of the block if it is still running.

    `under` is a command prefix, such as strace. The log goes to `folder`, and `casty node` uses the data
    directory
    `folder / node_id`.
    """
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
"""The arguments for a single-node cluster that elects itself quickly."""

STABLE = ("--election-timeout", str(REAL_ELECTION_SECONDS), "--heartbeat-interval", "0.1")
"""The arguments for nodes that must keep their leader even on a busy machine."""


async def kv(peer: Peer, number: int, **request: Any) -> dict[str, Any]:
    """Send a request to the actor `$kv`, retrying until the node leads, and return the reply.

    Raise AssertionError if the connection closes first.
    """
    while True:
        payload = await peer.ask("$kv", request, number, timeout_ms=int(BOUND * 1000))
        answer: dict[str, Any] = payload.get("value") or {"ok": False, "code": payload["code"]}
        if answer["ok"] or answer["code"] != "not_leader":
            return answer
        await asyncio.sleep(0.02)
