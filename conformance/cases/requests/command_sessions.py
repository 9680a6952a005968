"""Cases for the headers and sessions of the application's commands, on a node that advertises them."""

from typing import Final

from conformance.case import case
from conformance.cases.common.snapshots import expect_values, install_snapshot
from conformance.cases.common.steps import start_n1, state_bytes
from conformance.harness import vectors
from conformance.harness.env import CaseEnv
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster, command
from conformance.outcome import ExpectationFailed, Skip
from conformance.wire.batch import STRICT, join_snapshot
from conformance.wire.headers import SESSIONS, Header
from conformance.wire.message import Entry
from conformance.wire.value import pack, value_in

CAPS: Final = ("replicas", "introspect")


async def follow_with_sessions(env: CaseEnv) -> tuple[ScriptedCluster, Peer]:
    """Start the node under test as a follower of n2. Skip the case unless it advertises `$sessions`."""
    scripted, n2, _ = await start_n1(env)
    await scripted.meet(n2)
    received = await n2.raft.receive("PEER_LIST.peers")
    match value_in(received.get("commands", pack(None))):
        case [[*machines], *_] if SESSIONS in machines:
            await scripted.follow(n2, ())
            env.setup.end()
            return scripted, n2
        case _:
            raise Skip(f"the node does not advertise {SESSIONS}")


async def expect_only(scripted: ScriptedCluster, index: int, rules: tuple[str, ...], **values: int) -> None:
    """Like `expect_values`, but a wrong state shows a fault in one of `rules`, and not in Raft."""
    try:
        await expect_values(scripted, index, **values)
    except ExpectationFailed as failure:
        failure.rules, failure.candidates = (), rules
        raise


@case("Q-101", "EXECUTE-2", "EXECUTE-1", "EXECUTE-4", capabilities=CAPS)
async def command_of_a_session_runs_at_most_once(env: CaseEnv) -> None:
    """A command of a session runs at most once, in order, and not if its idempotency key is in use.

    given: n1 follows n2, and advertises `$sessions`
    when: n2 commits the log of the vector SESSIONS-COPIES, which has retries, keys and an evicted session
    expect: `$kv` has only the values of the commands that the vector lets run
    why: a member that ran a copy which the others ignore would differ from them
    """
    scripted, n2 = await follow_with_sessions(env)
    commands, _ = vectors.sessions()
    await scripted.replicate(n2, (1, 1), [Entry(1, "command", data) for data in commands], commit=15)
    await expect_only(scripted, 1 + len(commands), ("EXECUTE-2", "EXECUTE-1", "EXECUTE-4"), x=3, y=1, z=1)


@case("Q-102", "EXECUTE-5", "EXECUTE-2", "EXECUTE-4", capabilities=(*CAPS, "snapshot"))
async def snapshot_holds_the_sessions(env: CaseEnv) -> None:
    """A member that installs a snapshot ignores the same copies as one that has applied the log.

    given: n1 follows n2, and advertises `$sessions`
    when: it installs a snapshot with two sessions and a key. A copy, a command with that key, and a new command
        of each session follow
    expect: `$kv` has the snapshot's value and those of the two new commands
    why: a retry can arrive after a snapshot has replaced its first copy
    """
    scripted, n2 = await follow_with_sessions(env)
    _, sessions = vectors.sessions()
    await install_snapshot(scripted, n2, (15, 1), join_snapshot(b"", state_bytes({"z": 1}), sessions))
    b, c = b"b" * 16, b"c" * 16
    rows = ((b, 5, b"", "copy"), (b, 6, b"order-7", "reused"), (b, 7, b"", "b"), (c, 1, b"", "c"))
    log = [
        Entry(
            1, "command", STRICT + Header(6000, 0, session, sequence, 1, 5000, key).encode() + command(key=name)
        )
        for session, sequence, key, name in rows
    ]
    await scripted.replicate(n2, (15, 1), log, commit=19)
    await expect_only(scripted, 19, ("EXECUTE-5", "EXECUTE-2", "EXECUTE-4"), z=1, b=1, c=1)
