"""`casty erase` removes the values of secondary indexes from the real files of every member."""

import hashlib
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from casty import DistributedActorSystem, Query, ReplicatedActor, ReplicatedContext, index, unique_index
from tests.cli.commands import casty
from tests.cluster.harness import BOUND, CLUSTER, durable, free_port, node, until

pytestmark = [pytest.mark.real_time, pytest.mark.slow, pytest.mark.timeout(180)]

MEMBERS = {"n1", "n2", "n3"}
NAMES = ("ada", "bob", "cy", "dee")


def token_of(name: str) -> str:
    """Return the hash that the indexes store for the user `name`.

    No actor stores the hash, so any copy of it in a file came from an index.
    """
    return hashlib.sha256(name.encode()).hexdigest()


class User(ReplicatedActor[str | None]):
    """A user without indexes. A string sets the name, and None deletes the user."""

    def __init__(self) -> None:
        self.name = ""

    async def receive(self, msg: str | None, ctx: ReplicatedContext[str | None]) -> None:
        if msg is None:
            ctx.stop()
        else:
            self.name = msg


class IndexedUser(User):
    @unique_index
    def by_token(self) -> list[tuple[str]]:
        if self.name == "invalid":
            raise ValueError(token_of(self.name))
        return [(token_of(self.name),)]

    @index
    def by_token_and_number(self) -> list[tuple[str, int]]:
        # So many entries fill whole blocks of a paged store, whose first keys are copied to an `.idx` file.
        return [(token_of(self.name), number) for number in range(300)]


@dataclass(frozen=True)
class Count(Query[int]):
    pass


class Directory(ReplicatedActor[Count]):
    async def receive(self, msg: Count, ctx: ReplicatedContext[Count]) -> None:
        ctx.reply(len(ctx.index("user", IndexedUser.by_token)))


class Ballast(ReplicatedActor[bytes]):
    def __init__(self) -> None:
        self.data = b""

    async def receive(self, msg: bytes, ctx: ReplicatedContext[bytes]) -> None:
        self.data = msg


async def set_name(system: DistributedActorSystem, number: int, name: str | None) -> None:
    """Set the name of the actor `user/<number>`, creating it if necessary, or delete it if `name` is None."""
    await system.ref(f"user/{number}").ask(name, timeout=BOUND)


class Members:
    """Three members with real data directories, which can be restarted with another version of `User`."""

    def __init__(self, folder: Path, *, is_paged: bool) -> None:
        self.is_paged = is_paged
        self._folder = folder
        self._systems: list[DistributedActorSystem] = []
        self._ports = [free_port() for _ in MEMBERS]
        self._seeds = [f"127.0.0.1:{port}" for port in self._ports]

    @asynccontextmanager
    async def running(self, kind: type[User]) -> AsyncIterator[DistributedActorSystem]:
        """Run all members with `kind` as the actor type "user", and yield one of them."""
        systems = self._systems
        systems.clear()
        async with AsyncExitStack() as stack:
            for number, port in enumerate(self._ports):
                options: dict[str, Any] = durable(self._folder)(number)
                if self.is_paged:
                    options["max_store_size"] = 1_000_000
                system = node(*self._seeds, port=port, node_id=f"n{number + 1}", **options)
                system.replicate("user", kind)
                system.replicate("directory", Directory)
                system.replicate("ballast", Ballast)
                systems.append(await stack.enter_async_context(system))
            for system in systems:
                await system.wait_ready(BOUND)
            yield systems[0]

    async def add_users(self, system: DistributedActorSystem, *names: str) -> None:
        """Create the users 0, 1 and so on. If the store is paged to disk, write enough to evict them from
        memory.
        """
        for number, name in enumerate(names):
            await set_name(system, number, name)
        if self.is_paged:
            for number in range(60):
                await system.ref(f"ballast/{number}", Ballast).ask(bytes(20_000), timeout=BOUND)

    async def take_snapshots(self) -> None:
        """Take a snapshot on each member, once it has applied everything that is committed."""
        committed = max(system.commit_index for system in self._systems)
        await until(lambda: all(system.last_applied >= committed for system in self._systems))
        for system in self._systems:
            await system.create_snapshot()

    async def erase(self) -> None:
        done = await casty("erase", "--seeds", ",".join(self._seeds), "--cluster", CLUSTER)
        assert (done.status, done.out.count(": erased")) == (0, len(MEMBERS)), done
        assert {file.parent.name for file in self._folder.rglob("checked")} == MEMBERS

    def files_with(self, name: str, pattern: str = "*") -> list[Path]:
        """Return the files matching `pattern` that contain the index entry of the user `name`.

        The paths are relative to the folder that holds all members' data directories.
        """
        found = []
        for file in self._folder.rglob(pattern):
            try:
                if token_of(name).encode() in file.read_bytes():
                    found.append(file.relative_to(self._folder))
            except FileNotFoundError, IsADirectoryError:
                continue
        return found

    def holders(self, name: str, pattern: str = "*") -> set[str]:
        """Return the members on which a file matching `pattern` contains the index entry of user `name`."""
        return {file.parts[0] for file in self.files_with(name, pattern)}


