"""Cases for a leader whose follower has lost entries that it acknowledged (LEADER-7, LEADER-10)."""

from conformance.case import Harm, case
from conformance.cases.common.leaders import requests_until_stored
from conformance.cases.common.membership import expect_uncommitted, wait_for_leader_commit
from conformance.cases.common.stale_directories import expect_stale, restart_follower
from conformance.cases.common.steps import next_heartbeats, start_as_leader, wait_for_entry
from conformance.harness.env import CaseEnv
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster
from conformance.outcome import ExpectationFailed, Skip


async def expect_lost_log_detected(scripted: ScriptedCluster, peer: Peer) -> None:
    """Restart the follower `peer` as if it had lost its log, and require the leader to drop it (LEADER-10)."""
    received = await restart_follower(scripted, peer)
    if not 0 < received["prev_log_index"] <= peer.stored:
        wanted = f"AppendEntries after an entry from 1 to {peer.stored}, which {peer.node_id} has acknowledged"
        raise received.failure(f"{wanted} (LEADER-7)", f"{received['prev_log_index']}", "prev_log_index")
    peer.answer(received, success=False, match_index=0, conflict_index=1)
    await received.connection.expect_closed(
        f"the connection to {peer.node_id}, which lost entries, to be closed"
    )


@case("R-51", "LEADER-10", harm=Harm.DURABILITY, stricter="damaged disk")
async def follower_with_lost_entries_is_excluded(env: CaseEnv) -> None:
    """A member that lost entries which it had acknowledged to this leader is refused and not counted.

    given: n1 is the leader. n2 acknowledged all entries, and has restarted
    when: n2 rejects the first AppendEntries, reporting a shorter log than it had acknowledged. Then it
        reconnects without restarting, and a client sends a command. n3 is alive but acknowledges nothing new
    expect: n1 closes n2's connection, sending at most ERROR STALE_DATA, and does not answer its next hello. The
        command is committed only when n3 has it
    why: n2's data directory is stale. Its vote could elect a leader that lacks the lost entries
    """
    scripted, n2, n3 = await start_as_leader(env)
    for peer in (n2, n3):
        peer.acknowledge(await wait_for_entry(scripted, peer, 1))
    await expect_lost_log_detected(scripted, n2)
    errors = [each for connection in n2.connections for each in connection.inbox.all if each.kind == "ERROR"]
    for error in errors:
        if error["code"] != "STALE_DATA":
            raise error.failure("ERROR STALE_DATA", str(error["code"]), "code")
    await expect_stale(scripted, n2)
    n2.acks_heartbeats = n3.acks_heartbeats = True
    client = await scripted.client()
    client.send_ask("$kv", {"op": "put", "key": "k", "value": 1})
    await wait_for_entry(scripted, n3, 2)
    await next_heartbeats(scripted, n3)
    client.connection.inbox.expect_none("ASK_RES")
    n3.acknowledge(await wait_for_entry(scripted, n3, 2))
    await client.connection.receive("ASK_RES")


@case("R-59", "LEADER-10", "LEADER-7", harm=Harm.DURABILITY, stricter="damaged disk")
async def follower_is_excluded_again(env: CaseEnv) -> None:
    """A member that lost its log is excluded again after its next restart.

    given: n1 is the leader. n2 acknowledged all entries and restarted without its log, so n1 disconnected it
    when: n2 restarts once more, and again rejects the first AppendEntries
    expect: that request still starts after the entries that n2 originally acknowledged, and n1 disconnects n2
        again
    why: n2 may have granted a vote that it has forgotten. Another restart does not change that
    """
    scripted, n2, _ = await start_as_leader(env)
    for _ in range(2):
        await expect_lost_log_detected(scripted, n2)


@case("R-60", "LEADER-7", "COMMIT-1", harm=Harm.DURABILITY, stricter="damaged disk")
async def acknowledgements_of_earlier_boots_do_not_count(env: CaseEnv) -> None:
    """A restarted follower's earlier acknowledgments do not count until it confirms them.

    given: n1 leads four others. n2 acknowledges entry 2, and then restarts
    when: n2 is silent, and n3 acknowledges entry 2; later n4 does, too
    expect: n1 commits entry 2 only once n4 has acknowledged it
    why: n2 may have come back on a stale data directory, without the entry
    """
    scripted = await env.scripted(5, eager=True)
    n2, n3, n4, _ = scripted.peers
    await scripted.lead()
    client = await scripted.client()
    n2.stored = 2
    client.send_ask("$kv", {"op": "put", "key": "k", "value": 1})
    await (await wait_for_entry(scripted, n2, 2)).connection.ping()
    await restart_follower(scripted, n2)
    n3.stored = 2
    await expect_uncommitted(scripted, n3, 2, "because only n1 and n3, of five voters, are known to have it")
    n4.stored = 2
    await wait_for_leader_commit(n3, 2)


@case("R-52", "LEADER-10", "LEADER-6", harm=Harm.LIVENESS)
async def late_refusal_is_ignored(env: CaseEnv) -> None:
    """A leader ignores the rejection of a request that it sent before an acknowledgment arrived.

    given: n1 is the leader. Two pipelined AppendEntries requests are in flight to n2
    when: n2 acknowledges the first and then refuses the second, with a hint that its log is shorter
    expect: n2's connections stay open, and n1 sends the entries after the acknowledged ones
    why: on two connections the second request may arrive first; a healthy member must not be excluded
    """
    scripted, n2, n3 = await start_as_leader(env)
    client = await scripted.client()
    client.send_ask("$kv", {"op": "put", "key": "k2", "value": 2})
    first = await wait_for_entry(scripted, n2, 2)
    n2.acks_heartbeats = False
    n3.acknowledge(await wait_for_entry(scripted, n3, 2))
    client.send_ask("$kv", {"op": "put", "key": "k3", "value": 3})
    n3.acknowledge(await wait_for_entry(scripted, n3, 3))
    await next_heartbeats(scripted, n3)
    later = (each for each in n2.requests.all if each.get("prev_log_index") == 2 and each["entries"])
    if (second := next(later, None)) is None:
        raise Skip("the node does not pipeline requests, which is allowed")
    n2.requests.skip()
    n2.acknowledge(first)
    n2.answer(second, success=False, match_index=0, conflict_index=2)
    async for received in requests_until_stored(env, n2, 3):
        n2.follow(received)
    if n2.raft.closed.is_set():
        raise ExpectationFailed("n2's connections to stay open", f"closed: {n2.raft.closed_how}")
