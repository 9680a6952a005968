"""Shows the progress of long commands on standard error."""

import contextlib
import sys
import time
from collections.abc import Iterable, Iterator
from typing import Any, Literal, Self

lazy from rich import progress
lazy from rich.progress import Progress
lazy from rich.table import Column

from casty.base.stalls import stall_timeout
from casty.base.text import in_units, printable
from casty.cli.console import is_live
from casty.cli.output import escape, warn
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.errors import CastyError, NotExecutedError
from casty.node.status import NodeStatus
from casty.raft_host.calls.log_service import checked
from casty.replicated.protocol.requests import REPLICAS_SERVICE
lazy from casty.cli.terminal import open_console
lazy from casty.cluster.admin import status_of

REDRAW_SECONDS = 0.2
"""Minimum interval between updates on a terminal."""

LINE_SECONDS = 5.0
"""Minimum interval between lines in a file or pipe."""

SCAN_RESTARTS_MAX = 3
"""A scan that fails and starts over more often than this is not making progress."""

_BAR_WIDTH = 15


class ProgressLine:
    """A context manager for a line that a terminal redraws and finally clears. Quick commands print nothing.

    On a terminal, work whose total is known also gets a bar and an estimate of the remaining time.
    """

    def __init__(self) -> None:
        self._is_live = is_live(sys.stderr)
        self._interval = REDRAW_SECONDS if self._is_live else LINE_SECONDS
        self._shown_at = time.monotonic()
        self._done = 0
        self._total: int | None = None
        self._is_new_phase = False
        self._display: Progress | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(OSError):
            self._clear()

    def show(self, text: str, done: int = 0, total: int | None = None) -> None:
        """Display `text`, unless it is empty or the previous update was too recent.

        `done` and `total` count the work of the current phase in any unit. When `total` changes or `done`
        decreases, a new phase has begun, and the remaining time is estimated afresh.
        """
        if total != self._total or done < self._done:
            self._is_new_phase = True
        self._done = done
        self._total = total
        if not text or time.monotonic() < self._shown_at + self._interval:
            return
        self._shown_at = time.monotonic()
        if self._is_live:
            with contextlib.suppress(OSError):  # a closed terminal must not abort the command
                self._draw(escape(text, sys.stderr))
        else:
            warn(printable(text))

    def show_bytes(self, activity: str, done: int, total: int) -> None:
        self.show(f"{activity}: {in_units(done)} of {in_units(total)}", done, total)

    def track(self, activity: str, chunks: Iterable[bytes], total: int) -> Iterator[bytes]:
        """Yield `chunks`, showing how many of the `total` bytes have been consumed."""
        done = 0
        for chunk in chunks:
            yield chunk
            done += len(chunk)
            self.show_bytes(activity, done, total)

    def _draw(self, text: str) -> None:
        if self._is_new_phase:
            self._is_new_phase = False
            self._clear()
        if self._display is not None:
            self._display.update(
                self._display.task_ids[0], description=text, completed=self._done, refresh=True
            )
            return
        self._display = _new_display(has_bar=bool(self._total))
        self._display.add_task(text, completed=self._done, total=self._total)
        self._display.start()
        self._display.console.show_cursor()  # SIGTERM would leave it hidden

    def _clear(self) -> None:
        if self._display is not None:
            self._display.stop()
            self._display = None


def _new_display(*, has_bar: bool) -> Progress:
    text = progress.TextColumn("{task.description}", markup=False, table_column=Column(overflow="fold"))
    columns: list[str | progress.ProgressColumn] = [text]
    if has_bar:
        bar = progress.BarColumn(_BAR_WIDTH, table_column=Column(no_wrap=True))
        remaining = progress.TimeRemainingColumn(compact=True, table_column=Column(no_wrap=True))
        columns += [bar, progress.TaskProgressColumn(), remaining, "left"]
    return progress.Progress(
        *columns,
        console=open_console(sys.stderr),
        auto_refresh=False,
        transient=True,
        get_time=time.monotonic,
        redirect_stdout=False,
        redirect_stderr=False,
    )


def snapshot_progress(status: NodeStatus | None, index: int) -> str:
    """Describe a member's progress toward a snapshot that includes entry `index`. Empty if there is none."""
    if status is None:
        return ""
    written = status["progress"]["snapshot"] if "progress" in status else 0
    if written:
        return f"{status['node']} is taking a snapshot: {written:,} bytes"
    if "applied" in status and status["applied"] < index:
        return f"{status['node']} has {index - status['applied']:,} entries left to apply"
    return ""


async def run_scan(
    system: DistributedActorSystem, op: Literal["erase", "top"], seconds: float
) -> dict[str, Any]:
    """Run an operation for which the leader scans its store, and return the response.

    Raises NotExecutedError after `seconds` without progress.
    """
    parts = parts_of(system)
    failures = 0
    is_scanning = False
    reason = "the request is still pending"

    async def attempt() -> dict[str, Any]:
        nonlocal failures, is_scanning, reason
        try:
            return checked(await parts.leader_route.ask(REPLICAS_SERVICE, {"op": op}))
        except CastyError as error:
            reason = str(error)
            failures += is_scanning
            is_scanning = False
            raise

    async def poll() -> object:
        nonlocal is_scanning
        status = await status_of(parts.remote, parts.raft_host.cluster.leader_id)
        if status is None or "progress" not in status:
            return None
        keys = status["progress"][op]
        if not keys or failures > SCAN_RESTARTS_MAX:
            return None
        is_scanning = True
        line.show(f"{status['node']} has scanned {keys:,} keys")
        return keys

    with ProgressLine() as line:
        try:
            async with stall_timeout(seconds, poll):
                return await parts.leader_route.retry(attempt, None)
        except TimeoutError:
            raise NotExecutedError(f"no leader responded within {seconds:g} s: {reason}") from None
