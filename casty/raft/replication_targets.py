"""Decide which servers a leader replicates its log to (spec MEMBERS-6)."""

from casty.raft.out_of_band import needs_out_of_band_heartbeat
from casty.raft.progress import Progress
from casty.raft.state import Leadership, State
from casty.raft.types import Index, ServerId


def refresh_followers(state: State, leadership: Leadership, first: Index) -> None:
    """Start replicating to servers that now need the log, and stop for those that no longer do.

    `first` is the initial next index of any new follower.
    """
    _track_removals(state, leadership)
    wanted = _followers(state, leadership)
    for server in leadership.progress.keys() - wanted:
        del leadership.progress[server]
    for server in sorted(wanted - leadership.progress.keys()):
        progress = Progress(server, first, contact=state.now, last_advance=state.now)
        leadership.progress[server] = progress
        if server in state.connected:
            progress.connect(state.connected[server], state.log.base_index)


def _track_removals(state: State, leadership: Leadership) -> None:
    """Record which connected servers have learned of their removal, and which have been added again.

    A removed server keeps starting elections until it knows that its whole log is committed (spec MEMBERS-5).
    The leader therefore replicates to it until then.
    """
    assert state.configurations is not None, "a leader has a log"
    node_ids = {server.node_id for server in state.configurations.in_force.servers}
    for server in state.connected:
        progress = leadership.progress.get(server)
        if server.node_id in node_ids:
            leadership.removal_known_by.pop(server, None)
            if progress is not None:
                progress.is_leaving = False
        elif progress is not None:
            if progress.match >= state.configurations.index:
                progress.is_leaving = True
            if progress.is_leaving and progress.known_commit >= max(progress.match, progress.sent):
                leadership.removal_known_by[server] = progress.boot_id


def _followers(state: State, leadership: Leadership) -> set[ServerId]:
    """Return the servers that the leader must replicate its log to.

    These are the servers in the configuration, the servers that will replace members with lost storage, and
    removed servers that do not yet know about their removal.
    """
    assert state.configuration is not None, "a leader has a log"
    servers = set(state.configuration.servers)
    node_ids = {server.node_id for server in servers}
    if not state.commit_index:  # others may be FRESH, and accept only what is committed (spec FORM-13)
        servers = {*state.configuration.voters, *state.configuration.outgoing}
    for server, boot_id in state.connected.items():
        if server.node_id in node_ids:
            if state.commit_index:
                servers.add(server)
        elif _is_former_member(state, leadership, server):
            knows_removal = leadership.removal_known_by.get(server) == boot_id
            if not knows_removal:
                servers.add(server)
    return servers - {state.me}


def _is_former_member(state: State, leadership: Leadership, server: ServerId) -> bool:
    """Return whether a server outside the configuration is a former member of this cluster."""
    assert state.configuration is not None, "a leader has a log"
    return server in leadership.progress or state.clusters.get(server) == state.configuration.cluster_id


def request_heartbeats(state: State, leadership: Leadership, seq: int) -> None:
    """Schedule an immediate heartbeat to each follower that has not responded to a request sent after `seq`.

    Each follower has at most one such heartbeat outstanding, so that they do not pile up on a slow follower.
    """
    for progress in leadership.progress.values():
        if progress.asked_at_seq < progress.answered_seq <= seq:
            progress.asked_at_seq = state.seq
            progress.is_urgent = True
            # Do not also queue a heartbeat behind the data, or frequent reads would fill the in-flight window.
            if not needs_out_of_band_heartbeat(state, progress):
                progress.is_heartbeat_due = True


def answered_after(leadership: Leadership, seq: int) -> list[Progress]:
    """Return the followers that have responded, in this term, to a request sent after `seq`."""
    return [progress for progress in leadership.progress.values() if progress.answered_seq > seq]


def on_connected(state: State, server: ServerId, boot_id: bytes) -> None:
    """Record a connection to `server`, which displaces any other server with the same node id."""
    state.connected = {
        other: boot for other, boot in state.connected.items() if other.node_id != server.node_id
    }
    state.connected[server] = boot_id
    state.connected_at[server.node_id] = state.now
    leadership = state.leadership
    if leadership is None:
        return
    for other, progress in leadership.progress.items():
        if other.node_id == server.node_id and other != server:
            progress.displace()
    known = leadership.progress.get(server)
    refresh_followers(state, leadership, Index(state.log.last_index + 1))
    if known is not None:
        known.last_advance = state.now  # nothing could advance while the follower was unreachable
        known.connect(boot_id, state.log.base_index)


def on_disconnected(state: State, server: ServerId) -> None:
    """Record that the connection to `server` was lost, along with its in-flight requests and responses."""
    if state.connected.pop(server, None) is None:
        return
    del state.connected_at[server.node_id]
    if state.leadership is not None:
        progress = state.leadership.progress.get(server)
        if progress is not None:
            progress.disconnect()
