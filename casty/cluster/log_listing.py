"""Describes a member's log entries for `casty log`.

Nothing here runs the application's code or waits for the apply callback, so it works on a halted member.
"""

from typing import Final, TypedDict

from casty.raft.types import Entry, EntryKind, Index
from casty.raft_host.apply.skips import Skips
from casty.raft_host.command_headers import Header, split_header
from casty.raft_host.command_results import Status
from casty.raft_host.entries import MARK, is_batch, value_of
from casty.raft_host.host import RaftHost
from casty.serialization.packing import ScalarReader

COMMAND_BYTES_MAX: Final = 24 << 10
"""A larger command is listed only with its size."""
PAGE_BYTES: Final = 32 << 10
"""A page ends once it has this size. With one more command, it still fits in the smallest frame."""

_ROW_BYTES: Final = 128
"""An upper bound on the size of a listed entry without its command."""

_NOT_RUN: Final = {Status.KEY_REUSED: "key reused", Status.OVERTAKEN: "overtaken", Status.EXPIRED: "expired"}
"""The outcome of a command that did not run, by its status. With any other status, an earlier entry has run."""


class LogRow(TypedDict):
    """One entry in a page of the log."""

    index: int
    term: int
    kind: str
    """One of "command", "session", "batch", "members" and "noop"."""
    time: int
    """Milliseconds since 1970, or 0 if the entry has no time."""
    size: int
    command: bytes | None
    """The encoded command, or None if the entry has none, or it is too large or unreadable."""
    outcome: str | None


async def read_page(host: RaftHost, first: int, last: int) -> list[LogRow]:
    """Describe the first entries from `first` to `last` that are still in the log, as many as fit in a page."""
    raft = host.raft
    if raft is None:
        raise RuntimeError("Raft is not running on this node")
    log = raft.log
    start = Index(max(first, log.base_index + 1))
    end = min(last, log.last_index)
    if start > end:
        return []
    # A later commit index could cover an entry that has replaced the one that is read here.
    committed = raft.commit_index
    if start > log.memory_base:
        entries = log.batch(start, PAGE_BYTES)
    else:
        entries = await host.log_storage.entries(start, PAGE_BYTES)
        if not entries:
            raise RuntimeError(f"a snapshot has just replaced entry {start}; try again")
    skips = Skips(host.node.options.skip_entries)
    rows: list[LogRow] = []
    size = 0
    for number, entry in enumerate(entries[: end - start + 1], start):
        index = Index(number)
        row, header = _describe(index, entry)
        if index > committed:
            row["outcome"] = "uncommitted"
        elif skips.names(index) or row["command"] == b"":  # a restore keeps only the header of such a command
            row["outcome"] = "skipped"
        elif row["kind"] == "command":
            row["outcome"] = _outcome(host, index, header)
        rows.append(row)
        size += _ROW_BYTES + len(row["command"] or b"")
        if size >= PAGE_BYTES:
            break
    return rows


def _describe(index: Index, entry: Entry) -> tuple[LogRow, Header | None]:
    """Return an entry's row without its outcome, and its header, if it has a readable one."""
    row = LogRow(
        index=index,
        term=entry.term,
        kind=str(entry.kind),
        time=0,
        size=len(entry.data),
        command=None,
        outcome=None,
    )
    if entry.kind is not EntryKind.COMMAND:
        return row, None
    if is_batch(entry):
        row["kind"] = "batch"
        row["time"] = _time_of_batch(entry.data)
        return row, None
    _, data, is_strict = value_of(index, entry)
    try:
        header, data = split_header(data) if is_strict else (None, data)
    except ValueError:  # this may be the very entry that the operator is looking for
        return row, None
    if header is not None:
        row["time"] = header.time
    if header is not None and header.capacity:
        row["kind"] = "session"
    elif len(data) <= COMMAND_BYTES_MAX:
        row["command"] = data
    return row, header


def _time_of_batch(data: bytes) -> int:
    """Return the time that follows a batch's two revisions, or 0 if it is malformed."""
    reader = ScalarReader(data[len(MARK) : _ROW_BYTES])  # unpacking the writes could block the event loop
    try:
        reader.array_length()
        *_, time = (reader.scalar() for _ in range(3))
    except Exception:  # msgpack raises several unrelated types
        return 0
    return time if type(time) is int else 0


def _outcome(host: RaftHost, index: Index, header: Header | None) -> str:
    """Return what this member has done with a committed command that it was not told to skip."""
    applier = host.applier
    # A member that the others overrule halts after the entry at fault, so only the reason tells which it is.
    if applier.is_halted and (applier.missing or "").startswith(f"entry {index} "):
        return "halted"
    if index > applier.last_applied:
        return "pending"
    if (status := applier.not_run.status_at(index)) is not None:
        return _NOT_RUN.get(status, "duplicate")
    is_rejected = applier.outcomes.is_rejected(index)
    if is_rejected:
        return "rejected"
    # The record of outcomes counts a copy that did not run as accepted.
    may_be_copy = header is not None and bool(header.session) and index <= applier.not_run.start
    return "unknown" if is_rejected is None or may_be_copy else "accepted"
