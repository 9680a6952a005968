"""Smoke tests of what a new user tries first, on real processes and files.

Every test here must pass on Linux, macOS and Windows, so none may use the `platforms` marker. Other tests cover
the same features in depth, but rely on signals, /proc or simulated I/O.
"""

import asyncio
import re
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

import casty
from tests.examples.programs import BANK, BANK_CLIENT, BANK_CLUSTER, HELLO
from tests.smoke.counter import Counter, LoopForever, add, setup
from tests.support import ROOT, run
from tests.wire.nodes import value_codec

pytestmark = [pytest.mark.slow, pytest.mark.processes]


class Program:
    """A Python process, with its standard error merged into its standard output."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self.output = ""
        """Everything that has been read from the process so far."""

    def type(self, line: str) -> None:
        print(line, file=self.process.stdin, flush=True)

    def wait_for_line(self, pattern: str) -> re.Match[str]:
        """Read up to the next line that contains `pattern`, and return the match."""
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.output += line
            if match := re.search(pattern, line):
                return match
        pytest.fail(f"{self.process.args!r} exited without printing {pattern!r}:\n{self.output}")

    def wait_for_exit(self) -> int:
        """Read the remaining output, and return the exit status."""
        assert self.process.stdout is not None
        self.output += self.process.stdout.read()
        return self.process.wait()


@contextmanager
def start_python(*arguments: str) -> Generator[Program]:
    """Start Python, and kill it at the end of the block if it is still running."""
    with subprocess.Popen(
        [sys.executable, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="ascii",  # The real encoding depends on the system, and the tests look only for ASCII.
        errors="replace",
    ) as process:
        try:
            yield Program(process)
        finally:
            process.kill()


def run_python(*arguments: str, status: int = 0) -> str:
    """Run Python, check its exit status, and return its output."""
    with start_python(*arguments) as program:
        assert program.wait_for_exit() == status, program.output
    return program.output


def run_casty(arguments: str, *, status: int = 0) -> str:
    return run_python("-m", "casty", *arguments.split(), status=status)


@pytest.fixture(autouse=True)
def awkward_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a directory whose name has a space, and a character that Windows-1252 cannot encode."""
    directory = tmp_path / "café 文"
    directory.mkdir()
    monkeypatch.chdir(directory)


def test_actor_prints_its_greeting() -> None:
    Path("hello.py").write_text(HELLO, encoding="utf-8")
    assert run_python("hello.py") == "Hello, world!\n"


def test_replicated_actor_keeps_its_balance() -> None:
    Path("bank.py").write_text(BANK, encoding="utf-8")
    assert run_python("bank.py").splitlines()[-1] == "50"
    assert run_python("bank.py").splitlines()[-1] == "100"


def test_cluster_survives_a_killed_leader() -> None:
    Path("bank.py").write_text(BANK, encoding="utf-8")
    with start_python("-m", *BANK_CLUSTER, "--port=0", "--http=0") as dev:
        seeds = dev.wait_for_line(r"CASTY_SEEDS=(\S+)")[1].split(",")
        client = re.sub(r'\["127.*?\]', repr(seeds), BANK_CLIENT)
        Path("client.py").write_text(client, encoding="utf-8")
        assert run_python("client.py").splitlines()[-1] == "50"

        dev.type("kill")
        dev.wait_for_line("was killed")
        assert run_python("client.py").splitlines()[-1] == "100"

        dev.type("start")
        dev.wait_for_line("is ready")
        dev.type("stop")
        dev.wait_for_line("has stopped")
        dev.type("quit")
        assert dev.wait_for_exit() == 0, dev.output


def test_demo_loses_nothing() -> None:
    assert "each took effect exactly once" in run_casty("demo")


async def test_killed_application_loses_no_acknowledged_write() -> None:
    """[ACTOR-98] After each of three kills, an embedded node's counter has every acknowledged increment, and at
    most one more.
    """
    stored = 0
    for _ in range(3):
        with start_python("-c", "from tests.smoke.counter import count; count()") as application:
            application.wait_for_line(rf"^total {stored + 35}$")
            application.process.kill()
            application.wait_for_exit()
        acknowledged = int(re.findall(r"^total (\d+)$", application.output, re.MULTILINE)[-1])

        async with casty.embedded("data", setup) as system:
            stored = await add(system, 0)
        assert stored in (acknowledged, acknowledged + 1)  # One more write may have been in flight.


