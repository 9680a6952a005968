"""The log lines for what the Raft core reports."""

import logging

import pytest

from casty.raft.messages import Refusal
from casty.raft.notices import (
    Campaigning,
    ChangeBegun,
    ChangeUndone,
    Following,
    InstallingSnapshot,
    Leading,
    MembersChanged,
    Notice,
    RequestRefused,
    SendingSnapshot,
    StepDownReason,
    SteppedDown,
    TransferringLeadership,
    WaitingToBeAdded,
)
from casty.raft.quorum import quorum_of
from casty.raft.types import Index, Term
from casty.raft_host.notices import log_line
from tests.raft.shorthand import N1, N2, N4, THREE, configuration

LINES: list[tuple[Notice, str]] = [
    (
        Campaigning(Term(3), quorum_of(configuration(3))),
        "INFO starting an election in term 3: 2 of 3 votes are needed",
    ),
    (Leading(Term(3)), "INFO leading in term 3"),
    (Following(N2, Term(3)), "INFO following n2/02020202 in term 3"),
    (
        SteppedDown(Term(3), StepDownReason.NO_MAJORITY),
        "WARNING stepping down in term 3: a majority of voters is not responding",
    ),
    (
        SteppedDown(Term(3), StepDownReason.DISK_STALLED),
        "WARNING stepping down in term 3: this node's disk is not responding",
    ),
    (
        SteppedDown(Term(3), StepDownReason.DISK_OVERTAKEN),
        "WARNING stepping down in term 3: this node's disk is slower than those of a majority",
    ),
    (
        RequestRefused(N2, Refusal("BAD_PAYLOAD", "APPEND-9", "index 0 with term 1")),
        "WARNING rejected a request from n2/02020202: index 0 with term 1 [BAD_PAYLOAD, APPEND-9]",
    ),
    (SendingSnapshot(N2, Index(9)), "INFO sending the snapshot up to entry 9 to n2/02020202"),
    (InstallingSnapshot(Index(9), 12_345), "INFO installing the snapshot up to entry 9: 12,345 bytes"),
    (TransferringLeadership(N2), "INFO transferring leadership to n2/02020202"),
    (
        SteppedDown(Term(3), StepDownReason.REMOVED),
        "WARNING stepping down in term 3: this node is no longer a voter",
    ),
    (
        ChangeBegun((N4,), (N2,)),
        "INFO changing the membership: add n4/04040404, remove n2/02020202",
    ),
    (
        ChangeUndone((N4,)),
        "WARNING n4/04040404 did not become voters: they did not catch up, or the leader changed",
    ),
    (
        MembersChanged(N1, configuration(3), configuration(2)),
        "INFO the voters of the cluster are now n1/01010101, n2/02020202",
    ),
    (
        MembersChanged(THREE[2], configuration(3), configuration(2)),
        "WARNING the voters of the cluster are now n1/01010101, n2/02020202. This node was removed: it no "
        "longer receives the log",
    ),
    (
        WaitingToBeAdded(N4, THREE),
        "WARNING n4/04040404 is new or has lost its data, and waits to be added to the same cluster as "
        "n1/01010101, n2/02020202, n3/03030303: if it has lost its data, run `casty members replace n4`; "
        "if it is new, run `casty members add n4`",
    ),
]


@pytest.mark.parametrize(("notice", "wanted"), LINES, ids=[type(notice).__name__ for notice, _ in LINES])
def test_each_raft_notice_is_logged_as_one_clear_line(notice: Notice, wanted: str) -> None:
    line = log_line(notice)
    assert f"{logging.getLevelName(line.level)} {line.text}" == wanted


def test_log_deduplication_ignores_text_that_a_peer_controls() -> None:
    """ERROR-3: Refusals that differ only in their text share one deduplication key, so a peer cannot
    flood the log.
    """
    lines = [log_line(RequestRefused(N2, Refusal("CODE", "RULE-1", text))) for text in ("one", "two")]
    assert lines[0].text != lines[1].text
    assert lines[0].about == lines[1].about
