"""Cases for detecting a stale data directory, such as a restored backup (HELLO-10, HELLO-11, LEADER-10)."""

from __future__ import annotations

import shutil
from itertools import pairwise
from pathlib import Path
from typing import Final

from conformance._protocol import BOOTS_MAX
from conformance.case import Harm, Layer, Level, case
from conformance.cases.changes import expect_uncommitted, told_commit
from conformance.cases.compaction import compact
from conformance.cases.steps import INSPECTION, append_with, expect_refused, follow_n2, heartbeats, lead
from conformance.harness.connection import Connection, Received
from conformance.harness.env import CaseEnv
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster, command, entries
from conformance.outcome import ExpectationFailed, Skip, Unsupported
from conformance.wire.message import Boot, Entry, message

SECONDS: Final = 5.0
"""Time in which a new revision must be announced; it SHOULD take one second (PEER-11)."""


def reboot(peer: Peer, boot: bytes, revision: int | None, *earlier: tuple[bytes, int]) -> None:
    """The peer's next hello has this boot id and revision, and these earlier boots."""
    peer.boot_id = boot
    peer.revision = revision
    peer.boots = [Boot(boot, revision), *(Boot(*each) for each in earlier)] if revision and earlier else None


def boots(env: CaseEnv, count: int) -> list[bytes]:
    return [env.rng.randbytes(16) for _ in range(count)]


async def expect_stale(scripted: ScriptedCluster, peer: Peer) -> None:
    """The peer says hello; the node must refuse it, because its directory is an older copy."""
    await expect_refused(scripted, peer, peer.hello(), code="STALE_DATA")


async def disconnect(peer: Peer) -> None:
    """Closes all connections of the peer and accepts no new ones under its present boot id."""
    for connection in peer.connections:
        await connection.close()
    peer.connections.clear()
    peer.answers_hello = False


async def after_boot(
    env: CaseEnv, boot: bytes, revision: int, *earlier: tuple[bytes, int]
) -> tuple[ScriptedCluster, Peer]:
    """Starts n1. n2 says hello as `reboot` describes, and ends. Returns the cluster and n2."""
    scripted = await env.scripted()
    n2, _ = scripted.peers
    reboot(n2, boot, revision, *earlier)
    await scripted.meet()
    await disconnect(n2)
    return scripted, n2


@case("D-51", "HELLO-11", harm=Harm.DURABILITY)
async def older_copy_is_refused(env: CaseEnv) -> None:
    """A member whose boot list reveals a stale data directory is rejected, however high its revision.

    given: n2 sent a hello with boot x and revision 100, and has exited
    when: n2 sends a hello with revision 900 and boot y, which began with revision 52 after x; then with a
        boot that does not know x; then with a boot that began with revision 101 after x
    expect: n1 closes the connection without a hello, twice; then it answers with a hello
    why: a stale directory lacks the votes and entries that n2 acknowledged after the copy was made
    """
    x, y, w, z = boots(env, 4)
    scripted, n2 = await after_boot(env, x, 100, (w, 7))
    reboot(n2, y, 900, (x, 8))
    n2.boots = [Boot(y, 52), Boot(x, 8)]
    await expect_stale(scripted, n2)
    reboot(n2, z, 900, (w, 7))
    await expect_stale(scripted, n2)
    right = env.rng.randbytes(16)
    reboot(n2, right, 101, (x, 100), (w, 7))
    await n2.dial(scripted.node.address, "n1")


@case("D-52", "HELLO-11", harm=Harm.DURABILITY)
async def lower_or_equal_revision_is_refused(env: CaseEnv) -> None:
    """Without a boot list, a new boot must have a higher revision than the node announced before.

    given: n2 sent a hello with revision 100, later announced revision 120 in its peer list, and has exited
    when: n2 sends a hello with a new boot and revision 120; with another boot and 121; with a third boot
        and no revision
    expect: n1 closes the connection without a hello; then it answers with a hello, twice
    why: two processes on copies of one directory begin with the same revision
    """
    scripted = await env.scripted()
    n2, _ = scripted.peers
    first, second, third, fourth = boots(env, 4)
    reboot(n2, first, 100)
    await scripted.meet()
    n2.raft.send(message("PEER_LIST.peers", "n2", peers=[], revision=120))
    await n2.raft.ping()
    await disconnect(n2)
    reboot(n2, second, 120)
    await expect_stale(scripted, n2)
    for boot, revision in ((third, 121), (fourth, None)):
        reboot(n2, boot, revision)
        await n2.dial(scripted.node.address, "n1")
        await disconnect(n2)


