"""Events that the core reports for logging. `casty.raft_host.notices` turns them into text."""

from enum import Enum, auto
from typing import NamedTuple

from casty.raft.messages import Refusal
from casty.raft.quorum import Quorum
from casty.raft.types import Configuration, Index, Members, ServerId, Term

# ---------------------------------------------------------------------------------------- roles and elections


class Campaigning(NamedTuple):
    """This server has started an election."""

    term: Term
    quorum: Quorum


class Leading(NamedTuple):
    """This server has won the election for `term`."""

    term: Term


class Following(NamedTuple):
    """This server has heard from the leader of the term for the first time."""

    leader: ServerId
    term: Term


class StepDownReason(Enum):
    NO_MAJORITY = auto()
    """No majority has answered for two election timeouts (spec LEADER-4)."""
    DISK_STALLED = auto()
    """A write to the leader's disk has stalled (spec LEADER-9)."""
    DISK_OVERTAKEN = auto()
    """The leader's disk is persistently behind those of a quorum of followers (spec LEADER-11)."""
    REMOVED = auto()
    """The leader is no longer a voter, and no voter has taken over (spec MEMBERS-10)."""


class SteppedDown(NamedTuple):
    """This leader has stepped down without having seen a higher term."""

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
    """The snapshot's size in bytes."""


# ------------------------------------------------------------------------------------------------ membership


class MembersChanged(NamedTuple):
    """A configuration with different voters or learners has been committed."""

    me: ServerId
    before: Configuration
    now: Configuration


class ChangeBegun(NamedTuple):
    """This leader has started a membership change."""

    add: Members
    remove: Members


class ChangeUndone(NamedTuple):
    """A membership change was rolled back, because the new servers did not catch up or the leader failed."""

    newcomers: Members


class TransferringLeadership(NamedTuple):
    """This leader has started a leadership transfer."""

    to: ServerId


class UnexpectedSize(NamedTuple):
    """The cluster that this server voted to form does not have the expected number of members."""

    expected: int
    members: Members


class WaitingToBeAdded(NamedTuple):
    """This server has no log, and is connected to members of an existing cluster that must add it."""

    me: ServerId
    members: Members


class CannotForm(NamedTuple):
    """The cluster cannot form, because more nodes are connected than expected."""

    expected: int
    discovered: Members


class MemberReplaced(NamedTuple):
    """A founding member reconnected with a different storage id before the cluster could form."""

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
