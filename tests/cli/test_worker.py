"""Tests of `casty worker` as a real process. This module also serves as its application."""

import asyncio
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from casty import (
    TLS,
    Client,
    DistributedActorSystem,
    Done,
    Job,
    JobContext,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    connect,
)
from casty.cli.main import main
from tests.cli.commands import casty
from tests.cluster.harness import free_port, until
from tests.processes.nodes import ALONE, BOUND, NodeProcess, node

TENANT = ContextVar("tenant", default="none")

casty_options: dict[str, Any] = {"context": [TENANT], "max_frame_size": 1 << 20}
"""The options that Casty reads from this module. `max_frame_size` applies only to nodes."""


@dataclass(frozen=True)
class Print(Job[str]):
    text: str


@dataclass(frozen=True)
class Results(Query[list[str]]):
    pass


type Message = str | Results | Done[Print]


class Office(ReplicatedActor[Message]):
    def __init__(self) -> None:
        self.results: list[str] = []

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        match msg:
            case str():
                ctx.enqueue(Print(msg))
            case Done(job):
                self.results.append(msg.result_of(job))
            case Results():
                ctx.reply(self.results)


def setup(system: DistributedActorSystem) -> None:
    system.replicate("office", Office)


def print_and_read(job: Print, ctx: JobContext) -> str:
    """Print the job's text, and block until the test writes a line to standard input."""
    print(job.text, flush=True)
    return f"{sys.stdin.readline().strip()} for {TENANT.get()} in attempt {ctx.attempt}"


def work(client: Client) -> None:
    client.worker(Print, print_and_read, stop_timeout=BOUND)


async def hang(client: Client) -> None:
    def for_ever(job: Print, ctx: JobContext) -> str:
        print(job.text, flush=True)
        return str(threading.Event().wait())

    await asyncio.sleep(0)
    client.worker(Print, for_ever, stop_timeout=0.1)


def stubborn(client: Client) -> None:
    async def for_ever(job: Print, ctx: JobContext) -> str:
        print(job.text, flush=True)
        while True:
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()

    client.worker(Print, for_ever, stop_timeout=0.1)


def idle(client: Client) -> None:
    pass


def member(folder: Path, *options: str) -> AbstractAsyncContextManager[NodeProcess]:
    return node(folder, f"{__name__}:setup", *ALONE, *options)


def worker(folder: Path, function: str, *options: str) -> AbstractAsyncContextManager[NodeProcess]:
    return node(folder, "worker", f"{__name__}:{function}", *options, node_id="w", module="casty.__main__")


