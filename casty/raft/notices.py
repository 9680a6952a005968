"""What the core reports for the log file, one type for each notice (`casty.log.notices` has the
texts)."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from casty.raft.messages import Refusal
from casty.raft.quorum import Quorum
from casty.raft.types import Configuration, Index, Members, ServerId, Term

# ---------------------------------------------------------------------------------------- roles and elections


class Campaigning(NamedTuple):
    """This server asks for votes in a new term."""

    term: Term
    quorum: Quorum


class Leading(NamedTuple):
    """This server won the election of that term."""

    term: Term


class Following(NamedTuple):
    """This server has heard from the leader of the term for the first time."""

    leader: ServerId
    term: Term


class StepDownReason(Enum):
    NO_MAJORITY = auto()
    """No majority has answered for two election timeouts (spec LEADER-4)."""
    DISK_STALLED = auto()
    """This server's disk does not finish a write (spec LEADER-9)."""
    DISK_OVERTAKEN = auto()
    """A majority has on disk what this server has not (spec LEADER-11)."""
    REMOVED = auto()
    """It no longer votes in the cluster, and no voter has taken over (spec MEMBERS-10)."""


class SteppedDown(NamedTuple):
    """This server no longer leads, although no other server has a higher term."""

    term: Term
    reason: StepDownReason


# ---------------------------------------------------------------------------------------- requests, snapshots


class RequestRefused(NamedTuple):
    """A request broke a rule. The sender gets `refusal` as an ERROR frame."""

    sender: ServerId
    refusal: Refusal


class SendingSnapshot(NamedTuple):
    """A follower needs entries that this leader has discarded."""

    to: ServerId
    last_included_index: Index


class InstallingSnapshot(NamedTuple):
    """A snapshot replaces this server's log and state."""

    last_included_index: Index
    size: int
    """In bytes."""


# ------------------------------------------------------------------------------------------------ membership


class MembersChanged(NamedTuple):
    """Another configuration is committed."""

    me: ServerId
    before: Configuration
    now: Configuration


class ChangeBegun(NamedTuple):
    """This leader begins to change the members."""

    add: Members
    remove: Members


class ChangeUndone(NamedTuple):
    """The newcomers leave again, because they did not catch up, or because their leader failed."""

    newcomers: Members


class TransferringLeadership(NamedTuple):
    """This leader hands its leadership over."""

    to: ServerId


class UnexpectedSize(NamedTuple):
    """The list that is to form the cluster is longer or shorter than this server was told to expect."""

    expected: int
    members: Members


class WaitingToBeAdded(NamedTuple):
    """This server has no log, but servers that it is connected to belong to a formed cluster."""

    me: ServerId
    members: Members


class CannotForm(NamedTuple):
    """More nodes than expected are connected."""

    expected: int
    discovered: Members


class MemberReplaced(NamedTuple):
    """A member of the list that this server is locked to came back with another store."""

    member: ServerId
    found: Members


type Notice = (
    Campaigning
    | Leading
    | Following
    | SteppedDown
    | RequestRefused
    | SendingSnapshot
    | InstallingSnapshot
    | MembersChanged
    | ChangeBegun
    | ChangeUndone
    | TransferringLeadership
    | UnexpectedSize
    | WaitingToBeAdded
    | CannotForm
    | MemberReplaced
)
