"""A server replaces a snapshot whose data on the disk is damaged."""

import errno
import json
from collections.abc import Callable
from functools import partialmethod
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from casty.storage.files import FileStorage
from tests.cluster.harness import BOUND, Cart, cluster, durable, leader_of, node, others, until
from tests.network.inside import identity_of, node_of
from tests.raft_host.harness import raft_of
from tests.raft_host.inside import raft_host_of


def flip_last_byte(file: Path) -> None:
    content = bytearray(file.read_bytes())
    content[-1] ^= 1
    file.write_bytes(content)


def remove_last_byte(file: Path) -> None:
    file.write_bytes(file.read_bytes()[:-1])


def make_empty(file: Path) -> None:
    file.write_bytes(b"")


@pytest.mark.extended
@pytest.mark.parametrize("later", [0, 3], ids=["nothing applied since", "later commands"])
@pytest.mark.parametrize("damage", [flip_last_byte, remove_last_byte, make_empty, Path.unlink])
async def test_a_follower_gets_a_new_snapshot_instead_of_a_damaged_one(
    tmp_path: Path, damage: Callable[[Path], None], later: int, caplog: pytest.LogCaptureFixture
) -> None:
    """STORE-28: The leader discovers the damage while it sends the snapshot."""
    async with cluster(each=durable(tmp_path)) as nodes:
        carts = {each: Cart(each) for each in nodes}
        leader = await leader_of(nodes)
        away = others(nodes, leader)[0]
        name = identity_of(away).node_id
        await away.shutdown()
        await put(leader, "before")
        assert await leader.create_snapshot()
        directory = tmp_path / identity_of(leader).node_id
        await until(lambda: len(list(directory.glob("*.snap"))) == 1)
        for number in range(later):
            await put(leader, number)
        damage(next(directory.glob("*.snap")))
        back = node(leader, persistence_dir=tmp_path / name)
        cart = Cart(back)
        async with back:
            await until(lambda: cart.state and cart.state == carts[leader].state)
        assert [line for line in caplog.messages if "the snapshot up to entry" in line and "damaged" in line]
        assert node_of(leader).failure.error is None


@pytest.mark.extended
@pytest.mark.parametrize("shortage", [OSError(errno.EMFILE, "Too many open files"), MemoryError()], ids=repr)
async def test_a_shortage_during_a_transfer_is_not_damage(
    tmp_path: Path, shortage: Exception, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster(each=durable(tmp_path)) as nodes:
        carts = {each: Cart(each) for each in nodes}
        leader = await leader_of(nodes)
        away = others(nodes, leader)[0]
        await away.shutdown()
        await put(leader, "before")
        assert await leader.create_snapshot()
        back = node(leader, persistence_dir=tmp_path / identity_of(away).node_id)
        cart = Cart(back)
        monkeypatch.setattr(raft_host_of(leader).snapshots, "read", Mock(side_effect=shortage))
        async with back:
            await until(lambda: "will be retried" in caplog.text)
            monkeypatch.undo()
            await until(lambda: cart.state == carts[leader].state)
    assert "is damaged" not in caplog.text


async def test_replacement_for_a_damaged_snapshot_may_have_different_bytes(tmp_path: Path) -> None:
    """STORE-28: The node accepts the replacement and restarts from it, because serializing one state
    twice can give different bytes.
    """
    made = count()

    class Counted(Cart):
        async def create(self) -> bytes:
            return json.dumps(self.state | {"made": next(made)}).encode()

    async with cluster(1, each=durable(tmp_path)) as (alone,):
        Counted(alone)
        await put(alone, "before")
        assert await alone.create_snapshot()
        raft = raft_of(alone)
        damaged = raft.snapshot
        assert damaged is not None
        await raft_host_of(alone)._snapshot_loader._replace(damaged, "its bytes are wrong")
        await until(lambda: raft.snapshot != damaged)
        await put(alone, "after")
    async with cluster(1, each=durable(tmp_path)) as (alone,):
        cart = Cart(alone)
        await until(lambda: cart.state == {"before": 1, "made": 1, "after": 1})


async def test_a_damaged_snapshot_is_replaced_before_it_is_needed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """STORE-28, STORE-17: The background scan of the files finds the damage, and a failed replacement is
    retried.
    """
    save, tries = FileStorage.save_snapshot, 0

    def saving(store: FileStorage, *snapshot: Any) -> Any:
        nonlocal tries
        tries += 1
        if tries == 2:
            raise OSError(28, "no space left on device")
        return save(store, *snapshot)

    monkeypatch.setattr(FileStorage, "save_snapshot", saving)
    monkeypatch.setattr(FileStorage, "scrub", partialmethod(FileStorage.scrub, pause_seconds=0.01))
    async with cluster(1, each=durable(tmp_path), scrub_rate=1 << 30) as (alone,):
        Cart(alone)
        await put(alone, "before")
        assert await alone.create_snapshot()
        (file,) = (tmp_path / "n1").glob("*.snap")
        content = file.read_bytes()
        flip_last_byte(file)
        await until(lambda: file.read_bytes() == content)
        assert tries >= 3


async def put(system: Any, key: object) -> None:
    assert await system.append_command({"key": str(key), "value": 1}, timeout=BOUND)
