"""Formats the last messages before a failure for the console, one per line."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import Final

from conformance.trace.record import Record, Sent
from conformance.wire.describe import summary
from conformance.wire.frame import Frame
from conformance.wire.message import Message, PayloadError, decode

LINES_MAX: Final = 6
CHARACTERS_MAX: Final = 300
"""Of each line."""
_LOOKED_AT: Final = 400
"""Records that are decoded at most."""
_GROUP_MAX: Final = 4
_VARYING: Final = re.compile(r"^[\d.]+s | seq=\d+")
_QUIET: Final = frozenset({"PING", "HEARTBEAT", "PEER_LIST.hello", "PEER_LIST.peers"})


def last_messages(records: Sequence[Record], nodes: Collection[str], keep: Frame | None = None) -> list[str]:
    """The last messages of these records, oldest first, such as ``0.28s n3→n1 VOTE_REQUEST term=3``.

    The times are seconds after the start of the case. `nodes` are those under test. Leaves out routine, unless
    it is the frame `keep`: hellos, peer lists, pings, the heartbeats of `nodes` with their answers, and
    requests of term 0, with which cases wait for earlier answers.
    """
    lines, beats = list[str](), set[tuple[int, object]]()
    for record in records[-_LOOKED_AT:]:
        if not isinstance(record, Sent):
            continue
        try:
            message = decode(record.frame)
        except PayloadError as error:
            text = f"a malformed {record.frame.kind}: {error}"
        else:
            request = record.connection, message.get("seq")
            if message.kind == "APPEND_ENTRIES_REQ" and record.source in nodes and not message["entries"]:
                beats.add(request)
            if _is_routine(message, is_beat=request in beats) and record.frame is not keep:
                continue
            text = summary(message)
        line = f"{record.time:.2f}s {record.source or '?'}→{record.target or '?'} {text}"
        lines.append(line if len(line) <= CHARACTERS_MAX else f"{line[:CHARACTERS_MAX]}…")
    return folded(lines)[-LINES_MAX:]


def folded(lines: Sequence[str]) -> list[str]:
    """The lines, with one line for the repetitions of each group. Times and `seq` may differ. The last line
    stays, because it shows the failure."""
    keys, result, at = [_VARYING.sub("", line) for line in lines[:-1]], list[str](), 0
    while at < len(keys):
        for size in range(1, _GROUP_MAX + 1):
            group, times = keys[at : at + size], 1
            while keys[at + times * size : at + (times + 1) * size] == group:
                times += 1
            if times > 2:
                what = "this" if size == 1 else f"these {size}"
                result += [*lines[at : at + size], f"… {what} again, {times - 1} times"]
                at += times * size
                break
        else:
            result.append(lines[at])
            at += 1
    return [*result, *lines[-1:]]


def _is_routine(message: Message, *, is_beat: bool) -> bool:
    match message.kind:
        case "APPEND_ENTRIES_REQ":
            return is_beat
        case "APPEND_ENTRIES_RES":
            return is_beat and bool(message["success"] and message["term"] == message["request_term"])
        case "VOTE_REQUEST":
            return bool(message["term"] == 0)
        case "VOTE_RESPONSE":
            return bool(message["request_term"] == 0)
        case _:
            return message.kind in _QUIET
