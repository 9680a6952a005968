"""Members with different versions of a program: which commands enter the log, and what each error says.

A class per version stands for the versions of one module: they have the same name on the wire.
"""

from __future__ import annotations

import contextlib
import enum
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import msgpack
import pytest

from casty import (
    DistributedActorSystem,
    NotExecutedError,
    SerializationError,
    StateMachine,
    StorageError,
    UnusableStorageError,
)
from casty.cluster.admin import status
from casty.log import divergence
from casty.log.compatibility import Compatibility
from casty.raft import configuration
from casty.raft.types import Configuration, Index
from casty.wire import messages
from tests.cluster.harness import (
    BOUND,
    client,
    cluster,
    durable,
    leader_of,
    meshed,
    node,
    others,
    until,
    within,
)


@dataclass(frozen=True)
class Pay1:
    amount: int


@dataclass(frozen=True)
class Pay2:
    amount: int
    note: str = ""


@dataclass(frozen=True)
class PayWithKey:
    amount: int
    key: UUID = field(default_factory=uuid4)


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


class Ledger(StateMachine[Any, int]):
    """Counts the commands, and keeps those that it has seen itself."""

    def __init__(self) -> None:
        self.count = 0
        self.seen: list[Any] = []

    def apply(self, command: Any, at: object) -> int:
        self.seen.append(command)
        self.count += 1
        return self.count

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
    each.replicate("ledger", ledger)
    return ledger


async def executed(each: DistributedActorSystem, command: object, to: str = "ledger") -> Any:
    """The result of a command, also on a machine with much else to do."""
    return await each.execute(command, to=to, timeout=BOUND)


async def mixed(nodes: list[DistributedActorSystem]) -> tuple[DistributedActorSystem, DistributedActorSystem]:
    """Gives the leader the new version and the others the old one. Returns the leader and one of the others."""
    leader = await leader_of(nodes)
    for each in nodes:
        with_ledger(each, NEW if each is leader else OLD)
    return leader, others(nodes, leader)[0]


@pytest.mark.parametrize(
    ("command", "why"),
    [
        (Refund(1), "shop.Refund (n.: no such type; n.: no such type)"),
        (Pay2(1, "tea"), "shop.Pay (n.: no field 'note'; n.: no field 'note')"),
        ({(Kind2.CARD,): {"x": Pay2(1, "tea")}}, "shop.Pay"),
        (Kind2.CASH, "shop.Kind (n.: no value 'cash'; n.: no value 'cash')"),
        (Rights2.READ | Rights2.WRITE, "shop.Rights (n.: no flag 2; n.: no flag 2)"),
    ],
    ids=repr,
)
async def test_a_command_that_some_member_cannot_read_is_not_appended(command: object, why: str) -> None:
    """REQUEST-6: the error names the nodes, the type and the field."""
    async with cluster() as nodes:
        leader, _ = await mixed(nodes)
        await executed(leader, "ready")
        last = leader.commit_index
        with pytest.raises(SerializationError, match=why.replace("(", r"\(").replace(")", r"\)")):
            await executed(leader, command)
        assert await executed(leader, [Kind2.CARD, Rights2.READ]) == 2
        assert leader.commit_index == last + 1


async def test_a_new_field_is_left_out_for_old_members_while_it_has_its_default() -> None:
    """REQUEST-6, COMMIT-6: so new members can work beside old ones, with any leader."""
    async with cluster() as nodes:
        new = nodes[0]
        ledgers = [with_ledger(each, NEW if each is new else OLD) for each in nodes]
        for leader in nodes:
            await within(leader.transfer_leadership(leader.node_id))
            await executed(new, [Pay2(1), {Kind2.CARD: (Pay2(2),)}])
        old = [Pay1(1), {Kind1.CARD: (Pay1(2),)}]
        await until(lambda: [ledger.seen for ledger in ledgers[1:]] == [[old] * 3] * 2)
        assert ledgers[0].seen == [[Pay2(1), {Kind2.CARD: (Pay2(2),)}]] * 3


