"""Conformance cases for long logs and large entries."""

from collections import Counter
from itertools import pairwise

from conformance._protocol import APPEND_ENTRIES_REQ, APPEND_ENTRIES_RES, BATCH_BYTES_MAX
from conformance.case import Harm, Layer, case
from conformance.cases.common.long_logs import NIGHTLY, put_many
from conformance.cases.common.membership import ALL_ENTRIES
from conformance.cases.common.snapshots import expect_values, last_of
from conformance.cases.common.steps import expect_kv, follow_n2, wait_for_leadership
from conformance.harness.env import CaseEnv
from conformance.harness.peer.scripted_cluster import command
from conformance.levels import Level
from conformance.outcome import ExpectationFailed, blaming
from conformance.wire.message import Entry


@case("R-27", "COMMIT-3", layer=Layer.LIVE, capabilities=("introspect",), seconds=120)
async def all_nodes_apply_the_same_entries(env: CaseEnv) -> None:
    """All nodes apply all entries once and in order, so their states are equal at equal indexes.

    given: three nodes run, and four clients keep sending them updates
    when: the nodes' states are compared under load, after a restart of each node, and at the end
    expect: nodes that have applied the same entries have equal states
    why: otherwise the answer depends on the node that a client asks
    """
    cluster = await env.cluster()
    async with cluster.run_clients() as clients:
        for name in cluster.names:
            await clients.progress(15)
            await cluster.record_digests()
            await cluster.restart(name)
        await clients.progress()
        for _ in range(5):
            await cluster.record_digests()
    await cluster.expect_consistent(clients)


