"""A node's not-ready reasons match the actual state of its cluster."""

import asyncio
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from casty.raft.notices import UnexpectedSize, WaitingToBeAdded
from casty.raft.options import Options
from casty.raft.types import ClusterId, Configuration, HardState, Recovered, ServerId, Term
from casty.raft_host.notices import log_line
from casty.raft_host.readiness import diagnosis
from tests.cluster.harness import append as append_command
from tests.cluster.harness import client, cluster, durable, free_port, meshed, node, until, within
from tests.network.inside import mesh_of
from tests.raft.harness import Server
from tests.raft.servers import fresh, member
from tests.raft.shorthand import N1, N2, N3, N4, THREE, append, log, server
from tests.support.tls import authority

CLUSTER = Configuration(ClusterId(b"c" * 16), THREE)


def said(
    *here: ServerId,
    me: ServerId = N1,
    size: int = 3,
    formed: Collection[ServerId] = (),
    **known: Any,
) -> str:
    known = {"bound_to": None, "configuration": None, **known}
    what, why = diagnosis(me, here, size, formed=formed, **known)
    return f"{what}: {why}"


def assert_mentions(text: str, *facts: str) -> None:
    for fact in facts:
        assert fact in text


def test_diagnosis_explains_why_the_cluster_has_not_formed() -> None:
    """The diagnosis names the connected members, any surplus ones, and the member list that this node
    accepted.
    """
    too_few = said(N1)
    assert_mentions(too_few, "not formed", "1 of 3", "(n1)", "start", "seeds", "expected_cluster_size")
    too_many = said(N1, N2, N3, N4)
    assert_mentions(too_many, "not formed", "4 members", "(n1, n2, n3, n4)", "exactly 3")
    assert_mentions(too_many, "stop", "expected_cluster_size")
    locked = said(N1, N4, bound_to=THREE)
    assert_mentions(locked, "not formed", "1 of its 3", "(n1)", "required: n1, n2, n3")
    assert "n4" not in locked
    assert "expected_cluster_size" not in locked


def test_diagnosis_tells_a_node_outside_a_formed_cluster_how_to_be_added() -> None:
    """The diagnosis suggests `casty members add`, rather than stopping members of that cluster."""
    words = said(N4, *THREE, me=N4, formed=THREE)
    assert_mentions(words, "not become a member", "has formed", "n1, n2, n3;", "casty members add n4")
    assert "stop" not in words


def test_diagnosis_of_a_leaderless_member_says_whether_a_majority_is_connected() -> None:
    known: dict[str, Any] = {"bound_to": THREE, "configuration": CLUSTER}
    minority = said(N1, N4, **known)
    assert_mentions(minority, "no leader", "is a member", "n1, n2, n3", "1 of them", "(n1)", "2 of 3")
    majority = said(N1, N3, **known)
    assert_mentions(majority, "no leader", "is a member", "n1, n2, n3", "2 of them", "(n1, n3)")
    assert "2 of 3" not in majority


def test_diagnosis_says_that_a_node_is_a_learner_or_not_a_member() -> None:
    other = N4
    for configuration, what in ((CLUSTER._replace(learners=(other,)), "a learner"), (CLUSTER, "not a member")):
        words = said(other, N1, me=other, bound_to=THREE, configuration=configuration)
        assert_mentions(words, "no leader", what, "n1, n2, n3", "(n1)", "2 of 3")
        assert "lost" not in words


def test_diagnosis_says_that_a_former_voter_has_lost_its_data() -> None:
    """FORM-1: The node's id is still listed among the voters, so the diagnosis explains why the node is
    not a member.
    """
    other = server(3, store=9)
    words = said(other, N1, me=other, bound_to=THREE, configuration=CLUSTER)
    assert_mentions(words, "not a member", "n1, n2, n3", "lost the data of n3")


# Reasons as the Raft core reports them.


def test_the_operator_is_not_told_to_stop_members_of_a_formed_cluster() -> None:
    """FORM-11: More nodes are connected than expected, but all of them are members."""
    n4 = fresh(3, me=N4, discovered=False)
    n4.discovers(*THREE, N4, formed=THREE)
    assert n4.notices == [WaitingToBeAdded(N4, THREE)]
    assert n4.warned("the same cluster as", "n1", "n2", "n3", "casty members add n4")


def test_a_size_that_differs_from_the_locked_list_is_logged_at_the_start() -> None:
    """The size option does not change a locked member list, and is ignored once the cluster has formed."""
    recovered = Recovered(N1.store_id, HardState(Term(1), None, THREE))
    n1 = Server(recovered, options=Options(expected_size=5))
    assert n1.notices == [UnexpectedSize(5, THREE)]
    assert n1.warned("expected_cluster_size is 5", "a cluster of 3 (n1", "the setting has no effect")
    assert Server(recovered, options=Options(expected_size=3)).notices == []
    formed = replace(recovered, entries=log(1))
    assert Server(formed, options=Options(expected_size=5)).notices == []


def test_peer_controlled_text_does_not_defeat_notice_deduplication() -> None:
    """ERROR-3: TWO_LEADERS refusals in different terms share one deduplication key, so a peer cannot
    flood the log.
    """
    n1 = member(1)
    for term in (2, 3):
        n1.receives(N2, append(term, prev=(1, 1)))
        n1.receives(N3, append(term, prev=(1, 1)))
    refused = [line for line in map(log_line, n1.notices) if "TWO_LEADERS" in line.text]
    assert len(refused) == 2
    assert len({n.about for n in refused}) == 1


