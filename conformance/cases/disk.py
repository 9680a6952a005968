"""Cases for slow and failing disks: a node acknowledges only durable state (PERSIST-2, VOTE-4, COMMIT-2).

The suite uses strace to delay the node's syncs. On any machine, a reply that waits for a sync then takes at
least as long as the delay, while one that does not wait is much faster.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

from conformance._protocol import STALLED_DISK_SECONDS
from conformance.case import Harm, Layer, Level, case
from conformance.cases.snapshot import install
from conformance.cases.steps import (
    append_with,
    expect_exit,
    follow_n2,
    follow_with,
    lead,
    state_bytes,
    value_of,
)
from conformance.harness.connection import Received
from conformance.harness.env import CaseEnv
from conformance.harness.node.disk import SYNCS, failing, has_io_uring, slow
from conformance.harness.node.power_cut import synced_paths
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import entries
from conformance.outcome import ExpectationFailed, Unsupported

DELAY = 1.0
"""Seconds by which each sync is delayed."""
WAITED = 0.9
"""The least time that a reply needs if it waits for a sync."""
STRACE = ("strace",)


class Stopwatch:
    """Measures the time since it was made."""

    def __init__(self) -> None:
        self._began = asyncio.get_running_loop().time()

    def expect_waited(self, what: str, received: Received | None = None, path: str = "") -> None:
        """Raises `ExpectationFailed` if less time has passed than a delayed sync takes. If `heard` is given,
        the failure shows its field `path`."""
        seconds = asyncio.get_running_loop().time() - self._began
        if seconds < WAITED:
            expected, got = f"{what} after a sync, which takes {DELAY} s", f"it after {seconds:.2f} s"
            raise (
                ExpectationFailed(expected, got) if received is None else received.failure(expected, got, path)
            )


@case("P-06", "VOTE-4", "PERSIST-2", layer=Layer.DISK, harm=Harm.DURABILITY, tools=STRACE)
async def vote_waits_for_the_disk(env: CaseEnv) -> None:
    """A node makes its vote durable before granting it.

    given: n1, a follower, takes an extra second per sync
    when: n3 asks for its vote in term 2, and asks again immediately
    expect: the first VOTE_RESPONSE has vote_granted true, and comes after the sync
    why: if n1 crashes before the sync completes, it can vote twice
    """
    scripted, _, n3 = await follow_n2(env)
    async with slow(scripted.node, DELAY), env.in_time(DELAY):
        watch = Stopwatch()
        for _ in range(2):
            n3.request(n3.request_vote(2, (1, 1), scripted.members))
        received = (await n3.raft.receive("VOTE_RESPONSE")).expect(vote_granted=True)
        watch.expect_waited("the vote", received, "vote_granted")


@case("P-61", "FORM-15", level=Level.STRICT, layer=Layer.DISK, harm=Harm.LIVENESS, tools=STRACE)
async def granted_pre_vote_of_a_fresh_server_waits_for_the_disk(env: CaseEnv) -> None:
    """A fresh server makes its storage id durable before granting its first pre-vote.

    given: n1 is fresh, knows n2 and n3, and takes an extra second per sync
    when: n2 asks for a pre-vote
    expect: PRE_VOTE_RESPONSE with vote_granted true, after the sync
    why: n2 may lock a list that names n1. If n1 is killed in that second, it comes back as another server
    """
    scripted = await env.scripted()
    n2, _ = scripted.peers
    await scripted.meet()
    async with slow(scripted.node, DELAY), env.in_time(DELAY):
        watch = Stopwatch()
        request = n2.request_vote(0, (0, 0), scripted.members, formation=True, pre=True)
        received = (await n2.ask(request)).expect(vote_granted=True)
        watch.expect_waited("the pre-vote", received, "vote_granted")


@case("P-35", "VOTE-3", layer=Layer.DISK, tools=STRACE)
async def voter_compares_entries_that_are_not_durable(env: CaseEnv) -> None:
    """A voter compares a candidate's log with all of its own, including entries not yet synced.

    given: n1, a follower with entry 1, takes an extra second per sync
    when: n2 sends two entries, and n3 asks for a vote in term 2 with the last entry (1, 1) during the sync
    expect: VOTE_RESPONSE, vote_granted false
    why: n1 would acknowledge the entries after voting, and n2 would commit entries that the new leader n3
        lacks
    """
    scripted, n2, n3 = await follow_n2(env)
    async with slow(scripted.node, DELAY), env.in_time(DELAY):
        n2.request(n2.append(1, (1, 1), entries(1, 1)))
        await n2.raft.ping()
        (await n3.ask(n3.request_vote(2, (1, 1), scripted.members))).expect(vote_granted=False)


@case("P-07", "APPEND-7", "PERSIST-2", layer=Layer.DISK, harm=Harm.DURABILITY, tools=STRACE)
async def acknowledgement_waits_for_the_disk(env: CaseEnv) -> None:
    """A follower acknowledges entries only when they are durable.

    given: n1, a follower, takes an extra second per sync
    when: n2 sends two entries
    expect: match_index 3, after the sync
    why: the leader counts these entries, and a power cut could lose them
    """
    scripted, n2, _ = await follow_n2(env)
    async with slow(scripted.node, DELAY), env.in_time(DELAY):
        watch = Stopwatch()
        received = await scripted.replicate(n2, (1, 1), entries(1, 1))
        watch.expect_waited("the acknowledgement", received, "match_index")


@case(
    "P-73", "SNAP-4", "SNAP-5", layer=Layer.DISK, harm=Harm.DURABILITY, capabilities=("snapshot",), tools=STRACE
)
async def snapshot_of_known_entries_waits_for_the_log(env: CaseEnv) -> None:
    """A follower that has the last entry of a snapshot confirms the snapshot only when that entry is durable.

    given: n1, a follower with entry 1, takes an extra second per sync
    when: n2 sends an entry, and immediately a snapshot that ends with it
    expect: installed true, after the sync
    why: the leader counts the answer as an acknowledgment of the entry
    """
    scripted, n2, _ = await follow_n2(env)
    async with slow(scripted.node, DELAY), env.in_time(DELAY):
        watch = Stopwatch()
        n2.request(n2.append(1, (1, 1), entries(1)))
        received = await install(scripted, n2, (2, 1), state_bytes({"k2": "1:2"}))
        watch.expect_waited("the confirmation", received, "installed")


@case("P-36", "APPEND-7", "PERSIST-1", layer=Layer.DISK, harm=Harm.DURABILITY, tools=STRACE)
async def replaced_entry_is_not_acknowledged(env: CaseEnv) -> None:
    """A follower acknowledges a replacement entry only once the replacement itself is durable.

    given: n1, a follower with entry 2 of term 1, takes an extra second per sync. It writes term 2
    when: half a second later, n3, the leader of term 2, replaces that entry, and sends heartbeats after (2, 2)
    expect: match_index 2 after a whole sync
    why: until then a power cut brings the old entry back, and n3 may have committed the new one
    """
    scripted, n2, n3 = await follow_n2(env)
    client = await scripted.client()
    await scripted.replicate(n2, (1, 1), entries(1))
    async with slow(scripted.node, DELAY), env.in_time(DELAY):
        n3.request(n3.append(2, (1, 1)))  # in one write with the entry, the term would hold all answers back
        await client.value("$sleep", DELAY / 2)
        watch = Stopwatch()
        n3.request(n3.append(2, (1, 1), entries(2)))
        await n3.raft.ping()
        while True:  # `ask` would skip the early responses
            seq = n3.request(n3.append(2, (2, 2)))
            received = (await n3.raft.receive("APPEND_ENTRIES_RES", seq=seq)).expect(success=True)
            if (received["term"], received["match_index"]) == (2, 2):
                break
            await client.value("$sleep", 0.05)
        watch.expect_waited("the acknowledgement", received, "match_index")


@case("P-38", "PERSIST-2", layer=Layer.DISK, harm=Harm.DURABILITY, tools=STRACE)
async def denial_waits_for_earlier_writes(env: CaseEnv) -> None:
    """Even a response that acknowledges nothing waits until all earlier writes are durable.

    given: n1, a follower, takes an extra second per sync
    when: n2 sends an entry. During the sync, n3 asks for a vote in term 0, which n1 must deny
    expect: VOTE_RESPONSE, after the sync
    why: peers treat a later response as proof that earlier writes have completed
    """
    scripted, n2, n3 = await follow_n2(env)
    async with slow(scripted.node, DELAY), env.in_time(DELAY):
        watch = Stopwatch()
        n2.request(n2.append(1, (1, 1), entries(1)))
        await n2.raft.ping()
        await scripted.fence(n3)
        watch.expect_waited("the denial")


@case("P-37", "PEER-6", layer=Layer.DISK, harm=Harm.PROTOCOL, tools=STRACE)
async def response_ends_with_its_connection(env: CaseEnv) -> None:
    """A response whose connection is lost is not sent on another one.

    given: n1, a follower, takes an extra second per sync, and has also dialed n3
    when: n3 asks for its vote, and drops the connection during the sync
    expect: no VOTE_RESPONSE on the connections that n1 has dialed
    why: n3 may have restarted, and responses would no longer arrive in request order
    """
    scripted, n2, n3 = await follow_n2(env)
    await n3.dialled()
    async with slow(scripted.node, DELAY), env.in_time(DELAY):
        n3.request(n3.request_vote(2, (1, 1), scripted.members))
        await n3.raft.ping()
        await n3.disconnect(n3.raft)
        await scripted.fence(n2)  # its answer leaves after that to n3 (PERSIST-2)
    for connection in n3.connections:
        await connection.ping()
    n3.requests.expect_none("VOTE_RESPONSE")


@case("P-08", "TERM-4", "PERSIST-2", layer=Layer.DISK, harm=Harm.DURABILITY, tools=STRACE)
async def refusal_waits_for_its_term(env: CaseEnv) -> None:
    """A node makes a new term durable before sending it in a rejection.

    given: n1, a follower in term 1, takes an extra second per sync
    when: n3 sends AppendEntries for term 7 that does not match the log; then it asks for a vote in term 8
        that it cannot get
    expect: both refusals, each after its sync
    why: a server that forgets a term may use it twice
    """
    scripted, _, n3 = await follow_n2(env, entries(1))
    async with slow(scripted.node, DELAY), env.in_time(DELAY):
        watch = Stopwatch()
        received = (await n3.ask(n3.append(7, (9, 6)))).expect(success=False, term=7)
        watch.expect_waited("term 7", received, "term")
        watch = Stopwatch()
        received = (await n3.ask(n3.request_vote(8, (1, 1), scripted.members))).expect(
            vote_granted=False, term=8
        )
        watch.expect_waited("term 8", received, "term")


@case("P-09", "COMMIT-2", "COMMIT-1", layer=Layer.DISK, harm=Harm.DURABILITY, tools=STRACE)
async def leader_counts_itself_after_its_sync(env: CaseEnv) -> None:
    """A leader counts an entry on its own disk only when it is durable there.

    given: n1 leads three members and takes an extra second per sync
    when: a client puts a value. n2 acknowledges it immediately, n3 does not. Then the client puts two more,
        the second one during the sync of the first
    expect: leader_commit and the client's answer come after the leader's own sync, and the last commit after a
        whole sync of its own
    why: before that sync, the entry is on one disk of three
    """
    scripted, n2, _ = await lead(env, election_ms=4000, heartbeat_ms=100)
    client = await scripted.client()
    async with slow(scripted.node, DELAY), env.in_time(DELAY):
        watch = Stopwatch()
        id = client.send_ask("$kv", {"op": "put", "key": "k", "value": 1})
        n2.acknowledge(await append_with(scripted, n2, 2))
        received = await n2.requests.receive("APPEND_ENTRIES_REQ", leader_commit=2)
        watch.expect_waited("leader_commit 2", received, "leader_commit")
        answer = await client.kv_answer(id)
        watch.expect_waited("the client's answer")
        value_of(answer, "put")
        client.send_ask("$kv", {"op": "put", "key": "k", "value": 2})
        n2.acknowledge(await append_with(scripted, n2, 3))
        await client.value("$sleep", DELAY / 2)
        watch = Stopwatch()
        client.send_ask("$kv", {"op": "put", "key": "k", "value": 3})
        n2.acknowledge(await append_with(scripted, n2, 4))
        received = await n2.requests.receive("APPEND_ENTRIES_REQ", leader_commit=4)
        watch.expect_waited("leader_commit 4", received, "leader_commit")


@case(
    "P-28",
    "LEADER-9",
    layer=Layer.DISK,
    level=Level.STRICT,
    harm=Harm.LIVENESS,
    capabilities=("prevote",),
    tools=STRACE,
    tags=("timing",),
)
async def leader_with_a_hanging_disk_steps_down(env: CaseEnv) -> None:
    """A leader whose disk hangs steps down so that another node can take over.

    given: n1 leads three members. Its syncs hang, but n2 answers all its requests
    when: a client puts a value
    expect: after stalled_disk_seconds, n1 stops leading and asks for pre-votes
    why: its heartbeats prevent a new election while its clients wait in vain
    """
    scripted, n2, _ = await lead(env, election_ms=1000, heartbeat_ms=100)
    client = await scripted.client()
    async with slow(scripted.node, 600):
        began = env.trace.now()
        client.send_ask("$kv", {"op": "put", "key": "k", "value": 1})
        bound = STALLED_DISK_SECONDS + env.scaled(4)
        await _acknowledge_until_it_campaigns(n2, bound)
        if (seconds := env.trace.now() - began) < STALLED_DISK_SECONDS - 1:
            raise ExpectationFailed(
                f"n1 to lead for {STALLED_DISK_SECONDS} s while its disk hangs", f"{seconds:.1f} s"
            )


@case(
    "P-32",
    "LEADER-11",
    layer=Layer.DISK,
    level=Level.STRICT,
    harm=Harm.LIVENESS,
    capabilities=("prevote",),
    tools=STRACE,
    tags=("timing",),
)
async def leader_with_the_slowest_disk_steps_down(env: CaseEnv) -> None:
    """A leader steps down if a majority of the others stored an entry long before it did.

    given: n1 leads three members. Its syncs hang, and n2 and n3 acknowledge all its entries
    when: a client puts a value
    expect: after about two election timeouts, n1 stops leading and asks for pre-votes
    why: the others could commit without it, but every client waits for its disk
    """
    scripted, _, _ = await lead(env, election_ms=1000, heartbeat_ms=100)
    client = await scripted.client()
    async with slow(scripted.node, 600):
        client.send_ask("$kv", {"op": "put", "key": "k", "value": 1})
        bound = STALLED_DISK_SECONDS / 2 + env.scaled(2)
        await asyncio.gather(*(_acknowledge_until_it_campaigns(peer, bound) for peer in scripted.peers))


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
    expect: no new round before the VOTE_REQUEST, and none for an election timeout after it
    why: if all disks are slow, each candidate would give up before the others get its request
    """
    scripted, n2, n3 = await follow_n2(env)
    election_ms = 400
    await scripted.restart_eager(election_ms=election_ms)
    asked = [await peer.requests.receive("PRE_VOTE_REQUEST", seconds=env.timeout * 2) for peer in (n2, n3)]
    election = election_ms * scripted.scale / 1000
    async with slow(scripted.node, 3 * election):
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


