"""Handlers that really end their process, and processes that are killed during a harmless one (ACTOR-86)."""

import asyncio
import contextlib
import ctypes
import os
import signal
import sys

import psutil
import pytest

from casty import ActorFailedError, CastyError, ReplicatedActor, connect
from tests.processes.nodes import ALONE, BOUND, limit_resource, node

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="Linux"),
]


class Fragile(ReplicatedActor[str]):
    async def receive(self, msg, ctx):
        if msg == "exit":
            os._exit(3)
        if msg == "segfault":
            ctypes.string_at(0)
        if msg == "harmless":
            with contextlib.suppress(FileNotFoundError):  # the test creates the file to ask for one kill
                os.unlink(os.environ["KILL_FILE"])
                os.kill(os.getpid(), signal.SIGKILL)
        ctx.reply("done")


def setup(system):
    system.replicate("fragile", Fragile)


@contextlib.asynccontextmanager
async def started(folder):
    """Run a node without core dumps, and yield it with a ref to its actor."""
    async with node(folder, f"{__name__}:setup", *ALONE, under=limit_resource("RLIMIT_CORE", 0)) as member:
        await member.ready()
        async with connect([member.listen]) as client:
            yield member, client.ref("fragile/1", Fragile)


async def exit_status_after(message, member, ref):
    asking = asyncio.create_task(ref.ask(message, timeout=BOUND))
    status = await member.wait()
    asking.cancel()
    with contextlib.suppress(asyncio.CancelledError, CastyError):
        await asking
    return status


@pytest.mark.parametrize(("message", "status"), [("exit", 3), ("segfault", -signal.SIGSEGV)])
async def test_message_is_quarantined_after_three_crashes(tmp_path, message, status):
    """[ACTOR-86]"""
    for _ in range(3):
        async with started(tmp_path) as (member, ref):
            assert await exit_status_after(message, member, ref) == status
    async with started(tmp_path) as (member, ref):
        with pytest.raises(ActorFailedError, match="PoisonMessage"):
            await ref.ask(message, timeout=BOUND)
        assert await ref.ask("another", timeout=BOUND) == "done"
        mapped = [each.path for each in psutil.Process(member.pid).memory_maps()]
        assert [path for path in mapped if path.startswith(str(tmp_path))] == []


async def test_message_that_completes_between_kills_is_not_quarantined(tmp_path, monkeypatch):
    """[ACTOR-86] Every kill strikes during the same message."""
    monkeypatch.setenv("KILL_FILE", str(tmp_path / "kill"))
    for _ in range(5):
        async with started(tmp_path) as (member, ref):
            assert await ref.ask("harmless", timeout=BOUND) == "done"
            (tmp_path / "kill").touch()
            assert await exit_status_after("harmless", member, ref) == -signal.SIGKILL
