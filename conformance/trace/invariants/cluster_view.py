"""Reconstructs the cluster state that all invariants share: leaders, configurations and commit indexes."""

from dataclasses import dataclass

from conformance.trace.invariants.attribution import SUITE, Attribution, Observed, Party
from conformance.trace.invariants.configurations import ALL, Configurations, is_quorum, quorum_index
from conformance.trace.invariants.leader_term import Key, LeaderTerm, LeaderTerms, Position, Run, runs_of
from conformance.trace.invariants.violation import SERVERS_MAX, trim
from conformance.wire.message import Configuration, Entry, PayloadError, Server, decode_configuration

type Cluster = tuple[Server, ...] | bytes
"""The identity of a cluster: its founding members (FORM-6), or its cluster id if those were not recorded."""
ANY_INDEX = 2**63
"""The commit index bound for a leader that is the only voter, and can therefore commit any entry."""


@dataclass(slots=True)
class CommitBound:
    """An upper bound on the commit index that one server can know.

    Attributes:
        best: The highest commit index that the server may have learned.
        record: The index of the trace record from which it may have learned `best`.
        second: The highest commit index that it may have learned from any other record.
    """

    best: int = 0
    record: int = -1
    second: int = 0

    def learn(self, index: int, record: int) -> None:
        """Record that the server may have learned the commit index `index` from the trace record `record`."""
        if index > self.best:
            if record != self.record:
                self.second = self.best
            self.best = index
            self.record = record
        elif record != self.record:
            self.second = max(self.second, index)

    def without(self, record: int) -> int:
        """Return the highest commit index that the server may have learned from records other than `record`."""
        return self.best if record != self.record else self.second


