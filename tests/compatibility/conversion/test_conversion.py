"""The commands convert what the old commits wrote, and change none of its files."""

import asyncio
import contextlib
import re
import shlex
import shutil
import subprocess
import sys

import pytest

import casty
from casty.base import native
from casty.cli.exit_status import EXIT_CONFIG, EXIT_USAGE
from casty.cli.main import main
from casty.errors import UnusableStorageError
from casty.replicated.store.keys import DEAD, OUTBOX, Channel, DeadLetterRecord
from tests.compatibility.conversion.application import Put, declare_cart, declare_counter, fixture_of, node
from tests.replicated.inside import store_of

LONG_KEY = "b" * 40


def unpack(number, tmp_path):
    shutil.unpack_archive(fixture_of(number), tmp_path / "old data")
    return tmp_path / "old data"


def files_of(directory):
    return {file.name: (file.read_bytes(), file.stat().st_mtime_ns) for file in directory.iterdir()}


def convert(source, destination, *options):
    before = files_of(source)
    status = main(["recover", str(source), "--new-cluster", "--convert-to", str(destination), *options])
    assert files_of(source) == before
    assert destination.exists() == (status == 0)
    return status


def paste(text, command):
    """Run the command that an error suggests."""
    return main(shlex.split(re.search(rf"`casty ({command} .*?)`", text)[1]))


class Total(casty.ReplicatedActor[str]):
    def __init__(self):
        self.state = b""

    async def receive(self, msg, ctx):
        ctx.reply(self.state)


@contextlib.asynccontextmanager
async def started(directory, initial=0):
    """Start a node, and yield it with the commands that it has applied."""
    system, log = node(directory)
    declare_counter(system, initial)
    declare_cart(system, "waiting")  # the old application lacked this receiver
    system.replicate("total", Total)
    async with system:
        await system.wait_ready(timeout=20)
        assert await system.append_command(Put("new", 0))
        assert log.pop() == ["new", 0]
        yield system, log


async def until(condition):
    async with asyncio.timeout(20):
        while not await condition():
            await asyncio.sleep(0.02)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("number", "name", "expected"),
    [
        *[(number, "without_snapshot", [["a", 1]]) for number in (1, 2, 3, 4)],
        (1, "data", [["a", 1], ["b", 2]]),
        (2, "data", [["a", 1], ["b", 2]]),
        (3, "without_messages", [["a", 1], ["b", 2], ["c", 3]]),
        (4, "data", [["a", 1], ["b", 2], ["c", 3]]),
    ],
)
@pytest.mark.platforms("linux", "darwin", reason="splits the command as a POSIX shell does")
async def test_the_command_in_a_nodes_refusal_converts_the_log(number, name, expected, tmp_path):
    source = unpack(number, tmp_path) / name
    before = files_of(source)
    with pytest.raises(UnusableStorageError, match=f"has format {number}") as refusal:
        async with started(source):
            pass

    assert await asyncio.to_thread(paste, str(refusal.value), "recover") == 0

    assert files_of(source) == before
    async with started(f"{source}.converted") as (_, log):
        assert log == expected


@pytest.mark.extended
async def test_the_actors_of_0_2_keep_their_state_timers_and_messages(tmp_path):
    assert convert(unpack(4, tmp_path) / "data", tmp_path / "new") == 0

    async with started(tmp_path / "new") as (system, _):
        ann = system.ref("cart/ann")

        async def has_caught_up():
            return (await ann.ask("show"))[0] and not store_of(system).data.count(OUTBOX)

        await until(has_caught_up)
        assert await ann.ask("show") == [["fired"], {"y": 1, "z": 2}]
        assert await ann.ask("cancel") == [[False, False], [True, True]]
        assert await system.ref("cart/gone").ask("show") == [[], {}]
        assert await system.ref("waiting/1").ask("show") == [["hello"], {}]
        assert await system.ref("counter/ann").ask(0) == [1, 2, 3, 4]
        assert await system.ref("counter/ann").ask(5) == [1, 2, 3, 4, 5]
        assert await system.ref("total").ask("show") == b"7"
        data = store_of(system).data
        assert not data.count(b"t") + data.count(b"d") + data.count(b"i")
        [(key, letter)] = data.with_prefix(DEAD)
        assert Channel.of(key) == ("cart/bob", "cart/ann")
        assert "no stock" in DeadLetterRecord.decode(letter).error


