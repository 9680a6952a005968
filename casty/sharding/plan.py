"""Decides which shards of distributed actors a node should start or stop serving. Does no I/O."""

from collections.abc import Mapping
from typing import Final, Protocol

from casty.replicated.protocol.shard_table import ShardTable

STOPPING_MAX: Final = 200
"""No further shard is closed while this many actors are stopping, so that their hooks do not queue up."""

REOPEN_SECONDS: Final = 5.0
"""Stands in for the `stop_timeout` of a class that has none, when a host that stays waits for a move."""


class ShardLoad(Protocol):
    """How busy the distributed actors of one shard are. `Shard` implements and documents these properties."""

    @property
    def actor_count(self) -> int: ...

    @property
    def busy_count(self) -> int: ...

    @property
    def has_backlog(self) -> bool: ...

    @property
    def has_short_handlers(self) -> bool: ...


def newly_assigned(table: ShardTable, node_id: str, lease_token: int, known: Mapping[int, int]) -> list[int]:
    """Return the numbers of the shards that `table` assigns to a node, and that it has yet to start serving.

    `known` maps each shard that the node has served under its current lease, `lease_token`, to the latest
    fencing token. A table that lists another lease for the node is out of date, and assigns nothing.
    """
    if table.hosts.get(node_id) != lease_token:
        return []
    return [
        number
        for number, owner in enumerate(table.owners)
        if owner == node_id and table.tokens[number] > known.get(number, 0)
    ]


def seconds_to_stay_open(stop_timeout: float | None, seconds_left: float | None) -> float:
    """Return how many seconds a host may wait for a busy shard to become idle, before closing it for a move.

    Closing a shard blocks calls to all its actors until the slowest has stopped, so waiting keeps the others
    reachable.

    Args:
        stop_timeout: The `stop_timeout` of the actor class, in seconds. If it is None, a handler may never
            finish, so the result is 0.
        seconds_left: The time until the host's shutdown cancels all handlers, or None if there is no such
            deadline. The wait leaves the last accepted call its full `stop_timeout` before then.
    """
    if stop_timeout is None:
        return 0.0
    if seconds_left is None:
        return stop_timeout
    return max(0.0, min(stop_timeout, (seconds_left - stop_timeout) / 2))


def seconds_to_reopen(stop_timeout: float | None, reopen_count: int) -> float:
    """Return how long a host that stays keeps a shard closed while its actors make no progress in stopping.

    The time doubles with each attempt. Otherwise, actors that are slow but not hung would be restarted again
    and again, and would never move.
    """
    return (stop_timeout or REOPEN_SECONDS) * 2.0**reopen_count


def _is_not_worth_waiting_for(shard: ShardLoad) -> bool:
    """Return whether a node that is shutting down should give up a busy shard now, rather than once it is idle.

    It should if messages are queuing up, because it must finish them all before its deadline. It also should if
    the handlers are short, because stopping them barely delays any caller.
    """
    return shard.has_short_handlers or shard.has_backlog


def shards_to_close(
    open_shards: Mapping[int, ShardLoad], quota: int, stopping: int, *, may_wait: bool
) -> list[int]:
    """Return the numbers of the shards that a host should close now, to get down to its quota (ACTOR-112).

    Idle shards go first, because closing a shard blocks all of its keys until its slowest actor has stopped.

    Args:
        open_shards: The host's open shards, by number.
        quota: The number of shards that the host should keep, which is 0 if it is leaving.
        stopping: The number of actors that are already stopping. If there are too many, shards that have actors
            are left for a later call.
        may_wait: Whether the host may stay above its quota for now, rather than close a busy shard.
    """
    excess = len(open_shards) - quota
    closing: list[int] = []
    busy: list[int] = []
    for number in sorted(open_shards, reverse=True):
        if excess <= 0:
            return closing
        shard = open_shards[number]
        if shard.actor_count > 0 and stopping >= STOPPING_MAX:
            excess -= 1  # a later batch decides about this shard
            continue
        busy_count = shard.busy_count
        if busy_count == 0 or (quota == 0 and _is_not_worth_waiting_for(shard)):
            closing.append(number)
            stopping += shard.actor_count - busy_count
            excess -= 1
        else:
            busy.append(number)
    if may_wait:
        return closing
    for number in busy[:excess]:
        if stopping >= STOPPING_MAX:
            break
        closing.append(number)
        stopping += open_shards[number].actor_count - open_shards[number].busy_count
    return closing
