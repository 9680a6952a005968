"""Numbers the network frames in a trace (the suite's recording of a case) as wire-dump does.

The suite refers to a record by its index in the trace, which starts at 0 and also counts events such as
connections and kills. Reports show frame numbers instead, which start at 1 and count only frames. A reader can
then find the same frame with `wire-dump wire.jsonl`.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final

from conformance.trace.record import Record, Sent

_QUOTED: Final = r"""(?<!\w)(?P<quote>['"])(?:\\.|[^\\])*?(?P=quote)"""
"""A string as `repr` formats it. The apostrophe in "n1's" does not begin one."""
_QUOTED_OR_REFERENCE: Final = re.compile(rf"{_QUOTED}|\brecord (?P<index>\d+)\b")


def frame_numbers(records: Iterable[Record]) -> dict[int, int]:
    """Return a map from each frame's index among all records of a trace to its frame number, from 1."""
    indexes = (index for index, record in enumerate(records) if isinstance(record, Sent))
    return {index: number for number, index in enumerate(indexes, start=1)}


def with_frame_numbers(text: str, numbers: Mapping[int, int]) -> str:
    """Replace each "record N" in a violation's text with "frame #M", if that record is a frame.

    Quoted strings are left alone, because they are values that a node sent.

    Args:
        text: The description of a violation.
        numbers: The result of `frame_numbers` for the trace that was checked.
    """

    def replacement(match: re.Match[str]) -> str:
        if match["quote"]:
            return match[0]
        number = numbers.get(int(match["index"]))
        return match[0] if number is None else f"frame #{number}"

    return _QUOTED_OR_REFERENCE.sub(replacement, text)
