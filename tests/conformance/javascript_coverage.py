"""Check that the level raft executes all of the JavaScript node's Raft, log and snapshot code.

    python -m tests.conformance.javascript_coverage                      run the level, and report
    python -m tests.conformance.javascript_coverage -- E-19 --seed 7     pass arguments to `conformance run`
    python -m tests.conformance.javascript_coverage --reuse              report on the last run again

The exit status is 1 if the run fails, or if it misses code that `javascript_coverage.toml` does not list.
V8 counts blocks, so it does not notice an `if` without an `else` whose condition is always true.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections import Counter
from functools import reduce
from operator import or_
from pathlib import Path
from typing import Final, NamedTuple

from tests.conformance.v8_coverage import NODE, ROOT, SOURCES, Coverage, read_coverage, span

OUT: Final = ROOT / "build" / "javascript-coverage"
_NO_CODE: Final = re.compile(r"//.*|/\*(?s:.*?)\*/|[\s(){};,]")


class Exemption(NamedTuple):
    """Code that the level need not execute: `text`, and what follows it up to the end of `through`."""

    file: str
    text: str
    reason: str
    through: str = ""

    def locate(self) -> int:
        """Return the exempt characters. Raise `LookupError` if the source no longer has this text."""
        source = SOURCES[self.file]
        start = source.find(self.text)
        end = source.find(self.through, start + len(self.text))
        if source.count(self.text) != 1 or end < 0:
            raise LookupError(f"{self.file} must have {self.text!r} once, and {self.through!r} after it")
        return span(start, end + len(self.through))


def load_exemptions() -> list[Exemption]:
    """Read the table of exceptions."""
    table = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    return [Exemption(**entry) for entry in table["exception"]]


def run_level(out: Path, checkout: Path, arguments: list[str]) -> None:
    """Run the suite of `checkout`, and write the coverage to `out/records` and the reports to `out/results`."""
    for name in ("records", "results"):
        shutil.rmtree(out / name, ignore_errors=True)
    (out / "records").mkdir(parents=True)
    suite = [sys.executable, "-m", "conformance", "run", "--level", "raft", "--seed", "ci"]
    node = ["node", "--import", Path(__file__).with_name("record_coverage.mjs").as_uri(), NODE / "node.mjs"]
    variables = os.environ | {"COVERAGE_RECORDS": str(out / "records"), "PYTHONPATH": str(checkout)}
    subprocess.run([*suite, "--out", out / "results", *arguments, "--", *node], cwd=checkout, env=variables)


def report(coverage: Coverage, exemptions: list[Exemption]) -> bool:
    """Print the uncovered code and the totals. Return whether all code was executed or is exempt."""
    totals: dict[str, Counter[str]] = {"lines": Counter(), "branches": Counter()}
    for file, source in SOURCES.items():
        code = _NO_CODE.sub(lambda match: " " * len(match[0]), source)
        offsets = [offset for offset, character in enumerate(code) if character != " "]
        missed = sum(1 << offset for offset in offsets) & ~reduce(or_, coverage.executed[file].values(), 0)
        uncovered = missed
        for exemption in (each for each in exemptions if each.file == file):
            uncovered &= ~exemption.locate()
            if not missed & exemption.locate():
                print(f"executed after all: {file}: {exemption.text}")
        marks = [" "] * len(source)
        for offset in offsets:
            marks[offset] = "U" if uncovered >> offset & 1 else "X" if missed >> offset & 1 else "."
        marked = "".join(marks)
        for match in re.finditer(r"U([U ]*U)?", marked):
            line = source.count("\n", 0, match.start()) + 1
            print(f"uncovered: {file}:{line}: {source[match.start() : match.end()]}")
        lines = [marked[match.start() : match.end()] for match in re.finditer(r".+", source)]
        totals["lines"].update(next((mark for mark in "UX." if mark in line), "") for line in lines)
        starts = {len(marked) - len(marked[start:].lstrip()) for start in coverage.branches[file]}
        totals["branches"].update(marked[start : start + 1] for start in starts)
    for name, count in totals.items():
        total = count["."] + count["X"] + count["U"]
        print(f"{total} {name}: {count['.']} executed, {count['X']} excepted, {count['U']} uncovered")
    return not totals["lines"]["U"]


def main() -> int:
    """Run the command line and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--out", type=Path, default=OUT, help="the directory for the records and reports")
    parser.add_argument("--checkout", type=Path, default=ROOT, help="run the suite of this checkout")
    parser.add_argument("--reuse", action="store_true", help="read the last run in --out, and run nothing")
    parser.add_argument("arguments", nargs="*", help="after --, arguments for `conformance run`")
    options = parser.parse_args()
    if not options.reuse:
        run_level(options.out.resolve(), options.checkout.resolve(), options.arguments)
    path = options.out / "results" / "results.json"
    if not path.exists():
        sys.exit(f"{path} is missing, because no run has finished")
    is_covered = report(read_coverage(options.out / "records"), load_exemptions())
    if status := json.loads(path.read_bytes())["status"]:
        print(f"the suite exited with status {status}; see {path.with_name('report.html')}")
    return 0 if is_covered and not status else 1


if __name__ == "__main__":
    sys.exit(main())