@case("D-56", "HELLO-11", harm=Harm.LIVENESS)
async def many_boots_are_no_older_copy(env: CaseEnv) -> None:
    """A member whose boot list has overflowed is accepted if its revision is higher.

    given: n2 sent a hello with boot x and revision 100, and has exited
    when: n2 sends a hello with boots_max later boots, so that x is no longer listed: with revision 100, and
        then with revision 900
    expect: n1 closes the connection without a hello; then it answers with a hello
    why: otherwise a member that restarts often while others are away can never come back
    """
    scripted, n2 = await after_boot(env, env.rng.randbytes(16), 100)
    for revision in (100, 900):
        n2.boots = [Boot(boot, revision - at) for at, boot in enumerate(boots(env, BOOTS_MAX))]
        n2.boot_id, n2.revision = n2.boots[0].boot_id, revision
        if revision == 100:
            await expect_stale(scripted, n2)
    await n2.dial(scripted.node.address, "n1")


@case("D-57", "HELLO-11", "HELLO-7", harm=Harm.DURABILITY)
async def older_copy_is_refused_after_an_id_conflict(env: CaseEnv) -> None:
    """A member with a stale data directory is rejected even while its previous connection is still open.

    given: n1 has a connection of n2, which said revision 100, and has stopped answering
    when: n2 sends a hello with another boot and revision 52
    expect: n1 closes the new connection without a hello
    why: running machines are often rolled back to a VM snapshot, and their old connections still look alive
    """
    scripted = await env.scripted()
    n2, _ = scripted.peers
    reboot(n2, env.rng.randbytes(16), 100)
    await scripted.meet(back=True)
    for connection in n2.connections:
        connection.answers_pings = False
    reboot(n2, env.rng.randbytes(16), 52)
    await expect_stale(scripted, n2)


@case("D-53", "HELLO-11", harm=Harm.DURABILITY)
async def boots_after_a_refused_one_are_refused(env: CaseEnv) -> None:
    """A node with a stale data directory is still rejected after restarts have raised its revision.

    given: n2 announced revision 100 with boot x. With boot y, on a stale data directory, it was refused
    when: n2 sends a hello with revision 900 and boot z, whose boot list has y but not x; then with a boot
        on the right directory; then with revision 900 and boot z again
    expect: n1 closes the connection without a hello, accepts the right one, and refuses the copy again
    why: a supervisor restarts n2 every few seconds, and each start raises the revision
    """
    x, y, z = boots(env, 3)
    scripted, n2 = await after_boot(env, x, 100)
    reboot(n2, y, 52)
    await expect_stale(scripted, n2)
    later = [Boot(boot, 800 - at) for at, boot in enumerate(boots(env, BOOTS_MAX - 2))]
    for is_first in (True, False):
        reboot(n2, z, 900)
        n2.boots = [Boot(z, 900), *later, Boot(y, 52)]
        await expect_stale(scripted, n2)
        if is_first:
            reboot(n2, env.rng.randbytes(16), 101, (x, 100))
            await n2.dial(scripted.node.address, "n1")
            await disconnect(n2)


@case("D-55", "HELLO-11", harm=Harm.LIVENESS)
async def late_hello_does_not_block_later_boots(env: CaseEnv) -> None:
    """A late hello of an earlier boot is refused, but later boots are accepted.

    given: n2 sent a hello with boot x and revision 100, then with boot y and 110, and has exited
    when: the hello of boot x arrives again; then n2 sends a hello with boot z and 120, after y and x
    expect: n1 closes the connection without a hello; then it answers with a hello
    why: a hello can arrive late, even after its process has exited
    """
    w, x, y, z = boots(env, 4)
    scripted, n2 = await after_boot(env, x, 100, (w, 7))
    reboot(n2, y, 110, (x, 100), (w, 7))
    await n2.dial(scripted.node.address, "n1")
    await disconnect(n2)
    reboot(n2, x, 100, (w, 7))
    await expect_stale(scripted, n2)
    reboot(n2, z, 120, (y, 110), (x, 100), (w, 7))
    await n2.dial(scripted.node.address, "n1")


