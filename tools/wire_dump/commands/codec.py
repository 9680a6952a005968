"""The `decode` and `encode` commands, which convert hex to readable frames and JSON to hex."""

import argparse
import io
import json
import sys
from collections.abc import Iterable, Iterator
from typing import Any

from conformance.wire.message import check as problems_of
from conformance.wire.problem import PayloadError
from wire_dump.arguments import EXIT_FOUND, EXIT_UNREADABLE
from wire_dump.commands.show import style_of, write
from wire_dump.errors import JsonError
from wire_dump.json_frames import frame_of
from wire_dump.output import writer
from wire_dump.read.events import Event, FrameEvent
from wire_dump.read.input import Input
from wire_dump.read.sources import Kind, Source, open_source, source_of
from wire_dump.select.actors import ActorTracker
from wire_dump.select.redaction import parse_redactions, redacted
from wire_dump.select.selection import InputCounter
from wire_dump.terminal import complain


def decode(parsed: argparse.Namespace) -> int:
    """Print the frames given as hex.

    Returns:
        The exit status: 2 if there are unreadable bytes or no frames, 1 if a frame is invalid, and 0 otherwise.
    """
    if parsed.hex == ["-"]:
        with open_source("-") as source:
            return _decode(source, parsed)
    text = " ".join(parsed.hex).encode()
    return _decode(source_of(Input(io.BytesIO(text)), kind=Kind.HEX), parsed)


def _decode(source: Source, parsed: argparse.Namespace) -> int:
    counter = InputCounter(source)
    broken = list[int]()
    events = _watched(ActorTracker().label_all(counter.over(source.events)), broken)
    redactions = parse_redactions(parsed.redact)
    out = writer(parsed.output, style_of(parsed), source.clock)
    write(redacted(events, redactions) if redactions else events, out)
    if not counter.frames and not counter.unreadable:
        complain("wire-dump: no frame to decode")
        return EXIT_UNREADABLE
    return EXIT_UNREADABLE if counter.unreadable else EXIT_FOUND if broken else 0


def _watched(events: Iterable[Event], broken: list[int]) -> Iterator[Event]:
    for event in events:
        if isinstance(event, FrameEvent) and isinstance(event.decoded, PayloadError):
            broken.append(event.number)
        yield event


def encode(parsed: argparse.Namespace) -> int:
    """Print the encoding of each frame given as JSON, and return the exit status.

    A frame that violates the specification is still printed, but the violated rule is reported on standard
    error and the status is 1.
    """
    broken = False
    for where, value in _objects(parsed.json):
        try:
            frame = frame_of(value)
        except JsonError as error:
            raise JsonError(f"{where}{error}") from None
        for problem in problems_of(frame):
            complain(f"wire-dump: {where}{problem}")
            broken = True
        if parsed.output == "raw":
            sys.stdout.buffer.write(frame.encode())
        else:
            print(frame.encode().hex())
    return EXIT_FOUND if broken else 0


def _objects(text: str) -> Iterator[tuple[str, Any]]:
    """Yield each JSON value to encode, preceded by a prefix that locates it in error messages.

    If `text` is "-", read one value per line of standard input, as UTF-8 regardless of the locale.
    """
    if text != "-":
        yield "", _parsed(text, "")
        return
    for number, data in enumerate(sys.stdin.buffer, 1):
        if data.strip():
            where = f"line {number}: "
            try:
                value = _parsed(data.decode(), where)
            except UnicodeDecodeError as error:
                wrong = f"byte {data[error.start]:02x} in column {error.start + 1}"
                raise JsonError(f"{where}expected UTF-8, got {wrong}") from None
            if not isinstance(value, dict) or "type" in value:  # `-o json` also writes objects without frames
                yield where, value


def _parsed(text: str, where: str) -> Any:
    # An array is recognized by its first character, because it often continues on further lines.
    if text.lstrip().startswith("["):
        raise JsonError(
            f"{where}expected an object with type, name and payload; got a JSON array. "
            "Pass one object per line, as in `jq -c '.[]' FILE | wire-dump encode -`"
        )
    try:
        return json.loads(text.rstrip())
    except json.JSONDecodeError as error:
        line = text.split("\n")[error.lineno - 1].rstrip()
        start = max(0, error.colno - 40)
        shown = f"{line[start : start + 80]}\n  {' ' * (error.colno - 1 - start)}^"
        raise JsonError(f"{where}not JSON: {error.msg} (column {error.colno})\n  {shown}") from None
    except RecursionError:
        raise JsonError(f"{where}nested too deeply") from None
    except ValueError:  # Python refuses integers of thousands of digits
        raise JsonError(f"{where}an integer does not fit 64 bits; write it as an $ext of code 13") from None
