"""The properties that the history of a run must have. Each check describes the violations that it finds."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from casty.base import _protocol as p
from tests.simulation.connections.application import CALL_SECONDS
from tests.simulation.connections.history import Boot, Call, History

DETECTION_SECONDS: Final = p.PING_DEAD_SECONDS + 1
"""How long a connection that a fault has broken may still look open (PEER-9)."""

SEND_SECONDS_MAX: Final = 2.001
"""How long a `send` may wait for a connection, with a margin for rounding."""


def find_violations(history: History) -> list[str]:
    """Run every check, and return the descriptions of all violations."""
    checks = (check_messages_arrive, check_order, check_sends_return, check_recovery)
    return [violation for check in checks for violation in check(history)]


def check_messages_arrive(history: History) -> Iterator[str]:
    """A call that ACTOR-136 covers is handled, and neither fails nor becomes a dead letter."""
    handled = set(history.handled)
    for position, call in enumerate(history.calls):
        has_succeeded = position in handled and call.failure is None
        if not has_succeeded and is_guaranteed(history, call):
            yield f"no fault explains the loss of the {call}: {call.failure}"


def is_guaranteed(history: History, call: Call) -> bool:
    """Return whether ACTOR-136 covers a call."""
    nodes = [call.sender, call.receiver]
    until = call.began_at + CALL_SECONDS
    if call.heard_at is not None:
        return _are_undisturbed(history, nodes, call.heard_at, until)
    if call.receiver not in call.sender.known_to_seeds:
        return False
    since = call.sender.started_at - DETECTION_SECONDS
    return _are_undisturbed(history, nodes + call.sender.seeds, since, until)


def _are_undisturbed(history: History, nodes: list[Boot], since: float, until: float) -> bool:
    """Return whether some nodes kept running, and no fault touched them or their links, in a period."""
    if any(node.stopped_at <= until for node in nodes):
        return False
    hosts = {node.host for node in nodes}
    return not any(fault.touches(hosts, since, until) for fault in history.faults)


def check_order(history: History) -> Iterator[str]:
    """Waiting for a connection neither reorders nor repeats the messages of one sender (MSG-2)."""
    latest: dict[tuple[Boot, Boot], int] = {}
    for position in history.handled:
        call = history.calls[position]
        if position <= latest.get((call.sender, call.receiver), -1) and is_guaranteed(history, call):
            yield f"the {call} was handled twice or out of order"
        latest[call.sender, call.receiver] = position


def check_sends_return(history: History) -> Iterator[str]:
    """A running sender waits for a connection for at most 2 s, whatever has happened to the receiver."""
    for call in history.calls:
        deadline = call.began_at + SEND_SECONDS_MAX
        is_late = call.verb == "send" and call.returned_at > deadline
        if is_late and _are_undisturbed(history, [call.sender], call.began_at, deadline):
            yield f"the {call} returned only at {call.returned_at:.3f} s"


def check_recovery(history: History) -> Iterator[str]:
    """Every feature works between all running nodes once they have had time to reconnect (ACTOR-137)."""
    for failure in history.failures_after_recovery:
        yield f"the cluster did not recover: {failure}"
