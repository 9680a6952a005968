"""Tests of the trace invariants W4, W5 and W7, with handwritten traces that violate them or nearly do."""

import msgpack

from tests.conformance.script import CLUSTER_ID, Script
from tests.conformance.traces import breaks, breaks_nothing, five, formed


def deposed() -> Script:
    """Return a trace in which n1 led term 1 and alone holds entry 2, and n2 then won term 2 with n3's vote."""
    script = formed()
    script.append("n1", "n2", 1, (1, 1), [1], commit=1)
    script.elect("n2", 2, "n3", last=(1, 1))
    return script


# ---------------------------------------------------------------------------------------------------------- W4


@breaks("W4", "n2")
def test_different_entries_with_the_same_index_and_term_are_a_violation(script: Script) -> None:
    script.replicate("n1", 1, (1, 1), [1], "n2", "n3", commit=1)
    script.elect("n2", 2, "n3", last=(2, 1))
    script.append("n2", "n3", 2, (1, 1), [1, 2], salt=" forged", commit=1)


@breaks("W4", "n4", five)
def test_same_entry_with_different_predecessors_is_a_violation(script: Script) -> None:
    """Entry 4 of term 3 follows an entry of term 1 in one log, and one of term 2 in the other."""
    script.elect("n2", 3, "n3", "n4", last=(3, 2))
    script.append("n2", "n3", 3, (3, 2), [3])
    script.elect("n4", 4, "n3", "n5", last=(4, 3))
    script.append("n4", "n5", 4, (3, 1), [3])


@breaks_nothing(deposed)
def test_new_leader_may_overwrite_an_uncommitted_entry(script: Script) -> None:
    script.append("n2", "n3", 2, (1, 1), [2], commit=1)
    script.append("n2", "n1", 2, (1, 1), [2], commit=1)


@breaks_nothing(deposed)
def test_first_entry_may_be_reencoded_with_its_fields_reordered(script: Script) -> None:
    """A leader may encode entry 1 again in another form; only its meaning is compared."""
    voters = [list(server) for server in script.members]
    lists = {"newcomers": [], "learners": [], "outgoing": [], "voters": voters}
    other = msgpack.packb({**lists, "cluster_id": CLUSTER_ID})
    entries = [{"term": 1, "kind": "members", "data": other}]
    script.append("n2", "n3", 2, commit=1, entries=entries)


@breaks_nothing(lambda: formed(3, "n3", leader="n3"))
def test_nodes_are_not_blamed_for_conflicting_entries_from_a_scripted_leader(script: Script) -> None:
    """A scripted leader gives n1 and n2 different entries at one index and term, which each later
    replicates.
    """
    script.replicate("n3", 1, (1, 1), [1], "n1", commit=1)
    script.ack(script.append("n3", "n2", 1, (1, 1), [1], salt=" lie", commit=1))
    script.elect("n1", 2, "n3", last=(2, 1))
    script.append("n1", "n3", 2, (1, 1), [1], commit=1)
    script.elect("n2", 3, "n3", last=(2, 1))
    script.append("n2", "n3", 3, (1, 1), [1], salt=" lie", commit=1)


# ---------------------------------------------------------------------------------------------------------- W5


@breaks("W5", "n1")
def test_leader_sending_different_entries_for_one_index_is_a_violation(script: Script) -> None:
    script.append("n1", "n2", 1, (1, 1), [1], commit=1)
    script.append("n1", "n3", 1, (1, 1), [1], commit=1, salt=" changed")


@breaks("W5", "n2")
def test_leader_changing_the_term_of_an_entry_is_a_violation(script: Script) -> None:
    script.elect("n2", 3, "n1", "n3", last=(3, 1))
    script.append("n2", "n1", 3, (3, 1), [3], commit=1)
    script.append("n2", "n3", 3, (3, 2), [3], commit=1)


@breaks("W5", "n2")
def test_heartbeat_that_contradicts_the_leaders_log_is_a_violation(script: Script) -> None:
    """Entries 2 to 5 are of term 2, so entry 4 cannot be of term 1, although no frame showed it before."""
    script.elect("n2", 2, "n1", "n3", last=(1, 1))
    script.append("n2", "n1", 2, (1, 1), [2], commit=1)
    script.append("n2", "n1", 2, (5, 2), [2], commit=1)
    script.append("n2", "n3", 2, (4, 1), [], commit=1)


