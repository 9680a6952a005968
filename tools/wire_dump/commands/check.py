"""`wire-dump check`: runs the conformance suite's checks on an input and prints the violations."""

import argparse
import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator

from conformance.console import is_coloured, json_text
from conformance.outcome import State
from conformance.trace.invariants import Checker, Skipped, Violation
from conformance.trace.record import Marked, Raw
from conformance.wire.hexdump import hexdump
from conformance.wire.message import check as problems_of
from wire_dump.arguments import EXIT_FOUND, EXIT_UNREADABLE
from wire_dump.read.cases import CASE_FILE, CaseVerdict, read_verdict
from wire_dump.read.events import BadBytes, Event, FrameEvent, records
from wire_dump.read.sources import Kind, Source
from wire_dump.select.selection import InputCounter, opened
from wire_dump.terminal import complain, print_lines
from wire_dump.text import Style, TextWriter

_RECORD = re.compile(r"\brecord (\d+)\b")
LIVE_MARK = "live"
"""The event that starts a trace written by `wire-dump live`, and signals that earlier frames are missing."""
NON_FRAMES_MAX = 65_536
"""The number of non-frame records whose positions are remembered to compute frame numbers.

Up to twice as many are kept between cleanups. Violations omit the numbers of older frames.
"""


def check(parsed: argparse.Namespace) -> int:
    """Check the input against the protocol's invariants, and print the violations and what was not checked.

    Returns:
        The exit status: 1 if there are violations, 2 if the input has unreadable bytes or no frames, and 0
        otherwise.
    """
    # Without a trace's marks, the checker would blame the suite's scripted peers for their deliberate faults.
    with opened(parsed, keeps_marks=True) as (source, counter):
        lines = TextWriter(Style(is_coloured(parsed.color)), source.clock)
        omits_frames = parsed.filter is not None or bool(parsed.since)
        checker = _FrameChecker(source, complete=parsed.complete, omits_frames=omits_frames)
        as_json = parsed.output == "json"
        print_report = _print_json_lines if as_json else print_lines
        trusts_timing = source.kind is Kind.TRACE or parsed.complete
        # Frames that follow a gap may have been held back, so they cannot be compared with other streams.
        connections_with_gaps: set[int] = set()
        # Only the end of a capture shows whether it was merged from hosts whose clocks may differ.
        deferred: list[tuple[Violation, list[str]]] = []
        unproven: list[Violation] = []
        for event in source.events:
            if isinstance(event, BadBytes):
                connections_with_gaps.add(event.connection)
                if not as_json and not event.is_tls:
                    print(*lines.lines(event), sep="\n")
            for violation in checker.feed(event):
                if as_json:
                    report = [json_text(checker.as_object(violation))]
                else:
                    report = list(checker.as_lines(violation, event))
                if trusts_timing or not violation.relies_on_timing:
                    print_report(report)
                elif isinstance(event, FrameEvent) and event.connection in connections_with_gaps:
                    unproven.append(violation)
                else:
                    deferred.append((violation, report))
        for violation, report in deferred:
            if source.clock.is_ordered:
                print_report(report)
            else:
                unproven.append(violation)
        if unproven:
            checker.withdraw(unproven)
            complain(
                "wire-dump: W3 was not fully checked: a term seems to fall, but packets are missing or out of "
                "order; check the capture of a single host that lost no packets"
            )
        failed_case = _failed_case(parsed.files[0])
        if as_json:
            print_report([json_text(checker.summary_object(counter, failed_case))])
        else:
            print_report(checker.summary_lines(counter, failed_case))
        if checker.found:
            return EXIT_FOUND
        return EXIT_UNREADABLE if counter.unreadable or not counter.frames else 0


def _failed_case(path: str) -> CaseVerdict | None:
    """Return the verdict on the conformance case to which a file belongs, or None unless that case failed."""
    failures = {state.value for state in State if state.is_failure}
    verdict = read_verdict(path)
    return verdict if verdict is not None and verdict.state in failures else None


def _print_json_lines(lines: Iterable[str]) -> None:
    """Print lines of JSON, which are already escaped and must not be wrapped."""
    print(*lines, sep="\n")


