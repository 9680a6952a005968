"""Operation counts on the hot paths are checked against `tests/project/costs.toml`."""

import pytest

from tests.project.costs import FILE, RENEW, allowed, differences, measure, text_of


@pytest.mark.extended
def test_no_operation_costs_more_than_before() -> None:
    """A change that makes an operation more expensive must update `costs.toml` deliberately."""
    wrong = differences(measure(), allowed())
    assert not wrong, "\n".join([*wrong, f"If this is intended, renew the file: {RENEW}"])


def test_cost_comparison_reports_each_count_outside_its_tolerance() -> None:
    """Each count that differs from `costs.toml` gets its own message. Only function call counts have a
    tolerance.
    """
    expected = {"ask": {"caller": {"calls": 100, "sends": 1}}}
    assert differences({"ask": {"caller": {"calls": 120, "sends": 1}}}, expected) == []
    assert differences({"ask": {"caller": {"calls": 121}}, "tell": {"caller": {"turns": 1}}}, expected) == [
        "ask, caller: 121 calls of the library's functions; costs.toml expects 100",
        "ask, caller: 0 system calls that send; costs.toml expects 1",
        "tell, caller: 1 turns of the event loop; costs.toml expects 0",
    ]


def test_the_file_is_written_as_it_is_read() -> None:
    """Regenerating `costs.toml` from unchanged counts produces no diff."""
    assert text_of(allowed()) == FILE.read_text(encoding="utf-8")
