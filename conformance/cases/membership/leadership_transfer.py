"""Cases for leadership transfer (TRANSFER-*)."""

import asyncio

from conformance.case import Harm, case
from conformance.cases.common.membership import ALL_ENTRIES, wait_for_leader_commit
from conformance.cases.common.steps import (
    acknowledge_all,
    commit_put,
    expect_exit,
    follow_n2,
    start_as_leader,
    start_eager_follower,
    start_n1,
    wait_for_entry,
    wait_for_timeout_now,
)
from conformance.harness.connection import Received
from conformance.harness.env import CaseEnv
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import entries
from conformance.levels import Level
from conformance.outcome import ExpectationFailed, Skip, blaming
from conformance.wire.message import message

CAPS = ("members",)


def send_timeout_now(peer: Peer, term: int) -> None:
    """Send TIMEOUT_NOW for `term` from `peer`, which tells the node under test to start an election at once."""
    peer.raft.send(message("TIMEOUT_NOW", peer.node_id, term=term))


@case("J-50", "TRANSFER-2", harm=Harm.LIVENESS)
async def follower_campaigns_at_once(env: CaseEnv) -> None:
    """A follower that receives TIMEOUT_NOW from its leader requests votes immediately, skipping pre-vote.

    given: n1 follows n2 in term 1, and its log ends at (2, 1)
    when: n2 sends TIMEOUT_NOW
    expect: VOTE_REQUEST in term 2 to n2 and n3, and no PRE_VOTE_REQUEST
    why: the others still hear the old leader, and would deny a pre-vote
    """
    scripted, n2, n3 = await follow_n2(env, entries(1))
    await asyncio.gather(n2.dialled(), n3.dialled())
    await scripted.fence(n2)  # a node that has not read their hellos yet would drop its vote requests
    send_timeout_now(n2, 1)
    for peer in (n2, n3):
        asked = await peer.requests.receive("PRE_VOTE_REQUEST", "VOTE_REQUEST")
        if asked.kind == "PRE_VOTE_REQUEST":
            raise asked.failure("VOTE_REQUEST without a pre-vote (TRANSFER-2)", "PRE_VOTE_REQUEST")
        asked.expect(term=2, last_log_index=2, last_log_term=1, formation=False, members=scripted.members)


@case("J-95", "TRANSFER-2", "VOTE-6", "VOTE-2")
async def successor_still_needs_a_quorum(env: CaseEnv) -> None:
    """A server that campaigns after TIMEOUT_NOW needs the same votes as any other candidate.

    given: n1 follows n2 in term 1
    when: n2 sends TIMEOUT_NOW, and nobody votes for n1. If n1 campaigns, n3 asks for its vote in the same term,
        before and after n1 restarts
    expect: no AppendEntries from n1, and no vote for n3. n1 may ignore TIMEOUT_NOW
    why: the old leader may vote for another server, and the term would have two leaders
    """
    scripted, n2, n3 = await follow_n2(env)
    await asyncio.gather(n2.dialled(), n3.dialled())
    send_timeout_now(n2, 1)
    client = await scripted.client()
    for _ in range(2):  # The node syncs its vote before it asks, and may sync again before it leads.
        await scripted.fence(n2)
        await client.sleep(env.scaled(0.2))
    if not any(request.kind == "VOTE_REQUEST" for request in n3.requests.all):
        raise Skip("the node does not campaign after TIMEOUT_NOW")
    with blaming("VOTE-6"):
        n3.requests.expect_none("APPEND_ENTRIES_REQ")
    for restarts in (False, True):
        if restarts:
            await scripted.restart()
        with blaming("VOTE-2"):
            (await n3.ask(n3.request_vote(2, (1, 1), scripted.members))).expect(vote_granted=False)


@case("J-57", "TRANSFER-2", "MEMBERS-5", harm=Harm.LIVENESS)
async def server_without_a_log_does_not_take_over(env: CaseEnv) -> None:
    """A server that has no log yet ignores TIMEOUT_NOW.

    given: n1 has voted for n2 and follows it, but has no entry
    when: n2 sends TIMEOUT_NOW, and then entry 1
    expect: no VOTE_REQUEST, and n1 accepts entry 1 in the same term
    why: campaigning could only restart cluster formation, which the others have already completed
    """
    scripted, n2, n3 = await start_n1(env)
    await scripted.meet(back=True)
    scripted.term = 1
    vote = n2.request_vote(1, (0, 0), scripted.members, formation=True)
    (await n2.ask(vote)).expect(vote_granted=True)
    (await n2.ask(n2.append(1, (0, 0)))).expect(success=True)
    send_timeout_now(n2, 1)
    await scripted.replicate(n2, (0, 0), [scripted.first_entry])
    n3.requests.expect_none("VOTE_REQUEST")


