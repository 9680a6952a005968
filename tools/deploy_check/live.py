"""Tests the alert rules by injecting faults, one at a time, into three nodes that Prometheus scrapes.

Each fault must fire its alert and appear in `casty status`, and all alerts must clear once it is repaired. The
rules are those in `alerts.yml`, with shorter durations but the same thresholds.
"""

import asyncio
import json
import os
import re
import shutil
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest.mock import patch
from urllib.parse import quote
from urllib.request import ProxyHandler, build_opener

from casty import TLS, DistributedActorSystem
from casty.cli.main import main
from deploy_check.files import rules
from deploy_check.programs import free_address, run, server
from stress.nodes import CheckError, Nodes

NAMES: Final = ("n1", "n2", "n3")

WAIT_SECONDS: Final = 150.0
"""How long to wait for each expected state. The outbox and job alerts take a minute to fire."""

DISK_SIZE: Final = "64m"
"""The size of each node's tmpfs."""


class Cluster:
    """Three nodes with TLS, each on a small disk, and a client."""

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes
        self.http = {name: free_address() for name in NAMES}
        self.prometheus = free_address()
        self.client: DistributedActorSystem
        """The non-member node that sends messages. It is assigned once the members have started."""

    def files(self, name: str) -> list[str]:
        """Return the paths of the certificate and key for `name`, and of the CA certificate."""
        return [str(self.nodes.folder / "tls" / file) for file in (f"{name}.pem", f"{name}.key", "ca.pem")]

    def certify(self, name: str, role: str) -> None:
        """Issue or replace the certificate for `name`."""
        folder = self.nodes.folder / "tls"
        run(sys.executable, "-m", "casty", "certificates", "issue", folder, f"--{role}={name}")

    async def start(self, name: str) -> None:
        directory = str(self.nodes.folder / f"disk-{name}" / "data")
        await self.nodes.start(name, {"http": self.http[name]}, tls=self.files(name), persistence_dir=directory)

    async def casty(self, *arguments: str) -> str:
        """Run a `casty` command with the administrator's certificate, and return its output even if
        it fails.
        """
        cert, key, ca = self.files("admin")
        options = [f"--seeds={','.join(self.nodes.addresses)}", f"--cluster={self.nodes.folder.name}"]
        options += [f"--tls-cert={cert}", f"--tls-key={key}", f"--tls-ca={ca}"]
        return await asyncio.to_thread(run, sys.executable, "-m", "casty", *arguments, *options, may_fail=True)

    async def ask(self, key: int, message: str = "") -> None:
        await (await self.client.lookup(f"sender/{key}")).ask(message, timeout=WAIT_SECONDS)

    async def count(self, expression: str) -> int:
        """Return the number of time series that match a PromQL expression."""
        answer = await get(f"{self.prometheus}/api/v1/query?query={quote(expression)}")
        return len(json.loads(answer)["data"]["result"])

    async def alerts(self) -> str:
        """Return the state, name and summary of each active alert, one per line."""
        alerts = json.loads(await get(f"{self.prometheus}/api/v1/alerts"))["data"]["alerts"]
        return "\n".join(
            f"{a['state']} {a['labels']['alertname']}: {a['annotations']['summary']}" for a in alerts
        )

    async def wait_until_healthy(self) -> None:
        """Wait until all nodes are ready and all alerts have cleared, then make n1 the leader and check the
        status.
        """

        async def ready() -> str:
            with suppress(OSError):  # Prometheus may still be starting
                return str(await self.count("casty_node_ready == 1"))
            return ""

        await expect(ready, f"^{len(NAMES)}$")
        await expect(self.alerts, r"\A\Z")
        await expect(lambda: self.casty("transfer-leadership", "n1"), "n1 is now the leader")
        await expect(lambda: self.casty("status"), r"(?s)n1 +leader.*: 1 may fail\.\n\Z")


