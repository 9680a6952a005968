"""Cases for the quorum that a server uses after each way in which its configuration can change (Raft §6).

Each case gives the node a configuration, and then offers it the votes and acknowledgments of servers that
would be a quorum only in another one. The right servers answer last, so that a wrong node shows the unsafe act
and not a timeout.
"""

from collections.abc import Sequence

from conformance.case import case
from conformance.cases.common.compaction import compact, read_snapshot
from conformance.cases.common.membership import (
    ALL_ENTRIES,
    expect_no_commit,
    hold_elections,
    wait_for_leader_commit,
)
from conformance.cases.common.snapshots import CAPS, install_snapshot, snapshot_of
from conformance.cases.common.steps import INSPECTION, follow_n2, start_eager_follower
from conformance.harness.env import CaseEnv
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import (
    CAMPAIGN_REQUESTS,
    LATER_TERM,
    LEADER_MS,
    ScriptedCluster,
    entries,
)
from conformance.outcome import blaming
from conformance.wire.message import Entry, decode_configuration

QUORUM_RULES = ("MEMBERS-3", "VOTE-6", "COMMIT-1")


def _joint(scripted: ScriptedCluster) -> Entry:
    """Return the joint configuration that replaces n2 and n3 with n4 and n5."""
    return scripted.configuration("n1 n4 n5", outgoing="n1 n2 n3")


async def _expect_quorums(
    scripted: ScriptedCluster, last: int, too_few: Sequence[Sequence[Peer]], quorum: Sequence[Peer]
) -> None:
    """Require that no group in `too_few` elects the node, before or after a restart, and that `quorum` does.

    The new leader's first entry follows the index `last`. It must not be committed when the first group in
    `too_few` has it, but when `quorum` has it too. If the node knows a joint configuration to be committed,
    that group must not be the new voters: a leader may append the final configuration at once.
    """
    await hold_elections(scripted, too_few)
    await scripted.restart_eager(*scripted.peers, *scripted.joined, election_ms=LEADER_MS)
    await hold_elections(scripted, too_few, quorum)
    for peer in too_few[0]:
        peer.stored = ALL_ENTRIES
    names = " and ".join(peer.node_id for peer in too_few[0])
    await expect_no_commit(scripted, quorum[0], last + 1, f"because only n1 and {names} have it")
    for peer in quorum:
        peer.stored = ALL_ENTRIES
    await wait_for_leader_commit(quorum[0], last + 1)


@case("J-81", *QUORUM_RULES, "MEMBERS-2", takes=5)
async def old_voters_alone_decide_nothing(env: CaseEnv) -> None:
    """In a joint configuration, the old voters alone can neither elect a leader nor commit an entry.

    given: n1 follows n2. In one request, entry 2 names the newcomers n4 and n5, and entry 3 begins to replace
        the voters n1, n2 and n3 with n1, n4 and n5
    when: n2 and n3 vote for n1, before and after it restarts. Once n4 has voted too, they store its entries
    expect: no leader and no commit without n4
    why: three of the five servers are not enough. Once the change is complete, n4 and n5 decide without them
    hint: count each list of voters on its own, and use the last configuration of a request
    """
    scripted, (n2, n3, n4, _) = await start_eager_follower(env, "n4", "n5")
    log = [scripted.configuration("n1 n2 n3", newcomers="n4 n5"), _joint(scripted)]
    await scripted.replicate(n2, (1, 1), log, commit=2)
    await _expect_quorums(scripted, 3, [[n2, n3]], [n4, n2])


@case("J-82", *QUORUM_RULES, takes=5)
async def new_voters_alone_decide_nothing(env: CaseEnv) -> None:
    """In a joint configuration, the new voters alone can neither elect a leader nor commit an entry.

    given: n1 follows n2. Entry 2 begins to replace the voters n1, n2 and n3 with n1, n4 and n5
    when: n4 and n5 vote for n1, before and after it restarts. Once n2 has voted too, they store its entries
    expect: no leader and no commit without n2
    why: n2 and n3 may not know of the change, and could elect another leader
    """
    scripted, (n2, _, n4, n5) = await start_eager_follower(env, "n4", "n5")
    await scripted.replicate(n2, (1, 1), [_joint(scripted)], commit=1)
    await _expect_quorums(scripted, 2, [[n4, n5]], [n2, n4])


