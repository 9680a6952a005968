"""Writes and reads the artifacts of a case: the files needed to investigate a failure and to rerun it.

case.json            the case, the settings of the run and the outcome
repro.sh             a script that reruns the case
wire.jsonl           every frame and event in order, up to 64 MiB (also as wire.pcap, for Wireshark)
picture.html         a sequence diagram of the last messages between the nodes
nodes/*/             config.json, argv.txt, stderr.txt and the data directory of each node
timeline.html        the history of client operations, if the case records one (also as history.json)
"""

import contextlib
import json
import os
import re
import shlex
import shutil
from collections.abc import Iterator, Sequence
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
"""The size limit of wire.jsonl. The record that exceeds it is the last one written."""
DRAWN_MAX: Final = 2_000
"""The maximum number of trace records in picture.html."""


def name_of(case_id: str, repeat: int, settings: Settings) -> str:
    """Return the name of a case's artifact directory: `E-06`, or `E-06.2` if cases are repeated."""
    return case_id if settings.repeat == 1 else f"{case_id}.{repeat}"


def begin(folder: Path, case: Case, settings: Settings, repeat: int) -> None:
    """Write case.json and repro.sh before a case starts, so that even an interrupted case can be rerun."""
    _write_case(folder, case, settings, repeat, None)
    script = folder / "repro.sh"
    script.write_text(
        "#!/bin/sh\n"
        f"# Runs {case.id} again, with the command and the seed of the run that created this folder.\n"
        'here=$(CDPATH= cd -- "$(dirname -- "$0")" && pwd)\n'
        'exec ${CONFORMANCE:-conformance} replay "$here" "$@"\n',
        encoding="utf-8",
    )
    script.chmod(0o755)


def finish(folder: Path, case: Case, settings: Settings, outcome: Outcome, trace: Trace) -> None:
    """Complete a case's artifacts with its outcome, the nodes' command lines, the pcap file and the diagram."""
    _write_case(folder, case, settings, outcome.repeat, outcome)
    for record in trace:
        if isinstance(record, Marked) and record.event == "start" and record.node is not None:
            place = folder / "nodes" / record.node
            place.mkdir(parents=True, exist_ok=True)  # it does not exist if the start failed early
            with (place / "argv.txt").open("a", encoding="utf-8") as file:
                file.write(f"{record.text}\n")
    if case.profile != "protocol":
        return  # it has no frames
    write_capture(trace[: trace.written], trace.header, folder / "wire.pcap", annotate=True)
    picture = page(build_timeline(trace[-DRAWN_MAX:]), title=f"{case.id}  {case.title}", time_origin=0.0)
    (folder / "picture.html").write_text(picture, encoding="utf-8", errors="backslashreplace")


class ArtifactError(ValueError):
    """An artifact directory is missing, is invalid or cannot be replayed."""


class SavedCase(NamedTuple):
    """The content of case.json: everything needed to rerun a saved case."""

    case: str
    settings: Settings
    repeat: int
    directory: str
    """The working directory of the run. Relative paths in the command refer to it."""
    outcome: dict[str, Any] | None
    """The outcome as returned by `Outcome.as_dict`, or None if the case was interrupted."""


def read_case(folder: Path) -> SavedCase:
    """Read a saved case from its artifact directory, or from the path of its case.json.

    Raises:
        ArtifactError: The file is missing or invalid.
    """
    path = folder / CASE_FILE if folder.is_dir() else folder
    try:
        given: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
        settings = Settings.from_dict(given["settings"])
        id = str(given["case"]["id"])
        directory = str(given["directory"])
        return SavedCase(id, settings, int(given["repeat"]), directory, given["outcome"])
    except OSError as error:
        raise ArtifactError(f"{path}: {error.strerror}; pass the artifact directory of a saved case") from None
    except (ValueError, KeyError, TypeError) as error:
        raise ArtifactError(f"{path} is not a valid saved case: {error!r}") from None


def portable_command(command: Sequence[str], directory: str) -> tuple[str, ...]:
    """Return a command that was run in `directory`, in a form that works in a copy of it on another machine.

    Paths inside the directory become relative. A program outside it is left to PATH, unless that would
    replace it with another one on this machine.
    """
    inside = re.compile(rf"(^|=){re.escape(directory)}(?=/|$)")
    words = [inside.sub(r"\1.", word) for word in command]
    if words and os.path.isabs(program := words[0]):
        name = os.path.basename(program)
        words[0] = name if shutil.which(name) == program or not os.path.exists(program) else program
    return tuple(words)


def records(folder: Path) -> Iterator[Record]:
    """Yield the trace records saved in an artifact directory, stopping at the first unreadable one."""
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
