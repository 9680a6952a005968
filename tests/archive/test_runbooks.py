"""Runs the commands of `operations/restore.md` in a shell, with a directory as the archive.

`tests/archive/s3` repeats these tests with an S3 bucket.
"""

import asyncio
import contextlib
import itertools
import os
import re
import shlex
import shutil
import signal
import sqlite3
import sys
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Final

import pytest
from child import spawn

from casty import connect
from deploy_check import files
from tests.cli.commands import PAUSE_SECONDS, CommandResult, casty
from tests.cluster.harness import free_port
from tests.processes.nodes import BOUND, NodeProcess
from tests.project.documents import BLOCK
from tests.support import DOCS

pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.platforms("linux", "darwin", reason="the runbooks are for a POSIX shell"),
]

CLUSTER: Final = "shop-prod"
"""The name of the production cluster in the manual."""
PAGE: Final = (DOCS / "operations" / "restore.md").read_text()
PYTHON_BLOCKS: Final = {name: code for name, code, _ in BLOCK.findall(PAGE)}

SHOP: Final = """
import os
from dataclasses import dataclass
from pathlib import Path

from casty import Done, Job, ReplicatedActor

@dataclass(frozen=True)
class Charge(Job[str]):
    cents: int

class Invoice(ReplicatedActor[str | Done[Charge]]):
    def __init__(self):
        self.outcome = "unknown"

    async def receive(self, msg, ctx):
        match msg:
            case "pay":
                self.outcome = "pending"
                ctx.enqueue(Charge(100))
            case Done(job):
                self.outcome = msg.result_of(job)
            case "outcome":
                ctx.reply(self.outcome)

async def charge(job, ctx):
    Path("charged").touch()
    return "real-receipt"

def setup(system):
    system.replicate("invoice", Invoice)
    if "NO_WORKER" not in os.environ:
        system.worker(Charge, charge)
"""
"""The source of `shop:setup`. Its worker leaves a file behind. With `NO_WORKER`, jobs stay pending."""


def commands_under(heading: str) -> list[str]:
    """Return the lines of the shell blocks under `heading` in `restore.md`."""
    section = PAGE.split(f"\n## {heading}\n")[1].partition("\n## ")[0]
    return "".join(re.findall(r"(?s)```sh\n(.*?)```", section)).splitlines()


def podman_container() -> files.Launch:
    """Return the command and environment of the `podman run` container in `restore.md`."""
    command = "\n".join(commands_under("Restore a container onto an empty disk"))
    words = shlex.split(command.replace("\\\n", ""))
    variables = dict(value.split("=", 1) for option, value in itertools.pairwise(words) if option == "--env")
    program, _image, *arguments = words[words.index("--entrypoint") + 1 :]
    return files.Launch([program, *arguments], files.image().environment | variables)


FORMED_RELEASE = {"CASTY_JOIN_ONLY": "1"}
"""The variables that the Helm chart adds once the cluster has formed."""


def kubernetes_pod(number: int = 0) -> files.Launch:
    """Return the command and environment of a member's pod in the Helm chart, with `replicas: 1`."""
    variables = {
        "CASTY_NODE_ID": f"shop-{number}",
        "CASTY_EXPECTED_CLUSTER_SIZE": "1",
        "CASTY_CLUSTER": CLUSTER,
    }
    script = files.text_of("chart/files/member.sh")
    return files.Launch(["sh", "-c", script], files.image().environment | variables)


