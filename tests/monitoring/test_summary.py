"""The summary at the top of the web page names the leader."""

import asyncio
import json

import pytest

from casty.monitoring.diagnosis import leader_summary
from casty.monitoring.report import Report
from casty.node.address import Address
from tests.cluster.harness import client, cluster, leader_of
from tests.monitoring.http_client import get
from tests.monitoring.test_browse import wait_for_text


async def summary_at(port: Address) -> str:
    _, body = await get(port, "/cluster")
    return json.loads(body)["summary"]


@pytest.mark.real_time
async def test_members_and_non_members_name_the_leader():
    async with cluster(1) as systems, client(await leader_of(systems), node_id="web") as web:
        expected = "n1 is the leader. The cluster has 1 of 1 voters and needs 1: none may fail."
        ports = await asyncio.gather(systems[0].serve_http(0), web.serve_http(0))
        for port in ports:
            await wait_for_text(port, "/cluster", "1 of 1 voters")
            assert await summary_at(port) == expected


@pytest.mark.real_time
async def test_a_node_without_a_cluster_names_no_leader():
    async with client(node_id="web") as web:
        assert await summary_at(await web.serve_http(0)) == "No leader is known. No node answers."


@pytest.mark.parametrize(
    ("named", "expected"),
    [
        (None, "No leader is known."),
        ("n1", "n1 was the last known leader."),
        ("n1\n\u202e", r"n1\n\u202e was the last known leader."),
    ],
)
def test_a_leader_that_only_a_follower_names_is_not_called_the_leader(named: str | None, expected: str):
    members = [(name, "voter", name.encode(), None, name == "n2") for name in ("n1", "n2", "n3")]
    follower = {"role": "follower", "leader": named, "members": members}
    assert leader_summary(Report({"n1": None, "n2": follower, "n3": None})) == expected
