"""Clients, sessions and fencing tokens after their cluster is replaced by another."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest

from casty import DistributedActorSystem, NotExecutedError
from casty.base import platform
from casty.cli.main import main
from casty.network.cluster_binding import ClusterBinding
from casty.node.address import Address
from casty.raft.types import ClusterId, NodeId, StoreId
from casty.wire.messages import Hello
from tests.cluster.harness import BOUND, client, free_port, node, until
from tests.replicated import scripts
from tests.replicated.scripts import NOTES, Scripted

A = ClusterId(b"a" * 16)
B = ClusterId(b"b" * 16)
SEED = Address("seed", 1)


def member(port: int, directory: Path | None) -> DistributedActorSystem:
    system = node(size=1, node_id="n1", port=port, persistence_dir=directory)
    scripts.setup(system)
    return system


async def note(system: DistributedActorSystem, line: str, timeout: float = BOUND) -> None:
    await system.ref("it", Scripted).ask(scripts.note(line), timeout=timeout)


async def notes(system: DistributedActorSystem) -> list[str]:
    lines: list[str] = await system.ref("it", Scripted).ask(NOTES, timeout=BOUND)
    return lines


async def token(system: DistributedActorSystem) -> int:
    async with system.lease("x") as lease:
        return lease.token


async def recover(directory: Path) -> None:
    assert await asyncio.to_thread(main, ["recover", str(directory), "--new-cluster", "--yes"]) == 0


@pytest.mark.extended
@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_restored_cluster_issues_new_sessions_and_fencing_tokens(
    tmp_path: Path, has_snapshot: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-50], RESTORE-1, RESTORE-2, CLIENT-2: Fencing tokens increase even if one backup is
    restored twice.
    """
    port = free_port()
    old = tmp_path / "old"
    async with member(port, old) as n1:
        await note(n1, "first")
        assert not has_snapshot or await n1.create_snapshot()
        await note(n1, "second")
    for name in ("new", "newer"):
        shutil.copytree(old, tmp_path / name)
    async with client(f"127.0.0.1:{port}") as worker:
        async with member(port, old) as n1:
            await note(worker, "lost")
            tokens = [await token(n1)]
        await recover(tmp_path / "new")
        async with member(port, tmp_path / "new") as n1, client(n1) as other:
            for system, line in ((other, "b1"), (other, "b2"), (worker, "a")):
                await note(system, line)
            tokens.append(await token(n1))
            assert await notes(n1) == ["first", "second", "b1", "b2", "a"]
    assert "follows the cluster" in caplog.text
    await recover(tmp_path / "newer")
    async with member(port, tmp_path / "newer") as n1:
        assert tokens[0] < tokens[1] < await token(n1)


@pytest.mark.extended
async def test_fencing_tokens_rise_after_a_restart_in_memory() -> None:
    """[ACTOR-50]"""
    async with member(0, None) as n1:
        before = [await token(n1) for _ in range(20)]
    await asyncio.sleep(0.01)
    async with member(0, None) as n1:
        assert await token(n1) > max(before)


@pytest.mark.extended
async def test_fencing_tokens_rise_after_a_recovery_with_a_slow_clock(tmp_path: Path, monkeypatch) -> None:
    """[ACTOR-50], RESTORE-1"""
    async with member(0, tmp_path / "old") as n1:
        await note(n1, "first")
    await recover(tmp_path / "old")
    shutil.copytree(tmp_path / "old", tmp_path / "new")
    async with member(0, tmp_path / "old") as n1:
        lost = [await token(n1) for _ in range(20)]
    with monkeypatch.context() as patch:
        patch.setattr(type(platform.current()), "time", lambda self: 10.0**9)
        await recover(tmp_path / "new")
    async with member(0, tmp_path / "new") as n1:
        assert await token(n1) > max(lost)


@pytest.mark.extended
async def test_client_refuses_a_different_cluster_at_its_seed_address(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """CLIENT-1: The client sends nothing to the other cluster, and resumes when its own cluster returns."""
    port = free_port()
    async with client(f"127.0.0.1:{port}") as worker:
        async with member(port, tmp_path / "own"):
            await note(worker, "first")
        async with member(port, tmp_path / "other") as stranger:
            await until(lambda: "CLIENT-1" in caplog.text)
            with pytest.raises(NotExecutedError):
                await note(worker, "refused", timeout=1)
            assert await notes(stranger) == []
        async with member(port, tmp_path / "own") as own:
            await note(worker, "second")
            assert await notes(own) == ["first", "second"]


async def test_client_ignores_a_foreign_cluster_that_dials_it(caplog: pytest.LogCaptureFixture) -> None:
    """CLIENT-1: A cluster that remembers an earlier client's address cannot capture a new client there."""
    own_port = free_port()
    port = free_port()
    async with member(0, None) as other:
        async with client(other, port=port) as earlier:
            await note(earlier, "test")
        async with client(f"127.0.0.1:{own_port}", port=port) as worker:
            await until(lambda: "must connect to a configured seed" in caplog.text)
            async with member(own_port, None) as own:
                await note(worker, "payment")
                assert (await notes(own), await notes(other)) == (["payment"], ["test"])


async def test_client_opens_a_new_session_after_an_in_memory_cluster_restarts() -> None:
    """CLIENT-2: A restarted in-memory cluster does not know the client's session, so the client opens a new
    one.
    """
    port = free_port()
    async with client(f"127.0.0.1:{port}") as worker:
        async with member(port, None):
            await note(worker, "a1")
        async with member(port, None) as n1:
            for system, line in ((n1, "b1"), (n1, "b2"), (worker, "a2")):
                await note(system, line)
            assert await notes(n1) == ["b1", "b2", "a2"]


def hello(cluster_id: ClusterId, **fields: Any) -> Hello:
    return Hello(NodeId("n1"), "casty", StoreId(bytes(16)), bytes(16), "actor", "n1:1", 3, cluster_id, **fields)


@pytest.mark.parametrize(
    ("first", "second", "seed", "has_leader", "follows"),
    [
        (hello(A), hello(B), SEED, False, False),
        (hello(A), hello(B, ancestors=bytes(16) + A), SEED, False, True),
        (hello(A), hello(B, ancestors=A), None, False, False),
        (hello(A), hello(B, ancestors=A), SEED, True, False),
        (hello(A, ancestors=B), hello(B), SEED, False, False),
        (hello(A, volatile=True), hello(B, volatile=True), SEED, False, True),
        (hello(A), hello(B, volatile=True), SEED, False, False),
        (hello(A, volatile=True), hello(B), SEED, False, False),
    ],
)
def test_a_client_follows_only_a_successor_at_its_seeds(
    first: Hello, second: Hello, seed: Address | None, has_leader: bool, follows: bool
) -> None:
    """CLIENT-2: A client switches only to a successor cluster at a seed address, and never switches back."""
    binding = ClusterBinding()
    assert binding.meet(first, SEED, is_dialed=True, has_leader=False)
    assert binding.meet(second, seed, is_dialed=True, has_leader=has_leader) == follows
    assert binding.meet(first, SEED, is_dialed=True, has_leader=False) != follows
