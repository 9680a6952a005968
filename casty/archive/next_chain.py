"""Begins a new chain: takes a snapshot, and uploads it as the chain's backup (ACTOR-126)."""

import asyncio

from casty.archive import chains, decisions
from casty.archive.chains import Chain
from casty.archive.decisions import Position
from casty.archive.failures import Failures
from casty.archive.ownership import NotOwnerError, Ownership
from casty.archive.schedule import POLL_SECONDS, Schedule
from casty.archive.timelines import Listing
from casty.archive.writer import ChainWriter
from casty.base import platform
from casty.base.logs import logger_of
from casty.errors import UnusableStorageError
from casty.raft.node import Raft
from casty.raft.types import Index, Snapshot
from casty.raft_host.host import RaftHost
from casty.replicated.store.clock import LogClock
from casty.replicated.store.state_machine import Store

logger = logger_of(__name__)


class NextChain:
    """The chain whose backup a leader is uploading in the background, while it extends the current one."""

    def __init__(
        self,
        host: RaftHost,
        raft: Raft,
        store: Store,
        clock: LogClock,
        *,
        writer: ChainWriter,
        ownership: Ownership,
        schedule: Schedule,
        failures: Failures,
    ) -> None:
        self.task: asyncio.Task[bool] | None = None
        """The upload, from `begin` until `end`. Its result says whether the backup was stored."""
        self.position: Position | None = None
        """The end of the chain, once it has begun. It gets segments too, before the log is compacted again."""
        self.backup_index: Index | None = None
        """The last index in the backup. It is known before `position` is."""
        self._host = host
        self._raft = raft
        self._store = store
        self._clock = clock
        self._writer = writer
        self._ownership = ownership
        self._schedule = schedule
        self._failures = failures

    def begin(self, listing: Listing, lineage: str, newest_time: int) -> None:
        """Start uploading a chain that follows those in `listing`, whose newest has the time `newest_time`."""
        self.task = self._host.node.create_task(self._try_upload(listing, lineage, newest_time))

    def advance(self, position: Position | None) -> None:
        """Record the chain's new end, or with None, that it gets no more segments."""
        self.position = position

    async def drain(self) -> None:
        if self.task is not None:
            await asyncio.wait([self.task])

    def abort(self) -> None:
        if self.task is not None:
            self.task.cancel()

    def end(self) -> None:
        """Forget the finished upload, so that another can begin."""
        self.position = None
        self.task = None

    async def _try_upload(self, listing: Listing, lineage: str, newest_time: int) -> bool:
        """Take a snapshot, upload it to the archive as a new backup, and return whether that succeeded.

        An error is logged, and delays the next attempt with exponential backoff.
        """
        try:
            await self._upload(listing, lineage, newest_time)
        except NotOwnerError:
            return False  # the listing that follows every upload finds out what to report
        except Exception as error:
            self._failures.record_failure("backup", error)
            self._schedule.on_backup_failed(self._host.node.loop.time())
            return False
        self._failures.record_success("backup")
        self._schedule.on_backup_stored()
        return True

    async def _upload(self, listing: Listing, lineage: str, newest_time: int) -> None:
        snapshot = await self._take_snapshot()
        number = platform.current().random.getrandbits(32)
        last_change = max(self._store.time, self._host.applier.sessions.time)
        time = decisions.time_of_new_chain(self._clock.now(), last_change, newest_time)
        chain = chains.new_chain(time, snapshot.configuration.cluster_id.hex(), lineage, number)
        self._host.snapshots.backups[number] = snapshot
        self.backup_index = snapshot.last_included_index
        try:
            position = await self._writer.write_start_marker(chain, snapshot)
            self._ownership.on_chain_begun(chain)
            # Still leading now means that every successor will see the start marker, and begin a later chain.
            await self._host.read_index()
            # Likewise, a take-over that starts after this check begins its timeline after this chain.
            await self._ownership.require_timeline(listing.current)
            self.position = position
            await self._write_backup(chain, snapshot)
        finally:
            del self._host.snapshots.backups[number]
            self.backup_index = None
        logger.info("began the chain %s in the archive", chain.name)

    async def _write_backup(self, chain: Chain, snapshot: Snapshot) -> None:
        try:
            await self._writer.write_backup(chain, snapshot)
        except UnusableStorageError:
            if self._raft.snapshot == snapshot:  # an idle member would offer the damaged one forever
                await asyncio.shield(self._host.applier.snapshotter.replace())
            raise

    async def _take_snapshot(self) -> Snapshot:
        """Return a recent snapshot. Raise RuntimeError if this member cannot take one."""
        applier = self._host.applier
        index = await self._host.read_index()
        while applier.last_applied < index and applier.snapshotter.refusal() is None:
            await asyncio.sleep(POLL_SECONDS / 10)
        await asyncio.shield(applier.snapshotter.create())
        if self._raft.snapshot is None:
            raise RuntimeError("this member has no snapshot yet")
        return self._raft.snapshot
