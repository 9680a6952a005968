"""Cases for snapshots that a follower receives and installs (Raft §7, Figure 13)."""

from dataclasses import replace

from conformance._protocol import CHUNK_BYTES_MAX
from conformance.case import Harm, case
from conformance.cases.common.cluster_ids import expect_announced, wait_for_pre_vote
from conformance.cases.common.formation import vote_in_formation
from conformance.cases.common.snapshots import (
    CAPS,
    STATE,
    expect_entry,
    expect_no_entry,
    expect_values,
    install_snapshot,
    snapshot_chunk,
)
from conformance.cases.common.steps import INSPECTION, follow_n2, start_and_connect_n1, start_n1
from conformance.harness.env import CaseEnv
from conformance.harness.peer.scripted_cluster import command, entries
from conformance.levels import Level
from conformance.wire.message import Entry, Server, encode_configuration
from conformance.wire.value import pack


@case("S-01", "SNAP-1", "TERM-2", "PERSIST-1", capabilities=CAPS)
async def snapshot_of_a_lower_term_is_refused(env: CaseEnv) -> None:
    """A snapshot from the leader of an older term has no effect.

    given: n1 is in term 5 and restarts. Its log ends at (2, 5), and it knows no leader of term 5
    when: n3 sends a snapshot up to (9, 4) in term 4. Then n2 sends one in term 5, and between its two chunks
        comes one that n2 sent in term 3
    expect: term 5 and installed false for the old ones, and entry 2 stays; the one of term 5 is installed
    why: a deposed leader would replace entries that its successor has committed
    """
    scripted, n2, n3 = await follow_n2(env, entries(5))
    await scripted.restart()
    refusal = await n3.ask(snapshot_chunk(scripted, n3, (9, 4), term=4))
    await expect_entry(scripted, n2, (2, 5))
    refusal.expect(term=5, installed=False)
    (await n2.ask(snapshot_chunk(scripted, n2, (12, 5), end=4))).expect(offset=4, installed=False)
    (await n2.ask(snapshot_chunk(scripted, n2, (7, 3), term=3))).expect(term=5, installed=False)
    (await n2.ask(snapshot_chunk(scripted, n2, (12, 5), offset=4))).expect(installed=True)


@case("S-02", "SNAP-6", "SNAP-4", "KV-5", "APPEND-2", capabilities=INSPECTION)
async def snapshot_replaces_an_empty_state(env: CaseEnv) -> None:
    """A follower that is far behind gets the state of the snapshot, and then the entries after it.

    given: n1, a follower, has only entry 1
    when: n2 sends a snapshot up to (20, 1), and then an entry after (20, 1)
    expect: installed true; n1 has the state of the snapshot, and stores the entry at index 21
    why: if the leader has compacted its log, a follower cannot catch up in another way
    """
    scripted, n2, _ = await follow_n2(env)
    await install_snapshot(scripted, n2, (20, 1))
    await expect_values(scripted, 20, a=1, b="two")
    await scripted.replicate(n2, (20, 1), [Entry(1, "command", command(key="c", value=3))], commit=21)
    await scripted.expect_status(commit_index=21, last_log_index=21)
    await expect_values(scripted, 21, a=1, b="two", c=3)


@case("S-75", "SNAP-15", "SNAP-4", level=Level.STRICT, harm=Harm.PROTOCOL)
async def snapshot_is_installed_or_declined(env: CaseEnv) -> None:
    """Every node answers its leader's snapshot truthfully, even without the capability `snapshot`.

    given: n1, a follower, has entries up to 2
    when: n2 sends a snapshot up to (20, 1)
    expect: installed false and offset 0, and n1 still has entry 2; or installed true, and n1 accepts an entry
        after (20, 1)
    why: a leader counts a confirmed snapshot as stored, and takes a silent follower for dead
    """
    scripted, n2, _ = await follow_n2(env, entries(1))
    received = (await n2.ask(snapshot_chunk(scripted, n2, (20, 1)))).expect(last_included_index=20)
    if received["installed"]:
        await scripted.replicate(n2, (20, 1), entries(1, first=21))
    else:
        received.expect(offset=0)
        await scripted.replicate(n2, (2, 1), entries(1, first=3))


