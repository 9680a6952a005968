"""The application guide's ways to start a member survive a halt, and can be stopped while they wait."""

import asyncio
import re
import signal
from contextlib import suppress

import pytest

from casty import CommitUncertainError, DistributedActorSystem, StorageError
from tests.cluster.harness import free_port
from tests.examples.terminal import running
from tests.examples.test_embedded_guide import CODE, ENABLE_LOG, LIKES

pytestmark = [pytest.mark.extended, pytest.mark.real_time]


async def run_member(system: DistributedActorSystem) -> None:
    """Start a member as the guide's section "Run a member in your own program" says."""
    async with system:
        with suppress(StorageError):
            await system.wait_ready()
            print(system.node_id, "has caught up")
        await system.serve()


async def test_a_member_stays_up_if_its_callback_halts_in_the_replay(tmp_path):
    def member():
        system = DistributedActorSystem("127.0.0.1", 0, expected_cluster_size=1, persistence_dir=tmp_path)
        system.set_apply_callback({}.__getitem__)
        return system

    async with member() as system:
        await system.wait_ready()
        with pytest.raises(CommitUncertainError):
            await system.append_command("missing")

    system = member()
    serving = asyncio.create_task(run_member(system))
    async with asyncio.timeout(30):
        while "cannot apply the log" not in system.health().reason and not serving.done():
            await asyncio.sleep(0.05)
    assert not (await asyncio.wait([serving], timeout=0.5))[0]
    assert system.health().is_live
    await system.shutdown()
    await serving


@pytest.mark.processes
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_a_web_member_obeys_a_signal_while_its_peers_are_down(number, tmp_path, monkeypatch):
    lifespan = re.sub(r"800\d", lambda _: str(free_port()), CODE["member"])
    (tmp_path / "likes.py").write_text(LIKES)
    (tmp_path / "web.py").write_text(f"{lifespan}\napp = FastAPI(lifespan=lifespan)\n{ENABLE_LOG}")
    monkeypatch.setenv("NODE", "n1")
    async with running(["uvicorn", "web:app", "--port", "0"], tmp_path) as server:
        await server.wait_for_line("n1 listens on")
        server.process.send_signal(number)
        await server.wait_for_line("Application shutdown complete")
