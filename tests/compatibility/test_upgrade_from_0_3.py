"""Follows `upgrade-from-0.3.md` with real processes. Casty 0.3 and its shop come from the git history."""

from __future__ import annotations

import io
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tarfile
import threading
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple

import pytest

from casty.cli.exit_status import EXIT_CONFIG, EXIT_REFUSED, EXIT_UNREACHABLE
from casty.wire.member_schema import UPGRADE_FROM_V0_3
from tests.cluster.harness import free_port
from tests.support import DOCS, ROOT

pytestmark = [pytest.mark.slow, pytest.mark.processes]

COMMIT = "69fc8431"
GUIDE = DOCS / "operations" / "upgrade-from-0.3.md"
SHOPPER = ("-P", str(Path(__file__).with_name("shopper.py")))
CASTY = ("-m", "casty")
NODES = ("n1", "n2", "n3")
ORDERS = ("shipped", "charging", "retrying", "waiting")
"""Each order is named after the state in which 0.3 leaves it."""

TIMEOUT = 90.0
NEWER_FORMAT = "Keep it: a newer version wrote it"

type Calls = set[tuple[str, str, str]]
"""The order, path and idempotency key of each call to the providers."""


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "timed out; the logs are in the test's temporary directory"
        time.sleep(0.05)


@contextmanager
def providers(calls: Calls, *, faulty: bool) -> Generator[str]:
    """Serve the payment provider and the carrier, and yield their URL."""
    closing = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            order = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["order"]
            calls.add((order, self.path, self.headers["Idempotency-Key"]))
            if faulty and order == "charging":
                closing.wait()
            elif faulty and (order, self.path) == ("retrying", "/shipments"):
                self.send_error(503)
            else:
                self.send_response(200)
                self.end_headers()
                self.wfile.write(f"parcel-{order}".encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            closing.set()
            server.shutdown()


class Site(ExitStack):
    """Runs processes in one folder, and kills them on exit. A `release` is the root of a source tree."""

    def __init__(self, folder: Path, ports: dict[str, int]) -> None:
        super().__init__()
        self.folder = folder
        self.ports = ports
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, release: Path, *arguments: str, **variables: str) -> None:
        environment = os.environ | variables
        environment["PYTHONPATH"] = os.pathsep.join([str(release), str(release / "casty/docs/examples")])
        environment["CASTY_SEEDS"] = ",".join(f"127.0.0.1:{port}" for port in self.ports.values())
        environment["CASTY_EXIT_ON_EOF"] = "1"
        environment.pop("COVERAGE_PROCESS_CONFIG", None)  # Coverage would count the sources of 0.3.
        with (self.folder / f"{name}.txt").open("wb") as log:
            command = [sys.executable, *arguments]
            process = subprocess.Popen(
                command, cwd=self.folder, env=environment, stdin=subprocess.PIPE, stdout=log, stderr=log
            )
        self.processes[name] = self.enter_context(process)
        self.callback(process.kill)

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.txt").read_text()

    def wait(self, name: str, status: int = 0) -> str:
        """Wait for a process to exit with `status`, and return its output."""
        assert self.processes[name].wait(TIMEOUT) == status, self.log(name)
        print(self.log(name))
        return self.log(name)

    def run(self, release: Path, *arguments: str, status: int = 0) -> str:
        self.start("command", release, *arguments)
        return self.wait("command", status)

    def launch_node(self, release: Path, name: str) -> None:
        options = f"--node-id {name} --host 127.0.0.1 --port {self.ports[name]} --persistence-dir {name}"
        self.start(name, release, *CASTY, "node", "shop:setup", *options.split())

    def start_nodes(self, release: Path, *names: str) -> None:
        for name in names:
            self.launch_node(release, name)
        wait_until(lambda: all("READY " in self.log(name) for name in names))

    def stop(self, *names: str) -> None:
        for name in names:
            self.processes[name].terminate()
        for name in names:
            self.wait(name)

    def finish_orders(self, release: Path, earlier: Calls) -> None:
        """Run a worker until all orders are shipped, and check that no step was repeated under a new key."""
        calls: Calls = set()
        with providers(calls, faulty=False) as url:
            self.start("worker", release, *CASTY, "worker", "shop_worker:setup", PROVIDERS=url)
            lines = self.run(release, *SHOPPER, "track", *ORDERS).splitlines()
            self.stop("worker")
        assert {f"{order} shipped parcel-{order}" for order in ORDERS} | {"stock 106"} <= set(lines)
        assert len(calls | earlier) == 2 * len(ORDERS)
        assert {call[:2] for call in calls & earlier} >= {("charging", "/charges"), ("retrying", "/shipments")}
        assert "shipped" not in {order for order, _, _ in calls}


class StoppedShop(NamedTuple):
    """Three data directories and a backup that 0.3 wrote while jobs were in flight."""

    folder: Path
    ports: dict[str, int]
    calls: Calls


def from_guide(start: str) -> list[str]:
    """Return the interpreter's arguments for the command in the guide that begins with `start`."""
    [line] = re.findall(rf"^{start}.*", GUIDE.read_text(), re.MULTILINE)
    program, *arguments = shlex.split(line)
    if program == "casty":
        return [*CASTY, *arguments]
    return arguments


