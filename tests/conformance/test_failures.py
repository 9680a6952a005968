"""Tests of failure reports: the last messages, the first difference, and the output of a crashed node."""

from pathlib import Path
from typing import Final

import pytest

from conformance.harness.node.process import log_suffix, stderr_excerpt
from conformance.library.adapter import Adapter, AdapterError
from conformance.outcome import ExpectationFailed
from conformance.strings import printable
from conformance.suite.probe import describe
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
    assert stderr_excerpt(file, 1) == [*traceback[1:], "raft.Invalid: 9 fields", "  a field"]


def test_earlier_backtrace_does_not_hide_the_last_line(tmp_path: Path) -> None:
    file = tmp_path / "stderr.txt"
    file.write_text("\n".join(["Error: reset", *["    at read (net.js:1:1)"] * 9, "log.bin is corrupt"]))
    assert stderr_excerpt(file, 1) == ["Error: reset", "    at read (net.js:1:1)", "log.bin is corrupt"]


@pytest.mark.parametrize(
    "crash",
    [
        'Exception in thread "main" Wrapper\n\tat Node.main(Node.java:3)\nCaused by: Invalid\n'
        + "\tat java.base/java.util.LIBRARY.get(ArrayList.java:427)\n" * 9
        + "\tat Node.OWN(Node.java:2)\n\tat java.base/java.lang.LIBRARY.run(Thread.java:840)\n",
        "panic: invalid\n\ngoroutine 1 [running]:\n"
        + "sort.LIBRARY({0x48cf08, 0x0})\n\t/usr/local/go/src/sort/sort.go:43 +0x27\n" * 9
        + "main.OWN()\n\t/home/me/go/src/example.com/node/main.go:4 +0x25\n",
        'Traceback (most recent call last):\n  File "/home/me/node.py", line 3, in OWN\n    json.loads(text)\n'
        + '  File "/usr/lib/python3.12/json/decoder.py", line 337, in decode\n    LIBRARY()\n' * 9
        + "JSONDecodeError: invalid\n",
        "RangeError: invalid\n"
        + "    at LIBRARY (node:internal/buffer:88:9)\n" * 9
        + "    at OWN (/home/me/node.mjs:1:30)\n",
    ],
    ids=["java", "go", "python", "node"],
)
def test_crash_excerpt_skips_library_frames_to_reach_those_of_the_node(crash: str, tmp_path: Path) -> None:
    file = tmp_path / "stderr.txt"
    file.write_text(crash)
    shown = printable("\n".join(stderr_excerpt(file, 3)))
    assert "OWN" in shown
    assert "LIBRARY" not in shown
    assert "\\t" not in shown


GO_PANIC: Final = "panic: MESSAGE\n\ngoroutine 1 [running]:\n" + "main.step()\n\t/src/main.go:3 +0x50\n" * 40
JAVA_FRAMES: Final = "\tat Node.run(Node.java:2)\n" * 40
CRASHES: Final = {
    "python": 'Traceback (most recent call last):\n  File "n.py", line 1\n    f()\nInvalid: MESSAGE\n'
    + "  a field\n" * 40,
    "python-group": "  | ExceptionGroup: unhandled errors (1 sub-exception)\n  +-+---- 1 ----\n"
    '    | Traceback (most recent call last):\n    |   File "n.py", line 2, in f\n    | Invalid: MESSAGE\n'
    + "    | a note\n" * 40
    + "    +--------\n",
    "go": GO_PANIC,
    "node": "/src/n.js:1\nfunction (\n^^^^^^^^\n\nSyntaxError: MESSAGE\n"
    + "    at load (node:internal/loader:14:18)\n" * 40
    + "\nNode.js v20.20.2\n",
    "node-value": "throw text\n^\nMESSAGE\n(Use `node --trace-uncaught ...`)\n\nNode.js v20.20.2\n",
    "java": f'Exception in thread "main" Wrapper\n{JAVA_FRAMES}Caused by: Invalid: MESSAGE\n{JAVA_FRAMES}',
    "javac": "N.java:1: error: MESSAGE\nint x = }\n        ^\n1 error\nerror: compilation failed\n",
    "rust": "thread 'main' (39) panicked at n.rs:1:12:\nMESSAGE\nstack backtrace:\n" + "   0: n::main\n" * 40,
    "unknown": "MESSAGE\ndef (\n     ^\n",
}
"""What programs print when they fail, by language."""


@pytest.mark.processes
@pytest.mark.parametrize("language", CRASHES)
def test_every_profile_quotes_the_error_message(language: str, tmp_path: Path) -> None:
    log = tmp_path / "crash.txt"
    log.write_text("INFO loading a segment\n" * 4000 + CRASHES[language])
    command = ["sh", "-c", 'cat "$0" >&2; exit 1', str(log)]
    assert "MESSAGE" in log_suffix(log)
    assert "MESSAGE" in "".join(stderr_excerpt(log, 3))
    with pytest.raises(ExpectationFailed, match="MESSAGE"):
        describe(command, scale=10)
    with pytest.raises(AdapterError) as caught:
        Adapter(command, tmp_path / "stderr.txt", scale=10)
    assert "MESSAGE" in "".join(caught.value.details)


@pytest.mark.processes
def test_panic_of_a_go_adapter_with_a_fake_clock_is_readable(tmp_path: Path) -> None:
    log = tmp_path / "crash.txt"
    log.write_text("".join("\0\0PB" + "\n" * 12 + part for part in GO_PANIC.partition("MESSAGE")))
    with pytest.raises(AdapterError, match="before its greeting: panic: MESSAGE"):
        Adapter(["sh", "-c", 'cat "$0" >&2; exit 2', str(log)], tmp_path / "stderr.txt", scale=10)
