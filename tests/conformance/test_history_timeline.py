"""Tests of history timelines: they show all operations, the faults, and the wrong answer."""

import re

import pytest

from conformance.history.checker import check
from conformance.history.operation import Operation
from conformance.history.page import DRAWN_MAX, LEFT, OVERVIEW_WIDTH, page
from conformance.history.timeline import Band, bands, text
from conformance.trace.record import Marked, Record
from tests.conformance.pages import Outline

STALE = [
    Operation(1, "put", "x", "<1>", 0.0, 0.5, "ok", None, "n1", 2, 1),
    Operation(2, "put", "x", "<2>", 1.0, 1.5, "ok", None, "n1", 3, 1),
    Operation(1, "cas", "x", ("<7>", "<8>"), 1.2, None, "unknown"),
    Operation(2, "put", "x", "no", 1.6, 1.7, "failed"),
    Operation(1, "get", "x", None, 2.0, 2.5, "ok", "<1>", "n3", 4, 1),
]
MARKS: list[Record] = [
    Marked(0.2, "n2", "kill", ""),
    Marked(0.3, "n2", "start", "casty node"),
    Marked(0.9, "n2", "ready", "127.0.0.1:1"),
    Marked(1.1, None, "fault", "Drop() n1→n2"),
    Marked(1.2, None, "fault", "Drop() n2→n1"),
    Marked(1.8, None, "heal", "Drop() n1→n2"),
    Marked(2.2, "n3", "pause", ""),
]


def test_fault_bands_extend_until_the_fault_or_the_history_ends() -> None:
    assert bands(MARKS, 9.0) == [
        Band(0.2, 0.9, "n2 down"),
        Band(0.3, 0.3, "n2 start"),
        Band(1.1, 1.8, "Drop() n1→n2"),
        Band(1.2, 9.0, "Drop() n2→n1"),
        Band(2.2, 9.0, "n3 paused"),
    ]


def test_text_timeline_lists_every_event_and_marks_the_impossible_answer() -> None:
    lines = text(STALE, MARKS, check(STALE, seconds=200)).splitlines()
    assert lines[0] == "key x: client 1: get x = '<1>' is impossible; it could have answered '<2>'"
    assert len(lines) == 3 + len(STALE) + 5
    [marked] = [line for line in lines if "<<<" in line]
    assert marked.startswith("   2.000    2.500  ")
    assert marked.endswith("█  client 1: get x = '<1>'  <<< impossible")
    [unknown] = [line for line in lines if "cas" in line]
    assert unknown.startswith("   1.200        ?  ")
    assert unknown.count("▒") > 20, (
        "the bar spans the history, because the operation may take effect at any time"
    )
    assert any("-- Drop() n1→n2" in line for line in lines)


def test_page_is_complete_and_self_contained() -> None:
    html = page(STALE, MARKS, check(STALE, seconds=200), title="C-12 <stale>")
    outline = Outline(html)
    assert outline.references == [f"#{id}" for id in outline.ids] != []
    assert outline.classes.count("impossible") == 2, "it is marked in both the minimized and the full history"
    assert outline.classes.count("head") == 1
    assert outline.classes.count("band") >= 5
    assert "C-12 <stale>" in outline.words
    assert any("get x = '<1>'" in words for words in outline.words)
    assert "prefers-color-scheme: dark" in html


def test_empty_history_renders_a_valid_page() -> None:
    assert "ok" not in Outline(page([])).classes


@pytest.mark.extended
def test_the_page_of_a_long_history_shows_the_part_with_the_wrong_answer() -> None:
    history = [Operation(1, "get", f"k{at}", None, at, at + 0.5, "ok") for at in range(DRAWN_MAX + 500)]
    history[7].value = "never written"
    drawn = page(history, (), check(history, seconds=60)).partition("operations, around 7.000 s")[2]
    assert drawn.count('class="bar ') == DRAWN_MAX and "bar impossible" in drawn


def run_in_which_n2_stops(count: int) -> list[Operation]:
    """Return `count` writes through two nodes in 100 seconds. From second 40 on, n2 refuses them."""
    history: list[Operation] = []
    for number in range(count):
        called = 100 * number / count
        client = 1 + number % 2
        write = Operation(client, "put", "k", number, called, called + 0.001, "ok", node=f"n{client}")
        if client == 2 and called >= 40:
            write.outcome = "failed"
            write.error = "not the <leader>"
        history.append(write)
    return history


def test_the_overview_shows_which_node_stopped_serving_and_when() -> None:
    marks = [Marked(40, "n2", "killed", ""), Marked(45, "n2", "start", "")]
    html = page(run_in_which_n2_stops(1000), marks, remarks=["DICT-2 is broken"])
    overview = html.partition('class="overview"')[2].partition("</svg>")[0]
    shapes = re.findall(r'class="(strip \w+|band)" x="([\d.]+)" y="[\d.]+" width="([\d.]+)"', overview)
    pixels_per_second = OVERVIEW_WIDTH / 100
    periods = [
        (style, round((float(x) - LEFT) / pixels_per_second), round(float(width) / pixels_per_second))
        for style, x, width in shapes
    ]
    assert periods == [("strip ok", 0, 100), ("band", 40, 5), ("strip ok", 0, 40), ("strip failed", 40, 60)]
    words = "\n".join(Outline(html).words)
    assert "n2 acknowledged 200 of 500 writes; its longest gap lasted from 40.1 s to its last" in words
    assert "300 requests through n2 gave: not the <leader>" in words
    assert "DICT-2 is broken" in words


@pytest.mark.slow
def test_every_time_in_the_overview_of_a_long_history_leads_to_its_operations() -> None:
    html = page(run_in_which_n2_stops(100_000))
    outline = Outline(html)
    assert sorted(outline.references) == sorted(f"#{id}" for id in outline.ids)
    assert "called 50.000 s" in html.partition('id="period-30"')[2].partition("</section>")[0]
    assert len(html) < 5_000_000
