"""Cases for log compaction: what a node still knows afterwards, and how its followers catch up (Raft §7)."""

from collections.abc import Callable
from dataclasses import replace
from zlib import crc32

from conformance.case import Harm, case
from conformance.cases.common.compaction import (
    check_chunk,
    compact,
    confirm_snapshot,
    next_chunk,
    read_snapshot,
    start_compacted_leader,
)
from conformance.cases.common.leaders import reset_dialed_connections
from conformance.cases.common.membership import expect_no_commit, wait_for_leader_commit
from conformance.cases.common.snapshots import (
    expect_entry,
    expect_values,
    install_snapshot,
    last_of,
    snapshot_of,
    values_after,
)
from conformance.cases.common.steps import (
    INSPECTION,
    commit_put,
    follow_n2,
    is_uncertain,
    start_as_leader,
    state_bytes,
    wait_for_entry,
)
from conformance.harness.connection import Received
from conformance.harness.env import CaseEnv
from conformance.harness.peer.answers import checked_kv_answer
from conformance.harness.peer.client import Client
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import (
    CAMPAIGN_REQUESTS,
    LATER_TERM,
    LEADER_MS,
    ScriptedCluster,
    command,
    entries,
)
from conformance.harness.timeout import input_timeout
from conformance.levels import Level
from conformance.outcome import ExpectationFailed, blaming
from conformance.wire.message import Entry
from conformance.wire.value import value_in


@case("S-15", "SNAP-9", "SNAP-4", "PERSIST-1", harm=Harm.DURABILITY, capabilities=INSPECTION)
async def own_snapshot_does_not_replace_a_newer_one(env: CaseEnv) -> None:
    """A server keeps the newer snapshot if it installs one while still saving an older one of its own.

    given: n1, a follower, has applied entry 2, which has a value of 4 MiB
    when: a client asks it to compact its log, and n2 immediately sends a small snapshot up to (20, 1). Then n1
        restarts
    expect: snapshot_index 20, before and after the restart
    why: the entries between an older snapshot and the log no longer exist
    """
    scripted, n2, _ = await follow_n2(env, [Entry(1, "command", command(value=bytes(4 << 20)))], commit=2)
    await scripted.applied(2)
    client = await scripted.client()
    own = client.send_ask("$raft", {"op": "snapshot"})
    await client.connection.ping()
    await install_snapshot(scripted, n2, (20, 1))
    await client.connection.receive("ASK_RES", id=own)
    await expect_entry(scripted, n2, (20, 1))
    await scripted.applied(20)
    await scripted.expect_status(snapshot_index=20)
    await scripted.restart()
    await expect_entry(scripted, n2, (20, 1))
    await scripted.expect_status(snapshot_index=20)


@case("S-10", "SNAP-8", "SNAP-2", "SNAP-9", level=Level.RAFT, harm=Harm.LIVENESS, capabilities=INSPECTION)
async def follower_far_behind_gets_the_snapshot(env: CaseEnv) -> None:
    """If a follower's next entry was compacted, the leader sends its snapshot and then the later entries.

    given: n1 leads and has compacted the entries up to 5. n2 has only entry 1
    when: n2 reconnects, refuses any AppendEntries that would leave a gap, and accepts the snapshot
    expect: INSTALL_SNAPSHOT_REQ up to 5 with the state at that index; then AppendEntries after 5
    why: otherwise n2 never catches up
    """
    scripted, client = await start_compacted_leader(env)
    n2, n3 = scripted.peers
    n2.stored = 1
    chunk, data = await read_snapshot(n2)
    chunk.expect(last_included_index=5)
    _check_snapshot(scripted, chunk, data)
    confirm_snapshot(n2, chunk)
    n2.acks_heartbeats = True
    received = await n2.requests.receive("APPEND_ENTRIES_REQ", prev_log_index=5)
    received.expect(prev_log_term=scripted.term)
    await commit_put(scripted, client, n3, 6)
    n2.acknowledge(await wait_for_entry(scripted, n2, 6))


def _check_snapshot(scripted: ScriptedCluster, chunk: Received, data: bytes) -> None:
    """Require a snapshot of `start_compacted_leader` to have the term and the state of its last index."""
    last = chunk["last_included_index"]
    with blaming("SNAP-9"):
        chunk.expect(last_included_term=scripted.term)
    if data != state_bytes({f"k{index}": index for index in range(2, last + 1)}):
        raise chunk.failure(
            f"a snapshot of k2 to k{last}, the state after entry {last} (SNAP-9)", data[:80].hex()
        )


