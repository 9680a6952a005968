"""Members with different application versions: which commands enter the log, and what each error says.

Each version is represented by its own class, and these classes share one name on the wire.
"""

import contextlib
import enum
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgpack
import pytest

from casty import (
    DistributedActorSystem,
    NotExecutedError,
    SerializationError,
    StorageError,
    UnusableStorageError,
)
from casty.raft import configuration
from casty.raft.types import Configuration
from casty.raft_host.members.schemas import MemberSchemas
from casty.wire import messages
from casty.wire.member_schema import CALLBACK, Schema
from tests.cluster.harness import (
    BOUND,
    append,
    cluster,
    durable,
    leader_of,
    node,
    others,
    until,
    within,
)
from tests.raft_host.harness import raft_of
from tests.raft_host.inside import raft_host_of
from tests.support.actors import Total


@dataclass(frozen=True)
class Pay1:
    amount: int


@dataclass(frozen=True)
class Pay2:
    amount: int
    note: str = ""


@dataclass(frozen=True)
class Refund:
    amount: int


class Kind1(enum.Enum):
    CARD = "card"


class Kind2(enum.Enum):
    CARD = "card"
    CASH = "cash"


class Rights1(enum.Flag):
    READ = 1


class Rights2(enum.Flag):
    READ = 1
    WRITE = 2


class Ledger:
    """A state machine that counts all commands, and lists those that this process has applied."""

    def __init__(self) -> None:
        self.count = 0
        self.seen: list[Any] = []

    def apply(self, command: Any) -> None:
        self.seen.append(command)
        self.count += 1

    def snapshot(self) -> bytes:
        return self.count.to_bytes()

    def restore(self, data: bytes) -> None:
        self.count = int.from_bytes(data)


OLD: Mapping[str, type] = {"shop.Pay": Pay1, "shop.Kind": Kind1, "shop.Rights": Rights1}
NEW: Mapping[str, type] = {"shop.Pay": Pay2, "shop.Kind": Kind2, "shop.Rights": Rights2, "shop.Refund": Refund}


def with_ledger(each: DistributedActorSystem, types: Mapping[str, type]) -> Ledger:
    ledger = Ledger()
    for name, cls in types.items():
        each.register_type(cls, name)
    each.set_apply_callback(ledger.apply)
    each.set_snapshot_callbacks(ledger.snapshot, ledger.restore)
    return ledger


async def append_on(each: DistributedActorSystem, command: object) -> None:
    """Make `each` the leader, and commit `command` there."""
    await within(each.wait_ready())
    if not each.is_leader:
        await within(each.transfer_leadership(each.node_id))
    assert await each.append_command(command, timeout=BOUND)


async def told(nodes: list[DistributedActorSystem]) -> None:
    """Wait until each of `nodes` knows which command types the other members can currently decode."""
    known = [raft_host_of(each).schemas for each in nodes]
    schemas = {each.node_id: own.here for each, own in zip(nodes, known, strict=True)}
    await until(
        lambda: all(
            own.knows_all and all(schema == schemas[name] for name, schema in own.members.items())
            for own in known
        )
    )


async def mixed(nodes: list[DistributedActorSystem]) -> tuple[DistributedActorSystem, DistributedActorSystem]:
    """Give the leader the new version and the followers the old one. Return the leader and a follower."""
    leader = await leader_of(nodes)
    for each in nodes:
        with_ledger(each, NEW if each is leader else OLD)
    await told(nodes)
    return leader, others(nodes, leader)[0]


@pytest.mark.parametrize(
    ("command", "why"),
    [
        (Refund(1), "shop.Refund (n.: no such type; n.: no such type)"),
        (Pay2(1, "tea"), "shop.Pay (n.: no field 'note'; n.: no field 'note')"),
        ({(Kind2.CARD,): {"x": Pay2(1, "tea")}}, "shop.Pay"),
        (Kind2.CASH, "shop.Kind (n.: no member 'CASH'; n.: no member 'CASH')"),
        (Rights2.READ | Rights2.WRITE, "shop.Rights (n.: no member 'WRITE'; n.: no member 'WRITE')"),
    ],
    ids=repr,
)
async def test_a_command_that_some_member_cannot_read_is_not_appended(command: object, why: str) -> None:
    """REQUEST-6: The error names the nodes, the type and the field."""
    async with cluster() as nodes:
        leader, _ = await mixed(nodes)
        await append_on(leader, "ready")
        last = leader.commit_index
        with pytest.raises(SerializationError, match=why.replace("(", r"\(").replace(")", r"\)")):
            await append_on(leader, command)
        await append_on(leader, [Kind2.CARD, Rights2.READ])
        assert leader.commit_index == last + 1


