"""Situations in which the node compacts its log while it has other work (SNAP-9).

A wrong snapshot does no harm until someone restores it. Each situation therefore makes the node the leader, and
has it send the snapshot to a follower, which compares it with the model's state at the snapshot's index.
"""

import asyncio

from conformance.harness.peer.peer import Peer
from conformance.model.cluster_history import large_entries
from conformance.model.leader import Leadership
from conformance.model.plan import SNAPSHOT_EVERY, Choices
from conformance.model.steps import campaigning, crashing, following, leading
from conformance.model.steps.scripting import (
    add_commands,
    audit,
    exchange,
    follow_new_leader,
    give_leader_log,
    new_leader,
    reveal_commit_index,
    send_snapshot,
    vote_request,
)
from conformance.model.trial import Trial


async def compact_if_possible(trial: Trial, choices: Choices) -> None:
    """Tell the node to compact. One without the capability `introspect` compacts by itself in a basic trial."""
    if "introspect" in trial.caps:
        await trial.inspect()  # waits until it has applied what is committed
        await crashing.compact(trial, choices)


async def _lead_empty_follower(trial: Trial, choices: Choices) -> tuple[Leadership, list[Peer], Peer]:
    """Elect the node, with one follower that has only the first entry.

    Returns:
        The leadership, followers that are one short of a quorum, and that follower, which completes it.
    """
    await campaigning.win(trial, choices)
    leadership = trial.leadership
    assert leadership is not None, "it has just won"
    few = campaigning.choose_quorum(trial, choices, almost=True)
    receiver = next(peer for peer in trial.peers if peer not in few)
    give_leader_log(trial, leadership, trial.peers)
    trial.follower(receiver).log = trial.server.log[:1]
    trial.follower(receiver).sends_hints = True
    return leadership, few, receiver


async def read_snapshot_back(trial: Trial, choices: Choices) -> bool:
    """Have the node send its snapshot to a follower, and return whether it did.

    The follower then pauses. It has only what the snapshot covers, so the leader must not count it for more.
    """
    before = len(trial.server.events)
    leadership, few, receiver = await _lead_empty_follower(trial, choices)
    await leading.serve(
        trial, leadership, [*few, receiver], until=lambda: leadership.match[receiver.server] > 1
    )
    await leading.serve(trial, leadership, few)
    await reveal_commit_index(trial, leadership)
    await leading.serve(trial, leadership, [*few, receiver])
    return "snapshot sent" in trial.server.events[before:]


async def relay_received_snapshot(trial: Trial, choices: Choices) -> bool:
    """Have the node send on a snapshot that it has received, without a restart that would reload it."""
    await campaigning.shorten_election_timeout(trial)
    peer, leader_term = await new_leader(trial, choices)
    trial.history.change_voters(leader_term, [trial.server.me, *(each.server for each in trial.peers)])
    add_commands(trial, choices, leader_term, 2, commits=True)
    await send_snapshot(trial, peer, leader_term, leader_term.log)
    return trial.server.log == leader_term.log and await read_snapshot_back(trial, choices)


async def compact_in_later_term(trial: Trial, choices: Choices) -> bool:
    """Compact after a vote in a term that has no entries, with and without uncommitted entries in the log."""
    for uncommitted, restarts in ((2, False), (2, True), (0, False), (0, True)):
        each = choices.part(f"{uncommitted} {restarts}")
        peer, leader_term = await follow_new_leader(trial, each)
        add_commands(trial, each, leader_term, SNAPSHOT_EVERY * ("introspect" not in trial.caps), commits=True)
        add_commands(trial, each, leader_term, uncommitted, commits=False)
        await following.catch_up(trial, peer, leader_term)
        peer, leader_term = await new_leader(trial, each.part("candidate"))
        await exchange(trial, peer, vote_request(trial, peer, leader_term))
        await compact_if_possible(trial, each)
        await audit(trial, each, restarts=restarts)
    return await read_snapshot_back(trial, choices)