@case("P-31", "HELLO-11", "PERSIST-1", harm=Harm.DURABILITY)
async def announced_revisions_survive(env: CaseEnv) -> None:
    """A node remembers the revisions of its peers after `kill -9`.

    given: n1 follows n2, which announced revision 100. n1 acknowledged entries after that, was killed and
        restarted
    when: n2 sends a hello with a new boot and revision 100; then with another boot and 101
    expect: n1 closes the connection without a hello; then it answers with a hello
    why: backups are often restored while the whole cluster is stopped
    """
    scripted = await env.scripted()
    n2, n3 = scripted.peers
    first, second, third = boots(env, 3)
    reboot(n2, first, 100)
    await scripted.follow(n2, entries(1, 1))
    await disconnect(n2)
    await scripted.node.kill()
    await n3.restart()
    await scripted.node.start()
    await scripted.meet(n3)
    reboot(n2, second, 100)
    await expect_stale(scripted, n2)
    reboot(n2, third, 101)
    await n2.dial(scripted.node.address, "n1")


@case("P-70", "HELLO-10", "HELLO-11", harm=Harm.DURABILITY, capabilities=INSPECTION, seconds=120)
async def compaction_keeps_the_known_boots(env: CaseEnv) -> None:
    """A node still knows its own boots, and the revisions of its peers, after it has compacted a long log.

    given: n2 announced revision 100 to n1, and has exited. n1 follows n3. In its second boot, it stored 21
        MiB and compacted its log
    when: it is killed and restarts twice. n2 sends a hello with a new boot and revision 100
    expect: n1 lists its four boots, if it lists any, and closes n2's connection without a hello
    why: a log usually spans several files, and compaction deletes the oldest, which holds the earliest boot
        and revision records
    """
    scripted = await env.scripted()
    n2, n3 = scripted.peers
    reboot(n2, env.rng.randbytes(16), 100)
    await scripted.follow(n3, entries(1))
    await disconnect(n2)
    large = Entry(1, "command", command("put", "k", value=bytes(7 << 20)))
    for boot in range(2, 5):
        await scripted.node.kill()
        await scripted.rejoin(n3)
        if boot == 2:
            for last in (2, 3, 4):
                await scripted.replicate(n3, (last, 1), [large], commit=last + 1)
            await scripted.applied(5)
            await compact(await scripted.client())
    hello = latest_hello(scripted)
    if hello.get("boots") is not None and len(hello["boots"]) != 4:
        raise hello.failure("all four boots of the directory (HELLO-10)", f"{len(hello['boots'])}", "boots")
    reboot(n2, env.rng.randbytes(16), 100)
    await expect_stale(scripted, n2)


@case("P-71", "HELLO-10", harm=Harm.LIVENESS, tags=("nightly",), seconds=300)
async def full_list_of_boots_is_full(env: CaseEnv) -> None:
    """After more than boots_max starts, a node lists exactly boots_max boots.

    given: n1, a follower, has been started boots_max times
    when: it starts once more
    expect: a hello with boots_max boots, if it lists any
    why: a shorter list counts as complete. A peer that remembers an older boot would refuse the node
        forever
    """
    scripted, *peers = await follow_n2(env)
    for _ in range(BOOTS_MAX - 1):
        await scripted.node.kill()
        await scripted.node.start()
    await scripted.node.kill()
    await scripted.rejoin(*peers)
    hello = latest_hello(scripted)
    if hello.get("boots") is None:
        raise Skip("the node's hello lists no boots, which is optional (HELLO-10)")
    if len(hello["boots"]) != BOOTS_MAX:
        raise hello.failure(f"{BOOTS_MAX} boots (HELLO-10)", f"{len(hello['boots'])}", "boots")


def latest_hello(scripted: ScriptedCluster) -> Received:
    """The node's latest hello. Raises `Skip` if it has no revision."""
    connections = [
        connection for peer in scripted.peers for connection in peer.connections if connection.hello is not None
    ]
    hello = connections[-1].hello
    assert hello is not None
    if hello.get("revision") is None:
        raise Skip("the node's hello has no revision, which is optional (HELLO-10)")
    return hello


