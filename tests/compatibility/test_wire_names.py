"""Applications store Casty's public records under `module:Class`, so those names must not change."""

from __future__ import annotations

import importlib

import pytest

import casty
from casty.serialization.dataclass_codec import is_sendable_class
from casty.serialization.packing import record_of_packed, split_record
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec
from casty.serialization.views import ActorTypes
from casty.serialization.wire_names import wire_name
from casty.types import LogPosition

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
    "casty.raft_host.apply.callbacks": ["LogPosition"],
    "casty.replicated.api.changes": ["Changed", "Deleted", "QueryFailed", "UpToDate"],
    "casty.replicated.api.jobs": ["Done", "Failed", "JobContext"],
}


def test_public_records_keep_their_wire_names() -> None:
    """[ACTOR-94] Add new records to the table. Never change a name: the previous release could not read it."""
    modules = map(importlib.import_module, ["casty", "casty.events", "casty.types"])
    public = [getattr(module, name) for module in modules for name in module.__all__]
    public.append(type(casty.DistributedActorSystem("127.0.0.1", 0).listen))
    expected = {f"{module}:{name}" for module, names in RECORDS.items() for name in names}
    assert {wire_name(cls) for cls in public if is_sendable_class(cls)} == expected


@pytest.mark.parametrize("mode", [CodecMode.COMMAND, CodecMode.STATE])
def test_log_position_is_read_under_its_name_in_0_6(mode: CodecMode) -> None:
    types = TypeRegistry()
    types.register(LogPosition)
    codec = ValueCodec(ActorTypes(types), mode)
    position = LogPosition(index=7, term=2)
    record = split_record(codec.encode(position), [wire_name(LogPosition)])
    assert record is not None
    assert codec.decode(record_of_packed("casty.log.apply.callbacks:LogPosition", record[1])) == position
