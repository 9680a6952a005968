"""Membership: whether this server is fresh, locked or a member, and whose messages and elections it accepts.

FRESH ──unanimous pre-vote, then a formation vote──▶ LOCKED ──entry 1 or a snapshot──▶ MEMBER
  └───entries or a snapshot of a cluster that has formed──────────────────────────────────┘
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import NamedTuple

from casty.raft.configuration import is_member_list, sorted_members
from casty.raft.events import Role
from casty.raft.messages import PreVoteRequest, VoteRequest
from casty.raft.notices import CannotForm, MemberReplaced, UnexpectedSize, WaitingToBeAdded
from casty.raft.quorum import Quorum, all_of, quorum_of
from casty.raft.roles import restart_election_timer
from casty.raft.state import State
from casty.raft.types import ClusterId, Configuration, Members, ServerId


class MembershipState(StrEnum):
    """How far a server belongs to a cluster."""

    FRESH = "fresh"
    """It has promised nothing to any cluster."""
    LOCKED = "locked"
    """It has voted in a formation, and can only belong to that cluster."""
    MEMBER = "member"
    """It has the log of a cluster, or a part of it. Its configuration says whether it votes."""


class Electorate(NamedTuple):
    """The election that a server may campaign in."""

    quorum: Quorum
    """The votes that win it."""
    members: Members
    """What identifies it: the list that a formation is about, or the origin of a formed cluster."""
    formation: bool


def membership_state(state: State) -> MembershipState:
    if state.configurations is not None:
        return MembershipState.MEMBER
    return MembershipState.LOCKED if state.hard.lock else MembershipState.FRESH


def origin(state: State) -> Members | None:
    """The list that formed this server's cluster, or is to form it; None while it is FRESH."""
    return state.configurations.origin if state.configurations is not None else state.hard.lock or None


def electorate(state: State) -> Electorate | None:
    """The election that this server may campaign in now; None if there is none (spec FORM-3, MEMBERS-5)."""
    if state.configurations is not None:
        configuration = state.configurations.in_force
        if not configuration.has_vote(state.me) and state.log.last_index <= state.commit_index:
            return None
        return Electorate(quorum_of(configuration), state.configurations.origin, formation=False)
    members = state.hard.lock or discovered_list(state)
    return Electorate(all_of(members), members, formation=True) if members is not None else None


def discovered_list(state: State) -> Members | None:
    """The discovered servers, if they are exactly as many as expected, with distinct ids (spec FORM-4).

    None if one of them belongs to a formed cluster, because this server then waits to be added to that.
    """
    if len(state.discovered) != state.options.expected_size or state.clusters:
        return None
    members = sorted_members(state.discovered)
    return members if state.me in members and is_member_list(members) else None


def may_vote(state: State, candidate: ServerId, request: VoteRequest | PreVoteRequest) -> bool:
    """Whether this server may vote in the election of this request (spec FORM-4, FORM-5, MEMBERS-4).

    What its configuration says about itself or about the candidate does not matter, because a configuration
    may be old or uncommitted. The candidate counts only the voters of its own.
    """
    if request.formation and candidate not in request.members:
        return False
    members = origin(state)
    if members is None:
        members = discovered_list(state) if request.formation else None
    return request.members == members


def is_read(state: State, sender: ServerId) -> bool:
    """Whether this server reads Raft messages of the sender (spec FORM-7, FORM-12)."""
    announced = state.clusters.get(sender)
    if state.configurations is not None:
        configuration = state.configurations.in_force
        if announced not in (None, configuration.cluster_id):
            return False  # it has joined or formed another cluster since its hello
        return announced == configuration.cluster_id or sender in configuration.servers
    if state.hard.lock:
        return announced is not None or sender in state.hard.lock
    return sender in state.discovered


def why_unread(state: State, sender: ServerId) -> tuple[str, str] | None:
    """Rule and reason if this server does not read requests of the sender; None if it does."""
    if is_read(state, sender):
        return None
    if origin(state) is None:
        return "FORM-12", f"{sender} has not said hello to {state.me} as a member"
    return "FORM-7", f"{sender} is not a member of the cluster of {state.me} ({membership_state(state)})"


def why_incompatible(
    state: State, sender: ServerId, members: Members, configuration: Configuration
) -> str | None:
    """Why this server must refuse a log of this origin and configuration; None if it may accept it (FORM-8)."""
    if state.configurations is not None:
        mine = state.configurations
        same = configuration.cluster_id == mine.in_force.cluster_id and members == mine.origin
        return None if same else "it is another cluster's"
    if state.hard.lock:
        return None if members == state.hard.lock else "another list has formed that cluster"
    if state.clusters.get(sender) != configuration.cluster_id:
        return f"{sender}, who sent it, has not announced that cluster"
    if state.me in members:
        return "its first members include this server, which never voted for that: is its store an old copy?"
    return None


def report_other_size(state: State) -> None:
    """Reports a list to form a cluster that has another size than the options say (spec FORM-11)."""
    members, expected = state.hard.lock, state.options.expected_size
    if state.configurations is None and members and len(members) != expected:
        state.notice(UnexpectedSize(expected, members))


def discover(state: State, servers: frozenset[ServerId], clusters: Mapping[ServerId, ClusterId]) -> None:
    """Notes which servers are connected as members, and adapts a formation to that (spec FORM-4, FORM-11)."""
    if servers == state.discovered and clusters == state.clusters:
        return
    state.discovered, state.clusters = servers, dict(clusters)
    if state.configurations is not None:
        return
    now = electorate(state)
    if state.vote_round is not None and (now is None or now.quorum != state.vote_round.quorum):
        state.role, state.vote_round = Role.FOLLOWER, None
    if now is None:
        state.election_deadline = None
    elif state.election_deadline is None:
        restart_election_timer(state)
    _report_obstacles(state)


def _report_obstacles(state: State) -> None:
    if state.hard.lock:
        for member in state.hard.lock:
            _report_if_replaced(state, member)
    elif state.clusters:
        state.notice(WaitingToBeAdded(state.me, sorted_members(state.clusters)))
    elif len({server.node_id for server in state.discovered}) > state.options.expected_size:
        state.notice(CannotForm(state.options.expected_size, sorted_members(state.discovered)))


def _report_if_replaced(state: State, member: ServerId) -> None:
    """Reports a member of the locked list that lost its store: the list can never be unanimous again."""
    found = sorted_members(server for server in state.discovered if server.node_id == member.node_id)
    if found and member not in found:
        state.notice(MemberReplaced(member, found))
