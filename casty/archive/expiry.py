"""Deletes expired backups and ownership records from an archive, as `retention` decides (ACTOR-127)."""

from collections.abc import Collection, Iterable
from functools import partial

from casty.archive import chains, retention
from casty.archive.bucket import Bucket, ForeignEntryError
from casty.archive.calls import BucketCalls
from casty.archive.chains import Chain
from casty.archive.coverage import Span
from casty.archive.folders import BackupState, ChainFolders
from casty.archive.object_storage import ColdStorageError
from casty.archive.records import OwnerRecords
from casty.archive.timelines import History, Listing
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.errors import UnusableStorageError
from casty.node.node import Node
from casty.raft.types import Index

logger = logger_of(__name__)


class Expiry:
    """Deletes expired backups from an archive, on behalf of the leader. Methods may raise OSError."""

    def __init__(self, node: Node, bucket: Bucket, calls: BucketCalls, days: int) -> None:
        self.is_erasing = False
        """Whether erased data remains in the newest backups, which expire only once newer ones exist."""
        self._bucket = bucket
        self._calls = calls
        self._days = days
        self._records = OwnerRecords(bucket)
        self._complete: set[Chain] = set()
        """The chains that were seen to be complete, whose many segments need not be listed again."""
        self._folders = ChainFolders(bucket, calls, LimitedLogger(logger, node.log_limiter))

    async def run(self, current: Chain, now: int, clean_index: Index | None) -> None:
        """Delete the expired backup chains and ownership records from the archive.

        This also sets `is_erasing`, which says whether the newest backups still hold data that was erased.

        Args:
            current: The chain to which the leader is adding log entries. Its backup must be stored.
            now: The cluster's time, in Unix milliseconds.
            clean_index: The log index from which backups no longer contain erased data, or None if nothing was
                ever erased.
        """
        listing = await self._calls.run(self._records.list_archive)
        if not retention.may_expire(listing, current):
            self.is_erasing = False
            return
        listed = [chain for chain in listing.chains if chain <= current]
        complete = await self._find_complete(listed)
        self.is_erasing = await self._retains_erased_data(complete, clean_index)
        for chain in await self._find_removable(listing, listed, complete, now):
            await self._remove(chain.name)
        for folder in retention.expired_records(listing, now, self._days):
            await self._remove(folder)

    async def kept_chains(self, own: History) -> list[Chain]:
        """List the archived backups that only an operator can delete, oldest first.

        These are the last backups of the clusters that used to own the archive, and those that other clusters
        or copies have written beside the current owner's. `own` identifies the caller's backups.
        """
        listing = await self._calls.run(self._records.list_archive)
        kept = await self._find_kept(listing, listing.chains, await self._find_complete(listing.chains))
        if listing.is_ambiguous(listing.current):
            contested = listing.chains_of(listing.current)
            kept += [chain for chain in contested if History(chain.cluster, chain.lineage) != own]
        return kept

    async def _find_removable(
        self, listing: Listing, listed: list[Chain], complete: set[Chain], now: int
    ) -> list[Chain]:
        usable = set(complete)
        verified: set[Chain] = set()
        while True:
            needed = retention.needed_chains(usable, now, self._days)
            expired = retention.expired_chains(listed, complete, needed, now)
            kept = await self._find_kept(listing, expired, usable)
            removable = [chain for chain in expired if chain not in kept]
            if complete.isdisjoint(removable):
                return removable
            # The chains that make the others expire must still be intact, whatever was seen earlier.
            damaged = [chain for chain in needed if chain not in verified and not await self._is_usable(chain)]
            if not damaged:
                return removable
            verified.update(needed)
            usable.difference_update(damaged)

    async def _find_kept(
        self, listing: Listing, candidates: Iterable[Chain], usable: Collection[Chain]
    ) -> list[Chain]:
        """Return the backups that must never expire, because they hold the last data of a former owner.

        To save requests, only the owners of the chains in `candidates` are examined.
        """
        earlier = {listing.timeline_of(chain) for chain in candidates} - {listing.current}
        spans: list[Span] = []
        for chain in listing.chains:
            if listing.timeline_of(chain) in earlier:
                names = await self._names(chain)
                if chains.BACKUP in names or chains.segment_indexes(names):
                    spans.append(await self._calls.run(partial(Span, self._bucket, chain, names, chain.time)))
        return retention.kept_chains(listing, spans, usable)

    async def _find_complete(self, listed: Collection[Chain]) -> set[Chain]:
        known = set(self._complete)
        complete = {chain for chain in listed if chain in known or chains.BACKUP in await self._names(chain)}
        self._complete = set(complete)
        return complete

    async def _retains_erased_data(self, complete: Collection[Chain], clean_index: Index | None) -> bool:
        if clean_index is None or not complete:
            return False
        oldest = retention.newest_chains(complete, self._days)[0]
        try:
            marker = await self._calls.run(partial(chains.read_start_marker, self._bucket, oldest.name))
        except UnusableStorageError, FileNotFoundError, ColdStorageError:
            return True
        return marker.last < clean_index

    async def _is_usable(self, chain: Chain) -> bool:
        """Return whether a backup's folder has its backup file, with no damage in the header (ACTOR-129)."""
        if chains.BACKUP not in await self._names(chain):
            self._complete.discard(chain)
            return False
        # If a cold chain did not count, it would be removed while the retention period still needs it.
        return await self._folders.examine_backup(chain) is not BackupState.DAMAGED

    async def _names(self, chain: Chain) -> list[str]:
        return await self._folders.names(chain) or []

    async def _remove(self, folder: str) -> None:
        try:
            await self._calls.run(partial(self._bucket.remove, folder))
        except ForeignEntryError as error:
            self._folders.warn_of_foreign_entry(error)
        else:
            logger.info("removed %s from the archive, because it has expired", folder)
