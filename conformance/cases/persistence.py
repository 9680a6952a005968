"""Cases for persistence: a server keeps its votes, terms and entries after `kill -9` (Raft Figure 2)."""

from __future__ import annotations

from conformance.case import Harm, case
from conformance.cases.compaction import compact
from conformance.cases.snapshot import expect_values, install
from conformance.cases.steps import INSPECTION, expect_exit, follow_n2
from conformance.harness.env import CaseEnv
from conformance.harness.peer.scripted_cluster import command, entries
from conformance.outcome import ExpectationFailed
from conformance.wire.message import Entry


@case("P-01", "PERSIST-1", "VOTE-2", "VOTE-4", harm=Harm.DURABILITY)
async def vote_survives(env: CaseEnv) -> None:
    """A server remembers its vote after `kill -9`.

    given: n1 voted for n2 in term 4, was killed and started again
    when: n3 asks for its vote in term 4; then n2 asks again
    expect: n3 is denied in term 4, n2 is granted
    why: two votes in one term can elect two leaders
    """
    scripted, n2, n3 = await follow_n2(env)
    (await n2.ask(n2.request_vote(4, (1, 1), scripted.members))).expect(vote_granted=True)
    await scripted.restart()
    (await n3.ask(n3.request_vote(4, (1, 1), scripted.members))).expect(term=4, vote_granted=False)
    (await n2.ask(n2.request_vote(4, (1, 1), scripted.members))).expect(term=4, vote_granted=True)


@case("P-24", "PERSIST-1", "VOTE-2", "VOTE-7", harm=Harm.DURABILITY)
async def following_a_leader_keeps_the_stored_vote(env: CaseEnv) -> None:
    """A stored vote stays valid when the voter follows that leader, or gives up its own candidacy.

    given: n1 voted for n2 in term 3, accepted its entries, was killed and started again. Later it was a
        candidate, followed n2 in the same term, was killed and started again
    when: after each restart, n3 asks for its vote in that term
    expect: denied both times
    why: after a crash the node no longer knows the leader, and a second candidate could win the term
    """
    scripted, n2, n3 = await follow_n2(env)
    (await n2.ask(n2.request_vote(3, (1, 1), scripted.members))).expect(vote_granted=True)
    scripted.term = 3
    await scripted.replicate(n2, (1, 1), entries(3))
    await scripted.restart()
    (await n3.ask(n3.request_vote(3, (9, 3), scripted.members))).expect(vote_granted=False)
    await scripted.restart_eager()
    term = (await scripted.campaign())["n2"]["term"]
    (await n2.ask(n2.append(term, (2, 3)))).expect(success=True, term=term)
    await scripted.restart()
    (await n3.ask(n3.request_vote(term, (9, term), scripted.members))).expect(vote_granted=False)


@case("P-33", "VOTE-4", "VOTE-2", "PERSIST-1", harm=Harm.DURABILITY)
async def vote_in_a_known_term_survives(env: CaseEnv) -> None:
    """A vote survives `kill -9`, also if the voter had stored the term before it voted.

    given: n1, whose log ends at (2, 2), denied n3 its vote in term 9. Then it voted for n2 in term 9, was
        killed and started again
    when: n3, whose log is up to date now, asks for its vote in term 9
    expect: VOTE_RESPONSE, term 9, vote_granted false
    why: two votes in one term can elect two leaders
    hint: store the vote whenever it changes, not only together with a new term
    """
    scripted, n2, n3 = await follow_n2(env, entries(2))
    (await n3.ask(n3.request_vote(9, (1, 1), scripted.members))).expect(term=9, vote_granted=False)
    (await n2.ask(n2.request_vote(9, (2, 2), scripted.members))).expect(term=9, vote_granted=True)
    await scripted.restart()
    (await n3.ask(n3.request_vote(9, (2, 2), scripted.members))).expect(term=9, vote_granted=False)


