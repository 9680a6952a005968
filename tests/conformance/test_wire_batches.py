"""The suite reads batches and snapshots as the golden vectors say."""

import json

import pytest

from conformance.wire.batch import STRICT, Batch, Command, Store, is_batch, join_snapshot, split_snapshot
from tests.wire.vectors import SPEC, Vector, id_of

VECTORS: list[Vector] = json.loads((SPEC / "vectors" / "replicas.json").read_text())["vectors"]


@pytest.mark.parametrize("vector", [each for each in VECTORS if "entries" in each], ids=id_of)
def test_applying_a_vectors_log_yields_its_snapshot(vector: Vector) -> None:
    """REPLICA-3, REPLICA-5, REQUEST-5."""
    store = Store()
    for entry in vector["entries"]:
        data = bytes.fromhex(entry["data"])
        assert is_batch(data) == ("batch" in entry)
        if is_batch(data):
            assert Batch.decode(data).encode() == data
            store.apply(Batch.decode(data))
    snapshot = bytes.fromhex(vector["snapshot"])
    assert join_snapshot(store.state(), split_snapshot(snapshot)[1]) == snapshot


def test_headers_and_sessions_are_split_off() -> None:
    """EXECUTE-1, EXECUTE-5."""
    [vector] = (each for each in VECTORS if "headers" in each)
    for entry in vector["headers"]:
        data = bytes.fromhex(entry["data"])
        command = Command.split(data)
        assert STRICT + command.header.encode() + command.value == data
        assert bool(command.value) == ("command" in entry)
    snapshot = join_snapshot(b"store", b"state", bytes.fromhex(vector["sessions"]))
    assert split_snapshot(snapshot) == (b"store", b"state")


@pytest.mark.parametrize("vector", [each for each in VECTORS if "command" in each], ids=id_of)
def test_an_invalid_batch_is_refused(vector: Vector) -> None:
    """REPLICA-2."""
    with pytest.raises(ValueError, match="expected a batch"):
        Batch.decode(bytes.fromhex(vector["command"]))
