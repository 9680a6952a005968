"""Check that a leader's memory stays bounded however its peers behave (LEADER-12), and a sole member's log."""

from typing import TYPE_CHECKING

from casty.raft.log import Log
from casty.raft.options import Options
from casty.raft.progress import INFLIGHT_REMEMBERED, Progress
from casty.raft.types import Index
from tests.simulation.core.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.core.process import Process

ENTRY_MAX = 600
"""An upper bound on the size of a simulated log entry in bytes, apart from the padding of a large command."""


def require_bounds(process: Process) -> None:
    """Check a server's uncommitted entries, in-flight requests and snapshot transfers against their limits.

    This reads the Raft core's private state, because the public interface does not expose memory use.
    """
    state = process.raft._state
    options = state.options
    log = state.log
    entry_max = ENTRY_MAX + process.world.plan.large_command_bytes
    if state.leadership is None:
        if state.incoming is not None and state.incoming.size > state.incoming.snapshot.size:
            raise Violation(
                "snapshot transfers are bounded",
                f"{state.incoming.size} of {state.incoming.snapshot.size} bytes",
            )
        return
    if state.commit_index < log.last_index:
        first = Index(max(state.commit_index, process.inherited, log.base_index) + 1)
        backlog = log.size_of(first, log.last_index) if first <= log.last_index else 0
        if backlog > options.uncommitted_bytes_max + 2 * entry_max:  # one more command, and one configuration
            raise Violation("the backlog is bounded", f"{backlog} bytes are not committed at {process.server}")
    for progress in state.leadership.progress.values():
        if progress.inflight or progress.transfer is not None:
            _require_bounded_in_flight(progress, options, log, entry_max)


def require_short_log_if_alone(process: Process, snapshot_index: int, base_index: int) -> None:
    """Check that a sole member retains at most `kept_entries` and `kept_bytes_max` behind its snapshot."""
    state = process.raft._state
    configurations = state.configurations
    if configurations is None or configurations.index > snapshot_index:
        return  # the members may have changed since the compaction
    retained = snapshot_index - base_index
    if configurations.in_force.servers != {process.server} or not retained:
        return
    size = 0
    if base_index >= state.log.memory_base:  # the size of evicted entries is only an estimate
        size = state.log.size_of(Index(base_index + 1), Index(snapshot_index))
    if retained > state.options.kept_entries or size > state.options.kept_bytes_max:
        text = f"{process.server} retains {retained} entries of {size} bytes"
        raise Violation("a sole member's log is bounded", text)


def _require_bounded_in_flight(progress: Progress, options: Options, log: Log, entry_max: int) -> None:
    """Check that the data in flight to one follower stays within the leader's limits."""
    inflight = progress.inflight
    transfer = progress.transfer
    size = 0
    for request in inflight.values():
        first = Index(max(request.prev, log.base_index) + 1)
        if first <= log.memory_base:
            size += request.size
        elif first <= request.last:
            size += log.size_of(first, request.last)
    if size > max(options.inflight_bytes_max, entry_max) or len(inflight) > INFLIGHT_REMEMBERED:
        text = f"{size} bytes in {len(inflight)} requests to {progress.server}"
        raise Violation("in-flight requests are bounded", text)
    if transfer is not None and (transfer.offset or 0) > transfer.snapshot.size:
        raise Violation(
            "snapshot transfers are bounded", f"{transfer.offset} of {transfer.snapshot.size} bytes"
        )
