"""`wire-dump calls`: prints a line for each ask, forwarded append and call to a replicated actor."""

import argparse
from collections.abc import Iterable, Iterator
from itertools import chain, groupby, islice
from typing import Any, Final

from conformance.console import json_text
from wire_dump.calls.pairing import DISCONNECTED, Call, CallTracker
from wire_dump.commands.show import status_of
from wire_dump.read.events import Event
from wire_dump.select.filters import Filter, parse_for_calls
from wire_dump.select.redaction import HIDDEN
from wire_dump.select.selection import opened
from wire_dump.terminal import complain, printable

_HEADINGS: Final = ("time", "ms", "caller → callee", "kind", "actor", "message", "outcome")
_WIDTHS: Final = (10, 9, 24, 7, 16, 16)
_WIDTH_MAX: Final = 48
"""The width up to which a column grows to fit its longest text."""
_MEASURED_ROWS: Final = 1000
"""The number of rows that are read ahead to choose the widths."""


def calls(parsed: argparse.Namespace) -> int:
    """Print the selected calls as they end, and return the exit status."""
    wanted = None if parsed.filter is None else parse_for_calls(parsed.filter)
    # The options select calls. If they dropped frames, a call whose response they hide would seem unanswered.
    with opened(parsed, selects=False) as (source, counter):
        found = (call for call in _calls_in(source.events, wanted) if _is_selected(call, parsed))
        shown = islice(map(_redacted, found) if parsed.redact else found, parsed.count)
        # A pipe may be live, and reading ahead would hold its calls back.
        measured = 0 if source.data and source.data.pipe else _MEASURED_ROWS
        lines = map(json_text, map(_object, shown)) if parsed.output == "json" else _table(shown, measured)
        for line in lines:
            print(line)
        if counter.unreadable:
            complain(
                "wire-dump: parts of the input are unreadable, so calls may be missing or seem unanswered; "
                "`wire-dump show` says where"
            )
        return status_of(parsed, counter)


def _calls_in(events: Iterable[Event], wanted: Filter | None) -> Iterator[Call]:
    tracker = CallTracker(wanted)
    for event in events:
        yield from tracker.add(event)
    yield from tracker.finish()


def _is_selected(call: Call, parsed: argparse.Namespace) -> bool:
    if not (call.request.kind and call.is_selected(parsed.since, parsed.until)):
        return False
    return parsed.slower_than is None or (not call.request.is_long_poll and call.seconds > parsed.slower_than)


def _redacted(call: Call) -> Call:
    # An address may itself be sensitive, and so may the first item of a list, which serves as its type.
    call.request = call.request._replace(actor=HIDDEN, message_type=HIDDEN)
    call.outcome = _status_only(call.outcome)
    call.earlier_attempts = [(callee, _status_only(outcome)) for callee, outcome in call.earlier_attempts]
    return call


def _status_only(outcome: str) -> str:
    """Hide what follows the status of a failure, because it may quote the response."""
    status, _, detail = outcome.partition(" ")
    is_safe = not detail or outcome == DISCONNECTED or outcome.startswith("ok index=")
    return outcome if is_safe else f"{status} {HIDDEN}"


def _table(found: Iterable[Call], measured: int) -> Iterator[str]:
    """Yield the heading and the rows, in columns that fit the first `measured` rows."""
    rows = ([printable(cell) for cell in _cells(call)] for call in found)
    ahead = list(islice(rows, measured))
    widths = [
        max([width, *(min(len(cells[column]), _WIDTH_MAX) for cells in ahead)])
        for column, width in enumerate(_WIDTHS)
    ]
    yield _row(_HEADINGS, widths)
    for cells in chain(ahead, rows):
        yield _row(cells, widths)


def _row(cells: Iterable[str], widths: list[int]) -> str:
    """Format a row. A text that is too long takes the padding of the next ones, so the rest lines up again."""
    time, millis, *texts = cells
    line = f"{time:>{widths[0]}}  {millis:>{widths[1]}}"
    for column, text in enumerate(texts, 2):
        start = sum(widths[:column]) + 2 * column
        line = f"{line}  ".ljust(start) + text
    return line


def _cells(call: Call) -> list[str]:
    request = call.request
    outcome = call.outcome + " (long poll)" * request.is_long_poll
    if call.earlier_attempts:
        runs = [(callee, text, len(list(run))) for (callee, text), run in groupby(call.earlier_attempts)]
        outcome += ", after " + ", ".join(
            f"{callee or '?'}: {text}" + f" {count} times" * (count > 1) for callee, text, count in runs
        )
    return [
        f"{call.start:.6f}",
        f"{'' if call.is_answered else '>'}{call.seconds * 1000:.1f}",
        f"{call.caller or '?'} → {call.callee or '?'}",
        request.kind,
        request.actor or "-",
        request.message_type or "-",
        f"{outcome}  #{call.frame}",
    ]


def _object(call: Call) -> dict[str, Any]:
    request = call.request
    return {
        "time": round(call.start, 9),
        "seconds": round(call.seconds, 9),
        "src": call.caller,
        "dst": call.callee,
        "kind": request.kind,
        "actor": request.actor,
        "message": request.message_type,
        "outcome": call.outcome,
        "answered": call.is_answered,
        "long_poll": request.is_long_poll,
        "earlier_attempts": [{"dst": callee, "outcome": text} for callee, text in call.earlier_attempts],
        "number": call.frame,
    }
