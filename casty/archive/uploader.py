"""Keeps a leader's chain up to date: finds the chain that it can continue, extends it, and replaces it.

The leader extends a chain only if its last entries match the leader's log, and begins a new chain if the two
can no longer be compared. If they differ, or another cluster owns the archive, it raises NotOwnerError until an
operator decides (see `casty.archive.ownership`).
"""

import asyncio
from typing import NamedTuple

from casty.archive import chains, decisions
from casty.archive.clock_jumps import ClockJumpRecorder
from casty.archive.decisions import Position, Verdict
from casty.archive.failures import Failures
from casty.archive.next_chain import NextChain
from casty.archive.ownership import NotOwnerError, Ownership
from casty.archive.schedule import Backlog, Schedule, is_segment_full
from casty.archive.timelines import Listing
from casty.archive.upkeep import Upkeep
from casty.archive.writer import START_MARKER_ENTRIES_MAX, ChainWriter
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.text import printable
from casty.errors import NotExecutedError
from casty.raft.node import Raft
from casty.raft.types import Index, Term
from casty.raft_host.host import RaftHost
from casty.replicated.store.clock import LogClock

logger = logger_of(__name__)


class _Findings(NamedTuple):
    """What a leader learned when it last chose a chain."""

    listing: Listing | None = None
    """None if this member has been refused since."""
    term: Term | None = None
    lineage: str = chains.MAIN
    newest_time: int = 0
    """The time of this cluster's newest chain, complete or not, or else the start of the timeline."""


