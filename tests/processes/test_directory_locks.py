"""Only one process at a time can lock a data directory."""

import signal
from pathlib import Path

import pytest

from tests.processes.nodes import ALONE, kv, node

pytestmark = [pytest.mark.processes, pytest.mark.timeout(120)]


@pytest.mark.slow
async def test_a_second_process_on_a_directory_that_is_in_use_is_refused(tmp_path: Path) -> None:
    """PERSIST-5: The second process names the directory's owner and exits with status 78. The owner runs on."""
    async with node(tmp_path, *ALONE) as holder:
        await holder.ready()
        (tmp_path / "second").mkdir()
        (tmp_path / "second" / "n1").symlink_to(tmp_path / "n1")
        async with node(tmp_path / "second", *ALONE, "--log-level", "error") as second:
            assert await second.wait() == 78
            assert await second.read_line() == ""
        directory = tmp_path / "second" / "n1"
        expected = (
            f"casty node: {directory}: in use by process {holder.pid}; "
            "a data directory can only be opened once at a time\n"
        )
        assert second.log == expected
        peer = await holder.connect()
        await peer.greet()
        assert (await kv(peer, 1, op="put", key="a", value=1))["ok"]
        peer.close()
        holder.signal(signal.SIGTERM)
        assert await holder.wait() == 0
    async with node(tmp_path, *ALONE) as free_again:
        await free_again.ready()
