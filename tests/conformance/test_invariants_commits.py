"""Tests of the trace invariants W6 and W10, with handwritten traces that violate them or nearly do."""

from __future__ import annotations

from tests.conformance.script import Script
from tests.conformance.traces import breaks, breaks_nothing, five, formed

# ---------------------------------------------------------------------------------------------------------- W6


@breaks("W6", "n1", five)
def test_a_commit_that_a_minority_has(script: Script) -> None:
    script.replicate("n1", 1, (1, 1), [1], "n2", commit=1)
    script.append("n1", "n2", 1, (2, 1), [], commit=2)


@breaks("W6", "n1")
def test_a_commit_without_an_entry_of_the_term(script: Script) -> None:
    """Entry 2 of term 1 is on all nodes, but a leader of term 3 must first commit its own (Raft, Figure 8)."""
    script.append("n1", "n3", 1, (1, 1), [1], commit=1)
    script.elect("n1", 3, "n2", last=(2, 1))
    script.replicate("n1", 3, (1, 1), [1], "n2", "n3", commit=1)
    script.append("n1", "n2", 3, (2, 1), [3], commit=2)


@breaks("W6", "n1")
def test_acknowledgements_of_a_learner(script: Script) -> None:
    script.wipe("n3")
    script.replicate("n1", 1, (0, 0), [1, 1], "n3", commit=1)
    script.append("n1", "n3", 1, (2, 1), [], commit=2)


@breaks("W6", "n1", five)
def test_a_commit_that_only_the_new_voters_have(script: Script) -> None:
    """[MEMBERS-3] During a joint configuration, a commit also needs a majority of the old voters."""
    script.change(2, "n1 n5", "n1 n2 n3 n4 n5")
    script.replicate("n1", 1, (1, 1), [1], "n5", commit=1)
    script.append("n1", "n5", 1, (2, 1), [], commit=2)


@breaks_nothing()
def test_a_leader_that_votes_alone_from_now_on(script: Script) -> None:
    """The entry that completes the change is committed as soon as the leader has it."""
    script.change(2, "n1", "n1 n2 n3")
    script.change(3, "n1")
    script.replicate("n1", 1, (1, 1), [1], "n2", commit=1)
    script.append("n1", "n2", 1, (2, 1), [1], commit=3)


@breaks("W6", "n1")
def test_an_acknowledgement_that_was_dropped(script: Script) -> None:
    asked = script.append("n1", "n2", 1, (1, 1), [1], commit=1)
    script.fate = "dropped"
    script.ack(asked)
    script.fate = "passed"
    script.append("n1", "n2", 1, (2, 1), [], commit=2)


@breaks("W6", "n1", lambda: formed(3, "n2", "n3"))
def test_an_acknowledgement_of_more_than_was_sent(script: Script) -> None:
    """The leader must ignore an acknowledgement of entries that it never sent (LEADER-6)."""
    script.ack(script.append("n1", "n2", 1, (1, 1), [1], commit=1), match=9)
    script.append("n1", "n2", 1, (2, 1), [1], commit=2)


@breaks("W6", "n1")
def test_a_commit_before_the_answer(script: Script) -> None:
    asked = script.append("n1", "n2", 1, (1, 1), [1], commit=2)
    script.ack(asked)


@breaks("W6", "n1", lambda: formed(3, "n2", "n3"))
def test_an_acknowledgement_of_another_term(script: Script) -> None:
    """n3 answers a request of term 1 as if it were of term 2 (TERM-3)."""
    old = script.append("n1", "n3", 1, (1, 1), [1], commit=1)
    script.elect("n1", 2, "n2", last=(2, 1))
    script.append("n1", "n2", 2, (2, 1), [2], commit=1)
    script.append("n1", "n3", 2, (2, 1), [2], commit=1)
    script.ack(old, term=2, request_term=1, match=3)
    script.append("n1", "n2", 2, (3, 2), [], commit=3)


@breaks_nothing()
def test_a_leader_that_learned_the_commit_as_a_follower(script: Script) -> None:
    """n2 learned as a follower that entry 2 is committed, and may announce that before its no-op is
    acknowledged."""
    script.replicate("n1", 1, (1, 1), [1], "n2", "n3", commit=1)
    script.replicate("n1", 1, (2, 1), [], "n2", commit=2)
    script.elect("n2", 2, "n3", last=(2, 1))
    script.append("n2", "n3", 2, (2, 1), [2], commit=2)


