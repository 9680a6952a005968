"""Downloads a sequence of objects several at a time, so that their round trips overlap.

A day of light writing leaves thousands of tiny log segments, whose download is dominated by latency.
"""

import contextlib
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Final

from casty.archive.bucket import Bucket
from casty.archive.calls import STALL_SECONDS
from casty.base import platform

# Each download holds one chunk until its turn comes, and a chunk from object storage has at most 8 MiB.
# Reading ahead therefore needs at most 128 MiB, however large the objects are or claim to be.
MAX_DOWNLOADS: Final = 16


def read_ahead(bucket: Bucket, names: Iterable[str]) -> Iterator[Iterator[bytes]]:
    """For each name in order, yield an iterator over that object's chunks, as `Bucket.read` returns it.

    The first chunks of the following objects are downloaded in the background. An object that cannot be read
    raises only when its turn comes, so it does not affect a caller that stops earlier.
    """
    remaining = iter(names)
    downloads: deque[_Download] = deque()
    while True:
        for name in islice(remaining, MAX_DOWNLOADS - len(downloads)):
            downloads.append(_Download(bucket, name))
        if not downloads:
            return
        yield downloads.popleft().chunks()


class _Download:
    """An object whose first chunk is being downloaded by a thread."""

    def __init__(self, bucket: Bucket, name: str) -> None:
        self._bucket = bucket
        self._name = name
        self._chunks: Iterator[bytes] | None = None
        self._thread = platform.current().thread(self._fetch_first_chunk, "casty-read-ahead")
        self._thread.start()

    def _fetch_first_chunk(self) -> None:
        with contextlib.suppress(OSError):  # `chunks` retries, and reports the error
            chunks = self._bucket.read(self._name)
            first = next(chunks, b"")
            self._chunks = chain([first], chunks)

    def chunks(self) -> Iterator[bytes]:
        """Return an iterator over the object's data, starting over if the background download has failed."""
        self._thread.join(STALL_SECONDS)
        if self._chunks is None:
            # On a slow link, a request may have timed out only because it competed with the others.
            return self._bucket.read(self._name)
        return self._chunks