async def _acknowledge_until_it_campaigns(peer: Peer, seconds: float) -> None:
    try:
        async with asyncio.timeout(seconds):
            while True:
                received = await peer.requests.receive("APPEND_ENTRIES_REQ", "PRE_VOTE_REQUEST")
                if received.kind == "PRE_VOTE_REQUEST":
                    return
                peer.acknowledge(received)
    except TimeoutError:
        raise ExpectationFailed(
            "n1 to stop leading and to send PRE_VOTE_REQUEST", f"none for {seconds:.1f} s"
        ) from None


@case("E-14", "VOTE-4", "TERM-4", layer=Layer.DISK, harm=Harm.DURABILITY, tools=STRACE)
async def own_vote_waits_for_the_disk(env: CaseEnv) -> None:
    """A candidate asks for votes only when its own vote and term are durable.

    given: n1, a member, restarts and has asked for pre-votes. It takes an extra second per sync
    when: n2 and n3 grant the pre-votes
    expect: VOTE_REQUEST, after the sync
    why: if n1 is killed in that second, it may vote for another candidate in the same term (nebula issue 3415)
    """
    scripted, n2, n3 = await follow_n2(env)
    await scripted.restart_eager(election_ms=4000)
    asked = [await peer.requests.receive("PRE_VOTE_REQUEST", seconds=env.timeout * 2) for peer in (n2, n3)]
    async with slow(scripted.node, DELAY), env.in_time(DELAY):
        watch = Stopwatch()
        for peer, received in zip((n2, n3), asked, strict=True):
            peer.grant(received)
        received = await n2.requests.receive("VOTE_REQUEST")
        watch.expect_waited("VOTE_REQUEST", received, "term")


