"""The key-value store example: its deduplication, its replay test, and a leader crash in real processes."""

from __future__ import annotations

import asyncio
import importlib.util
import re
import shutil
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest

import casty
import kvstore
import kvstore_replay
from casty import CommitUncertainError, NotExecutedError, StorageError, SystemStoppedError
from casty.types import LogPosition
from kvstore import WINDOW_ENTRIES, Store
from tests.cluster.harness import free_port
from tests.examples.pages import EXAMPLES, block_of, text_of
from tests.examples.terminal import Terminal, running
from tests.processes.nodes import BOUND

# ------------------------------------------------------------------------------------------ deduplication


def put(store: Store, command_id: str, value: str, *, start_index: int, index: int) -> None:
    command = {"id": command_id, "start_index": start_index, "action": "put", "key": "x", "value": value}
    store.apply(command, LogPosition(index, 1))


def restored(store: Store) -> Store:
    """Return a store that had other state before it restored a snapshot of `store`."""
    other = Store()
    put(other, "stale", "stale", start_index=0, index=1)
    other.restore(deepcopy(store.save()))
    return other


@pytest.mark.parametrize("has_restored", [False, True])
@pytest.mark.parametrize("delay", [2, WINDOW_ENTRIES - 1, WINDOW_ENTRIES, WINDOW_ENTRIES + 1, 10**9])
def test_a_duplicate_is_ignored_however_late_it_arrives(delay: int, has_restored: bool) -> None:
    store = Store()
    put(store, "a", "first", start_index=9, index=10)
    put(store, "b", "second", start_index=10, index=11)
    if has_restored:
        store = restored(store)
    put(store, "a", "first", start_index=9, index=10 + delay)
    assert store.values == {"x": "second"}


def test_a_command_expires_at_the_end_of_its_window() -> None:
    store = Store()
    put(store, "a", "in time", start_index=5, index=5 + WINDOW_ENTRIES)
    put(store, "b", "too late", start_index=5, index=6 + WINDOW_ENTRIES)
    assert store.values == {"x": "in time"}
    assert list(store.results) == ["a"]


def test_results_are_bounded_and_the_same_after_a_restore(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kvstore, "WINDOW_ENTRIES", 3)
    store = Store()
    other = Store()
    for index in range(1, 20):
        for each in (store, other):
            put(each, f"command {index}", "value", start_index=index - 1, index=index)
        assert other.results == store.results
        other = restored(store)
    assert list(store.results) == ["command 16", "command 17", "command 18", "command 19"]


class ScriptedLog:
    """Stands in for a member. Each append commits the command or not, and then raises the scripted error."""

    def __init__(self, store: Store, script: list[tuple[str, Exception | None]]) -> None:
        self.store = store
        self.script = script
        self.commit_index = 0
        self._delayed: list[dict[str, Any]] = []

    async def append_command(self, command: dict[str, Any], *, forward: bool) -> bool:
        assert forward
        event, error = self.script.pop(0)
        if event == "delayed":
            self._delayed.append(command)
        if event == "committed after the window":
            self._commit(self._delayed.pop())
            self.commit_index += 2 * WINDOW_ENTRIES
        if event.startswith("committed"):
            for each in (*self._delayed, command):
                self._commit(each)
        if error is not None:
            raise error
        return True

    def _commit(self, command: dict[str, Any]) -> None:
        self.commit_index += 1
        self.store.apply(command, LogPosition(self.commit_index, 1))


UNCERTAIN = CommitUncertainError("the leader changed")
REFUSED = NotExecutedError("there is no leader")
RESTORED = CommitUncertainError("this member restored a snapshot").with_effect("yes")