@case("P-39", "SNAP-9", "PERSIST-1", harm=Harm.DURABILITY, capabilities=INSPECTION, takes=3)
async def compaction_keeps_many_later_entries(env: CaseEnv) -> None:
    """After a compaction, the later entries survive `kill -9`, also if they take many megabytes.

    given: n1, a follower, has applied entry 2, and has three more entries of 7 MiB, which are not committed
    when: it compacts its log, and is killed and starts again twice
    expect: it has all three entries
    why: it has acknowledged them. The log is usually in several files, of which more than one is needed
    """
    scripted, n2, _ = await follow_n2(env, entries(1), commit=2)
    large = Entry(1, "command", command("put", "k", value=b"x" * (7 << 20)))
    for last in (2, 3, 4):
        await scripted.replicate(n2, (last, 1), [large])
    await scripted.applied(2)
    await compact(await scripted.client())
    for _ in range(2):  # the first start may complete what the compaction began
        await scripted.restart()
    (await n2.ask(n2.append(1, (5, 1), commit=5))).expect(success=True, match_index=5)
    await scripted.applied(5)


@case("P-40", "FORM-14", harm=Harm.DURABILITY)
async def fresh_server_with_a_term_is_another_one(env: CaseEnv) -> None:
    """A fresh server that has only learned of a term draws a new store id when it starts again.

    given: n1 is fresh, knows n2 and n3, and asks for pre-votes. n2 denies that with term 5
    when: n1, which asks again in term 5, is killed and starts again
    expect: a hello with another store id
    why: an old copy of its directory must count as another server, because n1 may have voted since
    """
    scripted = await env.scripted(eager=True)
    n2, _ = scripted.peers
    await scripted.meet(back=True)
    asked = await n2.requests.receive("PRE_VOTE_REQUEST", term=0)
    n2.answer(asked, term=5, vote_granted=False)
    await n2.requests.receive("PRE_VOTE_REQUEST", term=5)
    before = scripted.server
    await scripted.node.kill()
    await n2.restart()
    await scripted.node.start()
    await scripted.meet(n2)
    if scripted.server == before:
        raise ExpectationFailed("another store id, because n1 has promised nothing (FORM-14)", "the same")


@case("P-34", "VOTE-2", "SNAP-9", "PERSIST-1", harm=Harm.DURABILITY, capabilities=INSPECTION)
async def snapshots_keep_the_vote(env: CaseEnv) -> None:
    """Neither an installed snapshot nor a compaction frees the vote.

    given: n1 voted for n2 in term 2. It installs a snapshot of n2, is killed and starts again. Then it compacts
        its log, is killed and starts again
    when: after each restart, n3 asks for its vote in term 2
    expect: denied both times
    why: two votes in one term can elect two leaders
    """
    scripted, n2, n3 = await follow_n2(env)
    (await n2.ask(n2.request_vote(2, (1, 1), scripted.members))).expect(vote_granted=True)
    scripted.term = 2
    await install(scripted, n2, (9, 1))
    await scripted.restart()
    (await n3.ask(n3.request_vote(2, (19, 2), scripted.members))).expect(vote_granted=False, term=2)
    await scripted.replicate(n2, (9, 1), entries(2, first=10), commit=10)
    await scripted.applied(10)
    await compact(await scripted.client())
    await scripted.fence(n2)  # all that n1 has written is durable now
    await scripted.restart()
    (await n3.ask(n3.request_vote(2, (19, 2), scripted.members))).expect(vote_granted=False, term=2)


@case("P-02", "PERSIST-1", "TERM-1", "TERM-4", harm=Harm.DURABILITY)
async def answered_term_survives(env: CaseEnv) -> None:
    """A server never answers in a lower term than before, even after a restart.

    given: n1, in term 1, denies a vote in term 10, refuses AppendEntries in term 20, and accepts one in term 30
    when: after each answer it is killed and starts again
    expect: its next answer has the same term
    why: a server whose term falls can vote or lead twice in one term
    """
    scripted, n2, n3 = await follow_n2(env, entries(1))
    for request in (
        n3.request_vote(10, (1, 1), scripted.members),
        n3.append(20, (9, 9)),
        n3.append(30, (2, 1)),
    ):
        (await n3.ask(request)).expect(term=request["term"])
        await scripted.restart()
        (await n2.ask(n2.append(request["term"] - 1, (2, 1)))).expect(success=False, term=request["term"])