async def get(address: str) -> str:
    def read() -> str:
        with build_opener(ProxyHandler({})).open(f"http://{address}", timeout=30) as response:
            return str(response.read().decode())

    return await asyncio.to_thread(read)


async def expect(read: Callable[[], Awaitable[str]], pattern: str) -> str:
    """Poll `read` until its text matches `pattern`, and return the matching part.

    Raises:
        CheckError: There was no match within `WAIT_SECONDS`. The message includes the last text.
    """
    deadline = time.monotonic() + WAIT_SECONDS
    while not (found := re.search(pattern, text := await read())):
        if time.monotonic() > deadline:
            raise CheckError(f"expected {pattern!r}, but found:\n{text}")
        await asyncio.sleep(0.5)
    return found[0]


# Faults. Each starts with n1 as the leader.


@asynccontextmanager
async def slow_fsync(cluster: Cluster) -> AsyncIterator[None]:
    """Delay each of the leader's fsyncs by 900 ms while a client keeps writing."""

    async def write() -> None:
        while True:
            await cluster.ask(0)
            await asyncio.sleep(0.1)

    await cluster.nodes.report("n1", sync_delay=0.9)
    writing = asyncio.create_task(write())
    yield
    await cluster.nodes.report("n1")
    writing.cancel()


@asynccontextmanager
async def lagging_follower(cluster: Cluster) -> AsyncIterator[None]:
    """Stall the disk of n3 while the other members commit 1,500 messages."""
    await cluster.nodes.report("n3", sync_delay=40.0)
    for _ in range(1500):
        await cluster.ask(0)
    yield
    await cluster.nodes.report("n3")


@asynccontextmanager
async def nearly_full_disk(cluster: Cluster) -> AsyncIterator[None]:
    """Fill the disk of n2 until its free space is just above the node's reserve."""
    ballast = cluster.nodes.folder / "disk-n2" / "ballast"
    reserve = json.loads(await get(f"{cluster.http['n2']}/status"))["space"]["reserve"]
    with ballast.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(ballast).free - reserve * 5 // 4)
    yield
    ballast.unlink()


@asynccontextmanager
async def expiring_certificate(cluster: Cluster) -> AsyncIterator[None]:
    """Give the running node n2 a certificate that is about to expire, and renew it on exit."""
    with patch("casty.cli.admin.certificates.BACKDATE", timedelta(days=30)):  # so that it is near expiry
        main(["certificates", "issue", str(cluster.nodes.folder / "tls"), "--member=n2", "--days=5"])
    yield
    cluster.certify("n2", "member")


@asynccontextmanager
async def stuck_outbox(cluster: Cluster) -> AsyncIterator[None]:
    """Block the outbox with an unreadable message, and drop the message on exit."""
    await cluster.ask(0, "send")
    yield
    waiting = await expect(lambda: cluster.casty("actors", "outbox"), r"\S+(?=  from sender/0)")
    await cluster.casty("actors", "outbox", "--drop", waiting)


@asynccontextmanager
async def no_worker(cluster: Cluster) -> AsyncIterator[None]:
    """Enqueue a job that has no worker, and cancel it on exit. It never ran, so it leaves no dead letter."""
    await cluster.ask(0, "enqueue")
    yield
    waiting = await expect(lambda: cluster.casty("actors", "jobs", "Print"), r"\S+(?=  job .* waiting)")
    await cluster.casty("actors", "jobs", "--cancel", waiting)


@asynccontextmanager
async def no_leader(cluster: Cluster) -> AsyncIterator[None]:
    """Kill two of the three nodes, and restart them on exit."""
    await cluster.nodes.end(["n1", "n2"])
    yield
    await cluster.start("n1")
    await cluster.start("n2")


class Fault(NamedTuple):
    """A context manager that injects a fault, with patterns for the expected alert and `casty status` line."""

    cause: Callable[[Cluster], AbstractAsyncContextManager[None]]
    alert: str
    status: str