class ClusterView:
    """The state of the cluster as far as the messages so far reveal it.

    `learn` must be called with each message before the invariants check it. The attributes `leader`,
    `contradiction` and `is_new` describe that latest message.
    """

    def __init__(self, attribution: Attribution) -> None:
        self.attribution = attribution
        self.leader_terms = LeaderTerms()
        self.leader: LeaderTerm | None = None
        """The candidate or leader that sent the latest request, or that receives the latest response."""
        self.contradiction: tuple[int, Run, Run] | None = None
        """The index, new run and old run at which the latest message contradicts its leader's
        earlier messages.
        """
        self.is_new = False
        """Whether the latest message reveals a new leader, more of a leader's log, or a higher commit index."""
        self.known: dict[Key, CommitBound] = {}
        """The commit index that each server may have learned from leaders, snapshots or acknowledgments."""
        self._founders: dict[Key, tuple[Server, ...]] = {}
        self._by_id: dict[bytes, tuple[Server, ...]] = {}
        self._configurations: dict[Key, Configurations] = {}
        self._in_office: dict[tuple[Key, int], Configurations] = {}
        """The configurations that may be in force at a candidate or leader, by server and term."""
        self._member_ids: set[str] = set()
        """The ids of all nodes that appear in any configuration."""

    def cluster_of(self, party: Party) -> Cluster | None:
        """Return the cluster that one end of a connection belongs to, or None if it is unknown."""
        found = self._founders.get(party.key) if party.server is not None else None
        if found is None and party.cluster_id is not None:
            return self._by_id.get(party.cluster_id, party.cluster_id)
        return found

    def cluster_of_leader(self, leader: LeaderTerm) -> tuple[Server, ...] | None:
        """Return the founding members of a leader's cluster, or None if they are unknown."""
        return self._founders.get(leader.key)

    def is_honest(self, cluster: Cluster | None) -> bool:
        """Return whether all servers of a cluster are nodes under test with untampered disks.

        Only then must the messages of different servers be consistent with each other.
        """
        if cluster is None:
            return False
        if isinstance(cluster, bytes):
            return self.attribution.is_honest({*self.attribution.scripted, *self.attribution.tampered})
        return self.attribution.is_honest({*self._member_ids, *(server.node_id for server in cluster)})

    def electorates(self, leader: LeaderTerm) -> list[Configuration]:
        """Return every configuration that a candidate or leader may currently be using."""
        committed = self.known_by(leader.key).best
        in_office = self._in_office.get((leader.key, leader.term))
        narrowed = in_office.possible(committed) if in_office is not None else []
        return narrowed or self._configurations_of(leader.key).possible(committed)

    def is_elected(self, leader: LeaderTerm, votes: set[Server]) -> bool:
        """Return whether `votes` elect the candidate in any configuration that it may be using.

        The first election of a cluster needs all votes (FORM-3), and later ones need a quorum (MEMBERS-3).
        """
        if leader.formation:
            return votes.issuperset(leader.members or ())
        electorates = self.electorates(leader)
        return not electorates or any(is_quorum(configuration, votes) for configuration in electorates)

    def known_by(self, key: Key) -> CommitBound:
        """Return the upper bound on the commit index that the given server can know."""
        return self.known.setdefault(key, CommitBound())

    def learn(self, seen: Observed) -> None:
        """Update the cluster state from the next Raft message."""
        self._learn(seen)
        trim(self._in_office, SERVERS_MAX)  # Without an entry, `electorates` only allows more.
        has_forgotten = trim(self.known, SERVERS_MAX) | trim(self._configurations, SERVERS_MAX)
        if has_forgotten | trim(self._founders, SERVERS_MAX) | trim(self._by_id, SERVERS_MAX):
            self.attribution.complete = False  # An evicted server may know of a commit.

    def _learn(self, seen: Observed) -> None:
        self.leader = self.contradiction = None
        self.is_new = False
        if seen.sender.server is None or seen.receiver.server is None:
            return
        match seen.kind:
            case "VOTE_REQUEST":
                self._campaign(seen)
            case "APPEND_ENTRIES_REQ":
                self._append(seen)
            case "INSTALL_SNAPSHOT_REQ":
                self._snapshot(seen)
            case "VOTE_RESPONSE":
                self._vote(seen)
            case "APPEND_ENTRIES_RES" | "INSTALL_SNAPSHOT_RES":
                self._acknowledgement(seen)
            case _:
                pass

    def _campaign(self, seen: Observed) -> None:
        ask = seen.message
        leader = self.leader = self.leader_terms.of(seen.sender.key, seen.term)
        if leader.members is None:
            leader.members = tuple(ask["members"])
            leader.formation = ask["formation"]
            leader.last = Position(ask["last_log_term"], ask["last_log_index"])
            leader.asked_record = seen.index
            self._founders.setdefault(leader.key, leader.members)
            if leader.key not in self._configurations:
                self._place(leader.key, 0, 0, Configuration(b"", leader.members), seen.index)
            if seen.is_under_test and leader.led_record is None:
                self._narrow(leader, leader.last)
        elif leader.last != Position(ask["last_log_term"], ask["last_log_index"]):
            # The server's disk was restored, and it campaigns in this term again with another log.
            self._in_office.pop((leader.key, leader.term), None)

    def _narrow(self, candidate: LeaderTerm, last: Position) -> None:
        """Record the configurations that can be in force in a candidate's log, which ends at `last`."""
        logs = [
            other.terms
            for other in self.leader_terms
            if other.key == candidate.key or candidate.name in other.sent
            if not other.is_unreliable and (run := other.terms.run_at(last.index)) and run.term == last.term
        ]
        in_log = self._configurations_of(candidate.key).in_log(last, logs)
        # A sole voter changes the configuration before it sends anything, so its election cannot be told apart.
        if not any(is_quorum(each, {candidate.server}) for each in in_log.possible(ANY_INDEX)):
            self._in_office[candidate.key, candidate.term] = in_log

    def _append(self, seen: Observed) -> None:
        request = seen.message
        leader = self.leader = self._leads(seen)
        prev = request["prev_log_index"]
        entries = request["entries"]
        end = prev + len(entries)
        leader.sent[seen.receiver.node] = max(end, leader.sent.get(seen.receiver.node, 0))
        if entries and prev == 0 and entries[0].kind == "members":
            self._learn_founders(leader.key, entries[0].data)
        for run in runs_of((prev, request["prev_log_term"]), entries, seen.index):
            self._add_run(leader, run)
        for index, entry in enumerate(entries, prev + 1):
            if entry.kind == "members":
                self._configure(seen, index, entry)
        if request["leader_commit"] > leader.commit:
            leader.commit = request["leader_commit"]
            leader.commit_record = seen.index
            self.is_new = True
            self._configurations_of(leader.key).settle(leader.commit, leader.terms)
        self.known_by(seen.receiver.key).learn(min(request["leader_commit"], end), seen.index)

    def _snapshot(self, seen: Observed) -> None:
        request = seen.message
        leader = self.leader = self._leads(seen)
        index = request["last_included_index"]
        term = request["last_included_term"]
        leader.sent[seen.receiver.node] = max(index, leader.sent.get(seen.receiver.node, 0))
        self._founders.setdefault(leader.key, tuple(request["members"]))
        configuration = decode_configuration(request["configuration"])
        self._by_id.setdefault(configuration.cluster_id, tuple(request["members"]))
        if index:
            self._add_run(leader, Run(index, index, term, seen.index, seen.index))
        for party in (seen.sender, seen.receiver):
            self._place(party.key, index, term, configuration, seen.index)
        self.known_by(seen.receiver.key).learn(index, seen.index)

    def _leads(self, seen: Observed) -> LeaderTerm:
        leader = self.leader_terms.of(seen.sender.key, seen.term)
        if leader.led_record is None:
            leader.led_record = seen.index
            self.is_new = True
        return leader

    def _add_run(self, leader: LeaderTerm, run: Run) -> None:
        known = leader.terms.run_at(run.low)
        self.is_new |= known is None or known.term != run.term or known.high < run.high
        conflict = leader.terms.add(run)
        if conflict is not None:
            leader.is_unreliable = True
            self.contradiction = self.contradiction or (conflict[0], run, conflict[1])

    def _learn_founders(self, key: Key, data: bytes) -> None:
        try:
            found = decode_configuration(data)
        except PayloadError:
            return
        self._founders.setdefault(key, found.voters)
        self._by_id.setdefault(found.cluster_id, found.voters)

    def _configure(self, seen: Observed, index: int, entry: Entry) -> None:
        """Record a configuration entry as possibly in force at both the leader and the receiver (MEMBERS-2)."""
        try:
            configuration = decode_configuration(entry.data)
        except PayloadError:
            return
        term = entry.term
        for party in (seen.sender, seen.receiver):
            self._place(party.key, index, term, configuration, seen.index)
        self._configurations_of(seen.sender.key).add_stored(index, term, configuration)
        if (in_office := self._in_office.get((seen.sender.key, seen.term))) is not None:
            in_office.add_stored(index, term, configuration)
            in_office.drop_replaced()
        self._commit(self.leader_terms.of(seen.sender.key, seen.term), seen.index)

    def _place(self, key: Key, index: int, term: int, configuration: Configuration, record: int) -> None:
        self._configurations_of(key).offer(index, term, configuration, record)
        _, *lists = configuration
        self._member_ids.update(server.node_id for servers in lists for server in servers)

    def _configurations_of(self, key: Key) -> Configurations:
        return self._configurations.setdefault(key, Configurations())

    def _commit(self, leader: LeaderTerm, record: int) -> None:
        """Raise the leader's commit index bound to what its acknowledgments justify (COMMIT-1).

        Committing a joint configuration lets the new voters commit more on their own, so this repeats until the
        bound is stable.
        """
        known = self.known_by(leader.key)
        before = -1
        matches = {server: index for server, (index, _) in leader.matches.items()} | {leader.server: ALL}
        while known.best > before:
            before = known.best
            for configuration in self.electorates(leader):
                index = quorum_index(configuration, matches)
                if index >= leader.first_own:
                    known.learn(ANY_INDEX if index == ALL else int(index), record)

    def _vote(self, seen: Observed) -> None:
        """Count a granted vote for the candidate that receives it, in the term of its request (VOTE-6)."""
        term = seen.message["request_term"]
        leader = self.leader = self.leader_terms.get(seen.receiver.key, term)
        counts = seen.message["vote_granted"] and not seen.is_unrequested and not seen.is_lost
        if leader is not None and seen.message["vote_granted"]:
            leader.got_irregular_vote |= self._is_irregular(seen, leader)
        if leader is not None and counts and seen.sender.server is not None:
            leader.grants.setdefault(seen.sender.server, seen.index)

    def _acknowledgement(self, seen: Observed) -> None:
        """Update a follower's match index from its response, unless the leader must ignore it (LEADER-6)."""
        leader = self.leader = self.leader_terms.get(seen.receiver.key, seen.message["request_term"])
        if leader is not None and (claimed := _claimed_index(seen)):
            is_impossible = claimed > leader.sent.get(seen.sender.node, 0)
            leader.got_irregular_ack |= self._is_irregular(seen, leader, is_impossible=is_impossible)
        index = acknowledged(seen)
        if leader is None or index is None or seen.sender.server is None:
            return
        self._founders.setdefault(seen.sender.key, self._founders.get(leader.key, ()))
        if not self._founders[seen.sender.key]:
            del self._founders[seen.sender.key]
        before, _ = leader.matches.get(seen.sender.server, (0, -1))
        if before < index <= leader.sent.get(seen.sender.node, 0) and not seen.is_lost:
            leader.matches[seen.sender.server] = index, seen.index
            self._commit(leader, seen.index)
        if seen.asked is not None:
            self._configurations_of(seen.sender.key).acknowledge(seen.asked.index, index)
        if seen.kind == "APPEND_ENTRIES_RES" and seen.asked is not None:
            index = min(index, seen.asked.message["leader_commit"])
        self._configurations_of(seen.sender.key).settle(index, leader.terms)

    def _is_irregular(self, seen: Observed, leader: LeaderTerm, *, is_impossible: bool = False) -> bool:
        """Return whether a scripted voter's response is impossible, unsolicited or from a new disk.

        Raft assumes that none of these happens, so a server that counts such a response can still be correct.
        """
        if seen.sender.role != SUITE:
            return False
        voters = {server for each in self.electorates(leader) for server in (*each.voters, *each.outgoing)}
        if all(voter.node_id != seen.sender.node for voter in voters):
            return False  # Raft itself forbids counting a server that is not a voter.
        return is_impossible or seen.is_unrequested or seen.sender.server not in voters


def _claimed_index(seen: Observed) -> int:
    """Return the index that an AppendEntries or InstallSnapshot response claims to have stored, or 0."""
    response = seen.message
    if seen.kind == "APPEND_ENTRIES_RES":
        return int(response["match_index"]) if response["success"] else 0
    return int(response["last_included_index"]) if response["installed"] else 0


def acknowledged(seen: Observed) -> int | None:
    """Return the index up to which a response confirms that the follower's log is durable.

    The result is None for a rejection, and for a response that does not match a request.
    """
    response = seen.message
    if seen.is_unrequested or (seen.asked is not None and seen.asked.term != response["request_term"]):
        return None
    if seen.kind == "APPEND_ENTRIES_RES":
        return response["match_index"] if response["success"] and response["match_index"] else None
    if seen.kind == "INSTALL_SNAPSHOT_RES" and response["installed"]:
        index: int = response["last_included_index"]
        return index if seen.asked is None or seen.asked.message["last_included_index"] == index else None
    return None