class _FrameChecker:
    """An adapter for the conformance suite's `Checker` that reports frame numbers instead of record indexes."""

    def __init__(self, source: Source, *, complete: bool | None, omits_frames: bool) -> None:
        self._is_trace = source.kind is Kind.TRACE
        # If a filter hides an acknowledgment in a "complete" trace, a correct commit looks unjustified.
        self._complete = (self._is_trace and not omits_frames) if complete is None else complete
        self._complete_option = complete
        self._checker: Checker | None = None
        self._fed = 0
        self._non_frames: list[int] = []  # indexes of records that are not frames, from `_since` on
        self._non_frames_dropped = 0
        self._since = 0
        self._checked_frames = 0
        self.found = 0

    def withdraw(self, violations: list[Violation]) -> None:
        """Remove violations from the totals, along with the count of similar ones that were left out."""
        assert self._checker is not None, "only `feed` yields violations"
        self.found -= len(violations)
        for violation in violations:
            del self._checker.left_out_by_invariant[violation.invariant]

    def feed(self, event: Event) -> Iterator[Violation]:
        """Check one event, and yield the new violations that it reveals."""
        if self._checker is None:
            is_live = isinstance(event, Marked) and event.event == LIVE_MARK
            if is_live and self._complete_option is None:
                self._complete = False
            self._checker = Checker(complete=self._complete)
        if isinstance(event, FrameEvent):
            self._checked_frames += 1
        before = len(self._checker.violations)
        for record in records([event]):
            if isinstance(record, Raw) and not self._is_trace:
                continue  # gaps in a capture are not the node's fault
            if not isinstance(event, FrameEvent):
                self._remember(self._fed)
            self._fed += 1
            try:
                self._checker.feed(record)
            except ValueError:
                continue  # a trace event that the checker does not understand
        new = [violation for violation in self._checker.violations[before:] if not violation.harness]
        self.found += len(new)
        yield from new

    def _remember(self, index: int) -> None:
        self._non_frames.append(index)
        if len(self._non_frames) > 2 * NON_FRAMES_MAX:
            self._since = self._non_frames[NON_FRAMES_MAX]
            del self._non_frames[:NON_FRAMES_MAX]
            self._non_frames_dropped += NON_FRAMES_MAX

    def as_lines(self, violation: Violation, event: Event) -> Iterator[str]:
        """Format a violation as text, followed by a hex dump if the frame itself is malformed."""
        frames = " ".join(f"#{number}" for number in self._numbers(violation))
        rules = ", ".join(violation.rules)
        content = self._with_frames(violation.text)
        text = f"{violation.invariant} {violation.node or '?'}: {content} ({rules})"
        yield f"[{violation.time:11.6f}] {text}  {frames}".rstrip()
        if violation.invariant == "W12" and isinstance(event, FrameEvent):
            for problem in problems_of(event.frame)[:1]:
                shown = hexdump(event.frame.encode(), problem.start, problem.end, problem.path)
                yield from (f"    {line}" for line in shown.splitlines())

    def as_object(self, violation: Violation) -> dict[str, object]:
        """Return a violation as a JSON object."""
        return {
            "invariant": violation.invariant,
            "rules": list(violation.rules),
            "node": violation.node,
            "time": round(violation.time, 9),
            "frames": self._numbers(violation),
            "text": self._with_frames(violation.text),
        }

    def summary_object(self, counter: InputCounter, failed_case: CaseVerdict | None) -> dict[str, object]:
        """Return the totals, the skipped invariants and any failed case as a JSON object."""
        return {
            "frames": counter.frames,
            "violations": self.found,
            "left_out": self._checker.left_out if self._checker else 0,
            "unreadable": counter.unreadable,
            "skipped": [
                {**skipped._asdict(), "text": self._explain(skipped)} for skipped in self._skipped(counter)
            ],
            "failed_case": failed_case.id if failed_case else None,
        }

    def summary_lines(self, counter: InputCounter, failed_case: CaseVerdict | None) -> Iterator[str]:
        """Yield the final lines of text: what was not checked, and then the totals."""
        for skipped in self._skipped(counter):
            yield self._explain(skipped)
        if failed_case is not None and not self.found:
            yield (
                f"case {failed_case.id} failed for a reason that this check did not find; "
                f"see the outcome in {failed_case.directory / CASE_FILE}"
            )
        yield self._totals(counter.frames, counter.unreadable)

    def _skipped(self, counter: InputCounter) -> list[Skipped]:
        """Return the skipped invariants. An input without frames has none, because nothing applies to it."""
        return self._checker.skipped if self._checker and counter.frames else []

    def _explain(self, skipped: Skipped) -> str:
        """Return a line that names skipped invariants, says why they were skipped, and what to do about it."""
        names = ", ".join([*skipped.invariants, *(f"part of {id}" for id in skipped.partly)])
        match skipped.reason:
            case "incomplete" if self._complete:
                return (
                    f"not checked to the end: {names}, because a handshake is missing or the input exceeds "
                    "the checker's memory limits; --complete cannot override this"
                )
            case "incomplete":
                return (
                    f"not checked: {names}; pass --complete if the input has every frame since the cluster "
                    "was formed"
                )
            case "scripted":
                return f"not checked in clusters with a scripted member or a tampered disk: {names}"
            case "no_hello":
                return (
                    f"not checked on connections whose handshake is missing: {names}; "
                    "record the traffic from before the nodes connect, and do not filter the handshake out"
                )

    def _totals(self, frames: int, unreadable: int) -> str:
        """Return a line with the totals of frames, violations and unreadable regions."""
        left_out = self._checker.left_out if self._checker else 0
        more = f" and {left_out:,} more like them" if left_out else ""
        regions = "region" if unreadable == 1 else "regions"
        tail = f"; {unreadable:,} unreadable {regions}" if unreadable else ""
        noun = "violation" if self.found == 1 else "violations"
        verdict = "no violations" if self._checked_frames else "nothing was checked"
        counted = f"{frames:,} frame{'s' * (frames != 1)}"
        if self._checked_frames < frames:
            counted = f"{self._checked_frames:,} of {counted}"
        return f"{counted}: {f'{self.found:,} {noun}{more}' if self.found else verdict}{tail}"

    def _with_frames(self, text: str) -> str:
        """Replace each "record N" in a violation's text with the corresponding frame number."""
        return _RECORD.sub(lambda found: self._number(int(found[1])) or found[0], text)

    def _numbers(self, violation: Violation) -> list[int]:
        """Return the numbers of the frames involved in a violation, skipping records that are not frames."""
        return [int(number[1:]) for index in violation.records if (number := self._number(index))]

    def _number(self, index: int) -> str:
        others = bisect_left(self._non_frames, index)
        is_other = others < len(self._non_frames) and self._non_frames[others] == index
        return "" if is_other or index < self._since else f"#{index - self._non_frames_dropped - others + 1}"
