"""A minimal S3 server, for the faults that a real one does not produce on request."""

import contextlib
import os
import re
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import TCPServer
from typing import Final, override
from urllib.parse import parse_qs, urlsplit

import pytest

URL: Final = "s3://backups/shop"
CREDENTIALS: Final = {
    "AWS_ACCESS_KEY_ID": "HUNTER2ACCESSKEYID",
    "AWS_SECRET_ACCESS_KEY": "HUNTER2KEY",
    "AWS_SESSION_TOKEN": "HUNTER2TOKEN",
}

type Response = tuple[int, bytes]
"""An HTTP status and a body."""


def use_endpoint(monkeypatch: pytest.MonkeyPatch, endpoint: str, credentials: dict[str, str]) -> None:
    """Direct S3 requests to a local server, whatever the developer's own environment says."""
    for name in list(os.environ):
        if name.startswith("AWS_") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    for name, value in {"AWS_ENDPOINT_URL": endpoint, "AWS_ALLOW_HTTP": "true", **credentials}.items():
        monkeypatch.setenv(name, value)


class StubServer(ThreadingHTTPServer):
    """A fake S3 server that stores objects in memory, and records each request.

    Like some imitations of S3, it ignores conditional writes (`If-None-Match`). Its listings are always empty,
    and it acknowledges deletions without carrying them out.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.requests: list[str] = []
        """Each request so far, as `METHOD PATH?QUERY`."""
        self.intercept: Callable[[str], Response | None] = lambda request: None
        """Receives each request, and may return a response to send in place of the normal one."""
        self._objects: dict[str, bytes] = {}

    @override
    def server_bind(self) -> None:
        """Bind without looking up the host's name, which takes many seconds where DNS is slow."""
        TCPServer.server_bind(self)
        self.server_port = self.socket.getsockname()[1]

    def respond(self, method: str, target: str, body: bytes) -> Response:
        request = f"{method} {target}"
        self.requests.append(request)
        if (response := self.intercept(request)) is not None:
            return response
        url = urlsplit(target)
        query = parse_qs(url.query, keep_blank_values=True)
        if "list-type" in query:
            return 200, b"<ListBucketResult/>"
        if "delete" in query:
            deleted = [b"<Deleted>%s</Deleted>" % key for key in re.findall(rb"<Key>.*?</Key>", body)]
            return 200, b"<DeleteResult>%s</DeleteResult>" % b"".join(deleted)
        if method == "PUT":
            self._objects[url.path] = body
            return 200, b""
        if url.path in self._objects:
            return 200, self._objects[url.path]
        return 404, b""


class _Handler(BaseHTTPRequestHandler):
    def serve(self) -> None:
        assert isinstance(self.server, StubServer)
        with contextlib.suppress(ConnectionError):  # the client has given up
            received = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status, body = self.server.respond(self.command, self.path, received)
            self.send_response(status)
            self.send_header("ETag", '"1"')
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve  # noqa: N815 (http.server prescribes the names)

    @override
    def log_message(self, format: str, *args: object) -> None:
        pass


@contextlib.contextmanager
def stub_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[StubServer]:
    """Run a fake S3 server during the block, and set the `AWS_*` environment variables to use it."""
    with StubServer() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        use_endpoint(monkeypatch, f"http://127.0.0.1:{server.server_port}", CREDENTIALS)
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
