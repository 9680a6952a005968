"""Decides whether a leader may drop an index that its application version does not declare. Pure.

Only a version that declares an index can maintain it, so a leader without the index must either drop it or stop
writing to its actor type. Dropping at once would let one stale member switch off a unique constraint. Waiting
until no member declares it would stop writes for as long as the last such member is down. The majority of the
voters therefore decides (spec REPLICA-19).
"""

from collections.abc import Mapping
from typing import NamedTuple

from casty.raft.quorum import Quorum
from casty.raft.types import ServerId
from casty.replicated.store.index_keys import IndexKeys, IndexState
from casty.wire.member_schema import Schema


class Voter(NamedTuple):
    """A voting member's report of the actor classes and indexes that it declares, and whether it is ready."""

    schema: Schema
    is_ready: bool


def may_drop(keys: IndexKeys, state: IndexState, voters: Mapping[ServerId, Voter], quorum: Quorum) -> bool:
    """Return whether the leader may drop a stored index that its version of the application does not declare.

    If some voter still declares the index, a majority must be ready and run a version without it. If none does,
    the leader only needs to have heard from a majority. Either way, an index that a majority declares is never
    dropped.

    Args:
        keys: Identifies the index.
        state: The index's stored state, which says whether it is unique.
        voters: The schema and readiness of each voter that has reported them, including the leader.
        quorum: Decides which sets of voters are a majority.
    """
    ready_without: set[ServerId] = set()
    has_maintainer = False
    for server, voter in voters.items():
        actor_class = voter.schema.classes.get(keys.actor_type)
        if actor_class is None:
            continue
        if not actor_class.lacks_index(keys.name, is_unique=state.is_unique):
            has_maintainer = True
        elif voter.is_ready:
            ready_without.add(server)
    if has_maintainer:
        return quorum.reached(ready_without)
    return quorum.reached(voters.keys())
