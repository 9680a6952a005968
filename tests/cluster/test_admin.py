"""Membership changes and leadership transfer through the public API."""

import asyncio
import shutil
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

import casty.testing
from casty import ChangeRefusedError, CommitUncertainError, SystemStoppedError
from casty.storage.files import FileStorage
from casty.testing import Cluster
from tests.cluster.harness import (
    BOUND,
    Recorder,
    append,
    cluster,
    durable,
    meshed,
    node,
    others,
    until,
    within,
)
from tests.network.inside import identity_of
from tests.support import thread_event


def voters(system: Any) -> list[str]:
    return [member.node_id for member in system.members if member.role == "voter"]


def has_vote(system: Any) -> bool:
    """Return whether the cluster's member list has this node, identified by its storage id, as a voter."""
    store_id = identity_of(system).store_id
    return any(member.role == "voter" and member.storage_id == store_id for member in system.members)


def is_settled(system: Any) -> bool:
    """Return whether this node is a voter and no membership change is in progress."""
    return has_vote(system) and all(member.role == "voter" for member in system.members)


@pytest.mark.extended
async def test_any_node_can_add_and_remove_members() -> None:
    """MEMBERS-8, MEMBERS-9: New nodes catch up before they vote. Even a non-member node can request
    a change.
    """
    async with (
        cluster() as nodes,
        node(nodes[0], node_id="n4") as n4,
        node(nodes[0], node_id="n5") as n5,
        node(nodes[0], node_id="client", member=False) as client,
    ):
        machines = [Recorder(each) for each in (n4, n5)]
        await append(nodes, 1)
        await within(n4.change_members(["n4", "n5"]))
        await until(lambda: voters(n4) == ["n1", "n2", "n3", "n4", "n5"])  # n4 may learn of it late
        await within(client.change_members(remove=["n1", "n2"]))
        await until(lambda: voters(n5) == ["n3", "n4", "n5"])
        await append([nodes[2], n4, n5], 2)
        await until(lambda: all(machine.commands == [1, 2] for machine in machines))


async def test_new_voter_has_the_role_incoming_during_joint_consensus() -> None:
    """MEMBERS-3, MEMBERS-9: A node that is being added is listed as "newcomer", then "incoming", and
    finally "voter".
    """
    async with cluster(1, heartbeat_interval=0.05, election_timeout=0.5) as (n1,), node(n1, node_id="n2"):
        change = asyncio.ensure_future(n1.change_members(["n2"]))
        roles: dict[str, None] = {}
        while not change.done():
            await asyncio.sleep(0)  # each step waits for n2, so it spans several loop iterations
            roles |= {member.role: None for member in n1.members if member.node_id == "n2"}
        await change
        assert [*roles] == ["newcomer", "incoming", "voter"]


async def test_a_leader_waits_for_a_new_node_to_connect() -> None:
    """A request to add a node that has not started yet is retried until that node connects."""
    async with cluster(1, heartbeat_interval=0.05, election_timeout=0.5) as (n1,):
        change = asyncio.ensure_future(n1.change_members(["n2"]))
        async with node(n1, node_id="n2"):
            await within(change)
            assert voters(n1) == ["n1", "n2"]


async def test_the_leader_can_remove_itself() -> None:
    """MEMBERS-10: Another voter becomes the leader, and the cluster keeps committing commands."""
    async with cluster() as nodes:
        leader = await append(nodes, 1)
        name = identity_of(leader).node_id
        await within(leader.change_members(remove=[name]))
        rest = others(nodes, leader)
        await until(lambda: any(each.is_leader for each in rest))
        await append(rest, 2)
        assert not leader.is_leader
        assert voters(rest[0]) == [identity_of(each).node_id for each in rest]


@pytest.mark.extended
async def test_a_member_that_lost_its_disk_is_added_again(tmp_path: Path) -> None:
    """MEMBERS-6, MEMBERS-8: The node receives the log at once, but votes only after a membership change."""
    async with cluster(each=durable(tmp_path)) as nodes:
        leader = await append(nodes, 1)
        lost = others(nodes, leader)[0]
        name = identity_of(lost).node_id
        await lost.shutdown()
        shutil.rmtree(tmp_path / name)
        back = node(leader, node_id=name, persistence_dir=tmp_path / name)
        machine = Recorder(back)
        async with back:
            await until(lambda: machine.commands == [1])
            listed = next(member for member in leader.members if member.node_id == name)
            assert not listed.is_connected
            assert listed.storage_id != identity_of(back).store_id
            await within(back.change_members([name]))
            await until(lambda: has_vote(back))


async def test_a_learner_has_the_log_and_no_vote_until_it_is_promoted() -> None:
    """MEMBERS-1, MEMBERS-3: The only voter can commit while the learner is down, so the learner has no vote."""
    async with cluster(1, heartbeat_interval=0.05, election_timeout=0.5) as (n1,):
        async with node(n1, node_id="n2") as n2:
            machine = Recorder(n2)
            await within(n1.change_members(learners=["n2"]))
            await append([n1, n2], 1)
            await until(lambda: machine.commands == [1])
            assert [(member.node_id, member.role) for member in n2.members] == [
                ("n1", "voter"),
                ("n2", "learner"),
            ]
            with pytest.raises(ChangeRefusedError, match="does not vote"):
                await n1.transfer_leadership("n2", timeout=0.2)
        await append([n1], 2)
        async with node(n1, node_id="n2", persistence_dir=None) as n2:
            await within(n2.change_members(["n2"]))
            assert voters(n2) == ["n1", "n2"]
            await within(n2.transfer_leadership("n2"))
            await within(n2.change_members(learners=["n1"]))
            assert voters(n2) == ["n2"]


