"""Helpers for logs, configurations and quorums, and the exception that reports a violated rule."""

import contextlib
from collections.abc import Collection, Generator
from functools import lru_cache

from conformance.harness.connection import Received
from conformance.wire.describe import summary
from conformance.wire.message import Configuration, Entry, Server, decode_configuration

type Log = tuple[Entry, ...]
"""A Raft log from index 1 on, so entry `i` is `log[i - 1]`. It includes entries that the node has compacted."""


class Violation(Exception):
    """The node under test violated a rule of the specification.

    Attributes:
        rule: The id of the rule, such as "VOTE-2".
        expected: The correct behavior, as a phrase that follows the word "expected".
        field: The name of the incorrect field in the node's message, or an empty string.
        got: What the node did instead, or an empty string if its message shows that.
        alternatives: The ids of other rules whose violation would look the same.
        observed: The unsafe act in plain words, such as "committed without a quorum", or an empty string.
    """

    def __init__(
        self,
        rule: str,
        expected: str,
        *,
        field: str = "",
        got: str = "",
        alternatives: tuple[str, ...] = (),
        observed: str = "",
    ) -> None:
        super().__init__(f"{rule}: expected {expected}")
        self.rule = rule
        self.expected = expected
        self.field = field
        self.got = got
        self.alternatives = alternatives
        self.observed = observed

    def describe(self, default: str) -> str:
        """Say what the node did, beginning with the unsafe act if any. `default` replaces an empty `got`."""
        got = self.got or default
        return f"{self.observed}: {got}" if self.observed else got


def require(holds: object, rule: str, expected: str, field: str = "", *, observed: str = "") -> None:
    """Raise a `Violation` of `rule` with the given details, unless `holds` is true."""
    if not holds:
        raise Violation(rule, expected, field=field, observed=observed)


def require_equal(got: object, wanted: object, rule: str, what: str, *, observed: str = "") -> None:
    """Raise a `Violation` of `rule` unless `got` equals `wanted`. `what` names the value."""
    if got != wanted:
        raise Violation(rule, f"{what} to be {wanted!r}", got=repr(got), observed=observed)


@contextlib.contextmanager
def checking(received: Received) -> Generator[None]:
    """Convert a `Violation` in the block into an `ExpectationFailed` that points to the message `received`."""
    try:
        yield
    except Violation as broken:
        got = broken.describe(summary(received.message))
        failure = received.failure(broken.expected, got, broken.field)
        failure.is_safety_violation = True  # the model allows for any delay of the suite
        if broken.alternatives:
            failure.candidates = (broken.rule, *broken.alternatives)
        else:
            failure.rules = (broken.rule,)
        raise failure from None


def term_at(log: Log, index: int) -> int | None:
    """Return the term of the entry at `index`. That is 0 for index 0, and None beyond the end of the log."""
    if index > len(log):
        return None
    return log[index - 1].term if index else 0


def last_term_and_index(log: Log) -> tuple[int, int]:
    """Return the term and index of the last entry. A greater pair is more up to date (VOTE-3)."""
    return log[-1].term if log else 0, len(log)


def common_prefix(one: Log, other: Log) -> int:
    """Return the number of leading entries that two logs have in common, comparing their terms."""
    pairs = enumerate(zip(one, other, strict=False))
    return next((index for index, (a, b) in pairs if a.term != b.term), min(len(one), len(other)))


def merge_entries(log: Log, prev: int, entries: Log) -> Log:
    """Return a follower's log after it accepts `entries`, which follow the entry at index `prev`.

    Existing entries are removed only if one of them conflicts with a new entry (APPEND-3, APPEND-4).
    """
    offered = log[:prev] + entries
    return log if common_prefix(log, offered) == len(offered) else offered


def configuration_index(log: Log) -> int:
    """Return the index of the last configuration entry, which applies even if it is uncommitted (MEMBERS-2)."""
    return next(index for index in range(len(log), 0, -1) if log[index - 1].kind == "members")


def configuration(log: Log) -> Configuration:
    """Return the cluster membership according to the last configuration entry in the log."""
    return _decoded(log[configuration_index(log) - 1].data)


_decoded = lru_cache(maxsize=256)(decode_configuration)


def voting_servers(members: Configuration) -> set[Server]:
    """Return the servers that count toward a quorum: the current and the outgoing voters."""
    return {*members.voters, *members.outgoing}


def all_servers(members: Configuration) -> set[Server]:
    """Return all servers in a configuration: current and outgoing voters, learners and newcomers."""
    return {*voting_servers(members), *members.learners, *members.newcomers}


def is_quorum(members: Configuration, servers: Collection[Server]) -> bool:
    """Return whether `servers` include a majority of the voters.

    In a joint configuration, they must also include a majority of the outgoing voters (MEMBERS-3).
    """
    groups = [group for group in (members.voters, members.outgoing) if group]
    return all(2 * sum(server in servers for server in group) > len(group) for group in groups)


def format_servers(servers: Collection[Server]) -> str:
    """Format the node ids of `servers` for a message, as in "{n1 n2}"."""
    return "{" + " ".join(sorted(server.node_id for server in servers)) + "}"


def format_members(members: Configuration) -> str:
    """Format a configuration for a message, as in "voters {n1 n2}, learners {n9}"."""
    lists = {name: getattr(members, name) for name in ("voters", "outgoing", "learners", "newcomers")}
    return ", ".join(f"{name} {format_servers(servers)}" for name, servers in lists.items() if servers)
