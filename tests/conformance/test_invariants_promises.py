"""Tests of the trace invariants W8 and W9, with handwritten traces that violate them or nearly do."""

from __future__ import annotations

from tests.conformance.script import Script
from tests.conformance.traces import Position, Start, breaks, breaks_nothing, expect, five, formed, table


def acknowledged(size: int = 3, *scripted: str) -> Script:
    """Return a trace in which n2 has acknowledged entries 2 and 3 to n1, which has not announced
    their commit.
    """
    script = formed(size, *scripted)
    script.replicate("n1", 1, (1, 1), [1, 1], "n2", commit=1)
    return script


def restarted() -> Script:
    """Return the trace of `acknowledged`, followed by a restart of n2."""
    script = acknowledged()
    script.restart("n2")
    return script


def installed(size: int = 3) -> Script:
    """Return the trace of `acknowledged`, after which n3 installs a snapshot that ends with entry 3."""
    script = acknowledged(size)
    script.ack(script.snapshot("n1", "n3", 1, (3, 1)))
    return script


def overwritten() -> Script:
    """Return the trace of `acknowledged`, after which n3 wins term 2 and sends n2 a conflicting entry 2."""
    script = acknowledged(5)
    script.elect("n3", 2, "n4", "n5", last=(1, 1))
    script.append("n3", "n2", 2, (1, 1), [2], commit=1)
    return script


# --------------------------------------------------------------------------------------------------------- W8


@table(
    "start candidate voter term last broken",
    {
        "a shorter log": (acknowledged, "n3", "n2", 2, (2, 1), "W8"),
        "a shorter log after a restart": (restarted, "n3", "n2", 2, (1, 1), "W8"),
        "less than its snapshot (E-10)": (lambda: installed(5), "n4", "n3", 2, (2, 1), "W8"),
        "less than a scripted leader sent": (lambda: acknowledged(3, "n1", "n3"), "n3", "n2", 2, (1, 1), "W8"),
        "an equal log": (acknowledged, "n3", "n2", 2, (3, 1), None),
        "a later leader overwrote the entries": (overwritten, "n4", "n2", 3, (2, 1), None),
    },
)
def test_a_voter_compares_the_log_with_what_it_acknowledged(
    start: Start, candidate: str, voter: str, term: int, last: Position, broken: str | None
) -> None:
    script = start()
    script.grant(script.ask_vote(candidate, voter, term, last))
    expect(script, broken, voter)


@breaks("W8", "n2", acknowledged)
def test_a_vote_for_a_log_of_a_lower_term(script: Script) -> None:
    script.elect("n1", 2, "n3", last=(3, 1))
    script.replicate("n1", 2, (3, 1), [2], "n2", commit=1)
    script.grant(script.ask_vote("n3", "n2", 3, (9, 1)))


@breaks("W8", "n2", lambda: acknowledged(5))
def test_a_part_that_was_overwritten_and_a_part_that_was_not(script: Script) -> None:
    """n3's entry 3 replaced the one of n2, but entry 2 is still the one that n2 acknowledged."""
    script.elect("n3", 2, "n4", "n5", last=(2, 1))
    script.append("n3", "n2", 2, (1, 1), [1, 2], commit=1)
    script.grant(script.ask_vote("n4", "n2", 3, (1, 1)))


@breaks_nothing(lambda: acknowledged(5))
def test_a_vote_for_a_shorter_log_of_a_higher_term(script: Script) -> None:
    script.elect("n3", 2, "n4", "n5", last=(1, 1))
    script.replicate("n3", 2, (1, 1), [2], "n4", commit=1)
    script.grant(script.ask_vote("n4", "n2", 3, (2, 2)))


@breaks_nothing(lambda: acknowledged(5))
def test_the_overwriting_request_is_still_held_up(script: Script) -> None:
    """The request may arrive before the vote request, although the trace has no answer to it."""
    script.elect("n3", 2, "n4", "n5", last=(1, 1))
    script.fate = "held"
    script.append("n3", "n2", 2, (1, 1), [2], commit=1)
    script.fate = "passed"
    script.grant(script.ask_vote("n4", "n2", 3, (1, 1)))


@breaks_nothing(five)
def test_a_log_that_shrinks_by_a_later_leader_s_older_entries(script: Script) -> None:
    """n2 acknowledged (3, term 2). The leader of term 4 has entries of term 1 there, and more of them."""
    script.elect("n1", 2, "n2", "n3", last=(2, 1))
    script.replicate("n1", 2, (1, 1), [1, 2], "n2", commit=1)
    script.elect("n4", 4, "n5", "n3", last=(6, 1))
    script.replicate("n4", 4, (2, 1), [1, 1, 1], "n2", commit=1)
    script.grant(script.ask_vote("n5", "n2", 5, (5, 1)))


@breaks_nothing()
def test_acknowledged_while_the_vote_request_was_on_its_way(script: Script) -> None:
    """The leader repeats a request of its own candidacy, and the vote may have left before the
    acknowledgement."""
    asked = script.ask_vote("n1", "n2", 2, (1, 1))
    other = script.ask_vote("n1", "n3", 2, (1, 1))
    script.grant(other)
    script.replicate("n1", 2, (1, 1), [2], "n2", commit=1)
    script.grant(asked)


