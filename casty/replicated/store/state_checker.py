"""Checks that the store in a snapshot is well-formed (spec REPLICA-5), without loading it into memory.

A compressed backup can expand to a thousand times its size, and a genuine one may hold values of up to 1 GiB.
No size limit can tell the two apart, so this module skips over values instead of holding them.
"""

from typing import Final

from casty.replicated.store.state_machine import REVISION_BYTES, TIME_BYTES

KEY_PREFIX_BYTES = 1 << 20
"""How much of each key is compared. The order of keys that differ only after this is checked on loading."""

_LENGTH_BYTES: Final = {0xC4: 1, 0xC5: 2, 0xC6: 4}
"""The size of the length field that follows each first byte of a msgpack bin."""

_HEAD_SIZES: Final = (REVISION_BYTES, TIME_BYTES)


class StateChecker:
    """Validates the format of a serialized store, such as a backup's, as its chunks arrive.

    It holds only one chunk and the prefixes of two keys in memory.

    The methods raise ValueError if the state is malformed.
    """

    def __init__(self) -> None:
        self._bin_count = 0
        self._last_key = b""
        self._incomplete = b""
        """The start of a bin whose header or key prefix continues in the next chunk."""
        self._bytes_to_skip = 0
        """How much of the last bin that was counted has yet to arrive."""

    def feed(self, chunk: bytes) -> None:
        """Validate the next chunk of the serialized store. Raise ValueError if it is malformed."""
        data = self._incomplete + chunk
        offset = self._bytes_to_skip
        while offset < len(data):
            length_bytes = _LENGTH_BYTES.get(data[offset])
            if length_bytes is None:
                raise _corrupt("it contains a value that is not a msgpack bin")
            start = offset + 1 + length_bytes
            if start > len(data):
                break
            size = int.from_bytes(data[offset + 1 : start])
            if self._bin_count < len(_HEAD_SIZES):
                if size != _HEAD_SIZES[self._bin_count]:
                    raise _corrupt("it does not begin with a revision and a time")
            elif self._bin_count % 2 == 0:
                prefix_end = start + min(size, KEY_PREFIX_BYTES)
                if prefix_end > len(data):
                    break
                self._check_key(data[start:prefix_end], size)
            self._bin_count += 1
            offset = start + size
        self._incomplete = data[offset:]
        self._bytes_to_skip = max(0, offset - len(data))

    def finish(self) -> None:
        """Raise ValueError if the serialized store has ended too early."""
        if self._incomplete or self._bytes_to_skip or self._bin_count % 2:
            raise _corrupt("it ends inside a pair of values")

    def _check_key(self, prefix: bytes, size: int) -> None:
        is_whole_key = len(prefix) == size
        if prefix < self._last_key or (prefix == self._last_key and is_whole_key):
            raise _corrupt("its keys are not sorted")
        self._last_key = prefix


def _corrupt(problem: str) -> ValueError:
    return ValueError(f"the store snapshot is corrupt: {problem}")
