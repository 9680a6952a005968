"""Tests of the trace invariants W6 and W10, with handwritten traces that violate them or nearly do."""

from tests.conformance.script import Script
from tests.conformance.traces import breaks, breaks_nothing, five, formed

# ---------------------------------------------------------------------------------------------------------- W6


@breaks("W6", "n1", five)
def test_committing_an_entry_held_by_a_minority_is_a_violation(script: Script) -> None:
    script.replicate("n1", 1, (1, 1), [1], "n2", commit=1)
    script.append("n1", "n2", 1, (2, 1), [], commit=2)


@breaks("W6", "n1")
def test_committing_an_earlier_terms_entry_by_counting_replicas_is_a_violation(script: Script) -> None:
    """Entry 2 of term 1 is on all nodes, but a leader of term 3 must first commit its own (Raft, Figure 8)."""
    script.append("n1", "n3", 1, (1, 1), [1], commit=1)
    script.elect("n1", 3, "n2", last=(2, 1))
    script.replicate("n1", 3, (1, 1), [1], "n2", "n3", commit=1)
    script.append("n1", "n2", 3, (2, 1), [3], commit=2)


@breaks("W6", "n1")
def test_counting_a_non_voters_acknowledgement_for_a_commit_is_a_violation(script: Script) -> None:
    script.wipe("n3")
    script.replicate("n1", 1, (0, 0), [1, 1], "n3", commit=1)
    script.append("n1", "n3", 1, (2, 1), [], commit=2)


@breaks("W6", "n1", five)
def test_commit_acknowledged_only_by_the_old_voters_is_a_violation(script: Script) -> None:
    """[MEMBERS-2] The configuration before the joint one no longer justifies a commit."""
    script.change(2, "n1 n5", "n1 n2 n3 n4 n5")
    script.replicate("n1", 1, (1, 1), [1], "n2", "n3", commit=1)
    script.append("n1", "n2", 1, (2, 1), [], commit=2)


@breaks("W6", "n1", five)
def test_commit_acknowledged_only_by_the_new_voters_is_a_violation(script: Script) -> None:
    """[MEMBERS-3] During a joint configuration, a commit also needs a majority of the old voters."""
    script.change(2, "n1 n5", "n1 n2 n3 n4 n5")
    script.replicate("n1", 1, (1, 1), [1], "n5", commit=1)
    script.append("n1", "n5", 1, (2, 1), [], commit=2)


@breaks_nothing()
def test_leader_that_becomes_the_sole_voter_may_commit_alone(script: Script) -> None:
    """The entry that completes a change to a single voter is committed as soon as that voter, the
    leader, has it.
    """
    script.change(2, "n1", "n1 n2 n3")
    script.change(3, "n1")
    script.replicate("n1", 1, (1, 1), [1], "n2", commit=1)
    script.append("n1", "n2", 1, (2, 1), [1], commit=3)


@breaks("W6", "n1")
def test_commit_based_on_a_dropped_acknowledgement_is_a_violation(script: Script) -> None:
    asked = script.append("n1", "n2", 1, (1, 1), [1], commit=1)
    script.fate = "dropped"
    script.ack(asked)
    script.fate = "passed"
    script.append("n1", "n2", 1, (2, 1), [], commit=2)


@breaks("W6", "n1", lambda: formed(3, "n2", "n3"))
def test_commit_based_on_an_acknowledgement_of_unsent_entries_is_a_violation(script: Script) -> None:
    """The leader must ignore an acknowledgement of entries that it never sent (LEADER-6)."""
    script.ack(script.append("n1", "n2", 1, (1, 1), [1], commit=1), match=9)
    script.append("n1", "n2", 1, (2, 1), [1], commit=2)


@breaks("W6", "n1")
def test_commit_before_any_acknowledgement_is_a_violation(script: Script) -> None:
    asked = script.append("n1", "n2", 1, (1, 1), [1], commit=2)
    script.ack(asked)


@breaks("W6", "n1", lambda: formed(3, "n2", "n3"))
def test_commit_based_on_an_earlier_terms_acknowledgement_is_a_violation(script: Script) -> None:
    """The leader of term 2 must not count a response to a request that it sent in term 1 (TERM-3)."""
    old = script.append("n1", "n3", 1, (1, 1), [1], commit=1)
    script.elect("n1", 2, "n2", last=(2, 1))
    script.append("n1", "n2", 2, (2, 1), [2], commit=1)
    script.append("n1", "n3", 2, (2, 1), [2], commit=1)
    script.ack(old, term=2, request_term=1, match=3)
    script.append("n1", "n2", 2, (3, 2), [], commit=3)


@breaks_nothing()
def test_leader_may_announce_a_commit_it_learned_as_a_follower(script: Script) -> None:
    """n2 learned as a follower that entry 2 is committed, and may announce that before its no-op is
    acknowledged."""
    script.replicate("n1", 1, (1, 1), [1], "n2", "n3", commit=1)
    script.replicate("n1", 1, (2, 1), [], "n2", commit=2)
    script.elect("n2", 2, "n3", last=(2, 1))
    script.append("n2", "n3", 2, (2, 1), [2], commit=2)


