"""Cases for introspection: the answers of `$raft` (KV-3), and digests and snapshots of `$kv` (KV-4, KV-5)."""

from collections.abc import Mapping
from hashlib import sha256
from typing import Any, Final

from conformance.case import Harm, case
from conformance.cases.common.compaction import receive_snapshot
from conformance.cases.common.steps import (
    acknowledge_all,
    expect_kv,
    follow_n2,
    start_and_connect_n1,
    start_as_leader,
    start_single_node,
    state_bytes,
)
from conformance.cases.services.builtin_actors import FOREIGN_STATE, foreign_log
from conformance.harness.env import CaseEnv
from conformance.harness.peer.client import Client
from conformance.harness.peer.scripted_cluster import entries
from conformance.outcome import ExpectationFailed
from conformance.wire.message import Entry

STATE: Final[Mapping[str, Any]] = {
    "b": 1,
    "a": "x",
    "B": 2.5,
    "ß": None,
    "": False,
    "aa": b"\0",
    "𝄞": -1,
    "\ufdfd": 0,  # comes before the key above, but after it in UTF-16
}
"""A `$kv` state whose keys sort differently by UTF-8 bytes than by UTF-16 units or by locale."""


def normalize_digest(reported: object) -> str:
    """Return a SHA-256 digest as lowercase hex. A node may report it as bytes, or as hex in either case."""
    return reported.hex() if isinstance(reported, bytes) else str(reported).lower()


async def expect_digest(client: Client, state: Mapping[str, Any], applied: int) -> None:
    """Require `$raft digest` to report the hash of the `$kv` state `state` and the applied index `applied`."""
    reported = await client.raft("digest")
    wanted = {"last_applied": applied, "sha256": sha256(state_bytes(state)).hexdigest()}
    if {
        "last_applied": reported.get("last_applied"),
        "sha256": normalize_digest(reported.get("sha256")),
    } != wanted:
        raise ExpectationFailed(f"$raft digest of {dict(state)!r}: {wanted}", repr(reported))


@case("K-10", "KV-3", harm=Harm.PROTOCOL, capabilities=("introspect",))
async def status_is_correct(env: CaseEnv) -> None:
    """`$raft status` returns the node's role, its leader and the indexes of its log.

    given: n1 follows n2 in term 3. Its log ends at (4, 3), and entries up to 2 are committed
    when: a client asks for the status, before and after n2 became the leader
    expect: the fields of spec/launch.md with the right values
    why: many other cases rely on the status
    """
    scripted, n2, _ = await start_and_connect_n1(env)
    await scripted.expect_status(node_id="n1", store_id=scripted.server.store_id, term=0, last_log_index=0)
    await scripted.expect_status(leader=None, voted_for=None, commit_index=0, cluster_id=None)
    await scripted.form(n2)
    scripted.term = 3
    await scripted.replicate(n2, (1, 1), entries(1, 3, 3), commit=2)
    await scripted.applied(2)
    await scripted.expect_status(
        term=3, leader=list(n2.server), commit_index=2, last_applied=2, durable_index=4, last_log_index=4
    )
    await scripted.expect_status(
        last_log_term=3, snapshot_index=0, snapshot_term=0, cluster_id=scripted.cluster_id, voted_for=None
    )
    status = await scripted.status()
    reported = (str(status.get("role")).lower(), str(status.get("standing")).lower())
    if reported != ("follower", "member"):
        raise ExpectationFailed("role follower and standing member", repr(reported))


@case("K-11", "KV-3", harm=Harm.PROTOCOL, capabilities=("introspect",))
async def log_lists_the_entries(env: CaseEnv) -> None:
    """`$raft log` returns the index, term and hash of each entry in a range.

    given: n1 follows n2 and has entries 1 to 4
    when: a client asks for the entries 2 to 3, 0 to 99 and 5 to 9
    expect: their indexes, terms and the SHA-256 of kind, a zero byte and data; missing entries are left out
    why: the suite uses this operation to compare logs
    """
    log = entries(1, 2, 2)
    scripted, _, _ = await follow_n2(env, log)
    first = scripted.first_entry.data
    rows = [_row(index, entry) for index, entry in enumerate(log, start=2)]
    client = await scripted.client()
    for begin, end, wanted in ((2, 3, rows[:2]), (0, 99, None), (5, 9, [])):
        reported = await client.raft("log", **{"from": begin, "to": end})
        got = [(index, term, normalize_digest(digest)) for index, term, digest in reported]
        if wanted is None:
            wanted = [(1, 1, sha256(b"members\0" + first).hexdigest()), *rows]
        if got != wanted:
            raise ExpectationFailed(f"the entries from {begin} to {end}: {wanted}", repr(reported))


def _row(index: int, entry: Entry) -> tuple[int, int, str]:
    """Return the (index, term, hash) triple that `$raft log` must report for `entry`."""
    return index, entry.term, sha256(entry.kind.encode() + b"\0" + entry.data).hexdigest()


