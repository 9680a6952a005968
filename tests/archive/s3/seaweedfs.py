"""Runs SeaweedFS, a real S3 server, on the loopback interface."""

import contextlib
import json
import os
import shutil
import socket
import subprocess
import time
import urllib.request
from pathlib import Path
from typing import Final

from obstore.exceptions import GenericError
from obstore.store import S3Store

BUCKET: Final = "backups"
ACCESS_KEY: Final = "AKIATESTACCESSKEY123"
SECRET_KEY: Final = "test-secret-key-that-no-log-may-show"
READ_ONLY_ACCESS_KEY: Final = "AKIATESTREADONLYKEY1"
START_SECONDS: Final = 120
SERVICES: Final = ("master", "volume", "filer", "s3")


def find_program() -> str:
    """Return the path of SeaweedFS's program `weed`, which is named in CASTY_WEED or found on the PATH."""
    program = shutil.which(os.environ.get("CASTY_WEED", "weed"))
    if program is None:
        raise FileNotFoundError("SeaweedFS is not installed; put `weed` on the PATH, or run `.ci/full -k s3`")
    return program


def find_free_ports(count: int) -> list[int]:
    """Return distinct ephemeral ports. SeaweedFS cannot choose its own."""
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [each.getsockname()[1] for each in sockets]


class SeaweedFS:
    """A local S3 server with one bucket and two accounts, one of them read-only.

    It keeps its data and ports when it is restarted.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        options = [f"{service}.{option}" for service in SERVICES for option in ("port", "port.grpc")]
        self._ports = dict(zip(options, find_free_ports(len(options)), strict=True))
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def endpoint(self) -> str:
        return f"http://127.0.0.1:{self._ports['s3.port']}"

    def start(self) -> None:
        """Start the server. Call this in the main thread, because the server dies with the calling thread."""
        # An administrator's first write would create a missing bucket, which S3 itself never does.
        writer = {
            "name": "casty",
            "credentials": [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}],
            "actions": ["Read", "Write", "List"],
        }
        reader = {
            "name": "staging",
            "credentials": [{"accessKey": READ_ONLY_ACCESS_KEY, "secretKey": SECRET_KEY}],
            "actions": ["Read", "List"],
        }
        (self._directory / "s3.json").write_text(json.dumps({"identities": [writer, reader]}))
        command = [
            *("setpriv", "--pdeathsig", "KILL"),  # so that the server stops even if pytest is killed
            *(find_program(), "-logtostderr", "server", "-dir=.", "-filer", "-s3", "-s3.config=s3.json"),
            *("-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3.ip.bind=127.0.0.1", "-s3.port.iceberg=0"),
            *("-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"),
            *("-master.telemetry=false", "-master.peers=none", "-master.volumeSizeLimitMB=256"),
            *("-volume.max=100", "-volume.minFreeSpace=0"),
            *(f"-{option}={port}" for option, port in self._ports.items()),
        ]
        with (self._directory / "log").open("ab") as log:
            # An empty environment keeps the developer's own credentials and settings away from the server.
            environment = {"PATH": os.environ["PATH"], "HOME": str(self._directory)}
            self._process = subprocess.Popen(
                command, cwd=self._directory, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def kill(self) -> None:
        """Kill the server, if it is running."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None
        # SeaweedFS has no option for the location of these sockets.
        for service in SERVICES:
            port = self._ports[f"{service}.port.grpc"]
            Path(f"/tmp/seaweedfs-{service}-grpc-{port}.sock").unlink(missing_ok=True)

    def list_unfinished_uploads(self) -> list[str]:
        """Return the multipart uploads that have been neither completed nor aborted."""
        if f"/buckets/{BUCKET}/.uploads" not in self._list_folder(f"buckets/{BUCKET}/"):
            return []  # the first multipart upload creates this folder
        return self._list_folder(f"buckets/{BUCKET}/.uploads/")

    def _list_folder(self, path: str) -> list[str]:
        listing = json.loads(self._ask_filer("GET", path))
        return [entry["FullPath"] for entry in listing["Entries"] or []]

    def wait_until_ready(self) -> None:
        """Wait until the server can store objects. Raise RuntimeError if it exits or takes too long."""
        assert self._process is not None
        deadline = time.monotonic() + START_SECONDS
        while self._process.poll() is None and time.monotonic() < deadline:
            try:
                # Writing through the filer creates the bucket, and shows that a volume is available.
                self._ask_filer("PUT", f"buckets/{BUCKET}/ready", bytes(4096))
                socket.create_connection(("127.0.0.1", self._ports["s3.port"]), timeout=5).close()
                # The first write through S3 can still wait for over 10 seconds, which a new cluster does not.
                self._open_store().put("ready", bytes(4096))
            except OSError, GenericError:
                time.sleep(0.1)
            else:
                return
        log = (self._directory / "log").read_text(errors="replace")
        raise RuntimeError(f"SeaweedFS did not start; its log ends with:\n{log[-4000:]}")

    def _open_store(self) -> S3Store:
        return S3Store(
            BUCKET,
            endpoint=self.endpoint,
            access_key_id=ACCESS_KEY,
            secret_access_key=SECRET_KEY,
            client_options={"allow_http": True},
        )

    def _ask_filer(self, method: str, path: str, body: bytes | None = None) -> bytes:
        url = f"http://127.0.0.1:{self._ports['filer.port']}/{path}"
        headers = {"Accept": "application/json", "Content-Type": "application/octet-stream"}
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(urllib.request.Request(url, body, headers, method=method), timeout=30) as response:
            return bytes(response.read())
