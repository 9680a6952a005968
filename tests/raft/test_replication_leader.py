"""What a leader sends, and when it steps down (paper §5.2, §5.3; thesis §6.2, §10.2.1)."""

from itertools import pairwise

import pytest

from casty.raft.events import Role, Ticked
from casty.raft.messages import AppendEntriesRequest
from casty.raft.notices import StepDownReason, SteppedDown
from casty.raft.options import Options
from casty.raft.types import ServerId, Term
from tests.raft.servers import acknowledge, campaign, leader, member, pre_votes, sent, steady, win
from tests.raft.shorthand import (
    ELECTION,
    HEARTBEAT,
    N2,
    N3,
    N4,
    N5,
    append,
    command,
    no,
    noop,
    server,
    snapshot,
    vote,
    yes,
)

# --------------------------------------------------------------------------------------------------- heartbeats


def test_a_new_leader_at_once_sends_its_no_op_to_all_followers() -> None:
    """[LEADER-1] [LEADER-2] [FORM-6] [FORM-8] A new leader's first AppendEntries request carries its no-op
    instead of being an empty heartbeat (Raft paper, Figure 2, Leaders).
    """
    n1 = leader(1, 1, size=5)
    said = [(m.to, m.message) for m in n1.outbox]
    seqs = [message.seq for _, message in said if isinstance(message, AppendEntriesRequest)]
    first = [append(2, noop(2), prev=(2, 1), seq=seq) for seq in seqs]
    assert (said, n1.terms) == (list(zip((N2, N3, N4, N5), first, strict=True)), (1, 1, 2))


def test_heartbeats_go_to_all_followers_in_each_interval() -> None:
    """[LEADER-1] The leader sends heartbeats in every interval, whether or not they are answered (Raft paper,
    §5.3).
    """
    n1 = steady(1)
    beats: list[tuple[int, int, int]] = []
    start = n1.now
    for _ in range(3):
        n1.tick()
        beats.append((n1.now - start, len(n1.sent_to(N3)), len(n1.appends(N2))))
    assert [b - a for (a, _, _), (b, _, _) in pairwise(beats)] == [HEARTBEAT, HEARTBEAT]
    assert {beat[1:] for beat in beats} == {(1, 1)}


def test_a_leaders_timer_that_fires_early_sends_nothing() -> None:
    """[LEADER-1] Only elapsed time triggers a heartbeat, not the number of ticks."""
    n1 = steady(1)
    n1.step(Ticked())
    assert n1.outbox == []


def test_a_compacted_leader_appends_after_its_snapshot() -> None:
    """[LEADER-2] A leader with an empty log appends its no-op directly after the snapshot's last entry (Raft
    paper, §7).
    """
    n1 = leader(after=snapshot(7, 3))
    (first,) = n1.appends(N2)
    assert (first.prev_log_index, first.prev_log_term, first.entries) == (7, 3, (noop(4),))


def test_a_leader_never_changes_its_own_log() -> None:
    """[LEADER-3] The paper states: "a leader never overwrites or deletes entries in its log" (Raft paper,
    Figure 3, Leader Append-Only).
    """
    n1 = steady(1, 1)
    n1.proposes(b"a", b"b")
    before = n1.kept.entries
    n1.receives(N2, append(2, command(2, 2), prev=(1, 1)), append(1, prev=(0, 0)), vote(2, last=(9, 9)))
    n1.receives(N3, no(n1.appends(N3)[-1], hint=(1, 1)))
    assert (n1.kept.entries, n1.role) == (before, Role.LEADER)


# ----------------------------------------------------------------------------------- a leader without followers


def test_a_leader_that_hears_from_no_majority_steps_down() -> None:
    """[LEADER-4] A leader steps down, keeping its term, after two election timeouts without responses from a
    majority (Raft thesis §6.2).
    """
    n1 = leader(1, size=5)
    n1.later(500)
    acknowledge(n1, N2, N3)
    n1.wait(2 * ELECTION - 1)
    before = n1.role
    n1.wait(HEARTBEAT + 1)
    assert (before, n1.role is Role.LEADER, n1.term) == (Role.LEADER, False, 2)
    assert SteppedDown(Term(2), StepDownReason.NO_MAJORITY) in n1.notices


