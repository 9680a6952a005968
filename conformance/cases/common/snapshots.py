"""Steps that send snapshots to the node under test and check its resulting state."""

from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Any
from zlib import crc32

from conformance.cases.common.steps import state_bytes
from conformance.harness.connection import Received
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster, command
from conformance.harness.timeout import input_timeout
from conformance.outcome import ExpectationFailed, blaming
from conformance.wire.message import Entry, Message, encode_configuration, message
from conformance.wire.value import pack, value_in

STATE = pack([["a", 1], ["b", "two"]])
"""The default snapshot data: an encoded `$kv` state with two keys (KV-5)."""
CAPS = ("snapshot",)


def snapshot_chunk(
    scripted: ScriptedCluster,
    peer: Peer,
    last: tuple[int, int],
    *,
    term: int | None = None,
    data: bytes = STATE,
    offset: int = 0,
    end: int | None = None,
    cluster_id: bytes | None = None,
    configuration: Entry | None = None,
) -> Message:
    """Build an InstallSnapshot request from `peer` that carries `data[offset:end]`.

    Args:
        scripted: The cluster, which provides the member list and the default term and cluster id.
        peer: The sender.
        last: The index and term of the last entry that the snapshot covers.
        term: The sender's term.
        data: The complete snapshot.
        offset: The position of the chunk's first byte.
        end: The position after the chunk's last byte. By default, the end of the snapshot.
        cluster_id: The cluster id in the snapshot's configuration.
        configuration: The last configuration entry that the snapshot covers. By default, entry 1.
    """
    founders = encode_configuration(cluster_id or scripted.cluster_id, scripted.members)
    part = data[offset:end]
    return message(
        "INSTALL_SNAPSHOT_REQ",
        peer.node_id,
        term=scripted.term if term is None else term,
        last_included_index=last[0],
        last_included_term=last[1],
        members=list(scripted.members),
        configuration=founders if configuration is None else configuration.data,
        size=len(data),
        checksum=crc32(data),
        offset=offset,
        data=part,
        done=offset + len(part) == len(data),
    )


async def install_snapshot(
    scripted: ScriptedCluster,
    peer: Peer,
    last: tuple[int, int],
    data: bytes = STATE,
    configuration: Entry | None = None,
) -> Received:
    """Send a snapshot from `peer` in one chunk, require the node to install it, and return the response.

    `last` is the index and term of the last entry that the snapshot covers.
    """
    received = await peer.ask(snapshot_chunk(scripted, peer, last, data=data, configuration=configuration))
    return received.expect(installed=True, last_included_index=last[0])


def appends(*terms: int, first: int = 2) -> list[Entry]:
    """Build one entry for each of `terms`, for consecutive log indexes starting at `first`.

    Each appends its term and index to one key, so the state shows an entry that is skipped or applied twice.
    """
    numbered = enumerate(terms, first)
    return [Entry(term, "command", command("append", value=f"{term}:{index} ")) for index, term in numbered]


def last_of(log: Sequence[Entry]) -> tuple[int, int]:
    """Return the index and term of the last entry of `log`, which begins at index 2."""
    return len(log) + 1, log[-1].term


def values_after(log: Sequence[Entry]) -> dict[str, object]:
    """Return the contents of `$kv` after the puts, appends and deletes in `log`."""
    values: dict[str, object] = {}
    for each in (value_in(entry.data) for entry in log if entry.kind == "command"):
        if each["op"] == "put":
            values[each["key"]] = each["value"]
        elif each["op"] == "append":
            values[each["key"]] = f"{values.get(each['key'], '')}{each['value']}"
        else:
            values.pop(each["key"], None)
    return values


def snapshot_of(log: Sequence[Entry]) -> bytes:
    """Return the data of a snapshot that covers `log` (KV-5)."""
    return state_bytes(values_after(log))


async def expect_values(scripted: ScriptedCluster, index: int, /, **wanted: object) -> None:
    """Require the node's test actor `$kv` to hold exactly `wanted` once it has applied entry `index` (KV-5).

    Until then, another state is no fault: a node may confirm a snapshot before it has loaded it.
    """
    client = await scripted.client()
    seconds = scripted.peers[0].timeout
    try:
        async with input_timeout(seconds):
            while (digest := await client.raft("digest"))["last_applied"] < index:
                await client.sleep(0.01)
    except TimeoutError:
        expected = f"entry {index} to be applied"
        raise ExpectationFailed(expected, f"not within {seconds:.1f} s", seconds=seconds) from None
    _compare(digest, wanted)


async def expect_state(scripted: ScriptedCluster, committed: Sequence[Entry]) -> None:
    """Require the node's state to result from a prefix of `committed`, the committed entries from index 2 on.

    The node's last applied index says how long that prefix is.
    """
    digest = await (await scripted.client()).raft("digest")
    applied = digest["last_applied"]
    if applied > len(committed) + 1:
        raise ExpectationFailed(
            f"no entry after {len(committed) + 1} to be applied, because none is committed",
            f"last_applied {applied}",
            rules=("COMMIT-3",),
        )
    _compare(digest, values_after(committed[: max(applied - 1, 0)]))


async def commit_and_expect_state(scripted: ScriptedCluster, leader: Peer, log: Sequence[Entry]) -> None:
    """Commit `log`, which the node has acknowledged from index 2 on, and require the state that results."""
    last = last_of(log)
    await expect_entry(scripted, leader, last)
    await scripted.replicate(leader, last, [], commit=last[0])
    await expect_state(scripted, log)  # A wrong state says more than a timeout in the next step.
    await expect_values(scripted, last[0], **values_after(log))


def _compare(digest: Mapping[str, Any], wanted: Mapping[str, object]) -> None:
    expected = sha256(state_bytes(wanted)).hexdigest()
    if digest["sha256"] != expected:
        raise ExpectationFailed(
            f"the state {wanted} after entry {digest['last_applied']}, digest {expected[:16]}…",
            f"digest {str(digest['sha256'])[:16]}…",
            rules=("COMMIT-3",),
        )


async def expect_entry(scripted: ScriptedCluster, leader: Peer, entry: tuple[int, int]) -> None:
    """Require that the node still has the acknowledged entry with this index and term, or a snapshot of it."""
    response = await leader.ask(leader.append(scripted.term, entry))
    if not response["success"]:
        expected = f"n1 to keep the entry {entry}, which it had acknowledged"
        failure = response.failure(expected, "a rejection of a heartbeat after that entry", "success")
        if response["term"] == scripted.term:  # In a later term, it must refuse whatever its log holds.
            failure.rules = ("PERSIST-1",)
        raise failure


async def expect_no_entry(scripted: ScriptedCluster, leader: Peer, entry: tuple[int, int]) -> None:
    """Require that the node does not claim to have the entry with this index and term."""
    response = await leader.ask(leader.append(scripted.term, entry))
    if response["success"]:
        with blaming("APPEND-2"):
            raise response.failure(f"n1 not to have an entry {entry}", "success after that entry", "success")
