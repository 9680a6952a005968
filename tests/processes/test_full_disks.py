"""Three real nodes on small file systems, which the log and another program fill."""

import asyncio
from contextlib import AsyncExitStack
from itertools import count, cycle
from pathlib import Path
from typing import Any

import pytest

from conformance.harness.node.disk import SmallDisk
from tests.cli.commands import PAUSE_SECONDS, casty_until
from tests.cluster.harness import free_port
from tests.processes.nodes import BOUND, STABLE, NodeProcess, node
from tests.support import run
from tests.support.peers import Peer

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(180), pytest.mark.needs("tmpfs")]


async def shell(disk: SmallDisk, command: str) -> None:
    process = await asyncio.create_subprocess_exec(*disk.under, "sh", "-c", f"cd {disk.place} && {command}")
    await process.wait()


class Writer:
    """A client of the actor `$kv` that tries the nodes in turn until it finds the leader."""

    def __init__(self, nodes: list[NodeProcess]) -> None:
        self._nodes = cycle(nodes)
        self._numbers = count(1)
        self._peer: Peer | None = None

    async def ask(self, **request: Any) -> dict[str, Any]:
        while True:
            if self._peer is None:
                self._peer = await next(self._nodes).connect(f"peer{next(self._numbers)}")
                await self._peer.greet()
            payload = await self._peer.ask("$kv", request, next(self._numbers), timeout_ms=int(BOUND * 1000))
            answer: dict[str, Any] = payload["value"]
            if answer.get("code") not in ("not_leader", "uncertain"):
                return answer
            self.close()
            await asyncio.sleep(PAUSE_SECONDS)

    def close(self) -> None:
        """Close the connection. The node would drop an idle one, because this client answers no pings."""
        if self._peer is not None:
            self._peer.close()
            self._peer = None

    async def retry_until_ok(self, **request: Any) -> Any:
        while not (answer := await self.ask(**request))["ok"]:
            assert "disk space is too low" in answer["text"]
            await asyncio.sleep(PAUSE_SECONDS)
        return answer["value"]


def test_the_disks_fill_up_and_are_freed_again(tmp_path: Path) -> None:
    """REQUEST-9, PERSIST-8: No node exits while the disks are full, and no acknowledged write is lost."""

    async def main(stack: AsyncExitStack) -> None:
        ports = [str(free_port()) for _ in range(3)]
        seeds = ("--seeds", ",".join(f"127.0.0.1:{port}" for port in ports))
        disks = list[SmallDisk]()
        nodes = list[NodeProcess]()
        for number, port in enumerate(ports):
            disks.append(disk := await SmallDisk.make(tmp_path / f"n{number}", "16m"))
            stack.push_async_callback(disk.close)
            started = node(tmp_path, "--port", port, *seeds, *STABLE, node_id=f"n{number}", under=disk.under)
            nodes.append(await stack.enter_async_context(started))
        for each in nodes:
            await each.ready()
        writer = Writer(nodes)
        stack.callback(writer.close)
        for number in range(60):  # more than a disk holds
            await writer.retry_until_ok(op="put", key="large", value=bytes(300_000))
            await writer.retry_until_ok(op="put", key=f"k{number}", value=number)
        writer.close()
        for disk in disks:
            await shell(disk, "cat /dev/zero > other 2> /dev/null")
        late = asyncio.create_task(writer.retry_until_ok(op="put", key="late", value=bytes(300_000)))
        while True:
            report = (await casty_until(2, "status", *seeds)).out
            if "n0, n1 and n2 have a full disk." in report and "It has 0 B free" in report:
                break
            await asyncio.sleep(PAUSE_SECONDS)
        for disk in disks:
            await shell(disk, "rm other")
        await late
        assert [await writer.retry_until_ok(op="get", key=f"k{number}") for number in range(60)] == list(
            range(60)
        )
        assert [each.process.returncode for each in nodes] == [None] * 3

    async def closed() -> None:
        async with AsyncExitStack() as stack:
            await main(stack)

    run(closed(), timeout=150)
