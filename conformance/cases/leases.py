"""Cases for leases (LEASE-*), for nodes that tell the state machine `$leases` (PEER-16)."""

from __future__ import annotations

from typing import Final

from conformance.case import case
from conformance.cases.requests import (
    CAPS,
    INSPECTION,
    Session,
    ask_log,
    expect_contents,
    log_request,
    open_session,
    sent_snapshot,
)
from conformance.cases.snapshot import install
from conformance.cases.steps import acknowledge_all, alone, follow_n2, state_bytes, tell_machines
from conformance.cases.transfer import ask_to_campaign
from conformance.harness.connection import Connection
from conformance.harness.env import CaseEnv
from conformance.outcome import ExpectationFailed, Unsupported
from conformance.wire.header import value_of, with_header
from conformance.wire.message import Entry
from conformance.wire.value import pack

LEASES: Final = "$leases"
ID: Final = bytes(16)
"""The store id and the boot id of all holders."""


async def require_leases(connection: Connection) -> None:
    """Raises `Unsupported` unless the node has told that it has the state machine."""
    await connection.ping()
    told = (received.get("commands") for received in connection.inbox.all)
    if not any(LEASES in value_of(commands)[0] for commands in told if commands):
        raise Unsupported(f"the node has no state machine {LEASES}, which is its right")


async def expect_change(session: Session, serial: int, changes: bool, *command: object) -> int:
    """Sends a command. Raises `ExpectationFailed` unless the response is the index of the entry, or 0 for one
    that changes nothing. Returns the index."""
    request = log_request(session.number, serial, pack([*command]), machine=LEASES)
    answer = await ask_log(session.client, request)
    index: int = answer.get("index", 0)
    if answer.get("status") != "ok" or value_of(answer["data"]) != (index if changes else 0):
        wanted = "the index of the entry" if changes else "0, because nothing changes"
        raise ExpectationFailed(f"{command!r:.200} to return {wanted} (LEASE-1)", repr(answer))
    return index


def take(revision: int, holder: str) -> tuple[object, ...]:
    """The command by which this node takes the lease "job"."""
    return "take", "job", revision, holder, ID, ID, 1000


@case("Q-10", "LEASE-1", "SESSION-7", "SESSION-3", capabilities=CAPS)
async def lease_is_taken_by_its_latest_revision(env: CaseEnv) -> None:
    """A held lease is taken only by a node that names its latest renewal.

    given: n1 leads a cluster of one, and the node a has taken a lease and renewed it
    when: b takes it, and names first the entry that granted it, and then the renewal. Then a renews it. b
        releases it twice, and a takes it, first by its last revision and then as a free one. Then an unknown
        command comes twice with one serial
    expect: the index of the entry for the second take, the first release and the last take, and 0 for the rest;
        failed for the unknown command and for its copy
    why: b has not seen the renewal, and a still acts as the holder
    """
    _, client = await alone(env)
    await require_leases(client.connection)
    session = await open_session(client)
    token = await expect_change(session, 1, True, *take(0, "a"))
    renewal = await expect_change(session, 2, True, "renew", "job", token)
    await expect_change(session, 3, False, *take(token, "b"))
    later = await expect_change(session, 4, True, *take(renewal, "b"))
    await expect_change(session, 5, False, "renew", "job", token)
    await expect_change(session, 6, True, "release", "job", later)
    await expect_change(session, 7, False, "release", "job", later)
    await expect_change(session, 8, False, *take(later, "a"))
    await expect_change(session, 9, True, *take(0, "a"))
    for what in ("an unknown command (LEASE-1)", "the copy of a failed command (SESSION-3)"):
        answer = await ask_log(client, log_request(session.number, 10, pack(["steal", "job"]), machine=LEASES))
        if answer.get("status") != "failed":
            raise ExpectationFailed(f"the status failed for {what}", repr(answer))


@case("S-62", "LEASE-2", "REQUEST-5", capabilities=(*INSPECTION, "snapshot"))
async def installed_snapshot_replaces_the_leases(env: CaseEnv) -> None:
    """A member has the leases of the latest snapshot, and none if that has none.

    given: n1 follows n2
    when: it gets a snapshot in which the node a holds a lease, and later one without leases. After each of them
        n1 leads, and b takes the lease as a free one, and then by the revision in the first snapshot
    expect: only the take by the revision succeeds after the first snapshot, only the other after the second
    why: otherwise two nodes hold the lease, or none can ever take it
    """
    scripted, n2, n3 = await follow_n2(env)
    await require_leases(n2.raft)
    for peer in (n2, n3):
        await peer.dialled()
    client = await scripted.client()
    state, held = state_bytes({}), pack([["job", "a", ID, ID, 5, 7, 1000]])
    with_lease = with_header([0, None, [["", len(state)], [LEASES, len(held)]]], state + held)
    for last, data, is_free in ((20, with_lease, False), (40, state, True)):
        await install(scripted, n2, (last, scripted.term), data)
        for peer in (n2, n3):
            peer.requests.skip()
        ask_to_campaign(n2, scripted.term)  # a restart would forget the leases of before
        await scripted.commit(await scripted.elect())
        acknowledge_all(scripted)
        await tell_machines(scripted, ["", LEASES])
        session = await open_session(client)
        await expect_change(session, 1, is_free, *take(0, "b"))
        await expect_change(session, 2, not is_free, *take(7, "b"))
        scripted.term += 1


@case("Q-11", "LEASE-2", "LEASE-1", "REQUEST-5", capabilities=(*INSPECTION, "snapshot"))
async def sent_snapshot_has_the_leases(env: CaseEnv) -> None:
    """The snapshot of a leader has each held lease, after the state of `$kv`.

    given: n1 has applied a log in which a takes a lease and renews it, and b takes and releases another one. n1
        leads, and has compacted its log
    when: n2 refuses AppendEntries, because it has only entry 1
    expect: a snapshot whose header names both states, sorted by their names, and the lease of a with the entry
        that granted it and the one that renewed it
    why: a follower of another implementation must know who holds the lease, and since when
    """
    scripted, n2, _ = await follow_n2(env)
    await require_leases(n2.raft)
    other = "take", "other", 0, "b", ID, ID, 1000
    commands = take(0, "a"), other, ("renew", "job", 2), ("release", "other", 3)
    log = [Entry(1, "command", with_header([9, LEASES, 0, 0, 0, 0], pack([*each]))) for each in commands]
    await scripted.replicate(n2, (1, 1), log, commit=5)
    await scripted.applied(5)
    data = await sent_snapshot(scripted, 5)
    expect_contents(data, 9, None, {"": [], LEASES: [["job", "a", ID, ID, 2, 4, 1000]]})
