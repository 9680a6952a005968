"""Failure reports point out a leader that sends the same snapshot in a loop."""

from collections.abc import Sequence

from conformance.trace.record import Fate, Record
from conformance.trace.snapshot_loops import describe_snapshot_loops
from tests.conformance.script import Script


def transfers(indexes: Sequence[int], response_fate: Fate = "passed") -> list[Record]:
    """Return a trace in which n2 installs one snapshot from n1 for each last index."""
    script = Script()
    for index in indexes:
        script.fate = "passed"
        request = script.snapshot("n1", "n2", 2, (index, 1))
        script.fate = response_fate
        script.answer("INSTALL_SNAPSHOT_RES", request, last_included_index=index, offset=0, installed=True)
    return script.records


def test_a_loop_is_described_with_the_last_response() -> None:
    (note,) = describe_snapshot_loops(transfers([9] * 4), {"n1"})
    assert note.startswith("n1 sent the same snapshot to n2 in a loop (last index 9,")
    assert note.endswith("4 times, and its last response reported it as installed.")


def test_retries_and_newer_snapshots_are_not_loops() -> None:
    assert not describe_snapshot_loops(transfers([9] * 3), {"n1"})
    assert not describe_snapshot_loops(transfers([9] * 8, "dropped"), {"n1"})
    assert not describe_snapshot_loops(transfers(range(2, 10)), {"n1"})


def test_a_scripted_leader_is_not_reported() -> None:
    assert not describe_snapshot_loops(transfers([9] * 8), {"n2"})