@case("J-83", *QUORUM_RULES, takes=5)
async def outgoing_server_is_no_new_voter(env: CaseEnv) -> None:
    """A server that is only among the old voters does not count itself among the new ones.

    given: n1 follows n2. Entry 2 begins to replace the voters n1, n2 and n3 with n3, n4 and n5
    when: n2 and n4 vote for n1, before and after it restarts. Once n3 has voted too, they store its entries
    expect: no leader and no commit without n3
    why: n3 and n5 are a majority of the new voters, and know nothing of this decision
    """
    scripted, (n2, n3, n4, _) = await start_eager_follower(env, "n4", "n5")
    await scripted.replicate(n2, (1, 1), [scripted.configuration("n3 n4 n5", outgoing="n1 n2 n3")], commit=1)
    await _expect_quorums(scripted, 2, [[n2, n4]], [n3, n4])


@case("J-84", *QUORUM_RULES, takes=5)
async def incoming_server_is_no_old_voter(env: CaseEnv) -> None:
    """A server that is only among the new voters does not count itself among the old ones.

    given: n1 follows n2. Entries 2 and 3 replace n1 with n4. Entry 4 begins to replace the voters n2, n3 and
        n4 with n1, n2 and n5
    when: n2 and n5 vote for n1, before and after it restarts. Once n3 has voted too, they store its entries
    expect: no leader and no commit without n3
    why: n3 and n4 may not know of the change, and could elect another leader
    """
    scripted, (n2, n3, _, n5) = await start_eager_follower(env, "n4", "n5")
    log = [
        scripted.configuration("n2 n3 n4", outgoing="n1 n2 n3"),
        scripted.configuration("n2 n3 n4", newcomers="n1 n5"),
        scripted.configuration("n1 n2 n5", outgoing="n2 n3 n4"),
    ]
    await scripted.replicate(n2, (1, 1), log, commit=3)
    await _expect_quorums(scripted, 4, [[n2, n5]], [n3, n2])


@case("J-85", *QUORUM_RULES, "MEMBERS-2", takes=5)
async def only_voters_count_after_a_change(env: CaseEnv) -> None:
    """After a change, a quorum is more than half of the new voters. Removed servers and learners do not count.

    given: n1 follows n2. Entries 2 and 3 replace the voters n1, n2 and n3 with n1, n2, n4 and n5. n6 is a
        learner, and n7 a newcomer
    when: n2, n3, n6 and n7 vote for n1, before and after it restarts. Once n4 has voted too, they store its
        entries
    expect: no leader and no commit without n4
    why: n4 and n5 are the other half of the voters
    """
    scripted, (n2, n3, n4, _, n6, n7) = await start_eager_follower(env, "n4", "n5", "n6", "n7")
    log = [
        scripted.configuration("n1 n2 n4 n5", outgoing="n1 n2 n3"),
        scripted.configuration("n1 n2 n4 n5", learners="n6", newcomers="n7"),
    ]
    await scripted.replicate(n2, (1, 1), log, commit=3)
    await _expect_quorums(scripted, 3, [[n2, n3, n6, n7]], [n4, n2])


@case("J-86", "MEMBERS-3", "VOTE-6")
async def removed_candidate_does_not_count_itself(env: CaseEnv) -> None:
    """A server that campaigns although its configuration has removed it does not count its own vote.

    given: n1 follows n2. Entries 2 and 3 replace n1 with n4, and entry 3 is not committed
    when: n1 campaigns, if it does, and only n2 votes for it
    expect: no leader
    why: n3 and n4 could elect another leader in the same term
    """
    scripted, (n2, _, _) = await start_eager_follower(env, "n4")
    log = [scripted.configuration("n2 n3 n4", outgoing="n1 n2 n3"), scripted.configuration("n2 n3 n4")]
    await scripted.replicate(n2, (1, 1), log, commit=2)
    client = await scripted.client()
    deadline = env.trace.now() + env.scaled(5 * LEADER_MS / 1000)
    while not any(each.kind in CAMPAIGN_REQUESTS and each["last_log_index"] == 3 for each in n2.requests.all):
        if env.trace.now() > deadline:
            env.notes.append("n1 did not campaign after its removal, so it had no votes to count")
            return
        await client.sleep(0.02)
    await hold_elections(scripted, [[n2]])