FAULTS: Final = (
    Fault(slow_fsync, "CastySlowFsync: The disk of n1", "n1 has a slow disk"),
    Fault(
        lagging_follower, "CastyFollowerLags: n3 is", r"n3 +voter +has a stalled disk( +\S+){3} +1,\d+"
    ),  # LAG
    Fault(nearly_full_disk, "CastyDiskLow: The disk of n2", "n2 is low on disk space"),
    Fault(
        expiring_certificate,
        "CastyCertificateExpires: The node certificate of n2",
        "n2 needs a new certificate",
    ),
    Fault(stuck_outbox, "CastyOutboxStuck: .* of n1", "1 waiting message.*It needs attention"),
    Fault(no_worker, "CastyJobsUnattended: .* Print", "Print has 1 waiting job, and no worker"),
    Fault(no_leader, "CastyNoLeader: n3", "it cannot accept writes"),
)


# Running the check


def check_alerts(folder: Path) -> None:
    """Inject each fault and check its alert.

    This moves the process into new user and mount namespaces, so that it can mount a tmpfs without privileges.
    """
    user = os.getuid()
    group = os.getgid()
    try:
        os.unshare(os.CLONE_NEWUSER | os.CLONE_NEWNS)
        for name, text in (("setgroups", "deny"), ("uid_map", f"0 {user} 1"), ("gid_map", f"0 {group} 1")):
            Path("/proc/self", name).write_text(text, encoding="ascii")
    except (AttributeError, OSError) as error:
        raise CheckError(f"mounting tmpfs disks needs Linux with user namespaces enabled: {error}") from None
    disks = [folder / f"disk-{name}" for name in NAMES]
    for disk in disks:
        disk.mkdir()
        run("mount", "-t", "tmpfs", "-o", f"size={DISK_SIZE}", "tmpfs", disk)
    asyncio.run(_run(folder))
    run("umount", *disks)


async def _run(folder: Path) -> None:
    async with Nodes("watched", folder) as nodes:
        cluster = Cluster(nodes)
        cluster.certify("admin", "administrator")
        cluster.certify("client", "client")
        for name in NAMES:
            cluster.certify(name, "member")
            await cluster.start(name)
        cert, key, ca = cluster.files("client")
        cluster.client = DistributedActorSystem(
            "127.0.0.1", 0, nodes.addresses, cluster=folder.name, member=False, tls=TLS(cert, key, ca)
        )
        _configure(cluster)
        options = (
            "--config.file=config",
            "--storage.tsdb.path=data",
            f"--web.listen-address={cluster.prometheus}",
        )
        with server(folder, "prometheus", *options):
            async with cluster.client:
                await cluster.wait_until_healthy()
                await cluster.ask(0)
                for fault in FAULTS:
                    await _check_fault(cluster, fault)


async def _check_fault(cluster: Cluster, fault: Fault) -> None:
    async with fault.cause(cluster):
        alert = await expect(cluster.alerts, f"firing {fault.alert}.*")
        status = await expect(lambda: cluster.casty("status"), f".*{fault.status}.*")
        for name in cluster.nodes.running:
            run("promtool", "check", "metrics", given=await get(f"{cluster.http[name]}/metrics"))
    await cluster.wait_until_healthy()
    print(f"  {alert}\n    casty status: {status}", flush=True)


def _configure(cluster: Cluster) -> None:
    """Write Prometheus's configuration and shortened alert rules as JSON, which is valid YAML."""
    quick = [rule | {"for": "3s", "expr": re.sub(r"\[\w+\]", "[8s]", rule["expr"])} for rule in rules()]
    targets = [{"targets": [address], "labels": {"instance": name}} for name, address in cluster.http.items()]
    contents: dict[str, Any] = {
        "rules": {"groups": [{"name": "casty", "rules": quick}]},
        "config": {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["rules"],
            "scrape_configs": [{"job_name": "casty", "static_configs": targets}],
        },
    }
    for name, content in contents.items():
        (cluster.nodes.folder / name).write_text(json.dumps(content), encoding="utf-8")
