"""Tests of the tool that measures which of the JavaScript node's code the level raft executes."""

from pathlib import Path

import pytest

from tests.conformance.javascript_coverage import load_exemptions, report
from tests.conformance.v8_coverage import SOURCES, Coverage, read_coverage, span


def test_each_exception_names_existing_code_and_gives_a_reason() -> None:
    for exemption in load_exemptions():
        assert exemption.locate()
        assert exemption.reason


def test_records_are_merged_by_case_without_inner_functions_that_never_ran(tmp_path: Path) -> None:
    (tmp_path / "E-01.1").write_text('["log.mjs",[0,50,true],[10,40,false]]\n["log.mjs",[20,30,false]]\n')
    (tmp_path / "E-02.2").write_text('["log.mjs",[0,50,false],[10,40,true]]\n["log.mjs",[20,')
    assert read_coverage(tmp_path).executed["log.mjs"] == {
        "E-01": span(0, 10) | span(40, 50),
        "E-02": span(10, 20) | span(30, 40),
    }


def test_missed_code_fails_the_report_unless_it_is_an_exception(capsys: pytest.CaptureFixture[str]) -> None:
    exemption = load_exemptions()[0]
    executed = {file: {"E-01": span(0, len(source))} for file, source in SOURCES.items()}
    executed[exemption.file]["E-01"] &= ~exemption.locate()
    coverage = Coverage(executed, {file: set() for file in SOURCES})
    assert report(coverage, [exemption])
    assert not report(coverage, [])
    assert f"uncovered: {exemption.file}:" in capsys.readouterr().out
