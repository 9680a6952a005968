"""Cases for elections on a node whose disk is slow."""

from conformance.case import Harm, Layer, case
from conformance.cases.common.slow_disks import STRACE, delayed_syncs, slow_disk
from conformance.cases.common.steps import follow_n2, start_eager_follower
from conformance.harness.env import CaseEnv
from conformance.harness.peer.scripted_cluster import entries
from conformance.levels import Level


@case(
    "E-39",
    "ELECT-5",
    layer=Layer.DISK,
    level=Level.STRICT,
    harm=Harm.LIVENESS,
    tools=STRACE,
    tags=("timing",),
)
async def election_timeout_starts_at_the_request(env: CaseEnv) -> None:
    """A candidate waits a full election timeout after sending its requests, however slow its disk is.

    given: n1, a member, has asked for pre-votes. Each of its syncs takes longer than an election timeout
    when: n2 and n3 grant the pre-votes, and do not answer the VOTE_REQUEST
    expect: n1 starts no new round of pre-votes before it sends the VOTE_REQUEST, nor for an election timeout
        afterwards
    why: if all disks are slow, each candidate would give up before the others get its request
    """
    scripted, n2, n3 = await follow_n2(env)
    election_ms = 400
    await scripted.restart_eager(election_ms=election_ms)
    asked = [await peer.requests.receive("PRE_VOTE_REQUEST", seconds=env.timeout * 2) for peer in (n2, n3)]
    election = election_ms * scripted.scale / 1000
    async with delayed_syncs(scripted.node, 3 * election):
        for peer, received in zip((n2, n3), asked, strict=True):
            peer.grant(received)
        first = await n2.requests.receive(
            "PRE_VOTE_REQUEST", "VOTE_REQUEST", seconds=4 * election + env.timeout
        )
        if first.kind != "VOTE_REQUEST":
            raise first.failure("VOTE_REQUEST when the vote is durable", "another round of pre-votes before it")
        since = env.trace.now()
        again = await n2.requests.receive(
            "PRE_VOTE_REQUEST", "VOTE_REQUEST", seconds=3 * election + env.timeout
        )
        if (waited := env.trace.now() - since) < 0.8 * election:
            raise again.failure(f"no new round for {election:.1f} s", f"a new round after {waited:.2f} s")


@case("E-14", "VOTE-4", "TERM-4", layer=Layer.DISK, harm=Harm.DURABILITY, tools=STRACE,
      stricter="early vote request")  # fmt: skip
async def own_vote_waits_for_the_disk(env: CaseEnv) -> None:
    """A candidate asks for votes only when its own vote and term are durable.

    given: n1, a member, restarts and has asked for pre-votes. It takes an extra second per sync
    when: n2 and n3 grant the pre-votes
    expect: n1 sends VOTE_REQUEST only after the sync has completed
    why: if n1 is killed in that second, it may vote for another candidate in the same term
    """
    scripted, n2, n3 = await follow_n2(env)
    await scripted.restart_eager(election_ms=4000)
    asked = [await peer.requests.receive("PRE_VOTE_REQUEST", seconds=env.timeout * 2) for peer in (n2, n3)]
    async with slow_disk(env, scripted.node) as disk:
        for peer, received in zip((n2, n3), asked, strict=True):
            peer.grant(received)
        received = await n2.requests.receive("VOTE_REQUEST")
        await disk.expect_synced_before(
            received, "term", state="its term and its own vote", promise="asks for votes", rules=("VOTE-4",)
        )


@case("E-46", "ELECT-1", "PERSIST-1", layer=Layer.DISK, harm=Harm.LIVENESS, tools=STRACE)
async def entries_during_a_vote_sync_do_not_block_elections(env: CaseEnv) -> None:
    """A server campaigns when its leader goes silent, even if entries arrived while it was syncing its vote.

    given: n1, with an election timeout of 400 ms, follows n2, and takes an extra second per sync
    when: n1 votes for n3 in term 2, and n3 sends an entry of term 2 before that vote is durable. Then n1's disk
        becomes fast again, and n2 and n3 go silent
    expect: n1 starts an election with a PRE_VOTE_REQUEST in term 2
    why: if a later write masks the completion of an earlier one, n1 waits for its disk forever
    """
    scripted, (_, n3) = await start_eager_follower(env)
    async with slow_disk(env, scripted.node):
        n3.request(n3.request_vote(2, (1, 1), scripted.members))
        await n3.raft.ping()
        scripted.term = 2
        await scripted.replicate(n3, (1, 1), entries(2))
    n3.requests.skip()  # it may have campaigned between the two writes
    await n3.requests.receive("PRE_VOTE_REQUEST", term=2)
