"""How a follower handles AppendEntries (paper §5.3; Figure 2, AppendEntries RPC)."""

from itertools import product

import pytest

from casty.raft.events import Committed, Discovered, Role
from casty.raft.messages import AppendEntriesRequest
from casty.raft.types import ClusterId
from tests.raft.harness import Server
from tests.raft.servers import candidate, fresh, leader, locked, member
from tests.raft.shorthand import (
    ELECTION,
    N2,
    N3,
    append,
    command,
    commands,
    install,
    log,
    noop,
    refusal,
    snapshot,
    success,
    vote,
    wants,
)


def answer(n1: Server, request: AppendEntriesRequest) -> object:
    """Deliver a request from n2, and return the server's only response."""
    n1.receives(N2, request)
    (message,) = n1.sent_to(N2)
    return message


# ----------------------------------------------------------------------------- 2. the entry before the new ones


def test_first_heartbeat_matches_an_empty_log() -> None:
    """[APPEND-2] Every log matches at index 0, so the heartbeat succeeds and its sender becomes the known
    leader.
    """
    n1 = locked()
    assert (answer(n1, append(1)), n1.raft.leader) == (success(1, 0), N2)


@pytest.mark.parametrize(
    ("prev", "hint"),
    [((4, 2), (4, None)), ((9, 2), (4, None)), ((4, 0), (4, None)), ((3, 1), (2, 2)), ((2, 1), (2, 2))],
    ids=["beyond the end", "far beyond", "beyond, of no term", "another term", "another term earlier"],
)
def test_entries_that_follow_an_unknown_one_are_refused(
    prev: tuple[int, int], hint: tuple[int, int | None]
) -> None:
    """[APPEND-2] [APPEND-5] A follower rejects a request whose previous entry it lacks, with the conflict hint
    of LEADER-5 (Raft paper, Figure 2, AppendEntries 2).
    """
    n1 = member(1, 2, 2, term=3)
    said = answer(n1, append(3, command(prev[0] + 1, 3), prev=prev, commit=9))
    assert (said, n1.terms, n1.commit) == (refusal(3, hint=hint), (1, 2, 2), 0)


def test_the_hint_names_where_the_conflicting_term_begins() -> None:
    """[LEADER-5] The hint gives the term of the conflicting entry and the follower's first index in that term
    (Raft paper, §5.3).
    """
    n1 = member(1, 2, 2, 2, 3, term=5)
    assert answer(n1, append(5, prev=(4, 4))) == refusal(5, hint=(2, 2))


def test_nonzero_term_for_index_0_is_malformed() -> None:
    """[APPEND-2] [APPEND-9] A request that gives index 0 a non-zero term is malformed, and does not even update
    the receiver's term.
    """
    n1 = member(1)
    n1.receives(N2, append(2, prev=(0, 1)))
    assert (n1.sent_to(N2), n1.sent_errors(), n1.term) == ([], [("BAD_PAYLOAD", "APPEND-9")], 1)


@pytest.mark.parametrize("prev", [(5, 2), (4, 9), (1, 1), (0, 0)])
def test_entries_covered_by_the_snapshot_count_as_present(prev: tuple[int, int]) -> None:
    """[APPEND-2] Entries covered by the follower's snapshot are committed, so they always match (Raft paper,
    §7).
    """
    n1 = member(2, after=snapshot(5, 2))
    assert answer(n1, append(2, prev=prev)) == success(2, prev[0])


def test_the_snapshots_last_entry_is_compared_by_its_term() -> None:
    """[APPEND-2] [APPEND-6] The last entry of a snapshot is committed, and its term must match the request."""
    n1 = member(2, after=snapshot(5, 2))
    assert answer(n1, append(3, prev=(5, 1))) == refusal(3)
    assert n1.sent_errors() == [("COMMITTED_CONFLICT", "APPEND-6")]


# ------------------------------------------------------------------------------------- 3 and 4. the new entries


@pytest.mark.parametrize(
    "request_",
    [
        append(1, prev=(1, 1)),
        append(1, *commands(2, 1), prev=(1, 1)),
        append(1, *commands(2, 1, 1), prev=(1, 1)),
        append(1, *log(1)),
        append(1),
    ],
    ids=["heartbeat", "one entry", "two entries", "from the beginning", "nothing at all"],
)
def test_an_old_or_short_request_removes_nothing(request_: AppendEntriesRequest) -> None:
    """[APPEND-3] A follower truncates its log only on a conflict, because a delayed request must not undo
    acknowledgments.
    """
    n1 = member(1, 1, 1, 1, 1)
    said = answer(n1, request_)
    end = request_.prev_log_index + len(request_.entries)
    assert (said, n1.terms) == (success(1, end), (1, 1, 1, 1, 1))


