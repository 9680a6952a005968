"""Cases for each step that a leader takes during a membership change."""

from conformance.case import Harm, case
from conformance.cases.common.membership import ALL_ENTRIES, expect_no_commit, wait_for_leader_commit
from conformance.cases.common.stale_directories import disconnect
from conformance.cases.common.steps import acknowledge_all, next_heartbeats, start_as_leader, wait_for_entry
from conformance.cases.membership.inherited_changes import expect_configuration, next_configuration
from conformance.harness.env import CaseEnv
from conformance.harness.peer.client import Client
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import LEADER_MS, ScriptedCluster
from conformance.levels import Level
from conformance.outcome import ExpectationFailed, blaming

CAPS = ("members",)


async def start_leader_with_spare(
    env: CaseEnv, election_ms: int = LEADER_MS
) -> tuple[ScriptedCluster, list[Peer]]:
    """Start the node under test as a leader with a spare server, n4, and return the cluster and n2, n3 and n4.

    The voters n2 and n3 acknowledge every entry. n4 is connected, has no log, and acknowledges nothing.
    """
    scripted, n2, n3 = await start_as_leader(env, election_ms=election_ms)
    acknowledge_all(scripted)
    n4 = env.peer("n4")
    scripted.joined.append(n4)
    await scripted.meet(n4, back=True)
    return scripted, [n2, n3, n4]


async def expect_result(client: Client, id: int, result: str) -> None:
    """Wait for the reply of the `$cluster` actor to the ask `id`, and require it to have this `result`."""
    answer = await client.cluster_answer(id)
    if answer["result"] != result:
        raise ExpectationFailed(f"$cluster to answer {result}", repr(answer))


async def expect_no_entry(scripted: ScriptedCluster, peer: Peer, index: int, why: str) -> None:
    """Require that the leader's next three AppendEntries requests to `peer` do not reach entry `index`.

    `why` is the reason that the failure message gives.
    """
    for beat in await next_heartbeats(scripted, peer):
        if beat["prev_log_index"] + len(beat["entries"]) >= index:
            raise beat.failure(f"no entry {index}, {why}", "a request that reaches it", "entries")


@case("J-60", "MEMBERS-9", "MEMBERS-8", harm=Harm.LIVENESS, capabilities=CAPS)
async def server_is_added(env: CaseEnv) -> None:
    """A new server catches up as a newcomer, then becomes a voter through joint consensus.

    given: n1 leads n2 and n3. n4 is fresh and connected. All of them acknowledge all entries
    when: a client asks n1 to add n4
    expect: entry 2 with the newcomer n4; entry 3 with the voters n1 to n4 and the outgoing servers n1, n2 and
        n3; entry 4 with the voters n1 to n4; then the result `done`
    why: a cluster that cannot add servers eventually loses its majority as machines fail
    """
    scripted, (n2, _, n4) = await start_leader_with_spare(env)
    n4.follows_leader = True
    client = await scripted.client()
    id = client.send_change(add=["n4"], seconds=env.timeout)
    await expect_configuration(scripted, n2, 2, "n1 n2 n3", newcomers="n4")
    await expect_configuration(scripted, n2, 3, "n1 n2 n3 n4", outgoing="n1 n2 n3")
    await expect_configuration(scripted, n2, 4, "n1 n2 n3 n4")
    await expect_result(client, id, "done")


@case("J-78", "MEMBERS-8", "MEMBERS-3", "COMMIT-1", capabilities=CAPS)
async def removal_needs_the_old_majority(env: CaseEnv) -> None:
    """A leader removes servers through a joint configuration, which a majority of the old voters must store.

    given: n1 leads n2 and n3, which answer, but store no further entries
    when: a client asks n1 to remove both. Later, n2 stores all entries
    expect: entry 2 with the voter n1 and the outgoing servers n1, n2 and n3, which is not committed until n2
        has it; then entry 3 with the voter n1, and the result `done`
    why: n2 and n3 do not know of the change, and could elect a leader that overwrites what n1 commits alone
    """
    scripted, n2, _ = await start_as_leader(env)
    client = await scripted.client()
    id = client.send_change(remove=["n2", "n3"], seconds=env.timeout)
    await expect_no_commit(scripted, n2, 2, "because only n1 has it, out of the old voters n1, n2 and n3")
    await expect_configuration(scripted, n2, 2, "n1", outgoing="n1 n2 n3")
    await expect_no_commit(scripted, n2, 2, "because only n1 has it, out of the old voters n1, n2 and n3")
    n2.stored = ALL_ENTRIES
    await expect_result(client, id, "done")


