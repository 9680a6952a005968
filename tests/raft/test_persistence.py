"""State must be durable before the messages that depend on it are sent (paper, Figure 2)."""

import pytest

from casty.raft.messages import Message, PreVoteRequest, VoteRequest
from casty.raft.types import HardState, Index, Term, Write
from tests.raft.servers import acknowledge, candidate, leader, locked, member, only, pre_votes
from tests.raft.shorthand import (
    ELECTION,
    N1,
    N2,
    N3,
    THREE,
    append,
    command,
    commands,
    denied,
    granted,
    install,
    installed,
    log,
    no,
    pre_denied,
    pre_vote,
    refusal,
    snapshot,
    success,
    vote,
    wants,
    yes,
)

# ------------------------------------------------------------------------------------------- what must wait


PROMISES: list[tuple[str, Message, Message]] = [
    ("a granted vote", vote(2, last=(9, 9)), granted(2)),
    ("a denied vote in a new term", vote(9, last=(0, 0)), denied(9)),
    ("entries", append(1, *commands(3, 1, 1), prev=(2, 1)), success(1, 4)),
    ("a heartbeat in a new term", append(9, prev=(2, 1)), success(9, 2)),
    ("a refusal in a new term", append(9, prev=(7, 9)), refusal(9, hint=(3, None))),
    ("a conflict removed", append(2, command(2, 2), prev=(1, 1)), success(2, 2)),
    ("a snapshot", install(1, snapshot(9, 1)), installed(1, 9, 5)),
    ("a chunk in a new term", install(9, snapshot(9, 1), length=2), wants(9, 9, 2)),
]


@pytest.mark.parametrize(("request_", "answer"), [p[1:] for p in PROMISES], ids=[p[0] for p in PROMISES])
def test_reply_waits_until_its_state_is_durable(request_: Message, answer: Message) -> None:
    """[PERSIST-1] [PERSIST-2] [VOTE-4] [TERM-4] [SNAP-4] [APPEND-8]"""
    n1 = member(1, 1)
    n1.slow = True
    n1.receives(N2, request_)
    before = n1.sent_to(N2)
    n1.fsync()
    assert (before, n1.sent_to(N2)) == ([], [answer])
    again = n1.restarted()
    same = [(n.raft.status().term, n.raft.status().voted_for, n.terms, n.kept.snapshot) for n in (n1, again)]
    assert same[0] == same[1], "and it survives a crash"


def test_a_vote_survives_a_crash() -> None:
    """[PERSIST-1] [VOTE-2] A restarted server does not vote for a second candidate in the same term."""
    n1 = member(1)
    n1.receives(N2, vote(2, last=(1, 1)))
    again = n1.restarted()
    again.receives(N3, vote(2, last=(1, 1)))
    again.receives(N2, vote(2, last=(1, 1)))
    assert (again.sent_to(N3), again.sent_to(N2)) == ([denied(2)], [granted(2)])


def test_term_sent_in_any_reply_survives_a_crash() -> None:
    """[PERSIST-1] [TERM-4] A server that forgot its term could vote or lead twice in the same term."""
    n1 = member(1)
    n1.receives(N2, append(50, prev=(9, 9)))
    again = n1.restarted()
    again.receives(N2, append(49, prev=(1, 1)))
    assert again.sent_to(N2) == [refusal(50, asked=49)]


def test_term_learned_from_a_response_is_persisted() -> None:
    """[PERSIST-1] [TERM-1] A higher term is persisted whether it arrives in a request or in a response."""
    n1, request = candidate(1)
    n1.receives(N2, no(request, term=50))
    assert n1.restarted().term == 50


def test_a_crash_before_the_disk_was_done_leaves_a_prefix() -> None:
    """[PERSIST-1] [PERSIST-2] A crash may lose pending writes, because none of them has been acknowledged."""
    n1 = member(1)
    n1.slow = True
    n1.receives(N2, append(1, command(2, 1), prev=(1, 1)), append(1, command(3, 1), prev=(2, 1)))
    n1.fsync(1)
    assert (n1.sent_to(N2), n1.restarted().terms) == ([success(1, 2)], (1, 1))


def test_term_and_vote_are_one_write() -> None:
    """[PERSIST-1] The term and the vote are written atomically, so that a crash cannot separate them."""
    n1 = member(1)
    n1.slow = True
    n1.receives(N2, vote(5, last=(1, 1)))
    assert n1.writes == [Write(1, HardState(Term(5), N2, THREE))]


def test_truncation_and_append_are_one_write() -> None:
    """[APPEND-3] Truncating the log, appending the new entries and updating the term are one atomic write."""
    n1 = member(1, 1, 1)
    n1.slow = True
    n1.receives(N2, append(2, command(2, 2), prev=(1, 1)))
    hard = HardState(Term(2), None, THREE)
    assert n1.writes == [Write(1, hard, None, Index(2), (command(2, 2),))]


def test_request_vote_waits_for_the_candidates_own_vote() -> None:
    """[VOTE-4] A candidate requests votes only once its term and its own vote are durable, so that a crash
    cannot undo them.
    """
    n1 = member(1)
    ask = pre_votes(n1)
    n1.slow = True
    n1.receives(N2, yes(ask))
    before = n1.sent_to(N2)
    n1.fsync()
    request = only(n1.sent_to(N2), VoteRequest)
    assert (before, request.term, n1.kept.hard_state) == ([], 2, HardState(Term(2), N1, THREE))


