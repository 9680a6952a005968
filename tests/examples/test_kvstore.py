"""The key-value store example: its replies, its replay test, and a leader crash in real processes."""

import asyncio
import importlib.util
import re
import shutil
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

import casty
import kvstore
import kvstore_replay
from casty import CommitUncertainError, NotExecutedError, StorageError, SystemStoppedError
from kvstore import Store
from tests.cluster.harness import free_port
from tests.examples.pages import EXAMPLES, block_of, text_of
from tests.examples.terminal import Terminal, running
from tests.processes.nodes import BOUND

# ------------------------------------------------------------------------------------------ one member


@pytest.mark.parametrize(
    ("error", "reply"),
    [
        (NotExecutedError("there is no leader"), "error"),
        (SystemStoppedError("nothing was done"), "error"),
        (StorageError("the callback has halted").with_effect("no"), "error"),
        (CommitUncertainError("the leader has not answered"), "unknown"),
        (CommitUncertainError("this member has not applied it").with_effect("yes"), "unknown"),
    ],
)
async def test_a_failed_write_is_an_error_only_if_it_had_no_effect(error: Exception, reply: str) -> None:
    system = AsyncMock()
    system.execute.side_effect = error
    assert await kvstore.answer(system, Store(), "cas x old new") == f"{reply}: {error}"
    system.execute.assert_awaited_once()  # a second call would be a second command


@pytest.mark.extended
@pytest.mark.real_time
async def test_a_snapshot_replaces_the_values(tmp_path: Path) -> None:
    async with casty.embedded(tmp_path, Store().attach) as system:
        assert await kvstore.write(system, action="put", key="x", value="saved") == "ok"
        assert await system.create_snapshot()
    store = Store()
    store.values["stale"] = "stale"
    async with casty.embedded(tmp_path, store.attach):
        assert store.values == {"x": "saved"}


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
    "a cas that ignores the old value": ("self.values.get(key) != expected", "False"),
    "a restore that drops the values": ('(data)["values"]', '(data).get("data", {})'),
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
        assert store.values == {"size": "small", "color": "green"}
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
