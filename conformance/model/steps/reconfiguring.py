"""Situations in which the voters change, and a group that is not a quorum answers the node (paper, section 6).

That *wrong quorum* always answers first. A node that counts it then leads, commits or serves a read, which is a
proof. If the right quorum answered first, the same node would at most keep the suite waiting.

A group of servers is written as a string: "n" is the node, and "a" to "d" are the peers.
"""

from conformance.harness.peer.peer import Peer
from conformance.model.basics import common_prefix, configuration, is_quorum
from conformance.model.cluster_history import LeaderTerm
from conformance.model.plan import SNAPSHOT_EVERY, Choices
from conformance.model.steps import campaigning, crashing, following, leading
from conformance.model.steps.compacting import compact_if_possible, read_snapshot_back
from conformance.model.steps.leading import NO_CHANGE
from conformance.model.steps.scripting import (
    add_commands,
    answer_alone,
    exchange,
    give_leader_log,
    new_leader,
    send_snapshot,
)
from conformance.model.trial import Trial
from conformance.wire.message import Server


def _peers(trial: Trial, group: str) -> list[Peer]:
    return [peer for letter, peer in zip("abcd", trial.peers, strict=False) if letter in group]


def _servers(trial: Trial, group: str) -> set[Server]:
    return {*(peer.server for peer in _peers(trial, group)), *[trial.server.me] * ("n" in group)}


async def _leader_with(trial: Trial, choices: Choices, voters: str) -> tuple[Peer, LeaderTerm]:
    """Return a new leader that has committed a change to `voters`, which it has not sent to the node yet."""
    if trial.plan.is_basic:  # a restart just before the election would repair a wrong configuration in memory
        await campaigning.shorten_election_timeout(trial)
    peer, leader_term = await new_leader(trial, choices)
    trial.history.change_voters(leader_term, _servers(trial, voters))
    trial.history.commit(leader_term, len(leader_term.log))
    return peer, leader_term


def _take_step(trial: Trial, leader_term: LeaderTerm, voters: str) -> None:
    """Append the next configuration of a change to `voters`, first the joint one and then the final one."""
    leader_term.log += (trial.history.next_configuration(leader_term, _servers(trial, voters)),)


async def _grant_votes(trial: Trial, wrong: str) -> bool:
    """Give a candidate the votes of the wrong quorum `wrong`, and return false if that was not possible."""
    server = trial.server
    requests = campaigning.latest_requests(trial, "VOTE_REQUEST")
    is_wrong = not is_quorum(configuration(server.log), _servers(trial, f"n{wrong}"))
    if not (is_wrong and requests and server.role == "candidate" and trial.history.is_complete(server.log)):
        return False
    for peer in _peers(trial, wrong):
        if peer.server in requests:
            campaigning.answer_candidate(trial, peer, requests[peer.server], is_granted=True)
    await trial.fence()
    await trial.read_for(trial.cluster.heartbeat_seconds)  # a new leader may sync before it sends
    return True


async def _challenge(trial: Trial, choices: Choices, wrong: str) -> bool:
    """Have the wrong quorum `wrong` vote and acknowledge, before a right one does. Return whether it did."""
    await campaigning.campaign(trial, choices)
    if not await _grant_votes(trial, wrong):
        return False
    await campaigning.win(trial, choices)
    leadership = trial.leadership
    assert leadership is not None, "it has just won"
    give_leader_log(trial, leadership, trial.peers)
    await answer_alone(trial, leadership, _peers(trial, wrong))
    has_acknowledged = any(leadership.match[server] >= leadership.first for server in _servers(trial, wrong))
    is_member = not _servers(trial, wrong).isdisjoint(leadership.receivers())
    await leading.serve(trial, leadership, campaigning.choose_quorum(trial, choices))
    return has_acknowledged or not is_member


async def _campaign_in_joint(trial: Trial, choices: Choices, old: str, new: str, wrong: str) -> bool:
    """Send the node the old configuration and the joint one in a single request, and challenge it."""
    peer, leader_term = await _leader_with(trial, choices, old)
    _take_step(trial, leader_term, new)
    same = common_prefix(leader_term.log, trial.server.log)
    earlier = max(0, len(leader_term.log) - 2 - same)
    await exchange(trial, peer, following.entries_request(peer, leader_term, same, earlier))
    await following.catch_up(trial, peer, leader_term)
    return await _challenge(trial, choices, wrong)


