"""Logs, configurations and quorums, and the error that names a broken rule."""

from __future__ import annotations

from collections.abc import Collection
from functools import lru_cache

from conformance.wire.message import Configuration, Entry, Server, decode_configuration

type Log = tuple[Entry, ...]
"""All entries from index 1 on. The model also keeps those that a snapshot has replaced."""


class Violation(Exception):
    """The node has broken this rule. `field` is the wrong part of its message, if there is one."""

    def __init__(self, rule: str, expected: str, *, field: str = "", got: str = "") -> None:
        super().__init__(f"{rule}: expected {expected}")
        self.rule = rule
        self.expected = expected
        self.field = field
        self.got = got


def require(holds: object, rule: str, expected: str, field: str = "") -> None:
    """Raises `Violation` unless the condition holds."""
    if not holds:
        raise Violation(rule, expected, field=field)


def require_equal(got: object, wanted: object, rule: str, what: str) -> None:
    """Raises `Violation` unless both are equal."""
    if got != wanted:
        raise Violation(rule, f"{what} to be {wanted!r}", got=repr(got))


def term_at(log: Log, index: int) -> int | None:
    """The term of an entry: 0 at index 0, and None after the end."""
    if index > len(log):
        return None
    return log[index - 1].term if index else 0


def last_term_and_index(log: Log) -> tuple[int, int]:
    """Term and index of the last entry. The log with the greater pair is more up to date (VOTE-3)."""
    return log[-1].term if log else 0, len(log)


def common_prefix(one: Log, other: Log) -> int:
    """The last index up to which two logs are equal."""
    pairs = enumerate(zip(one, other, strict=False))
    return next((index for index, (a, b) in pairs if a.term != b.term), min(len(one), len(other)))


def merge_entries(log: Log, prev: int, entries: Log) -> Log:
    """The log after it has accepted entries. Without a conflict, nothing is removed (APPEND-3, APPEND-4)."""
    offered = log[:prev] + entries
    return log if common_prefix(log, offered) == len(offered) else offered


def configuration_index(log: Log) -> int:
    """The index of the configuration in force: the last one, committed or not (MEMBERS-2)."""
    return next(index for index in range(len(log), 0, -1) if log[index - 1].kind == "members")


def configuration(log: Log) -> Configuration:
    """The configuration in force."""
    return _decoded(log[configuration_index(log) - 1].data)


_decoded = lru_cache(maxsize=256)(decode_configuration)


def voting_servers(members: Configuration) -> set[Server]:
    """The servers whose votes and acknowledgements count."""
    return {*members.voters, *members.outgoing}


def all_servers(members: Configuration) -> set[Server]:
    """The servers that get the log."""
    return {*voting_servers(members), *members.learners, *members.newcomers}


def is_quorum(members: Configuration, servers: Collection[Server]) -> bool:
    """Whether these are a majority of the voters and, during a change, also of the outgoing (MEMBERS-3)."""
    groups = [group for group in (members.voters, members.outgoing) if group]
    return all(2 * sum(server in servers for server in group) > len(group) for group in groups)


def format_servers(servers: Collection[Server]) -> str:
    """The node ids, for people."""
    return "{" + " ".join(sorted(server.node_id for server in servers)) + "}"


def format_members(members: Configuration) -> str:
    """The lists that are not empty, for people."""
    lists = {name: getattr(members, name) for name in ("voters", "outgoing", "learners", "newcomers")}
    return ", ".join(f"{name} {format_servers(servers)}" for name, servers in lists.items() if servers)
