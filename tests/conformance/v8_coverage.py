"""Read which characters of the JavaScript node each case executed, from the files of `record_coverage.mjs`.

A set of characters is an integer, in which bit n stands for the character at offset n of a file.
"""

import json
from collections import defaultdict
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).parents[2]
NODE: Final = ROOT / "conformance" / "javascript"
MEASURED: Final = (
    "raft.mjs", "following.mjs", "leading.mjs", "state.mjs", "replication.mjs", "configurations.mjs",
    "entries.mjs", "log.mjs", "snapshots.mjs",
)  # fmt: skip
SOURCES: Final = {file: (NODE / file).read_text(encoding="utf-8") for file in MEASURED}
"""The node's Raft, log and snapshot code, by file name."""


class Coverage(NamedTuple):
    """What one run executed."""

    executed: dict[str, dict[str, int]]
    """The executed characters, by file and case."""
    branches: dict[str, set[int]]
    """The offsets at which V8 reported the start of a function or block, by file."""


def span(start: int, end: int) -> int:
    """Return the set of the characters from `start` up to, but not including, `end`."""
    return (1 << end) - (1 << start)


def read_coverage(records: Path) -> Coverage:
    """Merge the records of all processes."""
    coverage = Coverage({file: {} for file in MEASURED}, {file: set() for file in MEASURED})
    lines: dict[str, set[str]] = defaultdict(set)
    for path in records.iterdir():
        lines[path.stem].update(path.read_text(encoding="utf-8").split("\n")[:-1])  # a kill can tear the last
    parsed = {line: json.loads(line) for line in set[str]().union(*lines.values())}
    functions = {(file, *own[:2]) for file, own, *_ in parsed.values() if file in SOURCES}
    # A function's count says nothing about the functions inside it, and V8 may omit those that did not run.
    nested: dict[tuple[str, int, int], int] = defaultdict(int)
    for file, start, end in functions:
        for other, first, last in functions:
            if other == file and start <= first and last <= end and (first, last) != (start, end):
                nested[file, start, end] |= span(first, last)
    for case, records_of_case in lines.items():
        for file, *ranges in (parsed[line] for line in records_of_case if parsed[line][0] in SOURCES):
            executed = 0
            for start, end, has_run in ranges:  # V8 lists a block before the blocks inside it
                executed = executed | span(start, end) if has_run else executed & ~span(start, end)
                coverage.branches[file].add(start)
            executed &= ~nested[file, *ranges[0][:2]]
            coverage.executed[file][case] = coverage.executed[file].get(case, 0) | executed
    return coverage
