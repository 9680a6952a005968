"""A parser for hex text: plain digits, or the dumps of xxd, hexdump -C, od, wire-dump and the specification."""

import re
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

# The repeats are possessive. Otherwise a long line would take about a hundred times its size in memory.
_COLUMN: Final = r"(?:[0-9A-Fa-f]{2})++"
_NUMBERED: Final = re.compile(rf"\s*[0-9A-Fa-f]{{4,16}}(?::|\s*\|)\s*(?P<hex>{_COLUMN}(?: {_COLUMN})*+)?.*")
"""A line from xxd (`00000000: 0c00 026e  ...n`) or from wire-dump (`0000 | 0c 00 02 6e | ...n`)."""
_CANONICAL: Final = re.compile(
    r"[0-9A-Fa-f]{6,16} {1,2}(?P<hex>[0-9A-Fa-f]{2}(?: {1,2}[0-9A-Fa-f]{2})*)\s*[|>].*"
)
"""A line from hexdump -C (`00000000  0c 00 02 6e  |...n|`) or from od, which uses `>` instead of `|`."""
_EXPLAINED: Final = re.compile(rf"\s*(?P<hex>{_COLUMN}(?: {_COLUMN})*+)(?: {{2,}}.*)?")
"""A line of plain hex, optionally annotated as in the specification (`0c 00 02   type 12`)."""
_OFFSET_ALONE: Final = re.compile(r"[0-9A-Fa-f]{6,16}\s*")
_TCPDUMP: Final = re.compile(r"\s*0x[0-9a-f]{4}:")
"""A line of a packet's bytes from `tcpdump -x` or `-X`."""
_TCPDUMP_LOOKAHEAD: Final = 8
"""How many lines to search for `_TCPDUMP` after an error. tcpdump first prints its banner and a summary."""
_TCPDUMP_ADVICE: Final = "frames, not packets of tcpdump -x or -X; save a capture with tcpdump -w"


class NotHex(NamedTuple):
    """A line that is not hex, with the column of the first error."""

    line: int
    column: int
    text: str
    expected: str
    advice: str = ""


def numbered_lines(lines: Iterable[bytes]) -> Iterator[tuple[int, str]]:
    """Yield the number and the text of each line that is neither blank nor a comment."""
    for number, line in enumerate(lines, 1):
        text = line.decode("utf-8-sig", "replace").rstrip("\r\n")
        if text.partition("#")[0].strip():
            yield number, text


def read_hex(lines: Iterator[tuple[int, str]]) -> Iterator[bytes | NotHex]:
    """Yield the bytes of each numbered line. Stop with a `NotHex` at the first line that is not hex."""
    canonical = False
    for number, text in lines:
        bare = text.partition("#")[0] if "|" not in text and ">" not in text else text
        if bare.strip() == "*":
            continue
        if _TCPDUMP.match(bare):
            yield NotHex(number, 0, text, _TCPDUMP_ADVICE)
            return
        if (match := _CANONICAL.fullmatch(bare)) is not None:
            canonical = True
        elif canonical and _OFFSET_ALONE.fullmatch(bare):
            continue
        else:
            match = _NUMBERED.fullmatch(bare) or _EXPLAINED.fullmatch(_strip_punctuation(bare))
        if match is None:
            if any(_TCPDUMP.match(following) for _, following in islice(lines, _TCPDUMP_LOOKAHEAD)):
                yield NotHex(number, 0, text, _TCPDUMP_ADVICE)
            else:
                yield NotHex(number, _first_wrong(bare), text, "pairs of hex digits")
            return
        yield bytes.fromhex(match["hex"] or "")


def _strip_punctuation(text: str) -> str:
    """Strip the prefixes and separators that source code uses for hex, as in `0x0c, 0x00` or `0c:00`."""
    text = re.sub(r"(?:\b|^)0[xX](?=[0-9A-Fa-f])|\\x", "", text)
    return re.sub(r"(?<=[0-9A-Fa-f]{2})[,:;] ?(?=[0-9A-Fa-f]{2}|$)", " ", text).rstrip(" ,")


def _first_wrong(text: str) -> int:
    match = re.match(rf"\s*(?:{_COLUMN}[ ,:]?)*+", text)
    return min(match.end() if match else 0, max(0, len(text) - 1))
