"""Checks a case's trace while the case runs, so that no node can delay the verdict or fill the disk."""

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator
from pathlib import Path
from time import monotonic
from typing import Final

from conformance.citations import binding_rules
from conformance.harness.env import CaseEnv
from conformance.trace.invariants import Checker, Violation

TICK_SECONDS: Final = 0.02
SLICE_SECONDS: Final = 0.005
"""The time spent checking the trace in each tick. It is short so that checking does not delay the case."""
PAUSE_FACTOR: Final = 4
"""After each slice, checking pauses for this many times as long as the slice took.

A large frame overruns its slice. Without the pause, a node that sends many of them would stall the suite,
and its failure would become INCONCLUSIVE."""
GRACE_SECONDS: Final = 1.0
"""How long a case may continue after an invariant is broken. Its own failure is usually more informative."""
CHECK_SECONDS: Final = 30.0
"""The time limit for checking the rest of the trace after a case has ended, on a typical machine."""
RECORDS_PER_SECOND: Final = 2_000
"""The maximum number of trace records for each second of a case's time limit."""
FRAME_BYTES_MAX: Final = 1 << 30
"""The maximum total size of the frames of one case, all of which stay in memory."""
LOG_BYTES_MAX: Final = 8 << 20
"""The size above which the middle of a node's stderr file is removed."""
LOG_END_BYTES: Final = 1 << 20
"""The number of bytes kept at each end of an oversized stderr file."""


class Watchdog:
    """A monitor that aborts a case whose trace breaks an invariant or grows too large.

    It also limits the size of the nodes' stderr files.
    """

    def __init__(self, env: CaseEnv, seconds: float) -> None:
        """Prepare to monitor the case that runs in `env`, whose time limit is `seconds`."""
        self.unfinished = ""
        """Why the case or the check of its trace was aborted, or an empty string if both completed."""
        self._env = env
        self._records_max = RECORDS_PER_SECOND * max(60.0, seconds)
        self._checker = Checker()
        self._binding_rules = binding_rules(env.settings)
        self._checked = 0
        self._paused_until = 0.0

    @contextlib.asynccontextmanager
    async def watching(self) -> AsyncGenerator[None]:
        """Monitor the case during the block. An abort cancels the block without raising an exception."""
        end = asyncio.timeout(None)
        try:
            async with end:
                task = asyncio.create_task(self._watch(end))
                try:
                    yield
                finally:
                    if not task.cancel():
                        task.result()  # re-raise a bug in the checker as a harness error
        except TimeoutError:
            if not end.expired():
                raise

    def finish(self) -> list[Violation]:
        """Check the rest of the trace, and return all violations. Call this after the nodes have exited."""
        self._shorten_logs()
        seconds = self._env.scaled(GRACE_SECONDS if self._violations() else CHECK_SECONDS)
        self._check(seconds)
        if (left := len(self._env.trace) - self._checked) and not self.unfinished:
            self.unfinished = f"{left:,} records of the trace were not checked within {seconds:.0f} s"
        return self._violations()

    def _violations(self) -> list[Violation]:
        """Return the violations so far, except those that both Raft and the rules of the run's level allow."""
        return [
            each
            for each in self._checker.violations
            if not each.deviation or any(id in self._binding_rules for id in each.rules)
        ]

    async def _watch(self, end: asyncio.Timeout) -> None:
        trace = self._env.trace
        loop = asyncio.get_running_loop()
        while len(trace) <= self._records_max and trace.frame_bytes <= FRAME_BYTES_MAX:
            await asyncio.sleep(TICK_SECONDS)
            self._shorten_logs()
            if not self._env.is_check_deferred:
                self._check_slice()
            if self._violations() and end.when() is None:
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
        trace = self._env.trace
        deadline = monotonic() + seconds
        while self._checked < len(trace) and monotonic() < deadline:
            self._checker.feed(trace[self._checked])
            self._checked += 1

    def _shorten_logs(self) -> None:
        for node in self._env.nodes:
            _shorten(node.folder / "stderr.txt")


def _shorten(log: Path) -> None:
    """Remove the middle of an oversized log file, to which a node may still be appending."""
    with contextlib.suppress(OSError):
        if log.stat().st_size <= LOG_BYTES_MAX:
            return
        with log.open("a+b") as file:
            file.seek(-LOG_END_BYTES, os.SEEK_END)
            end = file.read(LOG_END_BYTES)
            file.truncate(LOG_END_BYTES)
            file.write(b"\n[the suite has removed the middle of this log]\n" + end)