@case("S-76", "SNAP-8", "SNAP-9", "COMMIT-1", capabilities=INSPECTION)
async def installed_snapshot_acknowledges_no_later_entry(env: CaseEnv) -> None:
    """A leader's snapshot holds only the entries up to its index, and a follower that has it has no later one.

    given: n1 leads, has compacted the entries up to 5, and has applied entry 6. Only n1 has entry 7. n2 has
        only entry 1
    when: n2 receives a snapshot. n1 compacts its log again, and n2 confirms the snapshot twice. Then a
        client puts another value
    expect: the snapshot has the state at its index. Entry 7 is not committed until n3 has it
    why: n2 and n3 could elect a leader without entry 7
    hint: set the match index to the last index of the snapshot that was sent
    """
    scripted, client = await start_compacted_leader(env)
    n2, n3 = scripted.peers
    await commit_put(scripted, client, n3, 6)
    client.send_ask("$kv", {"op": "put", "key": "k7", "value": 7})
    await wait_for_entry(scripted, n3, 7)
    n2.stored = 1
    chunk, data = await read_snapshot(n2)
    _check_snapshot(scripted, chunk, data)
    await compact(await scripted.client())
    for _ in range(2):
        confirm_snapshot(n2, chunk)
    await chunk.connection.ping()
    # A leader may count again only when it has stored another entry.
    client.send_ask("$kv", {"op": "put", "key": "k8", "value": 8})
    await expect_no_commit(scripted, n3, 7, "because only n1 has it")
    n3.stored = 7
    await wait_for_leader_commit(n3, 7)


@case("S-77", "SNAP-6", "TERM-1", "COMMIT-3", "COMMIT-4", capabilities=INSPECTION)
async def leader_installs_the_snapshot_of_its_successor(env: CaseEnv) -> None:
    """A leader that receives a later leader's snapshot follows it, and tells its clients nothing false.

    given: n1 leads, and has the uncommitted commands of two clients at the indexes 2 and 3
    when: n3, a later leader, sends a snapshot up to index 4 that holds only the first command
    expect: n1 has the snapshot's state. It reports neither that the first command failed, nor that the second
        one succeeded
    why: a snapshot does not say which commands it holds
    """
    scripted, n2, n3 = await start_as_leader(env)
    client = await scripted.client()
    log = entries(scripted.term, scripted.term)
    ids: list[int] = []
    for index, entry in enumerate(log, 2):
        ids.append(client.send_ask("$kv", value_in(entry.data)))
        await wait_for_entry(scripted, n2, index)
    scripted.term = LATER_TERM
    log[1:] = entries(LATER_TERM, LATER_TERM, first=3)
    await install_snapshot(scripted, n3, last_of(log), snapshot_of(log))
    await expect_values(scripted, 4, **values_after(log))
    await client.connection.ping()
    for reply in client.connection.inbox.all:
        if reply.kind != "ASK_RES" or reply.get("code") is not None:
            continue
        answer = checked_kv_answer(reply.get("value"))
        if not is_uncertain(answer) and answer["ok"] != (reply["id"] == ids[0]):
            raise reply.failure("the true outcome of the command, or an uncertain one (COMMIT-4)", repr(answer))


@case("S-57", "SNAP-8", "TERM-1", level=Level.RAFT, harm=Harm.LIVENESS, capabilities=INSPECTION)
async def leader_heartbeats_and_checks_terms_during_a_transfer(env: CaseEnv) -> None:
    """A leader continues its heartbeats while it sends a snapshot, and steps down for a higher term.

    given: n1 leads and has compacted the entries up to 5. n2 has only entry 1
    when: n2 gets the first INSTALL_SNAPSHOT_REQ, and answers with term 50. Above the level `raft`, it first
        waits for three heartbeats, which Figure 13 does not require
    expect: those heartbeats; then a campaign in term 50 or later
    why: without heartbeats, n2 deposes the leader that is helping it catch up. Ignoring the higher term
        leaves two leaders
    """
    scripted, _ = await start_compacted_leader(env)
    n2, _ = scripted.peers
    received = await next_chunk(n2)
    if env.settings.level is not Level.RAFT:
        for _ in range(3):
            await n2.requests.receive("APPEND_ENTRIES_REQ")
    n2.answer(received, term=50, last_included_index=5, offset=0, installed=False)
    await n2.requests.receive(
        *CAMPAIGN_REQUESTS, where=lambda request: request["term"] >= 50, that="is of term 50 or later"
    )


