"""Spreads a paged leader's free memory over the time that its snapshot takes (ACTOR-91).

A snapshot of a large store takes minutes, and frees memory only at its end. If an import could fill the memory
at once, every other write would have to wait for that long.

All sizes here are fractions of the memory that the store has for changes.
"""

from typing import Final

from casty.replicated.store.state_machine import FlushProgress

INITIAL_SHARE: Final = 0.6
"""The fraction of the store's memory for changes that writes may use until a snapshot makes progress.

This limit also applies before the snapshot starts, because a burst of writes would otherwise outrun it.
"""

PACED_SHARE: Final = 1 - INITIAL_SHARE
"""The fraction of the store's memory for changes that becomes available as a snapshot progresses."""


class WritePacer:
    """Decides how much memory the leader may fill, from now until the store moves to its next snapshot.

    Args:
        used: The memory that is in use now.
        flush: The state of the snapshot that is being saved now, if any.
    """

    def __init__(self, used: float = 0.0, flush: FlushProgress | None = None) -> None:
        self._began_ahead = used > _scheduled_share(flush)
        self._initial_share = min(1.0, used)
        self._initial_progress = 0.0 if flush is None else flush.done

    def allowed_share(self, flush: FlushProgress | None) -> float:
        """Return the memory use at which writes must wait for the snapshot to advance."""
        if not self._began_ahead:
            return _scheduled_share(flush)
        # Followers and replays are not paced, so a new leader may be ahead of the schedule. It spreads the
        # memory that it has left over the rest of the snapshot, instead of stopping until it is on schedule.
        if flush is None or flush.done <= self._initial_progress:
            return self._initial_share
        remaining = (1 - flush.done) / (1 - self._initial_progress)
        return 1 - (1 - self._initial_share) * remaining


def _scheduled_share(flush: FlushProgress | None) -> float:
    if flush is None:
        return INITIAL_SHARE
    # An early snapshot, such as a backup's, frees little. What it leaves must fit the next one's initial share.
    final = min(1.0, flush.freed_share + INITIAL_SHARE)
    return final - PACED_SHARE * (1 - flush.done)
