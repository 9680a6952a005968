"""Check that each configuration a leader appends is allowed now and may follow the previous one.

Each step alone must keep the cluster safe, whatever the leader intends (spec MEMBERS-7 to MEMBERS-9).
"""

from typing import TYPE_CHECKING

from casty.raft.configuration import decode_configuration
from casty.raft.events import Status
from casty.raft.types import Configuration, EntryKind, Write
from tests.simulation.core.cluster_model import describe
from tests.simulation.core.log_hash_chain import IndexedConfiguration
from tests.simulation.core.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.core.process import Process


def require_valid_configurations(process: Process, write: Write, led_term: int, status: Status) -> None:
    """Check each configuration entry that the leader of `led_term` has just written.

    The process's model of its log must already include the write.
    """
    first = write.first_index or 0
    for index, entry in enumerate(write.entries, first):
        if entry.kind is EntryKind.MEMBERS and entry.term == led_term and index > 1:
            before = next(each for each in reversed(process.chain.configurations) if each.at < index)
            _require_time(process, before, index, led_term, status)
            after = decode_configuration(entry.data)
            _require_order(process, before, after)
            process.world.changes.require_cause(process, before.configuration, after)


def _require_time(
    process: Process, before: IndexedConfiguration, index: int, led_term: int, status: Status
) -> None:
    """Check that the previous configuration and an entry of the leader's term are committed (MEMBERS-7)."""
    if before.at > status.commit_index or process.chain.term_at(status.commit_index) != led_term:
        text = f"{process.server} appends {index} after {before.at}, and {status.commit_index} is committed"
        raise Violation("one change at a time", text)


def _require_order(process: Process, before: IndexedConfiguration, after: Configuration) -> None:
    """Check that voters change only through a joint configuration, and that new ones caught up (MEMBERS-8)."""
    now = before.configuration
    text = f"{process.server} appends [{describe(after)}] after [{describe(now)}]"
    if now.cluster_id != after.cluster_id:
        raise Violation("one cluster id", text)
    if now.outgoing:
        if (after.voters, after.outgoing) != (now.voters, ()):
            raise Violation("a change has two steps", text)
    elif after.voters != now.voters:
        if after.outgoing != now.voters:
            raise Violation("a change has two steps", text)
        _require_logs(process, before, after, text)
    elif after.outgoing:
        raise Violation("a change has two steps", text)


def _require_logs(process: Process, before: IndexedConfiguration, after: Configuration, text: str) -> None:
    """Check that each new voter has the log on disk up to the previous configuration entry (MEMBERS-9)."""
    model = process.model
    added = set(after.voters) - set(before.configuration.voters) - {process.server}
    assert model is not None
    if not added:  # the model may not have recorded the previous commit yet
        return
    at = max(each.at for each in model.configurations if each.at <= before.at)  # a snapshot may end later
    for server in added:
        if not model.has(server, at, model.committed[at - 1].link):
            raise Violation("new voters have the log", f"{text}; {server} does not have entry {at}")