async def _compact_while_storing(trial: Trial, choices: Choices, pause_seconds: float) -> None:
    """Ask for a compaction `pause_seconds` after two AppendEntries requests, and before a third.

    The node then has entries that are committed but not applied, and others that are not committed.
    """
    peer, leader_term = await follow_new_leader(trial, choices)

    def send_commands(*, commits: bool) -> None:
        prev = len(leader_term.log)
        add_commands(trial, choices, leader_term, 2, commits=commits)
        trial.send(peer, following.entries_request(peer, leader_term, prev, 2))

    send_commands(commits=True)
    send_commands(commits=False)
    await asyncio.sleep(pause_seconds)
    await crashing.compact(trial, choices, meanwhile=lambda: send_commands(commits=False))
    await trial.finish()
    trial.compacted = max(trial.compacted, trial.server.commit_max)


async def compact_inside_burst(trial: Trial, choices: Choices) -> bool:
    """Compact in the middle of a burst of AppendEntries requests."""
    await _compact_while_storing(trial, choices, 0)
    await audit(trial, choices, restarts=True)
    return await read_snapshot_back(trial, choices)


async def compact_during_slow_sync(trial: Trial, choices: Choices) -> bool:
    """Compact while the node waits for a sync, and cut the power once it reports the snapshot as durable."""
    if not trial.cluster.node.under:
        return False
    await _compact_while_storing(trial, choices, trial.cluster.env.scaled(trial.plan.sync_ms / 3000))
    trial.record_durable_point()
    await audit(trial, choices, restarts=True)
    return await read_snapshot_back(trial, choices)


async def power_cut_during_compaction(trial: Trial, choices: Choices) -> bool:
    """Cut the power several times, at random moments of a compaction. The node must lose nothing."""
    if not trial.cluster.node.under:
        return False
    for number in range(3):
        each = choices.part(number)
        peer, leader_term = await follow_new_leader(trial, each)
        add_commands(trial, each, leader_term, 2, commits=False)
        await following.catch_up(trial, peer, leader_term)
        await compact_if_possible(trial, each)
        await audit(trial, each, restarts=True)
    return True


async def compact_between_received_chunks(trial: Trial, choices: Choices) -> bool:
    """Compact between the two chunks of a newer snapshot. The node must not mix up the two snapshots."""
    peer, leader_term = await follow_new_leader(trial, choices)
    add_commands(trial, choices, leader_term, 2, commits=True)
    covered = leader_term.log
    first, last = following.snapshot_halves(trial, peer, leader_term.term, covered)
    await exchange(trial, peer, first, covered)
    await compact_if_possible(trial, choices)
    await exchange(trial, peer, last, covered)
    if trial.server.log != covered:  # the node may drop its chunks when it compacts
        await send_snapshot(trial, peer, leader_term, covered)
    await audit(trial, choices, restarts=False)
    return await read_snapshot_back(trial, choices)


async def compact_between_sent_chunks(trial: Trial, choices: Choices) -> bool:
    """Have the leader take a new snapshot while it sends a large one. The follower must get one whole."""
    peer, leader_term = await follow_new_leader(trial, choices)
    leader_term.log += large_entries(leader_term.term)
    trial.history.commit(leader_term, len(leader_term.log))
    await following.catch_up(trial, peer, leader_term)
    await compact_if_possible(trial, choices)
    leadership, _, receiver = await _lead_empty_follower(trial, choices)
    follower = trial.follower(receiver)
    others = [peer for peer in trial.peers if peer is not receiver]

    def has_sent_part() -> bool:
        return any(request.get("data") and not request["done"] for _, request in follower.pending)

    await leading.serve(trial, leadership, trial.peers, until=has_sent_part)
    if not has_sent_part() or trial.leadership is not leadership:
        return False
    # These change the state in the first chunk and in the last, because its keys are in order.
    for key in ("0", "text"):
        await leading.ask_node(trial, "$kv", {"op": "put", "key": key, "value": "changed"})
        await leading.serve(trial, leadership, others)
    await compact_if_possible(trial, choices)
    await leading.serve(trial, leadership, trial.peers)
    return leadership.match[receiver.server] >= leadership.first
