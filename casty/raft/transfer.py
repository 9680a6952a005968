"""Leadership transfer to another voter (thesis §3.10; spec TRANSFER-1)."""

from casty.raft.events import Outcome, Result, TransferRequested
from casty.raft.messages import TimeoutNow
from casty.raft.notices import StepDownReason, SteppedDown, TransferringLeadership
from casty.raft.roles import step_down
from casty.raft.state import Leadership, LeadershipTransfer, State
from casty.raft.types import Millis, ServerId


def on_transfer_requested(state: State, request: TransferRequested) -> None:
    """Start a leadership transfer, or reject it with a reason."""
    leadership = state.leadership
    if leadership is None:
        state.out.outcomes.append(Outcome(request.key, Result.BUSY, "this server is not the leader"))
    elif request.to == state.me.node_id:
        state.out.outcomes.append(Outcome(request.key, Result.DONE))
    elif leadership.transfer is not None:
        reason = f"leadership is already being transferred to {leadership.transfer.to.node_id}"
        state.out.outcomes.append(Outcome(request.key, Result.BUSY, reason))
    else:
        successors = _eligible_successors(state, leadership)
        chosen = [server for server in successors if request.to in (None, server.node_id)]
        if chosen:
            _begin(state, leadership, request.key, chosen[0])
        else:
            reason = f"{request.to or 'another voter'} is not connected, or does not vote"
            state.out.outcomes.append(Outcome(request.key, Result.BUSY, reason))


def _eligible_successors(state: State, leadership: Leadership) -> list[ServerId]:
    """Return the connected voters that could take over, most up-to-date first."""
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
    """Advance a leadership transfer, or abort it if its deadline has passed.

    TimeoutNow is sent once every log entry is both committed and replicated to the target. A target that
    lacked entries could lose the election, having deposed this leader for nothing. Uncommitted proposals would
    end with an unknown outcome.
    """
    transfer = leadership.transfer
    if transfer is None:
        _transfer_if_removed(state, leadership)
        return
    progress = leadership.progress.get(transfer.to)
    if state.now >= transfer.deadline or progress is None:
        leadership.transfer = None
        if transfer.key is None:
            state.notice(SteppedDown(state.term, StepDownReason.REMOVED))
            step_down(state)
            return
        # A TimeoutNow that was sent may still arrive.
        result = Result.UNCERTAIN if transfer.has_sent_timeout_now else Result.REFUSED
        reason = f"{transfer.to.node_id} did not take over in time"
        state.out.outcomes.append(Outcome(transfer.key, result, reason))
    elif not transfer.has_sent_timeout_now and progress.match == state.log.last_index == state.commit_index:
        transfer.has_sent_timeout_now = True
        transfer.deadline = Millis(state.now + state.options.election_ms)
        state.send(transfer.to, TimeoutNow(leadership.term))


def _transfer_if_removed(state: State, leadership: Leadership) -> None:
    """Start a transfer if a committed configuration has removed this leader as a voter (spec MEMBERS-10)."""
    assert state.configurations is not None, "a leader has a log"
    current = state.configurations.in_force
    if current.has_vote(state.me) or state.configurations.index > state.commit_index:
        return
    if state.log.term_at(state.commit_index) != leadership.term:
        return
    successors = _eligible_successors(state, leadership)
    if successors:
        _begin(state, leadership, None, successors[0])
