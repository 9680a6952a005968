"""Checks that a member may write to its backup archive, and advises the operator if it may not (ACTOR-126).

Only one cluster owns an archive, by the rules in the modules `timelines` and `continuity`. A member that may
not write stops uploading backups, but keeps serving requests.
"""

import contextlib
from functools import cached_property, partial
from typing import Final, NoReturn

from casty.archive import continuity, timelines
from casty.archive.bucket import Bucket
from casty.archive.calls import BucketCalls
from casty.archive.chains import Chain
from casty.archive.continuity import Verdicts
from casty.archive.decisions import Verdict
from casty.archive.records import OwnerRecords
from casty.archive.timelines import Listing, OwnerId, Timeline
from casty.base import platform
from casty.base.disk import Disk
from casty.base.shell import shell_word
from casty.errors import NotExecutedError, UnusableStorageError
from casty.raft.node import Raft
from casty.raft.types import Term
from casty.raft_host.host import RaftHost
from casty.storage.directory import directory_id

_NO_DIRECTORY: Final = "0"
"""The directory id of a member with in-memory storage, which cannot be copied."""

_CONFLICT: Final = "the archive has another history with this cluster's id"


class NotOwnerError(UnusableStorageError):
    """Raised if a member must not write to the archive until an operator decides which cluster owns it."""


