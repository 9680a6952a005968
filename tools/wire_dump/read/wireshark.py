"""A parser for the hex dumps of Wireshark and tshark.

A dump of a TCP stream has both directions. One of them is indented, and each has its own offsets. tshark adds
a header with the two addresses.
"""

import re
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from wire_dump.read.hex_text import NotHex

TSHARK_PREAMBLE: Final = re.compile(r"\s*(?:={20}|Follow: |Filter: |Node [01]: |\d+ +-?\d+\.\d{6})")
"""The start of a line of tshark's header, or of the list of packets that it prints first without `-q`."""

TSHARK_TITLE: Final = b"Follow: tcp,"
"""The text that identifies tshark's dump of a stream, even after a pasted prompt or warning."""

_ROW: Final = re.compile(
    r"(?P<indent>\s*)(?P<offset>[0-9A-Fa-f]{4,8}) {2,3}"
    r"(?P<hex>[0-9A-Fa-f]{2}(?: {1,2}[0-9A-Fa-f]{2}){0,15})(?: {2}(?P<text>.*))?"
)
"""An offset, up to 16 bytes, and optionally those bytes as text: `00000010  0c 00 02 6e   ...n`."""
_ADDRESS: Final = re.compile(r"(?P<indent>\s*)Node (?P<side>[01]): (?P<address>\S{1,64})")
_GAP: Final = re.compile(rb"\[-?\d+ bytes m")
"""The start of "[9 bytes missing in capture file]", which Wireshark inserts into the stream itself."""
_FRAME_BYTES_MIN: Final = 7

_EXPECTED_STREAM: Final = "the hex dump of one TCP stream, as from `tshark -q -z follow,tcp,hex,0`"
_ADVICE: Final = "give wire-dump the capture file instead"


class Row(NamedTuple):
    """The bytes in one line of a dump, with the addresses of their sender and receiver."""

    source: str
    target: str
    data: bytes


def starts_dump(line: str) -> bool:
    """Return whether a text that starts with this line is from Wireshark or tshark."""
    if TSHARK_PREAMBLE.match(line):
        return True
    row = _ROW.fullmatch(line.rstrip())
    if row is None:
        return False
    data = bytes.fromhex(row["hex"])
    text = (row["text"] or "").replace(" ", "")
    if text == re.sub(rb"[^ -~]", b".", data).decode().replace(" ", ""):
        return True
    # A shorter line may be plain hex with a numeric annotation, and the bar belongs to `hexdump -C`.
    return len(data) >= _FRAME_BYTES_MIN and not text.startswith("|")


def read_dump(lines: Iterable[tuple[int, str]]) -> Iterator[Row | NotHex]:
    """Yield the rows in numbered lines. Stop with a `NotHex` at a line that does not continue the stream."""
    addresses = ["node-0", "node-1"]
    next_offsets: dict[int, int] = {}  # by side
    indent_of_side_0: str | None = None
    for number, text in lines:
        row = _ROW.fullmatch(text.rstrip())
        if row is None:
            if indent_of_side_0 is None and not _ADDRESS.match(text):
                continue  # Anything may precede the stream, such as a prompt or a warning.
            is_second_stream = bool(next_offsets) and "Follow: " in text
            if is_second_stream or not TSHARK_PREAMBLE.match(text):
                yield NotHex(number, 0, text, _EXPECTED_STREAM, _ADVICE)
                return
            if node := _ADDRESS.match(text):
                addresses[int(node["side"])] = node["address"]
                indent_of_side_0 = node["indent"]
            continue

        if indent_of_side_0 is None:
            indent_of_side_0 = row["indent"]
        side = 0 if row["indent"] == indent_of_side_0 else 1
        offset = int(row["offset"], 16)
        data = bytes.fromhex(row["hex"])
        if offset != next_offsets.get(side, offset):
            expected = f"the offset {next_offsets[side]:08X}, in one TCP stream with one direction indented"
            yield NotHex(number, row.start("offset"), text, expected, _ADVICE)
            return
        if _GAP.match(data):
            yield NotHex(number, row.start("hex"), text, "a stream without missing packets", _ADVICE)
            return
        next_offsets[side] = offset + len(data)
        yield Row(addresses[side], addresses[1 - side], data)
