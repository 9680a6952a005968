"""When a disk fails or hangs, the process exits promptly, logs one line and keeps its guarantees."""

import asyncio
import errno
import os
import signal
from pathlib import Path

import pytest

from tests.processes.nodes import ALONE, inject_fault, kv, limit_resource, node
from tests.support import run
from tests.support.peers import Peer

pytestmark = [pytest.mark.processes, pytest.mark.timeout(120)]

traced = pytest.mark.needs("strace")

FAILS_ONCE = inject_fault("error=EIO:when=12", "fdatasync")
"""A command prefix that fails the twelfth sync, which comes after startup and the first election.

The next sync would succeed, so a retry would hide the error.
"""

FULL_DISK = limit_resource("RLIMIT_FSIZE", 700 << 10)
"""A command prefix that simulates a full disk by limiting the size of files."""

FAILING = [
    pytest.param(FAILS_ONCE, os.strerror(errno.EIO), marks=traced, id="EIO"),
    (FULL_DISK, os.strerror(errno.EFBIG)),
]


async def increment_until_failure(peer: Peer) -> int:
    """Increment a counter until a request fails, and return the number of acknowledged increments."""
    count = 0
    try:
        while (await kv(peer, count + 1, op="incr", key="n", value=1))["ok"]:
            count += 1
            padding = await kv(peer, 1_000_000 + count, op="put", key="padding", value=bytes(20_000))
            if not padding["ok"]:
                break
    except AssertionError, ConnectionError:
        pass  # The connection closed before the last reply.
    return count


@pytest.mark.slow
@pytest.mark.parametrize(("under", "reason"), FAILING, ids=["EIO", "full disk"])
def test_disk_error_exits_with_its_status_and_one_log_line(
    under: tuple[str, ...], reason: str, tmp_path: Path
) -> None:
    """PERSIST-4: The node exits with status 74 without retrying. Acknowledged commands survive a restart."""

    async def main() -> None:
        async with node(tmp_path, *ALONE, under=under) as failing:
            await failing.ready()
            peer = await failing.connect()
            await peer.greet()
            acknowledged = await increment_until_failure(peer)
            assert acknowledged > 0
            assert await failing.wait() == 74, failing.log
            assert await failing.read_line() == ""
            peer.close()
            lines = failing.log.splitlines()
            errors = [line for line in lines if line.startswith("casty node: ")]
            assert errors == [lines[-1]]
            assert str(tmp_path / "n1") in errors[0]
            assert reason in errors[0]
            assert "Traceback" not in failing.log
            assert sum("Raft has stopped on node n1: " in line for line in lines) == 1
        async with node(tmp_path, *ALONE) as restarted:
            await restarted.ready()
            peer = await restarted.connect()
            await peer.greet()
            count = (await kv(peer, 1, op="get", key="n"))["value"]
            assert acknowledged <= count <= acknowledged + 1
            peer.close()

    run(main(), timeout=100)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("mode", "under", "reason"),
    [
        pytest.param("block", FAILS_ONCE, os.strerror(errno.EIO), marks=traced),
        ("serve", FULL_DISK, os.strerror(errno.EFBIG)),
    ],
    ids=["block-EIO", "serve-full disk"],
)
def test_a_disk_error_is_raised_by_the_block_and_by_all_calls(
    mode: str, under: tuple[str, ...], reason: str, tmp_path: Path
) -> None:
    """PERSIST-4: `async with`, `serve()`, the call in flight and every later call all report the disk error."""

    async def main() -> None:
        directory = str(tmp_path / "d")
        async with node(tmp_path, mode, directory, under=under, module="tests.processes.scribe") as scribe:
            assert await scribe.read_line() == "READY\n", scribe.log
            output = [await scribe.read_line() for _ in range(5)]
            assert await scribe.wait() == 0, scribe.log
        assert [line.split()[0] for line in output] == ["APPEND", "LATER", "LATER", "LATER", "RAISED"]
        assert output[-1].startswith(f"RAISED StorageError {directory}: ")
        assert all(reason in line and directory in line for line in output)

    run(main(), timeout=100)


HANGING = "tests.processes.hanging_disk"


@pytest.mark.extended
async def test_node_exits_although_its_disk_hangs(tmp_path: Path) -> None:
    """LAUNCH-4: SIGTERM stops a node whose log sync hangs, and the node acknowledges no unsynced command."""
    data = ("--node-id", "n1", "--persistence-dir", str(tmp_path / "n1"))
    async with node(tmp_path, "sync_data", "24", *data, *ALONE, module=HANGING) as hanging:
        await hanging.ready()
        peer = await hanging.connect()
        await peer.greet()
        counting = asyncio.create_task(increment_until_failure(peer))
        assert await hanging.read_line() == "HANGS\n"
        hanging.signal(signal.SIGTERM)
        assert await hanging.wait() == 0
        acknowledged = await counting
        assert acknowledged > 0
        assert hanging.log.count("the disk of node n1 has hung for 5 s") == 1
        assert "Traceback" not in hanging.log
        peer.close()
    async with node(tmp_path, *ALONE) as restarted:
        await restarted.ready()
        peer = await restarted.connect()
        await peer.greet()
        assert acknowledged <= (await kv(peer, 1, op="get", key="n"))["value"] <= acknowledged + 1
        peer.close()


@pytest.mark.extended
async def test_node_exits_although_a_snapshot_hangs(tmp_path: Path) -> None:
    """LAUNCH-4: A hanging snapshot thread blocks neither commits nor the shutdown."""
    data = ("--node-id", "n1", "--persistence-dir", str(tmp_path / "n1"))
    compacting = ("--snapshot-every", "1")
    # The first two renames create the log and its marker.
    async with node(tmp_path, "rename", "2", *data, *ALONE, *compacting, module=HANGING) as hanging:
        await hanging.ready()
        peer = await hanging.connect()
        await peer.greet()
        assert (await kv(peer, 1, op="put", key="a", value=1))["ok"]
        assert await hanging.read_line() == "HANGS\n"
        assert (await kv(peer, 2, op="put", key="a", value=2))["ok"]  # commits continue
        hanging.signal(signal.SIGTERM)
        assert await hanging.wait() == 0
        assert hanging.log.count("the disk of node n1 has hung for 5 s") == 1
        peer.close()


@pytest.mark.slow
@pytest.mark.parametrize("call", ["make_directory", "lock_directory", "lock_file", "sync", "rename"])
async def test_a_signal_stops_a_node_that_hangs_in_its_start(call: str, tmp_path: Path) -> None:
    """LAUNCH-4: A node whose disk hangs during startup exits on SIGTERM without printing READY."""
    data = ("--node-id", "n1", "--persistence-dir", str(tmp_path / "n1"))
    async with node(tmp_path, call, "0", *data, *ALONE, module=HANGING) as hanging:
        assert await hanging.read_line() == "HANGS\n"
        hanging.signal(signal.SIGTERM)
        assert await hanging.wait() == 0, hanging.log
        assert await hanging.read_line() == ""
        assert "Traceback" not in hanging.log
