"""Tests what the report of a liveness failure says about a stuck cluster (LIBRARY-7)."""

from dataclasses import replace

from conformance.library.diagnosis import describe_recovery, describe_state
from conformance.library.plan import Action, Plan, Step
from conformance.library.properties import Node
from conformance.library.replies import Entry, Send, Status
from conformance.library.transcript import TIMES_OUT, Event, Message

LONGER = Status(term=2, log=(Entry(1, "c1"), Entry(1, "c2")))
NEWER = Status(term=2, log=(Entry(2, "c3"),))


def test_report_shows_who_refused_the_most_up_to_date_candidate() -> None:
    candidate = Node(1, replace(NEWER, term=3, vote=1))
    voter = Node(2, replace(LONGER, term=3))
    request = Send(2, None, "vote?")
    refusal = Send(1, None, "no")
    transcript = [
        Event(2, TIMES_OUT, LONGER, LONGER),  # This one comes before the recovery.
        Event(1, TIMES_OUT, NEWER, candidate.status, effects=[request]),
        Event(2, Message(request, 1, 1), LONGER, voter.status, effects=[refusal]),
        Event(1, Message(refusal, 2, 2), candidate.status, candidate.status),
        Event(2, TIMES_OUT, voter.status, voter.status),
    ]
    plan = Plan(3, 0, (Step(Action.CHANGE, 1, voters=(3, 1)),), learners=1)
    assert describe_state(candidate) == "n1 is in term 3 (voted for n1, log up to 1 of term 2, nothing applied)"
    assert list(describe_recovery(plan, [candidate, voter], transcript, start=1)) == [
        "the initial voters were [n1 n2], and the suite requested [n1 n3]",
        "no connected node leads term 3. The counts below begin at event 2",
        (
            "n1 had 1 timeout, at which it sent to n2. It campaigned in 1 term and won 0."
            " Its best result was in term 3, with votes from n1"
        ),
        "n2 had 1 timeout, at which it sent nothing. It cast no new vote for itself",
        "among the connected nodes, the most up-to-date log is on n1",
        "the last answer of n2 is in event 4: n1 receives from n2: no",
    ]


def test_logs_are_not_compared_if_one_ends_in_a_snapshot() -> None:
    compacted = Node(1, Status(term=2, first=6), applied=5)
    notes = describe_recovery(Plan(3, 0, ()), [compacted, Node(2, NEWER)], [], start=0)
    assert not any("up-to-date" in note for note in notes)
    assert describe_state(compacted) == "n1 is in term 2 (log ends in a snapshot at 5, applied up to 5)"