def test_entries_within_the_snapshot_are_skipped() -> None:
    """[APPEND-4] A follower skips the entries that its snapshot covers, and appends the rest at their own
    indexes.
    """
    n1 = member(after=snapshot(5, 1))
    said = answer(n1, append(2, *commands(4, 1, 1, 2, 2), prev=(3, 1)))
    assert (said, n1.terms, n1.raft.log.last_index) == (success(2, 7), (2, 2), 7)


def test_append_within_the_snapshot_is_acknowledged_up_to_its_last_index() -> None:
    """[APPEND-4] [APPEND-7] The follower appends nothing, and acknowledges no more than the request covers."""
    n1 = member(1, after=snapshot(5, 1))
    assert (answer(n1, append(1, *commands(2, 1, 1), prev=(1, 1))), n1.terms) == (success(1, 3), (1,))


def all_logs() -> list[tuple[int, ...]]:
    return [terms for n in range(1, 5) for terms in product((1, 2), repeat=n) if list(terms) == sorted(terms)]


def figure_2(have: tuple[int, ...], prev: int, theirs: tuple[int, ...]) -> tuple[int, ...]:
    """Return the terms of the log `have` after it receives `theirs[prev:]`, following Figure 2 of the paper."""
    if prev > 0 and have[prev - 1 : prev] != theirs[prev - 1 : prev]:  # step 2
        return have
    terms = list(have)
    for index, term in enumerate(theirs[prev:], prev + 1):
        if terms[index - 1 :] and terms[index - 1] != term:  # step 3
            del terms[index - 1 :]
        if len(terms) < index:  # step 4
            terms.append(term)
    return tuple(terms)


@pytest.mark.parametrize("have", all_logs())
def test_every_small_request_leaves_the_log_that_figure_2_describes(have: tuple[int, ...]) -> None:
    """[APPEND-2] [APPEND-3] [APPEND-4] [PERSIST-1] [FORM-8] The follower agrees with a naive implementation of
    Figure 2 on every small request from a term 3 leader.
    """
    for theirs in all_logs():
        for prev in range(len(theirs) + 1):
            n1 = member(*have)
            said = answer(n1, append(3, *log(*theirs)[prev:], prev=(prev, theirs[prev - 1] if prev else 0)))
            terms = figure_2(have, prev, theirs)
            assert (n1.terms, n1.kept.entries) == (terms, log(*terms)), (theirs, prev)
            follows = not prev or have[prev - 1 : prev] == theirs[prev - 1 : prev]
            assert (said == success(3, len(theirs))) is follows, (theirs, prev)


# ------------------------------------------------------------------------------------------ 5. the commit index


def test_the_commit_index_follows_the_leaders_up_to_the_last_new_entry() -> None:
    """[APPEND-5] The follower's commit index is the lower of the leader's commit index and the request's last
    index (Raft paper, Figure 2, AppendEntries 5).
    """
    n1 = member(1)
    commits: list[int] = []
    for request in (
        append(1, *commands(2, 1, 1), prev=(1, 1), commit=1),
        append(1, prev=(3, 1), commit=2),
        append(1, prev=(3, 1), commit=99),
    ):
        n1.receives(N2, request)
        commits.append(n1.commit)
    assert commits == [1, 2, 3]


def test_a_stale_tail_is_not_committed_by_a_heartbeat_that_does_not_cover_it() -> None:
    """[APPEND-5] A follower commits only up to the end of the request, because its later entries may be from
    another leader.
    """
    n1 = member(1, 1, 1, 1, 1)
    n1.receives(N2, append(2, prev=(2, 1), commit=5))
    assert (n1.commit, len(n1.applied_data)) == (2, 2)


def test_the_commit_index_never_falls() -> None:
    """[APPEND-5] A lower commit index in a request is ignored, and no entry is applied twice."""
    n1 = member(1, 1, 1)
    n1.receives(N2, append(1, prev=(3, 1), commit=3), append(1, prev=(3, 1), commit=1), append(1, prev=(1, 1)))
    assert (n1.commit, n1.applied_data[1:]) == (3, [b"2@1", b"3@1"])


# ------------------------------------------------------------------------------------ what no leader would send


def committed() -> Server:
    """Return a follower with three entries, of which it knows the first two to be committed."""
    n1 = member(1, 1, 1)
    n1.receives(N2, append(1, prev=(2, 1), commit=2))
    n1.clear_outbox()
    return n1


