"""The JSON of the commands has the keys that the manual promises."""

import re
from importlib import resources

from casty.monitoring.json_output import ListedBacklog, ListedClass, ListedJob, ListedLetter
from casty.monitoring.report import Report

PAGE = resources.files("casty").joinpath("docs/operations/monitor.md").read_text(encoding="utf-8")
SECTION = PAGE.partition("### JSON output")[2].partition("\n## ")[0]
STATUS_TABLE, JOBS_TABLE = SECTION.split("`casty actors jobs --json`")


def keys_in(text: str) -> set[str]:
    return set(re.findall(r"`(\w+)`", text))


def test_the_manual_lists_every_public_key_of_the_status() -> None:
    first_column = "".join(re.findall(r"^\|(.*?)\|", STATUS_TABLE, re.MULTILINE))
    assert keys_in(first_column) == Report({}).summary().keys() - {"nodes"}


def test_the_documented_keys_of_jobs_exist() -> None:
    entries = {
        "classes": ListedClass,
        "backlogs": ListedBacklog,
        "jobs": ListedJob,
        "dead_letters": ListedLetter,
    }
    rows = dict(re.findall(r"^\| `(\w+)` \|(.*)", JOBS_TABLE, re.MULTILINE))
    assert rows.keys() == entries.keys()
    for name, entry in entries.items():
        assert keys_in(rows[name]) <= entry.__annotations__.keys()
