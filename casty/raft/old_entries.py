"""Replicate entries that are no longer in the leader's memory to a follower that is far behind.

The core requests them from storage asynchronously, one batch at a time per follower. Loaded entries are
checked against the log, which may have changed in the meantime.
"""

from itertools import accumulate

from casty.raft.events import LoadEntries
from casty.raft.log import size_of
from casty.raft.progress import Mode, Progress
from casty.raft.state import State
from casty.raft.types import Entry, Index


def take_old_entries(state: State, progress: Progress, bytes_allowed: int) -> tuple[Entry, ...]:
    """Take up to `bytes_allowed` bytes of the entries that were loaded from storage for a follower.

    If the entries that the follower needs have not been loaded yet, request them.

    Probes carry no entries, because the follower may turn out to need different ones.
    """
    if progress.mode is Mode.PROBE:
        progress.is_heartbeat_due = True
        return ()
    if not progress.loaded:
        if progress.next not in state.loading:
            state.loading.add(progress.next)
            state.out.storage_reads.append(LoadEntries(progress.next, state.options.batch_bytes_max))
        return ()
    bytes_max = min(bytes_allowed, state.options.batch_bytes_max)
    count = sum(total <= bytes_max for total in accumulate(map(size_of, progress.loaded)))
    if not count and progress.inflight.size and size_of(progress.loaded[0]) > bytes_allowed:
        return ()
    count = max(count, 1)
    entries = progress.loaded[:count]
    progress.loaded = progress.loaded[count:]
    return entries


def on_entries_loaded(state: State, first: Index, entries: tuple[Entry, ...]) -> None:
    """Make entries loaded from storage available to the followers that still need them.

    Entries that are no longer in the log are dropped. Comparing index and term is enough, by the Log
    Matching Property (paper §5.3).
    """
    state.loading.discard(first)
    if state.leadership is None:
        return
    current = entries[: state.log.count_matching(first, entries)]
    for progress in state.leadership.progress.values():
        if progress.next == first and progress.mode is Mode.REPLICATE:
            progress.loaded = current