@case("S-03", "SNAP-7", capabilities=INSPECTION, stricter="impossible message")
async def older_snapshot_changes_nothing(env: CaseEnv) -> None:
    """A snapshot that ends at or before the commit index changes nothing.

    given: n1, a follower, has committed entries up to 4
    when: n2 sends the first byte of snapshots up to (3, 1) and (4, 1) with a different state, before and
        after n1 compacted its log
    expect: installed true; entry 4 and n1's state do not change
    why: applied entries would be undone
    """
    log = [Entry(1, "command", command(key="k", value=number)) for number in range(3)]
    scripted, n2, _ = await follow_n2(env, log, commit=4)
    await scripted.applied(4)
    for _ in range(2):
        for last in ((3, 1), (4, 1)):
            (await n2.ask(snapshot_chunk(scripted, n2, last, end=1))).expect(
                installed=True, last_included_index=last[0]
            )
        (await n2.ask(n2.append(1, (4, 1)))).expect(success=True, match_index=4)
        await scripted.expect_status(commit_index=4)
        await expect_values(scripted, 4, k=2)
        await (await scripted.client()).raft("snapshot")


@case("S-04", "SNAP-5", "APPEND-2", "PERSIST-1", capabilities=CAPS)
async def matching_entry_keeps_the_later_ones(env: CaseEnv) -> None:
    """A follower whose log contains the snapshot's last entry keeps the entries after it.

    given: n1, a follower, has entries up to (5, 1) and then (6, 2). Only entry 1 is committed
    when: n2 sends a snapshot up to (4, 1)
    expect: installed true; entries 5 and 6 are still there, even after a restart
    why: the leader may already have counted them as replicated (Raft Figure 13, step 6)
    """
    scripted, n2, _ = await follow_n2(env, entries(1, 1, 1, 1, 2))
    await install_snapshot(scripted, n2, (4, 1))
    await expect_entry(scripted, n2, (6, 2))
    await scripted.restart()
    await expect_entry(scripted, n2, (6, 2))


@case("S-05", "SNAP-6", "APPEND-2", capabilities=CAPS)
async def conflicting_entry_removes_the_log(env: CaseEnv) -> None:
    """A follower discards its entire log if it conflicts with the snapshot's last entry.

    given: n1, a follower, has entries of term 1 up to 6, and only entry 1 is committed
    when: n3, the leader of term 2, sends a snapshot up to (4, 2)
    expect: installed true; there is no entry 5 or 6, even after a restart; an entry after (4, 2) is
        accepted
    why: the old entries do not belong to the snapshot, and would be counted as replicated (Figure 13, step 7)
    """
    scripted, _, n3 = await follow_n2(env, entries(1, 1, 1, 1, 1))
    scripted.term = 2
    await install_snapshot(scripted, n3, (4, 2))
    for restarts in (True, False):
        for prev in (5, 6):
            await expect_no_entry(scripted, n3, (prev, 1))
        if restarts:
            await scripted.restart()
    await scripted.replicate(n3, (4, 2), entries(2, first=5))


