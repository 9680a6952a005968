"""A Raft server (spec/raft.md), through which the servers of a cluster agree on one log.

One server is the leader. It appends commands to its log and replicates them to the others. Once a majority has
stored an entry of the leader's term, that entry is committed, and every server applies it. Three servers form a
cluster like this:

    n1 → n2 n3  PRE_VOTE_REQUEST    Would you vote for n1? The question changes nothing. All must say yes.
    n1 → n2 n3  VOTE_REQUEST        n1 starts term 1. Each server votes once per term. With all votes, n1 leads.
    n1 → n2 n3  APPEND_ENTRIES_REQ  Entry 1 lists the members. From now on, a majority is enough.
    n2 → n1     APPEND_ENTRIES_RES  n2 has entry 1. With n1, that is a majority, so entry 1 is committed.
    n1 → n2 n3  APPEND_ENTRIES_REQ  This announces the commit. The leader repeats it as a heartbeat.
                                    If heartbeats stop, n2 or n3 asks for pre-votes and leads the next term.

A `Link` is a connection, and a `Struct` is a message. The tables in wire.py list the fields of each message.

All durable state is in `disk`, whose attributes change only after the change has been synced. Whatever a
message promises is therefore durable before the message is sent (PERSIST-2, TERM-4, VOTE-4).

"Paper" means "In Search of an Understandable Consensus Algorithm" (extended version), by Ongaro and Ousterhout.
"Thesis" means Ongaro's "Consensus: Bridging Theory and Practice". Ids such as VOTE-4 are rules of the spec.
"""

import os
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, Final, Literal

from disk import Disk
from peers import Peers
from values import Refused, encode
from wire import CHUNK_MAX, NUMBER_MAX, Link, Server, Struct, check_raft, read_configuration

RESPONSE_TYPES: Final = {
    "PRE_VOTE_REQUEST": "PRE_VOTE_RESPONSE",
    "VOTE_REQUEST": "VOTE_RESPONSE",
    "APPEND_ENTRIES_REQ": "APPEND_ENTRIES_RES",
    "INSTALL_SNAPSHOT_REQ": "INSTALL_SNAPSHOT_RES",
}
ENTRY_OVERHEAD: Final = 64  # an upper bound on the bytes that an encoded entry needs besides its data


def is_majority(servers: set[Server], group: list[Server]) -> bool:
    return len(servers.intersection(group)) > len(group) // 2


@dataclass
class Follower:
    """The leader's replication state for one other server."""

    next: int  # the index of the next entry to send
    answered: float  # when it last responded
    link: Link | None = None
    match: int = 0  # its log matches the leader's up to this index
    acknowledged: int = 0  # the highest match in this term, even before it restarted
    is_informed: bool = False  # it knows that all its entries are committed
    in_flight: dict[int, Struct] = field(default_factory=dict)  # unanswered requests, by seq

    def reconnect(self, link: Link) -> None:
        """Switch to a new connection, and resume after the last entry known to have arrived (LEADER-7)."""
        if self.link and self.link.hello.boot_id != link.hello.boot_id:
            self.match = 0  # it restarted, perhaps from an old copy of its disk, so check its log again
        if self.match > 0:
            self.next = self.match + 1
        elif self.acknowledged > 0:
            self.next = self.acknowledged + 1
        self.link = link
        self.is_informed = False
        self.in_flight = {}  # their responses would have come on the old connection


