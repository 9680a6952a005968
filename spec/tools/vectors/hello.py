"""Vectors of PEER_LIST: hellos and peer lists."""

from __future__ import annotations

from typing import Any

from spec.tools.vectors.msgpack_encoder import FALSE, TRUE, Value, array, binary, fields, text, uint
from spec.tools.vectors.vector import Group, valid

STORE = binary(bytes(range(16)))
BOOT = binary(bytes(range(16, 32)))
CLUSTER = binary(b"\xc1" * 16)

TYPES = {
    "shop:Kind": array(array(text("card"), text("cash"))),
    "shop:Pay": array(array(text("amount")), array(text("note"))),
    "shop:Rights": uint(3),
}
COMMANDS = array(array(text(""), text("$store")), fields(**TYPES))


def hello_fields(**changes: Value | None) -> dict[str, Value]:
    """The fields of a hello, in the order of the table. A change to None removes the field."""
    content: dict[str, Value | None] = {
        "version": uint(2),
        "cluster": text("casty"),
        "cluster_id": None,
        "store_id": STORE,
        "boot_id": BOOT,
        "lane": text("raft"),
        "address": text("10.0.0.1:8001"),
        "expected_size": uint(3),
        "member": None,
        "revision": None,
        "boots": None,
    }
    return {name: value for name, value in (content | changes).items() if value is not None}


def hello(
    id: str, comment: str, *rules: str, name: str = "n1", canonical: bool = True, **changes: Value
) -> Any:
    payload = fields(**hello_fields(**changes))
    return valid(id, 4, name, payload, comment, *rules, canonical=canonical, form="hello")


HELLO = Group(
    "valid/meeting.json",
    "PEER_LIST: the hello, which is the first frame in each direction, and peers, in all later ones",
    (
        hello("HELLO-FRESH", "A member that has no log yet", "HELLO-1"),
        hello("HELLO-MEMBER", "A member whose log holds the cluster id", "HELLO-1", cluster_id=CLUSTER),
        hello("HELLO-ACTOR-LANE", "The second connection of a pair", "PEER-7", lane=text("actor")),
        hello("HELLO-ALL-LANES", "A minimal node dials one for all lanes", "PEER-7", lane=text("all")),
        hello("HELLO-CLIENT", "A client takes no part in Raft", "HELLO-4", member=FALSE),
        hello(
            "HELLO-LIGHT",
            "A light client. Its address has no meaning",
            "CLIENT-3",
            name="web",
            lane=text("actor"),
            address=text("0.0.0.0:9"),
            member=FALSE,
            light=TRUE,
            requests=uint(3),
        ),
        hello("HELLO-MEMBER-SAID", "member true may be present", "PAYLOAD-7", member=TRUE, canonical=False),
        hello("HELLO-IPV6", "An IPv6 address has brackets", "HELLO-1", address=text("[::1]:8001")),
        hello("HELLO-WILDCARD", "A wildcard host", "PEER-4", address=text("0.0.0.0:8001")),
        hello("HELLO-LONGEST-ID", "64 bytes, every kind of character", "HELLO-5", name="aZ09._:-" * 8),
        hello("HELLO-UNKNOWN-FIELD", "A later version's field", "PAYLOAD-1", zone=text("eu"), canonical=False),
        hello("HELLO-EMPTY-CLUSTER", "The cluster name may be any str", "HELLO-4", cluster=text("")),
        hello("HELLO-REVISION", "A member with a data directory", "HELLO-10", revision=uint(4711)),
        hello(
            "HELLO-BOOTS",
            "The starts of its processes, newest first, each with its revision",
            "HELLO-10",
            revision=uint(4711),
            boots=array(array(BOOT, uint(4711)), array(binary(b"\xb0" * 16), uint(12))),
        ),
        hello(
            "HELLO-CRASHES",
            "A process of the member has ended during a message",
            "REPLICA-17",
            crashes=binary(bytes.fromhex("0123456789abcdee") + (1_800_000_000).to_bytes(8)),
        ),
        hello(
            "HELLO-REVISION-LARGEST",
            "The largest revision, and an empty list of boots",
            "HELLO-10",
            revision=uint(2**63 - 1),
            boots=array(),
            canonical=False,
        ),
        hello(
            "HELLO-BOOTS-MANY",
            "More boots than boots_max are well-formed; the receiver reads only the first ones",
            "HELLO-10",
            revision=uint(40),
            boots=array(*(array(binary(bytes([at]) * 16), uint(40 - at)) for at in range(40))),
        ),
        valid(
            "PEERS-REVISION",
            4,
            "n1",
            fields(peers=array(), revision=uint(4712)),
            "The present revision of the sender's data directory",
            "PEER-11",
        ),
        valid(
            "PEERS-CLUSTER",
            4,
            "n1",
            fields(peers=array(), cluster_id=CLUSTER),
            "The sender has learned its cluster id after its hello",
            "FORM-7",
        ),
        valid(
            "PEERS-LEADER",
            4,
            "n1",
            fields(peers=array(), leader=text("n2")),
            "The sender has learned that n2 leads",
            "PEER-15",
        ),
        valid(
            "PEERS-COMMANDS",
            4,
            "n1",
            fields(peers=array(), commands=binary(COMMANDS.wire)),
            "A callback and a store, and an enum, a dataclass and flags that commands may hold",
            "PEER-16",
        ),
        valid(
            "PEERS-LEAVING",
            4,
            "n1",
            fields(peers=array(), leaving=TRUE),
            "The sender is shutting down",
            "PEER-17",
        ),
        valid(
            "PEERS-REPORT",
            4,
            "n1",
            fields(peers=array(), clock=uint(1_800_000_000_000), room=uint(5 << 30)),
            "A report: the sender's clock, and 5 GiB of room on its disk",
            "PEER-21",
            "REQUEST-9",
        ),
        valid(
            "PEERS-FULL",
            4,
            "n1",
            fields(
                peers=array(),
                clock=uint(1_800_000_000_000),
                impaired=TRUE,
                room=uint(0),
                shortfall=uint(1 << 20),
                margin=uint(64 << 20),
                max_store_size=uint(1 << 30),
            ),
            "A report of an impaired member that has used 1 MiB of its margin",
            "PEER-21",
            "REQUEST-8",
            "REQUEST-9",
        ),
        valid(
            "PEERS-UNREADY",
            4,
            "n1",
            fields(peers=array(), clock=uint(1_800_000_000_000), unready=TRUE, code=uint(1 << 62 | 7)),
            "A report of a member that still checks its store",
            "CHECK-1",
            "CHECK-2",
        ),
        valid("PEERS-NONE", 4, "n1", fields(peers=array()), "No other node is known", "PEER-1"),
        valid(
            "PEERS-TWO",
            4,
            "n1",
            fields(
                peers=array(
                    array(text("n2"), text("10.0.0.2:8001")), array(text("n3"), text("[2001:db8::3]:8001"))
                )
            ),
            "Two nodes with their addresses",
            "PEER-1",
        ),
        valid(
            "PEERS-NONSENSE",
            4,
            "n1",
            fields(peers=array(array(text("../n2"), text("nowhere")), array(text(""), text("")))),
            "Invalid addresses and ids are well-formed here; the receiver skips them",
            "PEER-5",
        ),
        valid(
            "PEERS-ARRAY32",
            4,
            "n1",
            fields(peers=array(array(text("n2"), text("h:1"), width=4), width=4)),
            "Arrays in the longest format",
            "PAYLOAD-7",
            canonical=False,
        ),
    ),
)
