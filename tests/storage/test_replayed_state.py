"""A `ReplayedState` that begins in the middle of the log, because older segments were removed (STORE-10)."""

import pytest

from casty.raft.types import Entry, HardState, Index, base_after
from casty.storage.replayed_state import Change, Metadata, ReplayedState
from tests.storage.histories import commands, snapshot


@pytest.mark.parametrize(
    ("change", "in_memory", "first_seen_last"),
    [
        (Change(None, snapshot(30), None, ()), commands(20), (31, 41, 60)),
        (Change(None, snapshot(45), None, ()), commands(20)[5:], (46, 46, 60)),
        (Change(None, None, Index(30), commands(3)), commands(3), (11, 30, 32)),
    ],
    ids=["a snapshot of what was not seen", "a snapshot of what was seen", "entries below those seen"],
)
def test_change_applies_to_a_partially_replayed_log(
    change: Change, in_memory: tuple[Entry, ...], first_seen_last: tuple[int, int, int]
) -> None:
    """A snapshot or an overwrite updates the entries and index bounds when only entries 41 to 60 of a log
    with entries 11 to 60 have been replayed.
    """
    replayed = ReplayedState(Metadata(HardState(), snapshot(10), base_after(snapshot(10)), Index(40)))
    replayed.apply(Change(None, None, Index(41), commands(20)))
    replayed.apply(change)
    assert replayed.log.in_memory == in_memory
    assert (replayed.metadata.first_index, replayed.seen_from, replayed.metadata.last_index) == first_seen_last
