"""Observes and delays the syncs of a running node with strace.

A *sync* is a system call that returns only when data is durable: `fsync` and its relatives, or a *synchronous
write*, which is one with RWF_DSYNC or RWF_SYNC, or to a descriptor that was opened with O_DSYNC or O_SYNC.

strace cannot select calls by their flags. For a node that writes synchronously, the suite therefore delays all
writes to the data directory, and tells from the log which of them were syncs. If the node opens its file anew
for each write, that shows only when it is too late to delay the write, and the case has to start again.
"""

import asyncio
import contextlib
import os
import re
import tempfile
from collections.abc import AsyncGenerator, Iterator
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from conformance.harness.node.disk import has_mapped, io_uring_descriptors, traced
from conformance.harness.node.node import Node
from conformance.harness.node.strace_log import (
    ASYNCHRONOUS_WRITES,
    WRITES,
    Call,
    has_synchronous_flag,
    read_calls,
    submitted_writes,
)
from conformance.outcome import ExpectationFailed, Unsupported

SYNCS: Final = "fsync,fdatasync,sync_file_range,msync,sync,syncfs"
"""System calls with which a node waits for its disk, other than synchronous writes."""
_OPENS: Final = "open,openat,openat2"
_ASYNCHRONOUS_IO: Final = "io_submit"
_ASYNCHRONOUS_IO_MAPPING: Final = "/[aio]"
"""The name of the memory mapping that a process has once it has set up Linux asynchronous I/O."""
_POLL_SECONDS: Final = 0.01
_LATE_SYNC_SECONDS: Final = 5.0
"""How long to wait for a visible sync before concluding that a node syncs in a way that strace misses."""


class MissedSynchronousWrite(Exception):
    """A node synced only by writing synchronously, which the suite was not intercepting.

    The runner starts the case again with `Settings.intercepts_writes`.
    """


@dataclass(frozen=True, slots=True)
class DiskCall:
    """A system call that writes or syncs something in a node's data directory."""

    call: Call
    path: Path | None
    """The file or directory, or None for a call that names none, such as msync."""
    is_sync: bool

    @property
    def is_write(self) -> bool:
        """Whether the call writes data. A synchronous write is both a write and a sync."""
        return self.call.name in WRITES.split(",")


