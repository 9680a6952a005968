"""Steps that build log entries for the replicated store, as a previous leader would write them."""

from collections.abc import Mapping, Sequence

from conformance.wire.batch import Batch, stamp
from conformance.wire.message import Entry
from conformance.wire.msgpack_reader import PackedError
from conformance.wire.msgpack_writer import is_dict, is_list
from conformance.wire.value import pack, value_in


def batch_entry(
    previous: int, number: int, keys: Mapping[bytes, bytes | None], *ranges: Sequence[bytes], at: int = 1000
) -> Entry:
    """Build a log entry of term 1 that holds a batch of writes to the replicated store (REPLICA-2).

    Args:
        previous: The `number` of the batch that this one must follow, or 0 if the store must be empty.
        number: Identifies this batch, and the revision of the store that it creates.
        keys: The values to write. `None` deletes a key.
        *ranges: The key ranges to delete, as (start, stop) pairs.
        at: The batch's time in milliseconds since the Unix epoch.
    """
    before = stamp(1, previous) if previous else b""
    return Entry(1, "command", Batch(before, stamp(1, number), at, ranges, keys).encode())


def canonicalize(data: bytes) -> bytes:
    """Re-encode a msgpack value in its shortest form, including msgpack nested in its binary values.

    This makes values comparable, since nodes may use longer formats (PAYLOAD-3). Bytes that are not valid
    msgpack are returned unchanged.
    """

    def shortened(value: object) -> object:
        if is_list(value):
            return [shortened(each) for each in value]
        if is_dict(value):
            return {key: shortened(each) for key, each in value.items()}
        return canonicalize(value) if isinstance(value, bytes) else value

    try:
        return pack(shortened(value_in(data)))
    except PackedError:
        return data