# What users see.


async def test_node_outside_a_formed_cluster_reports_that_it_waits_to_be_added(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The node says so once in its log and in the error of `wait_ready`. Its seeds do not refuse it."""
    async with cluster(3) as nodes, node(nodes[0], node_id="n4") as outside:
        await meshed(*nodes, outside)
        with pytest.raises(TimeoutError) as raised:
            await outside.wait_ready(0.01)
        assert_mentions(str(raised.value), "not become a member", "0.01 s", "has formed", "n1, n2")
        assert_mentions(str(raised.value), "casty members add n4", "their own cluster name")
        told = [r.getMessage() for r in caplog.records if "waits to be added" in r.getMessage()]
        assert len(told) == 1, "though the members come one by one"
        assert not [r for r in caplog.records if "stop those" in r.getMessage()]
        assert not [r for r in caplog.records if "not formed" in r.getMessage()]


@pytest.mark.extended
async def test_members_may_be_restarted_with_another_size(tmp_path: Path) -> None:
    """HELLO-4: The size option matters only until the cluster has formed."""
    async with cluster(3, each=durable(tmp_path)):
        pass
    async with cluster(3, each=lambda number: {**durable(tmp_path)(number), "size": 3 + number % 2}) as nodes:
        await append_command(nodes, "x")


@pytest.mark.real_time
async def test_a_mix_of_tls_and_plain_tcp_is_explained_on_both_sides(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """If only one of two nodes uses TLS, both report the mismatch, since a bare timeout would suggest a
    network fault.
    """
    ca = authority(tmp_path)
    async with node(node_id="plain") as plain, node(plain, node_id="tls", tls=ca.issue("tls")) as secured:
        await until(lambda: mesh_of(secured).refusals.problems())
        with pytest.raises(
            TimeoutError, match=rf"TLS with {plain.listen} failed: .*check that the node there uses TLS"
        ):
            await secured.wait_ready(0.01)
        async with node(secured, node_id="other") as other:
            await until(lambda: mesh_of(other).refusals.problems())
            with pytest.raises(
                TimeoutError, match=r"closed the connection without a hello: .* needs a certificate"
            ):
                await other.wait_ready(0.01)
    for words in ("the TLS handshake with 127.0.0.1 failed", "the peer uses TLS, but this node does not"):
        assert [r for r in caplog.records if words in r.getMessage()]


@pytest.mark.parametrize(
    ("greeting", "word"),
    [
        (b"GET / HTTP/1.1\r\n", "GET"),
        (b"PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n", "PROXY"),
        (b"SSH-2.0-x\r\n", "SSH-2.0-x"),
    ],
)
async def test_another_protocol_is_named_by_its_first_bytes(
    greeting: bytes, word: str, caplog: pytest.LogCaptureFixture
) -> None:
    """HELLO-3: An HTTP request to the cluster port is reported by its first bytes, rather than as an
    oversized frame.
    """
    async with client(node_id="a") as a:
        reader, writer = await asyncio.open_connection(*a.listen)
        writer.write(greeting)
        assert b"FRAME_TOO_LARGE" in await within(reader.read())
        writer.close()
    [line] = [r.getMessage() for r in caplog.records if "closing the connection" in r.getMessage()]
    assert f"the peer is not a Casty node: the data it sent begins with {word}" in line


@pytest.mark.real_time
async def test_dialing_node_learns_that_its_certificate_is_not_trusted(tmp_path: Path) -> None:
    """With TLS 1.3, the dialing node learns of the rejection only after its own handshake has finished."""
    ours, theirs = authority(tmp_path / "ours"), authority(tmp_path / "theirs", "other")
    mine, other = ours.issue("a"), theirs.issue("b")
    other = type(other)(other.cert, other.key, ours.file)  # it trusts a, but a does not trust it
    async with client(node_id="a", tls=mine) as a, node(a, node_id="b", tls=other) as b:
        await until(lambda: mesh_of(b).refusals.problems())
        with pytest.raises(TimeoutError, match=r"check that the peer trusts this node's certificate"):
            await within(b.wait_ready(0.01))


async def test_a_seed_that_cannot_be_reached_is_named(tmp_path: Path) -> None:
    """The seed is reported only until it becomes reachable."""
    async with client(node_id="a") as a:
        port = a.listen.port
    async with node(f"127.0.0.1:{port}", node_id="b") as b:
        await until(lambda: mesh_of(b).refusals.problems())
        with pytest.raises(TimeoutError, match=rf"127\.0\.0\.1:{port} cannot be reached: "):
            await b.wait_ready(0.01)
        async with client(node_id="a", port=port) as a:
            await meshed(a, b)
            await until(lambda: not mesh_of(b).refusals.problems())


async def test_a_node_that_dials_itself_reports_no_refusal() -> None:
    """Every member of a cluster may have the same list of seeds."""
    port = free_port()
    async with node(f"localhost:{port}", port=port, node_id="a") as a:
        with pytest.raises(TimeoutError, match="1 of 3 members") as caught:
            await a.wait_ready(3)
    assert "refuses" not in str(caught.value)


async def test_an_election_timeout_in_milliseconds_is_questioned(caplog: pytest.LogCaptureFixture) -> None:
    async with node(election_timeout=300):
        assert "election_timeout is 300 seconds" in caplog.text
        assert "for 300 ms, pass 0.3" in caplog.text
