"""Applications store Casty's public records under `module:Class`, so those names must not change."""

import importlib

import pytest

import casty
from casty.events import NodeUp
from casty.serialization.dataclass_codec import is_sendable_class
from casty.serialization.packing import pack, record_of_packed
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec
from casty.serialization.views import ActorTypes
from casty.serialization.wire_names import RENAMED_RECORDS, wire_name
from casty.types import LogPosition, Member

RECORDS = {
    "casty.actor": ["Escalate", "Mailbox", "Restart", "Resume", "Stop", "Terminated"],
    "casty.cluster.admin": ["Member"],
    "casty.cluster.probe": ["NodeHealth"],
    "casty.dead_letters": ["DeadLetter"],
    "casty.events": [
        "LeaderChanged",
        "MembersChanged",
        "NodeDown",
        "NodeLeaving",
        "NodeUp",
        "ReadinessChanged",
    ],
    "casty.network.tls": ["TLS"],
    "casty.node.address": ["Address"],
    "casty.raft_host.apply.callbacks": ["LogPosition", "Stamp"],
    "casty.replicated.api.changes": ["Changed", "Deleted", "QueryFailed", "UpToDate"],
    "casty.replicated.api.jobs": ["Done", "Failed", "JobContext"],
    "casty.topics.events": ["Gap", "Presence"],
}


def test_public_records_keep_their_wire_names() -> None:
    """[ACTOR-94] Add new records to the table. Never change a name: the previous release could not read it."""
    modules = map(importlib.import_module, ["casty", "casty.events", "casty.types"])
    public = [getattr(module, name) for module in modules for name in module.__all__]
    public.append(type(casty.DistributedActorSystem("127.0.0.1", 0).listen))
    expected = {f"{module}:{name}" for module, names in RECORDS.items() for name in names}
    assert {wire_name(cls) for cls in public if is_sendable_class(cls)} == expected


def test_every_earlier_name_leads_to_a_public_record():
    assert set(RENAMED_RECORDS.values()) <= {
        f"{module}:{name}" for module in RECORDS for name in RECORDS[module]
    }


POSITION = {"index": 7, "term": 2}
MEMBER = {"node_id": "n1", "role": "voter", "store_id": b"id", "address": None, "is_connected": True}


@pytest.mark.parametrize("mode", [CodecMode.COMMAND, CodecMode.STATE])
@pytest.mark.parametrize(
    ("name", "fields", "expected"),
    [
        ("casty.log.apply.callbacks:LogPosition", POSITION, LogPosition(7, 2)),
        ("casty.log.callbacks:LogPosition", POSITION, LogPosition(7, 2)),
        ("casty.replicated.changes.items:Deleted", {"key": "k", "cursor": "c"}, casty.Deleted("k", "c")),
        ("casty.cluster.services.events:NodeUp", {"node_id": "n1"}, NodeUp("n1")),
        (
            "casty.cluster.admin:Member",
            MEMBER | {"match": 1, "lag": 0, "silent": 0.5},
            Member("n1", "voter", b"id", None, True, 1, 0, 0.5),
        ),
        (
            "casty.actor:Restart",
            {"times": 5, "within": 60.0, "pause": 2.0, "pause_max": 10.0, "siblings": False},
            casty.Restart(delay=2.0),
        ),
    ],
)
def test_a_record_is_read_under_its_earlier_names(mode, name, fields, expected):
    types = TypeRegistry()
    types.register(type(expected))
    codec = ValueCodec(ActorTypes(types), mode)
    assert codec.decode(record_of_packed(name, {key: pack(fields[key]) for key in fields})) == expected