@case("S-53", "SNAP-12", level=Level.STRICT, harm=Harm.LIVENESS, capabilities=INSPECTION)
async def leader_asks_for_the_resume_offset(env: CaseEnv) -> None:
    """A leader asks for the resume offset before sending a large snapshot, and again after reconnecting.

    given: n1 leads and has compacted three values of 600,000 bytes. n2 has only entry 1
    when: n2 asks for an offset in the middle, drops the connection at the first chunk, and refuses the next
        AppendEntries
    expect: each time an empty chunk at offset 0. Before the connection drops, a chunk at the offset that n2
        asked for; after it, a chunk with the same snapshot's checksum
    why: if every transfer started over, a large snapshot would never arrive over an unreliable link
    """
    scripted, _ = await start_compacted_leader(env, last=4, value=b"x" * 600_000)
    n2, _ = scripted.peers
    probe = await next_chunk(n2)
    probe.expect(offset=0, data=b"")
    n2.answer(probe, last_included_index=4, offset=1_000_000, installed=False)
    received = await n2.requests.receive("INSTALL_SNAPSHOT_REQ")
    check_chunk(scripted, received, 4)
    received.expect(offset=1_000_000)
    reset_dialed_connections(n2)
    again = await next_chunk(n2)
    again.expect(offset=0, data=b"", checksum=probe["checksum"])


@case("S-64", "SNAP-8", "SNAP-2", "SNAP-3", harm=Harm.LIVENESS, capabilities=INSPECTION)
async def lost_chunks_are_sent_again(env: CaseEnv) -> None:
    """A leader resends a chunk if it gets no response, or if the follower asks to start over.

    given: n1 leads and has compacted three values of 600,000 bytes. n2 has only entry 1
    when: n2 does not answer the first INSTALL_SNAPSHOT_REQ. It answers the second one with the offset
        1,000,000, and the chunk there with the offset 0
    expect: a second request at offset 0; one at offset 1,000,000; then one at offset 0
    why: n2 discards a damaged snapshot, and would never get another one
    """
    scripted, _ = await start_compacted_leader(env, last=4, value=b"x" * 600_000)
    n2, _ = scripted.peers
    await next_chunk(n2)
    n2.follows_leader = True
    for offset, wanted in ((0, 1_000_000), (1_000_000, 0)):
        received = await n2.requests.receive("INSTALL_SNAPSHOT_REQ", offset=offset)
        n2.answer(received, last_included_index=4, offset=wanted, installed=False)
    await n2.requests.receive("INSTALL_SNAPSHOT_REQ", offset=0)


@case("S-73", "SNAP-8", "LEADER-7", harm=Harm.LIVENESS, capabilities=INSPECTION)
async def transfer_completes_after_a_reconnect(env: CaseEnv) -> None:
    """A leader completes a snapshot transfer that a lost connection interrupted.

    given: n1 leads and has compacted three values of 600,000 bytes. n2 has entry 1 and part of the snapshot
    when: the connection is reset while the next chunk is in flight. n2 keeps its part
    expect: the whole snapshot, whether n1 resumes the transfer or restarts it; then the next entry
    why: otherwise one lost connection leaves n2 behind for as long as n1 leads
    """
    scripted, client = await start_compacted_leader(env, last=4, value=b"x" * 600_000)
    n2, _ = scripted.peers
    receiver = SnapshotReceiver(scripted, n2, last=4)
    await receiver.receive_part()
    reset_dialed_connections(n2)
    await receiver.receive_rest()
    await receiver.expect_next_entry(client)


@case("S-74", "SNAP-8", "LEADER-7", harm=Harm.LIVENESS, capabilities=INSPECTION)
async def transfer_completes_after_the_follower_lost_its_part(env: CaseEnv) -> None:
    """A leader completes a snapshot transfer to a follower that restarted and lost the chunks it had.

    given: n1 leads and has compacted three values of 600,000 bytes. n2 has entry 1 and part of the snapshot
    when: n2 restarts while the next chunk is in flight. It has lost its part, and asks for offset 0
    expect: the whole snapshot, whether or not n1 first tries to resume the transfer; then the next entry
    why: chunks need not be durable, so a leader that insists on its old offset never finishes
    """
    scripted, client = await start_compacted_leader(env, last=4, value=b"x" * 600_000)
    n2, _ = scripted.peers
    receiver = SnapshotReceiver(scripted, n2, last=4)
    await receiver.receive_part()
    await receiver.restart()
    await receiver.receive_rest()
    await receiver.expect_next_entry(client)


