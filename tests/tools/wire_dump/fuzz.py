"""A fuzzer for wire-dump. Run it with `python -m tests.tools.wire_dump.fuzz --inputs 1000000`.

It mutates valid inputs and reads them with random options. An input fails if it raises an exception, takes
longer than `SECONDS_MAX`, or produces a line with an unescaped control character. The seed and the input's
number reproduce it.
"""

import argparse
import io
import json
import random
import signal
import time
from collections import Counter
from collections.abc import Generator, Sequence
from contextlib import contextmanager, nullcontext
from types import FrameType
from typing import Final

import pytest

from conformance.console import complain, program
from conformance.trace.invariants import Checker, attribution
from conformance.trace.timeline import build_timeline
from conformance.trace.timeline_rows import Arrow
from conformance.wire.message import check as problems_of
from tests.tools.wire_dump.damage import damaged_input, mutate
from tests.tools.wire_dump.valid_frames import some_frames
from wire_dump.calls import pairing
from wire_dump.commands import stats
from wire_dump.commands.stats import Totals
from wire_dump.errors import FilterError, UsageError
from wire_dump.json_frames import frame_object, frame_of
from wire_dump.output import writer
from wire_dump.read import connections, fragments, naming, ordering, reassembly, stream, traces
from wire_dump.read.events import Event, FrameEvent, records
from wire_dump.read.input import Input
from wire_dump.read.naming import parse_names
from wire_dump.read.sources import Kind, source_of
from wire_dump.select.filters import parse
from wire_dump.select.redaction import parse_redactions, redacted
from wire_dump.text import Style

SECONDS_MAX: Final = 5.0
"""The CPU time limit per input, which is a hundred times what the slowest valid input takes."""
_FORMS: Final = (
    "text",
    "json",
    "hex",
    "fields=time,src,type,term,entries.kind,message.op,error",
    "fields=number,conn,dst,kind,name,size,offset,fate,rule,value,entries,vote_granted,cluster_id,text",
)
_EXPRESSIONS: Final = (
    "type==AE and term>=1",
    'entries.kind=="command" or not name~"n."',
    "message.amount<3",
    "term in (1, 2)",
    'dst != "n2" or conn == 0x1 or type == "ae"',
    'kind ~ "PEER" and (rule contains "PAY" or vote_granted != true)',
    'cluster_id ~ "00" or message == nil or entries > 1',
    "value contains 1 or last_log_index == term or type in (RV, VR)",
    "(" * 100 + "term",
)
_REDACTIONS: Final[tuple[list[str], ...]] = (["$kv.value"], ["*.*"], ["counter.amount", "$kv.op"], [])


def read(rng: random.Random, data: bytes) -> int:
    """Read and format an input with random options, check the output, and return the number of events."""
    with _lower_limits() if rng.random() < 0.1 else nullcontext():
        return _read(rng, data)


def _read(rng: random.Random, data: bytes) -> int:
    kind = rng.choice(tuple(Kind)) if rng.random() < 0.03 else None
    names = {rng.choice(("10.0.0.1:8001", "8001")): "n7"} if rng.random() < 0.1 else None
    source = source_of(Input(io.BytesIO(data)), kind=kind, resync=rng.random() < 0.3, names=names)
    events: list[Event] = list(source.events)
    style = Style(
        rng.random() < 0.5, rng.randrange(5), rng.choice(("rel", "abs", "delta")), rng.choice((None, 20))
    )
    out = writer(rng.choice(_FORMS), style, source.clock)
    for event in events:
        for line in out.lines(event):
            assert "\n" not in line, line
            assert style.colour or "\x1b" not in line, line
    if rng.random() < 0.3:
        _read_further(rng, events)
    return len(events)


_LOW: Final = (
    (connections, "CONNECTIONS_MAX", 1),
    (connections, "BUFFERED_BYTES_MAX", 60),
    (reassembly, "WAITING_BYTES_MAX", 100),
    (reassembly, "WINDOW_BYTES_MAX", 100),
    (fragments, "UNFINISHED_MAX", 1),
    (stream, "SEARCHED_BYTES_MAX", 100),
    (naming, "KNOWN_MAX", 1),
    (traces, "CONNECTIONS_MAX", 1),
    (pairing, "IN_FLIGHT_MAX", 1),
    (ordering, "QUEUED_MAX", 1),
    (stats, "PAIRS_MAX", 1),
    (attribution, "CONNECTIONS_MAX", 1),
    (naming, "LOOK_AHEAD_EVENTS", 1),
)