@case("E-46", "ELECT-1", "PERSIST-1", layer=Layer.DISK, harm=Harm.LIVENESS, tools=STRACE)
async def entries_after_a_vote_stop_no_election(env: CaseEnv) -> None:
    """A server campaigns when its leader goes silent, even if entries arrived while it was syncing its vote.

    given: n1, with an election timeout of 400 ms, follows n2, and takes an extra second per sync
    when: n3 gets its vote in term 2, and sends an entry of term 2 before the vote is durable. Then the disk is
        fast again, and all are silent
    expect: PRE_VOTE_REQUEST in term 2
    why: if a later write masks the completion of an earlier one, n1 waits for its disk forever
    """
    scripted, (_, n3) = await follow_with(env)
    async with slow(scripted.node, DELAY), env.in_time(DELAY):
        n3.request(n3.request_vote(2, (1, 1), scripted.members))
        await n3.raft.ping()
        scripted.term = 2
        await scripted.replicate(n3, (1, 1), entries(2))
    n3.requests.skip()  # it may have campaigned between the two writes
    await n3.requests.receive("PRE_VOTE_REQUEST", term=2)


@case("P-11", "PERSIST-4", layer=Layer.DISK, harm=Harm.DURABILITY, tools=STRACE)
async def failed_sync_is_final(env: CaseEnv) -> None:
    """After a failed sync, a node acknowledges nothing more and exits with status 74.

    given: n1, a follower, has acknowledged entries up to 3. Its next sync fails; later ones would succeed
    when: n2 sends an entry twice
    expect: no success; exit status 74; after a restart n1 has entry 3
    why: after a failed fsync the kernel may drop the data, and the next fsync succeeds without it
    """
    scripted, n2, n3 = await follow_n2(env, entries(1, 1))
    n2.raft.inbox.skip()
    async with failing(scripted.node):
        for _ in range(2):
            n2.request(n2.append(1, (3, 1), entries(1, first=4)))
        status = await scripted.node.exited(env.timeout)
    for received in n2.raft.inbox.all:
        if received.kind == "APPEND_ENTRIES_RES" and received["match_index"] > 3:
            raise received.failure("no acknowledgment beyond entry 3", f"match_index {received['match_index']}")
    expect_exit(status, 74, "after a failed sync")
    await scripted.rejoin(n2, n3)
    (await n2.ask(n2.append(1, (3, 1)))).expect(success=True, match_index=3)


