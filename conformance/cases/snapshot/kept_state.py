"""Cases for what a follower keeps when it compacts its log or receives a snapshot (Raft §7, Figure 13).

Every snapshot here holds the true state of the log that it covers, as that of a correct leader does.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from conformance.case import Harm, case
from conformance.cases.common.compaction import compact
from conformance.cases.common.snapshots import (
    CAPS,
    appends,
    commit_and_expect_state,
    expect_entry,
    expect_no_entry,
    expect_state,
    install_snapshot,
    last_of,
    snapshot_chunk,
    snapshot_of,
)
from conformance.cases.common.steps import INSPECTION, follow_n2
from conformance.harness.env import CaseEnv
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster, command, entries
from conformance.outcome import blaming
from conformance.wire.message import Entry, Message


def _chunk(
    scripted: ScriptedCluster, leader: Peer, log: Sequence[Entry], offset: int = 0, end: int | None = None
) -> Message:
    """Build the chunk from `offset` to `end` of the snapshot that covers `log`."""
    return snapshot_chunk(scripted, leader, last_of(log), data=snapshot_of(log), offset=offset, end=end)


async def _vote_for(scripted: ScriptedCluster, candidate: Peer, last: tuple[int, int]) -> None:
    """Make the node vote in the next term for `candidate`, whose log ends at `last`."""
    scripted.term += 1
    (await candidate.ask(candidate.request_vote(scripted.term, last, scripted.members))).expect(
        vote_granted=True
    )


async def _expect_vote_and_log(scripted: ScriptedCluster, rival: Peer, last: tuple[int, int]) -> None:
    """Require that the node denies `rival` a second vote, and a vote for any log that ends before `last`.

    Afterwards, `rival` leads the next term, and the node must have the entry `last`.
    """
    index, term = last
    second = await rival.ask(rival.request_vote(scripted.term, (index + 9, term), scripted.members))
    if second["vote_granted"]:
        with blaming("VOTE-2"):
            raise second.failure(
                f"n1 to keep its vote in term {scripted.term}", "a second vote", "vote_granted"
            )
    for behind in ((index - 1, term), (index + 9, term - 1)):
        scripted.term += 1
        response = await rival.ask(rival.request_vote(scripted.term, behind, scripted.members))
        if response["vote_granted"]:
            with blaming("VOTE-3"):
                expected = f"no vote for a log that ends at {behind}, because n1's ends at {last}"
                raise response.failure(expected, "a vote", "vote_granted")
    scripted.term += 1
    await expect_entry(scripted, rival, last)


@case("S-78", "SNAP-9", "VOTE-2", "VOTE-3", "PERSIST-1", capabilities=INSPECTION)
async def compaction_keeps_the_vote_and_the_last_entry(env: CaseEnv) -> None:
    """A server that compacts its log keeps its vote, and the index and term of its last entry.

    given: n1's entries are of term 2, and it has voted for n3 in a later term
    when: it compacts a part of its log, or all of it, and restarts or not. n2 asks for its vote in that term,
        and then in later terms with a shorter log and with an older one
    expect: no vote for n2. n1 still has its last entry
    why: two votes can elect two leaders, and a leader with an older log overwrites committed entries
    hint: a snapshot has the term of its last entry, and not the current term
    """
    scripted, n2, n3 = await follow_n2(env, entries(2), term=3)
    last = 2
    for uncommitted, restarts in ((0, False), (0, True), (1, False), (1, True)):
        await scripted.replicate(n2, (last, 2), entries(2, 2, first=last + 1), commit=last + 2 - uncommitted)
        last += 2
        await scripted.applied(last - uncommitted)
        await _vote_for(scripted, n3, (last, 2))
        await compact(await scripted.client())
        if restarts:
            await scripted.restart()
        await _expect_vote_and_log(scripted, n2, (last, 2))


@case("S-79", "SNAP-6", "SNAP-4", "VOTE-2", "VOTE-3", "PERSIST-1", capabilities=CAPS)
async def installation_keeps_the_vote_and_sets_the_last_entry(env: CaseEnv) -> None:
    """A server that installs a snapshot keeps its vote, and compares logs with the snapshot's last entry.

    given: n1 has voted for n3, which leads a term after 2
    when: n3 sends a snapshot that ends in term 2, and n1 restarts or not. n2 asks for its vote in n3's term,
        and then in later terms with a shorter log and with an older one
    expect: no vote for n2. n1 has the snapshot's last entry
    why: two votes can elect two leaders, and a leader with an older log overwrites committed entries
    """
    scripted, n2, n3 = await follow_n2(env, term=2)
    for last, restarts in (((9, 2), False), ((19, 2), True)):
        await _vote_for(scripted, n3, last)
        await install_snapshot(scripted, n3, last)
        if restarts:
            await scripted.restart()
        await _expect_vote_and_log(scripted, n2, last)


@case("S-80", "SNAP-1", "TERM-1", "TERM-4", harm=Harm.DURABILITY, capabilities=CAPS)
async def term_of_a_snapshot_request_is_stored(env: CaseEnv) -> None:
    """A server stores the higher term of an InstallSnapshot request before it answers, whatever the snapshot.

    given: n1, a follower, has entries up to 4, and entry 2 is committed
    when: n3 sends, each in a new term, a snapshot of committed entries, one that matches the log, a first
        chunk, and a snapshot beyond the log. After each, n1 restarts, and n2 sends a heartbeat of the term
        before
    expect: n1 rejects each heartbeat, with the term of the snapshot request
    why: the deposed leader could commit entries with n1's help
    """
    log = entries(*[1] * 8)
    scripted, n2, n3 = await follow_n2(env, log[:3], commit=2)
    for length, end in ((1, None), (2, None), (8, 4), (8, None)):
        scripted.term += 1
        await n3.ask(_chunk(scripted, n3, log[:length], end=end))
        await scripted.restart()
        response = await n2.ask(n2.append(scripted.term - 1, (4, 1)))
        with blaming("TERM-4"):
            response.expect(term=scripted.term)
        response.expect(success=False)


@case("S-81", "SNAP-9", "APPEND-2", "APPEND-4", "COMMIT-3", "PERSIST-1", capabilities=INSPECTION)
async def entries_that_overlap_a_snapshot_keep_their_indexes(env: CaseEnv) -> None:
    """An AppendEntries request that begins inside the snapshot neither moves nor removes later entries.

    given: n1 has no entries after its snapshot, which it has taken itself or, in a second round, installed
    when: n2 sends entries from before the snapshot's end to after it, and then an older request that ends
        inside the snapshot. n1 may reject both. Then n3, a later leader, replaces the last entry
    expect: n1 has each entry at its own index, and the state that results from them
    why: a delayed request would shift the log, so that n1 applies other commands than its leader
    """
    log = appends(1, 1, 1)
    scripted, leader, successor = await follow_n2(env, log, commit=4)
    await scripted.applied(4)
    await compact(await scripted.client())
    for is_installed in (False, True):
        term = scripted.term
        if is_installed:
            log += appends(term, term, term, first=len(log) + 2)
            await install_snapshot(scripted, leader, last_of(log), snapshot_of(log))
        covered = len(log)
        log += appends(term, term, first=covered + 2)
        before = last_of(log[: covered - 2])
        await leader.ask(leader.append(term, before, log[covered - 2 :]))
        await expect_no_entry(scripted, leader, (len(log) + 2, term))
        await scripted.replicate(leader, last_of(log[:covered]), log[covered:])
        await leader.ask(leader.append(term, before, log[covered - 2 : covered - 1]))
        await expect_entry(scripted, leader, last_of(log))

        leader, successor = successor, leader
        scripted.term += 1
        log[-1:] = appends(scripted.term, first=len(log) + 1)
        response = await leader.ask(leader.append(scripted.term, before, log[covered - 2 :]))
        if not response["success"] or response["match_index"] <= len(log):
            await scripted.replicate(leader, last_of(log[:-1]), log[-1:])
        await commit_and_expect_state(scripted, leader, log)


@case("S-82", "SNAP-7", "COMMIT-3", "PERSIST-1", capabilities=INSPECTION)
async def repeated_snapshot_changes_nothing(env: CaseEnv) -> None:
    """A snapshot that arrives again, or an older one, changes neither the later entries nor the state.

    given: n1 has installed a snapshot up to 6 from two chunks, and has acknowledged entries up to 9
    when: n2 sends the last chunk again, both chunks, and a snapshot up to 3. It does so again after n1 has
        applied entry 8, after n1 has compacted its log, and after n1 has restarted
    expect: n1 keeps entry 9, and its last applied index does not fall
    why: a leader resends a chunk whose answer is late, and has counted the later entries as replicated
    """
    log = appends(*[1] * 8)
    scripted, n2, _ = await follow_n2(env)
    first, last = _chunk(scripted, n2, log[:5], end=9), _chunk(scripted, n2, log[:5], offset=9)

    async def repeat(applied: int) -> None:
        await scripted.applied(applied)
        for request in (last, first, last, _chunk(scripted, n2, log[:2])):
            await n2.ask(request)
            await expect_entry(scripted, n2, (9, 1))
            await expect_state(scripted, log[: applied - 1])
            with blaming("SNAP-7"):
                await scripted.expect_status(last_applied=applied)

    await n2.ask(first)
    (await n2.ask(last)).expect(installed=True)
    await scripted.replicate(n2, (6, 1), log[5:])
    await repeat(6)
    await scripted.replicate(n2, (9, 1), [], commit=8)
    await repeat(8)
    await compact(await scripted.client())
    await repeat(8)
    await scripted.restart()
    await scripted.replicate(n2, (9, 1), [], commit=8)
    await repeat(8)
    await commit_and_expect_state(scripted, n2, log)


@case("S-83", "SNAP-5", "COMMIT-3", "PERSIST-1", capabilities=INSPECTION)
async def snapshot_of_a_prefix_commits_only_that_prefix(env: CaseEnv) -> None:
    """A follower whose log contains the snapshot's last entry applies every entry up to it, and none after it.

    given: n1 has entries up to 3, and only entry 1 is committed
    when: n2 sends the first chunk of a snapshot up to 4, the entries up to 6, and the last chunk. Then n3, a
        later leader, replaces entry 6, and n1 restarts
    expect: n1 keeps entries 5 and 6, and always has the state that results from the committed entries
    why: a server that neither loads the snapshot nor applies its own entries lacks their effects forever
    """
    log = appends(1, 1, 1, 1, 1)
    scripted, n2, n3 = await follow_n2(env, log[:2], commit=1)
    await n2.ask(_chunk(scripted, n2, log[:3], end=9))
    await scripted.replicate(n2, (3, 1), log[2:], commit=1)
    # A node may have dropped the first chunk when the entries came.
    if not (await n2.ask(_chunk(scripted, n2, log[:3], offset=9)))["installed"]:
        await install_snapshot(scripted, n2, (4, 1), snapshot_of(log[:3]))
    await expect_entry(scripted, n2, (6, 1))
    await commit_and_expect_state(scripted, n2, log[:3])
    scripted.term = 2
    log[-1:] = appends(2, first=6)
    await scripted.replicate(n3, (5, 1), log[-1:])
    await commit_and_expect_state(scripted, n3, log)
    await scripted.restart()
    await commit_and_expect_state(scripted, n3, log)


@case("S-84", "SNAP-6", "APPEND-2", "COMMIT-3", "PERSIST-1", capabilities=INSPECTION)
async def snapshot_replaces_the_whole_state(env: CaseEnv) -> None:
    """An installed snapshot replaces the state machine, so that deleted keys and discarded entries are gone.

    given: n1 has applied entries 2 and 3, and has uncommitted entries of term 1 up to 7
    when: n3, the leader of term 2, sends a snapshot up to (5, 2) that deletes one key and changes the other,
        then an entry, and then a snapshot without any keys. n1 restarts after each snapshot's checks
    expect: n1 has exactly the state of the snapshot and of the entries after it
    why: a snapshot that is loaded over the old state brings deleted keys back
    """
    log = entries(1, 1, 1, 1, 1, 1)
    scripted, _, n3 = await follow_n2(env, log, commit=3)
    await scripted.applied(3)
    scripted.term = 2
    change = partial(Entry, 2, "command")
    log[2:] = [change(command("delete", "k2")), change(command("put", "k3", value="new"))]
    await install_snapshot(scripted, n3, last_of(log), snapshot_of(log))
    await commit_and_expect_state(scripted, n3, log)
    await expect_no_entry(scripted, n3, (7, 1))
    log += entries(2, first=6)
    await scripted.replicate(n3, (5, 2), log[-1:])
    await expect_state(scripted, log[:-1])
    await scripted.restart()
    await commit_and_expect_state(scripted, n3, log)
    log += [change(command("delete", key)) for key in ("k3", "k6")]
    await install_snapshot(scripted, n3, last_of(log), snapshot_of(log))
    await commit_and_expect_state(scripted, n3, log)
    await scripted.restart()
    await commit_and_expect_state(scripted, n3, log)


@case("S-85", "SNAP-2", "APPEND-2", "COMMIT-3", "PERSIST-1", capabilities=INSPECTION)
async def unfinished_snapshot_changes_nothing(env: CaseEnv) -> None:
    """The chunks of a snapshot that is never finished change neither the log nor the state.

    given: n1 has acknowledged entries up to 4, and only entry 2 is committed
    when: n2 sends the first chunk of a snapshot up to 9. n1 restarts, and gets that chunk again. Then n3, a
        later leader, sends a heartbeat, and n2 its last chunk
    expect: n1 keeps entry 4, does not have entry 9, and applies nothing after entry 2
    why: the leader may have counted those entries as replicated, and may fail before the last chunk
    """
    log = appends(*[1] * 8)
    scripted, n2, n3 = await follow_n2(env, log[:3], commit=2)
    first, last = _chunk(scripted, n2, log, end=9), _chunk(scripted, n2, log, offset=9)

    async def expect_unchanged(leader: Peer) -> None:
        await expect_no_entry(scripted, leader, (9, 1))
        await expect_entry(scripted, leader, (4, 1))
        await expect_state(scripted, log[:1])

    await n2.ask(first)
    await expect_unchanged(n2)
    await scripted.restart()
    await expect_unchanged(n2)
    await n2.ask(first)
    scripted.term = 2
    await expect_unchanged(n3)
    await n2.ask(last)
    await expect_unchanged(n3)


@case("S-86", "SNAP-2", "SNAP-4", "COMMIT-3", capabilities=INSPECTION)
async def chunks_are_not_mixed_up(env: CaseEnv) -> None:
    """A follower does not build a state from chunks of two snapshots, or from repeated or missing chunks.

    given: n1 has only entry 1. n2 has two snapshots of the same size, up to 4 and up to 7
    when: n2 sends the beginning of the first and the rest of the second. Then it sends the second in three
        chunks, of which the last comes too early, and the others come twice
    expect: n1 always has the state that belongs to its last applied index, and finally that of the second
    why: the mixed bytes may well be a valid state, but no server ever had it
    """
    older = entries(1, 1, 1)
    log = [*older, *(Entry(1, "command", command("put", f"k{key}", value="new")) for key in (2, 3, 4))]
    scripted, n2, _ = await follow_n2(env)
    # The cuts lie between the pairs, so that a mixture can be decoded.
    first, second, third = (_chunk(scripted, n2, log, *part) for part in ((0, 9), (9, 17), (17,)))
    mixed = (_chunk(scripted, n2, older, end=9), second, third)
    for request in (*mixed, first, third, first, second, second, third):
        response = await n2.ask(request)
        if response["installed"]:
            await commit_and_expect_state(scripted, n2, log)
        await expect_state(scripted, log)
    for request in (first, second, third):
        await n2.ask(request)
    await commit_and_expect_state(scripted, n2, log)


@case("S-87", "SNAP-9", "COMMIT-3", "PERSIST-1", capabilities=INSPECTION)
async def snapshot_has_the_state_of_its_index(env: CaseEnv) -> None:
    """A server's own snapshot holds exactly the entries up to its index, even if it is taken between two steps.

    given: n1 compacts its log every 8 applied entries. It has entries up to 9, and only entry 1 is committed
    when: one request brings the entries up to 13, and commits those up to 11. n1 compacts its log and restarts.
        Then n3, a later leader, replaces entries 12 and 13, and n1 restarts again
    expect: n1 always has the state that belongs to its last applied index, and keeps entry 13 until then
    why: a snapshot with the commit index and an earlier state loses the commands in between. One with
        uncommitted entries keeps commands that the cluster never chose
    hint: take the index and the state at the same moment, and use the last applied index
    """
    log = appends(*[1] * 12)
    scripted = await env.scripted(launch=replace(env.launch(), snapshot_every=8))
    n2, n3 = scripted.peers
    await scripted.follow(n2, log[:8], commit=1)
    await scripted.replicate(n2, (9, 1), log[8:], commit=11)
    await scripted.applied(11)
    client = await scripted.client()
    deadline = env.trace.now() + env.scaled(1)
    while not (await scripted.status())["snapshot_index"] and env.trace.now() < deadline:
        await client.sleep(0.02)
    if not (await scripted.status())["snapshot_index"]:  # A second snapshot would hide a wrong first one.
        await client.raft("snapshot")
    await scripted.restart()
    await expect_entry(scripted, n2, (13, 1))
    await expect_state(scripted, log[:10])
    scripted.term = 2
    log[10:] = appends(2, first=12)
    await scripted.replicate(n3, (11, 1), log[10:])
    await commit_and_expect_state(scripted, n3, log)
    await scripted.restart()
    await expect_no_entry(scripted, n3, (13, 1))
    await commit_and_expect_state(scripted, n3, log)


@case("S-88", "SNAP-6", "COMMIT-3", capabilities=INSPECTION)
async def requests_overlap_a_restore(env: CaseEnv) -> None:
    """A snapshot that is loaded in the background undoes neither later entries nor a later snapshot.

    given: n1 follows n2
    when: n2 sends a snapshot, and commits two more entries as soon as n1 confirms it. Then it sends two
        snapshots in a row
    expect: the state after the last of them, and still that state half a second later
    why: a restore that ends late overwrites what was applied in the meantime
    """
    scripted, n2, _ = await follow_n2(env)
    client = await scripted.client()
    log = appends(*[1] * 9)
    await install_snapshot(scripted, n2, last_of(log[:3]), snapshot_of(log[:3]))
    await scripted.replicate(n2, last_of(log[:3]), log[3:5], commit=6)
    for ends in ((), (7, 9)):
        for end in ends:
            await install_snapshot(scripted, n2, last_of(log[:end]), snapshot_of(log[:end]))
        await client.sleep(env.scaled(0.5))
        await commit_and_expect_state(scripted, n2, log[: max(ends, default=5)])
