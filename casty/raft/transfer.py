"""A leader hands its leadership over to another voter (thesis §3.10; spec TRANSFER-1)."""

from __future__ import annotations

from casty.raft.events import Outcome, Result, TransferRequested
from casty.raft.messages import TimeoutNow
from casty.raft.notices import StepDownReason, SteppedDown, TransferringLeadership
from casty.raft.roles import step_down
from casty.raft.state import Leadership, LeadershipTransfer, State
from casty.raft.types import Millis, ServerId


def on_transfer_requested(state: State, request: TransferRequested) -> None:
    """Begins to hand over, or refuses with the reason."""
    leadership = state.leadership
    if leadership is None:
        state.out.outcomes.append(Outcome(request.key, Result.BUSY, "this server does not lead"))
    elif request.to == state.me.node_id:
        state.out.outcomes.append(Outcome(request.key, Result.DONE))
    elif leadership.transfer is not None:
        reason = f"the leader is already handing over to {leadership.transfer.to.node_id}"
        state.out.outcomes.append(Outcome(request.key, Result.BUSY, reason))
    else:
        able = _able(state, leadership)
        chosen = [server for server in able if request.to in (None, server.node_id)]
        if chosen:
            _begin(state, leadership, request.key, chosen[0])
        else:
            reason = f"{request.to or 'another voter'} is not connected, or does not vote"
            state.out.outcomes.append(Outcome(request.key, Result.BUSY, reason))


def _able(state: State, leadership: Leadership) -> list[ServerId]:
    """The voters that could lead, those with the longest logs first."""
    assert state.configuration is not None, "a leader has a log"
    voters = set(state.configuration.voters)
    progress = [
        each
        for each in leadership.progress.values()
        if each.server in voters and each.server in state.connected and not each.has_lost_data
    ]
    progress.sort(key=lambda each: (-each.match, each.server.node_id))
    return [each.server for each in progress]


def _begin(state: State, leadership: Leadership, key: object, to: ServerId) -> None:
    leadership.transfer = LeadershipTransfer(key, to, Millis(state.now + state.options.election_ms))
    state.notice(TransferringLeadership(to))


def advance_transfer(state: State, leadership: Leadership) -> None:
    """Asks the other server to campaign as soon as it has the whole log, and gives up after a while."""
    transfer = leadership.transfer
    if transfer is None:
        _leave(state, leadership)
        return
    progress = leadership.progress.get(transfer.to)
    if state.now >= transfer.deadline or progress is None:
        leadership.transfer = None
        if transfer.key is None:
            state.notice(SteppedDown(state.term, StepDownReason.REMOVED))
            step_down(state)
            return
        result = Result.UNCERTAIN if transfer.asked else Result.REFUSED  # the request may still arrive
        reason = f"{transfer.to.node_id} did not take over in time"
        state.out.outcomes.append(Outcome(transfer.key, result, reason))
    elif not transfer.asked and progress.match == state.log.last_index == state.commit_index:
        transfer.asked, transfer.deadline = True, Millis(state.now + state.options.election_ms)
        state.send(transfer.to, TimeoutNow(leadership.term))


def _leave(state: State, leadership: Leadership) -> None:
    """A leader that no longer votes hands over when that is committed (spec MEMBERS-10)."""
    assert state.configurations is not None, "a leader has a log"
    now = state.configurations.in_force
    if now.has_vote(state.me) or state.configurations.index > state.commit_index:
        return
    if state.log.term_at(state.commit_index) != leadership.term:
        return
    able = _able(state, leadership)
    if able:
        _begin(state, leadership, None, able[0])
