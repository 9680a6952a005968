"""Which servers a leader sends its log to (spec MEMBERS-6)."""

from __future__ import annotations

from casty.raft.progress import Progress
from casty.raft.state import Leadership, State
from casty.raft.types import Index, ServerId


def refresh_followers(state: State, leadership: Leadership, first: Index) -> None:
    """Begins to replicate to servers that now need the log, and ends it for those that no longer do.

    `first` is the entry that the new ones are offered first.
    """
    wanted = _followers(state, leadership)
    for server in leadership.progress.keys() - wanted:
        del leadership.progress[server]
    for server in sorted(wanted - leadership.progress.keys()):
        progress = Progress(server, first, state.now)
        leadership.progress[server] = progress
        if server in state.connected:
            progress.connect(state.connected[server], state.log.base_index, state.now)


def _followers(state: State, leadership: Leadership) -> set[ServerId]:
    """The servers in force, copies for lost disks, and servers that must still learn that they were removed."""
    assert state.configuration is not None, "a leader has a log"
    servers = set(state.configuration.servers)
    node_ids = {server.node_id for server in servers}
    if not state.commit_index:  # others may be FRESH, and accept only what is committed (spec FORM-13)
        servers = {*state.configuration.voters, *state.configuration.outgoing}
    for server, boot_id in state.connected.items():
        if server.node_id in node_ids:
            leadership.dismissed.pop(server, None)
            if server in leadership.progress:
                leadership.progress[server].is_leaving = False
            if state.commit_index:
                servers.add(server)
        elif _has_our_log(state, leadership, server) and leadership.dismissed.get(server) != boot_id:
            servers.add(server)
    return servers - {state.me}


def _has_our_log(state: State, leadership: Leadership, server: ServerId) -> bool:
    """Whether a server that the configuration does not name has belonged to this cluster.

    Also notes whether it knows by now that it was removed, and that all that it was sent is committed. It could
    campaign before that (spec MEMBERS-5).
    """
    assert state.configurations is not None, "a leader has a log"
    progress = leadership.progress.get(server)
    if progress is None:
        return state.clusters.get(server) == state.configurations.in_force.cluster_id
    if progress.match >= state.configurations.index:
        progress.is_leaving = True
    if progress.is_leaving and progress.told >= max(progress.match, progress.sent):
        leadership.dismissed[server] = progress.boot_id
    return True


def answered_after(state: State, leadership: Leadership, seq: int) -> list[Progress]:
    """The followers that have answered a request that was sent after `seq`, in this leader's term.

    Asks the others at once, not only with the next heartbeat. A follower that has not answered the last such
    request gets no other one; otherwise a slow follower would get more and more of them.
    """
    for progress in leadership.progress.values():
        if progress.asked_at_seq < progress.answered <= seq:
            progress.asked_at_seq, progress.due = state.seq, True
    return [progress for progress in leadership.progress.values() if progress.answered > seq]


def on_connected(state: State, server: ServerId, boot_id: bytes) -> None:
    """Notes that requests reach this server now, and no other one with its node id."""
    state.connected = {
        other: boot for other, boot in state.connected.items() if other.node_id != server.node_id
    }
    state.connected[server] = boot_id
    leadership = state.leadership
    if leadership is None:
        return
    for other, progress in leadership.progress.items():
        if other.node_id == server.node_id and other != server:
            progress.displace()
    known = leadership.progress.get(server)
    refresh_followers(state, leadership, Index(state.log.last_index + 1))
    if known is not None:
        known.connect(boot_id, state.log.base_index, state.now)


def on_disconnected(state: State, server: ServerId) -> None:
    """The requests that were on their way to that server are lost, and so are their answers."""
    if state.connected.pop(server, None) is not None and state.leadership is not None:
        progress = state.leadership.progress.get(server)
        if progress is not None:
            progress.disconnect()
