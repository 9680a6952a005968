"""One DNS name as the seed for several nodes."""

import asyncio

import pytest

import casty
from casty.cli.main import main
from tests.cluster.harness import client, free_port, meshed, node, until, within
from tests.network.unreachable import fake_dns
from tests.support.tls import Authority

pytestmark = [pytest.mark.needs("loopback"), pytest.mark.extended, pytest.mark.real_time]


async def test_a_name_that_led_to_the_node_itself_is_resolved_again(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, ca: Authority
) -> None:
    """PEER-3: The node's own address stays first in the DNS answer, and TLS must not hide which address
    failed.
    """
    caplog.set_level("INFO")
    fake_dns(monkeypatch, "all.test", "127.0.0.2")
    port = free_port()
    async with (
        client(node_id="a", port=port, tls=ca.issue("a")) as a,
        client(f"all.test:{port}", node_id="b", host="127.0.0.2", port=port, tls=ca.issue("b")) as b,
    ):
        await until(lambda: "own address" in caplog.text)
        fake_dns(monkeypatch, "all.test", "127.0.0.2", "127.0.0.1")
        await within(meshed(a, b))


async def test_a_node_without_a_leader_dials_every_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """PEER-2: The first node that answers does not know the other one, so gossip cannot find it."""
    fake_dns(monkeypatch, "all.test", "127.0.0.1", "127.0.0.2")
    async with (
        client(node_id="a", port=free_port()) as a,
        client(node_id="b", host="127.0.0.2", port=a.listen.port),
        client(f"all.test:{a.listen.port}", node_id="c") as c,
    ):
        await until(lambda: set(c.peers) == {"a", "b"})


@pytest.mark.parametrize("cluster", ["casty", "other"])
async def test_clients_get_past_a_node_outside_the_cluster(
    monkeypatch: pytest.MonkeyPatch, cluster: str
) -> None:
    """PEER-12: The node at the first address either has not joined yet or refuses the client."""
    fake_dns(monkeypatch, "all.test", "127.0.0.2", "127.0.0.1")
    async with node(node_id="a", port=free_port(), size=1, cluster="casty") as a:
        seed = f"all.test:{a.listen.port}"
        async with (
            node(node_id="x", size=3, host="127.0.0.2", port=a.listen.port, cluster=cluster),
            casty.connect([seed]) as light,
            client(seed, node_id="c", cluster="casty") as full,
        ):
            await within(light.wait_ready())
            await until(lambda: light.leader_id == full.leader_id == "a")


@pytest.mark.slow
@pytest.mark.parametrize("cluster", ["casty", "other"])
async def test_the_cli_gets_past_a_node_outside_the_cluster(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], cluster: str
) -> None:
    """PEER-12: The command tries the name's other addresses if the first node is not in the cluster."""
    fake_dns(monkeypatch, "all.test", "127.0.0.2", "127.0.0.1")
    async with (
        node(node_id="wanted", port=free_port(), size=1, cluster="casty") as wanted,
        node(node_id="x", size=3, host="127.0.0.2", port=wanted.listen.port, cluster=cluster),
    ):
        await within(wanted.wait_ready())
        await asyncio.to_thread(main, ["status", "--seeds", f"all.test:{wanted.listen.port}"])
    assert "wanted" in capsys.readouterr().out
