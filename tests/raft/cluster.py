"""A harness that runs several real Raft cores on a network and disks that advance in lockstep.

Time advances only when a test says so. The harness delivers all messages, then syncs all writes, and repeats
until every server is idle. `transcript` records one line for each event.
"""

from collections.abc import Callable, Iterable

from casty.raft.configuration import decode_configuration
from casty.raft.events import Discovered, Outgoing, Role, Ticked
from casty.raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    Refusal,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from casty.raft.types import ClusterId, Configuration, Entry, EntryKind, Members, ServerId, Write
from tests.raft.harness import Server
from tests.raft.shorthand import ELECTION


def _never() -> bool:
    return False


class Cluster:
    """A group of connected `Server` objects, indexed by server id."""

    def __init__(self, *servers: Server) -> None:
        self.servers = {server.raft.me: server for server in servers}
        self.transcript: list[str] = []
        self._cut: set[ServerId] = set()
        self._seen: dict[ServerId, tuple[bool, int]] = {}
        self._announced: dict[ServerId, dict[ServerId, ClusterId]] = {}
        for server in servers:
            server.slow = True
            server.connects(*(peer for peer in self.servers if peer != server.raft.me))
            server.clear_outbox()
            self._seen[server.raft.me] = self._progress_of(server)

    def __getitem__(self, who: ServerId) -> Server:
        return self.servers[who]

    # ---------------------------------------------------------------------------------------- test actions

    def times_out(self, who: ServerId, *, until: Callable[[], bool] = _never) -> None:
        """Advance all clocks past the election timeout, let `who` campaign first, and run until idle."""
        for server in self.servers.values():
            server.later(2 * ELECTION)
        self._record(f"{who.node_id} times out")
        self[who].step(Ticked())
        self.settle(until=until)

    def heartbeat(self, who: ServerId) -> None:
        """Advance `who` to its next deadline, at which a leader sends heartbeats or steps down, and run until
        idle.
        """
        self[who].tick()
        self.settle()

    def proposes(self, who: ServerId, data: bytes) -> None:
        self._record(f"{who.node_id} takes command {data.decode()}")
        self[who].proposes(data)
        self.settle()

    def changes(
        self,
        who: ServerId,
        *,
        add: Members = (),
        learn: Members = (),
        remove: Members = (),
        until: Callable[[], bool] = _never,
    ) -> None:
        """Request a membership change on server `who`, and run until the cluster is idle or
        `until()` is true.
        """
        named = (("add", add), ("learn", learn), ("remove", remove))
        wanted = " ".join(f"{verb} {' '.join(map(name, servers))}" for verb, servers in named if servers)
        self._record(f"{name(who)} is asked to {wanted}")
        self[who].changes(add=add, learn=learn, remove=remove)
        self.settle(until=until)

    def transfers_leadership(self, who: ServerId, to: ServerId) -> None:
        self._record(f"{name(who)} is asked to hand over to {name(to)}")
        self[who].transfers_leadership(to)
        self.settle()

    def wait(self, ms: int) -> None:
        """Advance all clocks by `ms`, delivering messages and syncing writes every 50 ms."""
        for _ in range(0, ms, 50):
            for server in list(self.servers.values()):
                server.wait(50)
            self.settle()

    def cut_off(self, *who: ServerId) -> None:
        """Disconnect these servers from every other server, including each other."""
        self._cut |= set(who)
        for server, peers in self._pairs(who):
            for peer in peers:
                server.disconnects(peer)

    def heal(self, *who: ServerId) -> None:
        """Reconnect these servers, or by default all, to every server that is not cut off."""
        back = set(who) or self._cut
        self._cut = self._cut - back
        for server, peers in self._pairs(back):
            server.connects(*(peer for peer in peers if peer not in self._cut))
        self.settle()

    def join(self, server: Server) -> None:
        """Add and connect a server, replacing any that has the same node id."""
        me = server.raft.me
        for gone in [who for who in self.servers if who.node_id == me.node_id]:
            del self.servers[gone]
        server.slow = True
        server.now = max(other.now for other in self.servers.values())
        server.clear_outbox()
        self._announced.pop(me, None)
        self.servers[me] = server
        self._seen[me] = self._progress_of(server)
        for other, peers in self._pairs({me}):
            other.connects(*(peer for peer in peers if peer not in self._cut), boot=me.store_id + b"again")
        self.settle()

    def restart(self, who: ServerId) -> None:
        """Crash and restart a server, which reconnects with a new boot id."""
        self.join(self[who].restarted())

    def settle(self, *, until: Callable[[], bool] = _never) -> None:
        """Deliver messages and sync writes until the cluster is idle, or until `until()` is true after a
        delivery.
        """
        self._announce()
        while any(server.outbox or server.writes for server in self.servers.values()):
            for server in list(self.servers.values()):
                if self._deliver(server, until):
                    return
            for server in list(self.servers.values()):
                self._fsync(server)
            self._announce()

    # ----------------------------------------------------------------------------------- state for assertions

    @property
    def leaders(self) -> list[ServerId]:
        return [who for who, server in self.servers.items() if server.role is Role.LEADER]

    @property
    def terms(self) -> set[tuple[int, ...]]:
        """The distinct logs in the cluster, each given as the terms of its entries."""
        return {server.terms for server in self.servers.values()}

    @property
    def commits(self) -> list[int]:
        return [server.commit for server in self.servers.values()]

    # ---------------------------------------------------------------------------------------------- mechanics

    def _pairs(self, cut: Iterable[ServerId]) -> list[tuple[Server, list[ServerId]]]:
        """Return each server with the peers whose connection changes when `cut` is isolated or reconnected."""
        cut = set(cut)
        all_servers = list(self.servers)
        return [(self[a], [b for b in all_servers if a != b and {a, b} & cut]) for a in all_servers]

    def _announce(self) -> None:
        """Tell each server the cluster ids of the peers that it can reach, if these have changed."""
        clusters = {who: n.configuration.cluster_id for who, n in self.servers.items() if n.raft.configuration}
        for who, server in self.servers.items():
            reachable = {other for other in self.servers if other == who or not {who, other} & self._cut}
            known = {other: clusters[other] for other in reachable & clusters.keys() - {who}}
            if known != self._announced.get(who, {}):
                self._announced[who] = known
                server.step(Discovered(frozenset(reachable), known))

    def _deliver(self, sender: Server, until: Callable[[], bool]) -> bool:
        me = sender.raft.me
        outbox = sender.outbox
        sender.outbox = []
        arriving = [m for m in outbox if m.to in self.servers and not {me, m.to} & self._cut]
        for names, message in _grouped(arriving):
            self._record(f"{name(me)} → {names}  {message}")
        for outgoing in arriving:
            if not isinstance(outgoing.message, Refusal):
                self[outgoing.to].receives(me, outgoing.message)
                self._record_progress(self[outgoing.to])
                if until():
                    return True
        return False

    def _fsync(self, server: Server) -> None:
        for write in server.writes:
            self._record(f"{name(server.raft.me)} ⊢ {_describe_write(write)}")
        server.fsync()
        self._record_progress(server)

    def _record(self, line: str) -> None:
        self.transcript.append(line)

    def _progress_of(self, server: Server) -> tuple[bool, int]:
        return server.role is Role.LEADER, server.commit

    def _record_progress(self, server: Server) -> None:
        who = name(server.raft.me)
        (led, committed) = self._seen[server.raft.me]
        now = self._progress_of(server)
        if now[0] and not led:
            self._record(f"{who} leads term {server.term}")
        if now[1] > committed:
            self._record(f"{who} commits {now[1]}")
        self._seen[server.raft.me] = now


