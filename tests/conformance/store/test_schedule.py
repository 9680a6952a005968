"""Fault schedules of `mixed` are deterministic, cover every fault and round-trip through text."""

from itertools import islice

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from conformance.store.schedule import FAULTS, OPERATIONS, draw, parse, shrink_candidates, text_of


@pytest.mark.extended
@settings(max_examples=10)
@given(st.text(), st.sampled_from([3, 5]), st.sampled_from([(), ("transfer",), OPERATIONS]))
def test_fault_schedule_is_deterministic_and_uses_all_supported_operations(
    seed: str, size: int, offered: tuple[str, ...]
) -> None:
    rounds = list(islice(draw(seed, size, offered), 200))
    assert rounds[:20] == list(islice(draw(seed, size, offered), 20)) != rounds[20:40]
    assert parse(text_of(rounds[:20]), size) == rounds[:20]
    verbs = {step.verb for steps in rounds for step in steps}
    # The end of a round also adds nodes.
    assert verbs & {*FAULTS, *OPERATIONS} >= {*FAULTS, *offered} - {"add"}
    assert verbs.isdisjoint(set(OPERATIONS) - set(offered))


def test_shrinking_keeps_the_faults_that_matter() -> None:
    rounds = parse("pause a\ncut a b; kill b; wait 5; power c\nslow a 5\ntrip b 1", 3)
    while smaller := next((each for each in shrink_candidates(rounds) if "kill" in text_of(each)), None):
        rounds = smaller
    assert text_of(rounds) == "kill b; wait 5\n"


@pytest.mark.parametrize("step", ["jump a", "kill d", "kill", "wait a", "probe ab", "trip a -1"])
def test_invalid_schedule_step_is_quoted_in_the_error(step: str) -> None:
    with pytest.raises(ValueError, match=f"got `{step}`"):
        parse(f"wait 1; {step}", 3)