@contextmanager
def _lower_limits() -> Generator[None]:
    """Temporarily lower wire-dump's memory limits, so that small inputs reach them."""
    with pytest.MonkeyPatch.context() as patch:
        for module, name, value in _LOW:
            patch.setattr(module, name, value)
        yield


def _read_further(rng: random.Random, events: list[Event]) -> None:
    wanted = parse(rng.choice(_EXPRESSIONS[:-1]))
    totals = Totals(wanted)
    checker = Checker(complete=rng.random() < 0.5)
    for event in totals.pair(events):
        wanted(event)
        totals.add(event)
    totals.finish()
    list(totals.lines())
    json.dumps(totals.as_object())
    for record in records(events):
        try:
            checker.feed(record)
        except ValueError:
            pass  # a malformed trace event
    timeline = build_timeline(records(events), everything=rng.random() < 0.5)
    assert all(row.source in timeline.nodes for row in timeline.rows if isinstance(row, Arrow))
    for event in events:
        if isinstance(event, FrameEvent):
            problems_of(event.frame, first=rng.choice((None, True, False)))
            again = frame_of(json.loads(json.dumps(frame_object(event.frame))))
            assert again.type == event.frame.type
    list(redacted(events, parse_redactions(rng.choice(_REDACTIONS))))


def fuzz_filter(rng: random.Random) -> None:
    """Parse a mutated filter expression, which may fail only with FilterError."""
    text = mutate(rng, rng.choice(_EXPRESSIONS).encode(), rng.randint(0, 2)).decode("utf-8", "replace")
    try:
        parse(text)
    except FilterError:
        pass


def fuzz_arguments(rng: random.Random) -> None:
    """Parse a mutated JSON frame and `--names` value, which may fail only with a usage or JSON error."""
    text = json.dumps(frame_object(rng.choice(some_frames(rng))))
    try:
        frame_of(json.loads(mutate(rng, text.encode(), rng.randint(1, 2)).decode("utf-8", "replace")))
        parse_names(mutate(rng, b"n1=127.0.0.1:1,n2=2", 1).decode("utf-8", "replace"))
    except UsageError, json.JSONDecodeError:
        pass


@program
def main(arguments: Sequence[str] | None = None) -> int:
    """Run the fuzzer. At the first failure, print the seed and the input's number, and return exit status 1."""
    parser = argparse.ArgumentParser(prog="tests.tools.wire_dump.fuzz", description=__doc__, allow_abbrev=False)
    parser.add_argument("--inputs", type=int, default=10_000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--first", type=int, default=0, help="the number of the first input")
    parsed = parser.parse_args(arguments)
    signal.signal(signal.SIGPROF, _hang)
    counts: Counter[str] = Counter()
    began = time.monotonic()
    for number in range(parsed.first, parsed.first + parsed.inputs):
        problem = try_one(parsed.seed, number, counts)
        if problem:
            print(f"seed {parsed.seed}, input {number}: {problem}")
            return 1
        if number % 50_000 == 49_999:
            complain(f"{number + 1:,} inputs, {time.monotonic() - began:.0f} s")
    print(
        f"{parsed.inputs:,} inputs, {counts['events']:,} events: no exception, none longer than {SECONDS_MAX} s"
    )
    return 0


def try_one(seed: int, number: int, counts: Counter[str]) -> str:
    """Generate and read one input. Return a description of its failure, or an empty string if it passed."""
    rng = random.Random(f"{seed}/{number}")
    signal.setitimer(signal.ITIMER_PROF, SECONDS_MAX)
    try:
        if number % 20 == 0:
            fuzz_filter(rng)
            fuzz_arguments(rng)
        counts["events"] += read(rng, damaged_input(rng))
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
    return ""


def _hang(number: int, frame: FrameType | None) -> None:
    raise TimeoutError(f"longer than {SECONDS_MAX} s")


if __name__ == "__main__":
    raise SystemExit(main())