@case("R-74", "COMMIT-3", "LEADER-3", "PERSIST-1", seconds=120, takes=4)
async def long_backlog_is_applied_and_sent_whole(env: CaseEnv) -> None:
    """A server applies and sends every entry of a long backlog, whatever their kinds, terms and sizes.

    given: n1 has 2,100 entries of three terms: increments, no-ops, and three commands of 400,000 bytes
    when: n2 commits them all at once. n1 restarts and is elected, and n3 reports that it has only entry 1
    expect: the count includes each increment once. If n1 follows n3's hint, it sends n3 exactly its own log
    why: code that works in pages or batches can skip or repeat the entries at their edges
    """
    log = [Entry(1 + at // 700, "command", command("incr", "n", value=1)) for at in range(2100)]
    for at in (0, 700, 1400):
        log[at] = Entry(log[at].term, "noop", b"")
    for at in (1500, 1502, 1504):
        log[at] = Entry(3, "command", command(value="x" * 400_000))
    count = len(log) - 6
    scripted, n2, n3 = await follow_n2(env)
    for at, end in pairwise((0, 700, 1400, 1503, len(log))):
        scripted.term = log[at].term
        await scripted.replicate(n2, last_of(log[:at]) if at else (1, 1), log[at:end])
    await scripted.replicate(n2, last_of(log), [], commit=len(log) + 1)
    if env.settings.expects("introspect"):
        await expect_values(scripted, len(log) + 1, n=count, k="x" * 400_000)
    n2.stored = ALL_ENTRIES
    request = (await scripted.make_leader(n2, election_ms=1000))["n2"]
    while request["leader_commit"] <= len(log) + 1:  # A leader may go far back, and resend one entry at a time.
        request = await n2.requests.receive("APPEND_ENTRIES_REQ")
    client = await scripted.client()
    await wait_for_leadership(client)
    await expect_kv(client, count + 1, "incr", "n", value=1)
    n3.stored = 1
    n3.requests.skip()
    rejections = 0
    while n3.stored <= len(log) and rejections < 5:  # Without hints, a leader would need 2,100 rejections.
        request = await n3.requests.receive("APPEND_ENTRIES_REQ", "INSTALL_SNAPSHOT_REQ")
        if request.kind == "INSTALL_SNAPSHOT_REQ":
            break
        prev = request["prev_log_index"]
        rejections += prev > n3.stored
        own = [scripted.first_entry, *log][prev : prev + len(request["entries"])]
        if [*request["entries"]][: len(own)] != own:
            with blaming("LEADER-3"):
                raise request.failure(f"the entries that n1 has after index {prev}", "others", "entries")
        n3.follow(request)


@case("R-30", "LEADER-1", level=Level.STRICT, layer=Layer.LIVE, harm=Harm.LIVENESS, seconds=120)
async def entries_are_sent_about_once(env: CaseEnv) -> None:
    """A leader sends each command to each follower about once.

    given: three nodes run
    when: a client writes ten values of 50,000 bytes, one at a time
    expect: the leader sends each follower less than twice their total size
    why: a leader that sends everything twice halves the capacity of the network
    """
    cluster = await env.cluster()
    await cluster.observer.leader(followers=2)
    since = cluster.observer.now
    for number in range(10):
        await cluster.put(f"k{number}", bytes(50_000))
    await cluster.observer.wait_for_frames(4, APPEND_ENTRIES_REQ)
    sent: Counter[str] = Counter()
    for seen in cluster.observer.frames(APPEND_ENTRIES_REQ, since=since):
        sent[seen.target] += sum(len(entry.data) for entry in seen.message["entries"])
    for name, size in sent.items():
        if size >= 2 * 10 * 50_000:
            raise ExpectationFailed(f"less than 1,000,000 bytes of entries to {name}", f"{size:,}")


@case("R-31", "LEADER-8", "APPEND-4", layer=Layer.LIVE, harm=Harm.PROTOCOL, seconds=180)
async def long_logs_are_sent_in_batches(env: CaseEnv) -> None:
    """A follower that is far behind catches up through requests that respect the size limit.

    given: one of three nodes is down while clients put 1,000 commands of 4,000 bytes
    when: that node starts again
    expect: it receives all entries, and no AppendEntries request with several entries exceeds 1 MiB
    why: a single huge request would be refused, or would delay the heartbeats behind it
    """
    await _expect_catch_up(env, 1_000, 4_000)


@case("R-39", "LEADER-8", "APPEND-4", layer=Layer.LIVE, tags=NIGHTLY, seconds=900, harm=Harm.PROTOCOL)
async def very_long_logs_are_sent_in_batches(env: CaseEnv) -> None:
    """A follower that is 50,000 entries behind catches up through requests that respect the size limit.

    given: one of three nodes is down while clients put 50,000 commands of 400 bytes
    when: that node starts again
    expect: it receives all entries, and no AppendEntries request with several entries exceeds 1 MiB
    why: the missing entries do not fit into one frame, and large requests delay the heartbeats behind them
    """
    await _expect_catch_up(env, 50_000, 400)


async def _expect_catch_up(env: CaseEnv, count: int, size: int) -> None:
    """Write `count` values of `size` bytes while one node is down, and require that node to catch up.

    No AppendEntries request with several entries may exceed the size limit for batches (LEADER-8).
    """
    cluster = await env.cluster(election_ms=1000)
    await cluster.put("before", 1)
    behind = env.rng.choice(cluster.names)
    await cluster.kill(behind)
    await put_many(cluster, count, bytes(size), keys=4)
    last = (await cluster.put("after", 2)).index or 0
    since = cluster.observer.now
    await cluster.start(behind)
    await cluster.observer.frame(
        f"{behind} to acknowledge all entries up to {last}",
        lambda seen: seen.source == behind and seen.message["success"] and seen.message["match_index"] >= last,
        APPEND_ENTRIES_RES,
        since=since,
        seconds=cluster.timeout + env.scaled(count / 500),
    )
    for seen in cluster.observer.frames(APPEND_ENTRIES_REQ, since=since):
        sizes = [len(entry.data) for entry in seen.message["entries"]]
        if len(sizes) > 1 and sum(sizes) > BATCH_BYTES_MAX:
            raise ExpectationFailed(
                f"at most {BATCH_BYTES_MAX:,} bytes of entries", f"{len(sizes)} entries of {sum(sizes):,} bytes"
            )
    await cluster.expect_equal_states()
