"""The soak's plan has what it promises, and its checks notice each kind of fault."""

from itertools import combinations, islice

import pytest

from stress.nodes import CheckError
from stress.soak.app import TopicCheck
from stress.soak.plan import SURVIVORS, Kind, draw_plan
from stress.soak.run import leaks, pending_problems
from stress.soak.traffic import Series


def test_every_pair_of_faults_overlaps_and_no_survivor_is_ended() -> None:
    plan = list(islice(draw_plan(1), 500))
    overlaps = {
        frozenset({first.kind, second.kind})
        for planned in plan
        for first, second in combinations(planned.faults, 2)
        if max(first.after, second.after) < min(first.after + first.lasts, second.after + second.lasts)
    }
    assert overlaps == {frozenset({first, second}) for first in Kind for second in Kind}
    for planned in plan:
        ended = {fault.node for fault in planned.faults if fault.kind in (Kind.KILL, Kind.SHUT_DOWN)}
        assert (ended | planned.remove).isdisjoint(SURVIVORS)
    assert any(planned.add for planned in plan) and any(planned.learn for planned in plan)


def test_only_an_uncertain_call_may_have_taken_effect_without_an_answer() -> None:
    assert [count for count in range(9) if Series(True, 3).admits(count)] == [3]
    assert [count for count in range(9) if Series(True, 3, is_uncertain=True).admits(count)] == [3, 4]


@pytest.mark.parametrize(
    ("events", "skipped", "repeated"),
    [
        ([5, 6], 0, 0),
        ([5, 7], 1, 0),
        ([5, "gap", 7], 0, 0),
        ([5, 7, "gap"], 0, 0),
        (["gap", 5, 7], 1, 0),
        ([5, 5], 0, 1),
    ],
)
def test_a_subscriber_may_miss_a_message_only_with_a_gap(events, skipped, repeated) -> None:
    check = TopicCheck()
    for event in events:
        check.record_gap() if event == "gap" else check.record("n1", event)
    assert (len(check.skipped), len(check.repeated)) == (skipped, repeated)


def test_members_must_agree_on_their_commands_and_hear_each_other() -> None:
    def reports(checksums):
        well = {"is_ready": True, "repeated": [], "skipped": [], "present": ["n1", "n2"]}
        well |= {"publisher": "p", "received": {"p": 50}}
        return {"n1": well | {"checksums": [[7, 70], [8, 80]]}, "n2": well | {"checksums": checksums}}

    assert pending_problems(reports([[8, 80], [9, 90]])) == []
    assert pending_problems(reports([[9, 90]])) == ["n1 and n2 are far apart in the log"]
    behind = reports([[8, 80]])
    behind["n2"] |= {"publisher": "q", "received": {"p": 50, "q": 50}}
    assert pending_problems(behind) == ["the subscriber on n1 lacks the recent messages of n2"]
    with pytest.raises(CheckError, match="different commands"):
        pending_problems(reports([[8, 81]]))


def test_steady_growth_is_a_leak_but_warming_up_or_a_spike_is_not() -> None:
    def samples(mebibytes):
        return [{"KiB": each << 10, "objects": 500_000, "tasks": 10, "files": 20} for each in mebibytes]

    assert leaks(samples(range(100, 140))) == ["KiB"]
    assert leaks(samples([*range(100, 120), *[120] * 19, 200])) == []