@pytest.mark.parametrize("number", [3, 4])
async def test_restore_converts_a_backup(number, tmp_path, capsys):
    backup = unpack(number, tmp_path) / "backup"
    before = backup.read_bytes()

    assert main(["restore", str(backup), str(tmp_path / "new"), "--node-id", "n1"]) == 0

    assert backup.read_bytes() == before
    output = capsys.readouterr().out
    assert "Actors of type total have their old snapshot in the attribute `state`." in output
    assert "The cluster starts paused" in output
    async with started(tmp_path / "new") as (system, log):
        assert log == [["a", 1]]
        assert await system.ref("counter/ann").ask(0) == [1, 2]
        assert await system.ref("total").ask("show") == b"7"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("command", "commands", "counters"),
    [("recover", [["a", 1], ["b", 2], ["c", 3]], [[1, 2, 3, 4], [5]]), ("restore", [["a", 1]], [[1, 2], []])],
)
@pytest.mark.platforms("linux", "darwin", reason="splits the command as a POSIX shell does")
async def test_logged_messages_are_refused_with_commands_that_work(
    command, commands, counters, tmp_path, capsys
):
    assert convert(unpack(3, tmp_path) / "data", tmp_path / "new") == EXIT_CONFIG
    refusal = capsys.readouterr().err
    assert re.findall(r"^  (\w+): (\d+), from entry \d+ to entry \d+$", refusal, re.MULTILINE) == [
        ("counter", "3")
    ]

    assert paste(refusal, command) == 0

    async with started(tmp_path / "new") as (system, log):

        async def outbox_is_empty():
            return not store_of(system).data.count(OUTBOX)

        await until(outbox_is_empty)
        assert log == commands
        assert [await system.ref(f"counter/{key}").ask(0) for key in ("ann", LONG_KEY)] == counters


@pytest.mark.extended
@pytest.mark.parametrize("number", [3, 4])
async def test_an_attribute_keeps_a_value_of_another_type_than_its_initial_one(number, tmp_path):
    assert convert(unpack(number, tmp_path) / "without_messages", tmp_path / "new") == 0
    for _ in range(2):  # the second start reads what the first has saved
        async with started(tmp_path / "new", initial="nothing") as (system, _):
            assert await system.ref("counter/ann").ask(0) == [1, 2]


def flip(file, offset):
    data = bytearray(file.read_bytes())
    data[offset] ^= 1
    file.write_bytes(data)


@pytest.mark.parametrize(
    ("damage", "words"),
    [
        (lambda data: flip(next(data.glob("*.open")), 400), "is corrupt at offset"),
        (lambda data: flip(next(data.glob("*.snap")), -1), ".snap is corrupt"),
        (lambda data: next(data.glob("*.snap")).unlink(), "is missing"),
        (lambda data: (data / "0000000001.open").rename(data / "0000000001.log"), "segment after"),
    ],
)
@pytest.mark.parametrize("number", [1, 4])
def test_a_damaged_directory_is_refused(number, damage, words, tmp_path, capsys):
    source = unpack(number, tmp_path) / "data"
    damage(source)
    assert convert(source, tmp_path / "new") == EXIT_CONFIG
    assert words in capsys.readouterr().err


async def test_a_torn_last_write_is_left_out(tmp_path):
    source = unpack(1, tmp_path) / "data"
    segment = source / "0000000001.open"
    segment.write_bytes(segment.read_bytes().rstrip(b"\0")[:-5])
    assert convert(source, tmp_path / "new") == 0
    async with started(tmp_path / "new") as (_, log):
        assert log == [["a", 1]]


@pytest.mark.platforms("linux", "darwin", reason="the old releases ran only there")
def test_the_directory_of_a_running_node_is_refused(tmp_path, capsys):
    source = unpack(4, tmp_path) / "data"
    with (source / "lock").open("rb") as lock:
        native.lock(lock.fileno())
        assert convert(source, tmp_path / "new") == EXIT_CONFIG
    assert "stop the node first" in capsys.readouterr().err


def test_wrong_directories_are_refused(tmp_path):
    source = unpack(4, tmp_path) / "data"
    assert convert(source, source / "new") == EXIT_USAGE
    assert convert(source, tmp_path / "new") == 0
    assert convert(tmp_path / "new", tmp_path / "newer") == EXIT_USAGE
    before = files_of(tmp_path / "new")
    assert main(["recover", str(source), "--new-cluster", "--convert-to", str(tmp_path / "new")]) == EXIT_CONFIG
    assert files_of(tmp_path / "new") == before


@pytest.mark.extended
def test_a_node_does_not_import_the_converter():
    code = "import sys, casty.cli.main, casty.cli.node.run; sys.exit('casty.conversion' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
