"""`casty restore --until` uses the times in the headers of commands, or says why it cannot (ACTOR-128)."""

from pathlib import Path

import pytest

from casty import DistributedActorSystem
from casty.raft.types import Index
from casty.raft_host.apply.skips import name_of
from casty.raft_host.command_headers import Header
from casty.raft_host.entries import STRICT
from casty.replicated.store.state_machine import Writes
from casty.serialization.packing import pack
from casty.testing import run
from tests.archive.restoring import START, History, refusal, restore_command, restored, until
from tests.compatibility.releases import DATA, write_directory


@pytest.fixture
def history(tmp_path: Path) -> History:
    return History(tmp_path / "archive")


def timed(history: History, *times: int) -> None:
    for time in times:
        history.command(STRICT + Header(START + time, 0).pack() + pack(time))


def indexes(history: History, *options: str) -> list[int]:
    return [index for index, _ in restored(history, *options)[1]]


def test_a_restore_stops_before_the_first_later_command(history, capsys):
    timed(history, 1000, 2000, 2000, 3000)
    history.write_chain(0, 1, [3, 5], b"")
    assert indexes(history, *until(999)) == []
    assert indexes(history, *until(1999)) == [2]
    assert indexes(history, *until(2000)) == [2, 3, 4]
    assert "Last command for the apply callback: 2027-01-15T08:00:02.000Z" in capsys.readouterr().out
    assert "the archive has no change after" in refusal(history, capsys, *until(3000))


def test_commands_and_the_writes_of_actors_date_each_other(history):
    history.change(1000)
    timed(history, 2000)
    history.change(3000)
    timed(history, 4000)
    history.write_chain(1500, 2, [5], b"")
    assert restored(history, *until(1999)) == (history.items_at(2), [])
    assert (restored(history, *until(2500))[0], indexes(history, *until(2500))) == (history.items_at(2), [3])
    assert (restored(history, *until(3500))[0], indexes(history, *until(3500))) == (history.items_at(4), [3])


def test_a_log_without_times_is_not_mistaken_for_an_idle_cluster(history, capsys):
    for number in range(4):
        history.command(STRICT + pack(number))
    history.write_chain(0, 1, [3], b"")
    history.write_chain(5000, 3, [5], b"")
    for time, first in [(1000, 1), (6000, 3)]:
        error = refusal(history, capsys, *until(time))
        assert "commands for the apply callback have no time" in error
        assert f"from --until-index {first} to --until-index 5" in error
        assert "idle" not in error
        assert "Omit --until" not in error


def test_commands_without_a_time_after_the_last_write_are_not_mistaken_for_an_idle_cluster(history, capsys):
    history.change(1000)
    history.command(STRICT + pack("unwanted"))
    history.write_chain(0, 1, [3], b"")
    assert "from --until-index 2 to --until-index 3" in refusal(history, capsys, *until(2000))


def test_the_first_header_dates_the_commands_before_it(history, capsys):
    history.command(STRICT + pack("early"))
    timed(history, 2000, 3000)
    history.write_chain(0, 1, [4], b"")
    assert "from --until-index 1 to --until-index 2" in refusal(history, capsys, *until(1999))
    assert indexes(history, *until(2000)) == [2, 3]


@pytest.mark.parametrize(
    ("store_bytes", "problem"), [(0, "is in a hole"), (3 << 20, "already holds a command of")]
)
def test_a_later_backup_is_used_only_if_it_holds_no_later_command(store_bytes, problem, history, capsys):
    writes = Writes()
    writes.keys[b"~large"] = bytes(store_bytes)
    history.change(500, writes)
    timed(history, 1000, 3000, 9000)
    history.write_chain(600, 2, [3], b"")
    history.write_chain(6000, 4, [5], b"later", command_time=3000)
    assert problem in refusal(history, capsys, *until(2000))
    assert restored(history, *until(3000)) == (history.items_at(2), [])


def test_a_command_that_the_cluster_skipped_stays_skipped_although_it_was_resent(history):
    """[EXECUTE-1]"""
    session = bytes(16)
    history.command(STRICT + Header(START, 0, session, capacity=1).pack())
    for sequence, value in [(1, "poison"), (1, "poison"), (2, "good")]:
        history.command(STRICT + Header(START, 0, session, sequence, 1, 1000).pack() + pack(value))
    history.write_chain(0, 1, [5])
    assert restore_command(history, "--skip-entries", name_of(Index(3), history.entries[2])) == 0
    files = {file.name: file.read_bytes() for file in (history.archive.parent / "new" / "n1").iterdir()}

    async def replay():
        write_directory(DATA, files)
        system = DistributedActorSystem("127.0.0.1", 0, [], 1, node_id="n1", persistence_dir=DATA)
        applied = []
        system.set_apply_callback(applied.append)
        async with system:
            await system.wait_ready()
        return applied

    assert run(replay) == ["good"]
