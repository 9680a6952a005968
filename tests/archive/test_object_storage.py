"""Tests of how the backend for S3 and other object stores handles bad URLs, bad settings and server errors.

They use a fake server. `tests/archive/s3` uses a real one.
"""

import asyncio
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import pytest

import casty
from casty.archive import object_storage
from casty.archive.bucket import Bucket, open_bucket
from casty.archive.object_storage import ColdStorageError
from casty.archive.outages import TransientError
from casty.cli.main import main
from tests.archive.stub_server import CREDENTIALS, URL, Response, StubServer, stub_server

pytestmark = pytest.mark.real_time

OPERATIONS: Final[list[Callable[[Bucket], object]]] = [
    lambda bucket: bucket.create("chain/part", b"data"),
    lambda bucket: bucket.names("chain"),
    lambda bucket: list(bucket.read("chain/part")),
    lambda bucket: bucket.names(),
    lambda bucket: bucket.remove("chain"),
]


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[StubServer]:
    with stub_server(monkeypatch) as server:
        yield server


def assert_no_secret(error: BaseException) -> None:
    """Assert that an error's text has no secret, and that it has no cause or context that could leak one."""
    assert "HUNTER2" not in "".join(traceback.format_exception_only(error))
    assert error.__cause__ is None
    assert error.__context__ is None


@pytest.mark.parametrize(
    ("url", "advice"),
    [
        ("s3://key:HUNTER2@backups/shop", "must not contain credentials"),
        ("s3://key:HUNTER2/with/slashes@backups", "must not contain credentials"),
        ("az://backups/shop?sig=HUNTER2", "must not contain credentials"),
        ("https://key:HUNTER2@example.com/backups", "must not contain credentials"),
        ("gs://backups#HUNTER2", "must not contain credentials"),
        ("s3://key:HUNTER2/backups", "no valid bucket name"),
        ("s3://", "no valid bucket name"),
        ("s3://backups/a/../HUNTER2", "prefix"),
        ("HUNTER2://backups", "expected a directory, s3://"),
        ("file:///mnt/backups", "without file://"),
        ("memory:///", "lost when the process exits"),
        ("http://localhost:9000/backups", "AWS_ENDPOINT_URL"),
        ("https://example.com/HUNTER2", "AWS_ENDPOINT_URL"),
    ],
)
def test_bad_url_is_refused_with_advice_and_not_repeated(url: str, advice: str) -> None:
    with pytest.raises(ValueError, match=advice) as raised:
        open_bucket(url)
    assert_no_secret(raised.value)


def test_missing_extra_says_how_to_install_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "obstore.store", None)
    with pytest.raises(ValueError, match="pip install obstore"):
        open_bucket(URL)


@pytest.mark.parametrize(
    ("url", "variable"),
    [("gs://backups", "GOOGLE_SERVICE_ACCOUNT_KEY"), ("az://backups", "AZURE_USE_EMULATOR")],
)
def test_malformed_setting_is_not_repeated(monkeypatch: pytest.MonkeyPatch, url: str, variable: str) -> None:
    monkeypatch.setenv(variable, '"HUNTER2"')
    with pytest.raises(ValueError, match=rf"check the {variable.partition('_')[0]}_\* environment") as raised:
        open_bucket(url)
    assert_no_secret(raised.value)


@pytest.mark.parametrize(
    ("status", "code", "error_class", "advice"),
    [
        (403, "SignatureDoesNotMatch", PermissionError, "credentials were rejected"),
        (403, "HUNTER2", PermissionError, "access was denied"),
        (400, "ExpiredToken", OSError, "renew them"),
        (404, "NoSuchBucket", FileNotFoundError, "the bucket does not exist"),
        (400, "HUNTER2", OSError, "HTTP status 400"),
    ],
)
def test_error_explains_the_cause_without_quoting_the_response(
    server: StubServer, status: int, code: str, error_class: type[OSError], advice: str
) -> None:
    body = f"<Error><Code>{code}</Code><CanonicalRequest>{CREDENTIALS}</CanonicalRequest></Error>"
    server.intercept = lambda request: (status, body.encode())
    bucket = open_bucket(URL)
    for operation in OPERATIONS:
        with pytest.raises(error_class, match=URL) as raised:
            operation(bucket)
        assert_no_secret(raised.value)
        has_body = not server.requests[-1].startswith("HEAD")
        assert (advice if has_body else str(status)) in str(raised.value)


@pytest.mark.parametrize(
    ("variable", "value", "advice"),
    [
        ("AWS_ALLOW_HTTP", "false", "set AWS_ALLOW_HTTP=true"),
        ("AWS_SESSION_TOKEN", "HUNTER2\n", "trailing newlines"),  # obstore panics
    ],
)
def test_unusable_setting_is_an_ordinary_error(
    server: StubServer, monkeypatch: pytest.MonkeyPatch, variable: str, value: str, advice: str
) -> None:
    monkeypatch.setenv(variable, value)
    with pytest.raises(OSError, match=advice) as raised:
        open_bucket(URL).names()
    assert_no_secret(raised.value)
    assert server.requests == []


