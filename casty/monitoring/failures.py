"""Builds the dashboard's views of recent actor and job failures, by asking each member for its own.

Only members that allow browsing of application data record failures. Nothing is cached here, so a failure is
gone once the member that recorded it erases it or restarts.
"""

import contextlib
import heapq
import re
from typing import Any, Final, cast, get_args
from urllib.parse import urlencode

from casty.base.text import printable, truncate_utf8
from casty.cluster.parts import Parts
from casty.monitoring.browse import Link, NotStoredError, Row, Section, named_link
from casty.monitoring.traffic import NUMBER_MAX, ask_monitors, member_ids
from casty.monitoring.values import time_text
from casty.network.roles import fields_of
from casty.replicated.store import keys as store_keys
from casty.runtime.failure_log import (
    ACTOR_BYTES_MAX,
    ERROR_BYTES_MAX,
    FAILURES_MAX,
    MESSAGE_BYTES_MAX,
    TRACEBACK_BYTES_MAX,
    Failure,
    Source,
)
from casty.sharding.calls import public_address

NO_TRACEBACK: Final = "None. Casty itself failed the message, or the exception was raised in a job's worker."
WORKERS_NOTE: Final = (
    "Attempts that fail in a worker process are not listed. See the job's last error, or the worker's log."
)

_ID: Final = re.compile("[0-9a-f]{1,32}")
_SOURCES: Final[frozenset[str]] = frozenset(get_args(Source.__value__))


async def failure_list(parts: Parts) -> list[dict[str, Any]]:
    """Return the sections of the view that lists the cluster's most recent failures, ready for JSON."""
    members = member_ids(parts) | {str(parts.node.known_as)}
    by_node = await _collect(parts, members, None)
    found = ((node_id, failure) for node_id, failures in by_node.items() for failure in failures)
    newest = heapq.nlargest(FAILURES_MAX, found, key=lambda each: each[1].time)
    rows = [_row(node_id, failure) for node_id, failure in newest]
    notes: list[str] = []
    if missing := sorted(members - by_node.keys()):
        notes.append(f"Not listed: {', '.join(missing)} (browsing is off, or no answer).")
    notes.append(WORKERS_NOTE)
    header = ("error", "actor", "message", "time", "count", "node")
    return [Section("Recent failures", header, rows, notes)._asdict()]


async def failure_details(parts: Parts, node_id: str, failure_id: str) -> list[dict[str, Any]]:
    """Return the sections of the view of one failure, ready for JSON.

    Raises:
        NotStoredError: The node does not answer, or no longer has the failure.
    """
    by_node: dict[str, list[Failure]] = {}
    if _ID.fullmatch(failure_id) and (node_id == parts.node.known_as or node_id in member_ids(parts)):
        by_node = await _collect(parts, {node_id}, failure_id)
    if not by_node.get(node_id):
        raise NotStoredError(
            "This failure is not available. Either its node does not answer, or the failure was discarded by "
            "newer failures, a restart or an erasure. See that node's log."
        )
    failure = by_node[node_id][0]
    rows: list[Row] = [
        ["error", printable(failure.error)],
        ["actor", _actor_cell(failure)],
        ["message", _message_text(failure)],
        ["time", _time_text(failure)],
        ["count", f"{failure.occurrences:,}"],
        ["node", node_id],
    ]
    lines = (failure.traceback or NO_TRACEBACK).split("\n")
    traceback = {"title": "Traceback", "text": "\n".join(map(printable, lines))}
    return [Section("Failure", ("field", "value"), rows)._asdict(), traceback]


async def _collect(parts: Parts, node_ids: set[str], failure_id: str | None) -> dict[str, list[Failure]]:
    """Ask nodes for their recent actor and job failures, and return the valid answers by node id.

    With a `failure_id`, ask only for that failure.
    """
    own_id = str(parts.node.known_as)
    by_node: dict[str, list[Failure]] = {}
    request = {"op": "failures", "id": failure_id}
    for node_id, reply in (await ask_monitors(parts, sorted(node_ids - {own_id}), request)).items():
        with contextlib.suppress(ValueError):
            by_node[node_id] = parse_failures(reply)
    if own_id in node_ids:
        by_node[own_id] = parts.node.failure_log.select(failure_id)
    return by_node


def parse_failures(reply: object) -> list[Failure]:
    """Return the failures in another member's reply, truncated. Raise ValueError if the reply is malformed."""
    if type(reply) is not list:
        raise ValueError("the reply is not a list")
    return [_parse_failure(each) for each in cast("list[object]", reply)[:FAILURES_MAX]]


def _parse_failure(value: object) -> Failure:
    match fields_of(value):
        case {
            "id": str(failure_id),
            "time": int(time) | float(time),
            "occurrences": int(occurrences),
            "source": str(source),
            "actor": str(actor),
            "message": str(message),
            "error": str(error),
            "traceback": str(trace),
        } if source in _SOURCES and _ID.fullmatch(failure_id) and 0 <= time <= NUMBER_MAX and occurrences >= 1:
            return Failure(
                failure_id,
                time,
                min(occurrences, NUMBER_MAX),
                cast("Source", source),
                truncate_utf8(actor, ACTOR_BYTES_MAX),
                truncate_utf8(message, MESSAGE_BYTES_MAX),
                truncate_utf8(error, ERROR_BYTES_MAX),
                truncate_utf8(trace, TRACEBACK_BYTES_MAX),
            )
        case _:
            raise ValueError("a failure has a missing or invalid field")


def _row(node_id: str, failure: Failure) -> Row:
    query = urlencode({"view": "failure", "node": node_id, "id": failure.id})
    return [
        Link(printable(failure.error) or "-", query),
        _actor_cell(failure),
        _message_text(failure),
        _time_text(failure),
        f"{failure.occurrences:,}",
        node_id,
    ]


def _actor_cell(failure: Failure) -> str | Link:
    """Return the table cell that names a failure's actor, which links to its page if it is replicated."""
    address = failure.actor
    if failure.source != "actor" and store_keys.is_address(address):
        return named_link("actor", address)
    return printable(public_address(address))


def _message_text(failure: Failure) -> str:
    text = printable(failure.message) or "-"
    return f"job {text}" if failure.source == "job" else text


def _time_text(failure: Failure) -> str:
    return time_text(int(1000 * failure.time))
