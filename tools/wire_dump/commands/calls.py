"""`wire-dump calls`: prints a line for each ask, forwarded append and call to a replicated actor."""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Iterator
from itertools import groupby, islice
from typing import Any, Final

from conformance.console import json_text
from wire_dump.calls.pairing import Call, CallTracker
from wire_dump.commands.show import status_of
from wire_dump.read.events import Event
from wire_dump.select.filters import Filter, parse
from wire_dump.select.redaction import HIDDEN
from wire_dump.select.selection import opened
from wire_dump.terminal import complain, printable

_HEADINGS: Final = ("time", "ms", "caller → callee", "kind", "actor", "message", "outcome")
_WIDTHS: Final = (10, 9, 24, 7, 16, 16)
_WIDTH_MAX: Final = 48
"""The width up to which a column grows to fit the longest text so far."""


def calls(parsed: argparse.Namespace) -> int:
    """Print the selected calls as they end, and return the exit status."""
    wanted = None if parsed.filter is None else parse(parsed.filter)
    # The options select calls. If they dropped frames, a call whose response they hide would seem unanswered.
    with opened(parsed, selects=False) as (source, counter):
        found = (call for call in _calls_in(source.events, wanted) if _is_selected(call, parsed))
        shown = islice(map(_redacted, found) if parsed.redact else found, parsed.count)
        lines = map(json_text, map(_object, shown)) if parsed.output == "json" else _table(shown)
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
    if not (call.request.kind and call.is_wanted):
        return False
    if parsed.slower_than is not None and (call.request.is_long_poll or call.seconds <= parsed.slower_than):
        return False
    return (parsed.since is None or call.start >= parsed.since) and (
        parsed.until is None or call.start <= parsed.until
    )


def _redacted(call: Call) -> Call:
    # An address may itself be sensitive, and so may the first item of a list, which serves as its type.
    call.request = call.request._replace(actor=HIDDEN, message_type=HIDDEN)
    return call


def _table(found: Iterable[Call]) -> Iterator[str]:
    widths = list[int](_WIDTHS)
    yield _row(_HEADINGS, widths)
    for call in found:
        cells = [printable(cell) for cell in _cells(call)]
        widths = [max(width, min(len(cell), _WIDTH_MAX)) for width, cell in zip(widths, cells, strict=False)]
        yield _row(cells, widths)


def _row(cells: Iterable[str], widths: list[int]) -> str:
    time, millis, *texts, outcome = cells
    padded = [text.ljust(width) for text, width in zip(texts, widths[2:], strict=True)]
    return "  ".join([time.rjust(widths[0]), millis.rjust(widths[1]), *padded, outcome])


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
