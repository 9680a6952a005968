"""The header before the data of a command."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from casty.log.requests import ClientRequest, decode_request, encode_request, read_header, with_header
from casty.raft.types import Millis
from casty.values.packing import pack

numbers = st.integers(0, (1 << 63) - 1)


@given(
    st.builds(ClientRequest, st.binary(), numbers.map(Millis), st.text(), numbers, numbers, numbers, numbers)
)
def test_a_request_is_read_as_it_was_written(request: ClientRequest) -> None:
    """REQUEST-1 and REQUEST-2, whatever bytes the command has."""
    assert decode_request(encode_request(request)) == request


@pytest.mark.parametrize("value", [None, 0, -1, "x", b"\xc1", [1], {"a": 1}, 1 << 63, 0.5])
def test_data_without_a_header_is_the_command(value: object) -> None:
    """REQUEST-1: no msgpack value begins with 0xc1."""
    data = pack(value)
    assert decode_request(data) == ClientRequest(data)


@pytest.mark.parametrize(
    "header",
    [
        [],
        [1, "", 0, 0, 0],
        [1, "", 0, 0, 0, 0, 0],
        [1, 2, 3, 4, 5, 6],
        [-1, "", 0, 0, 0, 0],
        [None, "", 0, 0, 0, 0],
    ],
)
def test_another_header_is_an_error(header: list[object]) -> None:
    """REQUEST-2."""
    with pytest.raises(ValueError, match="expected time, machine, session, serial, first_open and after"):
        decode_request(with_header(header, b"\x01"))


@pytest.mark.parametrize(
    "data",
    [b"\xc1", b"\xc1\0\0\0\x01", b"\xc1\0\0\0\x05\x95", b"\xc1\0\0\0\x01\xc1", b"\xc1\xff\xff\xff\xff\x90"],
)
def test_a_damaged_header_is_an_error(data: bytes) -> None:
    """REQUEST-1."""
    with pytest.raises(ValueError, match="header"):
        read_header(data)


def test_a_header_that_is_no_array_is_an_error() -> None:
    """REQUEST-1."""
    with pytest.raises(ValueError, match="expected an array"):
        read_header(b"\xc1\0\0\0\x01\x01")
