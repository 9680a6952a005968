"""Cases for the state that a node must persist to detect stale data directories (HELLO-10, HELLO-11)."""

import shutil
from itertools import pairwise
from pathlib import Path

from conformance._protocol import BOOTS_MAX
from conformance.case import Harm, Layer, case
from conformance.cases.common.compaction import compact
from conformance.cases.common.stale_directories import (
    ANNOUNCE_SECONDS,
    disconnect,
    expect_stale,
    highest_announced_revision,
    latest_hello,
    random_boot_ids,
    set_boot,
    wait_for_revision,
)
from conformance.cases.common.steps import INSPECTION, follow_n2
from conformance.harness.connection import Received
from conformance.harness.env import CaseEnv
from conformance.harness.peer.scripted_cluster import command, entries
from conformance.outcome import ExpectationFailed, Skip
from conformance.wire.message import Entry, message


@case("P-31", "HELLO-11", "PERSIST-1", harm=Harm.DURABILITY, stricter="damaged disk")
async def announced_revisions_survive(env: CaseEnv) -> None:
    """A node remembers the revisions of its peers after `kill -9`.

    given: n1 follows n2, which announced storage revision 100. n1 then acknowledged entries, was killed and
        restarted
    when: n2 restarts and sends a hello with revision 100 again, as an old copy of its directory would. Then it
        restarts and sends one with revision 101
    expect: n1 refuses the first connection without sending a hello, and accepts the second
    why: backups are often restored while the whole cluster is stopped
    """
    scripted = await env.scripted()
    n2, n3 = scripted.peers
    first, second, third = random_boot_ids(env, 3)
    set_boot(n2, first, 100)
    await scripted.follow(n2, entries(1, 1))
    await disconnect(n2)
    await scripted.node.kill()
    await n3.restart()
    await scripted.node.start()
    await scripted.meet(n3)
    set_boot(n2, second, 100)
    await expect_stale(scripted, n2)
    set_boot(n2, third, 101)
    await n2.dial(scripted.node.address, "n1")


@case("P-70", "HELLO-10", "HELLO-11", harm=Harm.DURABILITY, capabilities=INSPECTION, seconds=120,
      stricter="damaged disk")  # fmt: skip
async def compaction_keeps_the_known_boots(env: CaseEnv) -> None:
    """A node still knows its own boots, and the revisions of its peers, after it has compacted a long log.

    given: n2 announced storage revision 100 to n1, and has exited. n1 follows n3. In its second run (boot), n1
        stored 21 MiB and compacted its log
    when: n1 is killed and restarted twice. Then n2 restarts, and sends a hello whose revision is still 100
    expect: n1's own hello lists all four of its boots, if it lists any. n1 refuses n2's connection
    why: a log usually spans several files, and compaction deletes the oldest, which holds the earliest boot
        and revision records
    """
    scripted = await env.scripted()
    n2, n3 = scripted.peers
    set_boot(n2, env.rng.randbytes(16), 100)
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
    set_boot(n2, env.rng.randbytes(16), 100)
    await expect_stale(scripted, n2)


@case("P-71", "HELLO-10", harm=Harm.LIVENESS, tags=("nightly",), seconds=300)
async def boot_list_keeps_the_maximum_length(env: CaseEnv) -> None:
    """After more than boots_max starts, a node lists exactly boots_max boots.

    given: n1, a follower, has been started boots_max times, which is the most starts (boots) that a hello lists
    when: it starts once more
    expect: its hello lists exactly boots_max boots, if it lists any
    why: peers take a shorter list for the node's whole history. One that remembers an omitted boot would
        conclude that the data directory is stale, and refuse the node forever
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


def last_revision(hello: Received, boot: bytes) -> int | None:
    """Return the storage revision at which the node's earlier run `boot` ended, according to its `hello`.

    Return None if the hello does not list that run as an earlier one.
    """
    listed = list(hello.get("boots") or ())
    for later, earlier in pairwise(listed):
        if earlier.boot_id == boot:
            return int(later.revision) - 1
    return None


@case("P-29", "HELLO-10", harm=Harm.DURABILITY, takes=3, stricter="damaged disk")
async def revision_increases_with_each_boot(env: CaseEnv) -> None:
    """A node starts with a higher revision than it ever announced, and a boot list consistent with that.

    given: n1 is a follower. Its hellos carry its storage revision and the list of its starts (boots)
    when: three times, n1 stores an entry, is killed and restarts. Then it is killed and restarts without having
        stored one
    expect: each hello has a higher revision and the same storage id. Its list begins with the current boot, and
        shows that the previous boot reached at least the revision that it had announced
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
                raise now.failure(
                    "a list that begins with the current boot", "a list that begins with another boot", "boots"
                )
            ended = last_revision(now, before["boot_id"])
            if ended is None or ended < before["revision"]:
                wanted = f"the earlier boot, ended at revision {before['revision']} or later"
                raise now.failure(wanted, "it is not listed" if ended is None else f"{ended}", "boots")
        before = now


@case("P-30", "HELLO-10", "HELLO-11", "ERROR-3", layer=Layer.DISK, harm=Harm.DURABILITY, seconds=120,
      stricter="damaged disk")  # fmt: skip
async def restored_backup_is_detectable(env: CaseEnv) -> None:
    """A node's hello reveals that its data directory is stale, and the node keeps running when rejected.

    given: the directory of n1, a follower, is copied while n1 runs. n1 stores entries, announces its revision,
        and is killed. The copy replaces its directory
    when: n1 starts. n2 answers its hello with ERROR STALE_DATA and closes the connection
    expect: n1's hello shows that it has lost the revision that it announced. n1 keeps running and answers n3
    why: otherwise the cluster counts votes and entries that n1 has forgotten
    """
    scripted, n2, n3 = await follow_n2(env, entries(1, 1))
    hello = latest_hello(scripted)
    data = Path(scripted.node.launch.data_dir)
    copy = data.with_name("copy")
    shutil.copytree(data, copy)
    await scripted.replicate(n2, (3, 1), entries(1, first=4))
    before = await highest_announced_revision(scripted)
    await scripted.replicate(n2, (4, 1), entries(1, first=5))
    connections = [connection for peer in scripted.peers for connection in peer.connections]
    try:
        announced_revision = await wait_for_revision(connections, before, env.scaled(ANNOUNCE_SECONDS))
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
    if (now["revision"] if ended is None else ended + 1) > announced_revision:
        got = f"the earlier boot ended at {ended}, and the revision is {now['revision']}"
        raise now.failure(
            f"boots or a revision below {announced_revision}, which n1 had announced", got, "revision"
        )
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
