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
message
promises is therefore durable before the message is sent (PERSIST-2, TERM-4, VOTE-4).
"""

import os
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import accumulate
from time import monotonic
from typing import Any, Literal

from disk import Disk
from peers import Peers
from values import Refused, encode
from wire import CHUNK_MAX, NUMBER_MAX, Link, Server, Struct, check_raft, read_configuration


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
        self.seq = 0
        self.grants: set[Server] = set()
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
        """The latest configuration in the log, whether or not it is committed (MEMBERS-2).

        While the log is empty, its voters are the servers that will found the cluster, or none until all are
        known.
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
        groups = [group for group in (self.members.voters, self.members.outgoing) if group]
        return all(len(servers.intersection(group)) > len(group) // 2 for group in groups)

    def continue_change(self) -> None:
        """Take the next step of a membership change that an earlier leader started.

        Each step appends a configuration, once the previous one and an entry of this term are committed
        (MEMBERS-7).
        """
        if max(self.disk.configurations) > self.commit or self.term_at(self.commit) != self.disk.term:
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
        self.deadline = monotonic() + random.uniform(self.election, 2 * self.election)

    def tick(self) -> None:
        """Send heartbeats and act on expired timeouts. The node calls this every few milliseconds."""
        now = monotonic()
        if self.role == "leader":
            alive = {
                server
                for server, follower in self.followers.items()
                if now - follower.answered < 2 * self.election
            }
            if not self.is_quorum(alive | {self.me}):
                return self.step_down()  # LEADER-4
            if now - self.last_heartbeat >= self.heartbeat:
                self.last_heartbeat = now
                self.replicate(is_heartbeat=True)
            self.continue_change()
        elif not self.may_campaign():
            self.restart_timer()
        elif now >= self.deadline:
            self.restart_timer()
            self.role = "pre-candidate"
            self.ask_for_votes("PRE_VOTE_REQUEST")
        return None

    def may_campaign(self) -> bool:
        """Return whether this server may start an election.

        A non-voter with uncommitted entries may, because it could be the only server that can win (MEMBERS-5).
        """
        return self.disk.term < NUMBER_MAX and (
            self.me in self.voting_servers or len(self.disk.log) > self.commit
        )

    def campaign(self) -> None:
        self.role = "candidate"
        self.leader = None
        self.vote(self.disk.term + 1, self.me)
        self.ask_for_votes("VOTE_REQUEST")

    def vote(self, term: int, candidate: Server) -> None:
        """Store a vote. While the log is empty, it also commits this server to the founders (FORM-5)."""
        self.disk.write(term=term, vote=candidate, locked=self.founders)
        self.restart_timer()

    def ask_for_votes(self, type: str) -> None:
        self.seq += 1
        self.grants = set()
        term, index = self.last
        log = {"last_log_index": index, "last_log_term": term, "formation": index == 0}
        for link in filter(None, map(self.peers.route, self.voting_servers)):
            link.send(type, term=self.disk.term, seq=self.seq, **log, members=self.founders)
        self.count_vote(self.me)

    def count_vote(self, voter: Server) -> None:
        self.grants.add(voter)
        if self.is_quorum(self.grants):
            if self.role == "candidate":
                self.become_leader()
            else:
                self.campaign()

    def on_vote_request(self, link: Link, request: Struct) -> None:
        """Grant or deny a vote. For a pre-vote, only tell the sender whether it would get the vote."""
        is_up_to_date = (request.last_log_term, request.last_log_index) >= self.last
        is_granted = is_up_to_date and request.term >= self.disk.term and request.members == self.founders
        if request.type == "PRE_VOTE_REQUEST":  # PREVOTE-2
            has_leader = self.role == "leader" or (
                self.leader and monotonic() < self.leader_heard + self.election
            )
            is_granted = is_granted and not has_leader and request.term < NUMBER_MAX
        elif not {self.disk.vote, self.leader} <= {None, link.server}:  # VOTE-2, VOTE-5
            is_granted = False
        elif is_granted:
            self.step_down()
            self.vote(request.term, link.server)
        self.answer(link, request, vote_granted=is_granted)

    def on_vote_response(self, link: Link, response: Struct) -> None:
        role = "candidate" if response.type == "VOTE_RESPONSE" else "pre-candidate"
        is_current = response.seq == self.seq and response.request_term == self.disk.term  # TERM-3
        if response.vote_granted and is_current and role == self.role:
            self.count_vote(link.server)

    def step_down(self) -> None:
        if self.role == "leader":
            self.restart_timer()
        self.role = "follower"
        self.on_step_down()

    # The leader

    def become_leader(self) -> None:
        """Become the leader, and append an entry of the new term, which commits earlier ones (COMMIT-1)."""
        self.role = "leader"
        self.leader = self.me
        self.followers = {}
        if self.disk.log:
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
            follower = self.followers.setdefault(server, Follower(len(self.disk.log), monotonic()))
            self.send_entries(server, follower, is_heartbeat)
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
        if link is not follower.link:  # a new connection: requests in flight are lost (LEADER-7)
            if follower.link and follower.link.hello.boot_id != link.hello.boot_id:
                follower.match = 0
            follower.next = (follower.match or follower.acknowledged or follower.next - 1) + 1
            follower.link = link
            follower.is_informed = False
            follower.in_flight = {}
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
            request = follower.in_flight[self.seq] = link.send("APPEND_ENTRIES_REQ", **head, **log)
            request.end = previous + len(entries)
            request.acknowledged = follower.acknowledged
            follower.next = request.end + 1

    def entries_from(self, index: int) -> list[Struct]:
        """Return the entries from `index` on that fit into one request, but at least one (LEADER-8)."""
        entries = self.disk.log[index - 1 :]
        sizes = accumulate(len(entry.data) + 64 for entry in entries)
        return entries[: max(1, sum(size <= CHUNK_MAX for size in sizes))]

    def on_append_response(self, link: Link, response: Struct) -> None:
        follower = self.followers.get(link.server)
        if self.role != "leader" or follower is None or follower.link is not link:
            return None
        sent = (
            follower.in_flight.get(response.seq) if response.request_term == self.disk.term else None
        )  # TERM-3
        if sent is None or response.match_index > sent.end:  # LEADER-6
            return None
        follower.answered = monotonic()
        if response.success:
            follower.match = max(follower.match, response.match_index)
            follower.acknowledged = max(follower.acknowledged, response.match_index)
            if response.match_index == sent.end:
                follower.is_informed = sent.leader_commit >= sent.end
                del follower.in_flight[response.seq]
            self.advance_commit()
            return self.send_entries(link.server, follower)
        hint = response.conflict_index
        previous = sent.prev_log_index
        if hint and 0 < previous <= sent.acknowledged and link.server in self.all_servers:  # LEADER-10
            follower.match = 0
            return self.peers.refuse_lost_data(link)
        follower.in_flight.clear()
        follower.next = max(follower.match + 1, min(previous, hint or previous))  # LEADER-5
        if follower.next <= previous:  # otherwise, the next heartbeat tries again
            self.send_entries(link.server, follower)
        return None

    def advance_commit(self) -> None:
        """Commit the last entry that a quorum has stored, if it belongs to the current term (COMMIT-1)."""
        match = {server: follower.match for server, follower in self.followers.items()}
        match[self.me] = len(self.disk.log)
        indexes = sorted({*match.values()}, reverse=True)
        index = next((at for at in indexes if self.is_quorum({each for each in match if match[each] >= at})), 0)
        if self.term_at(index) == self.disk.term:
            self.apply(index)

    # Followers

    def on_append_request(self, link: Link, request: Struct) -> None:
        """Handle AppendEntries: store the leader's entries if they continue this log, and respond."""
        is_leader = self.is_leader(link, request)
        previous = request.prev_log_index
        last = len(self.disk.log)
        if is_leader and previous <= last and self.try_append(link, request):
            end = previous + len(request.entries)
            self.answer(link, request, success=True, match_index=end)
            self.apply(min(request.leader_commit, end))  # APPEND-5
        else:
            hint = last + 1 if is_leader and previous > last else None
            self.answer(link, request, success=False, match_index=0, conflict_index=hint)

    def is_leader(self, link: Link, request: Struct) -> bool:
        """Return whether the sender leads the current term. If so, restart the election timer (ELECT-2)."""
        if request.term < self.disk.term:
            return False
        is_binding = self.disk.configurations or monotonic() - self.leader_heard < self.election  # MEMBERS-14
        if is_binding and self.leader not in (None, link.server):
            link.refuse(Refused("APPEND-10", f"another server leads term {request.term}", "TWO_LEADERS"))
            return False
        self.leader = link.server
        self.leader_heard = monotonic()
        self.step_down()
        self.restart_timer()
        return True

    def try_append(self, link: Link, request: Struct) -> bool:
        """Store a request's entries if they continue this log, and return whether it now contains them.

        Existing entries are removed only if they conflict with the new ones (APPEND-3).
        """
        if not self.is_of_cluster(link, request):
            link.refuse(Refused("FORM-8", "the entries belong to another cluster", "BAD_FORMATION"))
            return False
        previous = request.prev_log_index
        last = len(self.disk.log)
        terms = enumerate([request.prev_log_term, *(entry.term for entry in request.entries)], previous)
        new = next((index for index, term in terms if index > last or term != self.term_at(index)), None)
        if new is None:
            return True
        if new <= self.commit:
            link.refuse(Refused("APPEND-6", f"entry {new} is committed here", "COMMITTED_CONFLICT"))
        if new <= max(previous, self.commit):
            return False
        self.store(new - 1, request.entries[new - previous - 1 :])
        return True

    def is_of_cluster(self, link: Link, request: Struct) -> bool:
        """Return whether the configurations in a request belong to this server's cluster (FORM-8, FORM-13)."""
        found = [read_configuration(entry.data) for entry in request.entries if entry.kind == "members"]
        if not found:
            return True
        founders = found[0].voters
        ids = {members.cluster_id for members in found}
        if self.disk.is_fresh:
            return ids == {link.cluster_id} and request.leader_commit > 0 and self.me not in founders
        is_own_id = ids == {self.members.cluster_id or found[0].cluster_id}
        return is_own_id and (request.prev_log_index > 0 or founders == self.founders)

    def store(self, after: int, entries: list[Struct]) -> None:
        """Durably replace all log entries after the index `after` with `entries`."""
        self.disk.write(after=after, entries=entries)
        if after == 0:
            self.peers.announce(cluster_id=self.members.cluster_id)  # before its next request (PEER-20)

    def apply(self, commit: int) -> None:
        """Apply the entries up to the index `commit`, in order (COMMIT-3)."""
        while self.commit < commit:
            self.commit += 1
            self.on_commit(self.commit, self.disk.log[self.commit - 1])

    def on_snapshot_request(self, link: Link, request: Struct) -> None:
        """Refuse a snapshot, unless this server has already committed all entries that it covers (SNAP-7)."""
        is_installed = self.is_leader(link, request) and request.last_included_index <= self.commit
        offset = request.size if is_installed else 0
        index = request.last_included_index
        self.answer(link, request, last_included_index=index, offset=offset, installed=is_installed)

    # Messages

    def answer(self, link: Link, request: Struct, **fields: Any) -> None:
        """Send a response that echoes the request's term and `seq`, which identify it (TERM-3)."""
        type = request.type.replace("REQUEST", "RESPONSE").replace("_REQ", "_RES")
        link.send(type, term=self.disk.term, request_term=request.term, seq=request.seq, **fields)

    def listens_to(self, link: Link) -> bool:
        """Return whether Raft messages from a server are processed at all (FORM-7, FORM-12, MEMBERS-15)."""
        if self.disk.is_fresh:
            return link.is_member
        announced = {each.cluster_id for each in self.peers.links if each.server == link.server} - {None}
        return self.members.cluster_id in (None, *announced) if announced else link.server in self.all_servers

    def receive(self, link: Link, message: Struct) -> None:
        check_raft(message)
        type = message.type
        is_vote = "VOTE_REQUEST" in message.type
        if not self.listens_to(link):
            if "_REQ" in type:
                link.refuse_once(Refused("FORM-7", "you are not a member of this cluster", "NOT_A_MEMBER"))
            return
        if self.disk.is_fresh and is_vote and (message.formation, message.members) != (True, self.founders):
            return  # FORM-4
        if message.term > self.disk.term and type not in ("PRE_VOTE_REQUEST", "TIMEOUT_NOW"):  # TERM-1
            self.disk.write(term=message.term)
            self.leader = None
            self.step_down()
        is_of_leader = (message.term, link.server) == (self.disk.term, self.leader)
        if is_vote:
            self.on_vote_request(link, message)
        elif "VOTE_RESPONSE" in type:
            self.on_vote_response(link, message)
        elif type == "APPEND_ENTRIES_REQ":
            self.on_append_request(link, message)
        elif type == "APPEND_ENTRIES_RES":
            self.on_append_response(link, message)
        elif type == "INSTALL_SNAPSHOT_REQ":
            self.on_snapshot_request(link, message)
        elif type == "TIMEOUT_NOW" and is_of_leader and self.disk.log and self.may_campaign():
            self.campaign()  # TRANSFER-2
