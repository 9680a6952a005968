"""Linearizable reads without an entry in the log (thesis §6.4: ReadIndex; spec READ-1 to READ-4).

A read needs an index: a state machine that has applied the log up to there has everything that was committed
before the read. The leader's commit index is such an index if two things are true:

- An entry of the leader's term is committed. Before that, it does not know what its predecessors committed.
- No server had been elected in a later term when the read came. A quorum shows that by answering a request that
  was sent after that: none of them had voted in a later term. A clock cannot show it, because a process may be
  suspended at any time.

Reads that come together share one round of requests. At most one round is under way, and the reads that come
meanwhile share the next one.
"""

from __future__ import annotations

from casty.raft.barrier import would_pass
from casty.raft.events import ReadIndex, ReadRequested
from casty.raft.followers import answered_after
from casty.raft.state import Leadership, ReadRound, State


def on_read_requested(state: State, request: ReadRequested) -> None:
    """Notes a read for the next round, or says that this server does not lead."""
    if state.leadership is None:
        state.out.reads.append(ReadIndex(request.key, None))
    else:
        state.leadership.reads.append(request.key)


def advance_reads(state: State, leadership: Leadership) -> None:
    """Ends the round if a quorum has answered, and begins the next one if reads wait for it."""
    _end_round(state, leadership)
    if leadership.reads and leadership.read_round is None and would_pass(state):
        leadership.read_round = ReadRound(tuple(leadership.reads), state.commit_index, state.seq)
        leadership.reads.clear()
        _end_round(state, leadership)  # asks the followers; the only voter needs no answer


def _end_round(state: State, leadership: Leadership) -> None:
    """Returns the index to the reads of the round, if a quorum of the configuration in force has answered.

    Otherwise asks the followers.
    """
    if leadership.read_round is None:
        return
    keys, commit_index, asked_at_seq = leadership.read_round
    answered = {progress.server for progress in answered_after(state, leadership, asked_at_seq)}
    if leadership.quorum.reached({state.me, *answered}):
        leadership.read_round = None
        state.out.reads.extend(ReadIndex(key, commit_index) for key in keys)


def drop_reads(state: State, leadership: Leadership) -> None:
    """Tells all open reads that this server no longer leads."""
    begun = leadership.read_round.keys if leadership.read_round is not None else ()
    state.out.reads.extend(ReadIndex(key, None) for key in (*begun, *leadership.reads))
