"""The codec of `members` entries: it accepts a cluster id with four valid member lists, and nothing else."""

from typing import Any

import msgpack
import pytest

from casty.raft.configuration import (
    MEMBERS_MAX,
    VERSION,
    decode_configuration,
    encode_configuration,
    is_member_list,
    sorted_members,
)
from casty.raft.types import NodeId, ServerId, StoreId
from tests.raft.shorthand import N1, N1_NEW_DISK, N2, N3, N5, configuration, members, server

ID = b"c" * 16
LISTED = [["n1", b"1" * 16], ["n2", b"2" * 16]]


def value(**changes: Any) -> dict[str, Any]:
    """Return the decoded payload of a valid configuration entry with `changes` applied. None omits a key."""
    whole = {"cluster_id": ID, "voters": LISTED, "outgoing": [], "learners": [], "newcomers": [], **changes}
    return {key: item for key, item in whole.items() if item is not None}


def test_configuration_round_trips() -> None:
    """[MEMBERS-1] Encoding and decoding a configuration preserves all four member lists."""
    changing = configuration(3, outgoing=members(4), learners=(N5,), newcomers=(N1_NEW_DISK,))
    for each in (configuration(5), changing):
        assert decode_configuration(encode_configuration(each)) == each


def test_a_configuration_is_a_map_of_cluster_id_and_four_lists() -> None:
    """[FORM-6] [MEMBERS-1] The encoding matches the specification byte for byte, so that other implementations
    can read it.
    """
    data = encode_configuration(configuration(servers=(N1,), learners=(N2,)))
    n1, n2 = (b"\x92\xa2n%d\xc4\x10" % number + bytes([number]) * 16 for number in (1, 2))
    lists = b"\xa6voters\x91" + n1 + b"\xa8outgoing\x90" + b"\xa8learners\x91" + n2 + b"\xa9newcomers\x90"
    assert data == b"\x85\xaacluster_id\xc4\x10" + ID + lists


def test_unknown_configuration_key_is_ignored() -> None:
    """[MEMBERS-1] [PAYLOAD-1] The decoder ignores keys that it does not know."""
    data = msgpack.packb(value(since=1))
    assert [member.node_id for member in decode_configuration(data).voters] == ["n1", "n2"]


WRONG: list[Any] = [
    None,
    [],
    value(cluster_id=None),
    value(cluster_id=ID[1:]),
    value(cluster_id="c" * 16),
    value(voters=None),
    value(outgoing=None),
    value(learners=None),
    value(newcomers=None),
    value(voters=[]),
    *(
        value(**{name: wrong})
        for name in ("voters", "outgoing", "learners", "newcomers")
        for wrong in (
            "n1",
            [["n1"]],
            [["n1", b"1" * 15]],
            [["n1", "1" * 16]],
            [[b"n1", b"1" * 16]],
            [*LISTED, ["n3", b"3" * 16, 0]],
            LISTED[::-1],
            [["n1", b"1" * 16], ["n1", b"2" * 16]],
            [[f"n{i:03}", ID] for i in range(MEMBERS_MAX + 1)],
        )
    ),
]


@pytest.mark.parametrize("wrong", WRONG)
def test_malformed_configuration_is_rejected(wrong: Any) -> None:
    """[FORM-8] [MEMBERS-1] All four lists must be valid member lists, and the list of voters must
    not be empty.
    """
    with pytest.raises(ValueError, match=r"^a configuration must be|^a member must be|must be sorted"):
        decode_configuration(msgpack.packb(wrong))


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x82", b"\x00\x00", b"\x91" * 5000, b"\xa1\xff"])
def test_configuration_that_is_not_msgpack_is_rejected(data: bytes) -> None:
    """[FORM-8] Arbitrary bytes cause the usual decoding error, never another kind of exception."""
    with pytest.raises(ValueError, match=r"bytes as a configuration|^a configuration must be"):
        decode_configuration(data)


def test_member_list_is_limited_to_64() -> None:
    """[FORM-6] A member list must have between 1 and 64 servers (limit members_max)."""
    many = [server(1)._replace(node_id=NodeId(f"n{i:03}")) for i in range(65)]
    assert [is_member_list(tuple(many[:size])) for size in (0, 1, 64, 65)] == [False, True, True, False]


def test_members_are_sorted_by_the_bytes_of_their_ids() -> None:
    """[FORM-6] Node ids sort as bytes, so n10 comes before n2 and uppercase before lowercase."""
    names = ["n2", "n10", "N3", "n1"]
    servers = [ServerId(NodeId(name), StoreId(bytes(16))) for name in names]
    assert [s.node_id for s in sorted_members(servers)] == ["N3", "n1", "n10", "n2"]


def test_member_list_rejects_two_storage_ids_for_one_node() -> None:
    """[FORM-4]"""
    assert not is_member_list(sorted_members({N1, N2, N3, server(3, store=9)}))


def test_a_configuration_of_a_later_version_is_refused() -> None:
    """[MEMBERS-13] A configuration from a later format version is refused, because its meaning is unknown."""
    assert decode_configuration(msgpack.packb(value(version=VERSION))).voters
    with pytest.raises(ValueError, match="uses version 3 of the protocol; this server speaks only 2"):
        decode_configuration(msgpack.packb(value(version=3)))