@case("J-53", "TRANSFER-3", level=Level.STRICT, harm=Harm.LIVENESS)
async def leader_transfers_leadership_before_shutdown(env: CaseEnv) -> None:
    """A leader transfers leadership before a graceful shutdown.

    given: n1 leads n2 and n3, which have its whole log
    when: it receives SIGTERM, and its chosen successor campaigns
    expect: TIMEOUT_NOW in its term to n2 or n3; then it exits with status 0
    why: otherwise the others wait for an election timeout at each planned restart
    """
    scripted, n2, n3 = await start_as_leader(env)
    acknowledge_all(scripted)
    exit_task = asyncio.create_task(scripted.node.terminate(env.timeout))
    env.closing.callback(exit_task.cancel)
    peer, received = await wait_for_timeout_now(n2, n3)
    received.expect(term=scripted.term)
    peer.request(peer.request_vote(scripted.term + 1, (1, scripted.term), scripted.members))
    expect_exit(await exit_task, 0, "after SIGTERM (LAUNCH-4)")


@case("J-54", "TRANSFER-1", capabilities=CAPS, harm=Harm.LIVENESS)
async def successor_needs_the_whole_log(env: CaseEnv) -> None:
    """During a leadership transfer, the leader rejects commands and waits for its successor to catch up.

    given: n1 leads n2 and n3. n3 lacks the last entry
    when: a client asks n1 to transfer leadership to n3, and then to put a value. Later n3 acknowledges the
        entry, and campaigns when it is asked
    expect: the put definitely has no effect. TIMEOUT_NOW follows the acknowledgment. n1 grants its vote,
        follows n3, and answers done
    why: n3 cannot win without the entry, and never catches up if new entries keep arriving
    """
    scripted, n2, n3 = await start_as_leader(env, election_ms=1000)
    client = await scripted.client()
    await commit_put(scripted, client, n2, 2)
    id = client.send_transfer("n3")
    await client.sleep(0.05)  # two requests of one client may overtake each other
    answer = await client.kv("put", "k", value=1)
    if answer["ok"] or not answer["definite"]:
        raise ExpectationFailed(
            "$kv put to be refused, definite true, during the transfer (TRANSFER-1)", f"{answer}"
        )
    await scripted.fence(n3)
    n3.requests.expect_none("TIMEOUT_NOW")
    n3.stored = 2
    await n3.requests.receive("TIMEOUT_NOW", term=scripted.term)
    last = (2, scripted.term)
    scripted.term += 1
    (await n3.ask(n3.request_vote(scripted.term, last, scripted.members))).expect(vote_granted=True)
    await scripted.replicate(n3, last, [])
    result = await client.cluster_answer(id)
    if result["result"] != "done":
        raise ExpectationFailed("$cluster to answer done, because n3 leads (TRANSFER-1)", repr(result))


@case("J-58", "TRANSFER-1", capabilities=CAPS, harm=Harm.LIVENESS)
async def transfer_waits_for_the_whole_log_to_commit(env: CaseEnv) -> None:
    """A leadership transfer waits until the entire log is committed, even if the successor is up to date.

    given: n1 leads four others. Of these, only n2 has the last entry
    when: a client asks n1 to transfer leadership to n2. Later n3 acknowledges the entry, too
    expect: TIMEOUT_NOW to n2, but only after n3's acknowledgment
    why: the client that waits for the entry would not learn its outcome
    """
    election = round(1000 * env.settings.scale)
    scripted = await env.scripted(5, launch=env.launch(size=5, election_ms=election))
    n2, n3, *_ = scripted.peers
    await scripted.lead()
    client = await scripted.client()
    client.send_ask("$kv", {"op": "put", "key": "k", "value": 1})
    n2.acknowledge(await wait_for_entry(scripted, n2, 2))
    client.send_transfer("n2")
    await client.sleep(0.05)
    await scripted.fence(n2)
    n2.requests.expect_none("TIMEOUT_NOW")
    n3.acknowledge(await wait_for_entry(scripted, n3, 2))
    await n2.requests.receive("TIMEOUT_NOW", term=scripted.term)