async def campaign_with_old_majority(trial: Trial, choices: Choices) -> bool:
    """Try an election and a commit with the old voters. The node must not count itself among the new ones."""
    return await _campaign_in_joint(trial, choices, "nab", "bcd", wrong="ab")


async def campaign_with_new_majority(trial: Trial, choices: Choices) -> bool:
    """Try an election and a commit with the new voters. The node must not count itself among the old ones."""
    return await _campaign_in_joint(trial, choices, "abc", "ncd", wrong="cd")


async def campaign_with_union_majority(trial: Trial, choices: Choices) -> bool:
    """Try an election and a commit with most of all voters, but only half of the old or of the new ones."""
    has_grown = await _campaign_in_joint(trial, choices, "na", "nabcd", wrong="bcd")
    return await _campaign_in_joint(trial, choices.part("shrink"), "nabcd", "nb", wrong="acd") and has_grown


async def campaign_after_removal(trial: Trial, choices: Choices) -> bool:
    """Remove the node in an uncommitted entry. If it still campaigns, it must not count its own vote."""
    peer, leader_term = await _leader_with(trial, choices, "nab")
    trial.history.change_voters(leader_term, _servers(trial, "bcd"))
    await following.catch_up(trial, peer, leader_term)
    if trial.server.log != leader_term.log:
        return False
    term = trial.server.term
    await campaigning.await_timeout(trial)
    has_campaigned = trial.server.term > term
    return await _grant_votes(trial, "ab") or not has_campaigned


async def _change_voters(trial: Trial, choices: Choices, old: str, new: str, wrong: str) -> bool:
    """Have the node change the voters, and try a commit and a read with a wrong quorum in both of its steps."""
    server = trial.server
    await following.catch_up(trial, *await _leader_with(trial, choices, old))
    await campaigning.win(trial, choices)
    leadership = trial.leadership
    assert leadership is not None, "it has just won"
    give_leader_log(trial, leadership, trial.peers)
    await leading.serve(trial, leadership, trial.peers)
    before, after = _servers(trial, old), _servers(trial, new)

    def has_configuration(voters: set[Server], outgoing: set[Server]) -> bool:
        members = configuration(server.log)
        is_leader = trial.leadership is leadership and server.role == "leader"
        return is_leader and ({*members.voters}, {*members.outgoing}) == (voters, outgoing)

    async def tempt(group: list[Peer]) -> None:
        await leading.offer_read(trial, choices)
        await answer_alone(trial, leadership, group)

    if not has_configuration(before, set()):
        return False
    leadership.is_asked_to_change = True
    add, remove = (sorted(each.node_id for each in group) for group in (after - before, before - after))
    await leading.ask_node(trial, "$cluster", NO_CHANGE | {"add": add, "remove": remove})
    await leading.serve(trial, leadership, trial.peers, until=lambda: has_configuration(after, before))
    if not has_configuration(after, before):
        return False
    await tempt(_peers(trial, wrong))
    await leading.serve(trial, leadership, trial.peers, until=lambda: has_configuration(after, set()))
    if not has_configuration(after, set()):
        return False
    await tempt(campaigning.choose_quorum(trial, choices, almost=True))
    await answer_alone(trial, leadership, trial.peers)
    return True


async def change_with_old_majority(trial: Trial, choices: Choices) -> bool:
    """Try a commit and a read with the old voters, in a change that removes the leader (MEMBERS-10)."""
    return await _change_voters(trial, choices, "nab", "bcd", wrong="ab")


async def change_with_new_majority(trial: Trial, choices: Choices) -> bool:
    """Try a commit and a read with the new voters, in a change that replaces all of the leader's followers."""
    return await _change_voters(trial, choices, "nab", "ncd", wrong="cd")


async def change_with_union_majority(trial: Trial, choices: Choices) -> bool:
    """Try a commit and a read with most of all voters, in a change that only adds and one that only removes."""
    has_grown = await _change_voters(trial, choices, "na", "nabcd", wrong="bcd")
    return await _change_voters(trial, choices.part("shrink"), "nabcd", "nab", wrong="cd") and has_grown