async def test_the_leader_checks_commands_of_other_nodes() -> None:
    """REQUEST-6: an old member may execute what the new ones can read. A client knows no members."""
    async with cluster() as nodes, client(nodes[0], node_id="c") as outside:
        _, old = await mixed(nodes)
        await meshed(*nodes, outside)
        assert await executed(old, Pay1(1)) == 1
        outside.register_type(Pay2, "shop.Pay")
        with pytest.raises(SerializationError, match=r"shop.Pay \(n.: no field 'note'"):
            await executed(outside, Pay2(1, "tea"))


async def test_a_member_that_is_away_counts_with_what_it_told_last(tmp_path: Path) -> None:
    """REQUEST-6: it will come back. After it has come back with the new version, the command is appended."""
    async with cluster(each=durable(tmp_path)) as nodes:
        leader = await leader_of(nodes)
        away, third = others(nodes, leader)
        for each in nodes:
            with_ledger(each, OLD if each is away else NEW)
        await executed(leader, Pay1(1))
        await away.shutdown()
        with pytest.raises(SerializationError, match=rf"shop.Refund \({away.node_id}: no such type\)"):
            await executed(third, Refund(1))
        options = durable(tmp_path)(nodes.index(away))
        async with node(leader, **options) as back:
            with_ledger(back, NEW)
            await back.wait_ready(BOUND)
            assert await executed(third, Refund(1)) == 2


async def test_a_member_that_finds_a_newer_command_ends_its_part_and_shows_both_shapes(tmp_path: Path) -> None:
    """COMMIT-5: for example if one member goes back to the old version. The others continue."""
    async with cluster(each=durable(tmp_path)) as nodes:
        for each in nodes:
            with_ledger(each, NEW)
        back, *rest = nodes
        await executed(rest[0], Pay2(1, "tea"))
        await back.shutdown()
        old = node(rest[0], **durable(tmp_path)(0))
        with_ledger(old, OLD)
        with pytest.raises(StorageError, match="'amount', 'note' in the command, and 'amount' on this node"):
            await within(old.serve())
        assert await executed(rest[0], "tea") == 2


async def test_a_state_machine_must_be_on_all_members() -> None:
    """REQUEST-6: `execute` waits a moment for a new one, because members get theirs one after the other."""
    async with cluster() as nodes:
        leader = await leader_of(nodes)
        for each in nodes:
            with_ledger(each, {})
        await executed(leader, 1)
        leader.replicate("new", Ledger())
        with pytest.raises(NotExecutedError, match=r"no state machine 'new' on n., n."):
            await leader.execute(1, to="new", timeout=2)
        first, second = others(nodes, leader)
        for each in (leader, first):
            each.replicate("newer", Ledger())
        call = executed(leader, 1, "newer")
        second.replicate("newer", Ledger())
        assert await call == 1


async def test_members_of_older_versions_get_commands_without_a_header(monkeypatch: pytest.MonkeyPatch) -> None:
    """REQUEST-6: they tell nothing. `append_command` works as before, `execute` names them."""
    monkeypatch.setattr(Compatibility, "readable", None)
    async with cluster() as nodes:
        leader = await leader_of(nodes)
        seen: list[object] = []
        for each in nodes:
            each.set_apply_callback(seen.append)
        assert await within(leader.append_command({"a": 1}))
        await until(lambda: seen == [{"a": 1}] * 3)
        assert leader._parts.raft_host.raft is not None
        assert leader._parts.raft_host.raft.log.entry(Index(leader.commit_index)).data == b"\x81\xa1a\x01"
        with pytest.raises(NotExecutedError, match=r"newer version of Casty on n., n."):
            await leader.execute(1, timeout=2)