class Ownership:
    """Checks that a member may write to its archive, and raises NotOwnerError with advice if it may not."""

    def __init__(self, host: RaftHost, raft: Raft, bucket: Bucket, calls: BucketCalls, url: str) -> None:
        self._host = host
        self._node = host.node
        self._raft = raft  # `host.raft` is None after Raft has stopped, when the last segment is written
        self._records = OwnerRecords(bucket)
        self._calls = calls
        self._url = url
        self._disk = platform.current().disk or Disk()
        self._unrecorded_conflict: Timeline | None = None
        """Set while a clone has been found but not recorded, because compaction may destroy the evidence."""
        self._term: Term | None = None
        """The last term in which this member has compared the archive with its log."""
        self._expected: set[Chain] = set()
        """The backups that existed at the start of `_term`, and those begun or continued here since."""

    @property
    def member(self) -> OwnerId:
        """The id of this member's cluster and data directory. The member must belong to a cluster."""
        configuration = self._raft.configuration
        assert configuration is not None, "only a member of a cluster can own an archive"
        return OwnerId(configuration.cluster_id.hex(), self._node.server.store_id.hex(), self._directory_id)

    @cached_property
    def _directory_id(self) -> str:
        directory = self._node.options.directory
        return _NO_DIRECTORY if directory is None else f"{directory_id(directory, self._disk):x}"

    async def verify(self) -> Listing:
        """List the archive, check that this member may write to it, and return the listing.

        This can also write to the archive. It registers the member's data directory, so that a copy of it can
        be recognized later, and adds the labels that the owners' records lack. If the cluster has been replaced
        as the owner, it records that the cluster is still running.

        Raises:
            NotOwnerError: Another cluster owns the archive, or the data directory is a copy.
            OSError: The bucket cannot be read or written.
        """
        await self._record_conflict()
        member = self.member
        listing = await self._calls.run(self._records.list_archive)
        if not timelines.may_write(listing, member.cluster):
            outlived = timelines.outlived_timeline(listing, member.cluster)
            if outlived is not None:
                with contextlib.suppress(OSError):  # a copy may have read-only credentials
                    await self._calls.run(partial(self._records.mark_outlived, outlived, member))
            raise self._refusal(listing.current.damage or "the archive belongs to another cluster")
        if timelines.is_forked(listing, member.cluster):
            raise self._refusal(_CONFLICT)
        can_be_copied = self._node.options.directory is not None
        if can_be_copied and listing.current.checks_directories:
            await self._require_original_directory(listing, member)
        if listing.current.number > 0:
            await self._calls.run(partial(self._records.label_timelines, listing.timelines))
        return listing

    async def require_timeline(self, timeline: Timeline) -> None:
        """Raise NotOwnerError if this member may not write to the archive, or its ownership has changed.

        `timeline` is the period of ownership that the caller last saw. Any reassignment since then counts, even
        to this cluster.
        """
        listing = await self.verify()
        if listing.current != timeline:
            raise NotOwnerError("the archive has been taken over")

    async def _require_original_directory(self, listing: Listing, member: OwnerId) -> None:
        try:
            recorded = await self._calls.run(partial(self._records.register_directory, listing, member))
        except UnusableStorageError as error:
            raise self._refusal(f"cannot tell whether this data directory is a copy: {error}") from error
        if recorded != member.directory:
            raise self._refusal(
                "this data directory is a copy of the one that writes to the archive, or was moved to another "
                "disk (if a take-over has helped only until the next restart, inode numbers are unstable here: "
                "cut the id below at its first dash to turn the check off)",
                self._restore_advice(None),
            )

    async def require_continuity(self, listing: Listing, verdicts: Verdicts, term: Term) -> None:
        """Check that the archive's newest backups come from this cluster, and not from a clone of it.

        A clone has the same cluster id, but different log entries. If this method finds one, it records the
        conflict in the archive, for an operator to resolve.

        Args:
            listing: The archive's contents, as returned by `verify`.
            verdicts: Whether the cluster's newest complete backup chains match this leader's log.
            term: The Raft term in which this member was already leading when it listed the archive.

        Raises:
            NotOwnerError: A clone has written to the archive. If that was recorded earlier, a leader whose log
                matches the newest chain is exempt.
            NotExecutedError: This member is no longer the leader of `term`.
        """
        if term != self._term:
            self._term = term
            self._expected = set(listing.chains)
        self._expected.update(head for head, verdict in verdicts.items() if verdict is Verdict.SAME)
        if continuity.has_diverged(verdicts, self._expected):
            await self._host.read_index()
            if self._raft.term != term:  # an unexpected chain may be that of another leader of this cluster
                raise NotExecutedError("the leader has changed")
            await self.report_conflict(listing, max(verdicts))
        if continuity.is_stopped_by_conflict(listing, verdicts):
            raise self._refusal(_CONFLICT, self._restore_advice(max(verdicts)) if verdicts else "")

    def on_chain_begun(self, chain: Chain) -> None:
        """Remember that this member began a backup chain, so that it is not mistaken for a cloned cluster's."""
        self._expected.add(chain)

    async def report_conflict(self, listing: Listing, chain: Chain) -> NoReturn:
        """Record in the archive that a copy of this cluster has also written to it, and raise NotOwnerError.

        A member cannot tell which of the two is production, so an operator must decide. If the record cannot be
        stored, every later call of `verify` tries again first. `chain` holds the other history.
        """
        if not listing.has_conflict(listing.current):
            self._unrecorded_conflict = listing.current
        with contextlib.suppress(OSError):
            await self._record_conflict()
        raise self._refusal(_CONFLICT, self._restore_advice(chain))

    async def _record_conflict(self) -> None:
        timeline = self._unrecorded_conflict
        if timeline is not None:
            await self._calls.run(partial(self._records.mark_conflict, timeline, self.member))
            self._unrecorded_conflict = None

    def describe_ambiguity(self, listing: Listing) -> str | None:
        """Return a warning with advice if the archive may mix the data of several clusters, or else None.

        This member may still write in that state, but no backup expires, and a restore must name its backup
        with `--chain`.
        """
        if not listing.is_ambiguous(listing.current):
            return None
        cause = listing.current.damage or "the archive has another history, of a copy or of another cluster"
        return self._with_advice(
            f"{cause}; this cluster is archived, but restores need --chain and nothing expires"
        )

    def _refusal(self, problem: str, restore_advice: str = "") -> NotOwnerError:
        return NotOwnerError(self._with_advice(problem, restore_advice))

    def _restore_advice(self, chain: Chain | None) -> str:
        """Return advice for a cluster that looks like a copy because it has gone back to older data.

        `chain` is the chain to restore, which a restore must name once the archive has a conflict.
        """
        directory = shell_word(str(self._node.options.directory or "DIRECTORY"))
        command = f"casty restore {shell_word(self._url)} {directory} --node-id {self._raft.me.node_id}"
        if chain is not None:
            command += f" --chain {chain.name[-8:]}"
        return (
            "If this is production and it has lost writes, as after a disk was reverted, restore them first, "
            "because restores after a take-over would lack them too: stop every member, move their data "
            f"directories aside, and on this one run `{command} --take-over`. "
            "That leaves out the writes made since the loss. Before you run it, check with `casty backup list` "
            "that no other chain reaches further. "
        )

    def _with_advice(self, problem: str, restore_advice: str = "") -> str:
        condition = "this is production and it has lost nothing" if restore_advice else "this is production"
        # A staging copy sees the same error as production, so the warning must come before the command.
        return (
            f"{problem}. If this is a test, a staging copy or a cluster that was replaced on purpose, do not "
            "take the archive over, because that stops production's backups: remove the `archive` option here. "
            f"{restore_advice}"
            f"Only if {condition}, stop any other cluster that uses the archive, and run: "
            f"casty backup take-over {shell_word(self._url)} {self.member}"
        )
