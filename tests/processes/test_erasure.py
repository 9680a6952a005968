"""`casty erase` with real nodes and real files."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from casty import connect
from tests.cli.commands import casty
from tests.cluster.harness import free_port
from tests.processes.nodes import BOUND, STABLE, NodeProcess, node
from tests.replicated.admin.test_erasure import SECRET, Order
from tests.support import run

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(180)]


def test_no_file_has_the_data_of_a_deleted_actor(tmp_path: Path) -> None:
    """[ACTOR-92], STORE-29."""

    def holders() -> set[str]:
        return {file.parent.name for file in tmp_path.glob("n?/*") if SECRET.encode() in file.read_bytes()}

    async def main() -> None:
        ports = [str(free_port()) for _ in range(3)]
        seeds = [f"127.0.0.1:{port}" for port in ports]
        option = ("--seeds", ",".join(seeds))
        async with AsyncExitStack() as stack:
            nodes = list[NodeProcess]()
            for number, port in enumerate(ports):
                arguments = "tests.replicated.admin.test_erasure:setup", "--port", port, *option, *STABLE
                nodes.append(await stack.enter_async_context(node(tmp_path, *arguments, node_id=f"n{number}")))
            for each in nodes:
                await each.ready()
            client = await stack.enter_async_context(connect(seeds))
            order = client.ref("order/1", Order)
            await order.ask(SECRET, timeout=BOUND, idempotency_key="first")
            await client.ref(f"order/{SECRET}", Order).ask(SECRET, timeout=BOUND)
            assert (await casty("erase", *option)).status == 0
            assert holders() == {"n0", "n1", "n2"}, "the actors still exist"
            for key in ("1", SECRET):
                await client.ref(f"order/{key}", Order).ask("delete", timeout=BOUND)
            done = await casty("erase", *option)
            assert (done.status, done.out.count(": erased"), holders()) == (0, 3, set())

    run(main())
