"""Who gets into a cluster: unknown hosts, clusters that the seeds do not lead to, and second formations."""

import asyncio
import contextlib

import pytest

import casty
from casty.base import platform
from casty.network.joining import MetMember, is_own_seed, normalized_host
from casty.node.address import Address
from casty.raft_host.members import met_file
from tests.cluster.harness import BOUND, CLUSTER, client, free_port, node, until, within
from tests.network.test_formation import on_machine

HOME, OTHER, PUBLIC = "10.0.0.1", "10.0.0.2", "11.0.0.2"
SEED = f"{HOME}:8001"


async def why_not_ready(system, seconds=10):
    with pytest.raises(TimeoutError) as caught:
        await system.wait_ready(seconds)
    return str(caught.value)


async def beside_first_node(address, program, size=1, **options):
    """Run `program` on the machine at `address`, while a node runs at SEED."""

    async def first():
        async with node(host=HOME, port=8001, size=size, node_id="n1", **options) as n1:
            if size == 1:
                await n1.wait_ready(BOUND)
            await on_machine(address, program)

    await on_machine(HOME, first)


async def call():
    async with casty.connect([SEED], cluster=CLUSTER) as remote:
        await within(remote.wait_ready())


async def test_a_client_on_an_unknown_host_is_refused_with_the_fix_at_both_ends(caplog):
    """HELLO-19."""
    with pytest.raises(casty.HandshakeError, match=rf"{OTHER} is not the host of a seed.*insecure=True"):
        await beside_first_node(OTHER, call)
    assert any("closing" in line and OTHER in line and "insecure=True" in line for line in caplog.messages)
    assert "anyone who can reach it" not in caplog.text


@pytest.mark.extended
async def test_insecure_accepts_any_host_and_warns(caplog):
    """HELLO-19."""
    await beside_first_node(PUBLIC, call, insecure=True)
    assert "anyone who can reach it" in caplog.text


async def test_a_founder_at_a_private_address_needs_no_setting():
    """HELLO-19."""

    async def found():
        async with node(SEED, host=OTHER, size=2, node_id="n2") as n2:
            await n2.wait_ready(BOUND)
            await call()  # its host is known from now on

    await beside_first_node(OTHER, found, size=2)


@pytest.mark.parametrize(("address", "size"), [(PUBLIC, 2), (OTHER, 1)], ids=["public founder", "late member"])
async def test_any_other_member_on_an_unknown_host_is_refused(address, size):
    """HELLO-19."""

    async def join():
        async with node(SEED, host=address, size=2, node_id="n2") as n2:
            assert "add that host to the seeds" in await why_not_ready(n2)
            assert not n2.peers

    await beside_first_node(address, join, size=size)


async def test_a_founder_waits_for_a_silent_seed_and_says_so():
    """FORM-16: The seed's refusal counts as an answer, because it shows that the seed has no cluster."""
    port = free_port()
    async with node(f"127.0.0.1:{port}", size=1, node_id="n1") as n1:
        assert f"has not connected to its seed 127.0.0.1:{port}" in await why_not_ready(n1)
        async with node(port=port, node_id="spare", join_only=True):
            await until(lambda: n1.members)


@pytest.mark.extended
async def test_a_wiped_member_refuses_the_cluster_that_dials_it_and_remembers_that(tmp_path, caplog):
    """HELLO-20, FORM-16: It forms no cluster after its restart, until the old member returns empty."""
    ports = {"n1": free_port(), "n2": free_port()}

    def member(name, disk):
        seed = f"127.0.0.1:{ports['n1']}"
        return node(seed, port=ports[name], size=2, node_id=name, persistence_dir=tmp_path / disk / name)

    async with member("n2", "old") as n2:
        async with member("n1", "old") as n1:
            await asyncio.gather(n1.wait_ready(BOUND), n2.wait_ready(BOUND))
        async with member("n1", "new") as n1:
            for end in ("closing the connection", "refuses this node"):
                await until(
                    lambda end=end: any(end in line and "join_only" in line for line in caplog.messages)
                )
            assert not n1.peers

    async with member("n1", "new") as n1:
        async with node(n1, size=2, node_id="n3"):
            await until(lambda: n1.peers)
            assert "it has met n2 of an existing cluster" in await why_not_ready(n1)
        await asyncio.sleep(5)  # until n3 no longer counts as a founder
        async with member("n2", "new"):
            await n1.wait_ready(BOUND)