def test_a_leader_that_hears_from_a_bare_majority_stays() -> None:
    """[LEADER-4] Responses from two of four followers keep a leader in office indefinitely."""
    n1 = steady(1, size=5)
    for _ in range(50):
        n1.tick()
        acknowledge(n1, N2, N3)
    assert n1.role is Role.LEADER


def test_a_leader_whose_disk_hangs_steps_down() -> None:
    """[LEADER-9] A leader whose disk hangs must step down, because it could send heartbeats but never answer a
    client.
    """
    n1 = steady(1)
    n1.slow = True
    n1.proposes(b"x")
    begun = n1.now
    while n1.role is Role.LEADER:
        acknowledge(n1, N2)
        n1.tick()
    late = n1.now - begun - n1.options.stalled_ms_max
    assert (0 <= late <= HEARTBEAT, n1.term) == (True, 2)
    assert SteppedDown(Term(2), StepDownReason.DISK_STALLED) in n1.notices
    n1.clear_outbox()
    n1.receives(N2, yes(pre_votes(n1)))
    assert n1.sent_to(N2) == []  # its vote for itself would have to be durable


def test_a_leader_whose_disk_is_slower_than_a_majority_of_the_others_steps_down() -> None:
    """[LEADER-11] A leader steps down if its disk lacks entries that a majority has had for two election
    timeouts.
    """
    n1 = steady(1)
    n1.slow = True
    n1.proposes(b"x")
    acknowledge(n1, N2, N3)
    n1.wait(HEARTBEAT)
    begun = n1.now
    while n1.role is Role.LEADER:
        acknowledge(n1, N2, N3)
        n1.proposes(b"y")
        n1.tick()
    late = n1.now - begun - 2 * ELECTION
    assert (0 <= late <= HEARTBEAT, n1.term) == (True, 2)
    assert SteppedDown(Term(2), StepDownReason.DISK_OVERTAKEN) in n1.notices