async def request_unusual_changes(trial: Trial, choices: Choices) -> bool:
    """Request changes that change nothing, add a learner, add a silent voter, and remove the leader.

    Before each, only the servers without a vote confirm a read. Nobody takes over from the removed leader.
    """
    await following.catch_up(trial, *await _leader_with(trial, choices, "nab"))
    a, b, silent, learner = trial.peers
    add: dict[str, object] = {"add": [silent.node_id], "seconds": 0.05}
    for change in (NO_CHANGE, {"learn": [learner.node_id]}, add, {"remove": [trial.server.me.node_id]}):
        leadership = await leading.healthy_leadership(trial, choices)
        leadership.is_asked_to_change = True
        await leading.offer_read(trial, choices)
        await answer_alone(trial, leadership, [silent, learner])
        await leading.serve(trial, leadership, trial.peers)
        trial.ask("$cluster", {"op": "transfer", "to": "nobody"})
        ask = await leading.ask_node(trial, "$cluster", {**NO_CHANGE, **change})
        for _ in range(30):  # five election timeouts
            if trial.leadership is leadership and (ask.answer is None or "remove" in change):
                leading.respond_to_all(trial, [a, b, learner])
                await trial.read_for(trial.cluster.election_seconds / 6)
    return True


async def _send_final_configuration(trial: Trial, choices: Choices) -> None:
    """Give the node a committed joint configuration of "nab" and "ncd", and the final one uncommitted."""
    peer, leader_term = await _leader_with(trial, choices, "nab")
    _take_step(trial, leader_term, "ncd")
    add_commands(trial, choices, leader_term, SNAPSHOT_EVERY * bool(trial.plan.snapshot_every), commits=True)
    _take_step(trial, leader_term, "ncd")
    await following.catch_up(trial, peer, leader_term)


async def _overwrite_last_configuration(trial: Trial, choices: Choices) -> None:
    await following.catch_up(trial, *await new_leader(trial, choices.part("overwrite"), overwrites=True))


async def truncate_configuration(trial: Trial, choices: Choices) -> bool:
    """Overwrite a final configuration, so that the joint one is in force again (MEMBERS-2)."""
    await _send_final_configuration(trial, choices)
    await _overwrite_last_configuration(trial, choices)
    return await _challenge(trial, choices, "cd")


async def restart_with_configuration(trial: Trial, choices: Choices) -> bool:
    """Restart the node with an uncommitted joint configuration in its log, which is in force (MEMBERS-2)."""
    peer, leader_term = await _leader_with(trial, choices, "nab")
    _take_step(trial, leader_term, "ncd")
    await following.catch_up(trial, peer, leader_term)
    await crashing.restart_with_short_timeout(trial, choices)
    return await _challenge(trial, choices, "ab")


async def install_configuration(trial: Trial, choices: Choices) -> bool:
    """Send snapshots whose configuration must replace the log's, and one whose configuration must not."""
    await _send_final_configuration(trial, choices)
    peer, leader_term = await new_leader(trial, choices.part("joint"), overwrites=True)
    trial.history.commit(leader_term, len(leader_term.log))
    await send_snapshot(trial, peer, leader_term, leader_term.log)
    reached = [await _challenge(trial, choices, "cd")]

    peer, leader_term = await _leader_with(trial, choices.part("other"), "nab")
    await send_snapshot(trial, peer, leader_term, leader_term.log)
    await crashing.restart_with_short_timeout(trial, choices)
    reached.append(await _challenge(trial, choices.part("other"), "cd"))

    peer, leader_term = await _leader_with(trial, choices.part("known"), "nab")
    await following.catch_up(trial, peer, leader_term)
    prev, commit = len(leader_term.log), leader_term.commit
    add_commands(trial, choices, leader_term, 1, commits=True)
    _take_step(trial, leader_term, "ncd")
    last = prev, leader_term.log[prev - 1].term
    # The node must learn from the snapshot that the command is committed, or it would ignore the snapshot.
    await exchange(trial, peer, peer.append(leader_term.term, last, leader_term.log[prev:], commit=commit))
    await send_snapshot(trial, peer, leader_term, leader_term.log[:-1])
    reached.append(await _challenge(trial, choices.part("known"), "ab"))
    return all(reached)


async def compact_configuration(trial: Trial, choices: Choices) -> bool:
    """Compact a joint configuration that an uncommitted one follows, and then overwrite that one (MEMBERS-2).

    The snapshot must carry both lists of the joint configuration, and nothing of the later one.
    """
    reached = list[bool]()
    for restarts in (False, True):
        each = choices.part(restarts)
        await _send_final_configuration(trial, each)
        await compact_if_possible(trial, each)
        if restarts:
            await crashing.restart_with_short_timeout(trial, each)
        await _overwrite_last_configuration(trial, each)
        reached.append(await _challenge(trial, each, "cd" if restarts else "ab"))
    return await read_snapshot_back(trial, choices) and all(reached)
