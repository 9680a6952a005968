"""`Watchdog` checks a case while it runs, so that no node can delay the verdict or fill the disk."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator
from pathlib import Path
from time import monotonic
from typing import Final

from conformance.harness.env import CaseEnv
from conformance.trace.invariants import Checker, Violation

TICK_SECONDS: Final = 0.02
SLICE_SECONDS: Final = 0.005
"""The check of the trace takes about this much of each tick, so that it does not delay the case."""
PAUSE_FACTOR: Final = 4
"""After each slice, checking pauses for this many times as long as the slice took.

A large frame overruns its slice. Without the pause, a node that sends many of them would stall the suite,
and its failure would become INCONCLUSIVE."""
GRACE_SECONDS: Final = 1.0
"""After a violation, the case has this long to fail by itself. Its own failure explains more."""
CHECK_SECONDS: Final = 30.0
"""The time limit for the records that are not checked when the case ends, on a machine of ordinary speed."""
RECORDS_PER_SECOND: Final = 2_000
"""A case may have this many records for each second of its time limit."""
FRAME_BYTES_MAX: Final = 1 << 30
"""The most bytes in the frames of one case, which stay in memory."""
LOG_BYTES_MAX: Final = 8 << 20
"""A longer standard error of a node loses its middle."""
LOG_END_BYTES: Final = 1 << 20
"""This much of the beginning and of the end stays."""


class Watchdog:
    """Ends a case if its trace breaks an invariant or grows too large, and shortens the logs of its nodes."""

    def __init__(self, env: CaseEnv, seconds: float) -> None:
        """`seconds` is the time limit of the case."""
        self.unfinished = ""
        """Why the case or the check of its trace was given up; empty if both were finished."""
        self._env = env
        self._records_max = RECORDS_PER_SECOND * max(60.0, seconds)
        self._checker = Checker()
        self._checked = 0
        self._paused_until = 0.0

    @contextlib.asynccontextmanager
    async def watching(self) -> AsyncGenerator[None]:
        """Watches during the block. If it must end the block, it cancels it without an error."""
        end = asyncio.timeout(None)
        try:
            async with end:
                task = asyncio.create_task(self._watch(end))
                try:
                    yield
                finally:
                    if not task.cancel():
                        task.result()  # an error of the checker is one of the suite
        except TimeoutError:
            if not end.expired():
                raise

    def finish(self) -> list[Violation]:
        """Checks the rest of the trace, and returns all violations. Call it when the nodes have ended."""
        self._shorten_logs()
        seconds = self._env.scaled(GRACE_SECONDS if self._checker.violations else CHECK_SECONDS)
        self._check(seconds)
        if (left := len(self._env.trace) - self._checked) and not self.unfinished:
            self.unfinished = f"{left:,} records of the trace were not checked within {seconds:.0f} s"
        return self._checker.violations

    async def _watch(self, end: asyncio.Timeout) -> None:
        trace, loop = self._env.trace, asyncio.get_running_loop()
        while len(trace) <= self._records_max and trace.frame_bytes <= FRAME_BYTES_MAX:
            await asyncio.sleep(TICK_SECONDS)
            self._shorten_logs()
            if not self._env.is_check_deferred:
                self._check_slice()
            if self._checker.violations and end.when() is None:
                end.reschedule(loop.time() + self._env.scaled(GRACE_SECONDS))
        self.unfinished = f"the case was aborted after {len(trace):,} records with {trace.frame_bytes:,} bytes"
        if not end.expired():
            end.reschedule(loop.time())

    def _check_slice(self) -> None:
        start = monotonic()
        if start < self._paused_until:
            return
        self._check(SLICE_SECONDS)
        end = monotonic()
        self._paused_until = end + PAUSE_FACTOR * (end - start)

    def _check(self, seconds: float) -> None:
        trace, deadline = self._env.trace, monotonic() + seconds
        while self._checked < len(trace) and monotonic() < deadline:
            self._checker.feed(trace[self._checked])
            self._checked += 1

    def _shorten_logs(self) -> None:
        for node in self._env.nodes:
            _shorten(node.folder / "stderr.txt")


def _shorten(log: Path) -> None:
    """Removes the middle of a long log. The node appends to the file, so it continues at the new end."""
    with contextlib.suppress(OSError):
        if log.stat().st_size <= LOG_BYTES_MAX:
            return
        with log.open("a+b") as file:
            file.seek(-LOG_END_BYTES, os.SEEK_END)
            end = file.read(LOG_END_BYTES)
            file.truncate(LOG_END_BYTES)
            file.write(b"\n[the suite has removed the middle of this log]\n" + end)
