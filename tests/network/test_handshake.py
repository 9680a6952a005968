"""`check_hello`: which hellos a node refuses, and why."""

import pytest

from casty.network.handshake import check_hello
from casty.node.endpoint import Identity
from casty.node.options import JOIN_ONLY
from casty.raft.types import ClusterId, NodeId, StoreId
from casty.wire.messages import Hello

ME = Identity(NodeId("me"), StoreId(bytes(16)), b"m" * 16, "casty", 3, True)
THEM = Hello(NodeId("them"), "casty", StoreId(b"s" * 16), b"t" * 16, "actor", "host:1", 3)
ONE = ClusterId(b"1" * 16)
TWO = ClusterId(b"2" * 16)


@pytest.mark.parametrize(
    ("hello", "cluster_id"),
    [
        (THEM, None),
        (THEM._replace(cluster_id=ONE), None),
        (THEM._replace(cluster_id=ONE), ONE),
        (THEM, ONE),
        (THEM._replace(member=False, expected_size=9), None),
        (THEM._replace(expected_size=4), ONE),
        (THEM._replace(expected_size=4, cluster_id=ONE), None),
    ],
)
def test_a_matching_hello_is_accepted(hello: Hello, cluster_id: ClusterId | None) -> None:
    """HELLO-4: Cluster ids are compared if both nodes have one, and sizes if both are members without one."""
    assert check_hello(hello, ME, cluster_id) is None


def test_members_of_a_forming_cluster_need_the_same_size() -> None:
    """HELLO-4."""
    rejection = check_hello(THEM._replace(expected_size=4), ME, None)
    assert rejection is not None
    assert (rejection.code, rejection.rule) == ("SIZE_MISMATCH", "HELLO-4")
    assert "same expected_cluster_size" in rejection.text


def test_join_only_node_is_refused_until_a_cluster_has_formed() -> None:
    """HELLO-4: On both sides, the error names the node that can only join."""
    for size, mine, words in (
        (JOIN_ONLY, 3, "node them can only join an existing cluster, and node me is not in one yet"),
        (3, JOIN_ONLY, "node me can only join an existing cluster, and node them is not in one yet"),
    ):
        rejection = check_hello(THEM._replace(expected_size=size), ME._replace(expected_size=mine), None)
        assert rejection is not None
        assert (rejection.code, rejection.text) == ("SIZE_MISMATCH", words)
    assert (
        check_hello(THEM._replace(expected_size=JOIN_ONLY), ME._replace(expected_size=JOIN_ONLY), None) is None
    )


@pytest.mark.parametrize(
    ("hello", "code", "rule", "words"),
    [
        (
            THEM._replace(version=3),
            "VERSION_MISMATCH",
            "HELLO-4",
            "speaks version 3 of the protocol, but node me speaks version 2",
        ),
        (THEM._replace(cluster="x"), "CLUSTER_MISMATCH", "HELLO-4", "cluster 'x', node me to 'casty'"),
        (THEM._replace(cluster_id=TWO), "CLUSTER_MISMATCH", "HELLO-4", f"id {TWO.hex()}"),
        (THEM._replace(boot_id=ME.boot_id), "SELF_CONNECTION", "HELLO-6", "me dialed itself"),
        (THEM._replace(node_id=ME.node_id), "NODE_ID_IN_USE", "HELLO-6", "both nodes have the node id me"),
        (THEM._replace(expected_size=0), "BAD_PAYLOAD", "HELLO-5", "expects a cluster of 0 members"),
        (THEM._replace(expected_size=0, member=False), "BAD_PAYLOAD", "HELLO-5", "of 0 members"),
        (
            THEM._replace(address="host"),
            "BAD_PAYLOAD",
            "HELLO-5",
            "invalid address of node them: an address must be",
        ),
    ],
)
def test_a_wrong_hello_is_refused(hello: Hello, code: str, rule: str, words: str) -> None:
    """HELLO-4 to HELLO-6: The rejection gives the error code, the rule and the conflicting values."""
    rejection = check_hello(hello, ME, ONE)
    assert rejection is not None
    assert (rejection.code, rejection.rule) == (code, rule)
    assert words in rejection.text
