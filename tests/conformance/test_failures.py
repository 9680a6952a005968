"""Tests of failure reports: the last messages, the first difference, and the output of a crashed node."""

from __future__ import annotations

from pathlib import Path

import pytest

from conformance.harness.node.process import stderr_excerpt
from conformance.outcome import ExpectationFailed
from conformance.trace.excerpt import last_messages
from conformance.trace.record import Sent
from conformance.wire.message import Message, encode, message


def sent(source: str, target: str, said: Message) -> Sent:
    return Sent(0.0, 1, source, target, encode(said))


def test_failure_report_omits_heartbeats_and_pings() -> None:
    """Routine heartbeats, their responses and pings are omitted, because they would hide what the case did."""
    beat = {"term": 2, "prev_log_index": 1, "prev_log_term": 1, "entries": [], "leader_commit": 1}
    response = {"request_term": 2, "match_index": 1}
    records = [
        sent("n2", "n1", message("PING", "n2", id=1, pong=False)),
        sent("n1", "n2", message("APPEND_ENTRIES_REQ", "n1", seq=1, **beat)),
        sent("n2", "n1", message("APPEND_ENTRIES_RES", "n2", seq=1, term=2, success=True, **response)),
        sent("n1", "n2", message("APPEND_ENTRIES_REQ", "n1", seq=2, **beat)),
        sent("n2", "n1", message("APPEND_ENTRIES_RES", "n2", seq=2, term=9, success=False, **response)),
        sent("n1", "n2", message("APPEND_ENTRIES_REQ", "n1", seq=3, **beat)),
    ]
    refusal = "0.00s n2→n1 APPEND_ENTRIES_RES term=9 success=false request_term=2 seq=2"
    assert last_messages(records, {"n1"}) == [refusal]
    shown = last_messages(records, {"n1"}, records[-1].frame)
    assert shown == [refusal, "0.00s n1→n2 APPEND_ENTRIES_REQ term=2 prev=(1,1) heartbeat commit=1 seq=3"]


def test_mismatch_of_long_strings_is_shown_from_near_the_first_difference() -> None:
    failure = ExpectationFailed("a" * 900 + "b" * 50, "a" * 900 + "c" * 50)
    assert failure.got == f"… after 860 equal characters: {'a' * 40}{'c' * 50}"
    assert ExpectationFailed("true", "a" * 900).got == "a" * 900


@pytest.mark.parametrize(
    ("begin", "stack"),
    [
        ("panic: index out of range [5]", ["", "goroutine 1 [running]:", "main.vote()", "\t/raft.go:12"]),
        ("TypeError: x is not a function", ["    at vote (raft.mjs:12:9)", "    at run (node.mjs:3:1)"]),
        ("AssertionError [ERR_ASSERTION]: terms differ", ["", "1 !== 2", "    at vote (raft.mjs:12:9)"]),
        ("node.rb:90:in `term_at': undefined method `[]' (NoMethodError)", ["\tfrom node.rb:70:in `serve'"]),
        ("node.rb:90:in 'Log#at': no entry (KeyError)", ["Did you mean? 1", "\tfrom node.rb:70:in 'serve'"]),
        ("thread 'main' panicked at src/raft.rs:12:5:", ["no entry", "stack backtrace:", "   0: raft::vote"]),
        ('Exception in thread "main" Oops', ["\tat A.b(A.java:1)", "Caused by: Bad", "\tat A.c(A.java:2)"]),
        ("java.lang.IllegalStateException: no entry", ["\tat Raft.vote(Raft.java:12)"]),
        ("Unhandled exception. System.Exception: no entry", ["   at Raft.Vote() in Raft.cs:line 12"]),
        ("** (KeyError) key :term not found", ["    (raft 0.1.0) lib/raft.ex:12: Raft.vote/1"]),
        ("PHP Fatal error:  Uncaught Exception: no entry", ["Stack trace:", "#0 raft.php(12): vote()"]),
        ("lua: raft.lua:12: no entry", ["stack traceback:", "\t[C]: in function 'error'"]),
        ("node: no entry", ["CallStack (from HasCallStack):", "  error, called at Raft.hs:12:5 in main:Raft"]),
        ("terminate called after throwing an instance of 'std::out_of_range'", ["  what():  no entry"]),
        ("an error in an unknown language", ["  at vote", "  at serve"]),
    ],
)
def test_crash_excerpt_starts_at_the_top_of_the_stack_trace(
    tmp_path: Path, begin: str, stack: list[str]
) -> None:
    file = tmp_path / "stderr.txt"
    file.write_text("\n".join(["INFO started", begin, *stack, *["\tmore of the stack"] * 50]))
    assert stderr_excerpt(file, 3) == [begin, *stack, *["\tmore of the stack"] * 50][:6]
    file.write_text("one\ntwo\nthree\nValueError: four")
    assert stderr_excerpt(file, 2) == ["three", "ValueError: four"]


def test_crash_excerpt_includes_the_start_of_a_long_python_error(tmp_path: Path) -> None:
    file = tmp_path / "stderr.txt"
    traceback = ["Traceback (most recent call last):", '  File "node.py", line 1', "    vote()"]
    file.write_text("\n".join([*traceback, "raft.Invalid: 9 fields", *["  a field"] * 9]))
    assert stderr_excerpt(file, 1) == ["raft.Invalid: 9 fields", "  a field"]


def test_earlier_backtrace_does_not_hide_the_last_line(tmp_path: Path) -> None:
    file = tmp_path / "stderr.txt"
    file.write_text("\n".join(["Error: reset", *["    at read (net.js:1:1)"] * 9, "log.bin is corrupt"]))
    assert stderr_excerpt(file, 1) == ["Error: reset", "    at read (net.js:1:1)", "log.bin is corrupt"]