@pytest.mark.parametrize(("size", "ahead"), [(3, [N2]), (5, [N2, N3])])
def test_slow_leader_stays_if_the_majority_needs_it(size: int, ahead: list[ServerId]) -> None:
    """[LEADER-11] A slow leader stays if no majority exists without it, because no other leader could commit
    faster.
    """
    n1 = steady(1, size=size, options=Options(expected_size=size, stalled_ms_max=60_000))
    n1.slow = True
    n1.proposes(b"x")
    for _ in range(10 * ELECTION // HEARTBEAT):
        acknowledge(n1, *ahead)
        n1.tick()
    assert n1.role is Role.LEADER


def test_a_leader_whose_disk_always_lags_by_the_last_writes_stays() -> None:
    """[LEADER-11] A leader is judged by the age of its oldest unsynced entry, not by whether it has any."""
    n1 = steady(1)
    n1.slow = True
    n1.proposes(b"x")
    for _ in range(10 * ELECTION // HEARTBEAT):
        n1.proposes(b"y")
        acknowledge(n1, N2, N3)
        n1.tick()
        n1.fsync(len(n1.writes) - 1)
    assert n1.role is Role.LEADER


def test_leader_stays_while_its_slow_disk_makes_progress() -> None:
    """[LEADER-9] A disk counts as stalled only if its oldest write takes too long, not if some write is always
    pending.
    """
    n1 = steady(1)
    n1.slow = True
    for _ in range(5 * n1.options.stalled_ms_max // HEARTBEAT):
        n1.proposes(b"x")
        acknowledge(n1, N2, N3)
        n1.tick()
        n1.fsync()
    assert n1.role is Role.LEADER


def test_append_rejection_counts_toward_the_quorum_check() -> None:
    """[LEADER-4] A follower that rejects entries still counts toward the leader's quorum check."""
    n1 = leader(1, 1)
    for _ in range(20):
        n1.tick()
        for request in n1.appends(N2):
            n1.receives(N2, no(request, hint=(1, None)))
    assert n1.role is Role.LEADER


def test_responses_from_a_replacement_disk_do_not_maintain_leadership() -> None:
    """[LEADER-4] [MEMBERS-3] A member's node with a new disk does not count toward the leader's
    quorum check.
    """
    n1 = steady(1)
    n1.disconnects(N3)
    learner = server(2, store=9)
    n1.connects(learner)
    for _ in range(20):
        n1.jump(HEARTBEAT)
        acknowledge(n1, learner)
    assert n1.role is not Role.LEADER


def test_election_votes_count_toward_the_new_leaders_quorum_check() -> None:
    """[LEADER-4] The votes that elected a leader count as recent contact with a majority."""
    n1 = member(1)
    request = campaign(n1, 3)
    n1.disconnects(N2)
    n1.disconnects(N3)
    win(n1, request, 3)
    n1.wait(2 * ELECTION - 1)
    assert n1.role is Role.LEADER


def test_leader_does_not_step_down_at_once_when_a_member_changes_its_disk() -> None:
    """[LEADER-4] A member's last response still counts for two election timeouts after its node returns with a
    new disk.
    """
    n1 = steady(1)
    for _ in range(10):
        n1.tick()
        acknowledge(n1, N2)
    n1.connects(server(2, store=9))
    n1.tick()
    assert n1.role is Role.LEADER


def test_replacement_disk_does_not_count_as_contact_with_the_member() -> None:
    """[LEADER-4] Neither responses from a node's new disk nor a mere reconnect count as contact with the listed
    member.
    """
    n1 = leader(1)
    n1.disconnects(N3)
    learner = server(2, store=9)
    n1.connects(learner)
    n1.later(HEARTBEAT - 1)
    acknowledge(n1, learner)
    n1.connects(N2, boot=b"boot 2")
    n1.wait(2 * ELECTION)
    assert n1.role is not Role.LEADER


# -------------------------------------------------------------------------------------- finding where logs part


def test_without_hints_the_leader_goes_back_one_entry_at_a_time() -> None:
    """[LEADER-5] The paper states: "After a rejection, the leader decrements nextIndex and retries" (Raft
    paper, §5.3).
    """
    n1 = leader(1, 1, 1, 1)
    tried: list[int] = []
    while request := next(iter(n1.appends(N2)), None):
        tried.append(request.prev_log_index)
        n1.receives(N2, yes(request) if request.prev_log_index == 1 else no(request))
    assert tried[:4] == [4, 3, 2, 1]
    assert n1.commit == 5


@pytest.mark.parametrize(
    ("terms", "hint", "prev"),
    [((1,) * 50, (3, None), 2), ((1, 2, 2, 3, 3, 3), (2, 2), 3), ((1, 1, 1, 4, 4, 4), (3, 2), 2)],
    ids=["to the end of a shorter log", "to its own last entry of that term", "before a term that it lacks"],
)
def test_conflict_hint_backtracks_in_one_step(
    terms: tuple[int, ...], hint: tuple[int, int | None], prev: int
) -> None:
    """[LEADER-5] Conflict hints let the leader skip a whole term of conflicting entries with each request (Raft
    paper, §5.3).
    """
    n1 = leader(*terms)
    (request,) = n1.appends(N2)
    n1.receives(N2, no(request, hint=hint))
    assert sent(n1) == [(prev, len(terms) + 1 - prev)]


@pytest.mark.parametrize("hint", [(99, None), (7, None), (99, 1), (0, None), (0, 9)])
def test_backtracking_makes_progress_whatever_the_conflict_hint(hint: tuple[int, int | None]) -> None:
    """[LEADER-5] After a rejection, the leader always tries an earlier index within its log, whatever the hint
    says.
    """
    n1 = leader(1, 1, 1, 1)
    (request,) = n1.appends(N2)
    n1.receives(N2, no(request, hint=hint))
    ((prev, _),) = sent(n1)
    assert 0 <= prev < request.prev_log_index


def test_a_thousand_conflicting_entries_cost_a_few_requests() -> None:
    """[LEADER-5] The number of round trips depends on the number of conflicting terms, not on the number of
    entries.
    """
    n1 = leader(1, *[4] * 1000)
    n2 = member(1, *[2] * 500, *[3] * 500, me=N2)
    rounds = 0
    while n1.commit < 1002:
        for request in n1.appends(N2):
            rounds += 1
            n2.receives(server(1), request)
        n1.receives(N2, *n2.sent_to(server(1)))
    assert (rounds <= 6, n2.terms) == (True, n1.terms)
