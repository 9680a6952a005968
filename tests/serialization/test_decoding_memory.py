"""Decoding takes memory in proportion to a value's size, however deeply the value is nested."""

import tracemalloc

import msgpack
import pytest

from casty.base import _protocol as p
from casty.serialization.value_limits import CheckingReader, NestingError, TimestampError


def chain(length, innermost=None, size=50_000):
    """Encode nested tuples, each of which has some bytes, a small tuple and the previous link."""
    value = innermost
    small = msgpack.ExtType(p.EXT_TUPLE, msgpack.packb([{1: 2}]))
    for number in range(length):
        value = msgpack.ExtType(p.EXT_TUPLE, msgpack.packb([bytes([number]) * size, small, value]))
    return msgpack.packb(value)


def read(data):
    def hook(code, body, read=None):
        return tuple(read(body) if read else msgpack.unpackb(body, ext_hook=hook, strict_map_key=False))

    return CheckingReader(data, hook, dict).read()


def test_a_long_chain_is_not_copied_for_each_link():
    data = chain(80)
    tracemalloc.start()
    try:
        link = read(data)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 8 * len(data)
    for number in reversed(range(80)):
        content, small, link = link
        assert (content, small) == (bytes([number]) * 50_000, ({1: 2},))
    assert link is None


def test_the_limits_apply_at_the_end_of_a_long_chain():
    """[PAYLOAD-6], [VALUE-4]"""
    with pytest.raises(NestingError):
        read(chain(130, size=20_000))
    with pytest.raises(TimestampError):
        read(chain(10, msgpack.Timestamp(1)))


@pytest.mark.parametrize("body", [b"", b"\x92\x01", b"\x91\xc9\x00\x01\x00\x00\x03", b"\x90\x90"])
def test_a_malformed_body_at_the_end_of_a_long_chain_is_refused(body):
    with pytest.raises((ValueError, msgpack.UnpackException)):
        read(chain(10, msgpack.ExtType(p.EXT_TUPLE, body + bytes(20_000))))