@case("P-27", "PERSIST-6", layer=Layer.DISK, harm=Harm.DURABILITY, tools=STRACE)
async def log_is_synced_again_at_start(env: CaseEnv) -> None:
    """On startup, a node syncs its log and data directory before its first reply.

    given: n1, a follower with entries up to 3, was killed
    when: it restarts under a trace of its syncs, and n2 sends a heartbeat after (3, 1)
    expect: match_index 3, and before that a sync of a file in the data directory and of its directory
    why: if it was killed during a sync, it could acknowledge entries that are only in the page cache
    """
    scripted, n2, n3 = await follow_n2(env, entries(1, 1))
    has_ring = has_io_uring(scripted.node)
    await scripted.node.kill()
    log, folder = env.folder / "strace.txt", Path(scripted.node.launch.data_dir)
    scripted.node.under = ("strace", "-f", "-y", "-o", str(log), "-e", f"trace={SYNCS},mmap")
    await scripted.rejoin(n2, n3)
    (await n2.ask(n2.append(1, (3, 1)))).expect(success=True, match_index=3)
    synced, since = synced_paths(log, folder), log.stat().st_size
    if any(path.parent in synced for path in synced if not path.is_dir()):
        return
    if has_ring:  # a new entry shows whether the node uses it for its log
        await scripted.replicate(n2, (3, 1), entries(1, first=4))
        if not synced_paths(log, folder, since):
            raise Unsupported("the node uses io_uring, whose syncs strace does not show")
    names = ", ".join(sorted(map(str, synced))) or "nothing"
    raise ExpectationFailed("syncs of the log and of its directory before the first reply", f"syncs of {names}")