@case("J-87", "MEMBERS-2", *QUORUM_RULES, takes=6)
async def truncation_restores_the_previous_quorum(env: CaseEnv) -> None:
    """When a command replaces the last configuration entry, the configuration before it decides again.

    given: n1 follows n2. Entries 2 and 3 replace the voters n1, n2 and n3 with n1, n4 and n5
    when: n3, a later leader, replaces entry 3 with a command. Then n4 and n5 vote for n1, and in another term
        n2 and n3, before and after it restarts
    expect: no leader and no commit without a majority of both the old and the new voters
    why: the joint configuration of entry 2 is in force again, and neither that of entry 1 nor that of entry 3
    """
    scripted, (n2, n3, n4, n5) = await start_eager_follower(env, "n4", "n5")
    await scripted.replicate(n2, (1, 1), [_joint(scripted), scripted.configuration("n1 n4 n5")], commit=1)
    scripted.term = LATER_TERM
    await scripted.replicate(n3, (2, 1), entries(LATER_TERM, first=3))
    await _expect_quorums(scripted, 3, [[n4, n5], [n2, n3]], [n2, n4])


@case("J-88", "MEMBERS-2", "SNAP-6", *QUORUM_RULES, capabilities=CAPS, takes=6)
async def installed_snapshot_brings_its_configuration(env: CaseEnv) -> None:
    """A snapshot that replaces the log also replaces every configuration in it.

    given: n1 follows n2. Entry 4, which is not committed, has the voters n1, n2 and n3, and the learner n4
    when: n3, a later leader, sends a snapshot up to index 3, whose joint configuration replaces n2 and n3 with
        n4 and n5. Then n2 and n3 vote for n1, and in another term n4 and n5, before and after it restarts
    expect: no leader and no commit without a majority of both the old and the new voters
    why: the entry of that configuration is in no log that n1 will ever see
    """
    scripted, (n2, n3, n4, n5) = await start_eager_follower(env, "n4", "n5")
    await scripted.replicate(n2, (1, 1), [*entries(1, 1), scripted.configuration("n1 n2 n3", learners="n4")])
    scripted.term = LATER_TERM
    await install_snapshot(scripted, n3, (3, LATER_TERM), configuration=_joint(scripted))
    await _expect_quorums(scripted, 3, [[n2, n3], [n4, n5]], [n4, n2])


@case("J-89", "MEMBERS-2", "SNAP-5", "SNAP-9", *QUORUM_RULES, capabilities=INSPECTION, takes=5)
async def configuration_after_a_snapshot_stays_in_force(env: CaseEnv) -> None:
    """A configuration entry stays in force when a snapshot covers only earlier entries.

    given: n1 follows n2. Entry 4 begins to replace the voters n1, n2 and n3 with n1, n4 and n5
    when: n2 sends a snapshot up to entry 2, and n1 compacts its log up to entry 3. Then n2 and n3 vote for n1,
        before and after it restarts
    expect: no leader and no commit without n4
    why: the snapshot's configuration is older than the one in the log
    """
    scripted, (n2, n3, n4, _) = await start_eager_follower(env, "n4", "n5")
    log = entries(1, 1)
    await scripted.replicate(n2, (1, 1), [*log, _joint(scripted)], commit=1)
    await install_snapshot(scripted, n2, (2, 1), snapshot_of(log[:1]))
    scripted.term = LATER_TERM
    await scripted.replicate(n2, (4, 1), [], commit=3)
    await scripted.applied(3)
    await compact(await scripted.client())
    await _expect_quorums(scripted, 4, [[n2, n3]], [n4, n2])


@case("J-92", "MEMBERS-2", "SNAP-9", *QUORUM_RULES, capabilities=INSPECTION, takes=6)
async def own_snapshot_has_the_configuration_of_its_index(env: CaseEnv) -> None:
    """A server's own snapshot holds the configuration at its last index, and not an earlier or a later one.

    given: n1 follows n2. Entries 2 and 3 replace the voters n1, n2 and n3 with n1, n4 and n5. It has compacted
        its log up to entry 2
    when: n3, a later leader, replaces entry 3 with a command. Then n2 and n3 vote for n1, and in another term
        n4 and n5, before and after it restarts
    expect: no leader and no commit without a majority of both the old and the new voters
    why: only the snapshot still has the joint configuration, which is in force again
    """
    scripted, (n2, n3, n4, n5) = await start_eager_follower(env, "n4", "n5")
    await scripted.replicate(n2, (1, 1), [_joint(scripted), scripted.configuration("n1 n4 n5")], commit=2)
    await scripted.applied(2)
    await compact(await scripted.client())
    scripted.term = LATER_TERM
    await scripted.replicate(n3, (2, 1), entries(LATER_TERM, first=3))
    await _expect_quorums(scripted, 3, [[n2, n3], [n4, n5]], [n4, n2])


