"""A model of whether a starting member may become ready, given the records that it cannot read (ACTOR-96).

Casty checks that a new application version can decode the stored data before the member becomes ready. The
model ignores how, and only says when a member must be refused, and when it must become ready. In between, both
are correct: the outcome may depend on a race, or on a record that another version wrote after the check. There
are so few records that even the sample that Casty decodes at startup includes them all.
"""

from collections import Counter
from collections.abc import Collection, Container
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tests.simulation.deploys.application import Label, Version

CONNECT_SECONDS: Final = 2.0
"""The time after its start from which a member counts as connected to the others."""


class Record(NamedTuple):
    """A stored value that contains a member of the color enum, which some versions cannot read.

    Each record is in a separate actor.
    """

    address: str
    place: str
    color: str


@dataclass
class Directory:
    """The model of a member's data directory: which application versions were allowed to start on it."""

    last_passed: set[Version] = field(default_factory=set[Version])
    """The last version that became ready, and any later ones that may have passed just before they stopped."""
    reported: set[Record] = field(default_factory=set[Record])
    """The records that the last version has reported as unreadable, which do not count against the next."""


@dataclass(eq=False)
class Member:
    """The model's record of one run of a member's process: its version, its readiness and its work."""

    name: str
    version: Version
    accepts_unreadable: bool
    started_at: float
    has_been_ready: bool = False
    blockers: list[tuple[Record, Member]] = field(default_factory=list[tuple[Record, "Member"]])
    """The records that this member cannot read, each with a peer that can. Both predate its start."""
    can_hand_over: bool = False
    """Whether a ready voter is known to be connected to this member, and so could lead in its place."""
    decoded: set[str] = field(default_factory=set[str])
    """The addresses of the actors whose records its compatibility check has decoded."""
    work: Counter[str] = field(default_factory=Counter[str])
    """The number of transactions, jobs, distributed actors and singletons that it has run."""
    labels: list[Label] = field(default_factory=list[Label])
    """The state of its apply callback."""


class Model:
    """Predicts which members may or must become ready, from the stored records and each member's version."""

    def __init__(self) -> None:
        self.records: list[Record] = []
        self.running: dict[str, Member] = {}
        self._stopped: dict[str, Member] = {}
        self.directories: dict[str, Directory] = {}
        self.refused_version: Version | None = None
        """A version that replaced all members at once, and cannot read a record that each of them could."""

    def unreadable(self, version: Version) -> list[Record]:
        return [record for record in self.records if not version.reads(record.color)]

    def loses_records(self, old: Version, new: Version) -> bool:
        """Return whether `new` cannot read a record that `old` can."""
        return any(old.reads(record.color) for record in self.unreadable(new))

    # ------------------------------------------------------------------------------------------------- safety

    def reason_to_refuse(self, member: Member) -> str:
        """Return why a member must not be ready, or an empty string if it may be."""
        if member.version == self.refused_version:
            return f"{member.name} runs {member.version}, which cannot read what the previous version could"
        if member.blockers:
            record, peer = member.blockers[0]
            return f"{member.name} runs {member.version}, and {peer.name} can read {record}"
        return ""

    def reason_to_idle(self, member: Member, work: str) -> str:
        """Return why a member must not run `work`, or an empty string if it may.

        `work` is "transaction", "job", "distributed actor" or "singleton". A member that must not be ready may
        run none, except transactions if only a peer blocks it and no other voter is known to be able to lead.
        """
        # If only a peer objects and no voter can take over, refusing all writes would be worse.
        if work == "transaction" and member.version != self.refused_version and not member.can_hand_over:
            return ""
        return self.reason_to_refuse(member)

    # ----------------------------------------------------------------------------------------------- progress

    def must_become_ready(self, member: Member) -> bool:
        """Return whether a member must become ready, once the running members are connected."""
        if member.accepts_unreadable or member.has_been_ready:
            return True
        # A peer that has stopped may have objected before that.
        if self._readers(member, [*self.running.values(), *self._stopped.values()]):
            return False
        return self._passes_sample(member) or self._has_peer(member)

    def _readers(self, member: Member, peers: Collection[Member]) -> list[tuple[Record, Member]]:
        """Return each record that `member` cannot read, paired with each of `peers` that can."""
        return [
            (record, peer)
            for record in self.unreadable(member.version)
            for peer in peers
            if peer.version.reads(record.color)
        ]

    def _passes_sample(self, member: Member) -> bool:
        directory = self.directories[member.name]
        if directory.last_passed == {member.version}:
            return True
        return directory.reported.issuperset(self.unreadable(member.version))

    def _has_peer(self, member: Member) -> bool:
        """Return whether some running member has been ready, or can tell that its version is not `member`'s."""
        for peer in self.running.values():
            # Two dynamic versions cannot tell that they differ.
            are_both_dynamic = peer.version.is_dynamic and member.version.is_dynamic
            if peer.has_been_ready or (peer.version != member.version and not are_both_dynamic):
                return True
        return False

    # ------------------------------------------------------------------------------------------------ changes

    def start(self, member: Member) -> None:
        """Add a member that is about to start, and work out which records and peers must keep it unready."""
        for other in self.running.values():
            # A peer whose objection has outlived its process may now withdraw it.
            other.blockers = [
                (record, peer)
                for record, peer in other.blockers
                if peer.name != member.name or member.version.reads(record.color)
            ]
        if not member.accepts_unreadable:
            member.blockers = [
                (record, peer)
                for record, peer in self._readers(member, self.running.values())
                if peer.started_at + CONNECT_SECONDS <= member.started_at
            ]
        self.running[member.name] = member
        self._stopped.pop(member.name, None)
        self.directories.setdefault(member.name, Directory())

    def record_ready(self, member: Member) -> None:
        member.has_been_ready = True
        directory = self.directories[member.name]
        if directory.last_passed != {member.version}:
            self.directories[member.name] = Directory({member.version})

    def remove(self, member: Member) -> None:
        """Record that a member has stopped.

        Unless it had to be refused, its directory may now have accepted its version, even if it was never
        ready.
        """
        self._stopped[member.name] = self.running.pop(member.name)
        directory = self.directories[member.name]
        if not self.reason_to_refuse(member) and directory.last_passed != {member.version}:
            # An empty directory has no version, and may still have none.
            if directory.last_passed:
                directory.last_passed.add(member.version)
            directory.reported.clear()

    def replace_disk(self, name: str) -> None:
        """Record that a stopped member has an empty disk, and no longer keeps others from becoming ready."""
        self.directories[name] = Directory()
        for member in self.running.values():
            member.blockers = [(record, peer) for record, peer in member.blockers if peer.name != name]

    def release(self, gone: Record | Member, *, except_for: Container[str] = ()) -> None:
        """Stop requiring members to stay unready because of `gone`, a deleted record or a departed peer.

        The members named in `except_for` are left unchanged.
        """
        for member in self.running.values():
            if member.name not in except_for:
                member.blockers = [pair for pair in member.blockers if gone not in pair]