class Machine:
    """A stand-in for an operator's machine: a directory with the application, and a free loopback port.

    It runs the commands of `restore.md` there, and runs their containers as plain processes.
    """

    def __init__(self, folder: Path, url: str, variables: Mapping[str, str]) -> None:
        folder.mkdir()
        (folder / "shop.py").write_text(SHOP)
        self.folder = folder
        self.data = folder / "data"
        self.variables = dict(variables)
        self._url = url
        self._process_numbers = itertools.count()
        self._port = str(free_port())
        self.address = f"127.0.0.1:{self._port}"

    def shell_command(self, line: str) -> files.Launch:
        """Return a shell command for a line of the runbook, with this machine's port and archive filled in."""
        line = line.replace("8101", self._port).replace("s3://backups/shop", shlex.quote(self._url))
        return files.Launch(["sh", "-c", f"exec {line}"], {})

    def container(self, launch: files.Launch) -> files.Launch:
        """Return a container's command and environment, adapted to run as a plain process on this machine.

        The node stores its data in `self.data`, and listens on loopback without TLS.
        """
        variables = {
            name: value
            for name, value in launch.environment.items()
            if name.startswith("CASTY_") and not name.startswith(("CASTY_TLS_", "CASTY_HTTP"))
        }
        variables.update(
            CASTY_APP="shop:setup",
            CASTY_ARCHIVE=self._url,
            CASTY_PERSISTENCE_DIR=str(self.data),
            CASTY_HOST="127.0.0.1",
            CASTY_PORT=self._port,
            CASTY_ADVERTISE=self.address,
            CASTY_ELECTION_TIMEOUT="0.2",
            CASTY_HEARTBEAT_INTERVAL="0.05",
            CASTY_TRANSACTION_TIMEOUT="0",
        )
        return files.Launch(launch.arguments, variables)

    @contextlib.asynccontextmanager
    async def _spawn(self, launch: files.Launch) -> AsyncIterator[NodeProcess]:
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        variables = {"PATH": path, **launch.environment, **self.variables}
        log = self.folder / f"process-{next(self._process_numbers)}.log"
        with log.open("wb") as errors:
            process = await spawn(*launch.arguments, cwd=self.folder, variables=variables, stderr=errors)
        child = NodeProcess(process, log, is_traced=False)
        try:
            yield child
        finally:
            await child.kill()

    async def run(self, launch: files.Launch) -> CommandResult:
        """Run a command until it exits."""
        async with self._spawn(launch) as child, asyncio.timeout(BOUND):
            assert child.process.stdout is not None
            output = await child.process.stdout.read()
            return CommandResult(await child.wait(), output.decode(), child.log)

    @contextlib.asynccontextmanager
    async def serve(self, launch: files.Launch) -> AsyncIterator[None]:
        """Run a command that starts a node, and shut the node down gracefully at the end of the block."""
        async with self._spawn(launch) as child:
            while not (line := await child.read_line()).startswith("READY "):
                assert line, child.log
            yield
            child.signal(signal.SIGTERM)
            assert await child.wait() == 0, child.log

    @contextlib.asynccontextmanager
    async def follow(self, heading: str) -> AsyncIterator[str]:
        """Run the commands under `heading` in `restore.md`, and yield their output.

        They must all succeed. Any node that they start keeps running until the end of the block.
        """
        output = ""
        async with contextlib.AsyncExitStack() as nodes:
            for line in commands_under(heading):
                if line.startswith("casty node "):
                    await nodes.enter_async_context(self.serve(self.shell_command(line)))
                else:
                    done = await self.run(self.shell_command(line))
                    assert done.status == 0, (line, done)
                    output += done.out
            yield output

    async def ask(self, invoice: int, message: str, cluster: str = CLUSTER) -> object:
        async with connect([self.address], cluster=cluster) as client:
            return await client.ref(f"invoice/{invoice}").ask(message, timeout=BOUND)

    async def wait_for_receipt(self, invoice: int, cluster: str = CLUSTER) -> object:
        """Wait until the payment job of an invoice actor is no longer pending, and return the job's result."""
        async with asyncio.timeout(BOUND):
            while (outcome := await self.ask(invoice, "outcome", cluster)) == "pending":
                await asyncio.sleep(PAUSE_SECONDS)
        return outcome


@pytest.fixture
def url(tmp_path: Path) -> str:
    (tmp_path / "archive").mkdir()
    return str(tmp_path / "archive")


@pytest.fixture
def read_only_credentials() -> dict[str, str]:
    """Return the environment variables for read-only access to the archive: none, as it is a directory here."""
    return {}


@contextlib.asynccontextmanager
async def running_production(folder: Path, url: str) -> AsyncIterator[None]:
    """Run a production node during the block, with a pending job in its archive.

    Afterwards, check that the job is still pending and that the node can still archive its writes.
    """
    production = Machine(folder / "production", url, {"NO_WORKER": "1"})
    container = production.container(podman_container())
    async with production.serve(container):  # the shutdown uploads the job without the usual delay
        await production.ask(1, "pay")
    async with production.serve(container):
        yield
        assert await production.ask(1, "outcome") == "pending"
        await production.ask(2, "pay")
    exported = await casty("export", url, str(folder / "production.db"))
    assert exported.status == 0, exported
    with contextlib.closing(sqlite3.connect(folder / "production.db")) as database:
        invoices = dict(database.execute("SELECT _key, outcome FROM invoice"))
    assert invoices == {"1": "pending", "2": "pending"}


