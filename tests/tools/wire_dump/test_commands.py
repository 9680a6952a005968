"""The output and exit status of each wire-dump command."""

import io
import json
import os
import re
import subprocess
import sys

import pytest

from conformance.wire.message import encode, message
from conformance.wire.value import Dataclass
from tests.support import ROOT
from tests.tools.wire_dump.packets import RST, TcpBuilder, pcap
from tests.tools.wire_dump.running import Tool
from tests.tools.wire_dump.samples import DATA, answer, heartbeat, hello, vote, vote_request
from wire_dump.commands import check as checking
from wire_dump.commands.stats import Latencies

TRACE = str(DATA / "trace.jsonl")
CAPTURE = str(DATA / "cluster.pcap")
TOOL = str(ROOT / "tools" / "wire-dump")


def test_one_aligned_line_per_frame(tool: Tool) -> None:
    """Each line shows a frame's time, sender, receiver, type, key fields, size and number."""
    capture = TcpBuilder().greet().send(heartbeat("n1", 7)).send(vote("n2", 3), back=True).file()
    result = tool(capture, "--all")
    assert result.lines == [
        "[   0.002000] n1 → n2 PEER_LIST.hello      lane=raft cluster='casty' size=3 address=10.0.0.1:8001 "
        "store=6e312020… boot=00000000…  <133 B #1>",
        "[   0.003000] n2 → n1 PEER_LIST.hello      lane=raft cluster='casty' size=3 address=10.0.0.2:8001 "
        "store=6e322020… boot=00000000…  <133 B #2>",
        "[   0.004000] n1 → n2 APPEND_ENTRIES_REQ   term=1 prev=(0,0) heartbeat commit=0 seq=7  <76 B #3>",
        "[   0.005000] n2 → n1 VOTE_RESPONSE        term=1 vote_granted=true seq=3  <49 B #4>",
    ]
    assert tool(capture, "--all").out == result.out


def test_the_levels_of_detail(tool: Tool) -> None:
    """Levels 0 to 4 successively add types, key fields, all fields, raw bytes and connection events."""
    capture = TcpBuilder().open().send(vote("n2", 3)).end().file()
    lines = [tool(capture, "-d", detail, "--names", "n1=8001").lines for detail in range(5)]
    assert [len(each) for each in lines] == [1, 1, 10, 14, 16]
    assert "vote_granted" not in lines[0][0]
    assert lines[2][-1] == "            0030   vote_granted = true"
    assert lines[3][-1].startswith("            0030 | c3")
    assert "connection 1 opened" in lines[4][0] and "closed: fin" in lines[4][-1]


def test_times_are_relative_absolute_or_differences(tool: Tool) -> None:
    capture = TcpBuilder().open().send(vote("n2", 3)).later(1).send(vote("n2", 4)).file()
    times = [line.partition("]")[0] for line in tool(capture, "-t", "delta").lines]
    assert times == ["[   0.002000", "[   1.001000"]
    assert tool(capture, "-t", "abs").lines[1].startswith("1970-01-01 00:00:01.004000Z")


@pytest.mark.extended
def test_colours_are_for_terminals_unless_an_option_overrides_it(tool: Tool) -> None:
    """By default, output is coloured only on a terminal, and not with NO_COLOR or TERM=dumb."""
    assert "\x1b[" not in tool(TRACE, "-c", 5).out
    assert "\x1b[35m" in tool(TRACE, "-c", 5, "--color", "always").out
    for environment, coloured in (({}, True), ({"NO_COLOR": "1"}, False), ({"TERM": "dumb"}, False)):
        assert coloured_on_terminal(environment) is coloured


def coloured_on_terminal(environment: dict[str, str]) -> bool:
    """Run wire-dump on a pseudo-terminal with extra environment variables, and return whether it
    used colour.
    """
    ours, theirs = os.openpty()
    plain = {name: value for name, value in os.environ.items() if name != "NO_COLOR"} | {"TERM": "xterm"}
    subprocess.check_call([sys.executable, TOOL, TRACE, "-c", "3"], stdout=theirs, env=plain | environment)
    shown = os.read(ours, 4096)  # macOS discards unread output when the terminal's other end is closed.
    os.close(theirs)
    os.close(ours)
    return b"\x1b[" in shown


