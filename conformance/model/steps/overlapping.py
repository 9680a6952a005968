"""Situations in which a request arrives while the node may still be busy with an earlier one."""

import asyncio
from typing import Final

from conformance.model.basics import last_term_and_index
from conformance.model.plan import Choices
from conformance.model.steps import crashing, following, leading
from conformance.model.steps.scripting import add_commands, audit, exchange, follow_new_leader, send_snapshot
from conformance.model.trial import Trial

BACKGROUND_SECONDS: Final = 0.15
"""How long a situation waits for work that the node may continue after its response."""


async def overwrite_during_slow_sync(trial: Trial, choices: Choices) -> bool:
    """Replace entries while the node syncs them. The end of that sync says nothing about the new entries."""
    if not trial.cluster.node.under:
        return False
    for restarts in (False, True):
        each = choices.part(restarts)
        peer, old = await follow_new_leader(trial, each)
        prev = len(old.log)
        add_commands(trial, each, old, 3, commits=False)
        trial.send(peer, following.entries_request(peer, old, prev, 3))
        await asyncio.sleep(trial.cluster.env.scaled(trial.plan.sync_ms / 3000))
        new = trial.history.elect(each, old.term + 1, peer.node_id, old.log[:prev])
        add_commands(trial, each, new, 1, commits=True)
        await exchange(trial, peer, following.entries_request(peer, new, prev, 2))
        await audit(trial, each, restarts=restarts)
    return True


async def continue_during_restore(trial: Trial, choices: Choices) -> bool:
    """Follow a snapshot at once with entries, another snapshot or a compaction. No restore may undo them."""
    for action in choices.shuffled("actions", ("entries", "snapshot", "compaction")):
        each = choices.part(action)
        peer, leader_term = await follow_new_leader(trial, each)
        add_commands(trial, each, leader_term, 2, commits=True)
        await send_snapshot(trial, peer, leader_term, leader_term.log)
        add_commands(trial, each, leader_term, 2, commits=True)
        if action == "snapshot":
            await send_snapshot(trial, peer, leader_term, leader_term.log)
        elif action == "compaction" and "introspect" in trial.caps:
            await crashing.compact(trial, each)
        await following.catch_up(trial, peer, leader_term)
        await trial.read_for(trial.cluster.env.scaled(BACKGROUND_SECONDS))
        await audit(trial, each, restarts=action == "compaction")
    return True


async def campaign_after_failed_transfer(trial: Trial, choices: Choices) -> bool:
    """Let a leadership transfer time out, and the successor campaign only after the leader's next command.

    The successor lacks that command by then, so the leader must deny it the vote that it had meant to give.
    A read needs a quorum at each stage.
    """
    await crashing.restart_with_short_timeout(trial, choices)
    leadership = await leading.healthy_leadership(trial, choices, bare_quorum=True)
    receivers = [peer for peer in trial.peers if peer.server in leadership.receivers()]
    successor = min(receivers or trial.peers, key=lambda peer: leadership.match[peer.server])
    term, index = last_term_and_index(trial.server.log)
    for _ in range(2):
        await leading.request_transfer(trial, leadership, successor.node_id)
    await leading.offer_read(trial, choices)
    await leading.serve(trial, leadership, trial.peers)  # The successor catches up, and gets TIMEOUT_NOW.
    await leading.offer_read(trial, choices)
    await leading.commit_command(trial, choices)
    await leading.offer_read(trial, choices)
    await trial.settle_log()
    await exchange(trial, successor, successor.request_vote(term + 1, (index, term), trial.server.origin))
    return True