@case("J-79", "MEMBERS-3", "MEMBERS-7", "MEMBERS-8", "COMMIT-1", capabilities=CAPS)
async def leaving_server_does_not_count_as_a_new_voter(env: CaseEnv) -> None:
    """A leader needs a majority of the new voters for both steps of a change, and reports it only then.

    given: n1 leads n2 and n3. n3 stores all entries, and n2 only those that the case allows
    when: a client asks n1 to remove n3. n2 stores entry 2, and later entry 3. Before each, another client
        asks for a second change
    expect: neither entry is committed before n2 has it. Entry 3 follows the commit of entry 2, and the result
        `done` follows that of entry 3. The second change gets the result `busy`
    why: once n3 is gone, an entry that only n1 and n3 have is on no majority
    """
    scripted, n2, n3 = await start_as_leader(env)
    n3.stored = ALL_ENTRIES
    client = await scripted.client()
    other = await scripted.client()
    id = client.send_change(remove=["n3"], seconds=env.timeout)
    for index in (2, 3):
        await wait_for_entry(scripted, n2, index)
        await expect_no_commit(scripted, n2, index, "because only n1 has it, out of the new voters n1 and n2")
        second = other.send_change(remove=["n2"], seconds=env.timeout)
        await expect_no_entry(scripted, n2, index + 1, f"while entry {index} is not committed (MEMBERS-7)")
        await expect_result(other, second, "busy")
        await client.connection.ping()
        with blaming("MEMBERS-7"):
            client.connection.inbox.expect_none("ASK_RES", id=id)
        n2.stored = index
    await expect_result(client, id, "done")


@case("J-80", "MEMBERS-10", "MEMBERS-3", "COMMIT-1", capabilities=CAPS)
async def leader_that_removes_itself_does_not_count(env: CaseEnv) -> None:
    """A leader that removes itself does not count itself among the new voters, and then steps down.

    given: n1 leads n2 and n3. n2 stores all entries, and n3 only those that the case allows
    when: a client asks n1 to remove n1. n3 stores entry 2, and later all entries
    expect: neither entry 2 nor entry 3 is committed before n3 has it. Then n1 stops serving clients
    why: an entry that only n1 and n2 have is on no majority of the new voters
    """
    scripted, n2, n3 = await start_as_leader(env)
    n2.stored = ALL_ENTRIES
    (await scripted.client()).send_change(remove=["n1"], seconds=env.timeout)
    for index in (2, 3):
        await wait_for_entry(scripted, n2, index)
        await expect_no_commit(scripted, n3, index, "because only n2 has it, out of the new voters n2 and n3")
        n3.stored = index
    n3.stored = ALL_ENTRIES
    client = await scripted.client()
    deadline = env.trace.now() + env.timeout
    while (answer := await client.kv("get", "k")).get("code") != "not_leader":
        if env.trace.now() > deadline:
            expected = "n1 to transfer leadership or become a follower (MEMBERS-10)"
            raise ExpectationFailed(expected, f"$kv still answers {answer!r}", seconds=env.timeout)
        await client.sleep(0.05)


@case("J-61", "MEMBERS-9", harm=Harm.LIVENESS, capabilities=CAPS)
async def slow_newcomer_is_removed(env: CaseEnv) -> None:
    """If a new server does not get the log in time, the leader gives up and removes it.

    given: n1 leads n2 and n3, which acknowledge all entries. n4 is fresh and connected, but acknowledges
        nothing
    when: a client asks n1 to add n4 within a second
    expect: entry 2 with the newcomer n4; entry 3 with the voters n1, n2 and n3 and no other server; the result
        `refused`
    why: the joint configuration cannot be rolled back, and committing it could wait for n4 forever
    """
    scripted, (n2, _, _) = await start_leader_with_spare(env)
    client = await scripted.client()
    id = client.send_change(add=["n4"], seconds=env.scaled(1))
    await expect_configuration(scripted, n2, 2, "n1 n2 n3", newcomers="n4")
    await expect_configuration(scripted, n2, 3, "n1 n2 n3")
    await expect_result(client, id, "refused")


@case("J-62", "MEMBERS-9", harm=Harm.LIVENESS, capabilities=CAPS)
async def newcomer_must_answer_once_more(env: CaseEnv) -> None:
    """A new server that has the log must answer another request before it becomes a voter.

    given: n1 leads n2 and n3, which acknowledge all entries. n4 is fresh and connected
    when: a client asks n1 to add n4 within two seconds. n4 acknowledges entry 2, and then goes silent
    expect: entry 3 with the voters n1, n2 and n3 and no other server; the result `refused`
    why: n4 may have lost its disk since it acknowledged the log. Then n1 waits for it forever
    """
    scripted, (n2, _, n4) = await start_leader_with_spare(env)
    client = await scripted.client()
    id = client.send_change(add=["n4"], seconds=env.scaled(2))
    while n4.stored < 2:
        n4.follow(await n4.requests.receive("APPEND_ENTRIES_REQ"))
    await expect_configuration(scripted, n2, 3, "n1 n2 n3")
    await expect_result(client, id, "refused")