@pytest.mark.parametrize(
    ("launch", "once_formed"),
    [(podman_container(), {}), (kubernetes_pod(), FORMED_RELEASE)],
    ids=["podman", "kubernetes"],
)
async def test_container_restores_itself_onto_an_empty_disk(
    launch: files.Launch, once_formed: Mapping[str, str], url: str, tmp_path: Path
) -> None:
    """[ACTOR-130] A container that lost its disk restores itself from the archive, and runs its pending job.

    It archives its own writes too, so they survive a second loss of the disk.
    """
    machine = Machine(tmp_path / "machine", url, {"NO_WORKER": "1"})
    container = machine.container(launch)
    async with machine.serve(container):
        await machine.ask(1, "pay")

    shutil.rmtree(machine.data)
    del machine.variables["NO_WORKER"]
    machine.variables.update(once_formed)
    async with machine.serve(container):
        assert await machine.wait_for_receipt(1) == "real-receipt"
        await machine.ask(2, "pay")

    shutil.rmtree(machine.data)
    async with machine.serve(container):
        assert await machine.wait_for_receipt(2) == "real-receipt"


async def test_container_needs_its_archive_only_if_its_disk_is_empty(url: str, tmp_path: Path) -> None:
    machine = Machine(tmp_path / "machine", url, {})
    container = machine.container(podman_container())
    async with machine.serve(container):
        await machine.ask(1, "pay")

    machine.variables["CASTY_ARCHIVE"] = url.replace("backups", "missing") + "-missing"
    async with machine.serve(container):
        assert await machine.wait_for_receipt(1) == "real-receipt"

    shutil.rmtree(machine.data)
    done = await machine.run(container)
    assert (done.status, done.out) == (78, ""), done


async def test_new_release_leaves_the_archive_of_another_alone(url: str, tmp_path: Path) -> None:
    """[ACTOR-130] A staging release that was given production's archive refuses to start."""
    async with running_production(tmp_path, url):
        staging = Machine(tmp_path / "staging", url, {})
        done = await staging.run(staging.container(kubernetes_pod()))
        assert done.status == 78, done


async def test_second_pod_joins_and_the_first_no_longer_restores_itself(url: str, tmp_path: Path) -> None:
    """[ACTOR-131] Neither pod takes the archive over, although both are configured for a single node.

    `kubectl scale` leads to this. Nothing is written after the cluster has grown.
    """
    first = Machine(tmp_path / "first", url, {})
    second = Machine(tmp_path / "second", url, {"CASTY_SEEDS": first.address})
    container = first.container(kubernetes_pod(0))
    async with first.serve(container):
        await first.ask(1, "pay")
        await first.wait_for_receipt(1)
    async with first.serve(container), second.serve(second.container(kubernetes_pod(1))):
        async with asyncio.timeout(BOUND):
            while second.data.with_suffix(".joining").exists():
                await asyncio.sleep(PAUSE_SECONDS)
        status = await casty("status", "--cluster", CLUSTER, "--seeds", first.address)
        assert "2 of 2 voters" in status.out

        replacement = Machine(tmp_path / "replacement", url, FORMED_RELEASE)
        done = await replacement.run(replacement.container(kubernetes_pod(0)))
        assert done.status == 78
        assert "has had 2 members" in done.err


async def test_rehearsal_shows_the_data_and_runs_no_job(
    url: str, read_only_credentials: dict[str, str], tmp_path: Path
) -> None:
    machine = Machine(tmp_path / "rehearsal", url, read_only_credentials)
    async with running_production(tmp_path, url), machine.follow("Rehearse a restore") as output:
        assert "The archive is intact" in output
        assert re.search(r"outcome = .pending.", output)
        status = await casty("status", "--cluster", "rehearsal", "--seeds", machine.address)
        assert "All replicated actors are paused" in status.out
    assert not (machine.folder / "charged").exists()


async def test_staging_gives_pending_jobs_to_stand_ins(
    url: str, read_only_credentials: dict[str, str], tmp_path: Path
) -> None:
    machine = Machine(tmp_path / "staging", url, read_only_credentials)
    (machine.folder / "staging.py").write_text(PYTHON_BLOCKS["staging"])
    async with running_production(tmp_path, url), machine.follow("Make a staging copy") as output:
        assert re.search(r"shop:Charge +1 ", output)
        assert await machine.wait_for_receipt(1, "staging") == "staging-receipt"
    assert not (machine.folder / "charged").exists()
