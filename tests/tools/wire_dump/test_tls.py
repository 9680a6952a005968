"""A TLS connection is reported once, by every command, and never as malformed frames."""

from pathlib import Path

import pytest

from tests.tools.wire_dump.packets import TcpBuilder, frame_events
from tests.tools.wire_dump.running import CommandResult, Tool
from tests.tools.wire_dump.samples import client_hello, heartbeat

APPLICATION_DATA = b"\x17\x03\x03\x00\x20" + b"\xe7" * 32
SERVER_HELLO = b"\x16\x03\x03\x00\x20\x02" + b"\xe7" * 31


def with_records(connection: TcpBuilder) -> TcpBuilder:
    """Add encrypted records to both directions, with a gap among them."""
    connection.send(APPLICATION_DATA * 2).send(APPLICATION_DATA, back=True)
    return connection.skip(10).send(APPLICATION_DATA).send(APPLICATION_DATA, back=True)


def handshake() -> TcpBuilder:
    return TcpBuilder().open().send(client_hello()).send(SERVER_HELLO, back=True)


def assert_reported(result: CommandResult, connections: int = 1) -> None:
    text = result.out + result.err
    assert result.err.count("uses TLS") == connections
    assert result.err.count("a cluster without TLS") == 1
    assert "TLS" not in result.out
    for misleading in ("--resync", "expected", "not frames"):
        assert misleading not in text


@pytest.mark.parametrize(
    ("command", "status"),
    [
        ("show", 2),
        ("show -o json", 2),
        ("show -o hex", 2),
        ("show -o fields=type", 2),
        ("show -f term>1", 2),
        ("check", 2),
        ("check -o json", 2),
        ("stats", 2),
        ("stats -o json", 2),
        ("follow", 2),
        ("graph -o out.svg", 2),
        ("replay --from n1 --to 127.0.0.1:1 --diff", 64),
    ],
)
def test_every_command_reports_tls_and_fails(
    command: str, status: int, tool: Tool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    name, *options = command.split()
    result = tool(name, with_records(handshake()).file(), *options)
    assert_reported(result)
    assert result.status == status


@pytest.mark.parametrize("options", [[], ["--resync"]], ids=["plain", "resync"])
@pytest.mark.parametrize(
    "start",
    ["handshake", "record boundary", "one direction within a record", "split header", "no capture"],
)
def test_tls_is_recognized_however_the_input_starts(start: str, options: list[str], tool: Tool) -> None:
    hello = client_hello()
    inputs = {
        "handshake": with_records(handshake()).file(),
        "record boundary": with_records(TcpBuilder()).file(),
        "one direction within a record": TcpBuilder()
        .send(APPLICATION_DATA[9:])
        .send(APPLICATION_DATA, back=True)
        .file(),
        "split header": TcpBuilder().open().send(hello[:1]).send(hello[1:2]).send(hello[2:]).file(),
        "no capture": hello,
    }
    assert_reported(tool(inputs[start], *options))


def test_decode_reports_tls(tool: Tool) -> None:
    result = tool("decode", client_hello().hex())
    assert_reported(result)
    assert result.status == 2


def test_check_fails_if_only_some_connections_are_readable(tool: Tool) -> None:
    capture = TcpBuilder().greet()
    for start in (1_000_000, 2_000_000):
        capture.packets += TcpBuilder(start).open().send(client_hello()).packets
    result = tool("check", capture.file())
    assert_reported(result, connections=2)
    assert result.lines[0].startswith("not checked: ")
    assert result.lines[1:] == ["2 frames: no violations; 2 unreadable regions"]
    assert result.status == 2


def test_a_payload_that_resembles_a_tls_record_does_not_hide_the_frames_after_it() -> None:
    end_of_payload = APPLICATION_DATA + b"\xe7" * 8
    frames = [heartbeat("n1", seq) for seq in range(3)]
    capture = TcpBuilder().send(end_of_payload + b"".join(frames)).file()
    assert [event.frame.encode() for event in frame_events(capture)] == frames