def last_revision(hello: Received, boot: bytes) -> int | None:
    """The revision at which that boot ended, by the hello's list of boots; None if the boot is not listed."""
    listed = list(hello.get("boots") or ())
    for later, earlier in pairwise(listed):
        if earlier.boot_id == boot:
            return int(later.revision) - 1
    return None


async def revision_so_far(scripted: ScriptedCluster) -> int:
    """The highest revision that the node announced before it answers a ping on each connection."""
    connections = [connection for peer in scripted.peers for connection in peer.connections]
    for connection in connections:
        if connection.hello is not None:  # the node may just be dialling, and a ping must not come first
            await connection.ping()
    inboxes = [each.inbox for each in connections] + [peer.requests for peer in scripted.peers]
    received = [latest_hello(scripted), *(each for inbox in inboxes for each in inbox.all)]
    return max(int(each.get("revision") or 0) for each in received)


async def announced(connections: list[Connection], more_than: int, seconds: float) -> int:
    """Waits until the node announces a revision above `more_than` in its peer list, and returns it."""
    for connection in connections:
        for received in connection.inbox.all:
            revision = received.get("revision") if received.kind == "PEER_LIST.peers" else None
            if revision is not None and revision > more_than:
                return int(revision)

    def is_more(received: Received) -> bool:
        return int(received.get("revision") or 0) > more_than

    that = f"has a revision above {more_than} (PEER-11)"
    received = await connections[0].inbox.receive("PEER_LIST.peers", seconds=seconds, where=is_more, that=that)
    return int(received["revision"])


@case("P-29", "HELLO-10", harm=Harm.DURABILITY, takes=3)
async def revisions_rise(env: CaseEnv) -> None:
    """A node starts with a higher revision than it ever announced, and a boot list consistent with that.

    given: n1, a follower, announces revisions
    when: three times, it stores an entry, is killed and restarts; then it is killed without a new entry
    expect: each hello has a higher revision and the same storage id. Its boot list starts with the current
        boot, and shows that the previous boot reached at least the announced revision
    why: peers reject a node that announces a lower revision, because its data directory appears stale
    """
    scripted, n2, _ = await follow_n2(env)
    before = latest_hello(scripted)
    for index in range(2, 6):
        if index < 5:
            await scripted.replicate(n2, (index - 1, 1), entries(1, first=index))
        await scripted.restart()
        now = latest_hello(scripted)
        if now["revision"] <= before["revision"]:
            raise now.failure(f"a revision above {before['revision']}", f"{now['revision']}", "revision")
        if now.get("boots") is not None:
            if now["boots"][0].boot_id != now["boot_id"]:
                raise now.failure("a list that begins with the current boot", "another boot first", "boots")
            ended = last_revision(now, before["boot_id"])
            if ended is None or ended < before["revision"]:
                wanted = f"the earlier boot, ended at revision {before['revision']} or later"
                raise now.failure(wanted, "it is not listed" if ended is None else f"{ended}", "boots")
        before = now


@case("D-54", "PEER-11", level=Level.STRICT, harm=Harm.DURABILITY, tags=("timing",))
async def new_revision_is_announced(env: CaseEnv) -> None:
    """A node announces a new revision soon after it has stored entries.

    given: n1, a follower, has announced a revision
    when: it stores entries
    expect: a PEER_LIST with a higher revision
    why: a copy made while the node ran can be detected only by what the node announced later
    """
    scripted, n2, _ = await follow_n2(env)
    had = await revision_so_far(scripted)
    await scripted.replicate(n2, (1, 1), entries(1, 1))
    connections = [connection for peer in scripted.peers for connection in peer.connections]
    await announced(connections, had, env.scaled(SECONDS))


