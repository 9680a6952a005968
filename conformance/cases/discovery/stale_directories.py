"""Cases for detecting a stale data directory, such as a restored backup (HELLO-10, HELLO-11, LEADER-10)."""

from __future__ import annotations

from conformance._protocol import BOOTS_MAX
from conformance.case import Harm, Level, case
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
from conformance.wire.message import Boot, message


async def start_after_peer_exited(
    env: CaseEnv, boot: bytes, revision: int, *earlier: tuple[bytes, int]
) -> tuple[ScriptedCluster, Peer]:
    """Start the node under test, let n2 announce a boot id and revision to it, and disconnect n2.

    `earlier` lists n2's previous boots as (boot id, first revision) pairs, newest first.

    Returns:
        The cluster and the peer n2.
    """
    scripted = await env.scripted()
    n2, _ = scripted.peers
    set_boot(n2, boot, revision, *earlier)
    await scripted.meet()
    await disconnect(n2)
    return scripted, n2


@case("D-51", "HELLO-11", harm=Harm.DURABILITY)
async def stale_directory_is_refused(env: CaseEnv) -> None:
    """A member whose boot list reveals a stale data directory is rejected, however high its revision.

    given: n2 sent a hello with boot x and revision 100, and has exited
    when: n2 sends a hello with revision 900 and boot y, which began with revision 52 after x; then with a boot
        list that lacks x; then with a boot that began with revision 101 after x
    expect: n1 closes the first two connections without a hello, and answers the third with a hello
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


@case("D-52", "HELLO-11", harm=Harm.DURABILITY)
async def lower_or_equal_revision_is_refused(env: CaseEnv) -> None:
    """Without a boot list, a new boot must have a higher revision than the node announced before.

    given: n2 sent a hello with revision 100, later announced revision 120 in its peer list, and has exited
    when: n2 sends a hello with a new boot and revision 120; with another boot and 121; with a third boot
        and no revision
    expect: n1 closes the first connection without a hello, and answers the other two with a hello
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

    given: n2 sent a hello with boot x and revision 100, and has exited
    when: n2 sends a hello with boots_max later boots, so that x is no longer listed: with revision 100, and
        then with revision 900
    expect: n1 closes the first connection without a hello, and answers the second with a hello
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


@case("D-57", "HELLO-11", "HELLO-7", harm=Harm.DURABILITY)
async def stale_directory_is_refused_despite_an_open_connection(env: CaseEnv) -> None:
    """A member with a stale data directory is rejected even while its previous connection is still open.

    given: n2 is connected to n1 and has announced revision 100, but has stopped responding
    when: n2 sends a hello with another boot and revision 52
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


@case("D-53", "HELLO-11", harm=Harm.DURABILITY)
async def boots_after_a_refused_one_are_refused(env: CaseEnv) -> None:
    """A node with a stale data directory is still rejected after restarts have raised its revision.

    given: n2 announced revision 100 with boot x. With boot y, on a stale data directory, it was refused
    when: n2 sends a hello with revision 900 and boot z, whose boot list has y but not x; then one from a boot
        on its current directory; then the first one again
    expect: n1 closes the first connection without a hello, accepts the second, and refuses the third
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

    given: n2 sent a hello with boot x and revision 100, then with boot y and 110, and has exited
    when: the hello of boot x arrives again; then n2 sends a hello with boot z and 120, after y and x
    expect: n1 closes the first connection without a hello, and answers the second with a hello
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

    given: n1, a follower, has announced a revision
    when: it stores entries
    expect: a PEER_LIST with a higher revision
    why: a copy made while the node ran can be detected only by what the node announced later
    """
    scripted, n2, _ = await follow_n2(env)
    announced_revision = await highest_announced_revision(scripted)
    await scripted.replicate(n2, (1, 1), entries(1, 1))
    connections = [connection for peer in scripted.peers for connection in peer.connections]
    await wait_for_revision(connections, announced_revision, env.scaled(ANNOUNCE_SECONDS))