@breaks("W5", "n2")
def test_snapshot_that_contradicts_the_leaders_log_is_a_violation(script: Script) -> None:
    script.elect("n2", 3, "n1", "n3", last=(3, 2))
    script.append("n2", "n1", 3, (3, 2), [3], commit=1)
    script.snapshot("n2", "n3", 3, (3, 1))


@breaks_nothing()
def test_leader_may_resend_entries_in_different_batches(script: Script) -> None:
    script.elect("n2", 3, "n1", "n3", last=(3, 2))
    script.append("n2", "n1", 3, (3, 2), [3, 3], commit=1)
    script.append("n2", "n1", 3, (3, 2), [3], commit=1)
    script.append("n2", "n1", 3, (1, 1), [1, 2, 3, 3, 3], commit=1)
    script.append("n2", "n3", 3, (0, 0), [], commit=1)
    script.snapshot("n2", "n3", 3, (2, 1))


@breaks_nothing(deposed)
def test_reelected_leader_may_have_a_different_entry_at_an_index(script: Script) -> None:
    """n1 lost entry 2 of term 1 to n2 between its two terms as the leader."""
    script.replicate("n2", 2, (1, 1), [2], "n1", "n3", commit=1)
    script.elect("n1", 3, "n3", last=(2, 2))
    script.append("n1", "n3", 3, (2, 2), [3], commit=1)


# ---------------------------------------------------------------------------------------------------------- W7


@breaks("W7", "n2")
def test_leader_with_a_different_entry_at_a_committed_index_is_a_violation(script: Script) -> None:
    """The new leader's log is long enough, but its entry 2 is not the one that an earlier leader committed."""
    script.replicate("n1", 1, (1, 1), [1], "n3", commit=1)
    script.replicate("n1", 1, (2, 1), [], "n3", commit=2)
    script.elect("n2", 3, "n3", last=(3, 2))
    script.append("n2", "n1", 3, (1, 1), [2, 2, 3], commit=1)


@breaks("W7", "n4", five)
def test_leader_missing_a_committed_entry_is_a_violation(script: Script) -> None:
    """Entry 2 was committed in term 1, but the log of the leader of term 2 ends at entry 1."""
    script.replicate("n1", 1, (1, 1), [1], "n2", "n3", commit=1)
    script.replicate("n1", 1, (2, 1), [], "n2", commit=2)
    script.elect("n4", 2, "n5", "n1", last=(1, 1))
    script.append("n4", "n5", 2, (1, 1), [2], commit=1)


@breaks_nothing()
def test_new_leader_may_lack_an_uncommitted_entry(script: Script) -> None:
    script.replicate("n1", 1, (1, 1), [1], "n2", "n3", commit=1)
    script.replicate("n1", 1, (2, 1), [1], "n2", commit=2)
    script.elect("n3", 2, "n1", last=(2, 1))
    script.append("n3", "n1", 2, (2, 1), [2], commit=1)


@breaks_nothing()
def test_losing_candidate_may_lack_committed_entries(script: Script) -> None:
    script.replicate("n1", 1, (1, 1), [1], "n2", commit=1)
    script.replicate("n1", 1, (2, 1), [], "n2", commit=2)
    script.elect("n3", 2, last=(1, 1))
    script.elect("n2", 3, "n3", last=(2, 1))
    script.append("n2", "n3", 3, (2, 1), [3], commit=2)


def test_leader_missing_an_entry_is_reported_even_if_the_commit_is_seen_later() -> None:
    """Leaders are ordered by term, not by trace position. The leader and the voter that elected it are
    reported.
    """
    script = formed(5)
    script.replicate("n1", 1, (1, 1), [1], "n2", "n3", commit=1)
    script.elect("n4", 2, "n5", "n2", last=(1, 1))
    script.append("n4", "n5", 2, (1, 1), [2], commit=1)
    script.append("n1", "n2", 1, (2, 1), [], commit=2)
    assert [(v.invariant, v.node) for v in script.violations()] == [("W8", "n2"), ("W7", "n4")]
