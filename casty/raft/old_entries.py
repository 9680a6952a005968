"""How a leader sends entries that are only on its disk to a follower that is far behind.

The core asks the store for them, one part at a time for each follower, and continues with everything else. What
comes back is compared with the log, which may have changed since the request.
"""

from __future__ import annotations

from itertools import accumulate

from casty.raft.events import LoadEntries
from casty.raft.log import size_of
from casty.raft.progress import Mode, Progress
from casty.raft.state import State
from casty.raft.types import Entry, Index


def next_old_entries(state: State, progress: Progress, room: int) -> tuple[Entry, ...]:
    """The next entries for this follower, if they are loaded and fit into `room`.

    Otherwise asks for them. A probe leaves without entries, because the follower may need others.
    """
    if progress.mode is Mode.PROBE:
        progress.due = True
        return ()
    if not progress.loaded:
        if progress.next not in state.loading:
            state.loading.add(progress.next)
            state.out.loads.append(LoadEntries(progress.next, state.options.batch_bytes_max))
        return ()
    most = min(room, state.options.batch_bytes_max)
    count = sum(total <= most for total in accumulate(map(size_of, progress.loaded)))
    if not count and progress.inflight.size and size_of(progress.loaded[0]) > room:
        return ()
    entries, progress.loaded = progress.loaded[: max(count, 1)], progress.loaded[max(count, 1) :]
    return entries


def on_entries_loaded(state: State, first: Index, entries: tuple[Entry, ...]) -> None:
    """Notes what the store has read for the followers that still need it.

    Entries that the log no longer has are left out. Two entries with the same index and term are the same entry
    (paper §5.3).
    """
    state.loading.discard(first)
    if state.leadership is None:
        return
    current = entries[: state.log.first_difference(first, entries)]
    for progress in state.leadership.progress.values():
        if progress.next == first and progress.mode is Mode.REPLICATE:
            progress.loaded = current