@pytest.mark.extended
def test_retries_are_limited(server: StubServer) -> None:
    server.intercept = lambda request: (503, b"")
    with pytest.raises(OSError, match="HTTP status 503"):
        open_bucket(URL).create("chain/part", b"data")
    assert 1 < len(server.requests) <= 1 + object_storage.MAX_RETRIES


def test_request_to_a_silent_server_times_out(server: StubServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(object_storage, "REQUEST_SECONDS", 0.05)
    monkeypatch.setattr(object_storage, "RETRY_SECONDS", 0.01)
    finished = threading.Event()

    def hang(request: str) -> None:
        finished.wait(10)

    server.intercept = hang
    try:
        with pytest.raises(OSError, match="did not answer in time"):
            open_bucket(URL).names()
    finally:
        finished.set()


@pytest.mark.parametrize(
    ("code", "create_error", "read_error"),
    [
        ("BlobAlreadyExists", FileExistsError, OSError),
        ("BlobArchived", FileExistsError, ColdStorageError),
        ("BlobBeingRehydrated", FileExistsError, ColdStorageError),
        ("ConditionalRequestConflict", TransientError, TransientError),
        ("InvalidBucketState", OSError, OSError),
        ("ContainerBeingDeleted", FileNotFoundError, FileNotFoundError),
    ],
)
def test_status_409_means_that_the_name_is_taken_only_if_it_is(
    server: StubServer, code: str, create_error: type[OSError], read_error: type[OSError]
) -> None:
    bucket = open_bucket(URL)
    bucket.create("chain/part", b"data")
    conflict = (409, f"<Error><Code>{code}</Code></Error>".encode())
    server.intercept = lambda request: None if request.startswith("HEAD") else conflict
    with pytest.raises(create_error) as on_create:
        bucket.create("chain/part", b"data")
    with pytest.raises(read_error) as on_read:
        list(bucket.read("chain/part"))
    assert (on_create.type, on_read.type) == (create_error, read_error)


@pytest.mark.parametrize("page", [b"<html><body>Sign in</body></html>", b"<html><meta charset=utf-8></html>"])
@pytest.mark.parametrize("status_of_objects", [200, 404])
def test_web_page_is_not_an_empty_archive(
    server: StubServer, tmp_path: Path, capsys: pytest.CaptureFixture[str], page: bytes, status_of_objects: int
) -> None:
    """[ACTOR-131] `--if-missing` fails, where it would otherwise let a node start empty."""
    server.intercept = lambda request: (200 if "list-type" in request else status_of_objects, page)
    assert main(["restore", URL, str(tmp_path / "new"), "--node-id", "n1", "--if-missing"]) != 0
    assert "answers like a web server" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("key", "folder"), [("shop//notes.txt", "shop//"), ("shop/../{notes}", "shop/../"), ("shop/a\tb", None)]
)
def test_foreign_key_that_breaks_listings_is_named(server: StubServer, key: str, folder: str | None) -> None:
    def list_key(request: str) -> Response:
        if folder and "delimiter" in request:
            item = f"<CommonPrefixes><Prefix>{folder}</Prefix></CommonPrefixes>"
        else:
            date = "<LastModified>2027-01-04T10:00:00Z</LastModified>"
            item = f"<Contents><Key>{key}</Key><Size>1</Size>{date}</Contents>"
        return 200, f"<ListBucketResult>{item}</ListBucketResult>".encode()

    server.intercept = list_key
    with pytest.raises(OSError, match="delete or move") as raised:
        open_bucket(URL).names()
    assert repr(key) in str(raised.value)


@pytest.mark.parametrize(
    ("response", "advice"),
    [
        ((403, b"<Error><Code>AccessDenied</Code></Error>"), "access was denied"),
        (
            (400, b"<Error><Code>InvalidRequest</Code><Message>with Object Lock parameters</Message></Error>"),
            "set AWS_CHECKSUM_ALGORITHM=SHA256",
        ),
        (None, "ignores conditional writes"),
    ],
)
async def test_new_cluster_refuses_a_bucket_that_cannot_hold_its_backups(
    server: StubServer, tmp_path: Path, response: Response | None, advice: str
) -> None:
    """[ACTOR-130] The refusal says what to change, and leaves the data directory untouched."""
    server.intercept = lambda request: response if request.startswith("PUT") else None
    with pytest.raises(casty.UnusableStorageError, match=advice):
        async with casty.embedded(tmp_path / "data", lambda system: None, archive=URL):
            pass
    assert not (tmp_path / "data").exists()


@pytest.mark.extended
async def test_node_archives_nothing_in_a_server_that_ignores_conditional_writes(
    server: StubServer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """An existing node backs up nothing to an S3 server that ignores conditional writes, and logs why.

    Two writers could overwrite each other's files there. The node uploads only the probes that detect this.
    """
    async with casty.embedded(tmp_path, lambda system: None):
        pass
    async with casty.embedded(tmp_path, lambda system: None, archive=URL), asyncio.timeout(30):
        while "conditional writes" not in caplog.text:
            await asyncio.sleep(0.02)
    written = [request for request in server.requests if request.startswith("PUT")]
    assert written
    assert all("probe" in request for request in written)
