"""`casty log`, `casty snapshot` and the versions in `casty status`, with full nodes in virtual time."""

import asyncio
import json
import re
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta

import pytest

from casty import (
    ApplicationError,
    ApplyError,
    ChangeRefusedError,
    CommitUncertainError,
    DistributedActorSystem,
    IdempotencyKeyReusedError,
)
from casty.cli.admin.run import COMMANDS
from casty.cli.arguments import parse
from casty.monitoring.report import Report
from casty.raft_host.apply.not_run import ENTRIES_MAX, NotRun
from tests.cli import statuses
from tests.raft_host.harness import Notes, with_notes

pytestmark = pytest.mark.extended


@dataclass(frozen=True)
class Book:
    seat: str


class SeatTakenError(ApplicationError):
    pass


def application(*, version=0, buggy=(), unsaved=()):
    """Return a setup whose callback halts on the members `buggy`, and whose snapshots fail on `unsaved`."""

    def setup(system):
        def apply(command: Book) -> None:
            if command.seat == "taken":
                raise SeatTakenError
            if command.seat == "bug" and system.node_id in buggy:
                raise KeyError(command.seat)

        def create():
            if system.node_id in unsaved:
                raise ValueError("no \x1b[2J state")
            return b""

        with_notes(system)
        system.set_apply_callback(apply, version=version, clients=True)
        system.set_snapshot_callbacks(create, lambda data: None)

    return setup


@pytest.fixture
def casty(capsys):
    """A function that runs a command on a non-member node, and returns its exit status and its output."""

    async def run(system, *words):
        arguments = parse(words)
        arguments.options = ""
        status = await COMMANDS[arguments.command](system, arguments)
        output = capsys.readouterr().out
        return status, json.loads(output) if "--json" in words else output

    return run


async def append(cluster, seat, node="n1"):
    await cluster.run_on(node, lambda system: system.append_command(Book(seat), forward=True))


def outcomes(output):
    return [(entry["command"], entry["outcome"]) for entry in output["entries"] if entry["kind"] == "command"]


# ------------------------------------------------------------------------------------------------- casty log


async def test_log_lists_each_command_with_its_time_and_outcome(cluster, casty):
    system = await cluster.start(3, application())
    await append(cluster, "old")
    await system.execute(Book("a"), idempotency_key="first")
    await system.execute(Book("a"), idempotency_key="first")
    with pytest.raises(IdempotencyKeyReusedError):
        await system.execute(Book("b"), idempotency_key="first")
    with pytest.raises(SeatTakenError):
        await system.execute(Book("taken"))
    with pytest.raises(ApplyError):
        await append(cluster, "taken")
    await system.ref("notes/a", Notes).ask("note")

    status, output = await casty(system, "log", "--json")
    assert (status, output["member"]) == (0, await cluster.leader())
    assert outcomes(output) == [
        ("Book(seat='old')", "accepted"),
        ("Book(seat='a')", "accepted"),
        ("Book(seat='a')", "duplicate"),
        ("Book(seat='b')", "key reused"),
        ("Book(seat='taken')", "rejected"),
        ("Book(seat='taken')", "rejected"),
    ]
    entries = output["entries"]
    assert [entry["index"] for entry in entries] == list(range(output["first"], output["last"] + 1))
    assert {entry["kind"] for entry in entries} >= {"members", "session", "batch"}
    without_time, *commands = (entry for entry in entries if entry["kind"] == "command")
    assert without_time["time"] is None
    for entry in (*commands, entries[-1]):
        assert abs(datetime.fromisoformat(entry["time"]) - cluster.now) < timedelta(seconds=10)


async def test_log_shows_the_entry_that_has_halted_a_member(cluster, casty):
    system = await cluster.start(3, application(buggy={"n3"}))
    for seat in ("a", "bug", "b"):
        await append(cluster, seat)
    await asyncio.sleep(1)
    _, halted = await casty(system, "log", "--member", "n3", "--json")
    assert [outcome for _, outcome in outcomes(halted)] == ["accepted", "halted", "pending"]
    _, healthy = await casty(system, "log", "--json")
    assert [outcome for _, outcome in outcomes(healthy)] == ["accepted"] * 3