def test_a_new_entry_in_place_of_a_committed_one_is_refused() -> None:
    """[APPEND-6] The follower answers COMMITTED_CONFLICT and keeps its log, because the sender violated Leader
    Completeness (Raft paper, §5.4.3).
    """
    n1 = committed()
    said = answer(n1, append(2, *commands(2, 2, 2), prev=(1, 1)))
    assert (said, n1.sent_errors()) == (refusal(2), [("COMMITTED_CONFLICT", "APPEND-6")])
    assert (n1.terms, n1.kept.entries, n1.commit) == ((1, 1, 1), log(1, 1, 1), 2)
    assert n1.warned("entry 2", "commit index 2")


def test_another_term_for_a_committed_entry_is_refused() -> None:
    """[APPEND-6] A request that contradicts a committed entry is an error, which no conflict hint could
    resolve.
    """
    n1 = committed()
    said = answer(n1, append(3, command(3, 3), prev=(2, 2)))
    assert (said, n1.sent_errors(), n1.terms) == (refusal(3), [("COMMITTED_CONFLICT", "APPEND-6")], (1, 1, 1))


def test_the_entry_after_the_committed_ones_may_be_replaced() -> None:
    """[APPEND-6] [APPEND-3] Only entries up to and including the commit index are protected from
    replacement.
    """
    n1 = committed()
    assert (answer(n1, append(2, command(3, 2), prev=(2, 1))), n1.terms) == (success(2, 3), (1, 1, 2))


@pytest.mark.parametrize(
    "request_",
    [
        append(3, command(2, 3), command(3, 2), prev=(1, 1)),
        append(3, command(3, 1), prev=(2, 2)),
        append(3, command(2, 4), prev=(1, 1)),
        append(1, command(2, 1), prev=(1, 2)),
    ],
    ids=["terms fall", "below prev_log_term", "above the request's term", "below, in a lower term"],
)
def test_entries_with_impossible_terms_are_malformed(request_: AppendEntriesRequest) -> None:
    """[APPEND-9] Entry terms that decrease, start below `prev_log_term` or exceed the request's term are
    BAD_PAYLOAD, and the request has no effect.
    """
    n1 = member(1, 2, term=2)
    before = (n1.raft.status(), n1.raft.deadline)
    n1.receives(N2, request_)
    assert (n1.sent_to(N2), n1.sent_errors()) == ([], [("BAD_PAYLOAD", "APPEND-9")])
    assert (n1.raft.status(), n1.raft.deadline) == before


def test_a_second_leader_of_a_term_is_refused() -> None:
    """[APPEND-10] At most one leader can be elected in a term, so a second server that claims to lead it is
    refused (Raft paper, Figure 3).
    """
    n1 = member(1, 1)
    n1.receives(N2, append(1, prev=(2, 1)))
    n1.receives(N3, append(1, command(2, 1), prev=(1, 1)), install(1, snapshot(9, 1)))
    assert n1.sent_to(N3) == [refusal(1), wants(1, 9, 0)]
    assert n1.sent_errors() == [("TWO_LEADERS", "APPEND-10")] * 2
    assert (n1.raft.leader, n1.kept.entries) == (N2, log(1, 1))


def test_leader_rejects_another_leader_of_its_term() -> None:
    """[APPEND-10] A leader knows that it won its term, so it does not step down for another claimant."""
    n1 = leader(1)
    n1.clear_outbox()
    n1.receives(N3, append(2, prev=(1, 1)))
    assert (n1.sent_to(N3), n1.sent_errors(), n1.role) == (
        [refusal(2)],
        [("TWO_LEADERS", "APPEND-10")],
        Role.LEADER,
    )


def test_second_leader_of_a_term_is_refused_after_an_election_timeout() -> None:
    """[APPEND-10] A follower refuses a second leader of its term even after an election timeout."""
    n1 = member(1)
    n1.receives(N2, append(1, prev=(1, 1)))
    n1.tick()
    n1.receives(N3, append(1, prev=(1, 1)))
    assert n1.sent_errors() == [("TWO_LEADERS", "APPEND-10")]


