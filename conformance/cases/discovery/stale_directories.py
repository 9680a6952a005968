"""Cases for detecting a stale data directory, such as a restored backup (HELLO-10, HELLO-11, LEADER-10)."""

from conformance._protocol import BOOTS_MAX
from conformance.case import Harm, case
from conformance.cases.common.stale_directories import (
    ANNOUNCE_SECONDS,
    disconnect,
    expect_stale,
    highest_announced_revision,
    random_boot_ids,
    set_boot,
    wait_for_revision,
)
from conformance.cases.common.steps import follow_n2
from conformance.harness.env import CaseEnv
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster, entries
from conformance.levels import Level
from conformance.wire.message import Boot, message


async def start_after_peer_exited(
    env: CaseEnv, boot: bytes, revision: int, *earlier: tuple[bytes, int]
) -> tuple[ScriptedCluster, Peer]:
    """Start the node under test, let the simulated peer n2 connect to it, and then simulate the exit of n2.

    n2 announces `boot`, the id of this run of its process, and `revision`, the counter in its data directory.
    `earlier` lists its previous runs as (id, first revision) pairs, newest first.

    Returns:
        The cluster and the peer n2.
    """
    scripted = await env.scripted()
    n2, _ = scripted.peers
    set_boot(n2, boot, revision, *earlier)
    await scripted.meet()
    await disconnect(n2)
    return scripted, n2


@case("D-51", "HELLO-11", harm=Harm.DURABILITY, stricter="damaged disk")
async def stale_directory_is_refused(env: CaseEnv) -> None:
    """A member whose boot list reveals a stale data directory is rejected, however high its revision.

    given: n2 reached storage revision 100 in boot x (one run of its process), told n1 so, and has exited
    when: n2 reconnects three times. First it has revision 900, but its list of boots shows that the boot after
        x began at revision 52. Then its list lacks x. Finally, the boot after x began at revision 101
    expect: n1 refuses the first two connections without sending a hello, and accepts the third
    why: a stale directory lacks the votes and entries that n2 acknowledged after the copy was made
    """
    x, y, w, z = random_boot_ids(env, 4)
    scripted, n2 = await start_after_peer_exited(env, x, 100, (w, 7))
    set_boot(n2, y, 900, (x, 8))
    n2.boots = [Boot(y, 52), Boot(x, 8)]
    await expect_stale(scripted, n2)
    set_boot(n2, z, 900, (w, 7))
    await expect_stale(scripted, n2)
    right = env.rng.randbytes(16)
    set_boot(n2, right, 101, (x, 100), (w, 7))
    await n2.dial(scripted.node.address, "n1")


@case("D-52", "HELLO-11", harm=Harm.DURABILITY, stricter="damaged disk")
async def lower_or_equal_revision_is_refused(env: CaseEnv) -> None:
    """Without a boot list, a new boot must have a higher revision than the node announced before.

    given: n2 announced storage revision 100 in its hello and 120 in a later peer list, and has exited
    when: n2 restarts three times, and its hellos do not list its earlier starts (boots). The first hello has
        revision 120, the second 121, and the third no revision
    expect: n1 refuses the first connection without sending a hello, and accepts the other two
    why: two processes on copies of one directory begin with the same revision
    """
    scripted = await env.scripted()
    n2, _ = scripted.peers
    first, second, third, fourth = random_boot_ids(env, 4)
    set_boot(n2, first, 100)
    await scripted.meet()
    n2.raft.send(message("PEER_LIST.peers", "n2", peers=[], revision=120))
    await n2.raft.ping()
    await disconnect(n2)
    set_boot(n2, second, 120)
    await expect_stale(scripted, n2)
    for boot, revision in ((third, 121), (fourth, None)):
        set_boot(n2, boot, revision)
        await n2.dial(scripted.node.address, "n1")
        await disconnect(n2)


@case("D-56", "HELLO-11", harm=Harm.LIVENESS)
async def overflowed_boot_list_is_accepted(env: CaseEnv) -> None:
    """A member whose boot list has overflowed is accepted if its revision is higher.

    given: n2 reached storage revision 100 in boot x (one run of its process), told n1 so, and has exited
    when: n2 restarts so often that x drops out of the list of its last boots_max boots. It sends a hello with
        revision 100, and then one with revision 900
    expect: n1 refuses the first connection without sending a hello, and accepts the second
    why: otherwise a member that restarts often while others are away can never come back
    """
    scripted, n2 = await start_after_peer_exited(env, env.rng.randbytes(16), 100)
    for revision in (100, 900):
        n2.boots = [Boot(boot, revision - at) for at, boot in enumerate(random_boot_ids(env, BOOTS_MAX))]
        n2.boot_id = n2.boots[0].boot_id
        n2.revision = revision
        if revision == 100:
            await expect_stale(scripted, n2)
    await n2.dial(scripted.node.address, "n1")


