"""Record when a non-member does not follow the leader on which the members that it can reach agree."""

import asyncio
from collections.abc import Callable
from typing import Final

from tests.simulation.connections.application import Application
from tests.simulation.connections.history import Boot, History, LeaderLag

SAMPLE_SECONDS: Final = 0.1

REDIAL_SECONDS: Final = 16
"""How long a non-member may need to dial the leader after a start or a fault, including the backoff."""


async def record_leader_lags(history: History, running: Callable[[], list[Application]]) -> None:
    """Compare the leader of each running non-member with that of the members, until cancelled."""
    ongoing: dict[tuple[Boot, Boot], LeaderLag] = {}
    while True:
        await asyncio.sleep(SAMPLE_SECONDS)
        applications = running()
        members = [each for each in applications if each.is_member]
        previous, ongoing = ongoing, {}
        for node in applications:
            leader = None if node.is_member else _agreed_leader(history, node, members)
            if leader is None or node.leader_id == leader.node_id:
                continue
            lag = previous.get((node.boot, leader))
            if lag is None:
                lag = LeaderLag(node.boot, leader, node.leader_id, began_at=node.now, ended_at=node.now)
                history.leader_lags.append(lag)
            lag.ended_at = node.now
            ongoing[node.boot, leader] = lag


def _agreed_leader(history: History, node: Application, members: list[Application]) -> Boot | None:
    """Return the leader that a non-member must follow, or None if the rule does not apply now.

    The members that it can reach agree if one of them says that it leads, and none names another leader.
    """
    now = node.now
    reachable = [each for each in members if history.are_undisturbed([node.boot, each.boot], now, now)]
    named = {each.leader_id for each in reachable} - {None}
    leader = next((each.boot for each in reachable if each.leader_id == each.boot.node_id), None)
    if leader is None or named != {leader.node_id}:
        return None
    since = now - REDIAL_SECONDS
    if since < max(node.boot.started_at, leader.started_at):
        return None
    if not history.are_undisturbed([node.boot, leader], since, now):
        return None
    # Finding the leader's address can take longer. That is the subject of `check_recovery`.
    assert node.system is not None
    return leader if leader.node_id in node.system.peers else None