class SnapshotReceiver:
    """A scripted follower that needs the snapshot up to index `last`, and requires the leader to make progress.

    The leader may send chunks of any size at any offset. Only new bytes restart the timeout.
    """

    def __init__(self, scripted: ScriptedCluster, peer: Peer, *, last: int) -> None:
        self._scripted = scripted
        self._peer = peer
        self._last = last
        self._data = b""

    async def receive_part(self) -> None:
        """Store the first chunk, and leave the second one unanswered."""
        self._store(await self._next_new_chunk())
        await self._next_new_chunk()

    async def restart(self) -> None:
        """Reconnect with a new boot id, and without the chunks received so far."""
        self._data = b""
        await self._peer.restart()
        await self._scripted.meet(self._peer, back=True)

    async def receive_rest(self) -> None:
        """Store chunks until the snapshot is installed."""
        while self._peer.stored < self._last:
            self._store(await self._next_new_chunk())

    async def expect_next_entry(self, client: Client) -> None:
        """Submit a command, and require the leader to replicate it to this follower."""
        client.send_ask("$kv", {"op": "put", "key": "after", "value": 1})
        await self._answer_until(
            f"entry {self._last + 1}, which follows the installed snapshot",
            lambda request: request.get("prev_log_index") == self._last and bool(request["entries"]),
        )

    async def _next_new_chunk(self) -> Received:
        return await self._answer_until(
            f"the snapshot's chunk at offset {len(self._data):,}",
            lambda request: request.get("offset") == len(self._data) and bool(request["data"]),
        )

    def _store(self, chunk: Received) -> None:
        check_chunk(self._scripted, chunk, self._last)
        self._data += chunk["data"]
        if chunk["done"]:
            if crc32(self._data) != chunk["checksum"]:
                raise chunk.failure("the checksum of the sent data", str(chunk["checksum"]), "checksum")
            self._peer.stored = self._last
        self._answer(chunk)

    async def _answer_until(self, wanted: str, is_wanted: Callable[[Received], bool]) -> Received:
        peer = self._peer
        try:
            async with input_timeout(peer.timeout):
                while True:
                    request = await peer.requests.receive("APPEND_ENTRIES_REQ", "INSTALL_SNAPSHOT_REQ")
                    if is_wanted(request):
                        return request
                    self._answer(request)
        except TimeoutError:
            raise ExpectationFailed(
                f"{peer.node_id} to receive {wanted}", f"not within {peer.timeout:.1f} s", seconds=peer.timeout
            ) from None

    def _answer(self, request: Received) -> None:
        """Respond with what this follower has, without storing anything."""
        peer = self._peer
        if request.kind == "INSTALL_SNAPSHOT_REQ":
            is_installed = peer.stored >= self._last
            peer.answer(request, last_included_index=self._last, offset=len(self._data), installed=is_installed)
        elif request["prev_log_index"] > peer.stored:
            peer.answer(request, success=False, match_index=0, conflict_index=peer.stored + 1)
        else:
            end = request["prev_log_index"] + len(request["entries"])
            peer.answer(request, success=True, match_index=min(peer.stored, end))


@case("S-54", "SNAP-13", level=Level.STRICT, harm=Harm.LIVENESS, capabilities=INSPECTION)
async def kept_entries_are_sent_instead_of_a_snapshot(env: CaseEnv) -> None:
    """A leader sends entries rather than a snapshot if it still has all those the follower is missing.

    given: n1 is the leader, keeps 100 entries, and has a snapshot of the entries up to 5. n2 has only entry
        1
    when: n2 reconnects, and refuses any AppendEntries that would leave a gap
    expect: AppendEntries with entries from 2 on, and no snapshot
    why: otherwise even a short outage would require transferring the entire state
    """
    election = round(LEADER_MS * env.settings.scale)
    launch = replace(env.launch(election_ms=election), kept_entries=100)
    scripted, _ = await start_compacted_leader(env, launch=launch)
    n2, _ = scripted.peers
    while True:
        received = await n2.requests.receive("APPEND_ENTRIES_REQ", "INSTALL_SNAPSHOT_REQ")
        if received.kind == "INSTALL_SNAPSHOT_REQ":
            raise received.failure("the entries from 2 on, which n1 still has", "a snapshot")
        if received["prev_log_index"] == 1 and received["entries"]:
            return
        n2.follow(received)