@case("J-59", "TRANSFER-1", capabilities=CAPS, harm=Harm.LIVENESS)
async def learner_is_not_chosen_as_successor(env: CaseEnv) -> None:
    """A leader transfers leadership to a voter, even if a learner is equally up to date.

    given: n1 leads n2 and n3, and n0 is a learner. All of them have the whole log
    when: a client asks n1 to transfer leadership to any server
    expect: TIMEOUT_NOW to n2 or n3
    why: a learner may not lead. The cluster would be without a leader until n1 gives up
    """
    scripted, (n2, n3, n0) = await start_eager_follower(env, "n0")
    await scripted.replicate(n2, (1, 1), [scripted.configuration("n1 n2 n3", learners="n0")], commit=2)
    n0.acks_heartbeats = True
    n0.stored = ALL_ENTRIES
    await scripted.commit(await scripted.elect())
    await wait_for_leader_commit(n0, 3)
    (await scripted.client()).send_transfer(None)
    peer, asked = await wait_for_timeout_now(n0, n2, n3)
    if peer is n0:
        raise asked.failure("TIMEOUT_NOW to a voter (TRANSFER-1)", "TIMEOUT_NOW to the learner n0")


@case("J-55", "TRANSFER-1", harm=Harm.LIVENESS, capabilities=CAPS)
async def leader_resumes_after_a_failed_transfer(env: CaseEnv) -> None:
    """A leader resumes accepting commands if its successor does not campaign.

    given: n1, with an election timeout of 400 ms, leads n2 and n3. n3 lacks the last entry
    when: a client asks n1 to transfer leadership to n3, which does not catch up. Later n3 has all entries,
        and the client asks again. n3 gets TIMEOUT_NOW, and does nothing
    expect: both times n1 remains the leader in its term, and a put succeeds again
    why: otherwise one lost frame leaves the cluster with a leader that accepts nothing
    """
    scripted, n2, n3 = await start_as_leader(env)
    client = await scripted.client()

    async def expect_put() -> None:
        deadline = env.trace.now() + env.timeout
        while not (answer := await client.kv("put", "k", value=1))["ok"]:
            if env.trace.now() > deadline:
                expected = "$kv put to succeed again after an election timeout (TRANSFER-1)"
                raise ExpectationFailed(expected, f"{answer}")
            await client.sleep(0.05)

    await commit_put(scripted, client, n2, 2)
    n2.stored = ALL_ENTRIES
    await client.cluster_answer(client.send_transfer("n3"))
    await expect_put()
    acknowledge_all(scripted)
    client.send_transfer("n3")
    await n3.requests.receive("TIMEOUT_NOW")
    await expect_put()
    (await n3.requests.receive("APPEND_ENTRIES_REQ")).expect(term=scripted.term)


@case("J-56", "TRANSFER-1", "MEMBERS-7", harm=Harm.LIVENESS, capabilities=CAPS)
async def membership_change_pauses_during_a_transfer(env: CaseEnv) -> None:
    """A leader does not advance a membership change during a leadership transfer.

    given: n1 leads n2 and n3. A client has asked it to remove n3, and no other server has that entry yet
    when: another client asks it to transfer leadership to n2. Then n2 and n3 acknowledge the entry
    expect: n2 gets TIMEOUT_NOW before the last entry of the change
    why: with one more entry, n2 would again lack the whole log. The next leader completes the change
    """
    scripted, n2, _ = await start_as_leader(env, election_ms=1000)
    first = await scripted.client()
    second = await scripted.client()
    first.send_change(remove=["n3"])
    await wait_for_entry(scripted, n2, 2)
    second.send_transfer("n2")
    await second.sleep(0.05)
    acknowledge_all(scripted)
    received = await n2.requests.receive(
        "APPEND_ENTRIES_REQ", "TIMEOUT_NOW", where=is_next_step, that="reaches entry 3"
    )
    if received.kind != "TIMEOUT_NOW":
        raise received.failure(
            "TIMEOUT_NOW before the next step of the change (TRANSFER-1)", "entry 3", "entries"
        )


def is_next_step(received: Received) -> bool:
    """Return whether a request is TIMEOUT_NOW, or an AppendEntries request that reaches index 3."""
    return received.kind == "TIMEOUT_NOW" or received["prev_log_index"] + len(received["entries"]) >= 3
