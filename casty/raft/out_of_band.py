"""Out-of-band heartbeats, which overtake the data in flight to a follower (spec LEADER-14).

Requests to a follower share one connection, and arrive in order. On a slow link, a heartbeat can therefore
wait behind a large entry or snapshot chunk for longer than an election timeout. The followers would depose a
healthy leader, and reads would wait for the data too. While that much data is in flight, the leader also sends
heartbeats on another connection.

Such a heartbeat names index 0, which matches every log, so it may arrive in any order. Its answer proves one
thing: the follower was in this term after the heartbeat was sent. That is enough to keep the quorum (LEADER-4),
to confirm a read (READ-2), and to count the follower as alive in a membership change (MEMBERS-9). It proves
nothing about the follower's log or about the connection that carries the data, so it never changes a match
index, a next index or the commit index.
"""

from casty.raft.events import Outgoing, Route
from casty.raft.messages import AppendEntriesRequest, AppendEntriesResponse
from casty.raft.progress import Progress
from casty.raft.state import State
from casty.raft.types import Index, Term


def needs_out_of_band_heartbeat(state: State, progress: Progress) -> bool:
    """Return whether a heartbeat to this follower should overtake the data that is in flight to it.

    It should only while that data keeps arriving, so that a leader that cannot replicate loses its quorum and
    is replaced. The follower has one election timeout to store more, plus the time that the oldest request
    needs on the slowest supported link.
    """
    options = state.options
    if progress.transfer is not None and progress.transfer.large_chunk is not None:
        oldest_bytes = progress.transfer.large_chunk.size
    elif progress.inflight.size > options.blocking_bytes:
        oldest_bytes = next(request.size for request in progress.inflight.values() if request.size)
    else:
        return False
    if not progress.is_connection_proven:
        # A restarted follower must first show that it still has its log, or it could confirm a stale read
        # (LEADER-10). And a connection that stalls at every large request must not get more time by reopening.
        return False
    timeouts = 1 + oldest_bytes // options.slow_link_bytes
    return state.now - progress.last_advance <= timeouts * options.election_ms


def send_out_of_band_heartbeat(state: State, progress: Progress) -> None:
    """Send a heartbeat that bypasses the follower's pending requests, and is not tracked among them.

    It carries the true commit index. The follower commits nothing because of it (APPEND-5), but learns how far
    it must catch up (see `casty.raft.barrier`).
    """
    request = AppendEntriesRequest(state.term, state.next_seq(), Index(0), Term(0), state.commit_index, ())
    state.out.messages.append(Outgoing(progress.server, request, Route.OUT_OF_BAND))


def on_untracked_response(state: State, progress: Progress, response: AppendEntriesResponse) -> None:
    """Handle a response that matches no request in flight: count it as contact if it accepts index 0.

    That is how a follower answers an out-of-band heartbeat.
    """
    if response.success and response.match_index == 0:
        progress.contact = state.now