def test_control_characters_in_frames_are_escaped(tool: Tool) -> None:
    """Escape sequences in names, texts and keys are escaped, in every form of output."""
    nasty = encode(message("ACTOR_MSG", "\x1b[2Jx", message={"\x1b[2": "\x1b[3"}))
    error = encode(message("ERROR", "", code="\x1bc", rule="\x1b[H", text="\x1b]0;x\x07yyy"))
    capture = nasty.encode() + error.encode()
    for form in (["-d4"], ["-d0"], ["-o", "json"], ["-o", "hex"], ["-o", "fields=name,text,code,message"]):
        result = tool(capture, "--input", "raw", *form)
        assert result.status == 0
        assert not re.search(r"[\x00-\x09\x0b-\x1f]", result.out.replace("\t", "")), form
    for command in ("check", "stats", "follow"):
        assert "\x1b" not in tool(command, capture, "--input", "raw").out


def test_json_lines_can_be_encoded_again(tool: Tool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Piping JSON output into `encode` reproduces every frame byte for byte."""
    result = tool(TRACE, "-o", "json")
    first = json.loads(result.lines[0])
    assert first["mark"] == "start"
    hexed = tool(TRACE, "-o", "hex").out
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(result.out.encode())))
    assert tool("encode", "-").out == hexed
    assert len(hexed.splitlines()) == sum('"type"' in line for line in result.lines) > 0


def test_integers_of_very_many_digits_are_written(tool: Tool) -> None:
    """Huge integers need special handling, because Python refuses to convert thousands of decimal digits."""
    large = 10**6000
    for value, text in (
        (large, hex(large)),
        ([-large, [1]], f"[{hex(-large)} [1]]"),
        ({"a": large}, "{'a': an integer of 19,932 bits}"),
        (Dataclass("a:B", {"x": large}), "a:B(x=an integer of 19,932 bits)"),
    ):
        capture = encode(message("ASK_REQ", "a", id=1, message=value)).encode()
        assert tool(capture, "-o", "fields=message").out.strip() == text
        for form in ("-d2", "-d4", "-ojson"):
            assert tool(capture, form).status == 0
    for sent in ("1" * 5000, {"$int": "1" * 5000}):
        frame = json.dumps({"type": 5, "name": "a", "payload": {"id": 1, "message": "?"}})
        result = tool("encode", frame.replace('"?"', json.dumps(sent) if isinstance(sent, dict) else sent))
        assert (result.status, result.out) == (64, "")
        assert "integer" in result.err


def test_filters_times_and_counts_limit_the_output(tool: Tool) -> None:
    votes = tool(TRACE, "-f", "type in (RV, VR)").lines
    assert votes and all(" VOTE_RE" in line for line in votes)
    assert len(tool(TRACE, "-f", "type in (RV, VR)", "-c", 2).lines) == 2
    first = float(votes[0].partition("]")[0][1:])
    within = tool(TRACE, "-f", "type in (RV, VR)", "--since", first, "--until", first + 0.1).lines
    assert within and set(within) < set(votes)
    assert tool(TRACE, "-c", 0).lines == []


@pytest.mark.extended
def test_redaction_hides_values_in_all_frames(tool: Tool) -> None:
    """A redacted value appears in no output format, while frames still show their original sizes."""
    plain = tool(TRACE, "-d", 3).out
    assert "'one'" in plain and "'key': 'x'" in plain
    assert b"one".hex() in tool(TRACE, "-o", "hex").out
    for form in (["-d3"], ["-o", "json"], ["-o", "hex"], ["-o", "fields=message,entries.data,value"]):
        hidden = tool(TRACE, "--redact", "$kv.value", *form).out
        assert "'one'" not in hidden and '"one"' not in hidden
        assert b"one".hex() not in hidden and b"one".hex(" ") not in hidden
    sizes = [re.findall(r"<(\d+) B", text) for text in (plain, tool(TRACE, "--redact", "*.value", "-d3").out)]
    assert sizes[0] == sizes[1] != []
    assert "«redacted»" in tool(TRACE, "--redact", "$kv.*").out
    assert tool(TRACE, "--redact", "value").status == 64


def test_check_finds_no_violation_in_a_correct_cluster(tool: Tool) -> None:
    """Recordings of a correct cluster satisfy the frame schemas and the invariants W1 to W12."""
    for capture in (TRACE, CAPTURE):
        result = tool("check", capture)
        assert result.status == 0
        assert result.lines[-1].endswith("frames: no violations")


@pytest.mark.parametrize("terms", [(4, 5), (5, 4)], ids=["no violation", "violation"])
def test_check_names_the_invariants_that_it_skips_in_a_capture(terms: tuple[int, int], tool: Tool) -> None:
    tcp = TcpBuilder().greet()
    for seq, term in enumerate(terms):
        tcp.send(vote_request("n1", seq, term=term))
    capture = tcp.file()
    remark = tool("check", capture).lines[-2]
    assert remark.startswith("not checked: W6, W8, W9, part of W1; pass --complete")
    summary = json.loads(tool("check", capture, "-o", "json").lines[-1])
    assert summary["skipped"] == [
        {"reason": "incomplete", "invariants": ["W6", "W8", "W9"], "partly": ["W1"], "text": remark}
    ]
    assert "not checked" not in tool("check", capture, "--complete").out


def test_check_says_what_it_skips_without_a_handshake_despite_complete(tool: Tool) -> None:
    capture = TcpBuilder().open().send(heartbeat("n1", 1)).file()
    incomplete, no_hello, _ = tool("check", capture, "--complete").lines
    assert incomplete.startswith("not checked to the end: W6, ")
    assert no_hello.startswith("not checked on connections whose handshake is missing: W1, W2, ")


def test_check_does_not_take_a_filtered_trace_for_complete(tool: Tool) -> None:
    """Without the acknowledgments, every commit would look unjustified."""
    result = tool("check", TRACE, "-f", "type != AR")
    assert result.status == 0
    assert "pass --complete" in result.out


def test_check_fails_without_frames(tool: Tool) -> None:
    """An input with no frames, such as a capture of the wrong port, must not be reported as free of
    violations.
    """
    for capture in (b"", TcpBuilder().open().file()):
        result = tool("check", capture)
        assert (result.status, result.lines[-1]) == (2, "0 frames: nothing was checked")


def test_check_reports_violations_and_other_bytes(tool: Tool) -> None:
    """`check` exits with status 1 for a violated rule, and 2 for unreadable bytes."""
    asked = vote_request("n1", 1, term=5), vote_request("n1", 2, term=4)
    two = TcpBuilder().greet().send(asked[0]).send(asked[1]).file()
    result = tool("check", two, "--complete")
    assert result.status == 1
    assert result.lines[0] == (
        "[   0.005000] W3 n1: n1 said term 5 (#3), then term 4 (#4) (TERM-4, PERSIST-1)  #3 #4"
    )
    found = json.loads(tool("check", two, "-o", "json", "--complete").lines[0])
    assert (found["invariant"], found["frames"]) == ("W3", [3, 4])
    wrong = (
        TcpBuilder()
        .open()
        .send(hello("n1"))
        .send(heartbeat("n1", 1).replace(b"\xa3seq\x01", b"\xa3seq\xc0"))
        .file()
    )
    result = tool("check", wrong)
    assert result.status == 1
    assert "W12" in result.out and "^^ seq" in result.out
    cut = TcpBuilder().open().send(hello("n1")).send(heartbeat("n1", 1)[:-5]).end(flags=RST).file()
    result = tool("check", cut)
    assert result.status == 2
    assert result.lines[-1] == "1 frame: no violations; 1 unreadable region"
    assert (tool(cut).status, tool(cut, "--strict").status) == (0, 2)


def test_check_names_frames_after_any_number_of_other_records(
    tool: Tool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Frame numbers stay correct after `check` has discarded the positions of old non-frame records."""
    monkeypatch.setattr(checking, "NON_FRAMES_MAX", 3)
    packets = [
        packet for number in range(20) for packet in TcpBuilder(9 * number).open().end(flags=RST).packets
    ]
    asked = vote_request("n1", 1, term=5), vote_request("n1", 2, term=4)
    tcp = TcpBuilder().greet().send(asked[0]).send(asked[1])
    capture = pcap([*packets, *tcp.packets])
    result = tool("check", capture, "--complete")
    assert "n1 said term 5 (#3), then term 4 (#4)" in result.lines[0]


def test_stats_count_and_time(tool: Tool) -> None:
    """`stats` measures latency by matching each response to the request with the same `seq`."""
    conversation = TcpBuilder().greet()
    for seq in range(10):
        conversation.send(heartbeat("n1", seq)).later(0.009).send(answer("n2", seq), back=True)
    capture = conversation.send(heartbeat("n1", 99)).file()
    found = json.loads(tool("stats", capture, "-o", "json").out)
    assert found["types"]["APPEND_ENTRIES_REQ"] == {"frames": 11, "bytes": 11 * 76, "least": 76, "most": 76}
    times = found["latencies"]["APPEND_ENTRIES_REQ → APPEND_ENTRIES_RES"]
    assert times["count"] == 10
    assert times["p50"] == pytest.approx(0.010, rel=0.02)
    assert found["unanswered"] == 1
    assert "APPEND_ENTRIES_REQ → APPEND_ENTRIES_RES" in tool("stats", capture).out


def test_percentiles_are_exact_within_two_percent() -> None:
    """The latency histogram is accurate to 2 % with fewer than 600 buckets for 10,000 distinct values."""
    times = Latencies()
    for number in range(1, 10_001):
        times.add(number / 1000)
    assert times.percentile(0.5) == pytest.approx(5.0, rel=0.02)
    assert times.percentile(0.99) == pytest.approx(9.9, rel=0.02)
    assert times.percentile(1.0) == 10.0
    assert len(times.buckets) < 600


def test_follow_lists_connections_and_shows_one(tool: Tool) -> None:
    """`follow` lists all connections, shows one when given its number, and rejects an unknown number."""
    capture = TcpBuilder().greet().end(flags=RST).file()
    listed = tool("follow", capture).lines
    assert listed[1].split() == ["1", "0.000000", "n1", "→", "n2", "2", "266", "reset"]
    shown = tool("follow", capture, 1).out
    assert shown.count("lane = 'raft'") == 2
    result = tool("follow", capture, 2)
    assert (result.out, result.status) == ("", 64)
    assert result.err == "wire-dump: there is no connection 2; run `follow FILE` to list them\n"
    assert tool("follow", capture, 2, "-f", "type==AE").status == 0
    assert len(tool("follow", CAPTURE, 4, "-c", 3, "-d", 1).lines) == 3  # -c counts only this connection


BAD_LINES = {
    "--nonsense": 64,
    f"{TRACE} -d 9": 64,
    f"{TRACE} -f term>": 64,
    f"{TRACE} -o yaml": 64,
    f"{TRACE} -o fields=trm": 64,
    f"{TRACE} --names n1": 64,
    f"{TRACE} --since soon": 64,
    f"{TRACE} -c many": 64,
    f"graph {TRACE} -o picture.png": 64,
    f"graph {TRACE} -o /no/such/folder/picture.svg": 64,
    f"replay {TRACE} --from n9 --to 127.0.0.1:1": 64,
    f"replay {TRACE} --from n1 --to 127.0.0.1:1": 64,
    f"replay {TRACE} --from n1 --to nowhere": 64,
    f"replay {TRACE} --from n1 --recorded n2 --to 127.0.0.1:1": 69,
    "live 127.0.0.1": 64,
    "live 0=127.0.0.1:1 --save /no/such/folder/x.pcap": 64,
    "live 192.0.2.1:9=127.0.0.1:1": 69,
    "/no/such/file": 66,
    "": 64,
}


@pytest.mark.parametrize("line", BAD_LINES)
def test_a_wrong_command_line_gives_a_message_and_a_status(line: str, tool: Tool) -> None:
    """An invalid command line produces an error message and the documented exit status, never a traceback."""
    result = tool(*line.split())
    assert result.status == BAD_LINES[line]
    assert "wire-dump" in result.err
    assert "Traceback" not in result.err


def test_the_help_describes_filters_and_exit_statuses(tool: Tool) -> None:
    result = tool("--help")
    assert result.status == 0
    assert "AE APPEND_ENTRIES_REQ" in result.out and "exit status" in result.out


def test_the_tool_ends_quietly_when_its_reader_ends() -> None:
    """A closed pipe, as in `wire-dump … | head -1`, causes no error message and exit status 0."""
    with subprocess.Popen(
        [sys.executable, TOOL, TRACE, "-d4"], stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        assert process.stdout is not None and process.stderr is not None
        process.stdout.readline()
        process.stdout.close()
        assert process.stderr.read() == b""
        assert process.wait(timeout=200) == 0


@pytest.mark.extended
def test_tool_runs_without_casty_and_pytest() -> None:
    """wire-dump must run where neither the Casty library nor pytest can be imported."""
    code = (
        "import sys, runpy; sys.argv = ['wire-dump', sys.argv[1], '-c', '1']\n"
        "for name in ('casty', 'pytest'): sys.modules[name] = None\n"
        f"runpy.run_path({TOOL!r}, run_name='__main__')"
    )
    done = subprocess.run(
        [sys.executable, "-c", code, TRACE], capture_output=True, text=True, check=False, timeout=200
    )
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("text", ["nan", "inf", "-1", "1e300", "x", "0x10"])
def test_a_wrong_time_is_refused(text: str, tool: Tool) -> None:
    """A time option accepts only a decimal number of seconds that is neither negative nor absurdly large."""
    result = tool(TRACE, f"--since={text}")
    assert result.status != 0
    assert f"expected seconds, 0 or more; got {text!r}" in result.err
