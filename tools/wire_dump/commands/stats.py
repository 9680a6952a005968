"""`wire-dump stats`: reports frame counts and sizes by type, and response latencies."""

import argparse
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from math import log
from typing import Any, Final

from conformance.console import json_text
from conformance.trace.record import Closed, Opened
from conformance.wire.problem import PayloadError
from wire_dump.calls.pairing import Call, CallTracker
from wire_dump.commands.show import status_of
from wire_dump.read.events import BadBytes, Event, FrameEvent
from wire_dump.select.filters import Filter, parse
from wire_dump.select.selection import opened, selector
from wire_dump.terminal import print_lines

PAIRS_MAX: Final = 1024
_PRECISION: Final = log(1.02)
"""The logarithm of the ratio between adjacent latency buckets, which makes percentiles accurate to 2 %."""
_TIME_MIN: Final = 1e-6


def stats(parsed: argparse.Namespace) -> int:
    """Print the input's statistics as tables or JSON, and return the exit status."""
    totals = Totals(None if parsed.filter is None else parse(parsed.filter), parsed.since, parsed.until)
    with opened(parsed, selects=False) as (source, counter):
        # Pair first: a filter may drop a call's response, and redaction erases what identifies a call.
        for event in selector(parsed)(totals.pair(source.events)):
            totals.add(event)
        totals.finish(has_ended=counter.has_ended)
        if parsed.output == "json":
            print(json_text(totals.as_object()))
        else:
            print_lines(totals.lines())
        return status_of(parsed, counter)


@dataclass(slots=True)
class Sizes:
    """The number of frames in a group, and their total, minimum and maximum size in bytes."""

    count: int = 0
    bytes: int = 0
    minimum: int = 0
    maximum: int = 0

    def add(self, size: int) -> None:
        """Record a frame of `size` bytes."""
        self.minimum = size if not self.count else min(self.minimum, size)
        self.count += 1
        self.bytes += size
        self.maximum = max(self.maximum, size)


@dataclass(slots=True)
class Latencies:
    """A histogram of response latencies, with logarithmic buckets."""

    count: int = 0
    maximum: float = 0.0
    buckets: dict[int, int] = field(default_factory=dict[int, int])

    def add(self, seconds: float) -> None:
        """Record the latency of one response."""
        bucket = round(log(max(seconds, _TIME_MIN) / _TIME_MIN) / _PRECISION)
        self.buckets[bucket] = self.buckets.get(bucket, 0) + 1
        self.count += 1
        self.maximum = max(self.maximum, seconds)

    def percentile(self, quantile: float) -> float:
        """Return the latency in seconds at a quantile between 0 and 1, accurate to 2 %."""
        left = quantile * self.count
        for bucket in sorted(self.buckets):
            left -= self.buckets[bucket]
            if left <= 0:
                return min(self.maximum, _TIME_MIN * 1.02**bucket)
        return self.maximum