@pytest.mark.extended
@pytest.mark.processes
async def test_worker_waits_for_the_cluster_and_ends_its_attempt_on_a_signal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker uses TLS, takes its seeds from the environment, and takes its options from its module."""
    assert main(["certificates", "issue", str(tmp_path), "--member", "n1", "--worker", "printer"]) == 0
    port = free_port()
    monkeypatch.setenv("CASTY_SEEDS", seed := f"127.0.0.1:{port}")
    monkeypatch.setenv("CASTY_TLS_CA", ca := str(tmp_path / "ca.pem"))

    def files(name: str) -> list[str]:
        return [f"--tls-cert={tmp_path / name}.pem", f"--tls-key={tmp_path / name}.key"]

    async with worker(tmp_path, "work", *files("printer")) as printer:
        await until(lambda: seed in printer.log)
        async with (
            member(tmp_path, "--port", str(port), *files("n1"), "--tls-check-node-id"),
            connect(
                [seed], name="n1:test", tls=TLS(tmp_path / "n1.pem", tmp_path / "n1.key", ca), context=[TENANT]
            ) as client,
        ):
            TENANT.set("ann")
            office = client.ref("office", Office)
            await office.ask("letter", timeout=BOUND)
            assert await printer.read_line() == "letter\n"
            printer.signal(signal.SIGTERM)
            await until(lambda: "is finishing its running jobs" in printer.log)
            printer.write_line("printed")
            assert await printer.wait() == 0
            async with asyncio.timeout(BOUND):
                results = await anext(each async for each in office.observe(Results()) if each)
            assert results == ["printed for ann in attempt 1"]
        assert "is accepting jobs: Print" in printer.log
        assert printer.log.endswith("has shut down\n")


@pytest.mark.slow
@pytest.mark.processes
async def test_worker_exits_on_sigint_despite_a_hung_handler_and_on_cluster_mismatch(tmp_path: Path) -> None:
    async with member(tmp_path) as n1:
        await n1.ready()
        for function in ("hang", "stubborn"):
            async with (
                worker(tmp_path, function, "--seeds", n1.listen) as printer,
                connect([n1.listen]) as client,
            ):
                await client.ref("office", Office).ask("letter", timeout=BOUND)
                assert await printer.read_line() == "letter\n"
                printer.signal(signal.SIGINT)
                assert await printer.wait() == 0
        async with worker(tmp_path, "work", "--seeds", n1.listen, "--cluster", "other") as stranger:
            assert await stranger.wait() == 69
            assert "CLUSTER_MISMATCH" in stranger.log.splitlines()[-1]


@pytest.mark.extended
async def test_usage_errors_are_explained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert main(["certificates", "issue", str(tmp_path), "--client", "web", "--administrator", "ops"]) == 0
    assert main(["certificates", "issue", str(tmp_path), "--worker", "other", "--only", "job:Other"]) == 0
    monkeypatch.setattr("casty.cli.node.signals.NUMBERS", ())  # the command runs in a thread
    monkeypatch.setattr(sys, "path", sys.path.copy())
    seeds = "--seeds 127.0.0.1:1"

    def tls(name: str) -> str:
        return f"--tls-cert {tmp_path / name}.pem --tls-key {tmp_path / name}.key --tls-ca {tmp_path}/ca.pem"

    for words, status, text in (
        (seeds, 64, "no application given"),
        (f"{__name__}:work", 64, "--seeds HOST:PORT"),
        (f"{__name__}:idle {seeds}", 64, "idle registered no workers"),
        (f"{__name__}:print_and_read {seeds}", 64, "one argument, the client"),
        (f"{__name__}:setup {seeds}", 70, "setup failed, so the worker cannot start"),
        (f"{__name__}:work {seeds} {tls('web')}", 64, "has the role client"),
        (f"{__name__}:work {seeds} {tls('ops')}", 64, "has the role administrator"),
        (f"{__name__}:work {seeds} {tls('other')}", 64, "limited to 'job:Other', so it cannot run job:"),
        (f"{__name__}:work {seeds} {tls('missing')}", 64, "missing.pem"),
    ):
        done = await casty("worker", *words.split())
        assert (done.status, text in done.err) == (status, True), done
    monkeypatch.setitem(casty_options, "intercepter", None)
    assert "'intercepter'" in (await casty("worker", f"{__name__}:work", *seeds.split())).err


@pytest.fixture
def systemd() -> Iterator[socket.socket]:
    """Provide a socket for systemd notifications. `tmp_path` may be too long for a Unix socket address."""
    with TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind(f"{folder}/notify")
        receiver.setblocking(False)
        yield receiver


@pytest.mark.extended
@pytest.mark.processes
async def test_worker_notifies_systemd(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, systemd: socket.socket
) -> None:
    """The watchdog is pinged even without a cluster, and STOPPING arrives while a job is still running."""
    heard: list[str] = []
    loop = asyncio.get_running_loop()
    loop.add_reader(systemd, lambda: heard.append(systemd.recv(4096).decode()))
    monkeypatch.setenv("NOTIFY_SOCKET", systemd.getsockname())
    monkeypatch.setenv("WATCHDOG_USEC", "200000")
    port = free_port()
    seed = f"127.0.0.1:{port}"
    async with worker(tmp_path, "work", "--seeds", seed) as printer:
        monkeypatch.delenv("NOTIFY_SOCKET")  # The member must not report to the same socket.
        await until(lambda: len(heard) >= 2)
        assert heard[0] == "READY=1"
        assert heard[1].startswith("STATUS=not ready: no leader is known")
        assert heard[1].endswith("\nWATCHDOG=1")
        async with member(tmp_path, "--port", str(port)), connect([seed]) as client:
            await client.ref("office", Office).ask("letter", timeout=BOUND)
            assert await printer.read_line() == "letter\n"
            await until(lambda: "STATUS=ready\nWATCHDOG=1" in heard)
            printer.signal(signal.SIGTERM)
            await until(lambda: heard[-1] == "STOPPING=1")
            printer.write_line("printed")
            assert await printer.wait() == 0
    loop.remove_reader(systemd)
