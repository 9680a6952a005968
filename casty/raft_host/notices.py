"""Turns the notices reported by the Raft core into log messages."""

import logging
from collections.abc import Iterable
from typing import Final, NamedTuple, assert_never

from casty.raft.messages import Refusal
from casty.raft.notices import (
    Campaigning,
    CannotForm,
    ChangeBegun,
    ChangeUndone,
    Following,
    InstallingSnapshot,
    Leading,
    MemberReplaced,
    MembersChanged,
    Notice,
    RequestRefused,
    SendingSnapshot,
    StepDownReason,
    SteppedDown,
    TransferringLeadership,
    UnexpectedSize,
    WaitingToBeAdded,
)
from casty.raft.types import ServerId

LOST_MAJORITY_ADVICE: Final = (
    "if half or more of an in-memory cluster's voters have stopped or restarted and it has had no leader "
    "since, it can never elect one: stop all nodes and then start them again, which discards the log "
    "(set persistence_dir to prevent this)"
)
"""What to tell the operator of an in-memory cluster that has no quorum."""

_REASONS: Final = {
    StepDownReason.NO_MAJORITY: "a majority of voters is not responding",
    StepDownReason.DISK_STALLED: "this node's disk is not responding",
    StepDownReason.DISK_OVERTAKEN: "this node's disk is slower than those of a majority",
    StepDownReason.REMOVED: "this node is no longer a voter",
}


class LogLine(NamedTuple):
    level: int
    text: str
    about: str
    """Rate-limiting key. It omits details that a peer could vary to flood the log."""


def log_line(notice: Notice, *, is_in_memory: bool = False) -> LogLine:
    """Return the log level and message for a notice from the Raft core.

    `is_in_memory` says that the node has no data directory, which changes the advice.
    """
    level = logging.INFO
    match notice:
        case Campaigning(term, quorum):
            text = f"starting an election in term {term}: {quorum} votes are needed"
        case Leading(term):
            text = f"leading in term {term}"
        case Following(leader, term):
            text = f"following {leader} in term {term}"
        case SendingSnapshot(to, index):
            text = f"sending the snapshot up to entry {index} to {to}"
        case InstallingSnapshot(index, size):
            text = f"installing the snapshot up to entry {index}: {size:,} bytes"
        case TransferringLeadership(to):
            text = f"transferring leadership to {to}"
        case SteppedDown(term, reason):
            level = logging.WARNING
            text = f"stepping down in term {term}: {_REASONS[reason]}"
            if is_in_memory and reason is StepDownReason.NO_MAJORITY:
                text += f"; {LOST_MAJORITY_ADVICE}"
        case RequestRefused(sender, Refusal(code, rule, why)):
            text = f"rejected a request from {sender}: {why} [{code}, {rule}]"
            return LogLine(logging.WARNING, text, f"{code} {rule} {sender}")
        case _:
            return _membership_line(notice, is_in_memory=is_in_memory)
    return LogLine(level, text, text)


def _membership_line(
    notice: MembersChanged
    | ChangeBegun
    | ChangeUndone
    | UnexpectedSize
    | WaitingToBeAdded
    | CannotForm
    | MemberReplaced,
    *,
    is_in_memory: bool,
) -> LogLine:
    level = logging.WARNING
    match notice:
        case MembersChanged(me, before, now):
            level = logging.INFO
            text = f"the voters of the cluster are now {_names(now.voters)}"
            if now.learners:
                text += f", its learners {_names(now.learners)}"
            if me in before.servers and me not in now.servers:
                level = logging.WARNING
                text += ". This node was removed: it no longer receives the log"
        case ChangeBegun(add, remove):
            changes = [f"{verb} {_names(ids)}" for verb, ids in (("add", add), ("remove", remove)) if ids]
            level = logging.INFO
            text = f"changing the membership: {', '.join(changes) or 'learners only'}"
        case ChangeUndone(newcomers):
            text = f"{_names(newcomers)} did not become voters: they did not catch up, or the leader changed"
        case UnexpectedSize(expected, members):
            text = (
                f"expected_cluster_size is {expected} here, but this node has voted for a cluster of "
                f"{len(members)} ({_names(members)}). That cluster can form; the setting has no effect"
            )
        case WaitingToBeAdded(me, members):
            about = f"{me} is new or has lost its data, and waits to be added"
            advice = admission_advice(me)
            if is_in_memory:
                advice = (
                    "the leader readmits a restarted member by itself, and "
                    f"`casty members add {me.node_id}` adds a new one; but {LOST_MAJORITY_ADVICE}"
                )
            text = f"{about} to the same cluster as {_names(members)}: {advice}"
            return LogLine(level, text, about)
        case CannotForm(expected, discovered):
            level = logging.ERROR
            text = (
                f"cannot form a cluster of {expected} while {len(discovered)} servers are connected "
                f"({_names(discovered)}): stop those that do not belong, or correct expected_cluster_size "
                "on every node"
            )
        case MemberReplaced(member, found) if is_in_memory:
            level = logging.ERROR
            text = (
                f"member {member} restarted as {_names(found)} during the cluster's first election. If no "
                "node becomes the leader, stop all nodes and then start them again"
            )
        case MemberReplaced(member, found):
            level = logging.ERROR
            text = (
                f"member {member} came back as {_names(found)}, with different storage. If some member already "
                "belongs to a formed cluster, wipe nothing. Otherwise the cluster cannot form: nothing was "
                "committed, so wipe all data directories"
            )
        case _:
            assert_never(notice)
    return LogLine(level, text, text)


def admission_advice(server: ServerId) -> str:
    """Name the commands that `casty status` suggests for a server that waits to be added to a cluster.

    Such a server has not seen the list of members, so it cannot tell which of the two applies.
    """
    return (
        f"if it has lost its data, run `casty members replace {server.node_id}`; "
        f"if it is new, run `casty members add {server.node_id}`"
    )


def _names(servers: Iterable[ServerId]) -> str:
    return ", ".join(map(str, servers))
