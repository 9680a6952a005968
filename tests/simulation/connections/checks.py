"""The properties that the history of a run must have. Each check describes the violations that it finds."""

from collections.abc import Iterator
from typing import Final

from casty.base import _protocol as p
from tests.simulation.connections.application import CALL_SECONDS
from tests.simulation.connections.history import Boot, Call, History

DETECTION_SECONDS: Final = p.PING_DEAD_SECONDS + 1
"""How long a connection that a fault has broken may still look open (PEER-9)."""

SEND_SECONDS_MAX: Final = 2.001
"""How long a `send` may wait for a connection, with a margin for rounding."""

LEADER_LAG_SECONDS_MAX: Final = 1
"""How long a non-member may take to follow the leader on which the members agree."""


def find_violations(history: History) -> list[str]:
    """Run every check, and return the descriptions of all violations."""
    checks = (check_messages_arrive, check_order, check_sends_return, check_recovery, check_leader_is_followed)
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
        return history.are_undisturbed(nodes, call.heard_at, until)
    if call.receiver not in call.sender.known_to_seeds:
        return False
    since = call.sender.started_at - DETECTION_SECONDS
    return history.are_undisturbed(nodes + call.sender.seeds, since, until)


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
        if is_late and history.are_undisturbed([call.sender], call.began_at, deadline):
            yield f"the {call} returned only at {call.returned_at:.3f} s"


def check_recovery(history: History) -> Iterator[str]:
    """Every feature works between all running nodes once they have had time to reconnect (ACTOR-137)."""
    for failure in history.failures_after_recovery:
        yield f"the cluster did not recover: {failure}"


def check_leader_is_followed(history: History) -> Iterator[str]:
    """A non-member follows the leader within a second, once the members that it can reach agree on one."""
    for lag in history.leader_lags:
        if lag.ended_at - lag.began_at > LEADER_LAG_SECONDS_MAX:
            yield (
                f"{lag.node} followed {lag.followed or 'no leader'} from {lag.began_at:.2f} s to "
                f"{lag.ended_at:.2f} s, although the members agreed on {lag.leader}"
            )
