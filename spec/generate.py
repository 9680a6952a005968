#!/usr/bin/env python3
"""Write every generated file: constants, tables, schemas, golden vectors. --check lists the stale ones."""

from __future__ import annotations

import argparse
import difflib
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

SPEC = Path(__file__).resolve().parent
sys.path.insert(0, str(SPEC.parent))  # so that it runs from any directory

from conformance.console import complain, program  # noqa: E402
from spec.tools import constants, dissector, pitfalls, protocol, schemas, semantics, tables, vectors  # noqa: E402

DIFF_LINES_MAX = 12


def from_specification(spec: Path = SPEC) -> Iterator[tuple[Path, str]]:
    """Yields each file that comes from this folder, with the text it should have.

    Raises `ValueError` if a source contradicts itself.
    """
    root = spec.parent
    source = protocol.load(spec / "protocol.toml")
    semantics.check(source)
    yield root / "casty" / "base" / "_protocol.py", constants.protocol_module(source)
    yield root / "conformance" / "_protocol.py", constants.suite_module(source)
    yield root / "conformance" / "_rules.py", constants.rules_module(source)
    script = root / "tools" / "wire_dump" / "casty.lua"
    yield script, dissector.fill_in(script.read_text(encoding="utf-8"), source)
    yield spec / "schemas" / "casty.cddl", schemas.cddl(source)
    yield spec / "schemas" / "vectors.json", schemas.vectors(source)
    yield from ((spec / "vectors" / name, text) for name, text in vectors.files())
    table = root / "casty" / "docs" / "internals" / "pitfalls.toml"
    yield table.with_suffix(".md"), pitfalls.page(pitfalls.load(table), source)
    for page in [*sorted(spec.glob("*.md")), root / protocol.LEADER_PAGE]:
        yield page, tables.fill_in(page.name, page.read_text(encoding="utf-8"), source)


def from_suite(root: Path) -> Iterator[tuple[Path, str]]:
    """Yields the table of rules and cases, and the reading list.

    Raises `ValueError` if a rule has neither a case nor an excuse.
    """
    from conformance.suite import reading, traceability  # imports `_rules.py`, which must be up to date

    if problems := traceability.complaints():
        raise ValueError("\n".join(problems))
    yield root / "conformance" / traceability.FILE.name, traceability.document()
    yield root / "spec" / reading.FILE_NAME, reading.document(root / "spec")


@program
def main(arguments: Sequence[str] | None = None, spec: Path = SPEC) -> int:
    """Returns 0 if all files are up to date or were written, 1 if one is stale, 2 if a source is wrong."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing; exit with 1 if a file is stale")
    check: bool = parser.parse_args(arguments).check
    update = _compare if check else _write
    try:
        are_stale = [update(list(from_specification(spec)), spec.parent)]
        are_stale.append(update(from_suite(spec.parent), spec.parent))
    except ValueError as error:
        complain(str(error))
        return 2
    return 1 if check and any(are_stale) else 0


def _compare(files: Iterable[tuple[Path, str]], root: Path) -> bool:
    """Says which files are stale, with the first lines of the difference. Returns whether there are any."""
    stale = list(_stale(files))
    for path, current, text in stale:
        complain(f"{path.relative_to(root)} is stale; run python spec/generate.py")
        complain(_short_diff(current, text))
    return bool(stale)


def _write(files: Iterable[tuple[Path, str]], root: Path) -> bool:
    """Writes the files that are stale. Returns whether there were any."""
    stale = list(_stale(files))
    for path, _, text in stale:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
        print(f"wrote {path.relative_to(root)}")
    return bool(stale)


def _stale(files: Iterable[tuple[Path, str]]) -> Iterator[tuple[Path, str, str]]:
    for path, text in files:
        current = path.read_text(encoding="utf-8") if path.exists() else ""
        if current != text:
            yield path, current, text


def _short_diff(current: str, text: str) -> str:
    diff = difflib.unified_diff(
        current.splitlines(), text.splitlines(), "current", "expected", lineterm="", n=1
    )
    lines = list(diff)
    more = [f"… {len(lines) - DIFF_LINES_MAX} more lines"] if len(lines) > DIFF_LINES_MAX else []
    return "\n".join(lines[:DIFF_LINES_MAX] + more)


if __name__ == "__main__":
    raise SystemExit(main())
