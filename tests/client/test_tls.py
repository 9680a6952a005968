"""Clients with certificates, on real sockets."""

import ssl
from dataclasses import replace
from pathlib import Path

import pytest

import casty
from tests.client.actors import Add, Counter, setup
from tests.cluster.harness import CLUSTER, node
from tests.support.tls import authority

pytestmark = [pytest.mark.real_time, pytest.mark.usefixtures("no_task_errors")]


@pytest.mark.extended
async def test_certificates_are_checked_and_each_refusal_is_explained(tmp_path: Path) -> None:
    """[ACTOR-64] CLIENT-3, HELLO-9."""
    ca = authority(tmp_path)
    stranger = authority(tmp_path / "other", "other")
    member = node(size=1, node_id="n1", tls=replace(ca.issue("n1"), check_node_id=True))
    setup(member)
    refused = [
        (ca.issue("other"), casty.HandshakeError, "refuses this client.*certificate"),
        (stranger.issue("web"), casty.HandshakeError, "certificate"),
        (replace(stranger.issue("web"), ca=ca.file), TimeoutError, "trusts this client's certificate"),
        (None, TimeoutError, "TLS"),
    ]
    async with member:
        seeds = [str(member.listen)]
        right = replace(ca.issue("web"), check_node_id=True)
        async with casty.connect(seeds, cluster=CLUSTER, name="web", tls=right) as client:
            assert await client.ref("counter", Counter).ask(Add()) == 1
        for tls, error, text in refused:
            async with casty.connect(seeds, cluster=CLUSTER, name="web", tls=tls) as client:
                with pytest.raises(error, match=text):
                    await client.wait_ready(0.5)
    with pytest.raises(ssl.SSLError, match="missing"):
        casty.connect(seeds, tls=replace(right, key=tmp_path / "missing"))


async def test_a_client_checks_the_name_of_the_member(tmp_path: Path) -> None:
    """HELLO-9."""
    ca = authority(tmp_path)
    strict = replace(ca.issue("web"), check_node_id=True)
    async with (
        node(size=1, node_id="n1", tls=ca.issue("other")) as member,
        casty.connect([str(member.listen)], cluster=CLUSTER, tls=strict) as client,
    ):
        with pytest.raises(casty.HandshakeError, match=r"this client refuses.*n1"):
            await client.wait_ready()


async def test_a_client_with_tls_explains_a_member_without_it(tmp_path: Path) -> None:
    tls = authority(tmp_path).issue("web")
    async with node(size=1) as member, casty.connect([str(member.listen)], cluster=CLUSTER, tls=tls) as client:
        with pytest.raises((casty.HandshakeError, TimeoutError), match="TLS"):
            await client.wait_ready(0.5)
