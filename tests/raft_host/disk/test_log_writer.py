"""`LogWriter`, which makes writes durable in a thread of its own."""

import asyncio
import signal
import threading
import time
from collections.abc import Callable, Sequence
from queue import Queue
from types import SimpleNamespace
from typing import Any, cast

import pytest

from casty.errors import StorageError
from casty.raft.types import HardState, Write
from casty.raft_host.disk.writer import BACKOFF_CREDITS, LogWriter
from tests.cluster.harness import until
from tests.replicated.inside import calls_of

pytestmark = pytest.mark.real_time


class Disk:
    """Fake storage that blocks each write until `go_on` is released, and then raises `error` if given."""

    def __init__(self, error: Exception | None = None) -> None:
        self.batches: list[list[int]] = []
        self.entered = threading.Semaphore(0)
        self.go_on = threading.Semaphore(0)
        self.error = error

    def write(self, writes: Sequence[Write]) -> None:
        self.batches.append([write.token for write in writes])
        self.entered.release()
        assert self.go_on.acquire(timeout=20)
        if self.error is not None:
            raise self.error


def write(token: int) -> Write:
    return Write(token=token, hard_state=HardState())


async def test_writes_submitted_during_a_write_are_joined() -> None:
    """PERSIST-1: Queued writes go out in order with one fsync, and the highest token of each batch
    is reported.
    """
    disk, durable = Disk(), list[int]()
    writer = LogWriter(cast("Any", disk), asyncio.get_running_loop(), durable.append, lambda error: None)
    writer.start()
    writer.submit(write(1))
    await until(lambda: disk.entered.acquire(blocking=False))
    for token in (2, 3, 4):
        writer.submit(write(token))
    assert durable == []
    disk.go_on.release(2)
    await until(lambda: durable == [1, 4])
    assert disk.batches == [[1], [2, 3, 4]]
    writer.submit(write(5))
    writer.stop()
    disk.go_on.release()
    await asyncio.to_thread(writer.join)
    await asyncio.sleep(0)
    assert durable == [1, 4, 5]
    writer.join()


@pytest.mark.parametrize("error", [StorageError("on fire"), ZeroDivisionError("a bug")])
async def test_a_failed_write_is_not_repeated(error: Exception) -> None:
    """PERSIST-4: A write error is reported once, even if it comes from a bug in the storage layer."""
    disk, durable, failed = Disk(error), list[int](), list[StorageError]()
    writer = LogWriter(cast("Any", disk), asyncio.get_running_loop(), durable.append, failed.append)
    writer.start()
    writer.submit(write(1))
    await until(lambda: disk.entered.acquire(blocking=False))
    writer.submit(write(2))
    disk.go_on.release(9)
    await asyncio.to_thread(writer.join)
    await until(lambda: failed)
    assert (disk.batches, durable, len(failed)) == ([[1]], [], 1)
    assert str(error) in str(failed[0])
    assert failed[0] is error or failed[0].__cause__ is error


async def test_on_a_fast_disk_a_write_is_durable_when_submit_returns(monkeypatch: pytest.MonkeyPatch) -> None:
    """PERSIST-1: The event loop blocks for the write, which is cheaper than being woken later."""
    monkeypatch.setattr("casty.raft_host.disk.writer.WAIT_SECONDS", 20)
    disk, durable = Disk(), list[int]()
    writer = LogWriter(cast("Any", disk), asyncio.get_running_loop(), durable.append, lambda error: None)
    writer.start()
    disk.go_on.release(3)
    for token in (1, 2, 3):
        writer.submit(write(token))
        assert durable[-1:] == [token]
    writer.stop()
    await asyncio.to_thread(writer.join)
    await asyncio.sleep(0)
    assert durable == [1, 2, 3]


async def test_event_loop_rarely_blocks_on_a_slow_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """LEADER-1, APPEND-8: Heartbeats and their responses are still sent while a disk hangs."""
    monkeypatch.setattr("casty.raft_host.disk.writer.PAUSE_SECONDS", 3600)
    disk, durable, failed = Disk(), list[int](), list[StorageError]()
    writer = LogWriter(cast("Any", disk), asyncio.get_running_loop(), durable.append, failed.append)
    writer.start()
    writer.submit(write(1))
    assert durable == []
    disk.go_on.release()
    await until(lambda: durable == [1])
    monkeypatch.setattr("casty.raft_host.disk.writer.WAIT_SECONDS", 3600)
    writer.submit(write(2))
    disk.go_on.release()
    await until(lambda: durable == [1, 2])
    writer.stop()
    await asyncio.to_thread(writer.join)
    assert failed == []


@pytest.mark.platforms("linux", "darwin", reason="sends a signal to a thread")
async def test_a_signal_does_not_extend_the_wait_for_a_hung_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """LEADER-1, LAUNCH-4: The wait ends even if its deadline passes while a signal handler is running."""
    wait_seconds = 0.1
    monkeypatch.setattr("casty.raft_host.disk.writer.WAIT_SECONDS", wait_seconds)
    loop_thread = threading.get_ident()

    class InterruptingDisk(Disk):
        def write(self, writes: Sequence[Write]) -> None:
            # A signal that arrives before the loop has blocked would interrupt nothing.
            time.sleep(wait_seconds / 2)
            signal.pthread_kill(loop_thread, signal.SIGUSR1)
            self.go_on.acquire(timeout=10)

    disk = InterruptingDisk()
    durable = list[int]()
    writer = LogWriter(cast("Any", disk), asyncio.get_running_loop(), durable.append, lambda error: None)
    previous_handler = signal.signal(signal.SIGUSR1, lambda _number, _frame: time.sleep(wait_seconds))
    writer.start()
    try:
        writer.submit(write(1))
        assert durable == []
    finally:
        disk.go_on.release()
        writer.stop()
        await asyncio.to_thread(writer.join)
        signal.signal(signal.SIGUSR1, previous_handler)


def test_idle_time_does_not_let_the_log_writer_block_on_more_slow_writes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """LEADER-1: Even after an idle hour, the event loop blocks on only about `BACKOFF_CREDITS` slow
    writes in a row.
    """
    reports = Queue[Callable[[], None]]()
    loop = SimpleNamespace(time=lambda: 0.0, call_soon_threadsafe=reports.put)
    disk, waits = Disk(), calls_of(monkeypatch, LogWriter, "_wait")
    writer = LogWriter(cast("Any", disk), cast("Any", loop), lambda token: None, lambda error: None)
    writer.start()
    loop.time = lambda: 3600.0
    for token in range(1, 20):
        writer.submit(write(token))
        disk.go_on.release()
        reports.get(timeout=20)()
    writer.stop()
    writer.join()
    assert BACKOFF_CREDITS <= len(waits) <= BACKOFF_CREDITS + 1


def test_a_writer_may_outlive_its_loop() -> None:
    """The writer's thread exits without an error after the event loop has closed."""
    loop = asyncio.new_event_loop()
    disk = Disk()
    writer = LogWriter(cast("Any", disk), loop, lambda token: None, lambda error: None)
    writer.start()
    loop.close()
    writer.submit(write(1))
    writer.stop()
    disk.go_on.release()
    writer.join()
    assert disk.batches == [[1]]


def test_a_writer_that_never_started_can_be_joined() -> None:
    """Joining a log writer that was never started succeeds, so a node can clean up after a failed start."""
    loop = asyncio.new_event_loop()
    LogWriter(cast("Any", Disk()), loop, lambda token: None, lambda error: None).join()
    loop.close()
