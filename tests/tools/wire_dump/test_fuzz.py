"""Corrupt or large inputs of any format cause no exception, hang or unbounded memory use."""

import random
import subprocess
import sys
import tracemalloc
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import ROOT, SEEDS_FACTOR, seeds
from tests.tools.wire_dump import fuzz
from tests.tools.wire_dump.damage import damaged_input
from tests.tools.wire_dump.packets import ACK, Packet, ethernet, ipv4, pcap, segment
from tests.tools.wire_dump.samples import answer, heartbeat, hello
from wire_dump.output import writer
from wire_dump.read.input import Input
from wire_dump.read.sources import kind_of, source_of
from wire_dump.text import Style

INPUTS = 700 if SEEDS_FACTOR > 1 else 300


@pytest.mark.extended
@seeds(2)
@pytest.mark.platforms("linux", "darwin", reason="the fuzzer detects hangs with an interval timer")
def test_damaged_inputs_are_read_to_their_end(seed: int) -> None:
    """A short run of the wire-dump fuzzer reads every corrupted input without an exception or a hang."""
    assert fuzz.main(["--inputs", str(INPUTS), "--seed", str(seed)]) == 0


@pytest.mark.platforms("linux", "darwin", reason="the fuzzer detects hangs with an interval timer")
def test_a_failure_is_reported_with_its_seed_and_number(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The fuzzer detects both exceptions and hangs, and prints what is needed to reproduce the input."""

    def broken(*_: object) -> int:
        raise RuntimeError("injected")

    monkeypatch.setattr(fuzz, "read", broken)
    assert fuzz.main(["--inputs", "5", "--first", "3"]) == 1
    assert capsys.readouterr().out == "seed 1, input 3: RuntimeError: injected\n"
    monkeypatch.setattr(fuzz, "SECONDS_MAX", 0.05)
    monkeypatch.setattr(fuzz, "read", lambda *_: [None for _ in iter(int, 1)])
    assert "longer than" in fuzz.try_one(1, 1, Counter())


def test_inputs_are_of_every_kind() -> None:
    """The fuzzer generates inputs in all five formats."""
    kinds = Counter(str(kind_of(damaged_input(random.Random(number))[:4096])) for number in range(400))
    assert set(kinds) == {"pcap", "pcapng", "trace", "hex", "raw"}


class GeneratedCapture:
    """A file-like pcap capture with any number of packets, which are generated as it is read."""

    def __init__(self, packets: int) -> None:
        self._parts = self._generate(packets)

    def read(self, size: int, /) -> bytes:
        return next(self._parts, b"")

    def close(self) -> None:
        """Do nothing, since there is no underlying file."""

    def _generate(self, packets: int) -> Iterator[bytes]:
        yield pcap([], 1)
        places = {False: 0, True: 0}
        sent = {False: hello("n1"), True: hello("n2")}
        for number in range(packets):
            back = bool(number % 2)
            ports = (8001, 50000) if back else (50000, 8001)
            content = segment(sent[back], places[back], ACK, ports=ports)
            yield pcap([Packet(ethernet(ipv4(content, back=back)), number * 1000)], 1)[24:]
            places[back] += len(sent[back])
            sent[back] = answer("n2", number) if back else heartbeat("n1", number)


def peak(packets: int) -> tuple[int, int]:
    """Format a capture with this many packets, and return the peak memory in bytes and the number of lines."""
    tracemalloc.start()
    source = source_of(Input(GeneratedCapture(packets)))
    out = writer("text", Style(detail=0), source.clock)
    lines = sum(1 for event in source.events for _ in out.lines(event))
    _, most = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return most, lines


@pytest.mark.slow
def test_memory_does_not_grow_with_the_capture() -> None:
    """Reading 3,500 packets takes about the same peak memory as reading 2,000."""
    peak(100)
    small = peak(2000)
    large = peak(3500)
    assert (small[1], large[1]) == (2000, 3500)
    assert large[0] < small[0] * 1.1 + 20_000


@pytest.mark.extended
@pytest.mark.platforms("linux", reason="limits the address space with RLIMIT_AS")
def test_a_large_capture_is_read_within_a_limit_on_memory(tmp_path: Path) -> None:
    """wire-dump stays within RLIMIT_AS while buffering a 16 MB frame that is never completed."""
    code = """
import resource, sys
resource.setrlimit(resource.RLIMIT_AS, (220 << 20, 220 << 20))
from wire_dump.cli import main
raise SystemExit(main([sys.argv[1], "-d", "0", "-c", "100000"]))
"""
    path = f"{tmp_path}/large.pcap"
    endless = GeneratedCapture(3000)
    huge = b"\x0c\0\2n1" + (16_000_000).to_bytes(4) + bytes(60_000)
    with open(path, "wb") as file:
        while part := endless.read(0):
            file.write(part)
        for number in range(150):
            content = segment(
                huge if number == 0 else bytes(60_000), 100 + 60_009 * number, ports=(50001, 8001)
            )
            file.write(pcap([Packet(ethernet(ipv4(content, total=0)))], 1)[24:])
    done = subprocess.run(
        [sys.executable, "-c", code, path], capture_output=True, text=True, check=False, timeout=200, cwd=ROOT
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.count("\n") > 3000