def test_rejection_waits_for_earlier_writes() -> None:
    """[PERSIST-2] [TERM-3] Every response, including a rejection, waits until all earlier writes
    are durable.
    """
    n1 = member(1, 1)
    n1.slow = True
    n1.receives(N2, append(1, command(3, 1), prev=(2, 1), seq=1), append(1, prev=(9, 1), seq=2))
    n1.receives(N3, vote(0, seq=3), append(0, seq=4), install(0, snapshot(9, 0), seq=5))
    before = (n1.sent_to(N2), n1.sent_to(N3))
    n1.fsync()
    assert before == ([], [])
    assert n1.sent_to(N2) == [success(1, 3, seq=1), refusal(1, hint=(4, None), seq=2)]
    assert n1.sent_to(N3) == [
        denied(1, asked=0, seq=3),
        refusal(1, asked=0, seq=4),
        wants(1, 9, 0, asked=0, seq=5),
    ]


@pytest.mark.parametrize("request_", [vote(2, last=(1, 1)), pre_vote(1, last=(1, 1))], ids=["vote", "pre-vote"])
def test_entries_that_are_still_being_written_count_in_votes(request_: VoteRequest | PreVoteRequest) -> None:
    """[VOTE-3] A voter compares against its in-memory log, because it may be about to acknowledge entries not
    yet durable.
    """
    n1 = member(1)
    n1.slow = True
    n1.receives(N2, append(1, command(2, 1), prev=(1, 1)))
    n1.later(2 * ELECTION)
    n1.receives(N3, request_)
    n1.fsync()
    assert [getattr(answer, "vote_granted", None) for answer in n1.sent_to(N3)] == [False]


def test_pre_vote_reply_waits_until_its_term_is_durable() -> None:
    """[PERSIST-2] [TERM-4] A pre-vote response carries a term, so it must wait until that term is durable."""
    n1 = member(1, 1)
    n1.slow = True
    n1.receives(N2, vote(5, last=(0, 0)), pre_vote(5, last=(0, 0)))
    before = n1.sent_to(N2)
    n1.fsync()
    assert (before, n1.sent_to(N2)) == ([], [denied(5), pre_denied(5)])


def test_replies_are_sent_in_request_order_as_writes_complete() -> None:
    """[PERSIST-2] Each reply waits for the writes before it, but not for later ones."""
    n1 = member(1)
    n1.slow = True
    for index in (2, 3, 4):
        n1.receives(N2, append(1, command(index, 1), prev=(index - 1, 1), seq=index))
    said: list[list[Message]] = []
    for _ in range(3):
        n1.fsync(1)
        said.append(n1.sent_to(N2))
    assert said == [[success(1, index, seq=index)] for index in (2, 3, 4)]


def test_one_fsync_releases_many_replies() -> None:
    """[PERSIST-2] Writes that arrive while the disk is busy become durable together (group commit)."""
    n1 = member(1)
    n1.slow = True
    for index in (2, 3, 4):
        n1.receives(N2, append(1, command(index, 1), prev=(index - 1, 1)))
    n1.fsync()
    assert n1.sent_to(N2) == [success(1, index) for index in (2, 3, 4)]


# --------------------------------------------------------------------------------------- the leader's own disk


def test_the_leader_counts_itself_only_for_what_is_on_its_disk() -> None:
    """[COMMIT-2] If only one of two followers has acknowledged an entry, the commit waits for the leader's own
    fsync (Raft thesis §10.2.1).
    """
    n1 = leader(1)
    acknowledge(n1, N2, N3)
    n1.slow = True
    n1.proposes(b"x")
    acknowledge(n1, N2)
    before = n1.commit
    n1.fsync()
    assert (before, n1.commit) == (2, 3)


def test_entry_is_not_applied_before_it_is_locally_durable() -> None:
    """[COMMIT-1] [COMMIT-2] [COMMIT-3] A leader may commit an entry before its own write completes, but must
    not apply it yet (Raft thesis §10.2.1).

    A state machine that is ahead of its own log could not recover after a crash.
    """
    n1 = leader(1)
    acknowledge(n1, N2, N3)
    n1.slow = True
    n1.proposes(b"x")
    acknowledge(n1, N2, N3)
    assert (n1.commit, n1.applied_data[-1]) == (3, b"")
    n1.fsync()
    assert n1.applied_data[-1] == b"x"


def test_a_server_alone_commits_when_its_disk_is_done_and_no_earlier() -> None:
    """[COMMIT-2] A single server commits an entry exactly when its own write is durable."""
    n1 = member(1, size=1)
    n1.tick()
    n1.slow = True
    n1.proposes(b"x")
    before = n1.commit
    n1.fsync()
    assert (before, n1.commit) == (2, 3)


def test_membership_from_entry_1_survives_a_crash() -> None:
    """[PERSIST-1] [FORM-8] A server that has accepted entry 1 is still a member of that cluster
    after a crash.
    """
    n1 = locked()
    n1.receives(N2, append(1, *log(1)))
    assert n1.restarted().membership_state == "member"


@pytest.mark.parametrize("at", [1, 2])
def test_a_restart_applies_everything_again_from_its_snapshot_on(at: int) -> None:
    """[COMMIT-3] After a restart, each entry after the snapshot is applied again, exactly once."""
    n1 = member(1, 1, 1, after=snapshot(at, 1))
    n1.receives(N2, append(1, prev=(at + 2, 1), commit=at + 2))
    again = n1.restarted()
    restored = len(again.applied)
    again.receives(N2, append(1, prev=(at + 3, 1), commit=at + 3))
    assert (restored, again.applied_data) == (1, [f"{at + i}@1".encode() for i in (1, 2, 3)])