@pytest.mark.extended
async def test_a_non_member_of_a_stopped_cluster_does_not_prevent_formation():
    """FORM-16."""
    port = free_port()
    async with client(f"127.0.0.1:{port}", node_id="web") as web:
        async with node(port=port, size=1, node_id="n1"):
            await until(lambda: web.leader_id == "n1")
        async with node(port=port, size=2, node_id="n1") as n1:
            await asyncio.sleep(5)
            async with node(n1, size=2, node_id="n2"):
                await n1.wait_ready(BOUND)


@pytest.mark.extended
async def test_late_nodes_form_no_second_cluster_under_a_seed_that_belongs_to_the_first(tmp_path):
    """FORM-16."""
    async with client(node_id="seed") as seed:
        async with (
            node(seed, size=2, node_id="n1", persistence_dir=tmp_path / "n1"),
            node(seed, size=2, node_id="n2", persistence_dir=tmp_path / "n2"),
        ):
            await until(lambda: seed.leader_id)
        await asyncio.sleep(5)
        async with (
            node(seed, size=2, node_id="n3", persistence_dir=tmp_path / "n3") as n3,
            node(seed, size=2, node_id="n4", persistence_dir=tmp_path / "n4"),
        ):
            assert "its seed seed belongs to an existing cluster" in await why_not_ready(n3)


@pytest.mark.real_time
async def test_the_file_counts_only_for_its_cluster_name_unless_it_is_damaged(tmp_path):
    met = frozenset({MetMember("n2", "10.0.0.2:8001")})
    met_file.write(tmp_path, "shop", met)
    assert met_file.read(tmp_path, "shop") == met
    assert not met_file.read(tmp_path, "another")
    (tmp_path / met_file.FILE).write_text("[")
    assert "unreadable" in str(met_file.read(tmp_path, "another"))


@pytest.mark.parametrize(
    ("spelling", "host"),
    [("::ffff:11.0.0.1", "11.0.0.1"), ("2A00:0077:0:0:0:0:0:1", "2a00:77::1"), ("fe80::1%eth0", "fe80::1")],
)
def test_every_spelling_of_an_address_is_the_same_host(spelling, host):
    assert normalized_host(spelling) == host


def test_a_seed_on_loopback_at_the_own_port_is_the_node_itself():
    seed = Address("node1", 8001)
    assert is_own_seed(seed, ["127.0.1.1"], Address(HOME, 8001))
    assert not is_own_seed(seed, ["127.0.1.1"], Address(HOME, 8002))
    assert not is_own_seed(seed, ["127.0.1.1"], Address("127.0.0.1", 8001))
    assert not is_own_seed(seed, ["127.0.1.1", OTHER], Address(HOME, 8001))
    assert not is_own_seed(seed, [], Address(HOME, 8001))


@pytest.mark.extended
async def test_late_nodes_form_no_second_cluster_while_one_in_memory_is_cut_off():
    """FORM-16."""

    async def arrive_late():
        async with contextlib.AsyncExitStack() as stack:
            late = [
                await stack.enter_async_context(node(SEED, host=OTHER, port=port, node_id=f"n{port}"))
                for port in (8002, 8003, 8004)
            ]
            await until(lambda: all(each.leader_id == "n1" for each in late))
            network = platform.current().host.interface.network
            network.cut(HOME, OTHER)
            network.cut(OTHER, HOME)
            await asyncio.sleep(60)
            assert [each.leader_id for each in late] == [None] * 3
            assert "it has met n1 of an existing cluster" in await why_not_ready(late[0])

    await beside_first_node(OTHER, arrive_late, insecure=True)
