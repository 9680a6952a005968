"""The artifacts of a case: a folder to investigate a failure and to run the case again.

case.json            the case, the settings of the run, the outcome
repro.sh             runs the case again
wire.jsonl           every frame and every event, in order, up to 64 MiB (also wire.pcap, for Wireshark)
picture.html         the last messages between the nodes, drawn
nodes/*/             config.json, argv.txt, stderr.txt and the data directory of each node
timeline.html        the history of the clients, where the case has one
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from conformance.case import Case
from conformance.outcome import Outcome
from conformance.settings import Settings
from conformance.trace.pcap import write_capture
from conformance.trace.picture import page
from conformance.trace.record import Marked, Record
from conformance.trace.store import Trace, TraceError, read_trace
from conformance.trace.timeline import build_timeline

FORMAT: Final = 1
CASE_FILE: Final = "case.json"
TRACE_BYTES_MAX: Final = 64 << 20
"""wire.jsonl ends with the record that exceeds this size."""
DRAWN_MAX: Final = 2_000
"""The most records in the picture."""


def name_of(case_id: str, repeat: int, settings: Settings) -> str:
    """The name of the folder in `cases`: the id, with a number if cases are repeated."""
    return case_id if settings.repeat == 1 else f"{case_id}.{repeat}"


def begin(folder: Path, case: Case, settings: Settings, repeat: int) -> None:
    """Writes what is known before the case runs, so that an interrupted case can run again."""
    _write_case(folder, case, settings, repeat, None)
    script = folder / "repro.sh"
    script.write_text(
        "#!/bin/sh\n"
        f"# Runs {case.id} again, with the command and the seed of the run that created this folder.\n"
        'here=$(CDPATH= cd -- "$(dirname -- "$0")" && pwd)\n'
        'exec ${CONFORMANCE:-conformance} replay "$@" "$here"\n',
        encoding="utf-8",
    )
    script.chmod(0o755)


def finish(folder: Path, case: Case, settings: Settings, outcome: Outcome, trace: Trace) -> None:
    """Adds the outcome, the trace as pcap, and the picture."""
    _write_case(folder, case, settings, outcome.repeat, outcome)
    for record in trace:
        if isinstance(record, Marked) and record.event == "start" and record.node is not None:
            place = folder / "nodes" / record.node
            place.mkdir(parents=True, exist_ok=True)  # it does not exist if the start failed early
            with (place / "argv.txt").open("a", encoding="utf-8") as file:
                file.write(f"{record.text}\n")
    if case.profile == "store":
        return  # it has no frames
    write_capture(trace[: trace.written], trace.header, folder / "wire.pcap")
    picture = page(build_timeline(trace[-DRAWN_MAX:]), title=f"{case.id}  {case.title}")
    (folder / "picture.html").write_text(picture, encoding="utf-8", errors="backslashreplace")


class ArtifactError(ValueError):
    """The folder holds no case that can run again."""


class Kept(NamedTuple):
    """A kept case and its settings."""

    case: str
    settings: Settings
    repeat: int
    directory: str
    """The working directory of the run. Relative paths in the command refer to it."""
    outcome: dict[str, Any] | None
    """None if the case was interrupted."""


def read_case(folder: Path) -> Kept:
    """Reads the folder of a kept case. Raises `ArtifactError` if it is no such folder."""
    path = folder / CASE_FILE if folder.is_dir() else folder
    try:
        given: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
        settings = Settings.from_dict(given["settings"])
        id, directory = str(given["case"]["id"]), str(given["directory"])
        return Kept(id, settings, int(given["repeat"]), directory, given["outcome"])
    except OSError as error:
        raise ArtifactError(f"{path}: {error.strerror}; pass the artifact directory of a saved case") from None
    except (ValueError, KeyError, TypeError) as error:
        raise ArtifactError(f"{path} is not a valid saved case: {error!r}") from None


def records(folder: Path) -> Iterator[Record]:
    """The kept trace, up to the first unreadable record."""
    with contextlib.suppress(OSError, TraceError):
        yield from read_trace(folder / "wire.jsonl")


def _write_case(folder: Path, case: Case, settings: Settings, repeat: int, outcome: Outcome | None) -> None:
    texts = ("id", "title", "given", "when", "expect", "why", "hint")
    fields = {
        "format": FORMAT,
        "case": {name: getattr(case, name) for name in texts} | {"rules": [*case.rules]},
        "command": shlex.join(settings.command),
        "directory": os.getcwd(),
        "settings": settings.as_dict(),
        "repeat": repeat,
        "outcome": None if outcome is None else outcome.as_dict(),
    }
    text = json.dumps(fields, indent=1, ensure_ascii=True)
    (folder / CASE_FILE).write_text(text + "\n", encoding="utf-8")
