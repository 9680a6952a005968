"""A Raft server (spec/raft.md): the servers of a cluster agree on one log.

One server leads. It appends commands to its log and sends them to the others. An entry that a majority has is
committed: it is final, and each server applies it. Three servers begin like this:

    n1 → n2 n3  PRE_VOTE_REQUEST    Would you vote for n1? The question changes nothing. All must say yes.
    n1 → n2 n3  VOTE_REQUEST        n1 begins term 1. Each server votes once in it. With all votes, n1 leads.
    n1 → n2 n3  APPEND_ENTRIES_REQ  Entry 1 names the members. From now on, a majority is enough.
    n2 → n1     APPEND_ENTRIES_RES  n2 has entry 1. With n1, that is a majority: entry 1 is committed.
    n1 → n2 n3  APPEND_ENTRIES_REQ  This tells them. The leader sends it again and again, also without entries.
                                    If it stops, n2 or n3 asks for pre-votes and leads the next term.

A `Link` is a connection, and a `Struct` is a message. The tables in wire.py show their fields.

All durable state is in `disk`. It changes only when the change is on the disk. So what a message promises is
always durable before the message leaves (PERSIST-2, TERM-4, VOTE-4).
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
    """What the leader knows about another server."""

    next: int  # the next entry to send
    answered: float
    link: Link | None = None
    match: int = 0  # the log of the follower is the same up to here
    acknowledged: int = 0  # the highest match in this term, also of earlier starts of its process
    is_informed: bool = False  # it knows that all its entries are committed
    open: dict[int, Struct] = field(default_factory=dict)  # the requests without a final answer, by seq


class Raft:
    on_commit: Callable[[int, Struct], None]  # gets the index and entry of each committed entry, in order
    on_step_down: Callable[[], None]

    def __init__(self, peers: Peers, disk: Disk, heartbeat: float, election: float) -> None:
        self.peers, self.disk, self.me = peers, disk, disk.server
        self.heartbeat, self.election = heartbeat, election
        peers.members = lambda: self.members
        self.role: Literal["follower", "pre-candidate", "candidate", "leader"] = "follower"
        self.leader: Server | None = None  # that of the current term
        self.leader_heard = 0.0
        self.commit = 0  # entries up to here are committed and applied
        self.seq = 0
        self.grants: set[Server] = set()
        self.followers: dict[Server, Follower] = {}
        self.last_heartbeat = 0.0
        self.restart_timer()

    @property
    def last(self) -> tuple[int, int]:
        """Term and index of the last entry. The log with the greater pair is more up to date (VOTE-3)."""
        return self.term_at(len(self.disk.log)), len(self.disk.log)

    def term_at(self, index: int) -> int:
        return int(self.disk.log[index - 1].term) if index else 0

    # Members: voters decide. So do outgoing servers, the old voters, until a change is complete. Learners and
    # newcomers only get the log, but newcomers are to vote soon (MEMBERS-1).

    @property
    def members(self) -> Struct:
        """The last configuration in the log, committed or not (MEMBERS-2).

        Before entry 1, its voters are the list that is to form the cluster, or none while that is not complete.
        """
        if self.disk.log:
            return self.disk.configurations[max(self.disk.configurations)]
        voters = self.disk.locked or self.peers.discovered()
        return Struct("configuration", voters=voters, outgoing=[], learners=[], newcomers=[])

    @property
    def origin(self) -> list[Server]:
        """The list that has formed the cluster, or is to form it. Requests for votes name it (MEMBERS-4)."""
        return list[Server](self.disk.configurations.get(1, self.members).voters)

    @property
    def deciding(self) -> set[Server]:
        """The servers that vote, and whose acknowledgements count."""
        return {*self.members.voters, *self.members.outgoing}

    @property
    def receiving(self) -> set[Server]:
        """All servers of the configuration. They get the log."""
        return {*self.deciding, *self.members.learners, *self.members.newcomers}

    def is_quorum(self, servers: set[Server]) -> bool:
        """Returns whether these servers can decide. Before entry 1, only all of them can (FORM-3).

        Then a majority of the voters can and, during a change, only with one of the old voters (MEMBERS-3).
        """
        if not self.disk.log:
            return bool(self.origin) and servers.issuperset(self.origin)
        groups = [group for group in (self.members.voters, self.members.outgoing) if group]
        return all(len(servers.intersection(group)) > len(group) // 2 for group in groups)

    def continue_change(self) -> None:
        """Takes the next step of a change that an earlier leader began. This node begins none.

        Each step is an entry. It waits until the last step and an entry of this term are committed (MEMBERS-7).
        """
        if max(self.disk.configurations) > self.commit or self.term_at(self.commit) != self.disk.term:
            return
        if self.members.outgoing or self.members.newcomers:  # MEMBERS-8, MEMBERS-9
            self.append("members", encode(self.members.replace(outgoing=[], newcomers=[])))
        elif self.me not in self.members.voters:  # MEMBERS-10
            self.replicate(is_heartbeat=True)  # tells the others that the change is complete
            voters = [self.followers[server] for server in self.members.voters]
            for link in [it.link for it in voters if it.link and it.match == self.commit == len(self.disk.log)][
                :1
            ]:
                link.send("TIMEOUT_NOW", term=self.disk.term)  # this voter campaigns at once
            self.step_down()

    # Elections

    def restart_timer(self) -> None:
        self.deadline = monotonic() + random.uniform(self.election, 2 * self.election)

    def tick(self) -> None:
        """Does what is due. The node calls this every few milliseconds."""
        now = monotonic()
        if self.role == "leader":
            alive = {server for server, it in self.followers.items() if now - it.answered < 2 * self.election}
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
        """Also a server without a vote may: if it has the newest log, no other server can win (MEMBERS-5)."""
        return self.disk.term < NUMBER_MAX and (self.me in self.deciding or len(self.disk.log) > self.commit)

    def campaign(self) -> None:
        self.role, self.leader = "candidate", None
        self.vote(self.disk.term + 1, self.me)
        self.ask_for_votes("VOTE_REQUEST")

    def vote(self, term: int, candidate: Server) -> None:
        """Stores a vote. Before entry 1, it binds this server to the list (FORM-5)."""
        self.disk.write(term=term, vote=candidate, locked=self.origin)
        self.restart_timer()

    def ask_for_votes(self, type: str) -> None:
        self.seq += 1
        self.grants = set()
        term, index = self.last
        log = {"last_log_index": index, "last_log_term": term, "formation": index == 0}
        for link in filter(None, map(self.peers.route, self.deciding)):
            link.send(type, term=self.disk.term, seq=self.seq, **log, members=self.origin)
        self.count_vote(self.me)

    def count_vote(self, voter: Server) -> None:
        self.grants.add(voter)
        if self.is_quorum(self.grants):
            self.lead() if self.role == "candidate" else self.campaign()

    def on_vote_request(self, link: Link, request: Struct) -> None:
        """Answers whether the sender has this server's vote or, if it is a pre-vote, would have it."""
        is_up_to_date = (request.last_log_term, request.last_log_index) >= self.last
        is_granted = is_up_to_date and request.term >= self.disk.term and request.members == self.origin
        if request.type == "PRE_VOTE_REQUEST":  # PREVOTE-2
            is_led = self.role == "leader" or (self.leader and monotonic() < self.leader_heard + self.election)
            is_granted = is_granted and not is_led and request.term < NUMBER_MAX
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

    def lead(self) -> None:
        """Begins with an entry of its own term. Only such an entry can commit earlier ones (COMMIT-1)."""
        self.role, self.leader, self.followers = "leader", self.me, {}
        if self.disk.log:
            self.append("noop", b"")
        else:
            self.append("members", encode(self.members.replace(cluster_id=os.urandom(16))))  # FORM-6

    def append(self, kind: str, data: bytes) -> None:
        self.store(len(self.disk.log), [Struct("entry", term=self.disk.term, kind=kind, data=data)])
        self.replicate()

    def replicate(self, is_heartbeat: bool = False) -> None:
        """Sends entries to each server that lacks some. With `is_heartbeat`, all servers get a request."""
        others = {link.server for link in self.peers.links if self.gets_log(link)}
        for server in (self.receiving | others) - {self.me}:
            follower = self.followers.setdefault(server, Follower(len(self.disk.log), monotonic()))
            self.send_entries(server, follower, is_heartbeat)
        self.advance()

    def gets_log(self, link: Link) -> bool:
        """Returns whether a server gets the log although the configuration may not name it (MEMBERS-6)."""
        if link.server.node_id in {server.node_id for server in self.receiving}:
            return link.is_member and self.commit > 0  # its disk was lost: it may replace its old self
        follower = self.followers.get(link.server)
        if follower and follower.is_informed and follower.link is self.peers.route(link.server):
            return follower.match < max(self.disk.configurations)
        return link.cluster_id is not None  # it was removed, and may not know it

    def send_entries(self, server: Server, follower: Follower, is_heartbeat: bool = False) -> None:
        """Sends the next entries if the follower has answered for all earlier ones."""
        link = self.peers.route(server)
        if link is None:
            return
        if link is not follower.link:  # what was on its way is lost (LEADER-7)
            if follower.link and follower.link.hello.boot_id != link.hello.boot_id:
                follower.match = 0
            follower.next = (follower.match or follower.acknowledged or follower.next - 1) + 1
            follower.link, follower.is_informed, follower.open = link, False, {}
        if not self.reads(link):  # a fresh server, which accepts the log from entry 1 on (FORM-13)
            follower.next, follower.open = 1, {}
        is_waiting = any(sent.end > follower.match for sent in follower.open.values())
        entries = [] if is_waiting else self.entries_from(follower.next)
        if entries or is_heartbeat:
            self.seq += 1
            previous = follower.next - 1
            head = {"term": self.disk.term, "seq": self.seq, "leader_commit": self.commit}
            log = {"prev_log_index": previous, "prev_log_term": self.term_at(previous), "entries": entries}
            request = follower.open[self.seq] = link.send("APPEND_ENTRIES_REQ", **head, **log)
            request.end, request.acknowledged = previous + len(entries), follower.acknowledged
            follower.next = request.end + 1

    def entries_from(self, index: int) -> list[Struct]:
        """Returns the entries for one request. Only a single entry may exceed the limit (LEADER-8)."""
        entries = self.disk.log[index - 1 :]
        sizes = accumulate(len(entry.data) + 64 for entry in entries)
        return entries[: max(1, sum(size <= CHUNK_MAX for size in sizes))]

    def on_append_response(self, link: Link, response: Struct) -> None:
        follower = self.followers.get(link.server)
        if self.role != "leader" or follower is None or follower.link is not link:
            return None
        sent = follower.open.get(response.seq) if response.request_term == self.disk.term else None  # TERM-3
        if sent is None or response.match_index > sent.end:  # LEADER-6
            return None
        follower.answered = monotonic()
        if response.success:
            follower.match = max(follower.match, response.match_index)
            follower.acknowledged = max(follower.acknowledged, response.match_index)
            if response.match_index == sent.end:
                follower.is_informed = sent.leader_commit >= sent.end
                del follower.open[response.seq]
            self.advance()
            return self.send_entries(link.server, follower)
        hint, previous = response.conflict_index, sent.prev_log_index
        if hint and 0 < previous <= sent.acknowledged and link.server in self.receiving:  # LEADER-10
            follower.match = 0
            return self.peers.refuse_lost_data(link)
        follower.open.clear()
        follower.next = max(follower.match + 1, min(previous, hint or previous))  # LEADER-5
        if follower.next <= previous:  # otherwise, the next heartbeat tries again
            self.send_entries(link.server, follower)
        return None

    def advance(self) -> None:
        """Commits the last entry that a quorum has, if it is of this term (COMMIT-1)."""
        match = {server: follower.match for server, follower in self.followers.items()}
        match[self.me] = len(self.disk.log)
        indexes = sorted({*match.values()}, reverse=True)
        index = next((at for at in indexes if self.is_quorum({each for each in match if match[each] >= at})), 0)
        if self.term_at(index) == self.disk.term:
            self.apply(index)

    # Followers

    def on_append_request(self, link: Link, request: Struct) -> None:
        """Accepts the entries of the leader if they continue this log."""
        is_leader, previous, last = self.is_leader(link, request), request.prev_log_index, len(self.disk.log)
        if is_leader and previous <= last and self.accepts(link, request):
            end = previous + len(request.entries)
            self.answer(link, request, success=True, match_index=end)
            self.apply(min(request.leader_commit, end))  # APPEND-5
        else:
            hint = last + 1 if is_leader and previous > last else None
            self.answer(link, request, success=False, match_index=0, conflict_index=hint)

    def is_leader(self, link: Link, request: Struct) -> bool:
        """Returns whether the sender leads the current term. If so, restarts the election timer (ELECT-2)."""
        if request.term < self.disk.term:
            return False
        is_binding = self.disk.configurations or monotonic() - self.leader_heard < self.election  # MEMBERS-14
        if is_binding and self.leader not in (None, link.server):
            link.refuse(Refused("APPEND-10", f"another server leads term {request.term}", "TWO_LEADERS"))
            return False
        self.leader, self.leader_heard = link.server, monotonic()
        self.step_down()
        self.restart_timer()
        return True

    def accepts(self, link: Link, request: Struct) -> bool:
        """Returns whether the log has the entries now. It removes its own only if they differ (APPEND-3)."""
        if not self.is_of_cluster(link, request):
            link.refuse(Refused("FORM-8", "the entries belong to another cluster", "BAD_FORMATION"))
            return False
        previous, last = request.prev_log_index, len(self.disk.log)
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
        """Returns whether the configurations in a request are of this server's cluster (FORM-8, FORM-13)."""
        found = [read_configuration(entry.data) for entry in request.entries if entry.kind == "members"]
        if not found:
            return True
        origin, ids = found[0].voters, {members.cluster_id for members in found}
        if self.disk.is_fresh:
            return ids == {link.cluster_id} and request.leader_commit > 0 and self.me not in origin
        is_own_id = ids == {self.members.cluster_id or found[0].cluster_id}
        return is_own_id and (request.prev_log_index > 0 or origin == self.origin)

    def store(self, after: int, entries: list[Struct]) -> None:
        """Replaces everything after an index of the log."""
        self.disk.write(after=after, entries=entries)
        if after == 0:
            self.peers.announce(cluster_id=self.members.cluster_id)  # before its next request (PEER-20)

    def apply(self, commit: int) -> None:
        """Applies the entries up to this one in order (COMMIT-3)."""
        while self.commit < commit:
            self.commit += 1
            self.on_commit(self.commit, self.disk.log[self.commit - 1])

    def on_snapshot_request(self, link: Link, request: Struct) -> None:
        """Refuses all snapshots but those that end in the committed part of the log (SNAP-7)."""
        is_installed = self.is_leader(link, request) and request.last_included_index <= self.commit
        offset = request.size if is_installed else 0
        index = request.last_included_index
        self.answer(link, request, last_included_index=index, offset=offset, installed=is_installed)

    # Messages

    def answer(self, link: Link, request: Struct, **fields: Any) -> None:
        """Sends a response. It repeats term and seq of the request, so that it counts only there (TERM-3)."""
        type = request.type.replace("REQUEST", "RESPONSE").replace("_REQ", "_RES")
        link.send(type, term=self.disk.term, request_term=request.term, seq=request.seq, **fields)

    def reads(self, link: Link) -> bool:
        """Returns whether the messages of another server are read at all (FORM-7, FORM-12, MEMBERS-15)."""
        if self.disk.is_fresh:
            return link.is_member
        said = {each.cluster_id for each in self.peers.links if each.server == link.server} - {None}
        return self.members.cluster_id in (None, *said) if said else link.server in self.receiving

    def receive(self, link: Link, message: Struct) -> None:
        check_raft(message)
        type, is_vote = message.type, "VOTE_REQUEST" in message.type
        if not self.reads(link):
            if "_REQ" in type:
                link.refuse_once(Refused("FORM-7", "you are not a member of this cluster", "NOT_A_MEMBER"))
            return
        if self.disk.is_fresh and is_vote and (message.formation, message.members) != (True, self.origin):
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