@case("D-57", "HELLO-11", "HELLO-7", harm=Harm.DURABILITY, stricter="damaged disk")
async def stale_directory_is_refused_despite_an_open_connection(env: CaseEnv) -> None:
    """A member with a stale data directory is rejected even while its previous connection is still open.

    given: n2 is connected to n1 and has announced storage revision 100, but has stopped responding
    when: a new process of n2 connects, and its hello has the lower revision 52
    expect: n1 closes the new connection without a hello
    why: running machines are often rolled back to a VM snapshot, and their old connections still look alive
    """
    scripted = await env.scripted()
    n2, _ = scripted.peers
    set_boot(n2, env.rng.randbytes(16), 100)
    await scripted.meet(back=True)
    for connection in n2.connections:
        connection.answers_pings = False
    set_boot(n2, env.rng.randbytes(16), 52)
    await expect_stale(scripted, n2)


@case("D-53", "HELLO-11", harm=Harm.DURABILITY, stricter="damaged disk")
async def boots_after_a_refused_one_are_refused(env: CaseEnv) -> None:
    """A node with a stale data directory is still rejected after restarts have raised its revision.

    given: n2 announced storage revision 100. It then started on an old copy of its directory, and n1 refused it
    when: n2 keeps restarting on the copy, and connects with revision 900 and a list of starts that includes the
        refused one. Then it connects from its real directory, and finally from the copy again
    expect: n1 refuses the first and third connections without sending a hello, and accepts the second
    why: a supervisor restarts n2 every few seconds, and each start raises the revision
    """
    x, y, z = random_boot_ids(env, 3)
    scripted, n2 = await start_after_peer_exited(env, x, 100)
    set_boot(n2, y, 52)
    await expect_stale(scripted, n2)
    later = [Boot(boot, 800 - at) for at, boot in enumerate(random_boot_ids(env, BOOTS_MAX - 2))]
    for is_first in (True, False):
        set_boot(n2, z, 900)
        n2.boots = [Boot(z, 900), *later, Boot(y, 52)]
        await expect_stale(scripted, n2)
        if is_first:
            set_boot(n2, env.rng.randbytes(16), 101, (x, 100))
            await n2.dial(scripted.node.address, "n1")
            await disconnect(n2)


@case("D-55", "HELLO-11", harm=Harm.LIVENESS)
async def late_hello_does_not_block_later_boots(env: CaseEnv) -> None:
    """A late hello of an earlier boot is refused, but later boots are accepted.

    given: n2 has run twice, as boot x with storage revision 100 and as boot y with 110. n1 has seen both
    when: a delayed hello from boot x arrives. Then n2 starts again as boot z, with revision 120, and lists y
        and x as its earlier boots
    expect: n1 refuses the connection of x without sending a hello, and accepts that of z
    why: a hello can arrive late, even after its process has exited
    """
    w, x, y, z = random_boot_ids(env, 4)
    scripted, n2 = await start_after_peer_exited(env, x, 100, (w, 7))
    set_boot(n2, y, 110, (x, 100), (w, 7))
    await n2.dial(scripted.node.address, "n1")
    await disconnect(n2)
    set_boot(n2, x, 100, (w, 7))
    await expect_stale(scripted, n2)
    set_boot(n2, z, 120, (y, 110), (x, 100), (w, 7))
    await n2.dial(scripted.node.address, "n1")


@case("D-54", "PEER-11", level=Level.STRICT, harm=Harm.DURABILITY, tags=("timing",))
async def new_revision_is_announced(env: CaseEnv) -> None:
    """A node announces a new revision soon after it has stored entries.

    given: n1, a follower, has announced its storage revision, a counter in its data directory
    when: it stores log entries
    expect: it sends a PEER_LIST with a higher revision
    why: peers can recognize an old copy of the directory only if they have heard of a later revision
    """
    scripted, n2, _ = await follow_n2(env)
    announced_revision = await highest_announced_revision(scripted)
    await scripted.replicate(n2, (1, 1), entries(1, 1))
    connections = [connection for peer in scripted.peers for connection in peer.connections]
    await wait_for_revision(connections, announced_revision, env.scaled(ANNOUNCE_SECONDS))
