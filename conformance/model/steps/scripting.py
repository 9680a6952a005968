"""The parts of situations: chosen leaders and entries, and checks of what the node has kept."""

from collections.abc import Sequence

from conformance.harness.peer.peer import Peer
from conformance.model.basics import Log, last_term_and_index
from conformance.model.cluster_history import LeaderTerm
from conformance.model.leader import Leadership
from conformance.model.plan import Choices
from conformance.model.steps import crashing, following, leading
from conformance.model.trial import Trial
from conformance.wire.message import Entry, Message
from conformance.wire.value import pack


async def exchange(trial: Trial, peer: Peer, request: Message, covered: Log = ()) -> None:
    """Send a request from `peer`, and check the node's response. `covered` is as for `Trial.send`."""
    trial.send(peer, request, covered)
    await trial.finish()


async def new_leader(trial: Trial, choices: Choices, *, overwrites: bool = False) -> tuple[Peer, LeaderTerm]:
    """Elect a simulated leader in a new term, without telling the node.

    With `overwrites`, it has only the committed entries. Otherwise it has the node's log, if that can win.
    """
    await trial.settle_log()
    history = trial.history
    log = trial.server.log
    peer = following.choose_sender(trial, choices)
    term = max(trial.server.term, history.leader_terms[-1].term) + 1
    log = log if history.is_complete(log) and not overwrites else history.committed
    return peer, history.elect(choices, term, peer.node_id, log)


def vote_request(trial: Trial, peer: Peer, leader_term: LeaderTerm) -> Message:
    """Return the vote request with which a leader that has appended only its no-op won its term."""
    term, index = last_term_and_index(leader_term.log[:-1])
    return peer.request_vote(leader_term.term, (index, term), trial.server.origin)


def add_commands(trial: Trial, choices: Choices, leader_term: LeaderTerm, count: int, *, commits: bool) -> None:
    """Append `count` commands to a simulated leader's log. With `commits`, commit the whole log."""
    for _ in range(count):
        command = trial.history.operation(choices.part(len(leader_term.log)), is_unique=True)
        leader_term.log += (Entry(leader_term.term, "command", pack(command)),)
    if commits:
        trial.history.commit(leader_term, len(leader_term.log))


async def follow_new_leader(trial: Trial, choices: Choices) -> tuple[Peer, LeaderTerm]:
    """Have the node vote for a new leader and apply some commands, with no election timer to interfere.

    All servers become voters, so that the node can later lead and send its snapshot to any of them.
    """
    await crashing.prevent_elections(trial, choices)
    peer, leader_term = await new_leader(trial, choices)
    await exchange(trial, peer, vote_request(trial, peer, leader_term))
    trial.history.change_voters(leader_term, [trial.server.me, *(each.server for each in trial.peers)])
    add_commands(trial, choices, leader_term, 3, commits=True)
    await following.catch_up(trial, peer, leader_term)
    await trial.inspect()
    return peer, leader_term


async def send_snapshot(trial: Trial, peer: Peer, leader_term: LeaderTerm, covered: Log) -> None:
    """Send the node the snapshot of the entries in `covered`, in two chunks."""
    for chunk in following.snapshot_halves(trial, peer, leader_term.term, covered):
        await exchange(trial, peer, chunk, covered)


async def audit(trial: Trial, choices: Choices, *, restarts: bool) -> None:
    """Check that the node has the term, vote, log and state of the model, and that it can build on them.

    With `restarts`, this checks what is on its disk. Otherwise it checks what is in memory, which a restart
    would repair.
    """
    choices = choices.part("audit")
    server = trial.server
    if restarts:
        await crashing.restart(trial, choices)
        await following.check_promises(trial, choices)
    await trial.inspect()
    await following.probe_election_restriction(trial, choices)
    peer, leader_term = await new_leader(trial, choices, overwrites=choices.fraction("overwrites") < 0.5)
    add_commands(trial, choices, leader_term, 1, commits=True)
    # This request begins with entries that the node may have discarded.
    await exchange(trial, peer, following.entries_request(peer, leader_term, max(0, server.commit_max - 2), 99))
    await trial.inspect()
    await following.catch_up(trial, peer, leader_term)
    await trial.inspect()


def give_leader_log(trial: Trial, leadership: Leadership, peers: Sequence[Peer]) -> None:
    """Give followers that have not responded yet the log with which the node won, so that their logs match."""
    for peer in peers:
        trial.follower(peer).log = trial.server.log[: leadership.first - 1]


async def reveal_commit_index(trial: Trial, leadership: Leadership) -> None:
    """Wait until the leader has handled all responses and sent another request, unless it has stepped down."""
    await trial.fence()
    seen = leadership.requests
    await trial.read_for(4 * trial.cluster.heartbeat_seconds, lambda: leadership.requests > seen)
    await trial.inspect()


async def answer_alone(trial: Trial, leadership: Leadership, group: Sequence[Peer]) -> None:
    """Have only `group` acknowledge the leader's log, and check what the leader commits as a result."""
    await leading.serve(trial, leadership, group)
    for _ in range(2):  # `serve` expects nothing from a leader that is removing itself, and answers nothing
        leading.respond_to_all(trial, group)
        await trial.fence()
    await reveal_commit_index(trial, leadership)