PAY1: Mapping[str, type] = {"shop.Pay": Pay1}
PAY2: Mapping[str, type] = {"shop.Pay": Pay2}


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
async def test_members_get_new_commands_one_after_the_other(
    old: Mapping[str, type],
    new: Mapping[str, type],
    before: object,
    meanwhile: tuple[object, object],
    after: object,
    tmp_path: Path,
) -> None:
    """REQUEST-6, COMMIT-6: the steps of change-commands.md. Meanwhile all members execute commands."""
    async with cluster(each=durable(tmp_path)) as nodes, contextlib.AsyncExitStack() as stack:
        for each in nodes:
            with_ledger(each, old)
        count = await executed(nodes[0], before)
        await until(lambda: {each.last_applied for each in nodes} == {nodes[0].commit_index})
        for each in nodes:  # removing needs it: no member reads the old commands again
            await within(each.create_snapshot())
        for number in range(3):
            await nodes[number].shutdown()
            nodes[number] = node(nodes[number - 1], **durable(tmp_path)(number))
            with_ledger(nodes[number], new)
            await stack.enter_async_context(nodes[number])
            await nodes[number].wait_ready(BOUND)
            for at, each in enumerate(nodes):
                count += 1
                assert await executed(each, meanwhile[at <= number]) == count
        for each in nodes:
            count += 1
            assert await executed(each, after) == count


async def test_a_member_with_another_state_says_so(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """REQUEST-7: one ERROR names the node, the entry and the command, and `casty status` shows it."""
    monkeypatch.setattr(divergence, "SECONDS", 0)
    async with cluster() as nodes:
        ledgers = [with_ledger(each, PAY1) for each in nodes]
        leader = await leader_of(nodes)
        wrong = others(nodes, leader)[0]
        ledgers[nodes.index(wrong)].count = 7
        for _ in range(3):
            await executed(leader, Pay1(1))
        await until(lambda: wrong._parts.raft_host.health.difference)
        same = f"(Pay1) was not the same on {wrong.node_id} as on {leader.node_id}"
        assert wrong._parts.raft_host.health.difference.endswith(same)
        assert status(wrong._parts.raft_host)["difference"] == wrong._parts.raft_host.health.difference
        assert [each._parts.raft_host.health.difference for each in nodes if each is not wrong] == ["", ""]
        assert caplog.text.count("the states differ") == 1


async def test_a_member_does_not_go_back_to_an_earlier_version_of_the_protocol(tmp_path: Path) -> None:
    """MEMBERS-13: not even if all members do. Here version 3 only adds its number to each configuration."""
    with pytest.MonkeyPatch.context() as later:
        later.setattr(configuration, "VERSION", 3)
        later.setattr("casty.raft.leader.encode_configuration", _of_version_3)
        async with cluster(each=durable(tmp_path)) as nodes:
            assert await within((await leader_of(nodes)).append_command(1))
    old = node(**durable(tmp_path)(0))
    with pytest.raises(UnusableStorageError, match="uses version 3 of the protocol; this server speaks only 2"):
        await old.serve()


def _of_version_3(plain: Configuration) -> bytes:
    """The data of an entry with that configuration."""
    data: bytes = msgpack.packb({**msgpack.unpackb(configuration.encode_configuration(plain)), "version": 3})
    return data


async def test_nodes_of_a_later_version_can_join_this_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """HELLO-13: they say version 2 and the newest one that they speak."""
    plain = messages._hello_payload
    monkeypatch.setattr(
        messages, "_hello_payload", lambda hello: msgpack.packb({**msgpack.unpackb(plain(hello)), "newest": 3})
    )
    async with cluster() as nodes:
        assert await within((await leader_of(nodes)).append_command(1))


@pytest.mark.parametrize("later", [Pay1, Pay2])
async def test_a_field_with_its_default_does_not_prevent_a_rollback(tmp_path: Path, later: type) -> None:
    """COMMIT-8: although all members had the field when the command was appended."""
    async with node(size=1, node_id="n1", persistence_dir=tmp_path) as new:
        with_ledger(new, NEW)
        await executed(new, [Pay2(5)])
    async with node(size=1, node_id="n1", persistence_dir=tmp_path) as old:
        ledger = with_ledger(old, {"shop.Pay": later})
        await old.wait_ready(BOUND)
    assert ledger.seen == [[later(5)]]
