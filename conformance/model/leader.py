"""The model of a leader: what it may send, and what it may conclude from answers (spec/raft.md).

A leader has many choices, so the model predicts nothing. It learns the log from the leader's requests. From the
answers of the followers it computes the highest index that may be committed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass
from zlib import crc32

from conformance._protocol import BATCH_BYTES_MAX
from conformance.model.basics import (
    all_servers,
    configuration,
    configuration_index,
    format_members,
    format_servers,
    is_quorum,
    require,
    term_at,
    voting_servers,
)
from conformance.model.machine import StateMachine
from conformance.model.server import RaftServer
from conformance.wire.message import Configuration, Entry, Message, Server, decode_configuration


@dataclass(slots=True)
class Read:
    """A read of a client."""

    since: int
    """Requests with a higher number may have left after the read came."""
    index_min: int
    is_confirmed: bool = False
    """Whether a quorum has answered such requests (READ-2)."""


class Leadership:
    """One term in which the node leads."""

    def __init__(self, server: RaftServer) -> None:
        server.on_elected()
        self.server = server
        self.term = server.term
        self.first = len(server.log) + 1
        """The index of its no-op."""
        self.requests = 0
        """How many requests it has sent. They are numbered from 1 on."""
        self.match = Counter[Server]()
        """What each follower has acknowledged in this term."""
        self.answered = Counter[Server]()
        """The number of the last request that each follower has answered."""
        self.told = Counter[Server]()
        """The commit index that each follower knows."""
        self.removed: dict[Server, int] = {}
        """The servers that it has removed, with the index of that entry."""
        self.invalid_acks: dict[Server, tuple[str, int]] = {}
        """Answers that must not count: the rule that says so, and the index that they claim."""
        self.reads: list[Read] = []
        self.is_asked_to_change = False
        self.is_asked_to_transfer = False
        self.successor: Server | None = None
        """The server that got TIMEOUT_NOW."""

    # What the followers answer

    def on_answer(self, follower: Server, number: int, match: int = 0) -> None:
        """An answer to the request with this number."""
        self.answered[follower] = max(self.answered[follower], number)
        self.match[follower] = max(self.match[follower], match)  # LEADER-6
        self._advance()

    def on_read(self, index_min: int) -> Read:
        """A client reads. `index_min` is the highest index that is known to be committed."""
        read = Read(self.requests, index_min)
        self.reads.append(read)
        self._advance()
        return read

    def _is_quorum(self, followers: Collection[Server]) -> bool:
        """MEMBERS-3. After a committed joint configuration, the next one may be in force before it is seen."""
        server = self.server
        members = configuration(server.log)
        if configuration_index(server.log) <= server.commit_max:
            members = members._replace(outgoing=())
        return is_quorum(members, {server.me, *followers})

    def _advance(self) -> None:
        """Only an entry of its own term is committed by counting (COMMIT-1)."""
        server = self.server
        for index in range(max(self.first, server.commit_max + 1), len(server.log) + 1):
            if self._is_quorum([each for each, match in self.match.items() if match >= index]):
                server.commit_max = index
        for read in self.reads:
            fresh = [each for each, number in self.answered.items() if number > read.since]
            read.is_confirmed = read.is_confirmed or self._is_quorum(fresh)
        self.reads = [read for read in self.reads if not read.is_confirmed]

    # What the leader sends

    def check_commit(self, index: int, field: str = "") -> None:
        """The leader shows that this index is committed."""
        server = self.server
        index = min(index, len(server.log))
        if index > server.commit_max:
            members = configuration(server.log)
            have = {server.me, *(each for each, match in self.match.items() if match >= index)}
            rule = "MEMBERS-3" if members.outgoing or server.me not in members.voters else "COMMIT-1"
            for follower, (ignoring_rule, claimed) in self.invalid_acks.items():
                if claimed >= index and is_quorum(members, {follower, *have}):
                    rule = ignoring_rule
            why = f"only {format_servers(have)} have it, of {format_members(members)}"
            if index < self.first:
                rule = "COMMIT-1"
                why = "it is from an earlier term"
            require(False, rule, f"entry {index} not to be committed, because {why}", field)
        server.commit = max(server.commit, index)

    def check_append(self, request: Message) -> None:
        """Its AppendEntries. The model must know the log up to `prev_log_index`."""
        server = self.server
        prev = request["prev_log_index"]
        entries = request["entries"]
        term = term_at(server.log, prev)
        require(request["prev_log_term"] == term, "LEADER-3", f"term {term} at index {prev}", "prev_log_term")
        size = sum(len(entry.data) for entry in entries)
        require(len(entries) < 2 or size <= BATCH_BYTES_MAX, "LEADER-8", "at most batch_bytes_max of entries")
        for index, entry in enumerate(entries, prev + 1):
            if index > len(server.log):
                self._append(entry)
            require(entry == server.log[index - 1], "LEADER-3", f"entry {index} as it was before", "entries")
        self.check_commit(request["leader_commit"], "leader_commit")

    def _append(self, entry: Entry) -> None:
        server = self.server
        index = len(server.log) + 1
        require(entry.term == self.term, "LEADER-3", f"entry {index} to be new, of term {self.term}", "entries")
        require(index > self.first or entry.kind == "noop", "LEADER-2", f"a no-op at {index}", "entries")
        require(self.successor is None, "TRANSFER-1", "no new entry during a leadership transfer", "entries")
        if entry.kind == "members":
            old = configuration(server.log)
            new = decode_configuration(entry.data)
            self._check_configuration_change(old, new)
            self.removed |= dict.fromkeys(all_servers(old) - all_servers(new), index)
            server.events.append("joint configuration begun" if new.outgoing else "members changed")
        server.log += (entry,)
        self._advance()

    def _check_configuration_change(self, old: Configuration, new: Configuration) -> None:
        """One step of a change of the members."""
        server = self.server
        at = configuration_index(self.server.log)
        require(at <= server.commit_max, "MEMBERS-7", f"no configuration before entry {at} is committed")
        require(new.cluster_id == old.cluster_id, "MEMBERS-1", "the id of its cluster")
        if old.outgoing:
            is_second = (new.voters, new.outgoing) == (old.voters, ())
            require(
                is_second,
                "MEMBERS-8",
                f"the voters {format_servers(old.voters)} alone after {format_members(old)}",
            )
            return
        if old.newcomers and new == old._replace(newcomers=()):
            return  # MEMBERS-9: it gives them up
        require(self.is_asked_to_change, "MEMBERS-9", f"no change of {format_members(old)} without a request")
        require(server.commit_max >= self.first, "MEMBERS-7", "no change before its no-op is committed")
        if new.voters != old.voters:
            require(
                new.outgoing == old.voters, "MEMBERS-8", f"{format_servers(old.voters)} as the outgoing servers"
            )
            for added in set(new.voters) - {*old.voters, *old.learners, server.me}:
                is_ready = added in old.newcomers and self.match[added] >= at
                require(is_ready, "MEMBERS-9", f"{added.node_id} to acknowledge first that it is a newcomer")

    def check_chunk(self, request: Message, part: bytes) -> None:
        """Its InstallSnapshot. `part` is what the follower has of this snapshot, with this chunk."""
        server = self.server
        index = request["last_included_index"]
        covered = server.log[:index]
        require(index <= server.commit_max, "SNAP-9", "a snapshot of committed entries", "last_included_index")
        term = covered[-1].term
        require(request["last_included_term"] == term, "SNAP-9", f"term {term}", "last_included_term")
        require(
            tuple(request["members"]) == server.origin, "FORM-6", f"the origin {format_servers(server.origin)}"
        )
        members = configuration(covered)
        is_right = decode_configuration(request["configuration"]) == members
        require(
            is_right, "MEMBERS-2", f"the configuration at {index}: {format_members(members)}", "configuration"
        )
        is_last = request["offset"] + len(request["data"]) >= request["size"]
        require(is_last or not request["done"], "SNAP-8", "done only in the last chunk", "done")
        if request["done"] and len(part) >= request["size"]:
            is_whole = (len(part), crc32(part)) == (request["size"], request["checksum"])
            require(is_whole, "SNAP-3", "the size and the checksum of its data", "checksum")
            StateMachine(covered).check_snapshot(part)
            server.events.append("snapshot sent")

    def receivers(self) -> set[Server]:
        """The servers that must get the log (MEMBERS-6)."""
        members = configuration(self.server.log)
        return all_servers(members) if self.server.commit else voting_servers(members)

    @property
    def is_removed(self) -> bool:
        """Whether it may know that it has no vote any more (MEMBERS-10)."""
        server = self.server
        members = configuration(server.log)
        at = configuration_index(server.log)
        return server.me not in members.voters and not members.outgoing and at <= server.commit_max

    def check_timeout_now(self, to: Server) -> None:
        """It hands its leadership over (TRANSFER-1)."""
        server = self.server
        last = len(self.server.log)
        require(self.is_asked_to_transfer or self.is_removed, "MEMBERS-10", "no TIMEOUT_NOW yet")
        members = configuration(server.log)
        require(to in members.voters + members.outgoing, "TRANSFER-1", "TIMEOUT_NOW only for a voter")
        require(self.match[to] >= last, "TRANSFER-1", f"no TIMEOUT_NOW before {to.node_id} has entry {last}")
        require(server.commit_max >= last, "TRANSFER-1", f"no TIMEOUT_NOW before entry {last} is committed")
        self.successor = to
        server.events.append("leadership transferred")
