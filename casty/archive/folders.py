"""Lists the folders that hold an archive's backups, checks their backup files, and logs any damage."""

from __future__ import annotations

from functools import partial

from casty.archive import chains
from casty.archive.bucket import Bucket, ForeignEntryError
from casty.archive.calls import BucketCalls
from casty.archive.chains import Chain
from casty.base.limited_logger import LimitedLogger
from casty.base.text import printable
from casty.errors import UnusableStorageError


class ChainFolders:
    """Lists the folders of backup chains and checks their backup files, logging any damage that it finds."""

    def __init__(self, bucket: Bucket, calls: BucketCalls, log: LimitedLogger) -> None:
        self._bucket = bucket
        self._calls = calls
        self._log = log

    async def names(self, chain: Chain) -> list[str] | None:
        """Return the file names in one backup's folder.

        If the folder has been replaced by a link or a file, log a warning and return None.
        """
        try:
            return await self._calls.run(partial(self._bucket.names, chain.name))
        except ForeignEntryError as error:
            self.warn_of_foreign_entry(error)
            return None

    async def has_damaged_backup(self, chain: Chain) -> bool:
        """Return whether a folder's backup file is missing, has a damaged header or belongs in another folder.

        If so, also log an error (ACTOR-129). A failure to reach the bucket does not count as damage.
        """

        def read_header() -> None:
            chains.read_backup(self._bucket, chain.name)

        try:
            await self._calls.run(read_header)
        except (UnusableStorageError, FileNotFoundError) as error:
            self._log.error(f"a chain in the archive cannot be restored: {error}", key=("archive backup",))
            return True
        except OSError:
            # This proves no damage. The backup may be in cold storage, or unreadable for writers on purpose.
            return False
        return False

    def warn_of_foreign_entry(self, error: ForeignEntryError) -> None:
        """Log that the archive has a link or another entry that Casty did not create."""
        text = f"ignoring an entry of the archive: {printable(str(error))}; remove it. Archiving continues"
        self._log.warning(text, key=("archive entry",))
