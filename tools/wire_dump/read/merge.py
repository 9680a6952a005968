"""Reads several capture files as one, such as those that `tcpdump -C` or `-G` rotates.

Packets are merged by time, because the order of the names means little: a shell lists `x.pcap10` before
`x.pcap2`, and `tcpdump -W` reuses names.
"""

import heapq
from collections.abc import Callable, Generator, Sequence
from contextlib import closing
from pathlib import Path

from wire_dump.read.capture import Corruption, Packet, SkipCounter

type Packets = Generator[Packet | Corruption]
type ReadFile = Callable[[str, SkipCounter], Packets]
"""A generator function that opens the capture at a path, yields its packets, and closes it."""


def merge_captures(paths: Sequence[str], read: ReadFile, unread: SkipCounter) -> Packets:
    """Return the packets of several captures, merged by time. Corruption ends only the file that contains it.

    A regular file is open only while its packets are due, so there may be more files than file descriptors.

    Raises:
        SourceError: A file cannot be opened. This is raised before any packet is read.
    """
    files = [_File(path, read, unread) for path in paths]
    # Rotation may split packets with the same timestamp. The file that started earlier has the earlier ones.
    files.sort(key=lambda file: file.nanoseconds)
    return _merged(files)


class _File:
    """One of the captures being merged. `nanoseconds` is the time of its next packet."""

    def __init__(self, path: str, read: ReadFile, unread: SkipCounter) -> None:
        self.packets = read(path, unread)
        self._next: Packet | Corruption | None = None
        if path != "-" and Path(path).is_file():
            with closing(read(path, SkipCounter())) as packets:
                first = next(packets, None)
        else:
            first = self._next = next(self.packets, None)  # a pipe cannot be opened twice
        self.nanoseconds = first.nanoseconds if isinstance(first, Packet) else 0

    def take(self) -> Packet | Corruption | None:
        """Consume and return the next packet or report of corruption, or None at the end of the file.

        Also read one item ahead, to update `nanoseconds`.
        """
        packet = self._next or next(self.packets, None)
        self._next = next(self.packets, None)
        if isinstance(self._next, Packet):
            self.nanoseconds = self._next.nanoseconds
        return packet


def _merged(files: Sequence[_File]) -> Packets:
    heap = [(file.nanoseconds, index) for index, file in enumerate(files)]
    try:
        while heap:
            _, index = heapq.heappop(heap)
            file = files[index]
            if (packet := file.take()) is not None:
                yield packet
                heapq.heappush(heap, (file.nanoseconds, index))
    finally:
        for file in files:
            file.packets.close()