class SyncTrace:
    """The writes and syncs of a node while strace is attached to it.

    Attributes:
        intercepts_writes: Whether the injected fault applies to writes too, and so to synchronous ones.
    """

    def __init__(self, node: Node, log: Path) -> None:
        self._node = node
        self._log = log
        self._folder = Path(node.launch.data_dir).resolve()
        files = psutil.Process(node.process.pid).open_files()
        files = [file for file in files if Path(file.path).is_relative_to(self._folder)]
        self._is_synchronous_at_start = {file.fd: bool(file.flags & os.O_DSYNC) for file in files}
        self.intercepts_writes = node.intercepts_writes or any(self._is_synchronous_at_start.values())
        self._submissions_at_start = _io_uring_submissions(node)
        # To intercept writes, strace must select calls by their file, which hides msync and io_submit.
        self._misses_msync = self.intercepts_writes and has_mapped(node)
        self._misses_io_submit = self.intercepts_writes and has_mapped(node, _ASYNCHRONOUS_IO_MAPPING)

    def position(self) -> int:
        """Return the current position in the log. Every call that starts from now on has at least this one."""
        return self._log.stat().st_size

    def calls(self, since: int = 0) -> list[DiskCall]:
        """Return the writes and syncs that started at the position `since` or later, complete or not."""
        return [each for each in self._disk_calls() if each.call.started_at >= since]

    def syncs(self, since: int = 0) -> list[DiskCall]:
        """Return the intercepted syncs that started at the position `since` or later, complete or not."""
        return [each for each in self.calls(since) if each.is_sync and self.is_intercepted(each)]

    def is_intercepted(self, call: DiskCall) -> bool:
        """Return whether an injected fault applies to `call`."""
        return self.intercepts_writes or not call.is_write

    def has_asynchronous_writes(self) -> bool:
        """Return whether the node was seen to write or sync a file in its data directory with io_submit."""
        submissions = [call for call in read_calls(self._log) if call.name == _ASYNCHRONOUS_IO]
        paths = [path for call in submissions for path in submitted_writes(call.arguments)]
        return any(path.is_relative_to(self._folder) for path in paths)

    async def wait_for_sync(self, seconds: float, since: int = 0) -> bool:
        """Wait up to `seconds` for a sync to start at the position `since` or later. Return whether one did.

        Raises:
            MissedSynchronousWrite: None did, but the node made a synchronous write that was not intercepted.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not self.syncs(since):
                    await asyncio.sleep(_POLL_SECONDS)
        if self.syncs(since):
            return True
        self._check_synchronous_writes(since)
        return False

    async def rule_out_missed_syncs(self, since: int = 0) -> None:
        """Make sure that `syncs(since)` has all the syncs on which the node may rely.

        Raises:
            MissedSynchronousWrite: The node made a synchronous write that was not intercepted.
            Unsupported: The node may have synced in a way that strace does not show.
        """
        if self.has_asynchronous_writes():
            raise Unsupported(ASYNCHRONOUS_WRITES)
        self._check_synchronous_writes(since)
        mechanism = self._hidden_mechanism()
        # Some event loops use io_uring, but not for files. A visible sync shows that, even if it comes late.
        if mechanism and not await self.wait_for_sync(_LATE_SYNC_SECONDS, since):
            raise Unsupported(f"the node uses {mechanism}, so the suite cannot see whether it syncs")

    def _check_synchronous_writes(self, since: int) -> None:
        if any(each.is_sync and not self.is_intercepted(each) for each in self.calls(since)):
            raise MissedSynchronousWrite

    def _hidden_mechanism(self) -> str:
        """Return the name of a mechanism by which the node may have synced unobserved, or ""."""
        submissions = _io_uring_submissions(self._node)
        if submissions is None or submissions != self._submissions_at_start:
            return "io_uring"
        if self._misses_io_submit:
            return "both Linux asynchronous I/O and synchronous writes"
        return "both mmap and synchronous writes" if self._misses_msync else ""

    def _disk_calls(self) -> Iterator[DiskCall]:
        is_synchronous = dict(self._is_synchronous_at_start)
        for call in read_calls(self._log):
            if call.name in _OPENS.split(",") and call.result is not None:
                is_synchronous[call.result] = has_synchronous_flag(call.arguments)
            elif call.name in ("sync", "syncfs") or (call.name == "msync" and "MS_SYNC" in call.arguments):
                yield DiskCall(call, None, is_sync=True)
            elif call.descriptor is not None and call.name in f"{SYNCS},{WRITES}".split(","):
                number, path = call.descriptor
                if not path.is_relative_to(self._folder):
                    continue
                # A duplicated descriptor has no open of its own.
                has_flag = is_synchronous.get(number, self.intercepts_writes)
                is_sync = call.name in SYNCS.split(",") or has_flag or has_synchronous_flag(call.arguments)
                yield DiskCall(call, path, is_sync)


@contextlib.asynccontextmanager
async def observed(node: Node, fault: str = "") -> AsyncGenerator[SyncTrace]:
    """Trace the writes and syncs of a running node for the duration of the block.

    Args:
        node: The node to trace.
        fault: A strace injection to apply to the syncs, such as "error=EIO".
    """
    with tempfile.NamedTemporaryFile() as file:
        log = Path(file.name)
        trace = SyncTrace(node, log)
        options = ["-s", "0", "-e", f"trace={SYNCS},{WRITES},{_OPENS},{_ASYNCHRONOUS_IO}"]
        options += ["-e", f"abbrev=!{_ASYNCHRONOUS_IO}"]  # Otherwise, strace omits the files of its requests.
        if fault and trace.intercepts_writes:
            options += ["-e", f"inject={SYNCS},{WRITES}:{fault}", *_only_data_files(node)]
        elif fault:
            options += ["-e", f"inject={SYNCS}:{fault}"]
        async with traced(node, *options, log=log):
            yield trace


def slow(node: Node, seconds: float) -> AbstractAsyncContextManager[SyncTrace]:
    """Return a context manager that delays each of the running node's syncs by `seconds`."""
    return _injected(node, f"delay_enter={round(seconds * 1_000_000)}")


def failing(node: Node) -> AbstractAsyncContextManager[SyncTrace]:
    """Return a context manager that makes the running node's next sync fail with EIO. Later syncs succeed."""
    return _injected(node, "error=EIO:when=1")


@contextlib.asynccontextmanager
async def _injected(node: Node, fault: str) -> AsyncGenerator[SyncTrace]:
    """Apply the strace injection `fault` to a node's syncs, and record whether it affected any.

    Raises:
        MissedSynchronousWrite: The fault affected nothing, because the node syncs by writing synchronously.
        Unsupported: The fault affected nothing, and the node may sync in a way that strace does not show.
    """

    async def record_effect() -> None:
        if not any(map(trace.is_intercepted, trace.calls())):
            await trace.rule_out_missed_syncs()
        node.disk_faults.append(any(map(trace.is_intercepted, trace.calls())))

    async with observed(node, fault) as trace:
        try:
            yield trace
        except ExpectationFailed:
            await record_effect()  # The failure counts only if the suite could inject the fault.
            raise
        await record_effect()


def _only_data_files(node: Node) -> list[str]:
    """Return strace options that select the calls on the data directory and on the files that are in it now."""
    folder = Path(node.launch.data_dir)
    return [word for path in (folder, *folder.rglob("*")) for word in ("-P", str(path))]


def _io_uring_submissions(node: Node) -> list[int] | None:
    """Return how many requests a node has submitted to each of its io_uring instances.

    The result is None if the kernel does not report these numbers.
    """
    counts: list[int] = []
    for number in io_uring_descriptors(node):
        try:
            details = Path(f"/proc/{node.process.pid}/fdinfo/{number}").read_text(encoding="latin-1")
        except OSError:
            return None
        if (match := re.search(r"^SqTail:\s*(\d+)", details, re.MULTILINE)) is None:
            return None
        counts.append(int(match[1]))
    return counts
