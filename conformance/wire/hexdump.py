"""Formats bytes as a hex dump, with carets below a range of interest."""

from collections.abc import Iterator
from itertools import chain

_ROW = 16
_MARKED_ROWS_MAX = 6
"""The maximum number of marked rows shown. The middle of a longer range is omitted."""


def hexdump(
    data: bytes, start: int | None = None, end: int | None = None, label: str = "", context: int = 1
) -> str:
    """Return a hex dump of `data`, sixteen bytes per row, with carets below a range of bytes.

        0020 | 61 6e 74 65 64 c3 a3 73 65 71 01                | anted..seq.
                              ^^ vote_granted

    Args:
        data: The bytes to show.
        start: The offset of the first marked byte. If None, all bytes are shown without marks.
        end: The offset after the last marked byte. An empty range marks the position before `start`.
        label: The text that follows the last carets.
        context: The number of rows shown before and after the marked ones.
    """
    if start is None:
        return "\n".join(_row(data, at) for at in range(0, len(data), _ROW))
    start = min(max(start, 0), len(data))
    end = min(max(start, start if end is None else end), len(data))
    return "\n".join(_marked(data, start, end, label, context))


def _marked(data: bytes, start: int, end: int, label: str, context: int) -> Iterator[str]:
    first = start // _ROW
    last = max(start, end - 1) // _ROW
    rows = range(max(0, first - context), min(last + context, max(first, (len(data) - 1) // _ROW)) + 1)
    half = _MARKED_ROWS_MAX // 2
    left_out = range(first + half, last + 1 - half)
    if last - first < _MARKED_ROWS_MAX:
        left_out = range(rows.stop, rows.stop)
    for row in chain(range(rows.start, left_out.start), range(left_out.stop, rows.stop)):
        if row == left_out.stop:
            yield f"     … {len(left_out) * _ROW:,} bytes"
        yield _row(data, row * _ROW)
        if first <= row <= last:
            yield _carets(row * _ROW, start, end) + (f" {label}" if label and row == last else "")


def _row(data: bytes, at: int) -> str:
    part = data[at : at + _ROW]
    text = "".join(chr(byte) if 0x20 <= byte < 0x7F else "." for byte in part)
    return f"{at:04x} | {part.hex(' '):<{3 * _ROW - 1}} | {text}"


def _carets(at: int, start: int, end: int) -> str:
    if start == end:
        return " " * (7 + 3 * (start - at)) + "^"
    low = max(start, at)
    high = min(end, at + _ROW)
    return " " * (7 + 3 * (low - at)) + " ".join(["^^"] * (high - low))
