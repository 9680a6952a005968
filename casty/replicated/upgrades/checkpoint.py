"""What a member's compatibility check has verified, and what remains to be checked (ACTOR-96). Pure.

The first half of a revision identifies the leader's term (spec REPLICA-4), and a leader runs one version of the
application. So a single revision can say "everything that this leader writes": the last one of its term.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple, cast

from casty.base.sorted_map import SortedMap
from casty.base.version import MINOR_VERSION
from casty.replicated.store.state_machine import REVISION_BYTES
from casty.replicated.upgrades.fingerprints import Fingerprints
from casty.values.packing import pack, unpack

TERM_BYTES: Final = REVISION_BYTES // 2

NOT_STARTED: Final = b""
FINISHED: Final = b"\xff"
"""The positions of a complete pass before its first record and after its last one."""

PASSES_MAX: Final = 8
"""The number of application versions whose complete passes are remembered."""

WRITTEN_BYTES_MAX = 16 << 20
"""The memory used to track keys that another version wrote. Beyond it, the store is searched for them."""

_LAYOUT: Final = 4


class Checkpoint(NamedTuple):
    """The saved results of a member's compatibility check.

    A checkpoint describes the store up to one revision, so it stays true whatever happens afterward. If it is
    out of date or lost, the next start only has more to check.
    """

    storage_id: bytes
    """The storage that the checkpoint describes. Revisions mean nothing in another cluster's log."""
    app_fingerprint: int | None
    fingerprints: Fingerprints
    revision: bytes
    """Apart from `findings`, these classes can read what was written up to this revision."""
    is_covered: bool
    """Whether any complete pass has finished. Until then, `revision` holds only for the records visited."""
    passes: dict[int, bytes]
    """The position of each application version's complete pass, least recently used first."""
    findings: list[Any]
    """The unreadable records, as returned by `ScanResult.export`."""

    def encode(self) -> bytes:
        return pack([_saved_version(), *self._replace(fingerprints=cast("Any", list(self.fingerprints)))])

    @classmethod
    def decode(cls, data: bytes) -> Checkpoint | None:
        """Decode a checkpoint.

        Return None if it was saved by another minor version of Casty, which may decode values differently.
        """
        version, *fields = cast("list[Any]", unpack(data))
        if version != _saved_version():
            return None
        saved = cls(*fields)
        return saved._replace(fingerprints=Fingerprints(*saved.fingerprints))


def _saved_version() -> str:
    return f"{MINOR_VERSION}/{_LAYOUT}"


def with_position(passes: dict[int, bytes], app_fingerprint: int | None, position: bytes) -> dict[int, bytes]:
    """Return `passes` with the position of one version's pass. A version without a fingerprint has no entry."""
    if app_fingerprint is None:
        return passes
    others = [each for each in passes.items() if each[0] != app_fingerprint]
    return dict([*others, (app_fingerprint, position)][-PASSES_MAX:])


class Round(NamedTuple):
    """The writes that one round of the check must decode."""

    revision: bytes
    """The store's revision when the round began."""
    keys: list[SortedMap]
    search_since: bytes | None
    """If some written keys are unknown, the revision after which they were written."""

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        for keys in self.keys:
            yield from keys.items(b"", b"\xff")


class UncheckedWrites:
    """Tracks what other versions of the application may have written since the last verified revision."""

    def __init__(self) -> None:
        self.verified = b""
        """The revision up to which nothing needs checking. It may be ahead of the store."""
        self.trusted_term = b""
        """The revision prefix of a leader that runs this member's version."""
        self._keys: dict[bytes, SortedMap] = {}
        """The written keys by revision prefix, because a leader's version may become known only later."""
        self._untracked = b""
        """The highest revision whose writes arrived without their keys, as in a snapshot."""

    def __bool__(self) -> bool:
        return bool(self._keys) or self.needs_search

    def __contains__(self, key: bytes) -> bool:
        return any(keys.get(key) is not None for keys in self._keys.values())

    @property
    def needs_search(self) -> bool:
        """Whether the next round must search the store for written records, because their keys are unknown."""
        return self._untracked > self.verified

    def is_checked(self, revision: bytes) -> bool:
        """Return whether the batch with this revision is already verified, or was written by this version."""
        return revision <= self.verified or revision[:TERM_BYTES] == self.trusted_term

    def add(self, revision: bytes, keys: Iterable[bytes]) -> None:
        """Track the keys that the batch with this revision wrote."""
        if sum(each.size for each in self._keys.values()) >= WRITTEN_BYTES_MAX:
            self.add_unknown(revision)
        else:
            self._track(revision[:TERM_BYTES], keys)

    def recheck(self, keys: Iterable[bytes]) -> None:
        """Check these keys in the next round, whichever leader wrote them."""
        if b"" not in self._keys or self._keys[b""].size < WRITTEN_BYTES_MAX:
            self._track(b"", keys)

    def _track(self, term: bytes, keys: Iterable[bytes]) -> None:
        for key in keys:
            if term not in self._keys:
                self._keys[term] = SortedMap()
            self._keys[term].set(key, b"")

    def add_unknown(self, revision: bytes) -> None:
        """Record that any key may have been written, up to this revision."""
        self._untracked = max(self._untracked, revision)

    def trust(self, term: bytes) -> None:
        """Record that the leader with this revision prefix runs this member's version."""
        self.trusted_term = term
        self._keys.pop(term, None)

    def distrust(self, revision: bytes) -> None:
        """Record that another version may write whatever follows this revision."""
        self.trusted_term = b""
        self.verified = min(self.verified, revision)

    def skip_to(self, revision: bytes) -> None:
        """Forget the writes up to this revision, because a complete pass is about to visit every record."""
        self.verified = revision
        self._keys = {}

    def begin_round(self, revision: bytes) -> Round:
        """Return the writes to check now that the store is at `revision`. Later ones go to the next round."""
        keys = list(self._keys.values())
        self._keys = {}
        return Round(revision, keys, self.verified if self.needs_search else None)

    def finish_round(self, finished: Round) -> None:
        revision = finished.revision
        if revision and revision[:TERM_BYTES] == self.trusted_term:
            revision = self.trusted_term.ljust(REVISION_BYTES, b"\xff")
        self.verified = max(self.verified, revision)

    def abandon_round(self, abandoned: Round) -> None:
        """Leave the writes of an interrupted round to the next one."""
        if abandoned.keys:
            self.add_unknown(abandoned.revision)

    def can_advance(self, revision: bytes) -> bool:
        """Return whether a round would verify the rest of a trusted leader's term."""
        return revision[:TERM_BYTES] == self.trusted_term and revision > self.verified