@pytest.mark.parametrize(
    ("script", "reply", "value"),
    [
        ([("lost", REFUSED), ("lost", UNCERTAIN), ("committed", None)], "ok", "new"),
        ([("delayed", UNCERTAIN), ("committed", None)], "ok", "new"),
        ([("committed", RESTORED)], "ok", "new"),
        ([("delayed", UNCERTAIN), ("lost", SystemStoppedError("nothing was done"))], "unknown", "old"),
        ([("delayed", UNCERTAIN), ("lost", StorageError("the callback has halted"))], "unknown", "old"),
        ([("delayed", UNCERTAIN), ("committed after the window", None)], "unknown", "new"),
        ([("delayed", UNCERTAIN)] + [("lost", REFUSED)] * (kvstore.MAX_ATTEMPTS - 1), "unknown", "old"),
    ],
)
async def test_a_retried_write_never_reports_a_false_result(
    script: list[tuple[str, Exception | None]], reply: str, value: str
) -> None:
    store = Store()
    store.values["x"] = "old"
    log: Any = ScriptedLog(store, list(script))
    assert (await kvstore.answer(log, store, "cas x old new")).startswith(reply)
    assert store.values == {"x": value}
    assert log.script == []


# ------------------------------------------------------------------------------------------ the replay test

PUT_PATTERN = '"action": "put", "key": key, "value": value'
PUT_BODY = f"{PUT_PATTERN}}}:\n"

HARMLESS_EDITS = {
    "no edit": (PUT_BODY, PUT_BODY),
    "a new key read with get": (PUT_BODY, f'{PUT_BODY}                command.get("ttl")\n'),
}
HALTING_EDITS = {
    "a new key read with brackets": (PUT_BODY, f'{PUT_BODY}                command["ttl"]\n'),
    "a longer pattern": (PUT_PATTERN, f'{PUT_PATTERN}, "ttl": ttl'),
    "a renamed action": ('"action": "cas"', '"action": "swap"'),
}
HARMFUL_EDITS = {
    "a shorter window": ("WINDOW_ENTRIES = 10_000", "WINDOW_ENTRIES = 2"),
    "no deduplication": ('if command["id"] in self.results:', "if False:"),
    "a restore that drops the values": ('snapshot["values"]', 'snapshot.get("data", {})'),
}


