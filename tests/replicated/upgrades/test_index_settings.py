"""Every start compares the index entries, because a method may depend on more than its own code."""

import asyncio
import os
from pathlib import Path

import pytest

import casty
from casty import DistributedActorSystem, ReplicatedActor, ReplicatedContext
from casty.errors import UnusableStorageError
from casty.testing import Cluster

pytestmark = pytest.mark.extended


class CaseFoldingUser(ReplicatedActor[str]):
    def __init__(self) -> None:
        self.email = ""

    @casty.unique_index
    def by_email(self) -> list[tuple[str]]:
        return [(self.email.lower() if "IGNORE_CASE" in os.environ else self.email,)]

    async def receive(self, msg: str, ctx: ReplicatedContext[str]) -> None:
        self.email = msg


def setup(system: DistributedActorSystem) -> None:
    system.replicate("user", CaseFoldingUser)


@pytest.mark.parametrize("accept_unreadable", [False, True])
async def test_a_restart_is_refused_if_a_setting_has_changed_the_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, accept_unreadable: bool
) -> None:
    """[ACTOR-96], CHECK-2"""

    async def register(address: str) -> None:
        async with casty.embedded(tmp_path, setup, accept_unreadable=accept_unreadable) as system:
            await system.ref(address).ask("Sales@example.com")
            await asyncio.sleep(5)

    await register("user/first")
    monkeypatch.setenv("IGNORE_CASE", "1")
    with pytest.raises(UnusableStorageError, match=r"user/first.*by_email.*previous version and its settings"):
        await register("user/second")
    monkeypatch.delenv("IGNORE_CASE")
    with pytest.raises(casty.DuplicateError):
        await register("user/second")


async def test_a_member_whose_setting_changes_the_entries_stays_unready(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-96], CHECK-2: The whole cluster restarts with the same code."""
    system = await cluster.start(3, setup)
    await system.ref("user/first").ask("Sales@example.com")
    await asyncio.sleep(5)
    members = list(cluster.systems)
    for member in members:
        await cluster.kill(member)
    monkeypatch.setenv("IGNORE_CASE", "1")
    await asyncio.gather(*map(cluster.restart, members))
    await asyncio.sleep(10)
    assert all("by_email" in member.health().reason for member in cluster.systems.values())
    with pytest.raises(casty.CastyError) as raised:
        await system.ref("user/second").ask("Sales@example.com")
    assert raised.value.effect == "no"