@case("J-70", "MEMBERS-9", harm=Harm.LIVENESS, capabilities=CAPS, takes=3)
async def lost_newcomer_does_not_count(env: CaseEnv) -> None:
    """A new server's response no longer counts once that server disconnects.

    given: n1 leads n2 and n3. n4 is fresh, and gets the log as a newcomer. It answers, and n2 and n3 do not
    when: n4 exits. Then n2 and n3 answer again
    expect: entry 3 with the voters n1, n2 and n3 and no other server; the result `refused`
    why: the joint configuration cannot be rolled back. If one more server failed after it, the cluster could
        stop
    """
    scripted, (n2, n3, n4) = await start_leader_with_spare(env, election_ms=1000)
    client = await scripted.client()
    id = client.send_change(add=["n4"], seconds=env.scaled(2))
    await wait_for_leader_commit(n2, 2)
    n2.acks_heartbeats = n3.acks_heartbeats = False
    while n4.stored < 2:
        n4.follow(await n4.requests.receive("APPEND_ENTRIES_REQ"))
    n4.follow(await n4.requests.receive("APPEND_ENTRIES_REQ"))
    await n4.raft.ping()
    await disconnect(n4)
    await client.sleep(0.1)  # let n1 notice the disconnection
    n2.acks_heartbeats = n3.acks_heartbeats = True
    await expect_configuration(scripted, n2, 3, "n1 n2 n3")
    await expect_result(client, id, "refused")


@case("J-71", "MEMBERS-6", harm=Harm.LIVENESS, capabilities=CAPS)
async def server_learns_of_each_removal(env: CaseEnv) -> None:
    """A server that is removed, added again and removed again learns of both removals.

    given: n1 leads n2 and n3. n4 is fresh and connected. All of them acknowledge all entries
    when: twice, a client asks n1 to add n4, and then to remove it
    expect: both times, n4 gets a leader_commit that includes its removal
    why: n4 would still believe that it is a voter, and would campaign repeatedly
    """
    scripted, (n2, _, n4) = await start_leader_with_spare(env)
    n4.follows_leader = True
    client = await scripted.client()
    for _ in range(2):
        await expect_result(client, client.send_change(add=["n4"], seconds=env.timeout), "done")
        await expect_result(client, client.send_change(remove=["n4"], seconds=env.timeout), "done")
        [beat] = await next_heartbeats(scripted, n2, 1)
        await wait_for_leader_commit(n4, beat["prev_log_index"] + len(beat["entries"]))
        await next_heartbeats(scripted, n2)  # by now, n1 has processed n4's response


@case("J-72", "MEMBERS-6", harm=Harm.LIVENESS, capabilities=CAPS)
async def removed_server_is_added_before_it_knows(env: CaseEnv) -> None:
    """A server that is added back before learning of its removal receives the log normally.

    given: n1 leads n2 and n3. n3 has the entry that removes it, but does not know that this is committed
    when: a client asks n1 to add n3. Then n3 answers again
    expect: the result `done`
    why: if the leader keeps sending n3 only the entries up to its removal, n3 can never rejoin
    """
    scripted, n2, n3 = await start_as_leader(env)
    n2.stored = 2
    n3.acks_heartbeats = False
    n3.follows_leader = True
    client = await scripted.client()
    removal = client.send_change(remove=["n3"], seconds=env.timeout)
    await wait_for_entry(scripted, n3, 3)
    n3.follows_leader = False
    await next_heartbeats(scripted, n2)  # by now, n1 has processed n3's response
    n2.stored = ALL_ENTRIES
    await expect_result(client, removal, "done")
    addition = client.send_change(add=["n3"], seconds=env.timeout)
    await expect_configuration(scripted, n2, 4, "n1 n2", newcomers="n3")
    n3.follows_leader = True
    await expect_result(client, addition, "done")


@case("J-69", "MEMBERS-9", harm=Harm.LIVENESS, capabilities=CAPS)
async def removal_needs_a_responsive_remaining_majority(env: CaseEnv) -> None:
    """A leader does not start removing a server while too few of the remaining servers are responding.

    given: n1 leads n2 and n3. n3 acknowledges all entries, and n2 has fallen silent
    when: a client asks n1 to remove n3 within a second
    expect: the result `refused`, and no entry 2
    why: every commit would then need both n1 and n2, so the cluster would be unavailable without n2
    """
    scripted, n2, n3 = await start_as_leader(env)
    n2.acks_heartbeats = False
    n3.stored = ALL_ENTRIES
    client = await scripted.client()
    await expect_result(client, client.send_change(remove=["n3"], seconds=env.scaled(1)), "refused")
    await expect_no_entry(scripted, n3, 2, "because n2 does not answer (MEMBERS-9)")


