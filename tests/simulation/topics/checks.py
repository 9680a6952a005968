"""The promises of topics, checked against the history of a run."""

from collections.abc import Iterator
from itertools import pairwise
from math import inf
from typing import Final

from casty import Gap, Presence
from tests.simulation.topics.history import Bulletin, History, Subscription

RECOVERY_SECONDS: Final = 20.0
"""The time within which all nodes replace the connections that a fault broke, and report the last gaps."""

SUBSCRIBE_SECONDS_MAX: Final = 5.1
"""A node's first call waits 2 s for its links. A join then waits 2 s for a slow peer, and for the next tick."""


def violations(history: History) -> Iterator[str]:
    for each in history.subscriptions:
        for check in (_check_order, _check_losses, _check_gaps, _check_presence, _check_wait):
            for problem in check(history, each):
                yield f"{each} {problem}"
    for (life, topic), names in history.presence.items():
        if names != (expected := _present(history, life.node, topic)):
            yield f"{life} believes that {sorted(names)} are present in {topic!r}, and not {sorted(expected)}"


def _check_order(history: History, subscription: Subscription) -> Iterator[str]:
    published = {each.bulletin for each in history.publications if each.topic == subscription.topic}
    got = [event for _, _, event in subscription.readings if isinstance(event, Bulletin)]
    for stray in set(got) - published:
        yield f"got {stray}, which nobody published on its topic"
    for earlier, later in pairwise(sorted(got, key=lambda each: each.life)):
        if earlier.life == later.life and earlier.number >= later.number:
            yield f"got {later} after {earlier}"


def _check_losses(history: History, subscription: Subscription) -> Iterator[str]:
    """A gap follows each lost message, and precedes its publisher's next one."""
    arrivals = {event: tick for tick, _, event in subscription.readings if isinstance(event, Bulletin)}
    gaps = [tick for tick, _, event in subscription.readings if isinstance(event, Gap)]
    next_arrival: dict[int, int] = {}
    for tick, time, life, topic, bulletin in reversed(history.publications):
        if topic != subscription.topic or tick < subscription.returned_tick:
            continue
        if bulletin in arrivals:
            next_arrival[life.number] = arrivals[bulletin]
            continue
        limit = next_arrival.get(life.number, inf)
        # A process can go unnoticed if it ends without ever having been connected to the subscriber's.
        is_unnoticed = life.has_ended and subscription.life not in life.reached
        if limit == inf and (is_unnoticed or not subscription.is_open):
            continue
        if not any(tick < gap < limit for gap in gaps):
            yield f"missed {bulletin}, which {life} published at {time:.3f} s, without a gap"


def _check_gaps(history: History, subscription: Subscription) -> Iterator[str]:
    """Each gap has the cause that it names."""
    faults = [each for each in history.faults if each.nodes is None or subscription.life.node in each.nodes]
    read_count = 0
    for _, time, event in subscription.readings:
        if event == Gap(subscription.topic, "slow"):
            if read_count < subscription.backlog:
                yield f"got {event} at {time:.3f} s, but its backlog was never full"
            read_count = 0
        elif isinstance(event, Gap):
            has_cause = any(each.start <= time <= each.end + RECOVERY_SECONDS for each in faults)
            if event != Gap(subscription.topic, "connection") or not has_cause:
                yield f"got {event} at {time:.3f} s, without a fault"
        read_count += 1


def _check_presence(history: History, subscription: Subscription) -> Iterator[str]:
    shown = [event.names for _, _, event in subscription.readings if isinstance(event, Presence)]
    if subscription.name is None:
        if shown:
            yield "has no name, but got a Presence"
        return
    if subscription.readings and not isinstance(subscription.readings[0].event, Presence):
        yield "did not get a Presence first"
    expected = _present(history, subscription.life.node, subscription.topic)
    if subscription.is_open and shown[-1:] != [expected]:
        yield f"was last shown {shown[-1:]}, and not {sorted(expected)}"


def _present(history: History, node: str, topic: str) -> frozenset[str]:
    """Return the names that a node must know of at the end."""
    lasting = [each.nodes or set() for each in history.faults if each.end == inf]
    out_of_reach = {other for pair in lasting if node in pair for other in pair} - {node}
    return frozenset(
        each.name
        for each in history.subscriptions
        if each.is_open and each.name and each.topic == topic and each.life.node not in out_of_reach
    )


def _check_wait(history: History, subscription: Subscription) -> Iterator[str]:
    if subscription.returned_at == inf and not subscription.is_open:
        return
    paused = sum(
        each.end - each.start
        for each in history.pauses
        if each.nodes == {subscription.life.node}
        and subscription.asked_at <= each.start <= subscription.returned_at
    )
    seconds = subscription.returned_at - subscription.asked_at - paused
    if seconds > SUBSCRIBE_SECONDS_MAX:
        yield f"waited {seconds:.1f} s for `subscribe`"