def contents(directory: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in directory.iterdir() if file.name != "lock"}


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Extract Casty 0.3, and return the root of its source tree."""
    result = subprocess.run(["git", "archive", COMMIT, "casty"], cwd=ROOT, capture_output=True, check=False)
    if result.returncode:
        advice = "use a full clone, or run `git fetch --unshallow`"
        pytest.fail(f"cannot extract Casty 0.3 ({result.stderr.decode().strip()}): {advice}", pytrace=False)
    root = tmp_path_factory.mktemp("casty-0.3")
    with tarfile.open(fileobj=io.BytesIO(result.stdout)) as archive:
        archive.extractall(root, filter="data")
    return root


@pytest.fixture(scope="module")
def shop(old: Path, tmp_path_factory: pytest.TempPathFactory) -> StoppedShop:
    shop = StoppedShop(tmp_path_factory.mktemp("shop"), {name: free_port() for name in NODES}, set())
    with Site(shop.folder, shop.ports) as site, providers(shop.calls, faulty=True) as url:
        site.start_nodes(old, *NODES)
        assert "casty/0.3.0" in site.log("n1")
        site.start("worker", old, *CASTY, "worker", "shop_worker:setup", PROVIDERS=url)
        site.run(old, *SHOPPER, "order", "shipped")
        site.run(old, *SHOPPER, "track", "shipped")
        site.run(old, *SHOPPER, "order", "retrying", "charging")
        wait_until(lambda: len(shop.calls) == 5)
        site.processes["worker"].kill()
        site.run(old, *SHOPPER, "order", "waiting")
        site.run(old, *from_guide("casty backup"))
        site.stop(*NODES)
    return shop


@pytest.fixture
def site(shop: StoppedShop, tmp_path: Path) -> Generator[Site]:
    shutil.copytree(shop.folder, tmp_path, dirs_exist_ok=True)
    with Site(tmp_path, shop.ports) as site:
        yield site


@pytest.mark.parametrize("direction", ["upgrade", "rollback"])
def test_a_restored_backup_finishes_its_orders(
    old: Path, shop: StoppedShop, site: Site, direction: str
) -> None:
    assert "'actors': 7" in site.run(ROOT, *from_guide("python -c"))
    release = ROOT if direction == "upgrade" else old
    site.run(release, *from_guide("casty restore"))
    shutil.rmtree(site.folder / "n1")
    (site.folder / "data").rename(site.folder / "n1")
    site.start_nodes(release, "n1")
    site.run(release, *SHOPPER, "track")
    site.run(release, *CASTY, "actors", "resume")
    site.finish_orders(release, shop.calls)


def test_an_upgrade_in_place_finishes_its_orders_and_shuts_out_0_3(
    old: Path, shop: StoppedShop, site: Site
) -> None:
    site.start_nodes(ROOT, *NODES)
    assert UPGRADE_FROM_V0_3 in site.run(old, *SHOPPER, "order", "refused", status=1)
    assert UPGRADE_FROM_V0_3 in site.run(old, *CASTY, "worker", "shop_worker:setup", status=EXIT_UNREACHABLE)
    site.finish_orders(ROOT, shop.calls)
    assert "there is no store on the leader" in site.run(old, *SHOPPER, "non-member", status=1)
    assert "3 of 3 voters" in site.run(old, *CASTY, "status")
    assert "waiting" in site.run(old, *CASTY, "actors", "list", "order")
    assert "runs Casty 0.3" in site.run(old, *CASTY, "backup", "mislabeled.casty", status=EXIT_REFUSED)
    site.run(ROOT, *CASTY, "backup", "after.casty")
    site.stop(*NODES)

    assert NEWER_FORMAT in site.run(
        old, *CASTY, "restore", "after.casty", "data", "--node-id", "n1", status=EXIT_CONFIG
    )
    for name in NODES:
        before = contents(site.folder / name)
        site.launch_node(old, name)
        assert NEWER_FORMAT in site.wait(name, EXIT_CONFIG)
        assert contents(site.folder / name) == before


def test_a_member_that_was_upgraded_alone_is_refused_and_can_go_back(
    old: Path, shop: StoppedShop, site: Site
) -> None:
    site.start_nodes(old, "n1", "n2")
    site.run(old, *SHOPPER, "track")
    site.start_nodes(ROOT, "n3")
    wait_until(lambda: all(UPGRADE_FROM_V0_3 in site.log(name) for name in NODES))
    site.stop("n3")

    site.start_nodes(old, "n3")
    assert UPGRADE_FROM_V0_3 in site.run(ROOT, *SHOPPER, "order", "refused", status=1)
    assert UPGRADE_FROM_V0_3 in site.run(ROOT, *CASTY, "worker", "shop_worker:setup", status=EXIT_UNREACHABLE)
    assert UPGRADE_FROM_V0_3 in site.run(ROOT, *CASTY, "status", status=EXIT_UNREACHABLE)
    assert UPGRADE_FROM_V0_3 in site.run(ROOT, *SHOPPER, "non-member", status=1).splitlines()[-1]

    site.stop("n1")  # Every write now depends on n3.
    site.finish_orders(old, shop.calls)
