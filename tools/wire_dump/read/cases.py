"""Finds the frames and the verdict in a case directory, where the conformance suite keeps a case's files."""

import json
import os
from pathlib import Path
from typing import Final, NamedTuple

from wire_dump.errors import SourceError

CASE_FILE: Final = "case.json"
TRACE_FILE: Final = "wire.jsonl"
CAPTURE_FILE: Final = "wire.pcap"


class CaseVerdict(NamedTuple):
    """The suite's verdict on a case."""

    id: str
    state: str
    """The state in which the case ended, such as "FAIL"."""
    directory: Path


def group_inputs(paths: list[str]) -> list[list[str]]:
    """Return the files to read, in groups that each record one cluster. A case directory stands for its trace.

    Each case is a group of its own. All cases use the same node ids, addresses and ports, so merging two would
    mix up their connections and lose frames. Any other files form the last group.

    Raises:
        SourceError: A directory does not belong to a case, or has no trace.
    """
    groups: list[list[str]] = []
    others: list[str] = []
    for path in paths:
        if path != "-" and os.path.isdir(path):
            groups.append([_trace_in(Path(path))])
        elif _belongs_to_case(Path(path)):
            groups.append([path])
        else:
            others.append(path)
    if others:
        groups.append(others)
    return groups


def _belongs_to_case(path: Path) -> bool:
    """Return whether a file is the trace or the capture in a case directory."""
    return path.name in (TRACE_FILE, CAPTURE_FILE) and os.path.isfile(path.with_name(CASE_FILE))


def _trace_in(directory: Path) -> str:
    """Return the path of the trace in a case directory, or raise SourceError if there is none."""
    if (directory / TRACE_FILE).is_file():
        return str(directory / TRACE_FILE)
    if (directory / CASE_FILE).is_file():
        raise SourceError(
            f"{directory} has no {TRACE_FILE}. Only the cases of the profile protocol record frames"
        )
    advice = "pass a file, or the directory that a failure prints after `kept`"
    cases = sorted([*directory.glob(f"*/{CASE_FILE}"), *directory.glob(f"cases/*/{CASE_FILE}")])
    if cases:
        advice += f", such as {cases[0].parent}"
    raise SourceError(f"{directory} is a directory, but not that of a conformance case; {advice}")


def read_verdict(recording: str) -> CaseVerdict | None:
    """Return the verdict on the case to which a trace or capture belongs, or None if there is no verdict."""
    path = Path(recording)
    if not _belongs_to_case(path):
        return None
    try:
        saved = json.loads(path.with_name(CASE_FILE).read_text(encoding="utf-8"))
        return CaseVerdict(str(saved["case"]["id"]), str(saved["outcome"]["state"]), path.parent)
    except OSError, ValueError, KeyError, TypeError, RecursionError:
        # The frames are still worth checking if the case was interrupted, and so has no outcome.
        return None