@breaks_nothing(acknowledged)
def test_a_learner_s_next_disk(script: Script) -> None:
    script.wipe("n2")
    script.wipe("n3")
    script.members = tuple(node.server for node in script.nodes.values())
    script.grant(script.ask_vote("n3", "n2", 2, (0, 0), formation=True))


@breaks_nothing(lambda: formed(3, "n1", "n3"))
def test_a_made_up_history_below_a_snapshot(script: Script) -> None:
    """A scripted leader may invent entries below n2's snapshot; n2 accepts them without a comparison
    (APPEND-2)."""
    script.replicate("n1", 1, (1, 1), [1, 1, 1], "n2", commit=4)
    script.replicate("n3", 7, (2, 6), [7], "n2", commit=1)
    script.ack(script.snapshot("n3", "n2", 7, (3, 6)))
    script.grant(script.ask_vote("n1", "n2", 8, (4, 1)))


@breaks_nothing(acknowledged)
def test_a_denied_vote_and_a_pre_vote(script: Script) -> None:
    script.deny(script.ask_vote("n3", "n2", 2, (1, 1)))
    script.grant(script.ask_vote("n3", "n2", 2, (1, 1), pre=True))


# --------------------------------------------------------------------------------------------------------- W9


@table(
    "start candidate term last pre broken",
    {
        "the log lost its end": (acknowledged, "n2", 2, (2, 1), False, "W9"),
        "a pre-vote shows the loss": (acknowledged, "n2", 1, (2, 1), True, "W9"),
        "the installed snapshot is gone": (installed, "n3", 2, (1, 1), False, "W9"),
        "the log is complete": (acknowledged, "n2", 2, (3, 1), False, None),
        "a later leader may have removed the entries": (overwritten, "n2", 3, (1, 1), False, None),
    },
)
def test_a_candidate_has_what_it_acknowledged_before_a_restart(
    start: Start, candidate: str, term: int, last: Position, pre: bool, broken: str | None
) -> None:
    script = start()
    script.restart(candidate)
    script.ask_vote(candidate, "n3" if candidate == "n2" else "n2", term, last, pre=pre)
    expect(script, broken, candidate)


@breaks("W9", "n2", acknowledged)
def test_a_refusal_that_says_the_log_ends_earlier(script: Script) -> None:
    script.restart("n2")
    script.refuse(script.append("n1", "n2", 1, (3, 1), [], commit=1), hint=(3, None))


@breaks("W9", "n2", acknowledged)
def test_a_refusal_that_names_another_term(script: Script) -> None:
    script.refuse(script.append("n1", "n2", 1, (3, 1), [], commit=1), hint=(1, 0))


@breaks_nothing()
def test_only_the_durable_part_was_acknowledged(script: Script) -> None:
    """[APPEND-8] A power cut may lose entries that the follower had received but not yet acknowledged."""
    script.ack(script.append("n1", "n2", 1, (1, 1), [1, 1], commit=1), match=2)
    script.restart("n2")
    script.ask_vote("n2", "n3", 2, (2, 1))


@breaks_nothing(five)
def test_a_later_leader_s_snapshot_took_its_place(script: Script) -> None:
    script.elect("n1", 2, "n2", "n3", last=(2, 1))
    script.replicate("n1", 2, (1, 1), [1, 2], "n2", commit=1)
    script.elect("n4", 4, "n5", "n3", last=(6, 1))
    script.ack(script.snapshot("n4", "n2", 4, (5, 1)))
    script.restart("n2")
    script.ask_vote("n2", "n3", 5, (5, 1))


@breaks_nothing(acknowledged)
def test_a_refusal_of_what_it_never_had(script: Script) -> None:
    script.refuse(script.append("n1", "n2", 1, (7, 1), [], commit=1), hint=(4, None))
    script.refuse(script.append("n1", "n2", 1, (9, 1), [], commit=1))


@breaks_nothing()
def test_a_refusal_that_crossed_the_acknowledgement(script: Script) -> None:
    """The request left before n2 acknowledged; its answer came later, on another connection."""
    early = script.append("n1", "n2", 1, (3, 1), [], commit=1)
    script.new_connection("n1", "n2")
    script.replicate("n1", 1, (1, 1), [1, 1], "n2", commit=1)
    script.refuse(early, hint=(2, None))


@breaks_nothing(acknowledged)
def test_its_directory_was_cut_by_hand(script: Script) -> None:
    script.mark("n2", "tampered", "the last 20 bytes were cut off")
    script.restart("n2")
    script.ask_vote("n2", "n3", 2, (2, 1))


def test_the_text_tells_the_promise_and_what_broke_it() -> None:
    script = restarted()
    script.ask_vote("n2", "n3", 2, (2, 1))
    [violation] = script.violations()
    promise, broken = violation.records
    assert violation.text == (
        f"n2 acknowledged to n1, leader of term 1, that its log reaches (3, term 1) (record {promise}), "
        "then said, "
        f"after a restart, that its log ends at (2, term 1) (record {broken}), though no later request "
        "could have removed that"
    )
