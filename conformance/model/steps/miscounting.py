"""Situations that tempt the node to count a response for more than it says (Figure 2)."""

import time

from conformance.model.basics import configuration, is_quorum, term_at
from conformance.model.plan import Choices
from conformance.model.steps import campaigning, following, leading
from conformance.model.steps.scripting import (
    add_commands,
    answer_alone,
    give_leader_log,
    new_leader,
    reveal_commit_index,
)
from conformance.model.trial import Trial


async def _make_all_voters(trial: Trial, choices: Choices) -> None:
    """Have the node follow a new leader, with all servers as voters."""
    peer, leader_term = await new_leader(trial, choices)
    trial.history.change_voters(leader_term, [trial.server.me, *(each.server for each in trial.peers)])
    await following.catch_up(trial, peer, leader_term)


async def reject_with_high_hint(trial: Trial, choices: Choices) -> bool:
    """Have a follower reject a request with a hint that lies beyond the leader's no-op (LEADER-6).

    The follower has an old leader's entry at that index, and every request that would replace it is lost. A
    leader that takes the hint for a match index commits its no-op without a quorum. One that never sends beyond
    an unacknowledged entry gets no such hint.
    """
    server = trial.server
    await _make_all_voters(trial, choices)
    old = trial.history.leader_terms[-1]
    add_commands(trial, choices, old, 1, commits=False)
    await campaigning.win(trial, choices)
    leadership = trial.leadership
    assert leadership is not None, "it has just won"
    # A server with a longer log cannot have voted for the node.
    stale = next((peer for peer in trial.peers if not trial.vote_responses[server.term].get(peer.server)), None)
    if stale is None or old.log[:-1] != server.log[: leadership.first - 1]:
        return False
    few = [peer for peer in trial.peers if peer is not stale]
    while is_quorum(configuration(server.log), {server.me, *(peer.server for peer in few)}):
        few.pop()
    give_leader_log(trial, leadership, trial.peers)
    follower = trial.follower(stale)
    follower.log = old.log
    follower.sends_hints = True
    await leading.ask_node(trial, "$kv", trial.history.operation(choices, is_unique=True))
    trial.record(f"{stale.node_id} has entry {len(old.log)} of term {old.term}, and gets no new entries")
    end = time.monotonic() + 5 * trial.cluster.heartbeat_seconds
    while trial.leadership is leadership and time.monotonic() < end:
        leading.respond_to_all(trial, few)
        follower.pending = [
            (number, each)
            for number, each in follower.pending
            if each.kind == "APPEND_ENTRIES_REQ"
            and not (each["entries"] and term_at(follower.log, each["prev_log_index"]) == each["prev_log_term"])
        ]
        follower.respond_to_all()
        await trial.read_for(trial.cluster.heartbeat_seconds, lambda: follower.pending)
    await reveal_commit_index(trial, leadership)
    return follower.requests > 0


async def lead_again_with_shorter_log(trial: Trial, choices: Choices) -> bool:
    """Have one minority acknowledge entries that are then overwritten, and another the next no-op (COMMIT-1).

    The two are a quorum only for a leader that has kept the match indexes of its earlier term.
    """
    await _make_all_voters(trial, choices)
    trial.history.commit(trial.history.leader_terms[-1], len(trial.history.leader_terms[-1].log))
    few = campaigning.choose_quorum(trial, choices, almost=True)
    other = [peer for peer in trial.peers if peer not in few][:1]
    for group in (few, other):
        await campaigning.win(trial, choices)
        leadership = trial.leadership
        assert leadership is not None, "it has just won"
        give_leader_log(trial, leadership, trial.peers)
        if group is few:
            await leading.several_commands(trial, choices)
        await answer_alone(trial, leadership, group)
        await following.overwrite_uncommitted(trial, choices)
    return bool(few)


async def _await_end_of_candidacy(trial: Trial, term: int) -> None:
    server = trial.server
    pending = "ELECT-1", "another election"
    await trial.wait_until(lambda: pending if (server.term, server.role) == (term, "candidate") else None)


async def mix_votes_and_pre_votes(trial: Trial, choices: Choices) -> bool:
    """Send a candidate that timed out late votes and new pre-votes, which are a quorum only together (VOTE-6).

    Each kind arrives last once. A node without pre-votes gets only the late votes.
    """
    server = trial.server
    await campaigning.shorten_election_timeout(trial)
    for is_vote_last in (True, False):
        await _make_all_voters(trial, choices.part(is_vote_last))
        await campaigning.campaign(trial, choices.part(is_vote_last))
        term = server.term
        requests = campaigning.latest_requests(trial, "VOTE_REQUEST")
        few = campaigning.choose_quorum(trial, choices, almost=True)
        if not few or not requests or server.role != "candidate" or not trial.history.is_complete(server.log):
            return False
        last = [next(peer for peer in trial.peers if peer not in few)]
        request = next(iter(requests.values()))
        for peer in () if is_vote_last else few:
            campaigning.answer_candidate(trial, peer, request, is_granted=True)
        await _await_end_of_candidacy(trial, term)
        if server.pre_vote_round is not None:
            await campaigning.grant_pre_votes(trial, few if is_vote_last else last)
        for peer in last if is_vote_last else ():
            campaigning.answer_candidate(trial, peer, request, is_granted=True)
        await trial.fence()
        await trial.read_for(trial.cluster.heartbeat_seconds)  # a new leader may sync before it sends
    return True