def name(who: ServerId) -> str:
    """Return a server's name for the transcript: its node id, with a prime if its disk has been replaced."""
    return who.node_id if who.store_id[0] == int(who.node_id[1:]) else f"{who.node_id}′"


def _grouped(messages: list[Outgoing]) -> list[tuple[str, str]]:
    """Format messages as (receivers, text) pairs, merging consecutive identical messages."""
    lines: list[tuple[str, str]] = []
    for outgoing in messages:
        text = _text(outgoing.message)
        if lines and lines[-1][1] == text:
            lines[-1] = (f"{lines[-1][0]} {name(outgoing.to)}", text)
        else:
            lines.append((name(outgoing.to), text))
    return lines


def _text(message: Message | Refusal) -> str:
    match message:
        case Refusal(code, rule, _):
            return f"ERROR {code} {rule}"
        case PreVoteRequest() | VoteRequest():
            kind = "VOTE_REQUEST" if isinstance(message, VoteRequest) else "PRE_VOTE_REQUEST"
            last = f"last=({message.last_log_index}, {message.last_log_term})"
            formation = f" formation {_names(message.members)}" if message.formation else ""
            return f"{kind} term={message.term} {last}{formation}"
        case PreVoteResponse() | VoteResponse():
            kind = "VOTE_RESPONSE" if isinstance(message, VoteResponse) else "PRE_VOTE_RESPONSE"
            return f"{kind} term={message.term} {'granted' if message.vote_granted else 'denied'}"
        case AppendEntriesRequest(term, _, prev, prev_term, commit, entries):
            sent = " ".join(_entry(prev + 1 + place, entry) for place, entry in enumerate(entries))
            return f"APPEND_ENTRIES_REQ term={term} prev=({prev}, {prev_term}) [{sent}] commit={commit}"
        case AppendEntriesResponse(term, _, _, success, match_index, hint, hint_term):
            result = f"match={match_index}" if success else f"refused, hint=({hint}, {hint_term})"
            return f"APPEND_ENTRIES_RES term={term} {result}"
        case InstallSnapshotRequest():
            last = f"last=({message.last_included_index}, {message.last_included_term})"
            return f"INSTALL_SNAPSHOT_REQ term={message.term} {last} offset={message.offset}"
        case InstallSnapshotResponse():
            result = "installed" if message.installed else f"wants {message.offset}"
            return f"INSTALL_SNAPSHOT_RES term={message.term} {result}"
        case TimeoutNow(term):
            return f"TIMEOUT_NOW term={term}"


