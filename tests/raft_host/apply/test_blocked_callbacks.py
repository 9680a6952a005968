"""Tests that warnings and timeout errors name an application's callback that does not return.

The callbacks are those that apply a log entry, take a snapshot or restore one.
"""

import asyncio
from collections.abc import Iterator

import pytest

from casty import CommitUncertainError, DistributedActorSystem, NotExecutedError
from casty.base import platform
from casty.testing import Cluster
from tests.cluster import harness


def warnings_about_callbacks(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [line for line in caplog.messages if "has been running for" in line]


@pytest.mark.extended
async def test_timeouts_and_warnings_name_an_apply_callback_that_waits_for_a_lock(
    caplog: pytest.LogCaptureFixture,
) -> None:
    lock = asyncio.Lock()

    async def book_seat(seat: str) -> None:
        async with lock:
            pass

    line = book_seat.__code__.co_firstlineno + 1
    named = rf"the apply callback \S*book_seat has been running .* waiting at \S*callbacks.py:{line}"
    async with harness.cluster(1) as (node,):
        node.set_apply_callback(book_seat)
        async with lock:
            with pytest.raises(CommitUncertainError, match=named):
                await node.append_command("12A", timeout=1)
            with pytest.raises(NotExecutedError, match=f"the leader confirmed the read, but .*{named}"):
                await node.read_barrier(timeout=1)
            with pytest.raises(TimeoutError, match=named):
                await node.wait_ready(1)
            assert warnings_about_callbacks(caplog) == []

            await asyncio.sleep(60)
            assert len(warnings_about_callbacks(caplog)) == 2

        assert await node.append_command("12B")
        await asyncio.sleep(300)
        assert len(warnings_about_callbacks(caplog)) == 2


async def test_a_steady_stream_of_slow_commands_causes_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    async def apply(command: int) -> None:
        await asyncio.sleep(3)

    async with harness.cluster(1) as (node,):
        node.set_apply_callback(apply)
        await asyncio.gather(*(node.append_command(number, timeout=None) for number in range(10)))
    assert warnings_about_callbacks(caplog) == []


async def test_timeout_names_a_snapshot_callback_that_holds_up_commands(
    caplog: pytest.LogCaptureFixture,
) -> None:
    may_return = asyncio.Event()

    async def save_seats() -> bytes:
        await may_return.wait()
        return b""

    async with harness.cluster(1) as (node,):
        node.set_apply_callback(lambda command: None)
        node.set_snapshot_callbacks(save_seats, lambda data: None)
        await node.append_command("12A")
        snapshot = asyncio.create_task(node.create_snapshot())
        await asyncio.sleep(1)
        with pytest.raises(CommitUncertainError, match=r"the snapshot callback \S*save_seats has been running"):
            await node.append_command("12B", timeout=10)
        (warning,) = warnings_about_callbacks(caplog)
        assert "save_seats" in warning
        may_return.set()
        assert await snapshot


async def test_warning_names_a_snapshot_callback_that_is_blocked_in_its_thread(
    caplog: pytest.LogCaptureFixture,
) -> None:
    may_return = platform.current().event()

    def stream_seats() -> Iterator[bytes]:
        yield b"12A"
        may_return.wait()

    async with harness.cluster(1) as (node,):
        node.set_apply_callback(lambda command: None)
        node.set_snapshot_callbacks(stream_seats, lambda data: None)
        await node.append_command("12A")
        snapshot = asyncio.create_task(node.create_snapshot())
        await asyncio.sleep(10)
        (warning,) = warnings_about_callbacks(caplog)
        assert "stream_seats" in warning
        assert "cannot compact its log" in warning
        may_return.set()
        assert await snapshot


async def test_timeout_names_a_restore_callback_that_keeps_a_member_from_becoming_ready(
    cluster: Cluster,
) -> None:
    async def load_seats(data: bytes) -> None:
        await asyncio.Event().wait()

    def setup(system: DistributedActorSystem) -> None:
        system.set_apply_callback(lambda command: None)
        system.set_snapshot_callbacks(lambda: b"12A", load_seats)

    async def take_snapshot(system: DistributedActorSystem) -> None:
        await system.append_command("12A")
        await system.create_snapshot()

    await cluster.start(1, setup)
    node = await cluster.leader()
    await cluster.run_on(node, take_snapshot)
    with pytest.raises(TimeoutError, match=r"the restore callback \S*load_seats has been running"):
        await cluster.restart(node)