@case("J-93", "MEMBERS-2", "SNAP-8", "SNAP-9", capabilities=INSPECTION)
async def sent_snapshot_has_the_configuration_of_its_index(env: CaseEnv) -> None:
    """A leader sends a snapshot with the configuration and the term at its last index.

    given: n1 has compacted its log up to entry 2, which adds the learner n4. Entry 3, which is not committed,
        begins to replace n2 and n3 with n4 and n5. n1 leads a later term
    when: n3 has only entry 1
    expect: a snapshot up to (2, 1) with the configuration of entry 2
    why: if entry 3 is overwritten, n3 would be left with voters that the cluster never chose
    """
    scripted, (n2, n3, n4, _) = await start_eager_follower(env, "n4", "n5")
    covered = scripted.configuration("n1 n2 n3", learners="n4")
    await scripted.replicate(n2, (1, 1), [covered, _joint(scripted)], commit=2)
    await scripted.applied(2)
    await compact(await scripted.client())
    await scripted.elect(n2, n4)
    n3.stored = 1
    request, _ = await read_snapshot(n3)
    wanted, got = decode_configuration(covered.data), decode_configuration(request["configuration"])
    with blaming("MEMBERS-2", "SNAP-9"):
        request.expect(last_included_index=2, last_included_term=1)
        if got != wanted:
            raise request.failure(f"the configuration of entry 2, {wanted}", f"{got}", "configuration")


@case("J-94", "MEMBERS-2", "SNAP-9", *QUORUM_RULES, capabilities=INSPECTION, takes=5)
async def configuration_passes_from_snapshot_to_snapshot(env: CaseEnv) -> None:
    """A server's own snapshot keeps the configuration of the previous one if the log has no later one.

    given: n1 has installed a snapshot up to entry 3, whose configuration has the voters n1, n4 and n5
    when: it applies entry 4, a command, and compacts its log. Then n2 and n3 vote for n1, before and after it
        restarts
    expect: no leader and no commit without n4
    why: n2 and n3 were voters only when the cluster was formed
    """
    scripted, (n2, n3, n4, _) = await start_eager_follower(env, "n4", "n5")
    scripted.term = LATER_TERM
    await install_snapshot(scripted, n4, (3, 1), configuration=scripted.configuration("n1 n4 n5"))
    await scripted.replicate(n4, (3, 1), entries(LATER_TERM, first=4), commit=4)
    await scripted.applied(4)
    await compact(await scripted.client())
    await _expect_quorums(scripted, 4, [[n2, n3]], [n4])


@case("J-96", "VOTE-2", "PERSIST-1", "MEMBERS-2", capabilities=("members",))
async def server_without_a_vote_votes_once(env: CaseEnv) -> None:
    """A learner or a removed server grants at most one vote in a term, even across a restart.

    given: n1's configuration makes it a learner, or does not name it
    when: n2 and n3 ask for its vote in the same term, with later entries. n1 restarts, and n3 asks again
    expect: not both get the vote
    why: the later entries may make n1 a voter again, and both candidates would count it
    """
    scripted, n2, n3 = await follow_n2(env, commit=1)
    prev = (1, 1)
    for learners in ("n1", ""):
        term = scripted.term
        joint = [scripted.configuration("n2 n3", outgoing="n1 n2 n3", learners=learners)] * (prev == (1, 1))
        log = [*joint, scripted.configuration("n2 n3", learners=learners)]
        await scripted.replicate(n2, prev, log, commit=prev[0] + len(joint))
        prev = (prev[0] + len(log), term)
        scripted.term += 1
        first, second = (peer.request_vote(term + 1, (9, term), scripted.members) for peer in (n2, n3))
        has_voted = (await n2.ask(first))["vote_granted"]
        for restarts in (False, True) if has_voted else ():
            if restarts:
                await scripted.restart()
            with blaming("VOTE-2"):
                (await n3.ask(second)).expect(vote_granted=False)