class ChainUploader:
    """Uploads a leader's committed entries to its current chain, and replaces that when it is due."""

    def __init__(
        self,
        host: RaftHost,
        raft: Raft,
        clock: LogClock,
        *,
        writer: ChainWriter,
        ownership: Ownership,
        next_chain: NextChain,
        upkeep: Upkeep,
        clock_jumps: ClockJumpRecorder,
        schedule: Schedule,
        failures: Failures,
    ) -> None:
        self.term: Term | None = None
        """The term in which this member leads, or None if it does not."""
        self.current: Position | None = None
        """The end of the complete chain that this member extends."""
        self.backlog = Backlog()
        self._host = host
        self._raft = raft
        self._clock = clock
        self._writer = writer
        self._ownership = ownership
        self._next = next_chain
        self._upkeep = upkeep
        self._clock_jumps = clock_jumps
        self._schedule = schedule
        self._failures = failures
        self._log = LimitedLogger(logger, host.node.log_limiter)
        self._found = _Findings()

    @property
    def lineage(self) -> str:
        """The label in the names of this cluster's chains."""
        return self._found.lineage

    def describe_ambiguity(self) -> str | None:
        """Return the warning to show if the archive mixes this cluster's data with another's, or else None.

        The leader keeps archiving in that state, but a restore must be told which backup to use.
        """
        if self.term is None or self._found.listing is None:
            return None
        return self._ownership.describe_ambiguity(self._found.listing)

    def first_needed_index(self) -> Index:
        """Return the index of the oldest log entry that the archiver still needs, even after a restart.

        It needs the entries that are not uploaded yet, and also the last uploaded ones, which a restarted
        member compares with its log. While the archive's contents are unknown, any entry may be needed.
        Only the leader knows them: a former leader's successor may have begun another chain.
        """
        if self.term is None or self.current is None:
            return Index(0)
        firsts: list[int] = []
        for position in filter(None, (self.current, self._next.position)):
            has_segments = position.log_bytes > 0
            firsts.append(position.last if has_segments else position.last - START_MARKER_ENTRIES_MAX)
        if self._next.position is None and self._next.backup_index is not None:
            firsts.append(self._next.backup_index - START_MARKER_ENTRIES_MAX)
        return Index(max(0, min(firsts)))

    def on_term(self, term: Term | None) -> None:
        """Start afresh as the leader of `term`, or with None, stop leading."""
        self.term = term
        self.backlog.reset_age()
        self._schedule.request_segment()
        self._schedule.request_listing()
        self._schedule.allow_backup()
        self._next.abort()

    def on_refusal(self, error: NotOwnerError) -> None:
        """Log and remember that this member may not write to the archive, and cancel its archiving tasks.

        The archiver keeps checking, and resumes if an operator allows this cluster to write.
        """
        self._failures.record_refusal(error)
        self._found = self._found._replace(listing=None)
        self._schedule.request_listing()
        self.current = None
        self._next.advance(None)
        self.backlog.on_chain_lost()
        self.abort()

    def abort(self) -> None:
        """Cancel the upload of a backup, and the upkeep of the archive."""
        self._next.abort()
        self._upkeep.abort()

    async def step(self) -> None:
        """Do the leader's work that is due."""
        if self._next.task is not None and self._next.task.done():
            await self._end_upload(self._next.task)
        now = self._host.node.loop.time()
        if self.current is None:
            self._schedule.shorten_backoff(now)
        if self._next.task is None and (self._schedule.is_listing_due(now) or self._is_chain_due()):
            await self._find_chain()
        begins_chain = self._next.task is None and self._is_chain_due()
        positions = filter(None, (self.current, self._next.position))
        is_full = is_segment_full(positions, self._raft.commit_index, self._host.node.options.kept_entries)
        if self._schedule.is_segment_due(now) and not self._schedule.is_stopping and self._can_defer_segment():
            self._schedule.postpone_segment(now)
            if self.describe_ambiguity() is not None:  # even an idle leader must soon notice the take-over
                await self._verify_before_writing()
        if begins_chain or is_full or self._schedule.is_segment_due(now):
            await self._write_segments()
        is_listed = not self._schedule.is_listing_due(now)  # unless the term or the archive has changed since
        if begins_chain and is_listed and self._found.listing is not None:
            self._next.begin(self._found.listing, self._found.lineage, self._found.newest_time)

    def _can_defer_segment(self) -> bool:
        """Return whether the next log upload can be postponed, because it would hold only lease renewals."""
        if self._next.position is not None:
            return False
        return self.backlog.can_defer(
            self._raft.log, self._raft.commit_index, self._host.node.options.kept_entries
        )

    def _is_chain_due(self) -> bool:
        return self._schedule.is_backup_allowed(self._host.node.loop.time()) and self._needs_new_chain()

    def _needs_new_chain(self) -> bool:
        has_write = self.current is not None and self._upkeep.has_write(self.current)
        if has_write is None:
            # An earlier leader wrote the log. If the check will not tell, a needless backup does no harm.
            has_write = self._schedule.is_stopping
        is_daily = has_write or self._upkeep.is_erasing
        return decisions.needs_new_chain(
            self.current, self._found.newest_time, self._clock.now(), is_daily=is_daily
        )

    async def _verify_before_writing(self) -> None:
        """Before uploading new log entries, raise NotOwnerError if this member may no longer write them.

        If the archive's list of backups or owners has changed, choose again which backup to add entries to.
        """
        if self._raft.commit_index <= self.backlog.archived and self.describe_ambiguity() is None:
            return
        listing = await self._ownership.verify()
        # Every upload is followed by a listing anyway.
        if listing != self._found.listing and self._next.task is None:
            await self._find_chain()

    async def _find_chain(self) -> None:
        """Set `current` to the end of the archived log that this leader can continue, or else to None.

        If there is such a log, also start checking it for gaps and deleting expired backups, in the background.

        Raises:
            NotOwnerError: This leader may not write to the archive.
            NotExecutedError: This member is no longer the leader.
        """
        term = self.term
        if term is None:
            raise NotExecutedError("this member no longer leads")
        listing = await self._ownership.verify()
        found = await self._writer.compare_heads(listing, self._host.read_index, self.current)
        await self._ownership.require_continuity(listing, found.verdicts, term)
        self._failures.record_admission()
        # If another member has led since the last listing, the chain may simply have expired.
        if term == self._found.term and self.current and self.current.chain not in listing.chains:
            self._writer.report_lost(self.current.chain)

        lineage = min(listing.lineages_of(self._ownership.member.cluster), default=chains.MAIN)
        newest_time = max((chain.time for chain in found.chains), default=listing.current.start_time)
        self._found = _Findings(listing, term, lineage, newest_time)
        self.current = next((head.position for head in found.heads.values()), None)
        if term == self.term:
            self._schedule.postpone_listing(self._host.node.loop.time())

        ambiguity = self._ownership.describe_ambiguity(listing)
        if ambiguity is not None:
            self._log.error(printable(ambiguity), key=("archive ambiguity",))
        if self.current is None:
            self.backlog.on_chain_lost()
        else:
            self._upkeep.start(self.current)
        if not self._needs_new_chain():
            self._failures.record_success("backup")  # an upload that seemed to fail may have been stored

    async def _write_segments(self) -> None:
        """Upload the newly committed log entries to the folder of the current backup.

        If the next backup is being uploaded, its folder gets them too. Raises NotOwnerError if this member may
        no longer write to the archive.
        """
        started = self._host.node.loop.time()
        commit = self._raft.commit_index
        await self._verify_before_writing()
        if self._next.position is not None:  # first, because a restore prefers it once it is complete
            self._next.advance(await self._extend(self._next.position, commit))
        if self.current is not None:
            self.current = await self._extend(self.current, commit)
        if self.current is not None:
            self.backlog.on_archived(commit)
            self.backlog.observe(self._raft.log, self._raft.commit_index, started)
        self._schedule.postpone_segment(started)
        if self.current is not None:
            await self._clock_jumps.record(self.current.chain.name)

    async def _extend(self, position: Position, commit: Index) -> Position | None:
        """Extend the archived log that ends at `position` up to index `commit`, and return its new end.

        Return None if that log cannot be extended, so that a new backup is needed.

        Raises:
            NotOwnerError: A clone of this cluster has added different entries to that log.
        """
        advanced, verdict = await self._writer.extend(position, commit, self._host.read_index)
        if verdict is Verdict.DIFFERENT:
            assert self._found.listing is not None, "every position comes from a listing"
            await self._ownership.report_conflict(self._found.listing, position.chain)
        return advanced

    async def _end_upload(self, upload: asyncio.Task[bool]) -> None:
        """Handle the end of a backup's `upload` task. If it succeeded, make that backup the current one.

        Either way, schedule a new listing of the archive, to see what was stored.
        """
        if not upload.cancelled() and upload.result():
            await self._write_segments()  # the old chain must reach the time of the new one
            if self._next.position is not None:
                await self._writer.mark_caught_up(self._next.position.chain)
            self.current = self._next.position
        self._next.end()
        self._schedule.request_segment()
        self._schedule.request_listing()
