"""Every MUST rule has a conformance case or a stated reason why it has none, and the table is up to date."""

from pathlib import Path

import pytest

from conformance.cli import main
from conformance.suite import traceability


def test_every_must_rule_has_a_case_or_is_listed_as_untestable() -> None:
    assert traceability.coverage_problems() == []


def test_uncovered_rules_and_stale_untestable_entries_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    excuses = tmp_path / "untestable.toml"
    excuses.write_text('VOTE-2 = "too hard"\nVOTE-99 = "what?"\n')
    monkeypatch.setattr(traceability, "UNTESTABLE", excuses)
    cases: dict[str, list[str]] = traceability.checked_by() | {"VOTE-3": []}
    monkeypatch.setattr(traceability, "checked_by", lambda: cases)
    said = "\n".join(traceability.coverage_problems())
    assert "VOTE-3 is a MUST without a case: A voter denies" in said
    assert "lists VOTE-2 as untestable, but E-01, " in said
    assert "lists VOTE-99, which is not a rule" in said


def test_rules_table_maps_rules_to_cases_and_cases_to_rules(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["rules"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert any(
        line.startswith("| [VOTE-3](../spec/raft.md#vote-3) | MUST | ") and "E-06" in line for line in lines
    )
    assert any(line.startswith("| E-06 | A voter denies a candidate") for line in lines)
