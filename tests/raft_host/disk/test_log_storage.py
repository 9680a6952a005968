"""`close_storage`: a node with a hung disk still shuts down on time, and storage closes later."""

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from casty import CommitUncertainError, SystemStoppedError, UnusableStorageError
from casty.base.disk import Disk
from casty.base.threads import run_in_thread
from casty.storage.directory import is_temporary
from casty.storage.files import FileStorage
from tests.cluster.harness import BOUND, node, until, within
from tests.support import thread_event


class Stuck:
    """A patch that blocks one method of `Disk` until `go_on` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, call: str) -> None:
        self.entered = thread_event()
        self.go_on = thread_event()
        self.is_stuck = False
        plain = getattr(Disk, call)

        def instead(disk: Disk, *args: Any) -> Any:
            if self.is_stuck:
                self.entered.set()
                self.go_on.wait()
            return plain(disk, *args)

        monkeypatch.setattr(Disk, call, instead)


@pytest.mark.parametrize("call", ["sync_data", "rename"])
async def test_a_shutdown_waits_a_limited_time_for_a_disk_that_hangs(
    call: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Shutdown stops waiting for a hung disk, and the data directory stays locked until the disk responds."""
    stuck = Stuck(monkeypatch, call)
    async with node(size=1, node_id="n", persistence_dir=tmp_path) as system:
        system.set_apply_callback(lambda command: None)
        system.set_snapshot_callbacks(lambda: b"state", lambda state: None)
        await system.wait_ready()
        assert await system.append_command(1)
        stuck.is_stuck = True
        work: list[asyncio.Task[bool]] = [asyncio.create_task(system.append_command(2))]
        if call == "rename":  # the rename of a finished snapshot
            await work[0]
            work.append(asyncio.create_task(system.create_snapshot()))
        await until(stuck.entered.is_set)
        await within(system.shutdown())
        outcomes = await asyncio.gather(*work, return_exceptions=True)
    assert "the disk of node n has hung for" in caplog.text
    assert isinstance(outcomes[0], CommitUncertainError) is (call == "sync_data")
    with pytest.raises(UnusableStorageError, match="in use"):
        await node(size=1, persistence_dir=tmp_path).serve()
    stuck.is_stuck = False
    stuck.go_on.set()
    await until(lambda: _is_free(tmp_path), "the directory is free")


async def test_shutdown_abandons_a_snapshot_in_progress(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-26] The directory is clean and unlocked, even if the callback is still producing its state."""
    has_begun = thread_event()
    may_continue = thread_event()

    def slow_state() -> Iterator[bytes]:
        yield bytes(2 << 20)
        has_begun.set()
        may_continue.wait()
        yield b"the rest"

    async with node(size=1, node_id="n", persistence_dir=tmp_path) as system:
        system.set_apply_callback(lambda command: None)
        system.set_snapshot_callbacks(slow_state, lambda state: None)
        await system.wait_ready()
        assert await system.append_command(1)
        snapshot = asyncio.create_task(system.create_snapshot())
        await until(has_begun.is_set)
        assert any(map(is_temporary, Disk().names(tmp_path)))
    try:
        with pytest.raises(SystemStoppedError, match="may have been discarded") as raised:
            await snapshot
        assert str(raised.value.effect) == "maybe"
        assert not [record for record in caplog.records if record.levelname == "ERROR"]
        assert not [name for name in Disk().names(tmp_path) if ".snap" in name]
        assert _is_free(tmp_path)
    finally:
        may_continue.set()


def _is_free(path: Path) -> bool:
    try:
        FileStorage.open(path, None).close()
    except UnusableStorageError:
        return False
    return True


@pytest.mark.real_time
async def test_a_working_disk_is_closed_without_a_log_line(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with node(size=1, persistence_dir=tmp_path) as system:
        await system.wait_ready()
    assert _is_free(tmp_path)
    assert "hung" not in caplog.text


@pytest.mark.real_time
async def test_run_in_thread_returns_the_result_or_the_exception() -> None:
    """A blocking call blocks only its own thread."""
    assert await run_in_thread(divmod, 7, 2) == (3, 1)
    with pytest.raises(ZeroDivisionError):
        await run_in_thread(divmod, 7, 0)


@pytest.mark.real_time
async def test_a_cancelled_call_in_a_thread_is_not_waited_for() -> None:
    """Cancelling a call in a thread does not wait for the thread, which is a daemon and so cannot delay
    exit.
    """
    begun, go_on, ended = threading.Event(), threading.Event(), threading.Event()
    threads: list[threading.Thread] = []

    def work() -> None:
        threads.append(threading.current_thread())
        begun.set()
        assert go_on.wait(BOUND)
        ended.set()

    errand = run_in_thread(work)
    await until(begun.is_set)
    errand.cancel()
    with pytest.raises(asyncio.CancelledError):
        await errand
    assert threads[0].daemon
    go_on.set()
    await until(ended.is_set)


def test_a_call_in_a_thread_may_outlive_its_loop() -> None:
    """The result of a call that outlives its event loop is discarded."""
    go_on = threading.Event()

    async def leave() -> threading.Thread:
        before = set(threading.enumerate())
        run_in_thread(go_on.wait, BOUND)
        (thread,) = set(threading.enumerate()) - before
        return thread

    thread = asyncio.run(leave())
    go_on.set()
    thread.join(BOUND)
    assert not thread.is_alive()
