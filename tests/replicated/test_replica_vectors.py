"""The golden vectors of `$replicas`."""

from __future__ import annotations

import json

import pytest

from casty.raft.types import Index, Millis
from casty.replicated.sessions import Limits, Sessions
from casty.replicated.store import ActorStore, Batch, decode_batch
from casty.replicated.table import sort_key
from tests.wire.nodes import value_codec
from tests.wire.vectors import SPEC, Vector, id_of

VECTORS: list[Vector] = json.loads((SPEC / "vectors" / "replicas.json").read_text())["vectors"]


def having(key: str, result: str) -> list[Vector]:
    found = [vector for vector in VECTORS if key in vector and vector["result"] == result]
    assert found
    return found


@pytest.mark.parametrize("vector", having("batches", "valid"), ids=id_of)
def test_each_run_has_its_response(vector: Vector) -> None:
    """REPLICA-2, REPLICA-3, REPLICA-4, REPLICA-5: with a snapshot restored between any two batches."""
    sessions, state = Sessions(), b""
    sessions.open(Index(2), Millis(0), Limits())
    for batch in vector["batches"]:
        store, data = ActorStore(), bytes.fromhex(batch["data"])
        store.restore(iter([state]))
        runs = decode_batch(data)
        assert Batch.of(runs, [run.encode() for run in runs]) == data
        responses = store.apply(runs, sessions, Millis(0)).responses
        assert [[status, reply.hex()] for status, reply in responses] == batch["responses"]
        state = b"".join(store.snapshot())
    assert state.hex() == vector["state"]


@pytest.mark.parametrize("vector", having("keys", "valid"), ids=id_of)
def test_table_keys_have_their_bytes(vector: Vector) -> None:
    """REPLICA-7."""
    keys = [sort_key(value_codec().decode(bytes.fromhex(row["data"]))).hex() for row in vector["keys"]]
    assert keys == [row["key"] for row in vector["keys"]] == sorted(keys)


@pytest.mark.parametrize("vector", having("batch", "invalid"), ids=id_of)
def test_an_invalid_batch_is_refused(vector: Vector) -> None:
    """REPLICA-2."""
    with pytest.raises(ValueError, match="; expected "):
        decode_batch(bytes.fromhex(vector["batch"]))


@pytest.mark.parametrize("vector", having("state", "invalid"), ids=id_of)
def test_an_invalid_state_is_refused(vector: Vector) -> None:
    """REPLICA-5."""
    with pytest.raises(ValueError, match=r"the state of \$replicas|ends"):
        ActorStore().restore(iter([bytes.fromhex(vector["state"])]))
