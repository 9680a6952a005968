"""Vectors for PEER_LIST: hellos and peer lists."""

from typing import Any

from spec.tools.vectors.msgpack_encoder import Plain, array, fields, packed
from spec.tools.vectors.vector import Group, valid

STORE = bytes(range(16))
BOOT = bytes(range(16, 32))
CLUSTER = b"\xc1" * 16

TYPES: dict[str, Plain] = {
    "shop:Kind": [["card", "cash"]],
    "shop:Pay": [["amount"], ["note"]],
    "shop:Rights": 3,
}
COMMANDS: Plain = [["", "$store6"], fields(**TYPES)]


def hello_fields(**changes: Plain) -> dict[str, Plain]:
    """The fields of a hello, in the order of the table. A change to None removes the field."""
    content: dict[str, Plain] = {
        "version": 2,
        "cluster": "casty",
        "cluster_id": None,
        "store_id": STORE,
        "boot_id": BOOT,
        "lane": "raft",
        "address": "10.0.0.1:8001",
        "expected_size": 3,
        "member": None,
        "revision": None,
        "boots": None,
    }
    return {name: value for name, value in (content | changes).items() if value is not None}


def hello(
    id: str, comment: str, *rules: str, name: str = "n1", canonical: bool = True, **changes: Plain
) -> Any:
    payload = fields(**hello_fields(**changes))
    return valid(id, 4, name, payload, comment, *rules, canonical=canonical, form="hello")


def peer_list(
    id: str, comment: str, *rules: str, peers: Plain = (), canonical: bool = True, **more: Plain
) -> Any:
    return valid(id, 4, "n1", fields(peers=peers, **more), comment, *rules, canonical=canonical)


HELLO = Group(
    "valid/meeting.json",
    "PEER_LIST: the hello, which is the first frame in each direction, and peers, in all later ones",
    (
        hello("HELLO-FRESH", "A member that has no log yet", "HELLO-1"),
        hello("HELLO-MEMBER", "A member whose log holds the cluster id", "HELLO-1", cluster_id=CLUSTER),
        hello("HELLO-ACTOR-LANE", "The second connection of a pair", "PEER-7", lane="actor"),
        hello("HELLO-ALL-LANES", "A minimal node dials one for all lanes", "PEER-7", lane="all"),
        hello("HELLO-CLIENT", "A client takes no part in Raft", "HELLO-4", member=False),
        hello(
            "HELLO-LIGHT",
            "A light client. Its address has no meaning",
            "CLIENT-3",
            name="web",
            lane="actor",
            address="0.0.0.0:9",
            member=False,
            light=True,
            requests=5,
        ),
        hello("HELLO-MEMBER-SAID", "member true may be present", "PAYLOAD-7", member=True, canonical=False),
        hello("HELLO-IPV6", "An IPv6 address has brackets", "HELLO-1", address="[::1]:8001"),
        hello("HELLO-WILDCARD", "A wildcard host", "PEER-4", address="0.0.0.0:8001"),
        hello("HELLO-LONGEST-ID", "64 bytes, every kind of character", "HELLO-5", name="aZ09._:-" * 8),
        hello("HELLO-UNKNOWN-FIELD", "A later version's field", "PAYLOAD-1", zone="eu", canonical=False),
        hello("HELLO-EMPTY-CLUSTER", "The cluster name may be any str", "HELLO-4", cluster=""),
        hello("HELLO-TENTATIVE", "A dialer that can confirm its connection", "PEER-24", tentative=True),
        hello("HELLO-TABLES", "A node that reads tables and optional fields", "VALUE-15", tables=True),
        hello("HELLO-REVISION", "A member with a data directory", "HELLO-10", revision=4711),
        hello(
            "HELLO-BOOTS",
            "The starts of its processes, newest first, each with its revision",
            "HELLO-10",
            revision=4711,
            boots=[[BOOT, 4711], [b"\xb0" * 16, 12]],
        ),
        hello(
            "HELLO-CRASHES",
            "A process of the member has ended during a message",
            "REPLICA-17",
            crashes=bytes.fromhex("0123456789abcdee") + (1_800_000_000).to_bytes(8),
        ),
        hello(
            "HELLO-REVISION-LARGEST",
            "The largest revision, and an empty list of boots",
            "HELLO-10",
            revision=2**63 - 1,
            boots=[],
            canonical=False,
        ),
        hello(
            "HELLO-BOOTS-MANY",
            "More boots than boots_max are well-formed; the receiver reads only the first ones",
            "HELLO-10",
            revision=40,
            boots=[[bytes([at]) * 16, 40 - at] for at in range(40)],
        ),
        peer_list(
            "PEERS-REVISION", "The present revision of the sender's data directory", "PEER-11", revision=4712
        ),
        peer_list(
            "PEERS-CLUSTER",
            "The sender has learned its cluster id after its hello",
            "FORM-7",
            cluster_id=CLUSTER,
        ),
        peer_list("PEERS-LEADER", "The sender has learned that n2 leads", "PEER-15", leader="n2"),
        peer_list(
            "PEERS-COMMANDS",
            "A callback and a store, and an enum, a dataclass and flags that commands may hold",
            "PEER-16",
            commands=packed(COMMANDS),
        ),
        peer_list("PEERS-LEAVING", "The sender is shutting down", "PEER-17", leaving=True),
        peer_list(
            "PEERS-REPORT",
            "A report: the sender's clock, and 5 GiB of room on its disk",
            "PEER-21",
            "REQUEST-9",
            clock=1_800_000_000_000,
            room=5 << 30,
        ),
        peer_list(
            "PEERS-FULL",
            "A report of an impaired member that has used 1 MiB of its margin",
            "PEER-21",
            "REQUEST-8",
            "REQUEST-9",
            clock=1_800_000_000_000,
            impaired=True,
            room=0,
            shortfall=1 << 20,
            margin=64 << 20,
            max_store_size=1 << 30,
        ),
        peer_list(
            "PEERS-UNREADY",
            "A report of a member that still checks its store",
            "CHECK-1",
            "CHECK-2",
            clock=1_800_000_000_000,
            unready=True,
            code=1 << 62 | 7,
        ),
        peer_list(
            "PEERS-REPLAYING",
            "A report of a member that is replaying its log",
            "PEER-21",
            clock=1_800_000_000_000,
            replaying=True,
        ),
        peer_list("PEERS-SERVES-READS", "A follower offers to serve reads", "CLIENT-8", serves_reads=True),
        peer_list("PEERS-NONE", "No other node is known", "PEER-1"),
        peer_list(
            "PEERS-TWO",
            "Two nodes with their addresses",
            "PEER-1",
            peers=[["n2", "10.0.0.2:8001"], ["n3", "[2001:db8::3]:8001"]],
        ),
        peer_list(
            "PEERS-NONSENSE",
            "Invalid addresses and ids are well-formed here; the receiver skips them",
            "PEER-5",
            peers=[["../n2", "nowhere"], ["", ""]],
        ),
        peer_list(
            "PEERS-ARRAY32",
            "Arrays in the longest format",
            "PAYLOAD-7",
            peers=array(array("n2", "h:1", width=4), width=4),
            canonical=False,
        ),
    ),
)
