"""Tests that a bucket can hold an archive, by writing a small object to it (ACTOR-125)."""

from functools import partial
from typing import Final

from casty.archive.bucket import Bucket, ForeignEntryError
from casty.archive.calls import BucketCalls
from casty.archive.folders import ChainFolders
from casty.base.limited_logger import LimitedLogger
from casty.errors import UnusableStorageError

PROBE: Final = "probe/conditional-write"
"""The object with which conditional writes are tested. It stays, so no permission to delete is needed."""


class BucketProbe:
    """Checks that a bucket accepts a member's writes, and refuses those whose name is taken."""

    def __init__(self, bucket: Bucket, calls: BucketCalls, log: LimitedLogger) -> None:
        self.has_passed = False
        self._bucket = bucket
        self._calls = calls
        self._folders = ChainFolders(bucket, calls, log)

    async def run_once(self) -> None:
        """Test the bucket, unless it has already passed. The small object for that stays in the archive.

        Raises:
            UnusableStorageError: The bucket creates an object although its name is taken.
            OSError: The bucket cannot be written.
        """
        if not self.has_passed:
            await self._require_conditional_writes()
            self.has_passed = True

    async def _require_conditional_writes(self) -> None:
        for _ in range(2):
            try:
                await self._calls.run(partial(self._bucket.create, PROBE, b"Casty archive\n"))
            except FileExistsError:
                return
            except ForeignEntryError as error:  # only a directory raises this, and its links are exclusive
                self._folders.warn_of_foreign_entry(error)
                return
        raise UnusableStorageError(
            "the bucket ignores conditional writes (If-None-Match), so two writers could corrupt a backup; "
            "use object storage that supports them, or a directory"
        )
