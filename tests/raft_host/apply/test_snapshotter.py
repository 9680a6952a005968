"""`Applier`: snapshots are taken between two commands, and restored before later ones."""

import asyncio
import sys
import threading
from collections.abc import Callable
from typing import Any

import pytest

from tests.cluster.harness import until, within
from tests.raft_host.appliers import bench
from tests.support import thread_event

pytestmark = pytest.mark.usefixtures("no_task_errors")


async def test_a_snapshot_is_restored_without_an_apply_callback() -> None:
    """SNAP-6: After the restore, `last_applied` is the snapshot's index."""
    async with bench() as b:
        seen: list[bytes] = []
        b.applier.set_snapshot_callbacks(bytes, seen.append)
        b.restored(20, b"state")
        await b.applied(20)
        assert seen == [b"state"]


async def test_a_snapshot_without_a_restore_callback_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    """The log message explains why commands are not being applied."""
    async with bench() as b:
        b.applier.set_apply_callback(print)
        b.restored(7, b"state")
        await until(lambda: "no callback to restore it" in caplog.text)
        assert b.applier.missing == "a snapshot needs set_snapshot_callbacks()"


async def test_overlapping_snapshot_calls_share_one_consistent_snapshot() -> None:
    """SNAP-9: A snapshot is taken between two commands, and saved while later ones are applied."""
    async with bench() as b:
        state: list[Any] = []
        await b.ready_for_snapshots(state.append, lambda: repr(state).encode())
        b.may_save.clear()
        one, two = b.applier.snapshotter.create(), b.applier.snapshotter.create()
        assert one is two
        await asyncio.sleep(0)
        b.commit(2, "b")
        await b.applied(2)
        three = b.applier.snapshotter.create()
        b.commit(3, "c")
        await b.applied(3)
        b.may_save.set()
        assert await within(one) is True
        assert await within(three) is True
        assert b.saved == [(1, b"['a']"), (3, b"['a', 'b', 'c']")]
        assert await within(b.applier.snapshotter.create()) is False


async def cancelled() -> bytes:
    raise asyncio.CancelledError


@pytest.mark.parametrize(
    ("create", "error", "words"),
    [
        (lambda: "text", TypeError, "must return bytes, an iterator of bytes, or .*, not str"),
        (lambda: 1 / 0, ZeroDivisionError, "division"),
        (lambda: lambda: "text", TypeError, "must return bytes, an iterator of bytes, or .*, not str"),
        (lambda: lambda: 1 / 0, ZeroDivisionError, "division"),
        (lambda: lambda: sys.exit(3), RuntimeError, r"the snapshot callback raised SystemExit\(3\)"),
        (lambda: lambda: next(iter(())), RuntimeError, r"the snapshot callback raised StopIteration"),
        (cancelled, RuntimeError, "cancelled from within"),
    ],
)
async def test_a_failing_snapshot_callback_does_not_stop_commands(
    create: Any, error: type[Exception], words: str
) -> None:
    async with bench() as b:
        b.applier.set_apply_callback(lambda command: None)
        with pytest.raises(RuntimeError, match="set_snapshot_callbacks"):
            b.applier.snapshotter.create()
        creators = [create, lambda: bytearray(b"x")]
        b.applier.set_snapshot_callbacks(lambda: creators.pop(0)(), lambda data: None)
        b.commit(1, "a")
        await b.applied(1)
        with pytest.raises(error, match=words):
            await within(b.applier.snapshotter.create())
        assert await within(b.applier.snapshotter.create())
        assert b.saved == [(1, b"x")]


@pytest.mark.parametrize("is_async", [False, True], ids=["function", "coroutine function"])
async def test_commands_are_applied_while_a_thread_serializes_the_snapshot(is_async: bool) -> None:
    """The function that `create` returns runs in another thread, on the state as it was at
    that call.
    """
    async with bench() as b:
        state: list[str] = []
        may_make = thread_event()
        threads: set[int] = set()

        def create() -> Callable[[], bytes]:
            copy = state.copy()

            def make() -> bytes:
                threads.add(threading.get_ident())
                assert may_make.wait(30)
                return repr(copy).encode()

            return make

        async def create_later() -> Callable[[], bytes]:
            return create()

        await b.ready_for_snapshots(state.append, create_later if is_async else create)
        saving = b.applier.snapshotter.create()
        await until(lambda: threads)
        b.commit(2, "b", "c")
        await b.applied(3)
        assert not saving.done()
        may_make.set()
        assert await within(saving) is True
        assert b.saved == [(1, b"['a']")]
        assert threading.get_ident() not in threads


async def test_snapshot_every_sets_the_number_of_entries_between_snapshots() -> None:
    """Entries that arrive while a snapshot is being saved count too. A failed snapshot is logged
    and retried.
    """
    async with bench(snapshot_every=10) as b:
        b.applier.set_apply_callback(lambda command: None)
        b.commit(1, *range(9))
        await b.applied(9)
        b.applier.set_snapshot_callbacks(bytes, lambda data: None)
        b.may_save.clear()
        b.commit(10, "x")
        await b.applied(10)
        b.commit(11, *range(30))
        await b.applied(40)
        assert b.saved == []
        b.save_error = ValueError("once")
        b.may_save.set()
        await asyncio.sleep(0)
        b.save_error = None
        await until(lambda: b.saved)
        assert b.saved[-1][0] == 40


async def test_a_snapshot_callback_that_fails_is_not_called_for_each_command() -> None:
    """The callback may be slow, so it is retried only after another full interval of commands."""
    async with bench(snapshot_every=10) as b:
        made: list[int] = []

        def create() -> bytes:
            made.append(b.applier.last_applied)
            raise ValueError("no")

        b.set_callbacks(create=create)
        for index in range(1, 31):
            b.commit(index, "x")
            await b.applied(index)
        assert made == [10, 20, 30]


async def test_automatic_snapshot_is_not_retried_while_the_leaders_snapshot_is_installed() -> None:
    """SNAP-6: A local snapshot that the leader's snapshot supersedes is dropped, and the next is taken a
    full interval later.
    """
    async with bench(snapshot_every=10) as b:
        made: list[int] = []

        def create() -> bytes:
            made.append(b.applier.last_applied)
            return b""

        b.set_callbacks(create=create)
        b.is_overtaken = True
        b.commit(1, *range(10))
        await b.applied(10)
        for _ in range(50):
            await asyncio.sleep(0)
        assert made == [10]
        b.restored(100, b"")
        await b.applied(100)
        b.is_overtaken = False
        b.commit(101, *range(10))
        await until(lambda: b.saved)
        assert made == [10, 110]
