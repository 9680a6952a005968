"""The sessions, idempotency keys, version and time of the log survive every way of saving and restoring it.

Each test runs on the fixtures of file format 8, and on the same data as this checkout writes it.
"""

import asyncio
import shutil
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import NamedTuple
from zipfile import ZipFile

import pytest

from casty import IdempotencyKeyReusedError, StorageError
from casty.archive import chains
from casty.archive.bucket import Folder
from casty.cli.main import main
from casty.raft.types import Index
from casty.raft_host.command_headers import split_header
from casty.raft_host.entries import has_header, value_of
from casty.testing import check_backup, run
from tests.compatibility.releases import DATA, releases_with, write_directory
from tests.compatibility.tickets import BannedError, Queue, Take, Ticket, node, write_files
from tests.raft_host.inside import raft_host_of
from tests.storage.directories import file_format_of

pytestmark = pytest.mark.extended

NAMES = ["ann", "bob", "cy", "di", "ed", "flo"]
FIRST_RESULTS = {"bob": Ticket(2, 0, None), "cy": Ticket(3, 2, 30), "ed": Ticket(5, 2, 100)}
"""The commands that have an idempotency key, which is their name."""


@cache
def written_now() -> dict[str, bytes]:
    return run(write_files)


@pytest.fixture(params=[*releases_with(".commands.zip"), "checkout"], ids=str)
def saved(request, tmp_path: Path) -> Path:
    if request.param == "checkout":
        for name, data in written_now().items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_bytes(data)
    else:
        with ZipFile(request.param.commands) as files:
            files.extractall(tmp_path)
    return tmp_path


def until(second: int) -> tuple[str, str]:
    return "--until", datetime.fromtimestamp(second, UTC).isoformat()


class Way(NamedTuple):
    """A way to get a data directory, and the number of tickets and the time of the last command in it."""

    source: str
    tickets: int
    second: int
    options: tuple[str, ...] = ()
    recoveries: int = 0

    def directory(self, saved: Path) -> Path:
        directory = saved / self.source
        if self.source in ("backup", "archive"):
            directory = saved / "restored"
            assert (
                main(["restore", str(saved / self.source), str(directory), "--node-id", "n1", *self.options])
                == 0
            )
        for _ in range(self.recoveries):
            assert main(["recover", str(directory), "--new-cluster", "--yes"]) == 0
            shutil.rmtree(f"{directory}.before-recovery")
        return directory


WAYS = {
    "restart": Way("data", 6, 110),
    "recover": Way("data", 6, 110, recoveries=1),
    "recover twice": Way("data", 6, 110, recoveries=2),
    "recover without a snapshot": Way("unsnapshotted", 2, 10, recoveries=1),
    "backup": Way("backup", 4, 40),
    "archive": Way("archive", 6, 110),
    "archive, then recover": Way("archive", 6, 110, recoveries=1),
    "until the first chain's backup": Way("archive", 2, 10, until(25)),
    "until the first chain's log": Way("archive", 3, 30, until(35)),
    "until between the chains": Way("archive", 4, 40, until(50)),
    "until the second chain's log": Way("archive", 5, 100, until(105)),
}


def files_of(directory: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in directory.iterdir()}


@pytest.mark.parametrize("way", WAYS.values(), ids=WAYS)
def test_a_retry_gets_the_first_result(way: Way, saved: Path):
    """[EXECUTE-4, EXECUTE-5, STORE-35]"""
    files = files_of(way.directory(saved))
    assert file_format_of(files) == 8
    names = NAMES[: way.tickets]

    async def check():
        # The clock starts at 0 again, so any later time can only have come from the data.
        write_directory(DATA, files)
        queue = Queue()
        async with node(queue, version=2 if "cy" in names else 0) as system:
            assert queue.names == names
            assert raft_host_of(system).applier.sessions.time // 1000 == way.second
            for name in FIRST_RESULTS.keys() & names:
                assert await system.execute(Take(name), idempotency_key=name) == FIRST_RESULTS[name]
            with pytest.raises(BannedError, match="after 2 tickets"):
                await system.execute(Take("mallory"), idempotency_key="mallory")
            with pytest.raises(IdempotencyKeyReusedError):
                await system.execute(Take("zoe"), idempotency_key="bob")
            assert queue.names == names
            ticket = await system.execute(Take("zoe"), idempotency_key="zoe")
            assert ticket.number == way.tickets + 1
            assert ticket.second is None or ticket.second >= way.second

    run(check)


@pytest.mark.parametrize("name", ["restart", "recover", "backup", "archive"])
def test_a_session_still_has_the_result_that_its_caller_may_lack(name: str, saved: Path):
    """[EXECUTE-3] A caller that resends its last command is answered from the session, without any key."""
    bucket = Folder(saved / "archive")
    first = chains.chains_in(bucket)[0].name
    log = chains.read_log(bucket, first, chains.read_start_marker(bucket, first).last)
    entries = [entry for segment in log for entry in segment if has_header(entry)]
    headers = [split_header(value_of(Index(0), entry)[1])[0] for entry in entries]
    [header] = [header for header in headers if header.key == b"cy"]
    files = files_of(WAYS[name].directory(saved))

    async def check():
        write_directory(DATA, files)
        async with node(Queue()) as system:
            status, _ = raft_host_of(system).applier.sessions.kept_result(header.session, header.sequence)
            assert status == "ok"

    run(check)


@pytest.mark.parametrize("name", ["restart", "recover", "backup", "archive"])
def test_an_older_version_of_the_callback_halts(name: str, saved: Path):
    """[EXECUTE-8]"""
    files = files_of(WAYS[name].directory(saved))

    async def check():
        await asyncio.sleep(200)
        write_directory(DATA, files)
        with pytest.raises(StorageError, match="needs version 2 of the apply callback"):
            async with node(Queue(), version=1):
                pass

    run(check)


@pytest.mark.parametrize("source", ["backup", "archive"])
def test_check_backup_reports_a_version_that_would_halt(source: str, saved: Path):
    check_backup(saved / source, Queue().setup)
    with pytest.raises(AssertionError, match="the log has version 2, so an apply callback with version 1"):
        check_backup(saved / source, lambda system: Queue().setup(system, version=1))


def test_the_offline_commands_read_the_data(saved: Path, capsys):
    assert main(["backup", "verify", str(saved / "backup")]) == 0
    assert "last command: 1970-01-01 00:00:40 UTC, version 2" in capsys.readouterr().out
    assert main(["backup", "verify", str(saved / "archive")]) == 0
    assert "read 2 chains in full" in capsys.readouterr().out
    assert main(["export", str(saved / "backup"), str(saved / "backup.db")]) == 0
    assert main(["export", str(saved / "archive"), str(saved / "archive.db"), *until(105)]) == 0
    assert "Last command for the apply callback: 1970-01-01T00:01:40." in capsys.readouterr().out