@case("S-06", "SNAP-2", "SNAP-4", "APPEND-2", capabilities=CAPS)
async def nothing_is_installed_before_the_end(env: CaseEnv) -> None:
    """A follower assembles chunks by offset, and installs the snapshot only after the last one.

    given: n1, a follower, has only entry 1
    when: n2 sends a snapshot up to (9, 1) in four chunks
    expect: installed false with the next offset after the first three; entry 9 exists only after the last
    why: a partial snapshot is not a valid state
    """
    scripted, n2, _ = await follow_n2(env)
    step = -(-len(STATE) // 4)
    for offset in range(0, len(STATE), step):
        end = min(offset + step, len(STATE))
        received = await n2.ask(snapshot_chunk(scripted, n2, (9, 1), offset=offset, end=end))
        if end < len(STATE):
            await expect_no_entry(scripted, n2, (9, 1))
        received.expect(installed=end == len(STATE), offset=end)
    await expect_entry(scripted, n2, (9, 1))


@case("S-52", "SNAP-12", level=Level.STRICT, harm=Harm.LIVENESS, capabilities=CAPS)
async def received_chunks_are_kept(env: CaseEnv) -> None:
    """A follower keeps the received chunks of a snapshot when the connection, the leader or the term changes.

    given: n1, a follower with only entry 1, has the first half of a snapshot up to (9, 1) from n2. Then n2
        restarts
    when: n3, the leader of term 2, sends an empty chunk of the same snapshot at offset 0, and then the second
        half
    expect: n1 asks for the offset after the first half, and then installs the snapshot
    why: if every interruption restarted the transfer, a large snapshot would never arrive over an unreliable
        link
    """
    scripted, n2, n3 = await follow_n2(env)
    half = len(STATE) // 2
    (await n2.ask(snapshot_chunk(scripted, n2, (9, 1), end=half))).expect(installed=False, offset=half)
    await n2.restart()
    (await n3.ask(snapshot_chunk(scripted, n3, (9, 1), term=2, end=0))).expect(installed=False, offset=half)
    rest = snapshot_chunk(scripted, n3, (9, 1), term=2, offset=half)
    (await n3.ask(rest)).expect(installed=True, last_included_index=9)


@case("S-08", "SNAP-3", "SNAP-6", harm=Harm.DURABILITY, capabilities=INSPECTION, stricter="damaged message")
async def damaged_snapshot_is_discarded(env: CaseEnv) -> None:
    """A snapshot with a wrong checksum or size is discarded, and the next one is accepted.

    given: n1, a follower, has committed entries up to 3
    when: n2 sends a snapshot up to (9, 1) that is a byte short, the first chunk of one of 2^62 bytes, and one
        with damaged bytes; then the last one again, without the damage
    expect: three times installed false with offset 0, and unchanged entries and state; then installed true
    why: otherwise damaged bytes become the state, or the snapshot uses up the memory
    """
    log = [Entry(1, "command", command(key="k", value=number)) for number in range(2)]
    scripted, n2, _ = await follow_n2(env, log, commit=3)
    await scripted.applied(3)
    right = snapshot_chunk(scripted, n2, (9, 1))
    short = {"size": len(STATE) + 1}
    endless = {"size": 2**62, "done": False}
    for wrong in (short, endless, {"data": bytes(len(STATE))}):
        each = replace(right, fields={**right.fields, **wrong})
        (await n2.ask(each)).expect(installed=False, offset=0)
    (await n2.ask(n2.append(1, (3, 1)))).expect(success=True, match_index=3)
    await expect_values(scripted, 3, k=1)
    await install_snapshot(scripted, n2, (9, 1))
    await expect_values(scripted, 9, a=1, b="two")


@case("S-16", "SNAP-10", harm=Harm.PROTOCOL, capabilities=CAPS, stricter="impossible message")
async def snapshot_of_a_later_term_is_refused(env: CaseEnv) -> None:
    """A snapshot whose last term is above the term of the request is BAD_PAYLOAD.

    given: n1, a follower in term 1, has entry 1
    when: n2 sends a snapshot up to (9, 4) in term 1, and its first chunk in term 3
    expect: not installed; an entry after (1, 1) is accepted in term 1
    why: a leader of term 1 cannot have an entry of term 4
    """
    scripted, n2, _ = await follow_n2(env)
    n2.request(snapshot_chunk(scripted, n2, (9, 4)), detail="malformed")
    n2.request(snapshot_chunk(scripted, n2, (9, 4), term=3, end=4), detail="malformed")
    await scripted.fence(n2)
    n2.raft.inbox.expect_none("INSTALL_SNAPSHOT_RES", installed=True)
    await scripted.replicate(n2, (1, 1), entries(1))


@case("S-56", "FORM-8", "TERM-2", capabilities=CAPS, stricter="identity")
async def snapshot_of_another_cluster_is_refused(env: CaseEnv) -> None:
    """A member refuses a snapshot with a different cluster id or a different origin.

    given: n1 follows n2, and has entry 1
    when: n2 sends a snapshot up to (9, 1) with a different cluster id, and one with the origin n1, n2, n4
    expect: INSTALL_SNAPSHOT_RES with installed false for each; an entry after (1, 1) is accepted
    why: another cluster's state would replace this one, or its servers would become voters here
    """
    scripted, n2, n3 = await follow_n2(env)
    right = snapshot_chunk(scripted, n2, (9, 1))
    others = [scripted.server, n2.server, Server("n4", n3.store_id)]
    foreign = encode_configuration(b"x" * 16, scripted.members)
    for changed in ({"configuration": foreign}, {"members": others}):
        (await n2.ask(replace(right, fields={**right.fields, **changed}))).expect(installed=False)
    await scripted.replicate(n2, (1, 1), entries(1))


@case("S-59", "FORM-13", "MEMBERS-2", "MEMBERS-5", "TERM-2", capabilities=CAPS, stricter="formation")
async def fresh_server_joins_with_a_snapshot(env: CaseEnv) -> None:
    """A fresh server accepts an existing cluster's snapshot unless it is listed there as a founder.

    given: n1 is fresh, with an election timeout of 400 ms. n2 has announced the id of its cluster
    when: n2 sends a snapshot up to (9, 1) whose origin is n1, n2 and n3, and then one whose origin is n2, n3
        and n4, and whose configuration has the voter n1, too. Then n2 is silent
    expect: n1 refuses the first snapshot and installs the second. Then it campaigns
    why: the leader of a long-running cluster no longer has entry 1. But every founding member has voted, so
        a fresh server with a founder's node id and storage id has a stale data directory
    """
    scripted, n2, n3 = await start_n1(env, eager=True, joins_any_cluster=True)
    env.setup.end()
    n2.cluster_id = scripted.cluster_id
    await scripted.meet(back=True)
    scripted.term = 1
    own = snapshot_chunk(scripted, n2, (9, 1))
    (await n2.ask(own)).expect(installed=False)
    others = [n2.server, n3.server, Server("n4", bytes(16))]
    configuration = encode_configuration(scripted.cluster_id, [scripted.server, *others])
    changed = {"members": others, "configuration": configuration}
    (await n2.ask(replace(own, fields={**own.fields, **changed}))).expect(installed=True)
    await n3.requests.receive("PRE_VOTE_REQUEST", last_log_index=9)


@case("S-17", "SNAP-4", "PERSIST-1", "COMMIT-3", harm=Harm.DURABILITY, capabilities=INSPECTION)
async def installed_snapshot_survives(env: CaseEnv) -> None:
    """An installed snapshot and the entries after it survive `kill -9`.

    given: n1 installed a snapshot up to (20, 1), and has a committed entry at 21
    when: it is killed and restarts, twice
    expect: the state and entry 21 are there each time
    why: the leader no longer has these entries and cannot send them again
    """
    scripted, n2, _ = await follow_n2(env)
    await install_snapshot(scripted, n2, (20, 1))
    await scripted.replicate(n2, (20, 1), [Entry(1, "command", command(key="c", value=3))], commit=21)
    for _ in range(2):
        await scripted.restart()
        await expect_entry(scripted, n2, (21, 1))
        (await n2.ask(n2.append(1, (21, 1), commit=21))).expect(success=True, match_index=21)
        await expect_values(scripted, 21, a=1, b="two", c=3)


@case("S-72", "PERSIST-1", "VOTE-2", harm=Harm.DURABILITY, capabilities=INSPECTION, seconds=90)
async def vote_survives_compaction(env: CaseEnv) -> None:
    """A vote survives the compaction of a long log written after it.

    given: n1 has voted for n3 in term 2
    when: n3 commits 36 MB. n1 takes a snapshot, is killed and restarts. n2 asks for its vote in term 2
    expect: vote_granted false
    why: a vote stored in the log could be deleted along with the oldest log file
    """
    scripted, n2, n3 = await follow_n2(env)
    (await n3.ask(n3.request_vote(2, (1, 1), scripted.members))).expect(vote_granted=True)
    scripted.term = 2
    last = (1, 1)
    large = Entry(2, "command", command(value=bytes(900_000)))
    for index in range(2, 42):
        await scripted.replicate(n3, last, [large], commit=index)
        last = index, 2
    await scripted.applied(last[0])
    await (await scripted.client()).raft("snapshot")
    await scripted.replicate(n3, last, entries(2, first=42))
    await scripted.restart()
    (await n2.ask(n2.request_vote(2, (42, 2), scripted.members))).expect(term=2, vote_granted=False)


@case("S-58", "APPEND-10", capabilities=CAPS, stricter="impossible message")
async def snapshot_of_a_second_leader_is_refused(env: CaseEnv) -> None:
    """A follower refuses a snapshot from a second leader of the same term.

    given: n1 follows n2 in term 1
    when: n3 sends a snapshot up to (9, 1) in term 1
    expect: installed false, possibly with ERROR TWO_LEADERS; n1 still follows n2
    why: one of the two leaders has violated the protocol, so its state may be wrong
    """
    scripted, n2, n3 = await follow_n2(env)
    (await n3.ask(snapshot_chunk(scripted, n3, (9, 1)))).expect(installed=False)
    await scripted.replicate(n2, (1, 1), entries(1))


@case("S-50", "SNAP-11", harm=Harm.PROTOCOL, capabilities=CAPS, stricter="size limit")
async def impossible_snapshots_are_refused(env: CaseEnv) -> None:
    """A snapshot at index 0 and an oversized chunk are BAD_PAYLOAD; a chunk exactly at the limit is valid.

    given: n1, a follower, has entry 1
    when: n2 sends a snapshot up to (0, 0), and then one up to (9, 1) in one chunk of 1 MiB and a byte. Later it
        sends one of exactly 1 MiB
    expect: neither is installed; an entry after (1, 1) is accepted; the last one is installed
    why: there is no entry 0, and a larger frame delays the heartbeats
    """
    scripted, n2, _ = await follow_n2(env)
    rest = len(pack([["k", "x" * 70_000]])) - 70_000
    fitting, large = (pack([["k", "x" * (size - rest)]]) for size in (CHUNK_BYTES_MAX, CHUNK_BYTES_MAX + 1))
    for last, data in (((0, 0), STATE), ((9, 1), large)):
        n2.request(snapshot_chunk(scripted, n2, last, data=data), detail="malformed")
        await scripted.fence(n2)
        n2.raft.inbox.expect_none("INSTALL_SNAPSHOT_RES", installed=True)
    await scripted.replicate(n2, (1, 1), entries(1))
    await install_snapshot(scripted, n2, (9, 1), fitting)


@case("S-71", "PEER-20", capabilities=("snapshot",), stricter="identity")
async def cluster_id_of_a_snapshot_is_announced(env: CaseEnv) -> None:
    """A server that learns its cluster id from a snapshot announces it before its first request.

    given: n1 granted n2 its formation vote, and has not received entry 1
    when: n2 sends a snapshot and goes silent. n1 asks for pre-votes
    expect: on each connection with such a request, a PEER_LIST with the cluster id comes first
    why: such a server never stores entry 1, but it is a member like any other
    """
    scripted, _, _ = await start_and_connect_n1(env, eager=True)
    await vote_in_formation(scripted)
    scripted.term = 1
    await install_snapshot(scripted, scripted.peers[0], (20, 1))
    for peer in scripted.peers:
        await wait_for_pre_vote(peer)
    expect_announced(scripted)