@pytest.mark.real_time
async def test_log_shows_a_skipped_entry_after_a_restart(casty, tmp_path):
    def member(*skipped):
        options = {"node_id": "n1", "persistence_dir": tmp_path, "skip_entries": skipped}
        system = DistributedActorSystem("127.0.0.1", 0, expected_cluster_size=1, **options)
        application(buggy={"n1"})(system)
        return system

    async with member() as system:
        await system.append_command(Book("a"), forward=True)
        with pytest.raises(CommitUncertainError) as halt:
            await system.append_command(Book("bug"), forward=True)
    async with member(re.search(r"--skip-entries ([\w:]+)", str(halt.value))[1]) as system:
        await system.wait_ready()
        _, output = await casty(system, "log", "--json")
    assert outcomes(output) == [("Book(seat='a')", "accepted"), ("Book(seat='bug')", "skipped")]


async def test_log_works_without_a_leader(cluster, casty):
    system = await cluster.start(3, application())
    await append(cluster, "a")
    leader = await cluster.leader()
    others = sorted({"n1", "n2", "n3"} - {leader})
    for node in others:
        await cluster.kill(node)
    with pytest.raises(CommitUncertainError):
        await append(cluster, "b", leader)
    _, output = await casty(system, "log", "--json")
    assert outcomes(output) == [("Book(seat='a')", "accepted"), ("Book(seat='b')", "uncommitted")]
    with pytest.raises(ChangeRefusedError, match=f"{others[0]} does not answer; choose another member"):
        await casty(system, "log", "--member", others[0])


async def test_log_does_not_guess_whether_a_command_before_the_restored_snapshot_has_run(cluster, casty):
    system = await cluster.start(3, application())
    for _ in range(2):
        await system.execute(Book("a"), idempotency_key="first")
    with pytest.raises(SeatTakenError):
        await system.execute(Book("taken"))
    await casty(system, "snapshot")
    await system.execute(Book("b"))
    await cluster.stop("n1")
    await cluster.restart("n1")
    _, output = await casty(system, "log", "--member", "n1", "--json")
    assert [outcome for _, outcome in outcomes(output)] == ["unknown", "unknown", "rejected", "accepted"]


async def test_log_pages_through_large_commands_within_the_smallest_frame(cluster, casty):
    system = await cluster.start(1, application(), max_frame_size=64 << 10)
    seats = [letter * 20_000 for letter in "abcdef"]
    for seat in (*seats, "z" * 30_000):
        await append(cluster, seat)
    _, output = await casty(system, "log", "--json")
    *listed, too_large = (command for command, _ in outcomes(output))
    assert listed == [f"Book(seat={seat!r})" for seat in seats]
    assert too_large.startswith("<30,0")

    last = output["last"]
    for words, indexes in (
        (("--limit", "2"), [last - 1, last]),
        (("--from", "2", "--limit", "3"), [2, 3, 4]),
        (("--from", str(last + 1)), []),
    ):
        _, output = await casty(system, "log", "--json", *words)
        assert [entry["index"] for entry in output["entries"]] == indexes


async def test_log_prints_one_line_for_each_entry_and_escapes_text(cluster, casty):
    system = await cluster.start(1, application())
    await append(cluster, "\x1b[2J\n\u202e")
    index = cluster.systems["n1"].commit_index
    _, text = await casty(system, "log", "--limit", "1")
    assert text.splitlines() == [
        "INDEX  TIME  OUTCOME   COMMAND",
        rf"{index:5}  -     accepted  Book(seat='\x1b[2J\n\u202e')",
        "",
        f"The log of n1 has the entries 1 to {index}.",
    ]


@pytest.mark.parametrize(
    ("words", "error", "text"),
    [
        (("--limit", "0"), ValueError, "--limit must be 1 to 10,000, not 0"),
        (("--limit", "10001"), ValueError, "--limit must be 1 to 10,000, not 10001"),
        (("--from", "0"), ValueError, "at least 1, not 0"),
        (("--member", "n9"), ChangeRefusedError, "n9 is not a member; the members are n1"),
    ],
)
async def test_log_refuses_invalid_arguments(cluster, casty, words, error, text):
    with pytest.raises(error, match=text):
        await casty(await cluster.start(1, application()), "log", *words)


def test_a_member_knows_from_where_it_remembers_the_commands_that_did_not_run():
    record = NotRun()
    indexes = range(2, 2 * ENTRIES_MAX + 10, 2)
    for index in indexes:
        record.add(index, "ok")
    assert 0 < record.start < indexes[-1]
    assert all((record.status_at(index) == "ok") == (index > record.start) for index in indexes)
    assert record.status_at(indexes[-1] - 1) is None


# -------------------------------------------------------------------------------------------- casty snapshot