@case("K-12", "KV-3", "KV-5", harm=Harm.SAFETY, capabilities=("introspect",), stricter="state machine")
async def digest_is_of_the_sorted_pairs(env: CaseEnv) -> None:
    """`$raft digest` returns the SHA-256 of the array of all pairs, sorted by the UTF-8 bytes of their keys.

    given: n1 leads a single-node cluster
    when: a client puts values of several types under keys of several scripts, and deletes one
    expect: the digest of the state after each command, with the index of that command
    why: nodes of different implementations must return equal digests for equal states
    hint: sort by UTF-8 bytes, not by UTF-16 units or the default order of the language
    """
    _, client = await start_single_node(env)
    state: dict[str, Any] = {}
    for key, value in STATE.items():
        answer = await client.kv("put", key, value=value)
        state[key] = value
        await expect_digest(client, state, answer["index"])
    answer = await client.kv("delete", "aa")
    del state["aa"]
    await expect_digest(client, state, answer["index"])


@case("K-13", "KV-3", "KV-2", "KV-5", "SNAP-9", harm=Harm.SAFETY, capabilities=("introspect",
      "snapshot"), stricter="state machine")  # fmt: skip
async def snapshot_compacts_and_loses_nothing(env: CaseEnv) -> None:
    """`$raft snapshot` compacts the log up to the last applied entry, and the state survives a restart.

    given: n1 leads a single-node cluster and has a state
    when: it takes a snapshot, is killed and restarts
    expect: ok true; snapshot_index equals last_applied; the log has no earlier entries, and a get still reports
        the index and term of the last applied one; all values survive the restart
    why: compaction must remove only the history, not the state
    """
    scripted, client = await start_single_node(env)
    for key, value in STATE.items():
        await client.kv("put", key, value=value)
    before = await scripted.status()
    if (await client.raft("snapshot")).get("ok") is not True:
        raise ExpectationFailed("$raft snapshot to answer ok true", "another answer")
    await scripted.expect_status(snapshot_index=before["last_applied"], snapshot_term=before["last_log_term"])
    answer = await client.kv("get", "b")
    last_entry = (before["last_applied"], before["last_log_term"])
    if (answer.get("index"), answer.get("term")) != last_entry:
        raise ExpectationFailed(
            f"get with the index and term of the last entry, {last_entry} (KV-2)", repr(answer)
        )
    if await client.raft("log", **{"from": 1, "to": before["last_applied"]}) != []:
        raise ExpectationFailed("no entries in the log up to snapshot_index", "at least one entry")
    await scripted.restart()
    client = await scripted.client()
    while (await client.kv("get", "b")).get("code") == "not_leader":
        pass
    for key, value in STATE.items():
        await expect_kv(client, value, "get", key)


@case("K-14", "KV-4", "KV-5", "COMMIT-3", capabilities=("introspect",), stricter="state machine")
async def other_implementations_commands_give_the_same_digest(env: CaseEnv) -> None:
    """After the same entries, all nodes have the same digest, whichever implementation appended them.

    given: n1 follows n2 and has commands of another implementation, some of them invalid
    when: n2 commits them one by one
    expect: last_applied increases with each; at the end the digest is right
    why: a node that applies one entry differently diverges permanently
    """
    log = foreign_log()
    scripted, n2, _ = await follow_n2(env, log)
    client = await scripted.client()
    for index in range(2, 2 + len(log)):
        (await n2.ask(n2.append(1, (1 + len(log), 1), commit=index))).expect(success=True)
        applied = (await client.raft("digest"))["last_applied"]
        if applied != index:
            raise ExpectationFailed(f"last_applied {index}", f"{applied}")
    await expect_digest(client, FOREIGN_STATE, 1 + len(log))


@case("K-15", "KV-5", "SNAP-8", "FORM-6", harm=Harm.SAFETY, capabilities=("introspect", "snapshot"),
      stricter="state machine")  # fmt: skip
async def sent_snapshot_has_the_sorted_pairs(env: CaseEnv) -> None:
    """A leader sends its snapshot in the form of KV-5, as an array of the sorted pairs.

    given: n2 and n3 elected n1, which has a state and has compacted its log. n2 comes back with an empty disk
    when: n2 refuses AppendEntries, because its log is empty
    expect: INSTALL_SNAPSHOT_REQ with the pairs sorted by the bytes of their keys, and the right CRC-32 and size
    why: a follower of another implementation must be able to install it
    """
    scripted, n2, _ = await start_as_leader(env)
    acknowledge_all(scripted)
    client = await scripted.client()
    last = 0
    for key, value in STATE.items():
        last = (await client.kv("put", key, value=value))["index"]
    await client.raft("snapshot")
    members = scripted.members
    n2.acks_heartbeats = False
    n2.store_id = env.rng.randbytes(16)
    await n2.restart()
    await scripted.meet(n2, back=True)
    data = await receive_snapshot(scripted, n2, last, members)
    if data != state_bytes(STATE):
        raise ExpectationFailed(f"the sorted pairs {state_bytes(STATE).hex()}", data.hex())
