"""The properties that the history of a run must have. Each check describes the violations that it finds."""

import logging
import math
import re
from collections import Counter
from collections.abc import Iterator
from typing import Final

from casty import (
    ActorNotFoundError,
    ActorStoppedError,
    AskTimeoutError,
    CastyError,
    CommitUncertainError,
    MailboxFullError,
    NodeUnreachableError,
    NotSentError,
    SystemStoppedError,
)
from tests.simulation.graceful_stops.history import Call, History
from tests.simulation.graceful_stops.plan import MEMBERS, NODES

EXPECTED_ERRORS: Final = (
    ActorNotFoundError,
    ActorStoppedError,
    AskTimeoutError,
    CommitUncertainError,
    MailboxFullError,
    NodeUnreachableError,
    NotSentError,
    SystemStoppedError,
)
UNCONFIRMED_MESSAGES: Final = re.compile(r"closed before that node confirmed the last ([\d,]+) messages? sent")
ONE_HANDLER_CANCELLED: Final = "(saves cancelled in on_stop: 0, handlers cancelled: 1, sends discarded: 0)"
UNCONFIRMED_JOBS: Final = "this worker stopped before the cluster confirmed"

RECONNECT_SECONDS: Final = 2.0
"""How long after a node's restart its peers may still consider it unreachable."""


def find_violations(history: History) -> list[str]:
    """Run every check, and return the descriptions of all violations."""
    checks = (
        check_losses_are_reported,
        check_messages_arrive,
        check_hosts_discard_nothing,
        check_asks_succeed,
        check_cluster_calls_succeed,
        check_replies_arrive,
        check_quiet_stops_warn_of_nothing,
        check_jobs,
        check_outcomes_are_true,
        check_order,
        check_watches,
        check_progress,
        check_no_error_is_logged,
    )
    return [violation for check in checks for violation in check(history)]


def check_losses_are_reported(history: History) -> Iterator[str]:
    """An accepted message is handled. Only one for an ordinary actor may be counted in a warning instead."""
    warned = Counter[tuple[str | None, str | None]]()
    for line in history.log:
        found = UNCONFIRMED_MESSAGES.search(line.text)
        if found is not None:
            warned[line.node, line.peer] += int(found[1].replace(",", ""))

    lost = Counter[tuple[str, str | None]]()
    for call in history.calls:
        if call.handled or not call.was_accepted or call.traffic.verb == "watch":
            continue
        if call.traffic.is_one_way and call.traffic.is_for_ordinary_actor:
            lost[call.sender, call.receiver] += 1
        else:
            yield f"lost in silence: {call}"

    for (sender, receiver), count in lost.items():
        reported = warned[sender, receiver]
        if count > reported:
            yield f"lost in silence: {count} messages from {sender} to {receiver}, with warnings of {reported}"


def check_messages_arrive(history: History) -> Iterator[str]:
    """A message for an ordinary actor reaches its node if neither end was stopping. A warning is not enough.

    The same holds for a message from `on_stop`, although its sender is stopping.
    """
    for call in history.calls:
        if not call.traffic.is_one_way or not call.traffic.is_for_ordinary_actor:
            continue
        if call.handled or call.was_refused_by_receiver:
            continue
        if history.stops_between(call.sender, call.began_at, call.returned_at) and not call.is_from_on_stop:
            continue
        if history.stops_between(call.receiver, call.began_at, call.returned_at):
            continue
        if call.dead_letter is not None and _may_not_know_of_restart(history, call):
            continue
        if call.dead_letter is not None and call.traffic.target == "singleton":
            stopped = [
                each for each in MEMBERS if history.stops_between(each, call.began_at, call.dead_letter_at)
            ]
            if len(stopped) > len(MEMBERS) // 2:  # without a quorum, no member can start the next instance
                continue
        yield f"a message did not arrive: {call}"


def _may_not_know_of_restart(history: History, call: Call) -> bool:
    """Return whether the receiver of a call had just restarted, and its sender had not heard from it since.

    A restart of the sender alone excuses nothing (ACTOR-136).
    """
    stops = history.stops_between(call.receiver, call.began_at - RECONNECT_SECONDS, call.began_at)
    if not stops:
        return False
    for other in history.calls:
        is_opposite = (other.sender, other.receiver) == (call.receiver, call.sender)
        is_from_new_run = other.began_at >= stops[-1].restarted_at
        if is_opposite and is_from_new_run and other.handled_at <= call.began_at:
            return False
    return True


def check_hosts_discard_nothing(history: History) -> Iterator[str]:
    """A send that a distributed actor's host has accepted is handled, there or on the next host."""
    for call in history.calls:
        # Only a host's dead letter names a node.
        if call.traffic.target == "distributed" and call.dead_letter and call.dead_letter.node_id is not None:
            yield f"discarded by its host: {call}"


def check_asks_succeed(history: History) -> Iterator[str]:
    """An ask to an ordinary actor fails only if either end was stopping, or if the actor's mailbox was full."""
    for call in history.calls:
        if call.traffic.verb != "ask" or not call.traffic.is_for_ordinary_actor:
            continue
        if call.error is None or isinstance(call.error, MailboxFullError):
            continue
        if history.stops_between(call.sender, call.began_at, call.returned_at):
            continue
        if history.stops_between(call.receiver, call.began_at, call.returned_at):
            continue
        if isinstance(call.error, NotSentError) and _may_not_know_of_restart(history, call):
            continue
        yield f"no stop explains the failure of {call}"


