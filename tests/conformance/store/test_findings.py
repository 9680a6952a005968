"""The summary of a failed history distinguishes lost writes from stale reads."""

from typing import Any

import pytest

from conformance.history import Operation, check
from conformance.store.findings import finding, lost_writes, steps
from conformance.trace.record import Marked

PUT_A, PUT_B = ("put", "a", None), ("put", "b", None)
HISTORIES: dict[str, list[Any]] = {
    "lost: `put k 'b' ok` through n1 at 1.000 s is missing in `get k = 'a'`": [
        PUT_A,
        PUT_B,
        ("get", None, "a"),
    ],
    "lost: `put k 'a' ok` through n1 at 0.000 s is missing in `cas": [PUT_A, ("cas", ("a", "c"), False)],
    "stale answer: `get k = nil` through n1 at 1.000 s misses": [
        PUT_A,
        ("get", None, None),
        ("get", None, "a"),
    ],
    "shows a value that no client has written": [PUT_A, ("get", None, "x")],
    "is impossible": [("get", None, "a"), PUT_A],
}


def history_of(rows: list[Any]) -> list[Operation]:
    return [
        Operation(1, op, "k", argument, at, at + 0.5, "ok", value, "n1")
        for at, (op, argument, value) in enumerate(rows)
    ]


@pytest.mark.parametrize("words", HISTORIES)
def test_anomaly_description_names_the_write_and_the_wrong_answer(words: str) -> None:
    history = history_of(HISTORIES[words])
    assert words in finding(history, check(history, seconds=60))


def test_failure_steps_list_operations_and_faults_up_to_the_wrong_answer() -> None:
    history = history_of([PUT_A, ("get", None, None), PUT_B])
    marks = [(1.2, "pause"), (1.4, "resume"), (1.6, "killed"), (1.8, "start")]
    lines = steps(history, check(history, seconds=60), [Marked(at, "n2", event, "") for at, event in marks])
    assert [line.partition(" s  ")[2] for line in lines] == [
        "n1: put k 'a' ok",
        "n1: get k = nil",
        "-- n2 paused",
    ]


@pytest.mark.parametrize(
    ("rows", "lost"),
    [
        ([PUT_A, PUT_B, ("get", None, None)], ["a", "b"]),
        ([PUT_A, PUT_B, ("put", "c", None), ("get", None, "a")], ["b", "c"]),
        ([PUT_A, PUT_B, ("get", None, "b")], []),
        ([PUT_A, ("get", None, None), ("get", None, "a")], []),
        ([PUT_A, ("get", None, None), ("cas", ("a", "b"), True)], []),
        ([("get", None, None), PUT_A], []),
    ],
    ids=["all", "the last two", "overwritten", "only stale", "seen by a cas", "not read again"],
)
def test_a_write_counts_as_lost_if_the_last_read_shows_an_older_value(rows: list[Any], lost: list[str]) -> None:
    assert [write.argument for write in lost_writes(history_of(rows))] == lost
