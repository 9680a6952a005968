"""The built-in actor of a lease and its expiry, as a client in any language sees them."""

import asyncio
from enum import IntEnum
from typing import Any

import pytest

from casty import DistributedActorSystem
from casty.replicated.protocol.requests import FAILED, OK, QUERY, RENEW
from casty.serialization.packing import pack
from casty.testing import Cluster
from tests.replicated.inside import RawClient, hold_commits, now, stored, until

pytestmark = pytest.mark.extended

LEASES = b"a$lease/"
ID = bytes(16)


async def test_a_lease_is_taken_renewed_and_released(cluster: Cluster, raw: RawClient) -> None:
    """LEASE-1, LEASE-4: Renewal and release need the lease's token, and a released lease leaves nothing in the
    store.
    """
    assert await raw.lease("a", "look") is None
    token = await raw.take("a", 5000)
    assert await raw.lease("a", "look") == [token, "n9", b"s" * 16, b"b" * 16]
    assert await raw.take("a", 5000) == 0
    for each in (token + 1, 0, token):
        assert await raw.request(RENEW, "$lease/a", each) == (OK, pack(each == token))
        assert await raw.lease("a", "renew", each) == (each == token)
        assert await raw.lease("a", "release", each) == (each == token)
    assert await raw.request(RENEW, "$lease/a", token) == (OK, pack(False))
    assert await raw.lease("a", "renew", 0) is False
    assert not stored(cluster.systems[await cluster.leader()], LEASES)


async def test_only_a_later_boot_of_the_holder_takes_a_lease_at_once(raw: RawClient) -> None:
    """[ACTOR-52], LEASE-1."""
    token = await raw.take("a", 5000)
    assert await raw.take("a", 5000, seen=token) == 0
    assert await raw.take("a", 5000, seen=token, store=b"x", boot=b"c") == 0
    assert await raw.take("a", 5000, seen=token - 1, boot=b"c") == 0
    assert await raw.take("a", 5000, seen=token, boot=b"c") > token
    assert await raw.lease("a", "renew", token) is False


async def test_tokens_rise_through_deletions_and_within_one_batch(cluster: Cluster, raw: RawClient) -> None:
    """[ACTOR-50], LEASE-1: Each token is also at least the commit index, which keeps increasing across a
    restore.
    """
    await raw.open()
    index = cluster.systems[await cluster.leader()].commit_index
    tokens = await asyncio.gather(*(raw.take(f"{number}", 5000) for number in range(50)))
    for number, token in enumerate(tokens):
        if number >= 48:
            await raw.lease(f"{number}", "release", token)
    tokens.append(await raw.take("49", 5000))
    assert tokens == sorted(set(tokens))
    assert tokens[0] >= index


WRONG: list[list[Any]] = [
    [],
    ["take"],
    ["take", 0, "n1", ID, ID, 99],
    ["take", 0, "n1", ID, ID, 3_600_001],
    ["take", 0, "n1", b"", ID, 5000],
    ["take", 0, "n1", ID, b"", 5000],
    ["take", 0, "", ID, ID, 5000],
    ["renew", "1"],
    ["other", 1],
]


async def test_a_malformed_message_has_no_effect(cluster: Cluster, raw: RawClient) -> None:
    """LEASE-1: A client cannot end a lease with "expire", nor take one with a query."""
    for message in WRONG:
        assert (await raw.lease("a", *message)).startswith("ValueError"), message
    assert (await raw.request(QUERY, "$lease/a", pack(["take", 0, "n1", ID, ID, 5000]), None))[0] == FAILED
    token = await raw.take("a", 5000)
    assert (await raw.lease("a", "expire", token, 0)).startswith("ValueError")
    await raw.request(QUERY, "$lease/a", pack(["expire", token, 0]), None)
    assert await raw.lease("a", "renew", token) is True


class Millis(IntEnum):
    SECOND = 1000


async def test_lease_duration_of_a_user_defined_type_is_refused(cluster: Cluster, raw: RawClient) -> None:
    """LEASE-1: Every member must be able to decode the duration, even without the application's types."""
    for member in cluster.systems.values():
        member.register_type(Millis)
    response = await raw.message(await raw.open(), 1, "$lease/a", ["take", 0, "n1", ID, ID, Millis.SECOND])
    assert response.data.startswith(b"ValueError")
    assert await raw.take("a", 5000)


@pytest.mark.parametrize("changes_leader", [False, True])
async def test_the_leader_frees_a_lease_by_its_stored_duration(
    cluster: Cluster, system: DistributedActorSystem, raw: RawClient, changes_leader: bool
) -> None:
    """[ACTOR-52], LEASE-3: The lease expires even if nobody is waiting for it.

    A new leader does not restart the countdown.
    """
    await raw.take("long", 60_000)
    token = await raw.take("short", 400)
    await asyncio.sleep(0.3)
    renewed = now()
    await raw.request(RENEW, "$lease/short", token)
    if changes_leader:
        await asyncio.sleep(0.3)
        await system.transfer_leadership()
    await until(lambda: list(stored(cluster.systems["n1"], LEASES)) == [LEASES + b"long"])
    assert 0.5 < now() - renewed < 0.6


async def test_a_lease_is_not_freed_while_its_renewal_is_on_its_way(cluster: Cluster, raw: RawClient) -> None:
    """LEASE-3: The holder will compute its deadline from that renewal."""
    token = await raw.take("a", 400)
    await asyncio.sleep(0.4)
    await hold_commits(cluster)
    renewal = asyncio.create_task(raw.request(RENEW, "$lease/a", token))
    await asyncio.sleep(0.2)
    cluster.heal()
    assert await renewal == (OK, pack(True))
    await asyncio.sleep(0.1)
    assert await raw.take("a", 400) == 0
    await asyncio.sleep(0.6)
    assert await raw.take("a", 400) > token