async def test_a_new_field_is_left_out_for_old_members_while_it_has_its_default() -> None:
    """REQUEST-6, COMMIT-6: Omitting the field lets new members work alongside old ones."""
    async with cluster() as nodes:
        new = nodes[0]
        ledgers = [with_ledger(each, NEW if each is new else OLD) for each in nodes]
        await told(nodes)
        for _ in range(3):
            await append_on(new, [Pay2(1), {Kind2.CARD: (Pay2(2),)}])
        old = [Pay1(1), {Kind1.CARD: (Pay1(2),)}]
        await until(lambda: [ledger.seen for ledger in ledgers[1:]] == [[old] * 3] * 2)
        assert ledgers[0].seen == [[Pay2(1), {Kind2.CARD: (Pay2(2),)}]] * 3


@pytest.mark.extended
async def test_absent_member_counts_with_what_it_last_advertised(tmp_path: Path) -> None:
    """REQUEST-6: A member that is down still blocks commands that it could not decode, until it returns
    with the new version.
    """
    async with cluster(each=durable(tmp_path)) as nodes:
        leader = await leader_of(nodes)
        away, third = others(nodes, leader)
        for each in nodes:
            with_ledger(each, OLD if each is away else NEW)
        await told(nodes)
        await append_on(leader, Pay1(1))
        await away.shutdown()
        with pytest.raises(SerializationError, match=rf"shop.Refund \({away.node_id}: no such type\)"):
            await append_on(third, Refund(1))
        options = durable(tmp_path)(nodes.index(away))
        async with node(leader, **options) as back:
            with_ledger(back, NEW)
            await back.wait_ready(BOUND)
            await told([leader, third, back])
            await append_on(third, Refund(1))


@pytest.mark.extended
async def test_member_halts_at_a_command_from_a_newer_version_and_reports_both_schemas(
    tmp_path: Path,
) -> None:
    """COMMIT-5, COMMIT-6: A member that cannot decode a command, for example after a rollback, halts
    while the others continue.
    """
    async with cluster(each=durable(tmp_path)) as nodes:
        for each in nodes:
            with_ledger(each, NEW)
        back, *rest = nodes
        await append_on(rest[0], Pay2(1, "tea"))
        await back.shutdown()
        old = node(rest[0], **durable(tmp_path)(0))
        with_ledger(old, OLD)
        async with old:
            with pytest.raises(StorageError, match="fields 'amount', 'note', and the class has 'amount'"):
                await within(old.wait_ready())
        await append(rest, "tea")