@pytest.mark.extended
async def test_restarted_in_memory_member_becomes_a_voter_again_automatically() -> None:
    """MEMBERS-12, [ACTOR-38]: A restarted in-memory member is a new server, and is a voter once it is ready."""
    async with AsyncExitStack() as started, cluster() as nodes:
        await append(nodes, 1)
        for index in (0, 1):
            old = nodes[index]
            rest = others(nodes, old)
            name = identity_of(old).node_id
            await old.shutdown()
            nodes[index] = new = await started.enter_async_context(node(rest[0], node_id=name))
            await within(new.wait_ready())
            assert is_settled(new)
        await append(nodes, 2)


async def test_membership_change_times_out_if_the_leaders_disk_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A membership change times out with an unknown outcome if the leader's disk hangs."""
    write = FileStorage.write
    released = thread_event()

    def stopped(store: FileStorage, writes: Any) -> None:
        released.wait(BOUND)
        write(store, writes)

    async with cluster(1, each=durable(tmp_path)) as (alone,):
        await append([alone], 1)
        monkeypatch.setattr(FileStorage, "write", stopped)
        with pytest.raises(CommitUncertainError, match=r"after 0.05 s: node n1 has not finished"):
            await within(alone.change_members(["n1"], timeout=0.05))
        released.set()


@pytest.mark.parametrize(("is_sent", "error"), [(False, SystemStoppedError), (True, CommitUncertainError)])
async def test_shutdown_makes_a_membership_change_uncertain_only_if_it_was_sent(
    is_sent: bool, error: type[Exception]
) -> None:
    """A frozen leader may still execute a request that it has received, but a dead one has received none."""
    nodes = Cluster()
    system = await nodes.start(1)
    if is_sent:
        nodes.pause("n1")
    else:
        await nodes.kill("n1")
        await asyncio.sleep(1)
    change = asyncio.create_task(system.change_members(["n1"], timeout=60))
    await asyncio.sleep(0.1)
    await system.shutdown()
    with pytest.raises(error):
        await change


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"op": "change", "add": ["n1"], "learn": [], "remove": ["n1"], "seconds": 1.0}, "repeats a node id"),
        ({"op": "change", "remove": ["n1"]}, "supports these operations"),
        ({"op": "transfer", "to": 1}, "supports these operations"),
    ],
    ids=["repeated id", "missing fields", "wrong type"],
)
async def test_leader_refuses_a_malformed_request(fields: dict[str, object], reason: str) -> None:
    """The leader does not rely on the caller's validation, because the caller may be another program."""
    async with cluster(1) as (n1,), node(n1, node_id="client", member=False) as client:
        await meshed(n1, client)
        answer = await client.ref("$cluster", node="n1").ask(fields)
        assert answer["result"] == "refused"
        assert reason in answer["reason"]
        assert voters(n1) == ["n1"]


async def test_impossible_request_is_refused_with_a_reason() -> None:
    """An invalid membership change or leadership transfer raises an error and leaves the voters unchanged."""
    async with cluster() as nodes:
        await append(nodes, 1)
        with pytest.raises(ChangeRefusedError, match="nx is not connected to"):
            await nodes[0].change_members(["nx"], timeout=0.2)
        with pytest.raises(ChangeRefusedError, match="0 voters"):
            await nodes[0].change_members(remove=["n1", "n2", "n3"])
        with pytest.raises(ChangeRefusedError, match="nx is not connected"):
            await nodes[0].transfer_leadership("nx", timeout=0.2)
        with pytest.raises(ValueError, match="name each node once"):
            await nodes[0].change_members(["n1"], ["n1"])
        with pytest.raises(ValueError, match="a node id must be"):
            await nodes[0].change_members(["n 1"])
        assert voters(nodes[0]) == ["n1", "n2", "n3"]
    with pytest.raises(SystemStoppedError):
        await nodes[0].change_members()


@pytest.mark.extended
def test_refused_membership_change_is_a_definite_error_on_every_member() -> None:
    """Adding a node that does not exist raises `ChangeRefusedError`, rather than reporting an unknown
    outcome.
    """

    async def main() -> None:
        nodes = Cluster()
        await nodes.start(3)
        for name in nodes.systems:
            with pytest.raises(ChangeRefusedError, match="ghost"):
                await nodes.run_on(name, lambda system: system.change_members(add=["ghost"], timeout=1.0))

    casty.testing.run(main)


async def test_leadership_is_transferred_on_request_and_at_shutdown() -> None:
    """TRANSFER-1, TRANSFER-3"""
    async with cluster() as nodes:
        leader = await append(nodes, 1)
        target = others(nodes, leader)[0]
        await within(leader.transfer_leadership(target.node_id))
        assert target.is_leader
        await target.shutdown()
        rest = others(nodes, target)
        await until(lambda: any(each.is_leader for each in rest))


async def test_transfer_is_uncertain_if_the_caller_cannot_catch_up_in_time() -> None:
    """Leadership has moved by then, so the error must not say that nothing happened."""
    async with cluster() as nodes:
        leader = await append(nodes, 1)
        caller, target = others(nodes, leader)
        released = asyncio.Event()

        async def apply(command: object) -> None:
            await released.wait()

        caller.set_apply_callback(apply)
        with pytest.raises(CommitUncertainError, match="the old leader has stepped down, but"):
            await caller.transfer_leadership(target.node_id, timeout=1)
        assert target.is_leader
        released.set()


async def test_non_member_nodes_know_the_current_leader() -> None:
    """PEER-15."""
    async with cluster() as nodes, node(nodes[0], node_id="client", member=False) as client:
        await meshed(*nodes, client)
        leader = await append(nodes, 1)
        await until(lambda: client.leader_id == leader.node_id)
        await leader.shutdown()
        await until(lambda: client.leader_id in {each.node_id for each in others(nodes, leader)})
