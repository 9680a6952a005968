"""The shard table, which assigns a distributed actor type's shards to hosts: its changes and its lifetime."""

import asyncio
import itertools
import random
from collections import Counter

import pytest

from casty import ActorFailedError
from casty.cli.main import main
from casty.replicated.protocol.shard_table import NO_OWNER, SHARDS, ShardTable, shard_of
from casty.testing import Cluster
from tests.cluster.harness import CLUSTER, node, until
from tests.sharding.inside import host_leases_of, status_of, tables_of, tell_built_in
from tests.sharding.rooms import DURATION, Journal, Where, host_of, room

ID = bytes(16)


def test_the_shard_of_a_key_is_its_crc_32() -> None:
    """SHARD-1: A key's shard is the low byte of its CRC-32, which is 0xCBF43926 for "123456789"."""
    assert shard_of("123456789") == 0x26


@pytest.mark.parametrize("seed", range(3))
def test_shards_settle_evenly_and_move_only_as_needed(seed: int) -> None:
    """SHARD-2: As hosts join and leave, an actor type's shards (groups of keys) stay evenly spread over them.

    A shard moves only to a host that joins or from one that leaves, and gets a higher fencing token.
    """
    draws = random.Random(seed)
    new_token = itertools.count(1).__next__
    table = ShardTable()
    for step in range(40):
        before = table
        if len(table.hosts) > 1 and draws.random() < 0.4:
            changed = draws.choice(sorted(table.hosts))
            table = table.without_host(changed)
        else:
            changed = f"n{step}"
            table = table.with_host(changed, new_token())
        table = table.with_free_shards_assigned(new_token)
        for host, quota in table.quotas().items():
            owned = [(number, table.tokens[number]) for number in range(SHARDS) if table.owners[number] == host]
            table = table.with_released(owned[quota:]).with_free_shards_assigned(new_token)
            assert table.with_released(owned[quota:]) == table, "a retried message must change nothing"
        counts = Counter(table.owners)
        assert counts == table.quotas()
        assert max(counts.values()) - min(counts.values()) <= 1
        for number, (old, new) in enumerate(zip(before.owners, table.owners, strict=True)):
            if old != new:
                assert changed in (old, new)
                assert table.tokens[number] > before.tokens[number]


async def test_invalid_messages_change_nothing(cluster: Cluster) -> None:
    """SHARD-1, SHARD-2: Bad messages to Casty's internal actors do not change where distributed actors run.

    Malformed messages and invalid lease names are refused, and messages with stale tokens are ignored.
    """
    system = await cluster.start(1, Journal().host)
    await host_of(room(system, "a"))
    before = tables_of(cluster.systems["n1"])
    token = before["room"].tokens[0]
    for message in (
        ["granted", "n9", 1],
        ["ended", "n1"],
        ["give up", [[0, token], [256, token]]],
        ["give up", [[-1, token]]],
        ["give up", [[0, token]] * 257],
        ["give up", "all"],
        ["leave", "n1"],
    ):
        with pytest.raises(ActorFailedError, match="ValueError"):
            await tell_built_in(system, "$shards/room", *message)
    for name in ("$host/room", "$host/room/n1", "$host//n9", "$host/$x/n9", "$host/a/b/n9"):
        with pytest.raises(ActorFailedError, match="invalid lease name"):
            await tell_built_in(system, f"$lease/{name}", "take", 0, "n9", ID, ID, 1000)
    await tell_built_in(system, "$shards/room", "leave", "n1", 0)
    await tell_built_in(system, "$shards/other", "give up", [[0, 0]])
    assert await tell_built_in(system, "$shards/other", "look") == [{}, [], [""] * 256, [0] * 256]
    assert tables_of(cluster.systems["n1"]) == before


@pytest.mark.extended
async def test_a_type_has_at_most_256_hosts(cluster: Cluster) -> None:
    """SHARD-2: The 257th host of an actor type is refused, and no lease is stored for it."""
    system = await cluster.start(1)

    async def join(name: str) -> None:
        await tell_built_in(system, f"$lease/$host/room/{name}", "take", 0, name, ID, ID, 60_000)

    await asyncio.gather(*(join(f"h{number}") for number in range(256)))
    with pytest.raises(ActorFailedError, match="already has 256 hosts"):
        await join("last")
    assert len(host_leases_of(cluster.systems["n1"])) == 256


async def test_the_table_outlives_a_crash_of_the_last_host_but_not_its_shutdown(cluster: Cluster) -> None:
    """[ACTOR-110] [ACTOR-114] SHARD-3: The shard table remains if its last host crashes, and is deleted if that
    host stops.

    Fencing tokens keep rising after the table was deleted.
    """
    system = await cluster.start(1)
    member = cluster.systems["n1"]
    host = await cluster.add_node(Journal().host)
    await host_of(room(system, "a"))
    assert status_of(cluster.systems[host]) == {"room": (256, 1)}
    await cluster.kill(host)
    await asyncio.sleep(2 * DURATION)
    assert set(tables_of(member)["room"].owners) == {NO_OWNER}
    await cluster.restart(host)
    _, old_token = await room(system, "a").ask(Where())
    await cluster.stop(host)
    assert not tables_of(member)
    await cluster.restart(host)
    _, token = await room(system, "a").ask(Where())
    assert token > old_token


async def test_revoking_a_hosts_lease_frees_its_shards(cluster: Cluster) -> None:
    """SHARD-2, REPAIR-5: Revoking a crashed node's lease removes it from an actor type's hosts at once."""
    system = await cluster.start(1)
    member = cluster.systems["n1"]
    host = await cluster.add_node(Journal().host)
    await host_of(room(system, "a"))
    await cluster.kill(host)
    ((name, token),) = host_leases_of(member).items()
    admin = system.ref("$replicas", node="n1")
    answer = await admin.ask({"op": "delete", "actor": "$shards/room", "start": b""})
    assert answer == {"done": 0, "next": None}
    assert await admin.ask({"op": "break", "name": name, "token": token}) == {"found": True}
    assert not host_leases_of(member)
    assert not tables_of(member)["room"].hosts


@pytest.mark.extended
@pytest.mark.real_time
async def test_an_operator_can_delete_only_a_table_without_hosts(capsys: pytest.CaptureFixture[str]) -> None:
    """[ACTOR-114] SHARD-3: `casty actors delete` removes a type's shard table only once no node hosts the type.

    The table records where the type's distributed actors run. A node hosts them until it releases its lease.
    """
    async with node(size=1, node_id="n1") as member:
        await member.wait_ready()
        await tell_built_in(member, "$shards/room", "look")
        lease = "$lease/$host/room/n9"
        token = await tell_built_in(member, lease, "take", 0, "n9", ID, ID, 600_000)
        delete = [
            "actors",
            "delete",
            "$shards/room",
            "--yes",
            "--seeds",
            str(member.listen),
            "--cluster",
            CLUSTER,
        ]
        assert await asyncio.to_thread(main, delete) != 0
        assert "still has 1 host" in capsys.readouterr().err
        await tell_built_in(member, lease, "release", token)
        assert "room" in tables_of(member)
        assert await asyncio.to_thread(main, delete) == 0
        await until(lambda: not tables_of(member))