@case("P-03", "PERSIST-1", "APPEND-7", harm=Harm.DURABILITY)
async def acknowledged_entries_survive(env: CaseEnv) -> None:
    """Acknowledged entries are still there after `kill -9`.

    given: n1 acknowledged entries 2 to 6 of term 1
    when: it is killed and starts again
    expect: an empty AppendEntries after (6, 1) succeeds
    why: the leader has counted these entries, and may have committed them
    """
    scripted, n2, _ = await follow_n2(env, entries(1, 1, 1, 1, 1))
    await scripted.restart()
    (await n2.ask(n2.append(1, (6, 1)))).expect(success=True, match_index=6)


@case("P-04", "PERSIST-1", "APPEND-3", harm=Harm.DURABILITY)
async def removed_entries_stay_away(env: CaseEnv) -> None:
    """Entries that were removed because of a conflict do not come back after `kill -9`.

    given: n1 had (2, 1) … (5, 1). n3, the leader of term 2, replaced entries 3 to 5 by (3, 2)
    when: n1 is killed and starts again
    expect: entry 3 is of term 2, and there is no entry 4
    why: a mixture of both logs matches no other node's log
    """
    scripted, _, n3 = await follow_n2(env, entries(1, 1, 1, 1))
    scripted.term = 2
    await scripted.replicate(n3, (2, 1), entries(2, first=3))
    await scripted.restart()
    for prev, had in (((5, 1), False), ((4, 1), False), ((3, 1), False), ((3, 2), True)):
        (await n3.ask(n3.append(2, prev))).expect(success=had)


@case("P-05", "COMMIT-3", "PERSIST-1", harm=Harm.DURABILITY, capabilities=("introspect",))
async def state_is_rebuilt(env: CaseEnv) -> None:
    """After a restart, a node applies its whole log again.

    given: n1 applied two increments, was killed and started again
    when: a third increment is committed
    expect: the count is 3
    why: the state machine is in memory and must be built again from the log
    """
    scripted = await env.scripted()
    n2, _ = scripted.peers
    step = Entry(1, "command", command("incr", "n", value=1))
    await scripted.follow(n2, [step, step], commit=3)
    await scripted.applied(3)
    await scripted.restart()
    await scripted.replicate(n2, (3, 1), [step], commit=4)
    await scripted.applied(4)
    await expect_values(scripted, n=3)


@case("P-20", "LAUNCH-6", "FORM-1", harm=Harm.DURABILITY)
async def restarted_server_is_the_same(env: CaseEnv) -> None:
    """After a restart on its data directory, a server has the same node id and store id, and a new boot id.

    given: n1 is a member
    when: it is ended by SIGTERM, starts, is killed, and starts again
    expect: the same two ids in each hello and a new boot id; n1 is still a member
    why: with another store id it is another server, whose votes do not count
    """
    scripted, n2, n3 = await follow_n2(env)
    boots = {n2.raft.hello["boot_id"] if n2.raft.hello else b""}
    status = await scripted.node.terminate(env.timeout)
    expect_exit(status, 0, "after SIGTERM (LAUNCH-4)")
    await scripted.rejoin(n2, n3)
    boots.add(n2.raft.hello["boot_id"] if n2.raft.hello else b"")
    await scripted.restart()
    boots.add(n2.raft.hello["boot_id"] if n2.raft.hello else b"")
    if len(boots) != 3:
        raise ExpectationFailed("a new boot id at each start (HELLO-6)", f"{len(boots)} in three starts")
    (await n3.ask(n3.request_vote(5, (1, 1), scripted.members))).expect(vote_granted=True)


@case("P-26", "COMMIT-3", "APPEND-5", harm=Harm.DURABILITY, capabilities=("introspect",))
async def uncommitted_entries_are_not_applied_at_start(env: CaseEnv) -> None:
    """After a restart, a node applies no entry before the leader has announced it as committed.

    given: n1 had entries up to 5, committed up to 2, was killed and started again
    when: n2 sends a heartbeat after (5, 1) with leader_commit 2
    expect: commit_index and last_applied are 2
    why: entries 3 to 5 may still be replaced, but their effects could not be undone
    """
    scripted = await env.scripted()
    n2, _ = scripted.peers
    step = Entry(1, "command", command("incr", "n", value=1))
    await scripted.follow(n2, [step] * 4, commit=2)
    await scripted.restart()
    (await n2.ask(n2.append(1, (5, 1), commit=2))).expect(success=True, match_index=5)
    await scripted.applied(2)
    await scripted.expect_status(commit_index=2, last_applied=2)
    await expect_values(scripted, n=1)