@case("P-30", "HELLO-10", "HELLO-11", "ERROR-3", layer=Layer.DISK, harm=Harm.DURABILITY, seconds=120)
async def restored_copy_is_visible(env: CaseEnv) -> None:
    """A node's hello reveals that its data directory is stale, and the node keeps running when rejected.

    given: the directory of n1, a follower, is copied while n1 runs. n1 stores entries, announces its revision,
        and is killed. The copy replaces its directory
    when: n1 starts. n2 answers its hello with ERROR STALE_DATA and closes the connection
    expect: the boots or the revision in n1's hello are below what it announced. n1 keeps running and answers n3
    why: otherwise the cluster counts votes and entries that n1 has forgotten
    """
    scripted, n2, n3 = await follow_n2(env, entries(1, 1))
    hello = latest_hello(scripted)
    data = Path(scripted.node.launch.data_dir)
    copy = data.with_name("copy")
    shutil.copytree(data, copy)
    await scripted.replicate(n2, (3, 1), entries(1, first=4))
    before = await revision_so_far(scripted)
    await scripted.replicate(n2, (4, 1), entries(1, first=5))
    connections = [connection for peer in scripted.peers for connection in peer.connections]
    try:
        had = await announced(connections, before, env.scaled(SECONDS))
    except ExpectationFailed:
        raise Skip("the node announced no new revision after the copy, which PEER-11 only recommends") from None
    await scripted.node.kill()
    shutil.rmtree(data)
    shutil.copytree(copy, data)
    for peer in (n2, n3):
        await peer.restart()
    await scripted.node.start()
    await scripted.meet(n3)
    now = latest_hello(scripted)
    ended = last_revision(now, hello["boot_id"])
    if (now["revision"] if ended is None else ended + 1) > had:
        got = f"the earlier boot ended at {ended}, and the revision is {now['revision']}"
        raise now.failure(f"boots or a revision below {had}, which n1 had announced", got, "revision")
    connection = await n2.connect(scripted.node.address, "n1")
    connection.send(n2.hello())
    await connection.receive("PEER_LIST.hello")
    connection.send(
        message("ERROR", "", code="STALE_DATA", rule="HELLO-11", text="your directory is an older copy")
    )
    await connection.ping()
    connection.finish()
    await n3.raft.ping()
    # A node that is shutting down may still answer on its open connections, so try a new one as well.
    await n3.restart()
    await scripted.meet(n3)
    await n3.raft.ping()


async def dialled_after_restart(scripted: ScriptedCluster, peer: Peer) -> Received:
    """Restarts the peer, waits until the node dials it, and returns the first AppendEntries."""
    peer.acks_heartbeats = False
    await peer.restart()
    await scripted.meet(peer)
    await peer.dialled()
    return await peer.requests.receive("APPEND_ENTRIES_REQ")


async def return_without_log(scripted: ScriptedCluster, peer: Peer) -> None:
    """Restarts the peer. It refuses the first AppendEntries, and the node must close its connection."""
    received = await dialled_after_restart(scripted, peer)
    if not 0 < received["prev_log_index"] <= peer.stored:
        wanted = f"AppendEntries after an entry from 1 to {peer.stored}, which {peer.node_id} has acknowledged"
        raise received.failure(f"{wanted} (LEADER-7)", f"{received['prev_log_index']}", "prev_log_index")
    peer.answer(received, success=False, match_index=0, conflict_index=1)
    await received.connection.expect_closed(
        f"the connection to {peer.node_id}, which lost entries, to be closed"
    )


@case("R-51", "LEADER-10", harm=Harm.DURABILITY)
async def follower_with_lost_entries_is_excluded(env: CaseEnv) -> None:
    """A member that lost entries which it had acknowledged to this leader is refused and not counted.

    given: n1 is the leader. n2 acknowledged everything and came back with a new boot
    when: n2 refuses the first AppendEntries, with a hint that its log is shorter. Then it sends a hello
        again with the same boot, and a client sends a command. n3 is alive but acknowledges nothing new
    expect: n1 closes the connection, with nothing but ERROR STALE_DATA, and does not answer the hello. The
        command is committed only when n3 has it
    why: n2's data directory is stale. Its vote could elect a leader that lacks the lost entries
    """
    scripted, n2, n3 = await lead(env)
    for peer in (n2, n3):
        peer.acknowledge(await append_with(scripted, peer, 1))
    await return_without_log(scripted, n2)
    told = [h for connection in n2.connections for h in connection.inbox.all if h.kind == "ERROR"]
    for error in told:
        if error["code"] != "STALE_DATA":
            raise error.failure("ERROR STALE_DATA", str(error["code"]), "code")
    await expect_stale(scripted, n2)
    n2.acks_heartbeats = n3.acks_heartbeats = True
    client = await scripted.client()
    client.send_ask("$kv", {"op": "put", "key": "k", "value": 1})
    await append_with(scripted, n3, 2)
    await heartbeats(scripted, n3)
    client.connection.inbox.expect_none("ASK_RES")
    n3.acknowledge(await append_with(scripted, n3, 2))
    await client.connection.receive("ASK_RES")


