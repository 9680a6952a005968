"""Indexes follow the majority of the voters while members run different versions."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from itertools import product
from typing import Any

import pytest

import casty
from casty.errors import ChangeRefusedError
from casty.raft.quorum import Group, Quorum
from casty.raft.types import NodeId, ServerId, StoreId
from casty.replicated.indexes.majority import Voter, may_drop
from casty.replicated.store.index_keys import IndexKeys, IndexState
from casty.serialization.packing import pack, unpack
from casty.testing import Cluster
from casty.wire.member_schema import ClassSchema, Schema
from tests.cli.events import casty as command
from tests.replicated.indexes.people import Person, SharingPerson, UniquePerson, status, update
from tests.replicated.inside import store_of

NAMES = ("n1", "n2", "n3")


def schema_with(indexes: Mapping[str, bool]) -> Schema:
    person = ClassSchema("Person", None, frozenset(), migrates=False, indexes=indexes)
    return Schema(frozenset(), {}, {"person": person})


def test_indexes_are_advertised_last() -> None:
    """PEER-16: The description of its classes that a member sends to its peers lists their indexes last.

    The field is optional, and survives encoding and decoding. A missing or malformed one means "no indexes".
    """
    cases: list[tuple[dict[str, bool], list[object]]] = [
        ({}, [{}]),
        ({"by_email": True}, [{"by_email": True}]),
    ]
    for indexes, trailing in cases:
        schema = schema_with(indexes)
        content: Any = unpack(schema.encode())
        assert content[2]["person"] == ["Person", None, [], False, *trailing]
        assert Schema.decode(schema.encode()) == schema
    content = [[], {}, {"person": ["Person", None, [], False, "not a map"]}, [], {}]
    assert Schema.decode(pack(content)) == schema_with({})


def test_an_index_is_dropped_only_with_a_majority_and_never_blocks_one() -> None:
    """[ACTOR-118], REPLICA-19: `may_drop` lets a leader drop an index only if a majority of voters lacks it.

    If some voter may still declare the index, only voters that have passed their startup check count toward
    that majority. The test tries all clusters of up to four voters.
    """
    lacking = Voter(schema_with({}), is_ready=True)
    shared = Voter(schema_with({"by_email": False}), is_ready=True)
    unready = lacking._replace(is_ready=False)
    declaring = Voter(schema_with({"by_email": True}), is_ready=True)
    without_type = Voter(Schema(frozenset(), {}), is_ready=True)
    choices = (lacking, shared, unready, declaring, without_type, None)
    for size in range(1, 5):
        servers = tuple(ServerId(NodeId(f"n{number}"), StoreId(bytes(16))) for number in range(size))
        needed = size // 2 + 1
        quorum = Quorum((Group(servers, needed),))
        for others in product(choices, repeat=size - 1):
            voters = {server: each for server, each in zip(servers, (lacking, *others), strict=True) if each}
            is_dropped = may_drop(IndexKeys("person", "by_email"), IndexState(is_unique=True), voters, quorum)
            maintainers = others.count(declaring)
            if len(voters) - maintainers < needed:
                assert not is_dropped, others
            elif not maintainers or 1 + others.count(lacking) + others.count(shared) >= needed:
                assert is_dropped, others
            else:
                assert not is_dropped, "a member that has not passed its check must not tip the balance"


class RenamedPerson(Person):
    @casty.unique_index
    def by_address(self) -> list[tuple[str]]:
        return [(self.email,)]


async def update_soon(system: Any, key: object, email: str) -> None:
    """Update a person within 10 seconds, retrying only the errors that had no effect."""
    async with asyncio.timeout(10):
        while True:
            with suppress(casty.NotExecutedError):
                await update(system, key, email)
                return
            await asyncio.sleep(0.2)


async def sign_up_twice(system: Any) -> None:
    await update_soon(system, "ann", "ann")
    with pytest.raises(casty.DuplicateError):
        await update_soon(system, "stranger", "ann")


@pytest.mark.extended
@pytest.mark.parametrize("down", [None, "n3", "n1"])
@pytest.mark.parametrize(
    ("old", "new", "names"),
    [
        (Person, RenamedPerson, ["by_address"]),
        (UniquePerson, Person, []),
        (UniquePerson, RenamedPerson, ["by_address"]),
        (UniquePerson, SharingPerson, ["by_email"]),
    ],
    ids=["add", "remove", "rename", "loosen"],
)
@pytest.mark.slow_except("add-None", "remove-n3", "rename-n1", "loosen-n3")
async def test_changing_an_index_causes_no_lasting_outage(
    cluster: Cluster, old: type[Person], new: type[Person], names: list[str], down: str | None
) -> None:
    """[ACTOR-118] Writes succeed under every leader at each stage of a rolling deploy that changes an index.

    Variants keep n3 down throughout, or kill n1 once it is upgraded.
    """
    kinds = dict.fromkeys(NAMES, old)
    system = await cluster.start(3, lambda member: member.replicate("person", kinds[str(member.node_id)]))
    written = 0

    async def write_under_each_leader() -> None:
        nonlocal written
        for leader in sorted(cluster.systems):
            await system.transfer_leadership(leader)
            await update_soon(system, written, str(written))
            written += 1

    await write_under_each_leader()
    if down == "n3":
        await cluster.kill(down)
    for name in sorted(cluster.systems):
        kinds[name] = new
        await cluster.restart(name)
        await write_under_each_leader()
        if name == down:
            await system.transfer_leadership(name)
            await cluster.kill(name)
            await asyncio.sleep(5)
            await write_under_each_leader()
    await asyncio.sleep(3)
    member = cluster.systems["n2"]
    assert {name: each.state for name, each in status(member).items()} == dict.fromkeys(names, "complete")
    for name in names:
        assert store_of(member).data.count(IndexKeys("person", name).entries) == written


@pytest.mark.extended
@pytest.mark.parametrize(
    "stale", [(Person, Person), (RenamedPerson, Person), (Person, RenamedPerson), (SharingPerson, Person)]
)
async def test_a_stale_leader_neither_drops_nor_creates_an_index(
    cluster: Cluster, stale: tuple[type[Person], type[Person]]
) -> None:
    """[ACTOR-118], [ACTOR-119] A leader whose index declarations differ from the majority's neither drops nor
    creates an index, even for a type that has no actors.
    """
    kinds: dict[str, tuple[type[Person], type[Person]]] = dict.fromkeys(NAMES, (UniquePerson, Person))

    def setup(member: casty.DistributedActorSystem) -> None:
        for name, kind in zip(("person", "guest"), kinds[str(member.node_id)], strict=True):
            member.replicate(name, kind)

    system = await cluster.start(3, setup)
    kinds["n1"] = stale
    await cluster.restart("n1")
    await system.transfer_leadership("n1")
    await asyncio.sleep(3)
    assert list(status(cluster.systems["n2"])) == ["by_email", "by_tag"]
    await sign_up_twice(system)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("old", "new"), [(UniquePerson, Person), (Person, UniquePerson)], ids=["remove", "add"]
)
async def test_first_write_after_all_members_change_their_indexes_at_once_succeeds(
    cluster: Cluster, old: type[Person], new: type[Person]
) -> None:
    """[ACTOR-118] A write succeeds right after two of three members restart together with an index added or
    removed.

    The leader changes no index until it has passed its compatibility check, which waits a while for n3.
    """
    kind = old
    await cluster.start(3, lambda member: member.replicate("person", kind))
    async with cluster.connect() as client:
        await update(client, "ann", "ann")
        for name in NAMES:
            await cluster.kill(name)
        kind = new
        await asyncio.gather(cluster.restart("n1"), cluster.restart("n2"))
        await update(client, "bob", "bob")


class TagPerson(Person):
    """A version that has `by_tag` like `UniquePerson`, but not `by_email`."""

    @casty.index
    def by_tag(self) -> list[tuple[str, str]]:
        return [(tag, self.email) for tag in self.tags]


class EmailPerson(Person):
    """A version that has `by_email` like `UniquePerson`, but not `by_tag`."""

    @casty.unique_index
    def by_email(self) -> list[tuple[str]]:
        return [(self.email,)]


@pytest.mark.extended
async def test_a_leader_without_a_successor_refuses_writes_and_repairs(cluster: Cluster) -> None:
    """[ACTOR-118] A leader whose code lacks an index that the majority declares refuses to change its actors.

    The only member that declares all indexes, and so could take over, is down. Messages and `casty actors set`
    are refused until it returns.
    """
    kinds: dict[str, type[Person]] = dict.fromkeys(NAMES, UniquePerson)
    system = await cluster.start(3, lambda member: member.replicate("person", kinds[str(member.node_id)]))
    await update(system, "ann", "ann")
    kinds.update(n1=TagPerson, n2=EmailPerson)
    await cluster.restart("n1")
    await cluster.restart("n2")
    await system.transfer_leadership("n1")
    await cluster.kill("n3")
    await asyncio.sleep(3)
    with pytest.raises(casty.NotExecutedError, match=r"lacks the index person\.by_email"):
        await update(system, "stranger", "ann")
    with pytest.raises(ChangeRefusedError, match=r"lacks the index person\.by_email"):
        await command(system, """casty actors set person/ann email '"b"' --force""")
    await cluster.restart("n3")
    with pytest.raises(casty.DuplicateError):
        await update_soon(system, "stranger", "ann")


@pytest.mark.extended
async def test_a_new_unique_index_holds_from_a_cold_start_with_a_member_down(cluster: Cluster) -> None:
    """[ACTOR-119] A duplicate is refused even while two of three members are starting with a new unique index.

    No write slips in between the election and the creation of the index.
    """
    kind = Person
    system = await cluster.start(3, lambda member: member.replicate("person", kind))
    await update(system, "a", "a")
    for name in NAMES:
        await cluster.kill(name)
    kind = UniquePerson
    await asyncio.gather(cluster.restart("n1"), cluster.restart("n2"), sign_up_twice(system))
