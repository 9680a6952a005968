"""Tests of the trace invariants W4, W5 and W7, with handwritten traces that violate them or nearly do."""

from __future__ import annotations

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
def test_two_entries_of_one_index_and_term(script: Script) -> None:
    script.replicate("n1", 1, (1, 1), [1], "n2", "n3", commit=1)
    script.elect("n2", 2, "n3", last=(2, 1))
    script.append("n2", "n3", 2, (1, 1), [1, 2], salt=" forged", commit=1)


@breaks("W4", "n4", five)
def test_one_entry_with_two_histories(script: Script) -> None:
    """Entry 4 of term 3 follows an entry of term 1 in one log, and one of term 2 in the other."""
    script.elect("n2", 3, "n3", "n4", last=(3, 2))
    script.append("n2", "n3", 3, (3, 2), [3])
    script.elect("n4", 4, "n3", "n5", last=(4, 3))
    script.append("n4", "n5", 4, (3, 1), [3])


@breaks_nothing(deposed)
def test_an_uncommitted_entry_gives_way(script: Script) -> None:
    script.append("n2", "n3", 2, (1, 1), [2], commit=1)
    script.append("n2", "n1", 2, (1, 1), [2], commit=1)


@breaks_nothing(deposed)
def test_the_first_entry_packed_in_another_order(script: Script) -> None:
    """A leader may encode entry 1 again in another form; only its meaning is compared."""
    voters = [list(server) for server in script.members]
    lists = {"newcomers": [], "learners": [], "outgoing": [], "voters": voters}
    other = msgpack.packb({**lists, "cluster_id": CLUSTER_ID})
    entries = [{"term": 1, "kind": "members", "data": other}]
    script.append("n2", "n3", 2, commit=1, entries=entries)


@breaks_nothing(lambda: formed(3, "n3", leader="n3"))
def test_the_suite_plays_a_liar(script: Script) -> None:
    """n1 has its entries of term 1 from n3, which is scripted and sent n2 other ones."""
    script.replicate("n3", 1, (1, 1), [1], "n1", commit=1)
    script.ack(script.append("n3", "n2", 1, (1, 1), [1], salt=" lie", commit=1))
    script.elect("n1", 2, "n3", last=(2, 1))
    script.append("n1", "n3", 2, (1, 1), [1], commit=1)
    script.elect("n2", 3, "n3", last=(2, 1))
    script.append("n2", "n3", 3, (1, 1), [1], salt=" lie", commit=1)


# ---------------------------------------------------------------------------------------------------------- W5


@breaks("W5", "n1")
def test_a_leader_sends_two_entries_for_one_index(script: Script) -> None:
    script.append("n1", "n2", 1, (1, 1), [1], commit=1)
    script.append("n1", "n3", 1, (1, 1), [1], commit=1, salt=" changed")


@breaks("W5", "n2")
def test_a_leader_changes_a_term_in_its_log(script: Script) -> None:
    script.elect("n2", 3, "n1", "n3", last=(3, 1))
    script.append("n2", "n1", 3, (3, 1), [3], commit=1)
    script.append("n2", "n3", 3, (3, 2), [3], commit=1)


@breaks("W5", "n2")
def test_a_heartbeat_that_names_another_term(script: Script) -> None:
    """Entries 2 to 5 are of term 2, so entry 4 cannot be of term 1, although no frame showed it before."""
    script.elect("n2", 2, "n1", "n3", last=(1, 1))
    script.append("n2", "n1", 2, (1, 1), [2], commit=1)
    script.append("n2", "n1", 2, (5, 2), [2], commit=1)
    script.append("n2", "n3", 2, (4, 1), [], commit=1)


@breaks("W5", "n2")
def test_a_snapshot_that_names_another_term(script: Script) -> None:
    script.elect("n2", 3, "n1", "n3", last=(3, 2))
    script.append("n2", "n1", 3, (3, 2), [3], commit=1)
    script.snapshot("n2", "n3", 3, (3, 1))


@breaks_nothing()
def test_a_leader_sends_the_same_again_in_other_pieces(script: Script) -> None:
    script.elect("n2", 3, "n1", "n3", last=(3, 2))
    script.append("n2", "n1", 3, (3, 2), [3, 3], commit=1)
    script.append("n2", "n1", 3, (3, 2), [3], commit=1)
    script.append("n2", "n1", 3, (1, 1), [1, 2, 3, 3, 3], commit=1)
    script.append("n2", "n3", 3, (0, 0), [], commit=1)
    script.snapshot("n2", "n3", 3, (2, 1))


@breaks_nothing(deposed)
def test_the_same_index_in_its_next_term(script: Script) -> None:
    """n1 lost entry 2 of term 1 to n2 between its two terms as the leader."""
    script.replicate("n2", 2, (1, 1), [2], "n1", "n3", commit=1)
    script.elect("n1", 3, "n3", last=(2, 2))
    script.append("n1", "n3", 3, (2, 2), [3], commit=1)


# ---------------------------------------------------------------------------------------------------------- W7


@breaks("W7", "n2")
def test_a_leader_with_another_entry_where_one_was_committed(script: Script) -> None:
    """n2 forgot entry 2 before it campaigned, but its log is long enough."""
    script.replicate("n1", 1, (1, 1), [1], "n3", commit=1)
    script.replicate("n1", 1, (2, 1), [], "n3", commit=2)
    script.elect("n2", 3, "n3", last=(3, 2))
    script.append("n2", "n1", 3, (1, 1), [2, 2, 3], commit=1)


@breaks("W7", "n4", five)
def test_a_leader_whose_log_is_too_short(script: Script) -> None:
    """n3 voted for this leader, but had acknowledged entry 2 to the leader of term 1."""
    script.replicate("n1", 1, (1, 1), [1], "n2", "n3", commit=1)
    script.replicate("n1", 1, (2, 1), [], "n2", commit=2)
    script.elect("n4", 2, "n5", "n1", last=(1, 1))
    script.append("n4", "n5", 2, (1, 1), [2], commit=1)


@breaks_nothing()
def test_an_announced_entry_is_there_and_an_unannounced_one_is_not(script: Script) -> None:
    script.replicate("n1", 1, (1, 1), [1], "n2", "n3", commit=1)
    script.replicate("n1", 1, (2, 1), [1], "n2", commit=2)
    script.elect("n3", 2, "n1", last=(2, 1))
    script.append("n3", "n1", 2, (2, 1), [2], commit=1)


@breaks_nothing()
def test_a_candidate_that_never_led(script: Script) -> None:
    script.replicate("n1", 1, (1, 1), [1], "n2", commit=1)
    script.replicate("n1", 1, (2, 1), [], "n2", commit=2)
    script.elect("n3", 2, last=(1, 1))
    script.elect("n2", 3, "n3", last=(2, 1))
    script.append("n2", "n3", 3, (2, 1), [3], commit=2)


def test_a_commit_announced_late_counts_against_a_leader_that_spoke_before() -> None:
    """Terms decide which leader came later, not the order of the trace. The voter is reported too."""
    script = formed(5)
    script.replicate("n1", 1, (1, 1), [1], "n2", "n3", commit=1)
    script.elect("n4", 2, "n5", "n2", last=(1, 1))
    script.append("n4", "n5", 2, (1, 1), [2], commit=1)
    script.append("n1", "n2", 1, (2, 1), [], commit=2)
    assert [(v.invariant, v.node) for v in script.violations()] == [("W8", "n2"), ("W7", "n4")]