@breaks_nothing()
def test_a_leader_that_was_deposed_before_it_announced_the_commit(script: Script) -> None:
    """n1 had a majority for entry 2 in term 1, was deposed before it announced that, and leads again."""
    script.replicate("n1", 1, (1, 1), [1], "n2", commit=1)
    script.elect("n1", 3, "n3", last=(2, 1))
    script.append("n1", "n3", 3, (2, 1), [3], commit=2)


@breaks_nothing()
def test_a_leader_that_learned_the_commit_from_a_snapshot(script: Script) -> None:
    script.replicate("n1", 1, (1, 1), [1, 1], "n2", commit=1)
    script.replicate("n1", 1, (3, 1), [1], "n2", commit=3)
    script.ack(script.snapshot("n1", "n3", 1, (3, 1)))
    script.elect("n3", 2, "n2", last=(4, 1))
    script.append("n3", "n2", 2, (4, 1), [2], commit=3)


@breaks_nothing()
def test_a_snapshot_installed_counts_as_an_acknowledgement(script: Script) -> None:
    script.elect("n1", 2, "n2", last=(2, 1))
    script.append("n1", "n2", 2, (2, 1), [2], commit=1)
    script.ack(script.snapshot("n1", "n3", 2, (3, 2)))
    script.append("n1", "n2", 2, (3, 2), [], commit=3)


@breaks_nothing(five)
def test_the_same_acknowledgements_without_the_beginning_of_the_trace(script: Script) -> None:
    """One acknowledgement came from a peer whose hello was not captured, so no violation can be proved."""
    script.replicate("n1", 1, (1, 1), [1], "n2", commit=1)
    script.records = script.records[6:]
    script.append("n1", "n2", 1, (2, 1), [], commit=2)


@breaks_nothing()
def test_twice_answered_first_for_the_durable_part(script: Script) -> None:
    """APPEND-8."""
    asked = script.append("n1", "n2", 1, (1, 1), [1, 1, 1], commit=1)
    script.ack(asked, match=2)
    script.append("n1", "n3", 1, (1, 1), [1, 1, 1], commit=2)
    script.ack(asked)
    script.append("n1", "n3", 1, (1, 1), [1, 1, 1], commit=4)


# --------------------------------------------------------------------------------------------------------- W10


@breaks("W10", "n1")
def test_a_commit_index_that_falls(script: Script) -> None:
    script.replicate("n1", 1, (1, 1), [1], "n2", commit=1)
    script.append("n1", "n3", 1, (1, 1), [], commit=2)
    script.append("n1", "n3", 1, (1, 1), [], commit=1)


@breaks("W10", "n2")
def test_a_match_beyond_the_request(script: Script) -> None:
    """[R-08] The follower wrongly answers with its own last index."""
    script.replicate("n1", 1, (1, 1), [1, 1, 1], "n2", commit=1)
    script.ack(script.append("n1", "n2", 1, (2, 1), [], commit=1), match=4)


@breaks_nothing()
def test_commit_indexes_of_two_followers(script: Script) -> None:
    """Commit indexes may appear to decrease, because frames on different connections can be recorded late."""
    script.replicate("n1", 1, (1, 1), [1], "n2", commit=1)
    script.append("n1", "n2", 1, (2, 1), [], commit=2)
    script.append("n1", "n3", 1, (1, 1), [1], commit=1)


@breaks_nothing()
def test_a_heartbeat_overtakes_entries(script: Script) -> None:
    """The heartbeat's `seq` shows that it was created after the request that it overtook."""
    script.replicate("n1", 1, (1, 1), [1], "n2", commit=1)
    script.append("n1", "n3", 1, (1, 1), [], commit=2, seq=200)
    script.append("n1", "n3", 1, (1, 1), [1], commit=1, seq=199)


@breaks_nothing()
def test_the_next_leader_knows_less(script: Script) -> None:
    script.replicate("n1", 1, (1, 1), [1], "n2", "n3", commit=1)
    script.append("n1", "n2", 1, (2, 1), [], commit=2)
    script.elect("n3", 2, "n2", last=(2, 1))
    script.append("n3", "n2", 2, (2, 1), [2], commit=1)


@breaks_nothing()
def test_a_match_that_falls(script: Script) -> None:
    """The match index belongs to the request, so an answer to a shorter request has a lower one."""
    script.replicate("n1", 1, (1, 1), [1, 1], "n2", commit=1)
    script.ack(script.append("n1", "n2", 1, (1, 1), [], commit=1))
    script.ack(script.append("n1", "n2", 1, (0, 0), [], commit=1))
