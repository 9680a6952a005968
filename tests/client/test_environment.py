"""Without seeds, a client is configured from the environment."""

import asyncio
import json
import os
from pathlib import Path
from unittest.mock import patch

import pytest

import casty
from casty.cli.node.settings import SETTINGS
from casty.client.environment import arguments_from_environment
from casty.node.settings import CONNECTION_SETTINGS
from casty.testing import Cluster
from tests.client.actors import seeds_of
from tests.cluster.harness import node
from tests.support.tls import authority


@pytest.mark.real_time
@pytest.mark.extended
async def test_clients_reach_a_tls_cluster(tmp_path: Path) -> None:
    def wait_blocking() -> None:
        with casty.connect_blocking() as client:
            client.wait_ready(30)

    ca = authority(tmp_path)
    web = ca.issue("web")
    config = tmp_path / "casty.json"
    config.write_text(json.dumps({"tls_ca": str(web.ca), "cluster": "overridden", "port": 8001}))
    async with node(size=1, cluster="shop", tls=ca.issue("n1")) as member:
        variables = {
            "CASTY_SEEDS": f"{member.listen},",
            "CASTY_CLUSTER": "shop",
            "CASTY_TLS_CERT": str(web.cert),
            "CASTY_TLS_KEY": str(web.key),
            "CASTY_CONFIG": str(config),
            "CASTY_HOST": "0.0.0.0",
            "CF_CLUSTER": "unrelated",
        }
        with patch.dict(os.environ, variables):
            async with casty.connect() as client:
                await client.wait_ready(30)
            await asyncio.to_thread(wait_blocking)


def test_a_client_accepts_every_setting_of_a_node(tmp_path: Path) -> None:
    others = [setting for name, setting in SETTINGS.items() if name not in CONNECTION_SETTINGS]
    config = tmp_path / "casty.json"
    config.write_text(json.dumps({key: 1 for each in others for key in (each.name, each.suite) if key}))
    variables = {each.variable: "1" for each in others}
    with patch.dict(os.environ, variables, CASTY_SEEDS="n1:8001", CASTY_CONFIG=str(config)):
        assert arguments_from_environment({}) == {"seeds": ("n1:8001",)}


@pytest.mark.parametrize(
    ("name", "value", "error"),
    [
        ("CASTY_SEEDS", "", "pass `seeds`, or set CASTY_SEEDS"),
        ("CASTY_SEEDS", "n1:http", "CASTY_SEEDS: "),
        ("CASTY_TLS_CA", "ca.pem", "tls_cert, tls_key missing"),
        ("CASTY_TLS_CRT", "web.pem", "did you mean CASTY_TLS_CERT"),
        ("CASTY_SSL", "1", "did you mean CASTY_TLS_CERT"),
        ("CASTY_CONFIG", "missing.json", "must be a readable file"),
    ],
)
def test_invalid_settings_are_refused(name: str, value: str, error: str) -> None:
    with patch.dict(os.environ, {"CASTY_SEEDS": "n1:8001", name: value}):
        for connect in (casty.connect, casty.connect_blocking):
            with pytest.raises(ValueError, match=error):
                connect()


@pytest.mark.extended
@pytest.mark.usefixtures("system")
async def test_explicit_arguments_take_precedence(cluster: Cluster) -> None:
    seeds = list(seeds_of(cluster).values())
    with patch.dict(os.environ, CASTY_SEEDS=",".join(seeds), CASTY_CLUSTER="other", CASTY_TLS_CA="ca.pem"):
        for client in (casty.connect(seeds), casty.connect(cluster="casty", tls=None)):
            async with client:
                await client.wait_ready(30)
