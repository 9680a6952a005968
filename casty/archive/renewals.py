"""Recognizes log entries that only renew leases, so that an idle cluster rarely uploads its log (ACTOR-124).

A lease is renewed every few seconds for as long as its holder runs. Each renewal is a log entry, but it changes
only a counter that means nothing after a restore. The archiver therefore delays uploading renewals until there
is some other entry. It cannot omit them, because each batch of writes applies only on top of the previous one.
This module does no I/O.
"""

from typing import Final

from casty.raft.log import Log
from casty.raft.types import Entry, Index
from casty.raft_host.entries import is_batch
from casty.replicated.protocol import lease_messages
from casty.replicated.store.keys import actor_key
from casty.replicated.store.state_machine import Batch

_LEASE_RECORDS: Final = actor_key(lease_messages.PREFIX)


def is_renewal(entry: Entry) -> bool:
    """Return whether a log entry is a batch of actors' writes that at most renews leases (cluster-wide locks).

    A renewal is recognized by updating a lease's record and nothing else. Granting a lease also stores the last
    fencing token, and a release or an expiry deletes the record.
    """
    if not is_batch(entry):
        return False
    try:
        writes = Batch.decode(entry.data).writes
    except ValueError:
        return False
    if writes.ranges:
        return False
    return all(key.startswith(_LEASE_RECORDS) and value is not None for key, value in writes.keys.items())


class RenewalScanner:
    """Finds out whether a member's committed log entries include anything other than lease renewals.

    It remembers how far it has looked, so each entry is decoded at most once.
    """

    def __init__(self) -> None:
        self._scanned = Index(0)
        self._last_write = Index(0)
        """All entries after this index and up to `_scanned` are renewals."""

    def has_write(self, log: Log, after: Index, commit: Index) -> bool:
        """Return whether any log entry after index `after`, up to `commit`, is not a lease renewal.

        An entry that is no longer in memory is assumed not to be a renewal.
        """
        if self._last_write > after:
            return True
        for index in map(Index, range(commit, self._scanned, -1)):
            if index <= log.memory_base or not is_renewal(log.entry(index)):
                self._last_write = index
                break
        self._scanned = max(self._scanned, commit)
        return self._last_write > after
