"""Addresses, node ids and frame limits: parsing and default values."""

import pytest

from casty import DistributedActorSystem
from casty.node.address import Address, parse_address
from casty.node.options import checked_node_id, default_node_id, is_loopback
from casty.raft.options import Options
from tests.network.inside import node_of


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("localhost:1", Address("localhost", 1)),
        ("127.0.0.1:65535", Address("127.0.0.1", 65535)),
        ("[::1]:80", Address("::1", 80)),
        ("[fe80::1%eth0]:80", Address("fe80::1%eth0", 80)),
        ("x" * 253 + ":80", Address("x" * 253, 80)),
        ("0.0.0.0:80", Address("0.0.0.0", 80)),
    ],
)
def test_address_round_trips_through_parsing_and_formatting(text: str, address: Address) -> None:
    """HELLO-5: An address has the form `host:port`, or `[host]:port` for IPv6."""
    assert parse_address(text) == address
    assert str(address) == text


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "host:port"),
        ("host", "not 'host'"),
        ("host:", "host:port"),
        ("host:x", "host:port"),
        ("host:-1", "host:port"),
        ("host:0", "1 to 65535"),
        ("host:65536", "1 to 65535"),
        ("host:٣", "host:port"),
        ("host:008001", "host:port"),
        (":80", "needs a host"),
        ("[]:80", "needs a host"),
        ("a b:80", "needs a host"),
        ("a[b:80", "needs a host"),
        ("[[::1]]:80", "needs a host"),
        ("a\n:80", "needs a host"),
        ("http://a:1", "without a scheme such as http://, not 'http://a:1'"),
        ("::1:80", r"needs brackets: write \[::1\]:80"),
        ("x" * 254 + ":80", "at most 253 bytes, not 254"),
        ("é" * 127 + ":80", "at most 253 bytes, not 254"),
    ],
)
def test_an_invalid_address_is_refused_with_the_expected_form(text: str, words: str) -> None:
    """PEER-5"""
    with pytest.raises(ValueError, match=words):
        parse_address(text)


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "", "0:0:0:0:0:0:0:0"])
def test_a_wildcard_address_is_replaced_in_the_default_node_id(host: str) -> None:
    """PEER-4: The machine's host name takes the place of the wildcard."""
    address = Address(host, 8001)
    assert address.is_wildcard
    assert default_node_id(address, "my machine") == "my-machine:8001"


def test_the_default_node_id_is_the_address() -> None:
    """HELLO-5: The id is cut to 64 characters, and forbidden characters become hyphens."""
    assert not Address("localhost", 1).is_wildcard
    assert default_node_id(Address("127.0.0.1", 1), "m") == "127.0.0.1:1"
    assert default_node_id(Address("::1", 1), "m") == "::1:1"
    assert default_node_id(Address("fe80::1%eth0", 1), "m") == "fe80::1-eth0:1"
    long = default_node_id(Address("x" * 100, 12345), "m")
    assert long == "x" * 58 + ":12345"
    assert checked_node_id(long) == long
    for wrong in ("", "x" * 65, "a b", "é", "a/b", "a\n"):
        with pytest.raises(ValueError, match="1 to 64"):
            checked_node_id(wrong)


def test_is_loopback_accepts_only_loopback_hosts() -> None:
    """`is_loopback` is true for localhost, 127.x.x.x and ::1, and false for wildcard and remote hosts."""
    assert all(map(is_loopback, ("127.0.0.1", "127.1.2.3", "::1", "::ffff:127.0.0.1", "localhost")))
    assert not any(
        map(is_loopback, ("0.0.0.0", "::", "192.168.1.1", "::1:2", "::ffff:10.0.0.1", "127.example.org"))
    )


def test_batches_and_chunks_fit_the_smallest_frame() -> None:
    """LEADER-8: Append batches and snapshot chunks take at most half a frame, and at most 1 MiB."""
    small = _options(64 << 10)
    assert (small.batch_bytes_max, small.chunk_bytes_max) == (32 << 10, 32 << 10)
    large = _options(16 << 20)
    assert (large.batch_bytes_max, large.chunk_bytes_max) == (1 << 20, 1 << 20)
    assert (large.heartbeat_ms, large.election_ms, large.expected_size) == (300, 1000, 3)
    for wrong in ((64 << 10) - 1, (1 << 30) + 1):
        with pytest.raises(ValueError, match=f"not {wrong if wrong < 100_000 else f'{wrong:,}'}"):
            _options(wrong)


def _options(frame_bytes_max: int) -> Options:
    return node_of(DistributedActorSystem("", 0, max_frame_size=frame_bytes_max)).options.raft