@case("R-50", "APPEND-8", level=Level.STRICT, layer=Layer.DISK, harm=Harm.LIVENESS, tools=STRACE)
async def heartbeats_are_answered_during_a_sync(env: CaseEnv) -> None:
    """During a sync, a node answers a heartbeat immediately with its durable entries and its durable term.

    given: n1, a follower with entry 1, takes an extra second per sync
    when: n2 sends two entries, and then a heartbeat. Later the disk hangs, and n3 does the same in term 2
    expect: first an answer to the heartbeat with match_index 1; later an answer with match_index 3. n3 gets
        term 1 and match_index 3 while the disk hangs, and then term 2 and match_index 5
    why: without answers, a slow disk would make the leader step down
    """
    scripted, n2, n3 = await follow_n2(env)
    async with slow(scripted.node, DELAY), env.in_time(DELAY):
        n2.request(n2.append(1, (1, 1), entries(1, 1)))
        beat = n2.request(n2.append(1, (3, 1)))
        (await n2.raft.receive("APPEND_ENTRIES_RES")).expect(seq=beat, success=True, match_index=1)
        await n2.raft.receive("APPEND_ENTRIES_RES", seq=beat, success=True, match_index=3)
    client = await scripted.client()
    async with slow(scripted.node, 600):
        n3.request(n3.append(2, (3, 1), entries(2, 2, first=4)))
        await n3.raft.ping()
        await client.value("$sleep", 0.1)  # the write of term 2 begins
        beat = n3.request(n3.append(2, (5, 2)))
        early = await n3.raft.receive("APPEND_ENTRIES_RES", seq=beat)
        early.expect(term=1, request_term=2, success=True, match_index=3)
    await n3.raft.receive("APPEND_ENTRIES_RES", seq=early["seq"], term=2, success=True, match_index=5)