async def test_directory_in_use_is_refused_without_disturbing_its_owner() -> None:
    async with casty.embedded("data", setup) as system:
        refusal = await asyncio.to_thread(run_casty, "recover data --new-cluster --yes", status=78)
        assert "in use by process" in refusal
        assert await add(system, 1) == 1


async def increment_counters(directory: str, *, expected: int, **options: Any) -> None:
    """Increment 200 counters in an embedded node, check that each reaches `expected`, and take a snapshot.

    The counters do not all fit in the store's memory.
    """
    async with casty.embedded(directory, setup, max_store_size=4 << 20, kept_entries=0, **options) as system:
        for first in range(0, 200, 20):
            totals = await asyncio.gather(*(add(system, 1, key=key) for key in range(first, first + 20)))
            assert set(totals) == {expected}
        await system.create_snapshot()


def test_data_survives_compaction_restore_and_export(caplog: pytest.LogCaptureFixture) -> None:
    """Counters keep their totals through snapshots, a restore and an export, and old files are removed.

    Casty removes and renames files that it has open, which Windows forbids by default.
    """
    run(increment_counters("data", expected=1))
    (first_snapshot,) = Path("data").glob("*.snap")
    run(increment_counters("data", expected=2))
    Path("archive").mkdir()
    run(increment_counters("data", expected=3, archive="archive"))
    assert not first_snapshot.exists()
    assert "cannot be removed" not in caplog.text
    shutil.rmtree("data")  # On Windows, this fails if the stopped system still has a file mapped.

    run_casty("restore archive restored --node-id n1")
    run(increment_counters("restored", expected=4))
    run_casty("recover restored --new-cluster --yes")

    run_casty("export archive export.db")
    with closing(sqlite3.connect("export.db")) as database:
        assert database.execute("SELECT sum(total) FROM counter").fetchone() == (600,)


async def test_endless_loop_is_interrupted() -> None:
    async with casty.embedded("data", setup, transaction_timeout=1) as system:
        with pytest.raises(casty.ActorFailedError):
            await system.ref("counter/stuck", Counter).ask(LoopForever(), timeout=120)
        assert await add(system, 1) == 1


@pytest.mark.parametrize("new_loop", [None, asyncio.SelectorEventLoop], ids=["default", "selector"])
def test_server_accepts_a_tls_client_and_keeps_its_port(
    new_loop: Callable[[], asyncio.AbstractEventLoop] | None,
) -> None:
    """A TLS client can connect, and a second server cannot bind the same port.

    Both differ on Windows, where the default loop is not the selector loop and SO_REUSEADDR shares ports.
    """
    run_casty("certificates issue tls --member n1 --client app --host 127.0.0.1")
    server_tls = casty.TLS(cert="tls/n1.pem", key="tls/n1.key", ca="tls/ca.pem")
    client_tls = casty.TLS(cert="tls/app.pem", key="tls/app.key", ca="tls/ca.pem")

    async def main() -> None:
        async with casty.embedded("data", setup, port=0, node_id="n1", tls=server_tls) as system:
            assert system.listen is not None
            async with casty.connect([str(system.listen)], tls=client_tls) as client:
                assert await add(client, 7) == 7
            with pytest.raises(OSError, match="cannot listen"):
                async with casty.embedded("other", setup, port=system.listen.port):
                    pass

    asyncio.run(main(), loop_factory=new_loop)


def test_deepest_valid_value_fits_on_the_stack() -> None:
    """[PAYLOAD-6] A tuple nested 128 deep is encoded and decoded without overflowing the stack.

    A thread on Windows has a quarter of the stack that it has on Linux.
    """
    value: object = 0
    for _ in range(128):
        value = (value,)
    assert value_codec().decode(value_codec().encode(value)) == value


def test_wire_dump_decodes_a_capture() -> None:
    capture = ROOT / "tests" / "tools" / "wire_dump" / "data" / "cluster.pcap"
    assert "APPEND" in run_python(str(ROOT / "tools" / "wire-dump"), str(capture))