async def test_snapshot_includes_the_latest_command_on_every_member(cluster, casty):
    system = await cluster.start(3, application())
    await system.execute(Book("a"))
    index = cluster.systems[await cluster.leader()].commit_index
    status, text = await casty(system, "snapshot")
    assert status == 0
    assert text.splitlines() == [f"{node} has a snapshot up to entry {index}" for node in ("n1", "n2", "n3")]
    _, output = await casty(system, "status", "--json")
    assert [node["snapshot"] for node in output["nodes"].values()] == [index] * 3
    assert await casty(system, "snapshot") == (0, text)


async def test_snapshot_reports_each_member_that_fails_and_still_asks_the_others(cluster, casty):
    system = await cluster.start(5, application(buggy={"n1"}, unsaved={"n2"}))
    with suppress(CommitUncertainError):
        await append(cluster, "bug", "n4")
    await cluster.stop("n3")
    await asyncio.sleep(5)
    status, output = await casty(system, "snapshot", "--json")
    errors = {node: result["error"] for node, result in output["members"].items()}
    assert status == 1
    assert "KeyError('bug')" in errors["n1"]
    assert "no \x1b[2J state" in errors["n2"]
    assert (errors["n3"], errors["n4"], errors["n5"]) == ("it does not answer", None, None)
    _, text = await casty(system, "snapshot")
    assert "n3 failed: it does not answer" in text
    assert "\x1b" not in text


async def test_snapshot_gives_up_on_a_callback_that_hangs(cluster, casty):
    def setup(system):
        system.set_apply_callback(lambda command: None)
        system.set_snapshot_callbacks(lambda: asyncio.sleep(60, b""), lambda data: None)

    system = await cluster.start(1, setup)
    await append(cluster, "a")
    expected = "n1 failed: it has made no progress for 5 s, but may still finish\n"
    assert await casty(system, "snapshot", "--timeout", "5") == (1, expected)


# -------------------------------------------------------------------------------------------------- versions


async def upgrade(cluster, node, version):
    await cluster.stop(node)
    await cluster.restart(node, application(version=version))


async def test_status_follows_a_version_through_a_rolling_deploy(cluster, casty):
    system = await cluster.start(3, application(version=1))
    await system.execute(Book("a"))
    _, text = await casty(system, "status")
    assert text.endswith("Version 1 of the apply callback is in force.\n")

    await upgrade(cluster, "n1", 2)
    status, text = await casty(system, "status")
    assert status == 0
    assert "Version 2 is held back by n2 (version 1), n3 (version 1)." in text

    await upgrade(cluster, "n2", 2)
    await cluster.stop("n3")
    await system.execute(Book("b"))
    _, text = await casty(system, "status")
    assert "Version 2 is held back by n3 (version 1, does not answer)." in text
    _, output = await casty(system, "status", "--json")
    members = {"n1": 2, "n2": 2, "n3": 1}
    assert output["apply_version"] == {"in_force": 1, "members": members, "held_back_by": ["n3"]}

    await cluster.restart("n3", application(version=2))
    _, text = await casty(system, "status")
    assert text.endswith("is in force. Version 2 takes effect with the next command.\n")
    await system.execute(Book("c"))
    _, text = await casty(system, "status")
    assert text.endswith("Version 2 of the apply callback is in force.\n")


async def test_status_names_a_member_that_the_restarted_leader_has_never_heard_from(cluster, casty):
    system = await cluster.start(3, application())
    await cluster.stop("n3")
    for node in ("n1", "n2"):
        await upgrade(cluster, node, 1)
    _, text = await casty(system, "status")
    assert "Version 1 is held back by n3 (version unknown, does not answer)." in text


async def test_status_says_nothing_about_versions_in_a_cluster_without_them(cluster, casty):
    system = await cluster.start(3, application())
    await system.execute(Book("a"))
    await cluster.stop("n3")
    assert "Version" not in (await casty(system, "status"))[1]
    assert (await casty(system, "status", "--json"))[1]["apply_version"] is None


def test_status_takes_the_versions_from_a_follower_if_the_leader_runs_an_older_release():
    nodes = statuses.cluster("n1", "n2")
    assert statuses.status_json(Report(nodes))["apply_version"] is None
    nodes["n2"]["versions"] = {"in_force": 0, "members": {"n1": 0, "n2": 1}}
    assert statuses.status_json(Report(nodes))["apply_version"]["held_back_by"] == ["n1"]
