"""Writes and removes a run's report files: `report.html`, `results.json` and `badge.json`."""

import json
import xml.etree.ElementTree as ET
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from conformance.case import Case
from conformance.outcome import Outcome
from conformance.report.page import page
from conformance.report.results import badge, results, scope_name, verdict_label
from conformance.report.text import failure, nearby
from conformance.run_result import Exit, Run
from conformance.settings import Settings
from conformance.strings import printable

NAMES: Final = {"report": "report.html", "results": "results.json", "junit": "junit.xml", "badge": "badge.json"}


def forget_reports(out: Path) -> None:
    """Delete an earlier run's reports from `out`, so that they are not mistaken for new results."""
    for name in NAMES.values():
        (out / name).unlink(missing_ok=True)


def write_reports(
    settings: Settings, run: Run, status: Exit, cases: Mapping[str, Case], selected: int
) -> list[str]:
    """Write the HTML report, the JSON results and the badge, and add the verdicts to the JUnit report.

    Returns:
        One line for the console per report file, with its kind and path.
    """
    found = results(settings, run, status, cases, selected)
    out = settings.out
    texts = {
        "results.json": json.dumps(found, indent=1) + "\n",
        "badge.json": json.dumps(badge(found)) + "\n",
        "report.html": page(found, out),
    }
    for name, text in texts.items():
        (out / name).write_text(text, encoding="utf-8", errors="backslashreplace")
    _add_verdicts_to_junit(out / NAMES["junit"], found)
    return [f"{word:<8} {nearby(out / name)}" for word, name in NAMES.items()]


def add_failure_to_junit(path: Path, name: str, case: Case, outcome: Outcome) -> None:
    """Add the failure of an interrupted case to the JUnit report, in which pytest records only finished cases.

    Args:
        path: The report. It is created if the interrupt kept pytest from writing it.
        name: The test's name in the report, such as `B-01`, or `B-01.2` for a repetition.
        case: The case that was interrupted.
        outcome: The failure that the case had found by then.
    """
    try:
        root = ET.parse(path).getroot()
    except FileNotFoundError, ET.ParseError:
        root = ET.Element("testsuites")
        ET.SubElement(root, "testsuite", name="conformance")
    suite = root[0]
    # pytest leaves a nameless element for each unfinished case, which would read as a passed test.
    for element in suite.findall("testcase"):
        if "name" not in element.attrib:
            suite.remove(element)
    text = printable(failure(case, outcome))
    test = ET.SubElement(suite, "testcase", classname=case.group, name=name, time=f"{outcome.seconds:.3f}")
    ET.SubElement(test, "failure", message=text).text = text
    for counter in ("tests", "failures"):
        suite.set(counter, str(int(suite.get(counter, "0")) + 1))
    ET.ElementTree(root).write(path, encoding="utf-8", xml_declaration=True)


def _add_verdicts_to_junit(path: Path, found: Mapping[str, Any]) -> None:
    """Record the verdicts as properties of the test suite, whose cases alone do not show a partial run."""
    try:
        tree = ET.parse(path)
    except FileNotFoundError, ET.ParseError:
        return  # The run was interrupted before pytest had written the report.
    values = {"scope": scope_name(found), "verdict": verdict_label(found)}
    values |= {each["name"]: verdict_label(each) for each in found["safety"]}
    properties = ET.Element("properties")
    for name, value in values.items():
        ET.SubElement(properties, "property", name=name, value=value)
    tree.getroot()[0].insert(0, properties)
    tree.write(path, encoding="utf-8", xml_declaration=True)
