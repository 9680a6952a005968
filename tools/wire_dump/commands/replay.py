"""`wire-dump replay`: resends a node's recorded frames to a running node, and compares the responses.

The recorded connections are replayed sequentially. Pings are skipped.
"""

import argparse
import asyncio
from collections.abc import Iterable
from itertools import zip_longest
from typing import Final

from conformance.harness.connection import split_address
from conformance.harness.replayer import Pairing, Step, decoded, differences
from conformance.harness.replayer import replay as send_again
from wire_dump.arguments import EXIT_FOUND, EXIT_UNAVAILABLE
from wire_dump.errors import UsageError
from wire_dump.read.events import Event, FrameEvent
from wire_dump.read.traces import Clock
from wire_dump.select.selection import opened
from wire_dump.terminal import complain, print_lines
from wire_dump.text import Style, TextWriter

FRAMES_MAX: Final = 100_000
"""The maximum number of frames to replay, which are all held in memory."""


class ReplayError(UsageError):
    """The options do not select a usable target or a replayable set of frames."""


def replay(parsed: argparse.Namespace) -> int:
    """Resend the frames and return the exit status, which is 1 if `--diff` finds a changed or
    missing response.
    """
    try:
        split_address(parsed.target)
    except ValueError as error:
        raise ReplayError(f"--to: {error}") from None
    with opened(parsed) as (source, _):
        steps = recorded(source.events, parsed.sender, parsed.recorded)
    try:
        return asyncio.run(_replay(steps, parsed))
    except (OSError, TimeoutError) as error:
        complain(f"wire-dump: {parsed.target}: {error}")
        return EXIT_UNAVAILABLE


def recorded(events: Iterable[Event], sender: str, receiver: str | None) -> list[Step]:
    """Return the frames that `sender` sent to `receiver` as replay steps, grouped by connection.

    Raises:
        ReplayError: There are no such frames, or too many, or `receiver` is None and there were several.
    """
    found: dict[int, list[Step]] = {}
    pairing = Pairing()
    receivers: set[str] = set()
    senders: set[str] = set()
    for event in events:
        if not isinstance(event, FrameEvent):
            continue
        senders.add(event.source or "?")
        if event.source == sender and receiver in (None, event.target):
            receivers.add(event.target or "?")
            message = decoded(event.frame)
            if message is None or message.kind != "PING":
                step = Step(event.number, event.connection, sender, event.frame.encode(), event.frame)
                found.setdefault(event.connection, []).append(step)
                pairing.add_step(step)
            if event.number > FRAMES_MAX and sum(map(len, found.values())) > FRAMES_MAX:
                raise ReplayError(f"more than {FRAMES_MAX:,} frames; choose a part with --since and --until")
        elif event.target == sender:
            pairing.add_answer(event.connection, event.frame)
    if not found:
        raise ReplayError(f"no frames from {sender}; the senders are: {', '.join(sorted(senders)) or 'none'}")
    if len(receivers) > 1:
        raise ReplayError(f"{sender} sent to {', '.join(sorted(receivers))}: choose one with --recorded NODE")
    return [step for number, steps in found.items() for step in (*steps, Step(0, number, sender, b""))]


async def _replay(steps: list[Step], parsed: argparse.Namespace) -> int:
    lines = TextWriter(Style(), Clock())
    found = sent = answered = 0
    async for step, now in send_again(parsed.target, steps, parsed.wait):
        sent += 1
        answered += len(now.answers)
        if parsed.diff:
            for then, answer in zip_longest(step.answers, now.answers):
                for difference in differences(then, answer):
                    found += 1
                    print_lines([f"#{step.number} {difference}"])
        elif step.frame is not None:
            ways = [(parsed.sender, parsed.target, step.frame)]
            ways += [(parsed.target, parsed.sender, answer) for answer in now.answers]
            for source, target, frame in ways:
                print(*lines.lines(FrameEvent(0.0, 0, source, target, frame, 0, step.number)), sep="\n")
    left = sum(bool(step.data) for step in steps) - sent
    summary = (
        f"{sent:,} frames sent, {answered:,} responses"
        + (f", {found:,} differences" if parsed.diff else "")
        + (f"; {left:,} frames not sent, because the node closed the connection" if left else "")
    )
    print_lines([summary])
    return EXIT_FOUND if found else 0