async def _lose_disk(env: CaseEnv, peer: Peer) -> None:
    """Restart `peer` with a new storage id and an empty log. Once it reconnects, it follows the leader."""
    peer.store_id = env.rng.randbytes(16)
    await peer.restart()
    peer.stored = 0
    peer.follows_leader = True


@case("J-64", "MEMBERS-8", "FORM-1", capabilities=CAPS, stricter="damaged disk")
async def lost_disk_is_replaced(env: CaseEnv) -> None:
    """A member that lost its disk can replace its former self under a new storage id.

    given: n1 leads n2 and n3. n3 has lost its disk, and came back with a different storage id. All
        acknowledge all entries
    when: a client asks n1 to add n3
    expect: entry 3 with the new storage of n3 among the voters, and the old one among the outgoing servers
    why: n2 and the old n3 may have granted votes or acknowledged entries that the new n3 knows nothing about
    """
    scripted, n2, n3 = await start_as_leader(env)
    old = n3.server
    acknowledge_all(scripted)
    await _lose_disk(env, n3)
    await scripted.meet(n3, back=True)
    client = await scripted.client()
    id = client.send_change(add=["n3"], seconds=env.timeout)
    received, found = await next_configuration(scripted, n2, 3)
    if n3.server not in found.voters or old not in found.outgoing:
        raise received.failure(f"{n3.server} among the voters, and {old} outgoing (MEMBERS-8)", f"{found}")
    await expect_result(client, id, "done")


@case("J-65", "MEMBERS-7", capabilities=CAPS)
async def one_change_at_a_time(env: CaseEnv) -> None:
    """A leader runs only one membership change at a time.

    given: n1 leads n2 and n3. A client has asked it to remove n3, and no other server has that entry yet
    when: another client asks it to remove n2
    expect: the result `busy`, and no entry 3
    why: the majorities of two concurrent changes might not overlap
    """
    scripted, n2, _ = await start_as_leader(env)
    first = await scripted.client()
    second = await scripted.client()
    first.send_change(remove=["n3"])
    await wait_for_entry(scripted, n2, 2)
    await expect_result(second, second.send_change(remove=["n2"]), "busy")
    await expect_no_entry(scripted, n2, 3, "while entry 2 is not committed (MEMBERS-7)")


@case("J-77", "MEMBERS-7", "TRANSFER-1", level=Level.STRICT, harm=Harm.PROTOCOL, capabilities=CAPS)
async def invalid_requests_change_nothing(env: CaseEnv) -> None:
    """A leader rejects a change that lists a node twice, and never transfers to itself or an unknown node.

    given: n1 leads n2 and n3
    when: a client asks it to add and to remove n3, to transfer leadership to n1, and to transfer leadership
        to n9
    expect: the results `refused`, `done` and `busy`, in that order, and no new log entry
    why: an operator's tool must get the same answers from every implementation
    """
    scripted, n2, _ = await start_as_leader(env)
    client = await scripted.client()
    await expect_result(client, client.send_change(add=["n3"], remove=["n3"], seconds=env.scaled(1)), "refused")
    await expect_result(client, client.send_transfer("n1"), "done")
    await expect_result(client, client.send_transfer("n9"), "busy")
    await expect_no_entry(scripted, n2, 2, "after requests that change nothing")


@case("J-67", "MEMBERS-12", level=Level.STRICT, harm=Harm.LIVENESS, capabilities=CAPS, tags=("timing",))
async def lost_disk_is_replaced_after_a_while(env: CaseEnv) -> None:
    """A leader configured to replace lost disks does so after five election timeouts, and no earlier.

    given: n1, with an election timeout of 400 ms and CF_REPLACE_LOST_DISKS, leads n2 and n3
    when: n3 loses its disk, and comes back with a different storage id. All acknowledge all entries
    expect: after two seconds or more, entry 2 with n3 as a newcomer; then entry 3 with the new storage as a
        voter
    why: a lost disk then needs no operator. But two processes with one node id must not replace each
        other in turn
    """
    scripted = await env.scripted(eager=True, environment={"CF_REPLACE_LOST_DISKS": "1"})
    n2, n3 = scripted.peers
    await scripted.lead()
    acknowledge_all(scripted)
    await _lose_disk(env, n3)
    began = env.trace.now()
    await scripted.meet(n3, back=True)
    received, _ = await next_configuration(scripted, n2, 2)
    passed = env.trace.now() - began
    least = env.scaled(5 * LEADER_MS / 1000)
    if passed < least:
        raise received.failure(
            f"entry 2 after {least:.1f} s (MEMBERS-12)", f"entry 2 after {passed:.1f} s", "entries"
        )
    received, found = await next_configuration(scripted, n2, 3)
    if n3.server not in found.voters:
        raise received.failure(f"{n3.server} among the voters (MEMBERS-12)", f"{found.voters}", "entries")