def _entry(index: int, entry: Entry) -> str:
    """Format an entry's index and kind, and the new configuration if it is a membership change."""
    if entry.kind is not EntryKind.MEMBERS or index == 1:
        return f"{index}:{entry.kind}"
    return f"{index}:members {lists(decode_configuration(entry.data))}"


def lists(configuration: Configuration) -> str:
    """Format the non-empty member lists of a configuration, such as "voters={n1 n2 n3}"."""
    named = zip(configuration._fields[1:5], configuration[1:5], strict=True)
    return " ".join(f"{name}={_names(servers)}" for name, servers in named if servers)


def _describe_write(write: Write) -> str:
    """Describe the contents of a write for the transcript."""
    said: list[str] = []
    if write.hard_state is not None:
        vote = write.hard_state.voted_for
        said.append(f"term {write.hard_state.term}, vote {name(vote) if vote else 'none'}")
        if write.hard_state.lock is not None:
            lock = write.hard_state.lock
            said.append(f"list {_names(lock)}" if lock else "its store id is kept")
    if write.snapshot is not None:
        said.append(f"snapshot up to {write.snapshot.last_included_index}")
    if write.first_index is not None:
        last = write.first_index + len(write.entries) - 1
        said.append(f"entries from {write.first_index} on: up to {last}")
    return ", ".join(said)


def _names(members: Members) -> str:
    return "{" + " ".join(map(name, members)) + "}"
