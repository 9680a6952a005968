"""Tests of shutdowns, backups and restores while some or all of an archive is unavailable."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

from casty.archive import chains, object_storage, outages
from casty.archive.bucket import Folder, open_bucket
from casty.archive.object_storage import ColdStorageError
from casty.archive.outages import NoResponseError, ReadRetrier, TransientError
from casty.cli.admin import progress
from casty.cli.main import main
from casty.testing import Cluster
from tests.archive.faulty_bucket import FaultyBucket
from tests.archive.notes import URL, contents, setup_notes, write
from tests.archive.restoring import History, flip_a_bit, refusal, restore_command, restored
from tests.archive.stub_server import StubServer, stub_server


class Clock:
    """A replacement for the `time` module, in which sleeping takes no real time."""

    def __init__(self) -> None:
        self.now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(outages, "time", clock)
    monkeypatch.setattr(progress, "time", clock)
    return clock


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[StubServer]:
    monkeypatch.setattr(object_storage, "MAX_RETRIES", 0)
    with stub_server(monkeypatch) as server:
        yield server


@pytest.fixture
def history(tmp_path: Path) -> History:
    history = History(tmp_path / "archive")
    for time in range(1, 10):
        history.change(time)
    return history


@pytest.mark.parametrize(
    ("error_class", "outage_seconds", "stop_seconds", "is_archived"),
    [(TransientError, 12, 12, True), (TransientError, 20, 15, False), (PermissionError, 12, 0, False)],
)
async def test_shutdown_waits_only_for_a_short_outage(
    cluster: Cluster,
    bucket: FaultyBucket,
    caplog: pytest.LogCaptureFixture,
    error_class: type[OSError],
    outage_seconds: int,
    stop_seconds: int,
    is_archived: bool,
) -> None:
    """[ACTOR-124] A shutdown retries its last upload for 15 seconds, and logs the cause if it gives up."""
    system = await cluster.start(1, setup_notes, archive=URL)
    await asyncio.sleep(2)
    bucket.before = Mock(side_effect=error_class("the cause"))
    await write(system, "last note")
    loop = asyncio.get_running_loop()
    loop.call_later(outage_seconds, bucket.heal)
    started = loop.time()
    await cluster.stop(await cluster.leader())
    assert stop_seconds <= loop.time() - started < stop_seconds + 1
    bucket.heal()
    assert (b"last note" in contents(bucket)) == is_archived
    assert ("may not be in the archive: the cause" in caplog.text) != is_archived


@pytest.mark.extended
async def test_failing_backups_back_off_until_the_chain_is_lost(cluster: Cluster, bucket: FaultyBucket) -> None:
    """[ACTOR-125] The backoff exceeds a minute only while another chain receives the writes."""
    system = await cluster.start(1, setup_notes, archive=URL, heartbeat_interval=2.0, election_timeout=10.0)
    await asyncio.sleep(5)
    await write(system, "first note")
    await asyncio.sleep(15)
    bucket.fail("upload")
    await cluster.advance(days=1)
    await write(system, "second note")
    await asyncio.sleep(150)
    attempts = len(chains.chains_in(bucket))
    await asyncio.sleep(150)
    assert len(chains.chains_in(bucket)) == attempts + 1

    bucket.objects.clear()
    bucket.heal()
    await write(system, "third note")
    await asyncio.sleep(90)
    assert b"third note" in contents(bucket)


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("status", "code", "error_class"),
    [
        (503, "SlowDown", TransientError),
        (429, "", TransientError),
        (501, "NotImplemented", OSError),
        (400, "ExpiredToken", OSError),
        (403, "AccessDenied", PermissionError),
        (403, "InvalidObjectState", ColdStorageError),
    ],
)
def test_only_transient_errors_are_retried(
    server: StubServer, clock: Clock, status: int, code: str, error_class: type[OSError]
) -> None:
    server.intercept = lambda request: (status, f"<Error><Code>{code}</Code></Error>".encode())
    with pytest.raises(error_class) as raised:
        open_bucket(URL, ReadRetrier(Mock())).names()
    assert raised.type is error_class
    assert clock.now == (30 if error_class is TransientError else 0)


@pytest.mark.real_time
@pytest.mark.parametrize("has_answered", [False, True])
def test_lost_connection_is_retried_only_if_the_server_has_answered(
    server: StubServer, clock: Clock, has_answered: bool
) -> None:
    bucket = open_bucket(URL, ReadRetrier(Mock()))
    if has_answered:
        bucket.names()
    server.intercept = Mock(side_effect=ConnectionError)
    with pytest.raises(NoResponseError):
        list(bucket.read("chain/part"))
    assert clock.now == (30 if has_answered else 0)


@pytest.mark.real_time
def test_background_download_does_not_wait(clock: Clock) -> None:
    read = Mock(side_effect=TransientError)
    with ThreadPoolExecutor() as pool, pytest.raises(TransientError):
        pool.submit(ReadRetrier(Mock()).run, read).result()
    assert clock.now == 0


@pytest.mark.real_time
def test_restore_shows_that_it_waits_for_an_outage(
    server: StubServer, clock: Clock, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-128] `casty restore` continues after a short outage."""
    server.intercept = lambda request: (503, b"") if clock.now < 20 else None
    assert main(["restore", URL, str(tmp_path / "new"), "--node-id", "n1", "--if-missing"]) == 0
    assert "waiting up to 25 s for the archive: cannot list" in capsys.readouterr().err


def deny_reads(monkeypatch: pytest.MonkeyPatch, chain: Path, error_class: type[OSError]) -> None:
    read = Folder.read

    def read_unless_denied(folder: Folder, name: str) -> Iterator[bytes]:
        if name.startswith(chain.name):
            raise error_class(f"cannot read {name}")
        yield from read(folder, name)

    monkeypatch.setattr(Folder, "read", read_unless_denied)


def test_old_chain_in_cold_storage_does_not_block_a_restore(
    history: History, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-128] A restore does not need the chains that a newer one has replaced."""
    old = history.write_chain(1, 2, [5])
    history.write_chain(4, 5, [8, 10])
    deny_reads(monkeypatch, old, ColdStorageError)
    assert restored(history) == (history.items_at(10), [])


@pytest.mark.parametrize(("denied", "error_class"), [("old", PermissionError), ("new", ColdStorageError)])
def test_other_unreadable_chains_block_a_restore(
    history: History, monkeypatch: pytest.MonkeyPatch, denied: str, error_class: type[OSError]
) -> None:
    """[ACTOR-128] A restore neither ignores an ordinary denial, nor falls back to older data."""
    folders = {"old": history.write_chain(1, 2, [5]), "new": history.write_chain(4, 5, [8, 10])}
    deny_reads(monkeypatch, folders[denied], error_class)
    assert restore_command(history) != 0


def test_older_chain_does_not_prove_that_a_damaged_one_has_ended(
    history: History, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-128] The first segment of a chain that was slow to begin can span several of its predecessor's."""
    history.write_chain(1, 2, [4, 5, 6, 7])
    new = history.write_chain(2, 3, [10])
    flip_a_bit(history.archive / chains.segment_name(new.name, 4))
    assert "cannot tell where the archive ends" in refusal(history, capsys)
