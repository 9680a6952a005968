"""`casty erase` with real nodes and real files."""

import sys
from collections.abc import Iterable
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest

from casty import connect
from tests.cli.commands import casty
from tests.cluster.harness import free_port
from tests.processes.nodes import BOUND, STABLE, NodeProcess, node
from tests.replicated.admin.test_erasure import SECRET, Order
from tests.support import run

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(180)]


def open_files(pid: int, directory: Path) -> list[Path]:
    """Return links to the files that a process has open in `directory`, even removed ones. Needs Linux."""
    links = []
    # psutil leaves out the files that were removed.
    for link in Path(f"/proc/{pid}/fd").glob("*"):
        with suppress(FileNotFoundError):
            if link.readlink().parent == directory.resolve():
                links.append(link)
    return links


def has_secret(files: Iterable[Path]) -> bool:
    for file in files:
        with suppress(FileNotFoundError):
            if file.is_file() and SECRET.encode() in file.read_bytes():
                return True
    return False


@pytest.mark.parametrize("is_paged", [False, True], ids=["in memory", "paged"])
def test_no_file_has_the_data_of_a_deleted_actor(tmp_path: Path, is_paged: bool) -> None:
    """[ACTOR-92], STORE-29."""
    nodes = list[NodeProcess]()

    def holders(pattern: str = "*") -> set[str]:
        return {each.name for each in tmp_path.glob("n?") if has_secret(each.glob(pattern))}

    def has_open_copy() -> list[bool]:
        return [has_secret(open_files(each.pid, tmp_path / f"n{number}")) for number, each in enumerate(nodes)]

    async def main() -> None:
        ports = [str(free_port()) for _ in range(3)]
        seeds = [f"127.0.0.1:{port}" for port in ports]
        option = ("--seeds", ",".join(seeds))
        limit = ("--max-store-size", "1000000") if is_paged else ()
        async with AsyncExitStack() as stack:
            for number, port in enumerate(ports):
                arguments = (
                    "tests.replicated.admin.test_erasure:setup",
                    "--port",
                    port,
                    *option,
                    *limit,
                    *STABLE,
                )
                nodes.append(await stack.enter_async_context(node(tmp_path, *arguments, node_id=f"n{number}")))
            for each in nodes:
                await each.ready()
            client = await stack.enter_async_context(connect(seeds))
            order = client.ref("order/1", Order)
            await order.ask(SECRET, timeout=BOUND, idempotency_key="first")
            await client.ref(f"order/{SECRET}", Order).ask(SECRET, timeout=BOUND)
            keys = ["1", SECRET]
            if is_paged:
                # Each of these actors fills a block, so the index lists their names.
                large = [f"{SECRET} {number}" for number in range(3)]
                keys += large
                for key in (*large, *range(100, 200)):
                    await client.ref(f"order/{key}", Order).ask("x" * 20_000, timeout=BOUND)
            assert (await casty("erase", *option)).status == 0
            assert holders() == {"n0", "n1", "n2"}, "the actors still exist"
            if is_paged:
                assert holders("*.idx") == {"n0", "n1", "n2"}
                assert all(has_open_copy()) or sys.platform != "linux"
            for key in keys:
                await client.ref(f"order/{key}", Order).ask("delete", timeout=BOUND)
            done = await casty("erase", *option)
            assert (done.status, done.out.count(": erased"), holders()) == (0, 3, set())
            assert not any(has_open_copy())

    run(main())
