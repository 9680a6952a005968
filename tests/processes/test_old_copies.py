"""A member restarted from a stale data directory is refused, and no data is lost (HELLO-11)."""

import asyncio
import contextlib
import shutil
import signal
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from casty.raft.types import NodeId
from casty.storage.files import FileStorage
from tests.processes.nodes import BOUND, NodeProcess, node

pytestmark = pytest.mark.processes

FAST_TIMING = ("--heartbeat-interval", "0.06", "--election-timeout", "0.25")
NAMES = ("n1", "n2", "n3")
COMMANDS = 40


class Cluster:
    """Three node processes with data directories, and a scripted client that sends them requests."""

    def __init__(self, folder: Path, stack: contextlib.AsyncExitStack) -> None:
        self.folder = folder
        self.nodes: dict[str, NodeProcess] = {}
        self._stack = stack
        self._clients = 0

    async def start(self, name: str) -> None:
        seeds = ",".join(other.listen for other in self.nodes.values())
        seeding = ("--seeds", seeds) if seeds else ()
        process = await self._stack.enter_async_context(node(self.folder, *FAST_TIMING, *seeding, node_id=name))
        await process.ready()
        self.nodes[name] = process

    async def kill(self, name: str) -> None:
        process = self.nodes.pop(name)
        process.signal(signal.SIGKILL)
        await process.wait()

    async def ask(self, name: str, actor: str, **request: Any) -> dict[str, Any]:
        (answer,) = await self.ask_all(name, actor, [request])
        return answer

    async def ask_all(self, name: str, actor: str, requests: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Send requests in order over one connection, and return the replies. Stop at the first failure."""
        self._clients += 1
        peer = await self.nodes[name].connect(f"client-{self._clients}")
        await peer.greet()
        answers: list[dict[str, Any]] = []
        for number, request in enumerate(requests, 1):
            payload = await peer.ask(actor, request, number, timeout_ms=int(BOUND * 1000))
            answers.append(payload.get("value") or {"ok": False, "code": payload["code"]})
            if not answers[-1].get("ok", True):
                break
        peer.close()
        return answers

    async def kv(self, requests: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Send requests to `$kv`, starting over until one node accepts them all, and return the replies."""
        async with asyncio.timeout(BOUND):
            while True:
                for name in list(self.nodes):
                    answers = await self.ask_all(name, "$kv", requests)
                    if all(answer["ok"] for answer in answers):
                        return answers
                await asyncio.sleep(0.02)

    async def put(self, first: int, count: int) -> None:
        """Write `count` numbered keys, starting at `first`, and wait until all are acknowledged."""
        await self.kv([{"op": "put", "key": f"k{n}", "value": n} for n in range(first, first + count)])

    async def expect(self, count: int) -> None:
        """Assert that the first `count` numbered keys have the values that `put` wrote."""
        answers = await self.kv([{"op": "get", "key": f"k{n}"} for n in range(count)])
        assert [answer["value"] for answer in answers] == list(range(count))

    async def status(self, name: str) -> dict[str, Any]:
        answer: dict[str, Any] = await self.ask(name, "$raft", op="status")
        return answer

    async def write_until_copy_is_stale(self, name: str, copy: Path, first: int) -> int:
        """Write keys from `first` on, until both other members know a newer revision of `name` than `copy` has.

        Return the next unused key number. Members learn a peer's storage revision within a second, and persist
        it
        with their next write (PEER-11, HELLO-11).
        """
        scratch = self.folder / "scratch"
        before, _ = read_revisions(copy, scratch)
        others = [self.folder / other for other in NAMES if other != name]
        while any(read_revisions(other, scratch)[1].get(name, 0) <= before for other in others):
            await self.put(first, 1)
            first += 1
        return first

    async def find_member(self, *, leads: bool) -> str:
        """Wait for an election, and return the name of the leader or, if `leads` is false, of a follower."""
        async with asyncio.timeout(BOUND):
            while True:
                for name in NAMES:
                    status = await self.status(name)
                    if status["leader"] is not None and (status["role"] == "leader") is leads:
                        return name
                await asyncio.sleep(0.02)


@contextlib.asynccontextmanager
async def cluster(folder: Path) -> AsyncIterator[Cluster]:
    async with contextlib.AsyncExitStack() as stack:
        three = Cluster(folder, stack)
        for name in NAMES:
            await three.start(name)
        await three.put(0, 5)
        yield three


async def until(condition: Callable[[], object], what: str) -> None:
    try:
        async with asyncio.timeout(BOUND):
            while not condition():
                await asyncio.sleep(0.02)
    except TimeoutError:
        raise AssertionError(f"timed out after {BOUND} s waiting for {what}") from None


def read_revisions(directory: Path, scratch: Path) -> tuple[int, dict[str, int]]:
    """Return a data directory's storage revision, and the revisions that it has recorded for its peers.

    The directory may be in use, so this reads a copy in `scratch`.
    """
    shutil.rmtree(scratch, ignore_errors=True)
    shutil.copytree(directory, scratch)
    store = FileStorage.open(scratch, NodeId(directory.name.removesuffix("-copy")))
    try:
        known: dict[str, int] = {peer.server.node_id: peer.revision for peer in store.load().peers}
        return store.revision - 1, known
    finally:
        store.close()


@pytest.mark.slow
@pytest.mark.parametrize("leads", [False, True], ids=["a follower", "the leader"])
async def test_a_member_with_a_stale_copy_is_refused_and_nothing_is_lost(leads: bool, tmp_path: Path) -> None:
    """HELLO-11, PEER-11, LEADER-10: Peers detect a copy of the directory that was made while the member ran."""
    async with cluster(tmp_path) as three:
        victim = await three.find_member(leads=leads)
        others = [name for name in NAMES if name != victim]
        data = tmp_path / victim
        copy = tmp_path / f"{victim}-copy"
        shutil.copytree(data, copy)
        copied_index = (await three.status(victim))["last_log_index"]
        await three.put(5, COMMANDS)
        # The leader remembers what a follower acknowledged. A stale leader is detected only by its revision.
        number = await three.write_until_copy_is_stale(victim, copy, 5 + COMMANDS) if leads else 5 + COMMANDS
        reporters = 2 if leads else 1
        await three.kill(victim)
        shutil.rmtree(data)
        shutil.copytree(copy, data)
        await three.start(victim)
        restarted = three.nodes[victim]
        await until(
            lambda: restarted.log.count("ERROR") >= reporters,
            f"{reporters} of {others} to report the stale data",
        )
        assert restarted.process.returncode is None  # a peer's report must not stop a node
        assert "is stale" in restarted.log
        assert "restore its latest directory, or delete this one" in restarted.log
        assert sum("STALE_DATA" in three.nodes[other].log for other in others) >= reporters
        await three.put(number, 5)  # the other two keep committing
        assert (await three.status(victim))["last_log_index"] <= copied_index
        await three.expect(number + 5)
        await three.kill(victim)
        shutil.rmtree(data)
        await three.start(victim)
        wanted = (await three.status(others[0]))["commit_index"]
        async with asyncio.timeout(BOUND):
            while (status := await three.status(victim))["last_applied"] < wanted:
                await asyncio.sleep(0.02)
        assert status["standing"] == "member"
