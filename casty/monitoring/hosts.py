"""Summarizes which nodes host each distributed actor type, and how many shards and actors each has. Pure.

Shard owners come from the cluster's shard tables, and each host reports its own number of actors. A faulty node
may report anything, so malformed entries are skipped here, and the rest of the status report can rely on the
result.
"""

from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum
from itertools import islice
from typing import Final, NamedTuple

from casty.base.node_ids import is_node_id
from casty.monitoring.json_output import DistributedSummary, HostSummary
from casty.network.address_book import PEERS_MAX
from casty.network.roles import fields_of
from casty.replicated.protocol.shard_table import HOSTS_MAX, SHARDS, is_type_name

TYPES_MAX: Final = 256
"""The maximum number of types that are read from one response."""

COUNT_MAX: Final = 2**63 - 1


class HostState(StrEnum):
    """Whether a node that runs distributed actors is working, shutting down or unreachable."""

    OK = "ok"
    LEAVING = "is leaving"
    UNREACHABLE = "does not answer"


class Host(NamedTuple):
    """The state of one node that hosts a distributed actor type, and how much of the type it runs."""

    state: HostState
    shards: int
    """The number of shards that the table assigns to the node."""
    actors: int | None
    """The number of actors that run on the node, or None if it did not report one."""


class DistributedType(NamedTuple):
    """The hosts of a distributed actor type, by node id."""

    hosts: dict[str, Host]

    @property
    def unhosted(self) -> int:
        """The number of shards that have no owner."""
        return max(0, SHARDS - sum(host.shards for host in self.hosts.values()))

    def as_json(self) -> DistributedSummary:
        hosts = {
            node_id: HostSummary(state=host.state, shards=host.shards, actors=host.actors)
            for node_id, host in self.hosts.items()
        }
        return {"hosts": hosts, "unhosted": self.unhosted, "needs_attention": self.unhosted > 0}


def summarize_hosts(tables: object, hosting: Mapping[str, object]) -> dict[str, DistributedType]:
    """Return the hosts of each distributed actor type, with their shard and actor counts, by type name.

    The result is sorted, and has every type that has a shard table or that some node offers to host.

    Args:
        tables: The field `shards` of a member's status: `{type: {node id: {"shards", "is_leaving"}}}`.
        hosting: Each node's own counts, by node id: `{type: {"shards", "actors"}}`. Nodes that did not answer
            are absent.
    """
    owners = dict(_by_type(tables))
    counts = {node_id: dict(_by_type(answer)) for node_id, answer in hosting.items()}
    types: dict[str, DistributedType] = {}
    for name in sorted(set(owners).union(*counts.values())):
        hosts: dict[str, Host] = {}
        for node_id, entry in islice(owners.get(name, {}).items(), HOSTS_MAX):
            fields = fields_of(entry)
            shards = _count(fields.get("shards"), SHARDS)
            if shards is None or not is_node_id(node_id):
                continue
            state = HostState.OK
            if node_id not in counts:
                state = HostState.UNREACHABLE
            elif fields.get("is_leaving") is True:
                state = HostState.LEAVING
            own = counts.get(node_id, {}).get(name, {})
            hosts[node_id] = Host(state, shards, _count(own.get("actors"), COUNT_MAX))
        types[name] = DistributedType(dict(sorted(hosts.items())))
    return types


def host_ids(types: Iterable[DistributedType]) -> list[str]:
    """Return the sorted ids of the nodes that host any of these types, at most `PEERS_MAX` of them."""
    return sorted({node_id for each in types for node_id in each.hosts})[:PEERS_MAX]


def _by_type(value: object) -> Iterator[tuple[str, dict[str, object]]]:
    """Yield the name and fields of each valid entry in an untrusted map that is keyed by actor type."""
    for name, fields in islice(fields_of(value).items(), TYPES_MAX):
        if type(name) is str and is_type_name(name):
            yield name, fields_of(fields)


def _count(value: object, maximum: int) -> int | None:
    return value if type(value) is int and 0 <= value <= maximum else None
