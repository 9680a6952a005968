"""Lists the folders that hold an archive's backups, checks their backup files, and logs any damage."""

from enum import Enum, auto
from functools import partial

from casty.archive import chains
from casty.archive.bucket import Bucket, ForeignEntryError
from casty.archive.calls import BucketCalls
from casty.archive.chains import Chain
from casty.archive.object_storage import ColdStorageError
from casty.base.limited_logger import LimitedLogger
from casty.base.text import printable
from casty.errors import UnusableStorageError


class BackupState(Enum):
    """What an attempt to read the header of a chain's backup has shown."""

    NO_FAULT = auto()
    COLD = auto()
    """The backup is in cold storage. It is restorable, but only after an operator has retrieved it."""
    DAMAGED = auto()
    """The backup or a piece of it is missing, its header is damaged, or it belongs to another chain."""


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

    async def examine_backup(self, chain: Chain) -> BackupState:
        """Read the header of a chain's backup, and log an error if that shows damage (ACTOR-129)."""

        def read_header() -> None:
            chains.read_backup(self._bucket, chain.name)

        try:
            await self._calls.run(read_header)
        except (UnusableStorageError, FileNotFoundError) as error:
            self._log.error(f"a chain in the archive cannot be restored: {error}", key=("archive backup",))
            return BackupState.DAMAGED
        except ColdStorageError:
            return BackupState.COLD
        except OSError:
            # This proves no damage. The bucket may be down, or unreadable for writers on purpose.
            return BackupState.NO_FAULT
        return BackupState.NO_FAULT

    def warn_of_foreign_entry(self, error: ForeignEntryError) -> None:
        """Log that the archive has a link or another entry that Casty did not create."""
        text = f"ignoring an entry of the archive: {printable(str(error))}; remove it. Archiving continues"
        self._log.warning(text, key=("archive entry",))