class Raft:
    """The Raft state machine of one server. `heartbeat` and `election` are timeouts in seconds."""

    on_commit: Callable[[int, Struct], None]  # gets the index and entry of each committed entry, in order
    on_step_down: Callable[[], None]

    def __init__(self, peers: Peers, disk: Disk, heartbeat: float, election: float) -> None:
        self.peers = peers
        self.disk = disk
        self.me = disk.server
        self.heartbeat = heartbeat
        self.election = election
        peers.members = lambda: self.members
        self.role: Literal["follower", "pre-candidate", "candidate", "leader"] = "follower"
        self.leader: Server | None = None  # the leader of the current term, if known
        self.leader_heard = 0.0
        self.commit = 0  # entries up to here are committed and applied
        self.seq = 0  # numbers the requests, so that a response can name the one that it answers
        self.grants: set[Server] = set()  # the votes or pre-votes of the current round
        self.followers: dict[Server, Follower] = {}
        self.last_heartbeat = 0.0
        self.restart_timer()

    @property
    def last(self) -> tuple[int, int]:
        """The (term, index) of the last entry. The log with the greater pair is more up to date (VOTE-3)."""
        return self.term_at(len(self.disk.log)), len(self.disk.log)

    def term_at(self, index: int) -> int:
        return int(self.disk.log[index - 1].term) if index else 0

    # Membership. Voters form quorums, and so do the old voters (`outgoing`) until a change is complete.
    # Learners and newcomers only receive the log; newcomers are about to become voters (MEMBERS-1).

    @property
    def members(self) -> Struct:
        """The latest configuration in the log, whether or not it is committed (paper §6, MEMBERS-2).

        While the log is empty, the voters are the servers that will found the cluster, once all are known.
        """
        if self.disk.log:
            return self.disk.configurations[max(self.disk.configurations)]
        voters = self.disk.locked or self.peers.discovered()
        return Struct("configuration", voters=voters, outgoing=[], learners=[], newcomers=[])

    @property
    def founders(self) -> list[Server]:
        """The servers that founded the cluster, or will found it. Vote requests list them (MEMBERS-4)."""
        return list[Server](self.disk.configurations.get(1, self.members).voters)

    @property
    def voting_servers(self) -> set[Server]:
        """The servers whose votes and acknowledgments count toward a quorum."""
        return {*self.members.voters, *self.members.outgoing}

    @property
    def all_servers(self) -> set[Server]:
        """All servers in the configuration, including those that only receive the log."""
        return {*self.voting_servers, *self.members.learners, *self.members.newcomers}

    def is_quorum(self, servers: set[Server]) -> bool:
        """Return whether `servers` are enough to elect a leader or to commit an entry.

        Founding a cluster takes all servers (FORM-3). Afterwards it takes a majority of the voters and, during
        a membership change, also a majority of the old voters (MEMBERS-3).
        """
        if not self.disk.log:
            return bool(self.founders) and servers.issuperset(self.founders)
        # Joint consensus (paper §6). Servers learn of a change at different times. If the new voters alone
        # were enough, they and the old voters could each elect a leader in the same term.
        if self.members.outgoing and not is_majority(servers, self.members.outgoing):
            return False
        return is_majority(servers, self.members.voters)

    def continue_change(self) -> None:
        """Take the next step of a membership change that an earlier leader started (MEMBERS-7)."""
        # Until the joint configuration is committed, the old voters may still decide on their own.
        # Leaving it now would let the new voters do so, too (paper §6).
        if max(self.disk.configurations) > self.commit:
            return
        # An earlier leader may have left an uncommitted change on other servers. Once an entry of this term is
        # committed, no server can win an election with that change in its log.
        if self.term_at(self.commit) != self.disk.term:
            return
        if self.members.outgoing or self.members.newcomers:  # MEMBERS-8, MEMBERS-9
            self.append("members", encode(self.members.replace(outgoing=[], newcomers=[])))
        elif self.me not in self.members.voters:  # MEMBERS-10
            self.replicate(is_heartbeat=True)  # tells the others that the change is complete
            voters = [self.followers[server] for server in self.members.voters]
            for voter in voters:
                if voter.link and voter.match == self.commit == len(self.disk.log):
                    voter.link.send("TIMEOUT_NOW", term=self.disk.term)  # this voter campaigns at once
                    break
            self.step_down()

    # Elections

    def restart_timer(self) -> None:
        # With equal timeouts, servers would campaign together and split the vote again and again (paper §5.2).
        self.deadline = monotonic() + random.uniform(self.election, 2 * self.election)

    def tick(self) -> None:
        """Send heartbeats and act on expired timeouts. The node calls this every few milliseconds."""
        now = monotonic()
        if self.role == "leader":
            # A leader that is cut off can commit nothing, and would keep its clients waiting (thesis §6.2).
            if not self.has_heard_from_quorum(now):
                return self.step_down()  # LEADER-4
            if now - self.last_heartbeat >= self.heartbeat:
                self.last_heartbeat = now
                self.replicate(is_heartbeat=True)
            self.continue_change()
        elif not self.may_campaign():
            self.restart_timer()
        elif now >= self.deadline:
            self.restart_timer()
            # Pre-vote (thesis §9.6). Without it, a server that is cut off would raise its term at every
            # timeout, and depose a healthy leader with that term when it returns.
            self.role = "pre-candidate"
            self.ask_for_votes("PRE_VOTE_REQUEST")
        return None

    def has_heard_from_quorum(self, now: float) -> bool:
        alive = {self.me}
        for server, follower in self.followers.items():
            if now - follower.answered < 2 * self.election:
                alive.add(server)
        return self.is_quorum(alive)

    def may_campaign(self) -> bool:
        """Return whether this server may start an election.

        A non-voter with uncommitted entries may, because it could be the only server that can win (MEMBERS-5).
        """
        if self.disk.term >= NUMBER_MAX:  # the next term would not fit into a message
            return False
        return self.me in self.voting_servers or len(self.disk.log) > self.commit

    def campaign(self) -> None:
        self.role = "candidate"
        self.leader = None
        self.vote(self.disk.term + 1, self.me)
        self.ask_for_votes("VOTE_REQUEST")

    def vote(self, term: int, candidate: Server) -> None:
        """Store a vote. While the log is empty, it also commits this server to the founders (FORM-5)."""
        # Sync before telling anyone. A server that forgot its vote in a crash could vote again in the same
        # term, and two candidates could win (paper Figure 2).
        self.disk.write(term=term, vote=candidate, locked=self.founders)
        self.restart_timer()

    def ask_for_votes(self, type: str) -> None:
        self.seq += 1
        self.grants = set()
        term, index = self.last
        log = {"last_log_index": index, "last_log_term": term, "formation": index == 0}
        for server in self.voting_servers:
            if link := self.peers.route(server):
                link.send(type, term=self.disk.term, seq=self.seq, members=self.founders, **log)
        self.count_vote(self.me)

    def count_vote(self, voter: Server) -> None:
        self.grants.add(voter)
        if self.is_quorum(self.grants):
            if self.role == "candidate":
                self.become_leader()
            else:
                self.campaign()

    def is_eligible(self, request: Struct) -> bool:
        """Return whether a candidate meets the conditions that votes and pre-votes share."""
        # The vote would be stored with the candidate's old term, erasing this server's newer term and vote.
        if request.term < self.disk.term:
            return False
        # A server that voted for two lists of founders could help to found two clusters (FORM-5).
        if request.members != self.founders:
            return False
        # The election restriction (paper §5.4.1). A committed entry is on a majority, so every winner needs a
        # vote from a server that has it. Otherwise, a candidate that lacks it could win and overwrite it.
        return (request.last_log_term, request.last_log_index) >= self.last

    def may_vote_for(self, candidate: Server) -> bool:
        """Return whether this server's vote in the current term is available to `candidate`."""
        # Any two majorities share a server. If it voted twice, a term could have two leaders (paper §5.2).
        # The same candidate may ask again, because the response may have been lost (VOTE-2).
        if self.disk.vote not in (None, candidate):
            return False
        # Once a term has a leader, nobody else can win it. The paper does not need this check (VOTE-5).
        return self.leader in (None, candidate)

    def has_live_leader(self) -> bool:
        if self.role == "leader":
            return True
        return self.leader is not None and monotonic() < self.leader_heard + self.election

    def on_pre_vote_request(self, link: Link, request: Struct) -> None:
        """Tell the sender whether it would get the vote in its next term, and store nothing (PREVOTE-2)."""
        has_next_term = request.term < NUMBER_MAX
        # If a live leader did not count, one server that cannot hear it could depose it (thesis §9.6).
        is_granted = has_next_term and self.is_eligible(request) and not self.has_live_leader()
        self.answer(link, request, vote_granted=is_granted)

    def on_vote_request(self, link: Link, request: Struct) -> None:
        is_granted = self.is_eligible(request) and self.may_vote_for(link.server)
        if is_granted:
            self.step_down()
            self.vote(request.term, link.server)
        self.answer(link, request, vote_granted=is_granted)

    def on_vote_response(self, link: Link, response: Struct) -> None:
        # An earlier vote, or a pre-vote, says nothing about this round: the voter may have chosen a rival.
        if response.seq != self.seq or response.request_term != self.disk.term:  # TERM-3
            return
        # The round may be over. A late pre-vote would make a server campaign although it has found a leader.
        expected_role = "candidate" if response.type == "VOTE_RESPONSE" else "pre-candidate"
        if response.vote_granted and self.role == expected_role:
            self.count_vote(link.server)

    def on_timeout_now(self, link: Link, message: Struct) -> None:
        """Campaign at the leader's request (thesis §3.10, TRANSFER-2)."""
        is_from_leader = message.term == self.disk.term and link.server == self.leader
        if is_from_leader and self.disk.log and self.may_campaign():
            self.campaign()  # a pre-vote would fail, because the others have just heard from the leader

    def step_down(self) -> None:
        if self.role == "leader":
            self.restart_timer()
        self.role = "follower"
        self.on_step_down()

    # The leader

    def become_leader(self) -> None:
        self.role = "leader"
        self.leader = self.me
        self.followers = {}  # other leaders may have overwritten what matched in an earlier term
        if self.disk.log:
            # Earlier entries are committed only together with one of this term (see `advance_commit`).
            # Without the no-op, they would stay uncommitted until a client sends a command (paper §8).
            self.append("noop", b"")
        else:
            self.append("members", encode(self.members.replace(cluster_id=os.urandom(16))))  # FORM-6

    def append(self, kind: str, data: bytes) -> None:
        self.store(len(self.disk.log), [Struct("entry", term=self.disk.term, kind=kind, data=data)])
        self.replicate()

    def replicate(self, is_heartbeat: bool = False) -> None:
        """Send entries to each server that lacks some. With `is_heartbeat`, send a request to all."""
        others = {link.server for link in self.peers.links if self.gets_log(link)}
        for server in (self.all_servers | others) - {self.me}:
            if server not in self.followers:
                self.followers[server] = Follower(next=len(self.disk.log), answered=monotonic())
            self.send_entries(server, self.followers[server], is_heartbeat)
        self.advance_commit()

    def gets_log(self, link: Link) -> bool:
        """Return whether a connected server gets the log even if it is not in the configuration (MEMBERS-6)."""
        if link.server.node_id in {server.node_id for server in self.all_servers}:
            return link.is_member and self.commit > 0  # it lost its disk, and may rejoin under the same node id
        follower = self.followers.get(link.server)
        if follower and follower.is_informed and follower.link is self.peers.route(link.server):
            return follower.match < max(self.disk.configurations)
        return link.cluster_id is not None  # it was removed, and may not know it

    def send_entries(self, server: Server, follower: Follower, is_heartbeat: bool = False) -> None:
        """Send a follower its next entries, unless earlier ones are still in flight."""
        link = self.peers.route(server)
        if link is None:
            return
        if link is not follower.link:
            follower.reconnect(link)
        if not self.listens_to(link):  # a fresh server, which accepts the log from entry 1 on (FORM-13)
            follower.next = 1
            follower.in_flight = {}
        is_waiting = any(sent.end > follower.match for sent in follower.in_flight.values())
        entries = [] if is_waiting else self.entries_from(follower.next)
        if entries or is_heartbeat:
            self.seq += 1
            previous = follower.next - 1
            head = {"term": self.disk.term, "seq": self.seq, "leader_commit": self.commit}
            log = {"prev_log_index": previous, "prev_log_term": self.term_at(previous), "entries": entries}
            request = link.send("APPEND_ENTRIES_REQ", **head, **log)
            # These two are not sent. `on_append_response` needs them to interpret the response.
            request.end = previous + len(entries)
            request.acknowledged = follower.acknowledged
            follower.in_flight[self.seq] = request
            follower.next = request.end + 1

    def entries_from(self, index: int) -> list[Struct]:
        """Return the entries from `index` on that fit into one request, but at least one (LEADER-8)."""
        entries: list[Struct] = []
        size = 0
        for entry in self.disk.log[index - 1 :]:
            size += len(entry.data) + ENTRY_OVERHEAD
            if entries and size > CHUNK_MAX:
                break
            entries.append(entry)
        return entries

    def on_append_response(self, link: Link, response: Struct) -> None:
        follower = self.followers.get(link.server)
        if self.role != "leader" or follower is None or follower.link is not link:
            return
        # A response from an earlier term describes a log that may have been overwritten since, so it must
        # not count toward a commit (TERM-3). The check of `seq` below would drop it, too.
        if response.request_term != self.disk.term:
            return
        sent = follower.in_flight.get(response.seq)
        if sent is None or response.match_index > sent.end:  # LEADER-6
            return
        follower.answered = monotonic()
        # A follower may answer before it has synced this term (APPEND-8). After a crash, it could then let an
        # older leader overwrite the entries, and we would wrongly ban it for losing them (LEADER-10).
        if response.term < self.disk.term:
            return
        if response.success:
            self.on_entries_accepted(link, follower, sent, response.match_index)
        else:
            self.on_entries_rejected(link, follower, sent, response.conflict_index)

    def on_entries_accepted(self, link: Link, follower: Follower, sent: Struct, match_index: int) -> None:
        # A late response must not undo the progress that a newer one reported (LEADER-6).
        follower.match = max(follower.match, match_index)
        follower.acknowledged = max(follower.acknowledged, match_index)
        if match_index == sent.end:
            follower.is_informed = sent.leader_commit >= sent.end
            del follower.in_flight[sent.seq]
        self.advance_commit()
        self.send_entries(link.server, follower)

    def on_entries_rejected(self, link: Link, follower: Follower, sent: Struct, hint: int | None) -> None:
        """Retry from an earlier entry, to find the point where the two logs match (paper §5.3, LEADER-5)."""
        previous = sent.prev_log_index
        # Raft assumes that synced data survives. A follower that lacks an entry that it acknowledged could
        # help to elect a leader without that entry, even if it is committed (LEADER-10).
        if hint and 0 < previous <= sent.acknowledged and link.server in self.all_servers:
            follower.match = 0
            self.peers.refuse_lost_data(link)
            return
        follower.in_flight.clear()
        retry_from = min(hint, previous) if hint else previous
        follower.next = max(retry_from, follower.match + 1)
        # Repeating the same request at once would be a busy loop, so that is left to the next heartbeat.
        if follower.next <= previous:
            self.send_entries(link.server, follower)

    def quorum_index(self) -> int:
        """Return the highest index up to which a quorum has stored the leader's log, or 0."""
        match = {server: follower.match for server, follower in self.followers.items()}
        match[self.me] = len(self.disk.log)  # the leader may count itself, because its whole log is synced
        for index in sorted(match.values(), reverse=True):
            holders = {server for server in match if match[server] >= index}
            if self.is_quorum(holders):
                return index
        return 0

    def advance_commit(self) -> None:
        """Commit the last entry that a quorum has stored, and with it all earlier ones (COMMIT-1)."""
        index = self.quorum_index()
        # An entry of an earlier term is not safe even on a majority: a server whose last entry has a later
        # term can still win an election and overwrite it (paper §5.4.2, Figure 8).
        if self.term_at(index) == self.disk.term:
            self.apply(index)

    # Followers

    def on_append_request(self, link: Link, request: Struct) -> None:
        """Handle AppendEntries: store the leader's entries if they continue this log, and respond."""
        if not self.try_follow(link, request):
            self.answer(link, request, success=False, match_index=0)
        elif request.prev_log_index > len(self.disk.log):  # the entries would leave a gap
            self.answer(link, request, success=False, match_index=0, conflict_index=len(self.disk.log) + 1)
        elif not self.try_append(link, request):
            self.answer(link, request, success=False, match_index=0)
        else:
            end = request.prev_log_index + len(request.entries)
            self.answer(link, request, success=True, match_index=end)
            # This request proves that the logs match only up to `end`. Later entries may be left over from a
            # deposed leader, and the cluster may have committed others instead (paper Figure 2, APPEND-5).
            self.apply(min(request.leader_commit, end))

    def try_follow(self, link: Link, request: Struct) -> bool:
        """Accept the sender as leader and restart the election timer (ELECT-2), or return False."""
        # A deposed leader could overwrite entries that its successor has committed (paper §5.1).
        if request.term < self.disk.term:
            return False
        has_other_leader = self.leader not in (None, link.server)
        # A server without a log is in no cluster yet, so it may give up on a silent leader (MEMBERS-14).
        may_switch = not self.disk.log and monotonic() - self.leader_heard >= self.election
        if has_other_leader and not may_switch:
            link.refuse(Refused("APPEND-10", f"another server leads term {request.term}", "TWO_LEADERS"))
            return False
        self.leader = link.server
        self.leader_heard = monotonic()
        self.step_down()
        self.restart_timer()
        return True

    def try_append(self, link: Link, request: Struct) -> bool:
        """Store a request's entries if they continue this log, and return whether it now contains them."""
        if not self.is_of_cluster(link, request):
            link.refuse(Refused("FORM-8", "the entries belong to another cluster", "BAD_FORMATION"))
            return False
        index = self.first_difference(request)
        # Truncate only at a conflict (paper §5.3, APPEND-3). A delayed request may end before this log does.
        # Cutting the log there would drop entries that the leader has already counted toward a commit.
        if index is None:
            return True
        if index <= self.commit:  # no correct leader asks for this (paper §5.4.3)
            link.refuse(Refused("APPEND-6", f"entry {index} is committed here", "COMMITTED_CONFLICT"))
            return False
        # The consistency check (paper §5.3). If the preceding entry differs, appending would keep a deposed
        # leader's entries below the new ones, and this server would apply other commands than the rest.
        if index == request.prev_log_index:
            return False
        already_stored = index - request.prev_log_index - 1
        self.store(after=index - 1, entries=request.entries[already_stored:])
        return True

    def first_difference(self, request: Struct) -> int | None:
        """Return the first index from `prev_log_index` on where this log differs from a request, or None."""
        if self.term_at(request.prev_log_index) != request.prev_log_term:
            return int(request.prev_log_index)
        for index, entry in enumerate(request.entries, request.prev_log_index + 1):
            if index > len(self.disk.log) or self.term_at(index) != entry.term:
                return index
        return None

    def is_of_cluster(self, link: Link, request: Struct) -> bool:
        """Return whether the configurations in a request belong to this server's cluster (FORM-8, FORM-13)."""
        found = [read_configuration(entry.data) for entry in request.entries if entry.kind == "members"]
        if not found:
            return True
        founders = found[0].voters
        ids = {members.cluster_id for members in found}
        if self.disk.is_fresh:
            return ids == {link.cluster_id} and request.leader_commit > 0 and self.me not in founders
        if request.prev_log_index == 0 and founders != self.founders:
            return False
        own_id = self.members.cluster_id or found[0].cluster_id  # a founder learns the id from entry 1
        return ids == {own_id}

    def store(self, after: int, entries: list[Struct]) -> None:
        """Durably replace all log entries after the index `after` with `entries`."""
        # Sync before acknowledging. The leader counts this copy toward a commit, so losing it in a crash
        # could leave a committed entry on a minority, and a later leader without it (paper Figure 2).
        self.disk.write(after=after, entries=entries)
        if after == 0:
            self.peers.announce(cluster_id=self.members.cluster_id)  # before its next request (PEER-20)

    def apply(self, commit: int) -> None:
        """Apply the entries up to the index `commit`, in order (COMMIT-3)."""
        # A new leader may report a lower index. Going back to it would apply commands twice.
        while self.commit < commit:
            self.commit += 1
            self.on_commit(self.commit, self.disk.log[self.commit - 1])

    def on_snapshot_request(self, link: Link, request: Struct) -> None:
        """Refuse a snapshot, unless this server has already committed all entries that it covers (SNAP-7)."""
        is_following = self.try_follow(link, request)
        index = request.last_included_index
        # The log stays as it is: entries after the snapshot may already count toward a commit (paper §7).
        is_installed = is_following and index <= self.commit
        offset = request.size if is_installed else 0
        self.answer(link, request, last_included_index=index, offset=offset, installed=is_installed)

    # Messages

    def answer(self, link: Link, request: Struct, **fields: Any) -> None:
        """Send a response that echoes the request's term and `seq`, which identify it (TERM-3)."""
        type = RESPONSE_TYPES[request.type]
        link.send(type, term=self.disk.term, request_term=request.term, seq=request.seq, **fields)

    def listens_to(self, link: Link) -> bool:
        """Return whether Raft messages from a server are processed at all (FORM-7, FORM-12, MEMBERS-15)."""
        if self.disk.is_fresh:
            return link.is_member
        announced = {each.cluster_id for each in self.peers.links if each.server == link.server} - {None}
        if not announced:
            return link.server in self.all_servers
        return self.members.cluster_id is None or self.members.cluster_id in announced

    def receive(self, link: Link, message: Struct) -> None:
        check_raft(message)
        if not self.listens_to(link):
            if message.type in RESPONSE_TYPES:  # it is a request
                link.refuse_once(Refused("FORM-7", "you are not a member of this cluster", "NOT_A_MEMBER"))
            return
        if self.disk.is_fresh and message.type in ("PRE_VOTE_REQUEST", "VOTE_REQUEST"):
            has_same_founders = message.members == self.founders
            if not (message.formation and has_same_founders):  # FORM-4
                return
        # A higher term means that another server may lead by now (paper §5.1, TERM-1). A pre-vote request is
        # exempt: it must change nothing, even if its sender's term is higher.
        if message.term > self.disk.term and message.type not in ("PRE_VOTE_REQUEST", "TIMEOUT_NOW"):
            self.disk.write(term=message.term, vote=None)
            self.leader = None
            self.step_down()
        match message.type:
            case "PRE_VOTE_REQUEST":
                self.on_pre_vote_request(link, message)
            case "VOTE_REQUEST":
                self.on_vote_request(link, message)
            case "PRE_VOTE_RESPONSE" | "VOTE_RESPONSE":
                self.on_vote_response(link, message)
            case "APPEND_ENTRIES_REQ":
                self.on_append_request(link, message)
            case "APPEND_ENTRIES_RES":
                self.on_append_response(link, message)
            case "INSTALL_SNAPSHOT_REQ":
                self.on_snapshot_request(link, message)
            case "TIMEOUT_NOW":
                self.on_timeout_now(link, message)
            case _:
                pass  # INSTALL_SNAPSHOT_RES: this node sends no snapshots