@pytest.mark.extended
@pytest.mark.parametrize("tells_callback", [False, True])
async def test_members_without_a_store_accept_commands_but_not_replicated_actors(
    tells_callback: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """REQUEST-6: If members lack a store, as other implementations may, an ask fails with no effect and
    names those members.
    """
    readable = Schema(frozenset({CALLBACK}), None).encode() if tells_callback else None
    monkeypatch.setattr(MemberSchemas, "readable", readable)
    monkeypatch.setattr(MemberSchemas, "checksum", lambda self: 0)
    async with cluster() as nodes:
        leader = await leader_of(nodes)
        seen: list[object] = []
        for each in nodes:
            each.set_apply_callback(seen.append)
            each.replicate("sum", Total)
        assert await within(leader.append_command({"a": 1}))
        await until(lambda: seen == [{"a": 1}] * 3)
        for each in nodes:
            with pytest.raises(
                NotExecutedError, match=r"not supported by n., n.|the leader, n., does not support"
            ):
                await each.ref("sum", Total).ask(1, timeout=0.5)
        raft = raft_of(leader)
        assert raft.log.entry(raft.log.last_index).data == b"\xc1\xc0\x81\xa1a\x01"


PAY1: Mapping[str, type] = {"shop.Pay": Pay1}
PAY2: Mapping[str, type] = {"shop.Pay": Pay2}


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "before", "meanwhile", "after"),
    [
        (PAY1, {**PAY1, "shop.Refund": Refund}, Pay1(1), (Pay1(1), Pay1(1)), Refund(1)),
        (PAY1, PAY2, Pay1(1), (Pay1(1), Pay2(1)), Pay2(1, "tea")),
        (PAY2, PAY1, Pay2(1, "tea"), (Pay2(1), Pay1(1)), Pay1(1)),
        ({**PAY1, "shop.Refund": Refund}, PAY1, Refund(1), (Pay1(1), Pay1(1)), Pay1(1)),
    ],
    ids=["add a type", "add a field with a default", "remove a field", "remove a type"],
)
async def test_new_commands_are_introduced_by_rolling_upgrade(
    old: Mapping[str, type],
    new: Mapping[str, type],
    before: object,
    meanwhile: tuple[object, object],
    after: object,
    tmp_path: Path,
) -> None:
    """REQUEST-6, COMMIT-6: The test follows operations/upgrade.md while all members append commands."""
    async with cluster(each=durable(tmp_path)) as nodes, contextlib.AsyncExitStack() as stack:
        for each in nodes:
            with_ledger(each, old)
        await told(nodes)
        await append_on(nodes[0], before)
        await until(lambda: {each.last_applied for each in nodes} == {nodes[0].commit_index})
        for each in nodes:  # after a snapshot, no member reads the old commands again
            await within(each.create_snapshot())
        ledgers: list[Ledger] = []
        for number in range(3):
            await nodes[number].shutdown()
            nodes[number] = node(nodes[number - 1], **durable(tmp_path)(number))
            ledgers.append(with_ledger(nodes[number], new))
            await stack.enter_async_context(nodes[number])
            await nodes[number].wait_ready(BOUND)
            await told(nodes)
            for at, each in enumerate(nodes):
                await append_on(each, meanwhile[at <= number])
        for each in nodes:
            await append_on(each, after)
        await until(lambda: [ledger.count for ledger in ledgers] == [1 + 3 * 3 + 3] * 3)


async def test_a_member_does_not_go_back_to_an_earlier_version_of_the_protocol(tmp_path: Path) -> None:
    """MEMBERS-13: A downgrade is refused even if all members attempt it.

    The fake version 3 only adds its number to each configuration.
    """
    with pytest.MonkeyPatch.context() as later:
        later.setattr(configuration, "VERSION", 3)
        later.setattr("casty.raft.leader.encode_configuration", _of_version_3)
        async with cluster(each=durable(tmp_path)) as nodes:
            assert await within((await leader_of(nodes)).append_command(1))
    old = node(**durable(tmp_path)(0))
    with pytest.raises(UnusableStorageError, match="uses version 3 of the protocol; this server speaks only 2"):
        await old.serve()


def _of_version_3(plain: Configuration) -> bytes:
    """Encode a configuration as the fake protocol version 3 would."""
    data: bytes = msgpack.packb({**msgpack.unpackb(configuration.encode_configuration(plain)), "version": 3})
    return data


async def test_nodes_of_a_later_version_can_join_this_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """HELLO-13: Later versions announce version 2 together with the newest version that they speak."""
    plain = messages._hello_payload
    monkeypatch.setattr(
        messages, "_hello_payload", lambda hello: msgpack.packb({**msgpack.unpackb(plain(hello)), "newest": 3})
    )
    async with cluster() as nodes:
        assert await within((await leader_of(nodes)).append_command(1))


@pytest.mark.parametrize("later", [Pay1, Pay2])
async def test_a_field_with_its_default_does_not_prevent_a_rollback(tmp_path: Path, later: type) -> None:
    """COMMIT-8: The rollback works even though all members had the field when the command was appended."""
    async with node(size=1, node_id="n1", persistence_dir=tmp_path) as new:
        with_ledger(new, NEW)
        await append_on(new, [Pay2(5)])
    async with node(size=1, node_id="n1", persistence_dir=tmp_path) as old:
        ledger = with_ledger(old, {"shop.Pay": later})
        await old.wait_ready(BOUND)
    assert ledger.seen == [[later(5)]]