def check_cluster_calls_succeed(history: History) -> Iterator[str]:
    """A call to a distributed actor, a replicated actor or the log survives the stop of any one other node.

    Two stops can leave the cluster without a quorum, or without a host for the distributed actors.
    """
    for call in history.calls:
        if call.traffic.is_for_ordinary_actor or (call.error is None and call.dead_letter is None):
            continue
        # A send is retried after it has returned, so its dead letter can come much later.
        ended_at = call.returned_at if call.dead_letter is None else call.dead_letter_at
        if history.stops_between(call.sender, call.began_at, ended_at):
            continue
        stopped = [node for node in NODES if history.stops_between(node, call.began_at, ended_at)]
        if len(stopped) < 2:
            yield f"no stop explains the failure of {call}"


def check_replies_arrive(history: History) -> Iterator[str]:
    """A reply reaches an asker that is still waiting and is not stopping, even if the actor's node stops."""
    for call in history.calls:
        if call.error is None or call.replied_at is None or call.replied_at > call.returned_at:
            continue
        if not history.stops_between(call.sender, call.began_at, call.returned_at):
            yield f"a reply did not arrive: {call}"


def check_quiet_stops_warn_of_nothing(history: History) -> Iterator[str]:
    """No node logs a warning when a node stops after the traffic has ended.

    The last batch of a non-member may still overflow a mailbox, which it would also do without the stop.
    """
    quiet_stops = [stop for stop in history.stops if stop.is_quiet]
    for stop in quiet_stops:
        for line in history.log:
            if stop.began_at <= line.at <= stop.restarted_at:
                yield f"a needless warning from {line.node} when {stop.process} stopped: {line.text}"


def check_jobs(history: History) -> Iterator[str]:
    """A job is done only if its handler has finished, and finishes twice only if a warning names it."""
    finished = {job.number for job in history.finished_jobs}
    for call in history.calls:
        if call.traffic.target == "job" and call.handled and call.number not in finished:
            yield f"an interrupted job counts as done: {call}"

    warnings = [line.text for line in history.log if line.text.startswith(UNCONFIRMED_JOBS)]
    for job, count in history.finished_jobs.items():
        mentions = sum(f"Work {job.id} of {job.actor}" in warning for warning in warnings)
        if count > 1 + mentions:
            yield f"a job finished {count} times, and {mentions} warnings name it: {history.calls[job.number]}"


def check_outcomes_are_true(history: History) -> Iterator[str]:
    """No message is handled twice, or although the application was told that it had no effect."""
    for call in history.calls:
        if call.error is not None and not isinstance(call.error, EXPECTED_ERRORS):
            yield f"an unexpected {type(call.error).__name__}: {call}"
        if len(call.handled) > 1:
            yield f"handled twice: {call}"
        if call.handled and _is_said_to_have_no_effect(call):
            yield f"handled despite its failure: {call}"


def _is_said_to_have_no_effect(call: Call) -> bool:
    if isinstance(call.error, CastyError):
        return call.error.effect == "no"
    if call.dead_letter is not None:
        return not call.dead_letter.may_be_handled
    return call.was_rejected_by_log


def check_order(history: History) -> Iterator[str]:
    """The accepted messages of a stream are handled in order. Jobs may finish in any order."""
    latest: dict[object, int] = {}
    for call in history.calls:
        if call.stream is None or call.traffic.target == "job" or not call.was_accepted or not call.handled:
            continue
        position = call.handled[0]
        if position < latest.get(call.stream, 0):
            yield f"handled out of order: {call}"
        latest[call.stream] = position


def check_watches(history: History) -> Iterator[str]:
    """A watch fires when the node of the watched actor stops, unless the watcher stops too."""
    for call in history.calls:
        if call.traffic.verb != "watch" or call.has_returned:
            continue
        stops = history.stops_between(call.receiver, call.began_at, math.inf)
        is_due = any(stop.began_at > call.began_at for stop in stops)
        if is_due and not history.stops_between(call.sender, call.began_at, math.inf):
            yield f"a watch never fired: {call}"


def check_progress(history: History) -> Iterator[str]:
    """Every call returns, and some calls of each kind succeed. Watches may wait forever."""
    calls = [call for call in history.calls if call.traffic.verb != "watch"]
    for call in calls:
        if not call.has_returned:
            yield f"never returned: {call}"

    # `on_stop` may be the only source of some kind of traffic, and can run when no receiver is left.
    attempted = {call.traffic for call in calls if not call.is_from_on_stop}
    succeeded = {call.traffic for call in calls if call.was_accepted and call.handled}
    for traffic in sorted(attempted - succeeded):
        yield f"no {traffic} succeeded"


def check_no_error_is_logged(history: History) -> Iterator[str]:
    """No task or hook fails in the background. Only the handler that hangs on purpose is cancelled."""
    for line in history.log:
        if line.node in history.hung_hosts and ONE_HANDLER_CANCELLED in line.text:
            continue
        if line.level >= logging.ERROR:
            yield f"an error in the log of {line.node}: {line.text}"
