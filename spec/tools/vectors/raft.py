"""Vectors for the Raft messages."""

from typing import Any

from spec.tools.vectors.hello import CLUSTER
from spec.tools.vectors.msgpack_encoder import Plain, array, binary, fields, packed, text, uint
from spec.tools.vectors.vector import Group, valid

LARGEST = 2**63 - 1


def server(node_id: str, number: int) -> Plain:
    return [node_id, bytes([number]) * 16]


MEMBERS: Plain = [server("n1", 1), server("n2", 2), server("n3", 3)]


def vote_req(
    term: int = 5, seq: int = 1, *, formation: bool = False, members: Plain = MEMBERS, **changes: Plain
) -> Plain:
    """The payload of VOTE_REQUEST and PRE_VOTE_REQUEST."""
    content: dict[str, Plain] = {
        "term": term,
        "seq": seq,
        "last_log_index": 100,
        "last_log_term": 4,
        "formation": formation,
        "members": members,
    }
    return fields(**(content | changes))


def vote(*, granted: bool, term: int = 5) -> Plain:
    """The payload of VOTE_RESPONSE and PRE_VOTE_RESPONSE."""
    return fields(term=term, request_term=5, seq=1, vote_granted=granted)


def entry(term: int, kind: str, data: bytes = b"", **more: Plain) -> Plain:
    return fields(term=term, kind=kind, data=data, **more)


def append(*entries: Plain, prev: tuple[int, int] = (100, 4), commit: int = 99, **changes: Plain) -> Plain:
    """The payload of APPEND_ENTRIES_REQ, in term 5."""
    content: dict[str, Plain] = {
        "term": 5,
        "seq": 2,
        "prev_log_index": prev[0],
        "prev_log_term": prev[1],
        "entries": entries,
        "leader_commit": commit,
    }
    return fields(**(content | changes))


def appended(*, success: bool, match: int = 0, **more: Plain) -> Plain:
    """The payload of APPEND_ENTRIES_RES."""
    return fields(term=5, request_term=5, seq=2, success=success, match_index=match, **more)


def configuration(**changes: Plain) -> bytes:
    """The data of a `members` entry: by default, that of entry 1."""
    content: dict[str, Plain] = {
        "cluster_id": CLUSTER,
        "voters": MEMBERS,
        "outgoing": [],
        "learners": [],
        "newcomers": [],
    }
    return packed(fields(**(content | changes)))


CONFIGURATION = configuration()
FIRST = entry(1, "members", CONFIGURATION)

REPLACED: Plain = [server("n1", 1), server("n2", 2), server("n3", 9)]
"""The members after n3 got a new disk."""
JOINT = configuration(voters=REPLACED, outgoing=MEMBERS)


def chunk(data: bytes, offset: int, *, done: bool, **changes: Plain) -> Plain:
    """The payload of INSTALL_SNAPSHOT_REQ, for a snapshot with the 11 bytes `hello world`."""
    content: dict[str, Plain] = {
        "term": 5,
        "seq": 3,
        "last_included_index": 90,
        "last_included_term": 4,
        "members": MEMBERS,
        "configuration": CONFIGURATION,
        "size": 11,
        "checksum": 0x0D4A1185,
        "offset": offset,
        "data": data,
        "done": done,
    }
    return fields(**(content | changes))


def installed(offset: int, *, done: bool) -> Plain:
    """The payload of INSTALL_SNAPSHOT_RES."""
    return fields(term=5, request_term=5, seq=3, last_included_index=90, offset=offset, installed=done)


COMMAND = entry(5, "command", b"\x81\xa1x\x01")


def raft(id: str, type: int, payload: Plain, comment: str, *rules: str, canonical: bool = True) -> Any:
    return valid(id, type, "n1", payload, comment, *rules, canonical=canonical)


VOTES = Group(
    "valid/raft-votes.json",
    "VOTE_REQUEST and PRE_VOTE_REQUEST with their answers",
    (
        raft("VOTE-ASKED", 7, vote_req(), "A member asks for a vote", "ELECT-3"),
        raft("VOTE-FORMATION", 7, vote_req(formation=True), "Before it is a member", "FORM-3"),
        raft("VOTE-ALONE", 7, vote_req(members=[server("n1", 1)]), "A cluster of one", "FORM-4"),
        raft(
            "VOTE-BYTE-ORDER",
            7,
            vote_req(
                members=[server("N1", 1), server("n-1", 2), server("n1", 3), server("n10", 4), server("n2", 5)]
            ),
            "Members are sorted by the bytes of their ids",
            "FORM-4",
        ),
        raft(
            "VOTE-LARGEST",
            7,
            vote_req(2**63 - 1, 2**64 - 1, last_log_index=LARGEST, last_log_term=LARGEST),
            "The largest numbers",
            "PAYLOAD-3",
        ),
        raft(
            "VOTE-MANY",
            7,
            vote_req(members=[server(f"n{at:02}", at) for at in range(64)]),
            "The longest member list",
            "PAYLOAD-3",
        ),
        raft("VOTE-EMPTY-LOG", 7, vote_req(1, last_log_index=0, last_log_term=0), "An empty log", "ELECT-3"),
        raft("VOTE-GRANTED", 8, vote(granted=True), "A granted vote", "VOTE-2"),
        raft("VOTE-DENIED", 8, vote(granted=False, term=9), "A denied vote, from a later term", "TERM-2"),
        raft("PRE-VOTE-ASKED", 18, vote_req(), "A server asks for a pre-vote", "PREVOTE-1"),
        raft("PRE-VOTE-FORMATION", 18, vote_req(formation=True), "Before a cluster is formed", "FORM-3"),
        raft("PRE-VOTE-GRANTED", 19, vote(granted=True), "A granted pre-vote", "PREVOTE-2"),
        raft(
            "PRE-VOTE-DENIED",
            19,
            vote(granted=False, term=9),
            "A denied pre-vote, from a later term",
            "PREVOTE-3",
        ),
        raft(
            "VOTE-LONG-FORMATS",
            7,
            fields(
                term=uint(5, 8),
                seq=uint(1, 4),
                last_log_index=uint(100, 2),
                last_log_term=uint(4, 1),
                formation=False,
                members=array(array(text("n1", 2), binary(b"\x01" * 16, 4), width=2), width=4),
            ),
            "Everything in a longer format than it needs",
            "PAYLOAD-3",
            "PAYLOAD-4",
            canonical=False,
        ),
    ),
)

