"""End-to-end tests of continuous backup and restore, against a real S3 server."""

import asyncio
import json
import logging
import re
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from typing import Final

import pytest

import casty
from casty.archive import chains, schedule
from casty.archive.bucket import open_bucket
from tests.archive.notes import Notes, complete_chains, setup_notes
from tests.archive.s3.seaweedfs import ACCESS_KEY, READ_ONLY_ACCESS_KEY, SECRET_KEY, SeaweedFS

pytestmark = [pytest.mark.processes, pytest.mark.slow]

WAIT_SECONDS: Final = 120
WRONG_KEY: Final = "wrong-key-that-no-log-may-show"


@dataclass(frozen=True)
class Deposit(casty.Request[tuple[int, float]]):
    """A request to add `amount` to the balance. The reply is the new balance and the transaction's time."""

    amount: int


class Account(casty.ReplicatedActor[Deposit]):
    def __init__(self) -> None:
        self.balance = 0

    async def receive(self, msg: Deposit, ctx: casty.ReplicatedContext[Deposit]) -> None:
        self.balance += msg.amount
        ctx.reply((self.balance, ctx.time), to=msg)


def setup_bank(system: casty.DistributedActorSystem) -> None:
    system.replicate("account", Account)


async def deposit(system: casty.DistributedActorSystem, amount: int) -> tuple[int, float]:
    return await system.ref("account/savings", Account).ask(Deposit(amount))


def assert_no_secret(text: str) -> None:
    for secret in (ACCESS_KEY, SECRET_KEY, WRONG_KEY):
        assert secret not in text


@pytest.fixture(autouse=True)
def frequent_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedule, "SEGMENT_SECONDS", 0.2)