class Totals:
    """Traffic statistics for a whole input, accumulated in bounded memory.

    The arguments select the calls that count, by their requests.
    """

    def __init__(
        self, wanted: Filter | None = None, since: float | None = None, until: float | None = None
    ) -> None:
        self.types: dict[str, Sizes] = {}
        self.pairs: dict[tuple[str, str], Sizes] = {}
        self.latencies: dict[str, Latencies] = {}
        self.connections = self.resets = self.bad_regions = self.malformed = self.unanswered = 0
        self.first: float | None = None
        self.last = 0.0
        self._calls = CallTracker(wanted)
        self._since = since
        self._until = until

    def pair(self, events: Iterable[Event]) -> Iterator[Event]:
        """Yield all events of an input, while counting its calls."""
        for event in events:
            for call in self._calls.add(event):
                self._call(call)
            yield event

    def add(self, event: Event) -> None:
        """Count one selected event."""
        self.first = event.time if self.first is None else min(self.first, event.time)
        self.last = max(self.last, event.time)
        match event:
            case FrameEvent():
                self._frame(event)
            case Opened():
                self.connections += 1
            case Closed(_, _, _, how):
                self.resets += how == "reset"
            case BadBytes():
                self.bad_regions += event.serious
            case _:
                pass

    def finish(self, *, has_ended: bool = True) -> None:
        """Count the unfinished calls. Unless the input has ended, their responses may only be unread."""
        for call in self._calls.finish():
            if has_ended or call.is_answered:
                self._call(call)

    def _frame(self, event: FrameEvent) -> None:
        self.types.setdefault(event.frame.kind, Sizes()).add(event.size)
        pair = (event.source or "?", event.target or "?")
        if pair in self.pairs or len(self.pairs) < PAIRS_MAX:
            self.pairs.setdefault(pair, Sizes()).add(event.size)
        self.malformed += isinstance(event.decoded, PayloadError)

    def _call(self, call: Call) -> None:
        if not call.is_selected(self._since, self._until):
            return
        if not call.is_answered:
            self.unanswered += not call.request.is_long_poll
        elif call.seconds >= 0:
            self.latencies.setdefault(call.request.group, Latencies()).add(call.seconds)

    @property
    def seconds(self) -> float:
        """The time from the first event to the last, in seconds."""
        return self.last - (self.first or 0.0)

    def lines(self) -> Iterator[str]:
        """Yield the statistics as lines of text tables."""
        frames = sum(sizes.count for sizes in self.types.values())
        size = sum(sizes.bytes for sizes in self.types.values())
        yield f"{frames:,} frames, {size:,} bytes, {self.connections:,} connections in {self.seconds:,.3f} s"
        yield ""
        yield f"{'type':<22}{'frames':>10}{'bytes':>15}{'min':>11}{'mean':>11}{'max':>11}"
        for name, sizes in sorted(self.types.items(), key=lambda item: (-item[1].count, item[0])):
            mean = sizes.bytes / sizes.count
            totals = f"{sizes.count:>10,}{sizes.bytes:>15,}"
            yield f"{name:<22}{totals}{sizes.minimum:>11,}{mean:>11,.0f}{sizes.maximum:>11,}"
        if self.latencies:
            yield ""
            yield f"{'response latency (ms)':<43}{'count':>9}{'p50':>9}{'p99':>9}{'max':>10}"
            for name, times in sorted(self.latencies.items(), key=lambda item: -item[1].count):
                p50 = times.percentile(0.5) * 1000
                p99 = times.percentile(0.99) * 1000
                yield f"{name:<43}{times.count:>9,}{p50:>9.2f}{p99:>9.2f}{times.maximum * 1000:>10.2f}"
        yield ""
        yield f"{'from → to':<32}{'frames':>11}{'bytes':>15}"
        for (source, target), sizes in sorted(self.pairs.items()):
            yield f"{f'{source} → {target}':<32}{sizes.count:>11,}{sizes.bytes:>15,}"
        yield ""
        yield (
            f"unanswered {self.unanswered:,}, malformed {self.malformed:,}, resets {self.resets:,}, "
            f"unreadable regions {self.bad_regions:,}"
        )

    def as_object(self) -> dict[str, Any]:
        """Return the statistics as a JSON object, with times in seconds."""
        return {
            "seconds": round(self.seconds, 6),
            "connections": self.connections,
            "resets": self.resets,
            "malformed": self.malformed,
            "troubles": self.bad_regions,
            "unanswered": self.unanswered,
            "types": {
                name: {"frames": s.count, "bytes": s.bytes, "least": s.minimum, "most": s.maximum}
                for name, s in sorted(self.types.items())
            },
            "latencies": {
                name: {
                    "count": t.count,
                    "p50": round(t.percentile(0.5), 6),
                    "p99": round(t.percentile(0.99), 6),
                    "most": round(t.maximum, 6),
                }
                for name, t in sorted(self.latencies.items())
            },
            "pairs": [
                {"src": source, "dst": target, "frames": s.count, "bytes": s.bytes}
                for (source, target), s in sorted(self.pairs.items())
            ],
        }