REPLICATION = Group(
    "valid/raft-append.json",
    "APPEND_ENTRIES_REQ and its answers",
    (
        raft("APPEND-HEARTBEAT", 12, append(), "A request without entries is a heartbeat", "LEADER-1"),
        raft(
            "APPEND-FIRST", 12, append(FIRST, prev=(0, 0), commit=0), "Entry 1 is the configuration", "FORM-6"
        ),
        raft(
            "APPEND-NEWCOMERS",
            12,
            append(entry(5, "members", configuration(newcomers=[server("n3", 9)]))),
            "Another store of n3 gets the log, so that it can replace the old one",
            "MEMBERS-9",
        ),
        raft(
            "APPEND-JOINT",
            12,
            append(entry(5, "members", JOINT), COMMAND),
            "The old and the new voters decide together",
            "MEMBERS-8",
        ),
        raft(
            "APPEND-LEARNERS",
            12,
            append(entry(5, "members", configuration(learners=[server("n4", 4), server("n5", 5)]))),
            "Two learners",
            "MEMBERS-1",
        ),
        raft(
            "APPEND-TWO-CONFIGURATIONS",
            12,
            append(entry(4, "members", JOINT), COMMAND, entry(5, "members", configuration(voters=REPLACED))),
            "Both steps of a change, in one request",
            "MEMBERS-2",
            "MEMBERS-8",
        ),
        raft(
            "APPEND-CONFIGURATION-FIELD",
            12,
            append(entry(5, "members", configuration(since=7))),
            "A configuration with an unknown field. Its bytes stay in the log as they are",
            "PAYLOAD-1",
        ),
        raft("APPEND-NOOP", 12, append(entry(5, "noop")), "A new leader's no-op", "LEADER-2"),
        raft("APPEND-COMMAND", 12, append(COMMAND), "A command", "APPEND-4"),
        raft("APPEND-EMPTY-COMMAND", 12, append(entry(5, "command")), "A command of no bytes", "APPEND-4"),
        raft(
            "APPEND-MANY",
            12,
            append(*(entry(4, "command", b"c" * size) for size in range(20)), entry(5, "noop"), commit=120),
            "More entries than a fixarray can hold, of two terms",
            "APPEND-4",
            "APPEND-9",
        ),
        raft(
            "APPEND-FROM-ONE",
            12,
            append(FIRST, COMMAND, prev=(0, 0), commit=2),
            "The log from its start",
            "APPEND-2",
        ),
        raft(
            "APPEND-UNKNOWN-FIELD",
            12,
            append(entry(5, "command", b"x", trace=None), lease=True),
            "Unknown fields, in an entry as well",
            "PAYLOAD-1",
            canonical=False,
        ),
        raft(
            "APPEND-ACCEPTED", 13, appended(success=True, match=102), "Accepted, durable up to 102", "APPEND-7"
        ),
        raft(
            "APPEND-PART",
            13,
            appended(success=True, match=100),
            "Accepted in part; the rest follows",
            "APPEND-8",
        ),
        raft("APPEND-REFUSED", 13, appended(success=False), "A refusal without hints", "APPEND-2"),
        raft(
            "APPEND-CONFLICT",
            13,
            appended(success=False, conflict_index=88, conflict_term=3),
            "Refused, with the term found there and its first index",
            "LEADER-5",
        ),
        raft(
            "APPEND-SHORT", 13, appended(success=False, conflict_index=42), "The log is too short", "LEADER-5"
        ),
    ),
)

SNAPSHOTS = Group(
    "valid/raft-snapshots.json",
    "INSTALL_SNAPSHOT_REQ and its answers",
    (
        raft("SNAPSHOT-FIRST", 14, chunk(b"hello ", 0, done=False), "The first chunk", "SNAP-2"),
        raft("SNAPSHOT-LAST", 14, chunk(b"world", 6, done=True), "The last chunk", "SNAP-2"),
        raft(
            "SNAPSHOT-EMPTY",
            14,
            chunk(b"", 0, done=True, size=0, checksum=0),
            "A snapshot of no bytes",
            "SNAP-2",
        ),
        raft(
            "SNAPSHOT-LATER-MEMBERS",
            14,
            chunk(b"hello ", 0, done=False, configuration=JOINT),
            "The first members, and the configuration at last_included_index",
            "FORM-6",
            "MEMBERS-2",
        ),
        raft("SNAPSHOT-WANTED", 15, installed(6, done=False), "The chunk at offset 6 is wanted", "SNAP-2"),
        raft("SNAPSHOT-INSTALLED", 15, installed(11, done=True), "It is installed and durable", "SNAP-4"),
    ),
)

TRANSFER = Group(
    "valid/raft-transfer.json",
    "TIMEOUT_NOW, which has no answer",
    (
        raft("TIMEOUT-NOW", 20, fields(term=5), "The leader of term 5 asks for an election", "TRANSFER-1"),
        raft("TIMEOUT-NOW-LARGEST", 20, fields(term=LARGEST), "In the last possible term", "PAYLOAD-3"),
    ),
)