@breaks_nothing()
def test_reelected_leader_may_announce_a_commit_from_its_earlier_term(script: Script) -> None:
    """n1 had a majority for entry 2 in term 1, was deposed before it announced that, and leads again."""
    script.replicate("n1", 1, (1, 1), [1], "n2", commit=1)
    script.elect("n1", 3, "n3", last=(2, 1))
    script.append("n1", "n3", 3, (2, 1), [3], commit=2)


@breaks_nothing()
def test_leader_may_announce_a_commit_it_learned_from_a_snapshot(script: Script) -> None:
    script.replicate("n1", 1, (1, 1), [1, 1], "n2", commit=1)
    script.replicate("n1", 1, (3, 1), [1], "n2", commit=3)
    script.ack(script.snapshot("n1", "n3", 1, (3, 1)))
    script.elect("n3", 2, "n2", last=(4, 1))
    script.append("n3", "n2", 2, (4, 1), [2], commit=3)


@breaks_nothing()
def test_installed_snapshot_counts_as_an_acknowledgement(script: Script) -> None:
    script.elect("n1", 2, "n2", last=(2, 1))
    script.append("n1", "n2", 2, (2, 1), [2], commit=1)
    script.ack(script.snapshot("n1", "n3", 2, (3, 2)))
    script.append("n1", "n2", 2, (3, 2), [], commit=3)


@breaks_nothing(five)
def test_commit_is_not_reported_if_the_start_of_the_trace_is_missing(script: Script) -> None:
    """A commit with too few visible acknowledgements proves no violation if the trace lacks the first
    handshakes.
    """
    script.replicate("n1", 1, (1, 1), [1], "n2", commit=1)
    script.records = script.records[6:]
    script.append("n1", "n2", 1, (2, 1), [], commit=2)


@breaks_nothing()
def test_follower_may_acknowledge_a_durable_prefix_and_later_the_whole_request(script: Script) -> None:
    """APPEND-8."""
    asked = script.append("n1", "n2", 1, (1, 1), [1, 1, 1], commit=1)
    script.ack(asked, match=2)
    script.append("n1", "n3", 1, (1, 1), [1, 1, 1], commit=2)
    script.ack(asked)
    script.append("n1", "n3", 1, (1, 1), [1, 1, 1], commit=4)


# --------------------------------------------------------------------------------------------------------- W10


@breaks("W10", "n1")
def test_decreasing_commit_index_on_one_connection_is_a_violation(script: Script) -> None:
    script.replicate("n1", 1, (1, 1), [1], "n2", commit=1)
    script.append("n1", "n3", 1, (1, 1), [], commit=2)
    script.append("n1", "n3", 1, (1, 1), [], commit=1)


@breaks("W10", "n2")
def test_match_index_beyond_the_request_is_a_violation(script: Script) -> None:
    """[R-08] The follower wrongly answers with its own last index."""
    script.replicate("n1", 1, (1, 1), [1, 1, 1], "n2", commit=1)
    script.ack(script.append("n1", "n2", 1, (2, 1), [], commit=1), match=4)


@breaks_nothing()
def test_commit_index_may_appear_to_decrease_across_connections(script: Script) -> None:
    """Commit indexes may appear to decrease, because frames on different connections can be recorded late."""
    script.replicate("n1", 1, (1, 1), [1], "n2", commit=1)
    script.append("n1", "n2", 1, (2, 1), [], commit=2)
    script.append("n1", "n3", 1, (1, 1), [1], commit=1)


@breaks_nothing()
def test_heartbeat_with_a_newer_commit_index_may_overtake_entries(script: Script) -> None:
    """The heartbeat's `seq` shows that it was created after the request that it overtook."""
    script.replicate("n1", 1, (1, 1), [1], "n2", commit=1)
    script.append("n1", "n3", 1, (1, 1), [], commit=2, seq=200)
    script.append("n1", "n3", 1, (1, 1), [1], commit=1, seq=199)


@breaks_nothing()
def test_new_leader_may_announce_a_lower_commit_index(script: Script) -> None:
    script.replicate("n1", 1, (1, 1), [1], "n2", "n3", commit=1)
    script.append("n1", "n2", 1, (2, 1), [], commit=2)
    script.elect("n3", 2, "n2", last=(2, 1))
    script.append("n3", "n2", 2, (2, 1), [2], commit=1)


@breaks_nothing()
def test_match_index_may_decrease_in_response_to_a_shorter_request(script: Script) -> None:
    """The match index belongs to the request, so an answer to a shorter request has a lower one."""
    script.replicate("n1", 1, (1, 1), [1, 1], "n2", commit=1)
    script.ack(script.append("n1", "n2", 1, (1, 1), [], commit=1))
    script.ack(script.append("n1", "n2", 1, (0, 0), [], commit=1))