@pytest.fixture
def members(request: pytest.FixtureRequest, tmp_path: Path) -> Members:
    """Return three members that are not running yet. The parameter says whether their stores page to disk."""
    return Members(tmp_path, is_paged=request.param)


@pytest.mark.parametrize("members", [False, True], ids=["in memory", "paged"], indirect=True)
async def test_no_file_has_a_deleted_or_overwritten_value(members: Members) -> None:
    """[ACTOR-92] After `casty erase`, no file has the old index entries of a deleted or renamed user.

    Before it, the values are in the log and in a snapshot, and the members have restarted since.
    """
    async with members.running(IndexedUser) as system:
        await members.add_users(system, *NAMES)
        await members.take_snapshots()
    async with members.running(IndexedUser) as system:
        for name in NAMES:
            assert members.holders(name) == MEMBERS
        if members.is_paged:
            assert members.holders("ada", "*.idx") == MEMBERS
        await set_name(system, 0, None)
        await set_name(system, 1, "renamed")
        await members.erase()
        assert members.files_with("ada") == []
        assert members.files_with("bob") == []
        assert members.holders("renamed") == MEMBERS
        assert await system.ref("directory", Directory).ask(Count(), timeout=BOUND) == len(NAMES) - 1


@pytest.mark.parametrize("members", [False, True], ids=["in memory", "paged"], indirect=True)
async def test_no_file_has_a_value_of_a_dropped_index(members: Members) -> None:
    """[ACTOR-92] After a version without the indexes runs `casty erase`, no file has any of their values."""
    async with members.running(IndexedUser) as system:
        await members.add_users(system, *NAMES)
        await members.take_snapshots()
        assert members.holders("ada") == MEMBERS
    async with members.running(User) as system:
        await set_name(system, 0, None)
        await members.erase()
        for name in NAMES:
            assert members.files_with(name) == []


@pytest.mark.parametrize(
    ("members", "obstacle"),
    [(False, "invalid"), (True, "dee")],
    ids=["in memory, the method raises", "paged, a duplicate"],
    indirect=["members"],
)
async def test_no_file_has_a_value_of_a_half_built_index(members: Members, obstacle: str) -> None:
    """[ACTOR-92] `casty erase` removes deleted values from an index whose build is stuck at the last user.

    That user's value does not appear in `checked`, the compatibility check's result file, either. Once the
    index is dropped, another erasure removes all of its values.
    """
    async with members.running(User) as system:
        await members.add_users(system, *NAMES, obstacle)
    async with members.running(IndexedUser) as system:
        await until(lambda: members.holders("dee") == MEMBERS, "the build reached the last valid user")
        await set_name(system, 0, None)
        await set_name(system, 1, "renamed")
        await members.erase()
        assert members.files_with("ada") == []
        assert members.files_with("bob") == []
        assert members.holders("cy") == MEMBERS
        assert members.files_with(obstacle, "checked") == []
    async with members.running(User) as system:
        await set_name(system, 4, None)
        await members.erase()
        for name in (*NAMES, "renamed", obstacle):
            assert members.files_with(name) == []