@pytest.mark.parametrize("is_locked", [False, True])
def test_a_server_without_a_log_forgets_a_silent_leader(is_locked: bool) -> None:
    """[MEMBERS-14] A server without a log forgets a silent leader, which may have led another cluster that is
    now gone.
    """
    n1 = locked() if is_locked else fresh()
    n1.receives(N2, append(1, prev=(5, 1)))
    n1.later(ELECTION - 1)
    n1.receives(N3, append(1, prev=(7, 1)))
    assert (n1.sent_errors(), n1.raft.leader) == ([("TWO_LEADERS", "APPEND-10")], N2)
    n1.later(1)
    n1.receives(N3, append(1, prev=(7, 1)))
    assert (n1.sent_errors(), n1.raft.leader) == ([], N3)


def test_former_leader_refuses_another_leader_of_its_term() -> None:
    """[APPEND-10] [LEADER-4] A leader that has stepped down still refuses any other leader of the same term."""
    n1 = leader(1)
    n1.wait(3 * ELECTION)
    n1.receives(N3, append(2, prev=(1, 1)))
    assert n1.sent_errors() == [("TWO_LEADERS", "APPEND-10")]


def test_a_listed_server_of_another_cluster_is_not_followed() -> None:
    """[MEMBERS-15] Matching indexes and terms do not imply matching entries if the logs belong to different
    clusters.
    """
    n1 = member(1)
    n1.step(Discovered(frozenset({N2, N3}), {N2: ClusterId(b"another cluster.")}))
    n1.receives(N2, append(2, command(2, 2), prev=(1, 1)))
    assert (n1.sent_errors(), n1.term, n1.kept.entries) == ([("NOT_A_MEMBER", "FORM-7")], 1, log(1))


def test_a_new_term_may_have_a_new_leader() -> None:
    """[APPEND-10] [TERM-1]"""
    n1 = member(1)
    n1.receives(N2, append(1, prev=(1, 1)))
    n1.receives(N3, append(2, prev=(1, 1)))
    assert (n1.sent_to(N3), n1.raft.leader, n1.sent_errors()) == ([success(2, 1)], N3, [])


# --------------------------------------------------------------------------------------------------- the answer


def test_a_success_claims_no_more_than_the_request_covers() -> None:
    """[APPEND-7] A follower acknowledges only up to the end of the request, since its later entries may be from
    another leader (Raft paper, Figure 2).
    """
    n1 = member(1, 1, 1, 1, 1)
    assert answer(n1, append(2, prev=(2, 1))) == success(2, 2)


def test_reply_uses_the_connection_of_its_request() -> None:
    """[PEER-6] [APPEND-7] A reply uses the connection of its request, so it is lost if that
    connection closes.
    """
    n1 = member(1)
    n1.receives(N2, append(1, prev=(1, 1)), via="the connection")
    n1.receives(N3, append(1, prev=(1, 1)), via="another")
    assert [m.via for m in n1.outbox] == ["the connection", "another", "another"]


def test_a_fresh_server_answers_a_heartbeat_and_learns_the_term() -> None:
    """[TERM-1] [FORM-12] A fresh server answers heartbeats, so that the leader discovers that it must send
    entry 1.
    """
    n1 = fresh()
    assert (answer(n1, append(4, prev=(7, 4))), n1.term) == (refusal(4, hint=(1, None)), 4)


def test_committed_entries_are_handed_over_once_and_in_order() -> None:
    """[COMMIT-3] A follower passes each committed entry to the state machine exactly once, in log order (Raft
    paper, Figure 2, All Servers).
    """
    n1 = member(1)
    n1.receives(N2, append(1, *commands(2, 1, 1), prev=(1, 1), commit=2))
    n1.receives(N2, append(1, command(4, 1), prev=(3, 1), commit=4))
    handed = [item for item in n1.applied if isinstance(item, Committed)]
    indexes = [item.first_index + place for item in handed for place in range(len(item.entries))]
    assert (indexes, n1.applied_data[1:]) == ([1, 2, 3, 4], [b"2@1", b"3@1", b"4@1"])


def test_a_candidate_takes_the_entries_of_the_leader_that_beat_it() -> None:
    """[VOTE-7] [APPEND-4] A candidate becomes a follower and accepts the entries in the winner's very first
    request.
    """
    n1, _ = candidate(1)
    assert (answer(n1, append(2, noop(2), prev=(1, 1))), n1.terms) == (success(2, 2), (1, 2))


def test_a_follower_answers_vote_requests_and_entries_in_their_order() -> None:
    """[PERSIST-2] Responses on one connection are sent in the order of their requests."""
    n1 = member(1)
    n1.receives(N2, append(1, prev=(9, 1), seq=1), vote(1, last=(0, 0), seq=2), append(1, prev=(1, 1), seq=3))
    assert [getattr(message, "seq", 0) for message in n1.sent_to(N2)] == [1, 2, 3]
