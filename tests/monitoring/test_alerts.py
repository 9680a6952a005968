"""The commands that alerts suggest work when they are pasted into a shell."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from casty import TLS
from casty.cli.arguments import parse
from casty.cli.main import main
from casty.monitoring.alerts import command_line, connection_options
from casty.node.address import Address
from tests.cli import test_jobs as shop
from tests.cli.events import casty
from tests.cluster.harness import cluster
from tests.monitoring.http_client import get
from tests.monitoring.test_browse import wait_for_text

HOSTILE = ["a b", "it's", "$(exit 1)`exit 1`;*", "-a", "--help", "é\u202e7'\\!$HOME", "\x1b[2J\n", "~", "#"]


@pytest.mark.extended
@pytest.mark.parametrize("text", HOSTILE, ids=ascii)
def test_untrusted_text_reaches_the_command_unchanged(text: str) -> None:
    command = command_line("actors show", text, options=connection_options("[::1]:8001", text, None))
    assert command.isprintable()
    script = f"casty() {{ printf '%s\\0' \"$@\"; }}; {command}"
    words = subprocess.check_output(["bash", "-c", script]).decode().split("\0")[:-1]
    arguments = parse(words)
    assert (arguments.actor, arguments.cluster, arguments.seeds) == (text, text, "[::1]:8001")


async def get_alerts_with_commands(port: Address) -> list[dict[str, Any]]:
    """Fetch the cluster's alerts from a node's HTTP port, and return those that suggest shell commands.

    A busy machine can cause further alerts without commands, such as one about a slow disk.
    """
    _, body = await get(port, "/cluster")
    return [alert for alert in json.loads(body)["alerts"] if alert["commands"]]


@pytest.mark.real_time
@pytest.mark.slow
@pytest.mark.processes
async def test_the_commands_on_the_page_reach_a_named_cluster_over_tls(tmp_path: Path) -> None:
    folder = tmp_path / "n1's files"
    assert main(["certificates", "issue", str(folder), "--member", "n1"]) == 0
    tls = TLS(folder / "n1.pem", folder / "n1.key", folder / "ca.pem", check_node_id=True)
    async with cluster(1, tls=tls) as (system,):
        shop.setup(system)
        system.worker(shop.Mail, shop.mail)
        await shop.enqueue(system, 1, shop.Mail("ann"))
        port = await system.serve_http(0)
        await wait_for_text(port, "/cluster", "1 failed job")
        await casty(system, "casty actors pause order")
        alerts = await get_alerts_with_commands(port)
        assert len(alerts) == 2, alerts
        pause, jobs = alerts
        assert jobs["view"] is None, "the link would lead nowhere, because browsing is off"

        commands = " && ".join(pause["commands"] + jobs["commands"])
        script = f'casty() {{ "$0" -m casty "$@"; }}; {commands}'
        output = await asyncio.to_thread(subprocess.check_output, ["bash", "-c", script, sys.executable])
        assert b"Mail(to='ann')" in output
        assert await get_alerts_with_commands(port) == [jobs]
