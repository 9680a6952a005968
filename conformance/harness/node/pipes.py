"""Pipes for a node's stdin and stdout that a leftover child process cannot block.

With its own pipes, asyncio reports that a process has exited only after every descendant has closed them.
A node that leaked a child would therefore hang the suite.
"""

import asyncio
import contextlib
import os
from typing import Final, Self

_QUOTED_BYTES: Final = 200


class Pipes:
    """The pipes for a child's standard input and output.

    `stdin` and `stdout` are the descriptors to give to the child. The suite reads what it prints from `output`.
    """

    def __init__(self, output: asyncio.StreamReader, transport: asyncio.ReadTransport, fds: list[int]) -> None:
        self.output = output
        self._transport = transport
        self.stdin, self.stdout, self._input = fds
        self._open = set(fds)

    @classmethod
    async def open(cls, limit: int) -> Self:
        """Create the pipes. `limit` is the maximum length of an output line, in bytes."""
        stdin, input = os.pipe()
        read, stdout = os.pipe()
        loop = asyncio.get_running_loop()
        output = asyncio.StreamReader(limit=limit)
        transport, _ = await loop.connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(output), os.fdopen(read, "rb", buffering=0)
        )
        return cls(output, transport, [stdin, stdout, input])

    def started(self) -> None:
        """Close the suite's copies of the child's descriptors, once the child has inherited them."""
        self._close(self.stdin, self.stdout)

    def close_input(self) -> None:
        """Close the write end of the child's standard input, so that it reads end-of-file."""
        self._close(self._input)

    def close(self) -> None:
        """Close all of the suite's descriptors, without waiting for other processes to close theirs."""
        self._transport.close()
        self._close(*self._open)

    def _close(self, *fds: int) -> None:
        for fd in self._open.intersection(fds):
            self._open.discard(fd)
            with contextlib.suppress(OSError):
                os.close(fd)


async def describe_missing_line(output: asyncio.StreamReader) -> str:
    """Describe what a process has printed instead of its first line, after `readline` has timed out."""
    partial = b""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(0):  # A read of buffered data does not wait.
            partial = await output.read(_QUOTED_BYTES)
    if partial:
        return f"{partial.decode(errors='replace')!r} without a newline"
    if output.at_eof():
        return "the end of its output"
    return "silence (flush standard output, or raise --scale if it starts slowly)"
