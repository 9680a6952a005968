"""Tests that wire-dump reads several capture files, such as those that tcpdump rotates, as one capture."""

import gzip
import io
from itertools import batched
from pathlib import Path

import pytest

from tests.tools.wire_dump.packets import Packet, TcpBuilder, enhanced, interface, pcap, section
from tests.tools.wire_dump.running import Tool
from tests.tools.wire_dump.samples import DATA, answer, heartbeat, hello


def conversation() -> list[Packet]:
    """Return the packets of a connection in which every request spans two packets."""
    tcp = TcpBuilder().greet()
    for seq in range(11):
        request = heartbeat("n1", seq)
        tcp.send(request[:30]).send(request[30:]).send(answer("n2", seq), back=True)
    return tcp.packets


def rotated(folder: Path, packets: list[Packet]) -> list[Path]:
    """Split the packets over capture files of mixed formats, add an empty file, and return the sorted paths."""
    for number, batch in enumerate(batched(packets, 3)):
        formats = [
            pcap(batch),
            section() + interface() + b"".join(map(enhanced, batch)),
            gzip.compress(pcap(batch)),
        ]
        (folder / f"x.pcap{number}").write_bytes(formats[number % len(formats)])
    (folder / "x.pcap99").touch()
    return sorted(folder.glob("x.pcap*"))


@pytest.mark.parametrize("command", ["show -t abs", "check", "stats", "follow", "follow 1", "follow -d1 1"])
def test_rotated_files_give_the_same_output_as_one_file(command: str, tool: Tool, tmp_path: Path) -> None:
    name, *options = command.split()
    whole = tool(name, pcap(conversation()), *options)
    assert (whole.status, whole.err) == (0, "")
    assert tool(name, *rotated(tmp_path, conversation()), *options) == whole


def test_graph_and_replay_read_rotated_files(tool: Tool, tmp_path: Path) -> None:
    files = rotated(tmp_path, conversation())
    tool("graph", pcap(conversation()), "-o", tmp_path / "whole.svg")
    tool("graph", *files, "-o", tmp_path / "rotated.svg")
    assert (tmp_path / "rotated.svg").read_text(encoding="utf-8") == (tmp_path / "whole.svg").read_text(
        encoding="utf-8"
    )
    assert "the senders are: n1, n2" in tool("replay", *files, "--from", "n9", "--to", "127.0.0.1:1").err


def test_files_that_overlap_in_time_are_interleaved(tool: Tool, tmp_path: Path) -> None:
    packets = conversation()
    (tmp_path / "odd").write_bytes(pcap(packets[1::2]))
    (tmp_path / "even").write_bytes(pcap(packets[::2]))
    assert tool(tmp_path / "odd", tmp_path / "even") == tool(pcap(packets))


def test_rotated_files_are_not_all_open_at_once(
    tool: Tool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened: list[io.FileIO] = []
    open_counts: list[int] = []

    class CountedFile(io.FileIO):
        def __init__(self, path: str) -> None:
            super().__init__(path)
            opened.append(self)
            open_counts.append(sum(not file.closed for file in opened))

    files = rotated(tmp_path, conversation())
    monkeypatch.setattr(io, "FileIO", CountedFile)
    assert tool("check", *files).status == 0
    assert max(open_counts) <= 2
    assert all(file.closed for file in opened)


def test_a_corrupt_file_is_named_and_later_files_are_still_read(tool: Tool, tmp_path: Path) -> None:
    files = rotated(tmp_path, conversation())
    corrupt = tmp_path / "x.pcap3"
    corrupt.write_bytes(corrupt.read_bytes() + b"junk")
    result = tool("check", *files)
    assert f"the header of a packet in {corrupt}" in result.out
    assert (result.status, result.lines[-1]) == (2, "24 frames: no violations; 1 unreadable region")


def test_a_file_that_cannot_be_merged_is_refused_before_any_output(tool: Tool, tmp_path: Path) -> None:
    raw = tool(DATA / "cluster.pcap", hello("n1"))
    assert (raw.status, raw.out) == (64, "")
    assert f"{tool.file} is not a pcap or pcapng file" in raw.err
    missing = tool(DATA / "cluster.pcap", tmp_path / "missing")
    assert (missing.status, missing.out) == (66, "")