@pytest.fixture(autouse=True)
def no_secret_in_the_log(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Fail the test if a log record of any level, or its traceback, contains a credential."""
    caplog.set_level(logging.DEBUG, "casty")
    yield
    records = caplog.get_records("call")
    assert_no_secret("\n".join(map(logging.Formatter().format, records)))


async def wait_until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(WAIT_SECONDS):
        while not condition():
            await asyncio.sleep(0.05)


async def run_casty(*arguments: str | Path) -> tuple[int | None, str]:
    """Run the `casty` command, check that it prints no credential, and return its exit status and output."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "casty", *arguments),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output = (await process.communicate())[0].decode()
    assert_no_secret(output)
    assert "Traceback" not in output, output
    return process.returncode, output


async def read_status(system: casty.DistributedActorSystem) -> dict[str, object]:
    """Return what `casty status --json` says about the archive."""
    _, output = await run_casty("status", "--json", "--seeds", str(system.listen))
    return dict(json.loads(output)["nodes"]["n1"]["archive"])


async def restore_balance(url: str, directory: Path, *options: str) -> int:
    """Restore an archive into a new directory, and return the account's balance there."""
    status, output = await run_casty("restore", url, directory, "--node-id", "n1", *options)
    assert status == 0, output
    async with casty.embedded(directory, setup_bank) as system:
        balance, _ = await deposit(system, 0)
    return balance


async def test_restore_to_a_time_and_to_the_end(
    url: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A restore from S3 gives the balance at the `--until` time, or the final balance without that option.

    The archive spans a restart of the node, and includes the last writes before a graceful shutdown.
    """
    history: list[tuple[int, float]] = []
    async with casty.embedded(tmp_path / "data", setup_bank, archive=url) as system:
        await wait_until(lambda: "began the chain" in caplog.text)
        began = time.time()
        while not history or history[-1][1] <= began:
            history.append(await deposit(system, 1))
    async with casty.embedded(tmp_path / "data", setup_bank, archive=url) as system:
        history += [await deposit(system, 1) for _ in range(200)]

    until = history[-100][1]
    expected = max(balance for balance, moment in history if moment <= until)
    assert expected < len(history)
    option = f"--until={datetime.fromtimestamp(until, UTC).isoformat()}"
    assert await restore_balance(url, tmp_path / "earlier", option) == expected
    assert await restore_balance(url, tmp_path / "latest") == len(history)


async def test_outage_is_reported_and_archiving_resumes(
    url: str, seaweedfs: SeaweedFS, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """While the S3 server is down, writes succeed and the status shows an error. They are archived later."""
    async with casty.embedded(tmp_path / "data", setup_bank, archive=url, port=0) as system:
        await wait_until(lambda: "began the chain" in caplog.text)
        await deposit(system, 1)

        seaweedfs.kill()
        try:
            await deposit(system, 10)
            await wait_until(lambda: "the server refused the connection" in caplog.text)
            await deposit(system, 100)
            assert (await read_status(system))["error"]
        finally:
            seaweedfs.start()
            await asyncio.to_thread(seaweedfs.wait_until_ready)

        async with asyncio.timeout(WAIT_SECONDS):
            while (status := await read_status(system))["error"] or status["age"]:
                await asyncio.sleep(0.2)
        # The node is still running, so its shutdown has not archived anything.
        assert await restore_balance(url, tmp_path / "restored") == 111


async def test_new_cluster_refuses_read_only_credentials(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", READ_ONLY_ACCESS_KEY)
    with pytest.raises(casty.UnusableStorageError, match=r"could not store backups.*access was denied"):
        async with casty.embedded(tmp_path / "data", setup_bank, archive=url):
            pass


KILLED_NODE: Final = """
import asyncio, os, signal, sys
import casty
from casty.archive.object_storage import ObjectStorage
from tests.archive.notes import setup_notes

create = ObjectStorage.create

def create_then_die(bucket, name, data):
    create(bucket, name, data)
    if "/backup-" in name:
        os.kill(os.getpid(), signal.SIGKILL)

async def main():
    async with casty.embedded(sys.argv[1], setup_notes, archive=sys.argv[2]):
        await asyncio.sleep(120)

ObjectStorage.create = create_then_die
asyncio.run(main())
"""
"""A program that is killed after the first piece of its backup."""


async def test_backup_that_is_killed_leaves_only_objects_that_a_listing_finds(
    url: str, seaweedfs: SeaweedFS, tmp_path: Path
) -> None:
    """[ACTOR-127] Retention can remove what SIGKILL has left, and the next backup is restorable."""
    async with casty.embedded(tmp_path / "data", setup_notes) as system:
        for number in range(40):
            await system.ref(f"notes/{number}", Notes).ask(Random(number).randbytes(250_000).hex())
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", KILLED_NODE, tmp_path / "data", url, cwd=Path(__file__).parents[3]
    )
    assert await process.wait() == -9
    bucket = open_bucket(url)
    (killed,) = chains.chains_in(bucket)
    assert f"{killed.name}/{bucket.names(killed.name)[1]}" == chains.piece_name(killed.name, 1)
    assert complete_chains(bucket) == []
    assert seaweedfs.list_unfinished_uploads() == []

    async with casty.embedded(tmp_path / "data", setup_notes, archive=url):
        await wait_until(lambda: bool(complete_chains(bucket)))
    status, output = await run_casty("restore", url, tmp_path / "restored", "--node-id", "n1")
    assert status == 0, output
    async with casty.embedded(tmp_path / "restored", setup_notes) as system:
        assert [await system.ref(f"notes/{number}", Notes).ask("") for number in range(40)] == [2] * 40


@pytest.mark.parametrize(
    ("variable", "advice"),
    [
        ("AWS_ACCESS_KEY_ID", "the credentials were rejected"),
        ("AWS_SECRET_ACCESS_KEY", "the credentials were rejected"),
        (None, "the bucket does not exist|check that the bucket exists"),
    ],
)
async def test_wrong_credentials_or_bucket_are_explained_and_stop_no_write(
    url: str,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    variable: str | None,
    advice: str,
) -> None:
    if variable is None:
        url = "s3://missing/shop"
    else:
        monkeypatch.setenv(variable, WRONG_KEY)

    with pytest.raises(casty.UnusableStorageError, match=advice):
        async with casty.embedded(tmp_path / "data", setup_bank, archive=url):
            pass
    async with casty.embedded(tmp_path / "data", setup_bank):
        pass  # only a cluster that exists may start without its archive (ACTOR-130)

    async with casty.embedded(tmp_path / "data", setup_bank, archive=url, port=0) as system:
        await wait_until(lambda: "cannot archive" in caplog.text)
        assert re.search(advice, caplog.text)
        balance, _ = await deposit(system, 1)
        assert balance == 1
        assert re.search(advice, str((await read_status(system))["error"]))

    status, output = await run_casty("restore", url, tmp_path / "restored", "--node-id", "n1")
    assert status != 0
    assert re.search(advice, output)
    assert not (tmp_path / "restored").exists()


@pytest.mark.parametrize(
    "command",
    [
        "node --persistence-dir {directory} --archive {url}",
        "restore {url} {directory} --node-id n1",
        "backup verify {url}",
        "backup list {url}",
        "export {url} {directory}",
    ],
)
async def test_commands_refuse_a_url_with_credentials_without_repeating_it(
    command: str, tmp_path: Path
) -> None:
    url = f"s3://{ACCESS_KEY}:{SECRET_KEY}@backups/shop"
    status, output = await run_casty(
        *(word.format(url=url, directory=tmp_path / "new") for word in command.split())
    )
    assert status != 0
    assert "must not contain credentials" in output
