"""Decides which shards a host opens and closes. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from casty.replicated.protocol.shard_table import ShardTable

STOPPING_MAX: Final = 200
"""No further shard is closed while this many actors are stopping, so that their hooks do not queue up."""


def newly_assigned(table: ShardTable, node_id: str, lease_token: int, known: Mapping[int, int]) -> list[int]:
    """Return the shards that the table assigns to a host under a token that the host has not used yet.

    `known` has the latest token of each shard that the host has opened under this lease. A table that lists
    another lease for the node is out of date, and assigns nothing.
    """
    if table.hosts.get(node_id) != lease_token:
        return []
    return [
        number
        for number, owner in enumerate(table.owners)
        if owner == node_id and table.tokens[number] > known.get(number, 0)
    ]


def shards_to_close(open_shards: Mapping[int, int], quota: int, stopping: int) -> list[int]:
    """Return the shards above a host's quota that it should close now.

    `open_shards` has the number of actors in each open shard, and `stopping` is the number in closed ones.
    """
    closing: list[int] = []
    for number in sorted(open_shards)[quota:]:
        if stopping < STOPPING_MAX or open_shards[number] == 0:
            closing.append(number)
            stopping += open_shards[number]
    return closing
