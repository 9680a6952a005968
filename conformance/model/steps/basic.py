"""The forms that some steps take in a basic trial, which sends only what a correct Raft server can send.

None of these steps requires a reaction. The model then judges whatever the node does.
"""

from conformance.model.basics import common_prefix
from conformance.model.plan import Choices
from conformance.model.steps import campaigning, following
from conformance.model.trial import Trial


async def append_from_deposed_leader(trial: Trial, choices: Choices) -> None:
    """Send the entries in which an earlier leader's log differs from the node's. They must change nothing."""
    peers = trial.cluster.peers
    simulated = [each for each in trial.history.leader_terms if each.leader in peers]
    if earlier := [each for each in simulated if each.term < trial.server.term]:
        leader_term = choices.pick("leader", *earlier[-4:])
        peer = peers[leader_term.leader]
        prev = common_prefix(leader_term.log, trial.server.log)
        trial.send(peer, following.entries_request(peer, leader_term, prev, 99))
        await trial.finish()


async def unchecked_pre_vote(trial: Trial, choices: Choices) -> None:
    """Send a pre-vote request. Any response is safe, but the node must keep its term and its vote."""
    peer = following.choose_sender(trial, choices)
    sent = trial.post(peer, following.vote_request(trial, choices, peer, pre=True))
    trial.record(f"{peer.node_id} sends", sent.request)
    await trial.fence(peer.raft)


async def grant_all_pre_votes(trial: Trial, choices: Choices) -> None:
    """Grant the pre-vote requests of the current round and of earlier ones. None may count as a vote."""
    await campaigning.campaign(trial, choices)
    trial.record("all peers grant the node's pre-vote requests, however old")
    for request, _ in trial.node_requests[-40:]:
        if request.kind == "PRE_VOTE_REQUEST" and trial.cluster.is_current(request.connection):
            trial.sender(request).grant(request)
    await trial.fence()
    await trial.read_for(trial.cluster.heartbeat_seconds)  # A new leader may sync before it sends.


async def late_timeout_now(trial: Trial, choices: Choices) -> None:
    """Send a leader's TIMEOUT_NOW after the node has timed out, and again. It may campaign or not."""
    await campaigning.shorten_election_timeout(trial)
    peer, leader_term = await following.leader(trial, choices)
    await following.catch_up(trial, peer, leader_term)
    seen = len(trial.node_requests)
    await trial.read_for(2.2 * trial.cluster.election_seconds, lambda: len(trial.node_requests) > seen)
    trial.server.events += ["late TIMEOUT_NOW"] * (len(trial.node_requests) > seen)
    for _ in range(2):
        campaigning.send_timeout_now(trial, peer, leader_term.term)
        await trial.fence(peer.raft)
