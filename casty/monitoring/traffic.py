"""Collects the message, failure and commit counters of all members and other hosts, for the web page.

The counters stay separate for each node. The page subtracts two readings of the same process, so a node that
restarts, stops answering or returns causes no spike in a rate.
"""

import asyncio
import contextlib
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any, Final, cast

from casty.base.text import printable, truncate_utf8
from casty.cluster.monitor import MONITOR_SERVICE
from casty.cluster.parts import Parts
from casty.cluster.traffic import CLASS_FIELDS, CLASSES_MAX, LABEL_MAX, read_traffic
from casty.errors import ApplicationError, CastyError
from casty.monitoring.metrics import count_stored_actors
from casty.network.roles import MEMBER, fields_of
from casty.raft.types import NodeId
from casty.replicated.jobs.queue_view import job_statistics
from casty.replicated.leases.shards import tables_in

ANSWER_SECONDS: Final = 1.0
"""How long the page waits for another node. A slower one is listed as missing."""

BOOT_BYTES_MAX: Final = 16
NUMBER_MAX: Final = 2**53
"""JavaScript represents integers exactly up to this value."""

_NODE_FIELDS: Final = ("time", "messages", "failures", "commits", "commit_seconds")


async def cluster_traffic(parts: Parts) -> dict[str, Any]:
    """Collect every node's message, failure and commit counters, as the response of `/traffic`.

    A non-member node reports only itself, and None for "waiting_jobs", because it has no store.

    Returns:
        A dict in which "nodes" maps node ids to their traffic (spec MONITOR-1), "missing" lists the nodes
        that gave no valid answer, and "waiting_jobs" counts the waiting jobs of all classes.
    """
    nodes = {str(parts.node.known_as): read_traffic(parts.raft_host, count_stored_actors(parts))}
    if parts.raft_host.raft is None:
        return {"nodes": nodes, "missing": [], "waiting_jobs": None}
    data = parts.engine.store.data
    waiting_jobs = sum(each["waiting"] for each in job_statistics(data, parts.engine.clock.now()).values())
    hosts = {host for table in tables_in(data).values() for host in table.hosts}
    others = sorted(hosts.union(member_ids(parts)) - nodes.keys())
    for node_id, reply in (await ask_monitors(parts, others, {"op": "traffic"})).items():
        with contextlib.suppress(ValueError):
            nodes[node_id] = parse_traffic(reply)
    missing = [node_id for node_id in others if node_id not in nodes]
    return {"nodes": nodes, "missing": missing, "waiting_jobs": waiting_jobs}


def member_ids(parts: Parts) -> set[str]:
    """Return the node ids of the cluster's members as this node knows them, or an empty set if it does not."""
    configuration = parts.raft_host.cluster.configuration
    if configuration is None:
        return set()
    return {server.node_id for server in configuration.servers}


async def ask_monitors(parts: Parts, node_ids: Iterable[str], request: dict[str, Any]) -> dict[str, object]:
    """Ask the `$monitor` actor of other nodes, and return the unchecked replies by node id.

    A node is left out if it is not connected, is too slow, refuses, or runs a version without that actor.
    """
    replies: dict[str, object] = {}

    async def ask(node_id: NodeId) -> None:
        if parts.remote.reaches(node_id, MEMBER):
            ref = parts.remote.ref(node_id, MONITOR_SERVICE, MEMBER)
            with contextlib.suppress(CastyError, ApplicationError):
                replies[node_id] = await ref.ask(request, timeout=ANSWER_SECONDS)

    await asyncio.gather(*(ask(NodeId(node_id)) for node_id in node_ids))
    return replies


def parse_traffic(reply: object) -> dict[str, Any]:
    """Validate another node's message, failure and commit counters, and return only the known fields.

    Raise ValueError if the reply is malformed.
    """
    fields = fields_of(reply)
    boot = fields.get("boot")
    if type(boot) is not bytes or len(boot) > BOOT_BYTES_MAX:
        raise ValueError("the boot id is invalid")
    classes: dict[str, dict[str, float]] = {}
    labeled = cast("dict[object, object]", fields_of(fields.get("classes")))
    for label, statistics in islice(labeled.items(), CLASSES_MAX):
        if type(label) is not str:
            raise ValueError("the label of a class is not a string")
        classes[printable(truncate_utf8(label, LABEL_MAX))] = _numbers(fields_of(statistics), CLASS_FIELDS)
    return {"boot": boot, **_numbers(fields, _NODE_FIELDS), "classes": classes}


def _numbers(fields: Mapping[str, object], names: Iterable[str]) -> dict[str, float]:
    numbers: dict[str, float] = {}
    for name in names:
        value = fields.get(name)
        if not isinstance(value, int | float) or not 0 <= value <= NUMBER_MAX:  # NaN fails this test too
            raise ValueError(f"the field {name} is not a valid number")
        numbers[name] = value
    return numbers