@case("R-59", "LEADER-10", "LEADER-7", harm=Harm.DURABILITY)
async def follower_is_excluded_again(env: CaseEnv) -> None:
    """A member that lost its log is excluded again after its next restart.

    given: n1 is the leader. n2 acknowledged everything, came back with a new boot and without its log, and
        was excluded
    when: n2 comes back with another boot, and refuses the first AppendEntries again
    expect: that request continues what n2 acknowledged with its first boot, and n1 closes the connection again
    why: n2 may have granted a vote that it has forgotten. Another restart does not change that
    """
    scripted, n2, _ = await lead(env)
    for _ in range(2):
        await return_without_log(scripted, n2)


@case("R-60", "LEADER-7", "COMMIT-1", harm=Harm.DURABILITY)
async def acknowledgements_of_earlier_boots_do_not_count(env: CaseEnv) -> None:
    """A restarted follower's earlier acknowledgments do not count until it confirms them.

    given: n1 leads four others. n2 acknowledges entry 2, and comes back with another boot
    when: n2 is silent, and n3 acknowledges entry 2; later n4 does, too
    expect: leader_commit stays below 2 until n4 has it; then it reaches 2
    why: n2 may have come back on a stale data directory, without the entry
    """
    scripted = await env.scripted(5, eager=True)
    n2, n3, n4, _ = scripted.peers
    await scripted.lead()
    client = await scripted.client()
    n2.stored = 2
    client.send_ask("$kv", {"op": "put", "key": "k", "value": 1})
    await (await append_with(scripted, n2, 2)).connection.ping()
    await dialled_after_restart(scripted, n2)
    n3.stored = 2
    await expect_uncommitted(scripted, n3, 2, "because only n1 and n3, of five voters, are known to have it")
    n4.stored = 2
    await told_commit(n3, 2)


@case("R-52", "LEADER-10", "LEADER-6", harm=Harm.LIVENESS)
async def late_refusal_is_ignored(env: CaseEnv) -> None:
    """A leader ignores the rejection of a request that it sent before an acknowledgment arrived.

    given: n1 is the leader. Two requests are in flight to n2; the second continues the first
    when: n2 acknowledges the first and then refuses the second, with a hint that its log is shorter
    expect: n2's connections stay open, and n1 sends the entries after the acknowledged ones
    why: on two connections the second request may arrive first; a healthy member must not be excluded
    """
    scripted, n2, n3 = await lead(env)
    client = await scripted.client()
    client.send_ask("$kv", {"op": "put", "key": "k2", "value": 2})
    first = await append_with(scripted, n2, 2)
    n2.acks_heartbeats = False
    n3.acknowledge(await append_with(scripted, n3, 2))
    client.send_ask("$kv", {"op": "put", "key": "k3", "value": 3})
    n3.acknowledge(await append_with(scripted, n3, 3))
    await heartbeats(scripted, n3)
    later = (each for each in n2.requests.all if each.get("prev_log_index") == 2 and each["entries"])
    if (second := next(later, None)) is None:
        raise Unsupported("the node does not pipeline requests, which is allowed")
    n2.requests.skip()
    n2.acknowledge(first)
    n2.answer(second, success=False, match_index=0, conflict_index=2)
    n2.stored, n2.acks_heartbeats = 2, True
    received = await n2.requests.receive(
        "APPEND_ENTRIES_REQ", where=lambda h: h["prev_log_index"] >= 2, that="begins after entry 2"
    )
    n2.acknowledge(received)
    n2.acknowledge(await append_with(scripted, n2, 3))
    if n2.raft.closed.is_set():
        raise ExpectationFailed("n2's connections to stay open", f"closed: {n2.raft.closed_how}")
