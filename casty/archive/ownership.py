"""Checks that a member may write to its archive, and tells the operator what to do if it may not (ACTOR-126).

The rules are in `casty.archive.timelines`. A refusal stops only archiving, never the cluster.
"""

from __future__ import annotations

import contextlib
import shlex
from functools import cached_property, partial
from typing import Final, NoReturn

from casty.archive import timelines
from casty.archive.bucket import Bucket
from casty.archive.calls import BucketCalls
from casty.archive.records import OwnerRecords
from casty.archive.timelines import Listing, OwnerId, Timeline
from casty.base import platform
from casty.base.disk import Disk
from casty.errors import UnusableStorageError
from casty.log.host import RaftHost
from casty.raft.node import Raft
from casty.storage.directory import directory_id

_NO_DIRECTORY: Final = "0"
"""The directory id of a member with in-memory storage, which cannot be copied."""


class NotOwnerError(UnusableStorageError):
    """This member must not write to the archive until an operator has decided who owns it."""


class Ownership:
    """One member's right to write to its archive."""

    def __init__(self, host: RaftHost, raft: Raft, bucket: Bucket, calls: BucketCalls, url: str) -> None:
        self._node = host.node
        self._raft = raft  # `host.raft` is None after Raft has stopped, when the last segment is written
        self._records = OwnerRecords(bucket)
        self._calls = calls
        self._url = url
        self._disk = platform.current().disk or Disk()
        self._unrecorded_conflict: Timeline | None = None
        """The timeline of a conflict whose mark is not stored yet. Compaction may destroy the evidence."""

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
        """List the archive, and check that this member may write to it.

        The first call in a timeline records the member's directory id.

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
        can_be_copied = self._node.options.directory is not None
        is_forked = timelines.is_forked(listing, member.cluster)
        if can_be_copied and listing.current.checks_directories and not is_forked:
            await self._require_original_directory(listing, member)
        return listing

    async def _require_original_directory(self, listing: Listing, member: OwnerId) -> None:
        try:
            recorded = await self._calls.run(partial(self._records.register_directory, listing, member))
        except UnusableStorageError as error:
            raise self._refusal(f"cannot tell whether this data directory is a copy: {error}") from error
        if recorded != member.directory:
            raise self._refusal(
                "this data directory is a copy of the one that writes to the archive, or was moved to another "
                "disk (if every restart causes this, inode numbers are unstable here: cut the id below at its "
                "first dash to turn the check off)"
            )

    async def report_conflict(self, timeline: Timeline) -> NoReturn:
        """Record that a timeline has another history with this cluster's id, and raise NotOwnerError.

        A member cannot tell which of the two is the real one. If the mark cannot be stored, every later call
        of `verify` tries again first.
        """
        self._unrecorded_conflict = timeline
        with contextlib.suppress(OSError):
            await self._record_conflict()
        raise self.conflict_error()

    async def _record_conflict(self) -> None:
        timeline = self._unrecorded_conflict
        if timeline is not None:
            await self._calls.run(partial(self._records.mark_conflict, timeline, self.member))
            self._unrecorded_conflict = None

    def conflict_error(self) -> NotOwnerError:
        """Return the error of a leader that stops archiving because of a conflict."""
        return self._refusal("the archive has another history with this cluster's id")

    def describe_ambiguity(self, listing: Listing) -> str | None:
        """Return why restores refuse although this member may write, and the repair, or None if they do not."""
        if not listing.is_ambiguous(listing.current):
            return None
        cause = listing.current.damage or "the archive has another history, of a copy or of another cluster"
        return self._with_advice(
            f"{cause}; this cluster is archived, but restores need --chain and nothing expires"
        )

    def _refusal(self, problem: str) -> NotOwnerError:
        return NotOwnerError(self._with_advice(problem))

    def _with_advice(self, problem: str) -> str:
        # A staging copy sees the same error as production, so the warning must come before the command.
        return (
            f"{problem}. If this is a test, a staging copy or a cluster that was replaced on purpose, do not "
            "take the archive over, because that stops production's backups: remove the `archive` option here. "
            "Only if this is production, stop any other cluster that uses the archive, and run: "
            f"casty backup {shlex.quote(self._url)} --take-over {self.member}"
        )
