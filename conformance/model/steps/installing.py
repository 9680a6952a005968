"""Situations in which the node receives a snapshot, or a request that it has accepted before (Figure 13).

Most run twice: once to check the node's memory, and once to check its disk after a restart.
"""

from conformance.harness.peer.peer import Peer
from conformance.model.basics import Log
from conformance.model.cluster_history import LeaderTerm
from conformance.model.plan import Choices
from conformance.model.steps import crashing, following
from conformance.model.steps.scripting import (
    add_commands,
    audit,
    exchange,
    follow_new_leader,
    new_leader,
    send_snapshot,
    vote_request,
)
from conformance.model.trial import Trial
from conformance.wire.message import Entry, Message
from conformance.wire.value import pack


async def _fork_log(trial: Trial, choices: Choices) -> tuple[Peer, LeaderTerm]:
    """Give the node uncommitted entries, and return a new leader that has committed fewer, different ones.

    The new leader also deletes a key that the node has, which a snapshot must remove from its state.
    """
    peer, old = await follow_new_leader(trial, choices)
    old.log += (Entry(old.term, "command", pack({"op": "put", "key": "obsolete", "value": 1})),)
    trial.history.commit(old, len(old.log))
    add_commands(trial, choices, old, 6, commits=False)
    await following.catch_up(trial, peer, old)
    peer, new = await new_leader(trial, choices.part("new"), overwrites=True)
    new.log += (Entry(new.term, "command", pack({"op": "delete", "key": "obsolete"})),)
    add_commands(trial, choices, new, 1, commits=True)
    return peer, new


async def install_over_conflicting_entries(trial: Trial, choices: Choices) -> bool:
    """Send a snapshot that conflicts with a longer log, as the first request of its term (SNAP-6, TERM-1)."""
    for restarts in (False, True):
        peer, leader_term = await _fork_log(trial, choices.part(restarts))
        await send_snapshot(trial, peer, leader_term, leader_term.log)
        await audit(trial, choices.part(restarts), restarts=restarts)
    return True


async def install_known_entries(trial: Trial, choices: Choices) -> bool:
    """Send a snapshot of entries that the node has but has not applied. It must keep later ones (SNAP-5)."""
    for restarts in (False, True):
        each = choices.part(restarts)
        peer, leader_term = await follow_new_leader(trial, each)
        add_commands(trial, each, leader_term, 4, commits=False)
        await following.catch_up(trial, peer, leader_term)
        trial.history.commit(leader_term, len(leader_term.log) - 2)
        await send_snapshot(trial, peer, leader_term, leader_term.log[:-2])
        await audit(trial, each, restarts=restarts)
    return True


async def abandon_transfer(trial: Trial, choices: Choices) -> bool:
    """Send only the first chunk of a snapshot, which must leave the log and the state as they are (SNAP-2)."""
    for restarts in (False, True):
        peer, leader_term = await _fork_log(trial, choices.part(restarts))
        first, _ = following.snapshot_halves(trial, peer, leader_term.term, leader_term.log)
        await exchange(trial, peer, first, leader_term.log)
        await audit(trial, choices.part(restarts), restarts=restarts)
    return True


async def interleave_transfers(trial: Trial, choices: Choices) -> bool:
    """Mix the chunks of a deposed leader with those of another snapshot from its successor (SNAP-1, SNAP-2)."""
    old_peer, old = await follow_new_leader(trial, choices)
    add_commands(trial, choices, old, 2, commits=True)
    old_first, old_last = following.snapshot_halves(trial, old_peer, old.term, old.log)
    await exchange(trial, old_peer, old_first, old.log)
    peer, new = await new_leader(trial, choices.part("new"))
    await crashing.send_heartbeat(trial, peer, new.term)
    for chunk in (old_last, old_first, old_last):
        await exchange(trial, old_peer, chunk, old.log)
    await trial.inspect()
    # The two snapshots have the same size, so that only their index and term tell their chunks apart.
    trial.history.commit(new, len(new.log))
    await exchange(trial, peer, following.snapshot_halves(trial, peer, new.term, old.log)[0], old.log)
    await exchange(trial, peer, following.snapshot_halves(trial, peer, new.term, new.log)[1], new.log)
    await send_snapshot(trial, peer, new, new.log)
    await send_snapshot(trial, peer, new, old.log)  # an older snapshot must not undo a newer one (SNAP-7)
    await audit(trial, choices, restarts=False)
    return True


async def resend_accepted_requests(trial: Trial, choices: Choices) -> bool:
    """Repeat the last accepted request of each kind after further entries. None may change anything."""
    await crashing.prevent_elections(trial, choices)
    server = trial.server
    peer, leader_term = await new_leader(trial, choices)
    accepted: list[tuple[Message, Log, str]] = [(vote_request(trial, peer, leader_term), (), "VOTE-2")]
    await exchange(trial, peer, accepted[0][0])
    await following.catch_up(trial, peer, leader_term)
    add_commands(trial, choices, leader_term, 2, commits=False)
    accepted.append((following.entries_request(peer, leader_term, len(server.log), 2), (), "APPEND-3"))
    await exchange(trial, peer, accepted[1][0])
    if "snapshot" in trial.caps:
        add_commands(trial, choices, leader_term, 1, commits=True)
        await send_snapshot(trial, peer, leader_term, leader_term.log)
        first, last = following.snapshot_halves(trial, peer, leader_term.term, leader_term.log)
        accepted += [(chunk, leader_term.log, "SNAP-7") for chunk in (last, first, last)]
    for commits in (False, True):
        add_commands(trial, choices, leader_term, 2, commits=commits)
        await following.catch_up(trial, peer, leader_term)
        for request, covered, rule in accepted:
            await exchange(trial, peer, request, covered)
            await crashing.find_log(trial, peer, server.log, server.log, rule)
            await trial.inspect()
    await audit(trial, choices, restarts=False)
    return True


async def power_cut_after_install(trial: Trial, choices: Choices) -> bool:
    """Cut the power as soon as the node reports a snapshot as installed (SNAP-4). It keeps its vote too."""
    if not trial.cluster.node.under:
        return False
    peer, leader_term = await follow_new_leader(trial, choices)
    add_commands(trial, choices, leader_term, 2, commits=True)
    await send_snapshot(trial, peer, leader_term, leader_term.log)
    await audit(trial, choices, restarts=True)
    return True


async def power_cut_during_overwrite(trial: Trial, choices: Choices) -> bool:
    """Cut the power several times while a snapshot replaces a longer log that conflicts with it (SNAP-14)."""
    if not trial.cluster.node.under:
        return False
    for number in range(3):
        peer, leader_term = await _fork_log(trial, choices.part(number))
        await crashing.send_heartbeat(trial, peer, leader_term.term)
        await crashing.cut_power_during_transfer(trial, choices.part(number), peer, leader_term)
    return "recovered from a power cut during a snapshot transfer" in trial.server.events