def use_edited_store(edit: tuple[str, str], directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = edit
    source = (EXAMPLES / "kvstore.py").read_text(encoding="utf-8")
    assert source.count(old) == 1
    file = directory / "kvstore.py"
    file.write_text(source.replace(old, new), encoding="utf-8")

    # If the module had no loader, Python 3.15 would warn when Casty logs a traceback of the edited callback.
    spec = importlib.util.spec_from_file_location("kvstore", file)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    monkeypatch.setattr(kvstore_replay, "Store", module.Store)


@pytest.mark.extended
@pytest.mark.parametrize("name", HARMLESS_EDITS)
def test_the_replay_test_passes(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    use_edited_store(HARMLESS_EDITS[name], tmp_path, monkeypatch)
    kvstore_replay.test_the_released_log_gives_the_same_state(tmp_path)


@pytest.mark.extended
@pytest.mark.parametrize("name", HARMFUL_EDITS)
def test_the_replay_test_fails(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    use_edited_store(HARMFUL_EDITS[name], tmp_path, monkeypatch)
    with pytest.raises(AssertionError):
        kvstore_replay.test_the_released_log_gives_the_same_state(tmp_path)


@pytest.mark.extended
@pytest.mark.parametrize("name", HALTING_EDITS)
def test_the_replay_halts(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    use_edited_store(HALTING_EDITS[name], tmp_path, monkeypatch)
    with pytest.raises(StorageError, match=r"ttl|unknown command"):
        kvstore_replay.test_the_released_log_gives_the_same_state(tmp_path)


@pytest.mark.extended
@pytest.mark.real_time
async def test_a_new_recording_can_be_replayed(tmp_path: Path) -> None:
    await kvstore_replay.record(tmp_path)
    store = Store()
    async with casty.embedded(tmp_path / "log", store.attach):
        assert store.values == {"size": "small", "color": "green", "shape": "square"}
    assert kvstore_replay.describe(store) == (tmp_path / "state.json").read_text()


# ------------------------------------------------------------------------------------------ three processes


class Client:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def ask(self, request: str) -> str:
        self._writer.write(f"{request}\n".encode())
        reply = await self._reader.readline()
        if not reply:
            raise ConnectionResetError(f"the member closed the connection without a reply to {request!r}")
        return reply.decode().strip()

    async def read_counter(self) -> int:
        """Return the counter's value. A read may fail during an election, and is then retried."""
        while True:
            reply = await self.ask("get counter")
            if not reply.startswith("error"):
                return int(reply.removeprefix("value "))


@asynccontextmanager
async def connected(port: int) -> AsyncGenerator[Client]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        yield Client(reader, writer)


class Increments:
    """Increments one counter with compare-and-set from many clients, and records the replies."""

    def __init__(self) -> None:
        self.confirmed: list[int] = []
        """The new value of each increment that got the reply "ok"."""
        self.unanswered: list[int] = []
        """The new value of each increment that has no reply yet."""

    async def run(self, port: int, *, until_count: int) -> None:
        async with connected(port) as client:
            while len(self.confirmed) < until_count:
                await self.increment(client)

    async def increment(self, client: Client) -> None:
        old = await client.read_counter()
        self.unanswered.append(old + 1)
        reply = await client.ask(f"cas counter {old} {old + 1}")
        self.unanswered.remove(old + 1)
        assert reply in ("ok", "conflict")
        if reply == "ok":
            self.confirmed.append(old + 1)

    async def run_and_kill(self, port: int, member: Terminal, *, at_count: int) -> None:
        await self.run(port, until_count=at_count)
        member.process.kill()

    async def run_until_disconnected(self, port: int) -> None:
        with suppress(ConnectionError):
            async with connected(port) as client:
                while True:
                    await self.increment(client)


def commands_on_free_ports() -> dict[str, list[str]]:
    """Return the page's command for each member, by the member's name."""
    script = re.sub(r"\b[89]00\d\b", lambda _: str(free_port()), block_of("kvstore", "sh"))
    seeds = [f"127.0.0.1:{port}" for port in re.findall(r"--port (\d+)", script)]
    return {words[2]: [*words, "--seeds", *seeds] for words in map(str.split, script.splitlines())}


async def check_the_requests_on_the_page(ports: list[int]) -> None:
    """Send each request in the page's table to another member than the one before."""
    rows = re.findall(r"^\| `(.+?)` \| `(.+?)` \|", text_of("kvstore"), re.MULTILINE)
    assert rows
    for number, (request, reply) in enumerate(rows):
        async with connected(ports[number % len(ports)]) as client:
            assert await client.ask(request) == reply


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.platforms("linux", "darwin", reason="runs each member in a pseudoterminal")
async def test_no_increment_is_lost_or_repeated_when_the_leader_is_killed(tmp_path: Path) -> None:
    shutil.copy(EXAMPLES / "kvstore.py", tmp_path)
    commands = commands_on_free_ports()
    ports = {name: int(words[words.index("--client-port") + 1]) for name, words in commands.items()}
    increments = Increments()
    async with AsyncExitStack() as stack, asyncio.timeout(4 * BOUND):
        members = {name: await stack.enter_async_context(running(commands[name], tmp_path)) for name in ports}
        for member in members.values():
            await member.wait_for_line("is ready")
        await check_the_requests_on_the_page(list(ports.values()))

        async with connected(ports["n1"]) as client:
            assert await client.ask("put counter 0") == "ok"
            leader = "none"
            while leader == "none":
                leader = await client.ask("leader")
        survivors = [port for name, port in ports.items() if name != leader]

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(increments.run_until_disconnected(ports[leader]))
            tasks.create_task(increments.run_and_kill(survivors[0], members[leader], at_count=20))
            for port in survivors * 4:
                tasks.create_task(increments.run(port, until_count=40))

        totals: set[int] = set()
        for port in survivors:
            async with connected(port) as client:
                totals.add(await client.read_counter())

    (total,) = totals
    values = set(range(1, total + 1))
    confirmed = set(increments.confirmed)
    assert len(confirmed) == len(increments.confirmed), "two increments from the same value succeeded"
    assert confirmed <= values, "a confirmed increment was lost"
    # A retry that ran a second time would get the reply "conflict", although its first copy took effect.
    assert values - confirmed <= set(increments.unanswered), "an increment took effect without its reply"
