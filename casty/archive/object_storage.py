"""An archive in S3, Google Cloud Storage or Azure Blob Storage, accessed through obstore.

The credentials come from the provider's environment variables, and must never reach a log. obstore's errors
quote signed URLs and response bodies, and S3 repeats the access key and the session token in some responses.
This module therefore never quotes or chains such an error. It recognizes the cause, and writes its own message.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Final

from casty.archive.outages import TRANSIENT_STATUSES, NoResponseError, ReadRetrier, TransientError

if TYPE_CHECKING:
    from obstore.store import ObjectStore

REQUEST_SECONDS: Final = 60.0
"""The time limit of one request, including the transfer of its body."""
CONNECT_SECONDS: Final = 5.0
MAX_RETRIES: Final = 3
RETRY_SECONDS: Final = 15.0
"""No retry starts later than this after the first attempt. Waiting out a longer outage is the caller's job."""
TRANSFER_BYTES: Final = 8 << 20
"""The size of each request of a large transfer. S3 allows 10,000 of them in one upload."""
MAX_CONCURRENT_TRANSFERS: Final = 2

_SCHEMES: Final = {"s3": "AWS", "gs": "GOOGLE", "az": "AZURE"}
"""The supported URL schemes, each with the prefix of its provider's environment variables."""
_EXPECTED_URL: Final = "s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX"
_USE_ENDPOINT: Final = (
    "a web server is not object storage; for an S3-compatible server, use s3://BUCKET/PREFIX "
    "and put its address in AWS_ENDPOINT_URL"
)
_REFUSED_SCHEMES: Final = {
    "file": "give the path of the directory without file://",
    "memory": f"it would be lost when the process exits; use a directory, {_EXPECTED_URL}",
    "http": _USE_ENDPOINT,
    "https": _USE_ENDPOINT,
}

# In the following advice, {0} stands for the prefix of the provider's environment variables.
_NO_BUCKET: Final = "the bucket does not exist; create it, or correct the URL"
_BAD_CREDENTIALS: Final = "the credentials were rejected; check the {0}_* environment variables"
# Some servers deny a write to a missing bucket, instead of saying that it is missing.
_DENIED: Final = "access was denied; check that the bucket exists, and that the {0}_* credentials may use it"
_NO_CREDENTIALS: Final = (
    "there are no credentials in the {0}_* environment variables, and the machine's metadata service gave none"
)
_WRONG_REGION: Final = "the bucket may be in another region; check {0}_REGION"
_BAD_SETTINGS: Final = (
    "a setting is missing or malformed; check the {0}_* environment variables, also for trailing newlines"
)

_MISSING_BUCKET_CODES: Final = ("NoSuchBucket", "ContainerNotFound")
_ADVICE_BY_CODE: Final = {
    **dict.fromkeys(_MISSING_BUCKET_CODES, _NO_BUCKET),
    "InvalidAccessKeyId": _BAD_CREDENTIALS,
    "SignatureDoesNotMatch": _BAD_CREDENTIALS,
    "InvalidToken": _BAD_CREDENTIALS,
    "AuthenticationFailed": _BAD_CREDENTIALS,
    "ExpiredToken": "the credentials have expired; renew them",
    "AccessDenied": _DENIED,
    "InvalidObjectState": "the object is in cold storage, and must be retrieved before it can be read",
    "AuthorizationHeaderMalformed": _WRONG_REGION,
    "RequestTimeTooSkewed": "this machine's clock differs too much from the server's; synchronize it",
    "NotImplemented": "the server lacks a feature that the archive needs, such as conditional writes",
    "SlowDown": "the server is throttling requests",
}
"""Advice for the error codes in a response. Other codes are not shown, because they could contain anything."""

_SETTINGS_ADVICE_BY_PHRASE: Final = {
    "169.254.169.254": _NO_CREDENTIALS,
    "metadata.google.internal": _NO_CREDENTIALS,
    "BadScheme": "the endpoint does not use HTTPS; if that is intended, set {0}_ALLOW_HTTP=true",
    "BareRedirect": _WRONG_REGION,
    "InvalidCertificate": "the server's TLS certificate is not valid here; name its authority in SSL_CERT_FILE",
}
_NETWORK_ADVICE_BY_PHRASE: Final = {
    "kind: Timeout": "the server did not answer in time",
    "ConnectionRefused": "the server refused the connection; check that it is running, and the endpoint",
    "dns error": "the server's name could not be resolved; check the endpoint and the region",
    "kind: Connect": "the server could not be reached; check the network and the endpoint",
    "HttpError": "the connection to the server failed",
}
_ADVICE_BY_PHRASE: Final = _SETTINGS_ADVICE_BY_PHRASE | _NETWORK_ADVICE_BY_PHRASE
"""Advice for the failures that obstore distinguishes only in its text. The first match applies."""


class ColdStorageError(PermissionError):
    """Raised for an object in cold storage. Unlike other denials, this lasts, and concerns only that object."""


def check_url(url: str) -> None:
    """Check that a URL names a place in object storage, and has no credentials.

    Raises:
        ValueError: The URL cannot be used. The message does not repeat it, because it may contain a secret.
    """
    scheme, _, location = url.partition("://")
    if any(character in location for character in "@?#"):
        raise ValueError(
            "the archive's URL must not contain credentials or options (it has '@', '?' or '#'); set them in "
            "the environment, for example as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    if scheme in _REFUSED_SCHEMES:
        raise ValueError(f"the archive's URL cannot start with {scheme}://: {_REFUSED_SCHEMES[scheme]}")
    if scheme not in _SCHEMES:
        raise ValueError(f"the archive's URL has an unknown scheme; expected a directory, {_EXPECTED_URL}")
    bucket, *folders = location.removesuffix("/").split("/")
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]*", bucket):
        raise ValueError(
            f"the archive's URL has no valid bucket name; expected {_EXPECTED_URL}, with the server's "
            "address and the credentials in the environment"
        )
    if any(folder in ("", ".", "..") or not folder.isprintable() for folder in folders):
        raise ValueError("the prefix in the archive's URL must not contain '//', '.', '..' or control codes")


class ObjectStorage:
    """A `Bucket` in S3, Google Cloud Storage or Azure Blob Storage.

    Every method blocks, and reports a failure as an `OSError` that is safe to log. A write that fails may still
    have taken effect, because its response can be lost.

    Args:
        url: `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX` or `az://CONTAINER/PREFIX`. The prefix is optional.
        retrier: Makes reads and listings wait for a short outage to end.

    Raises:
        ValueError: The URL or the provider's environment variables are invalid, or obstore is not installed.
    """

    def __init__(self, url: str, retrier: ReadRetrier | None = None) -> None:
        check_url(url)
        self._retrier = retrier
        self._url = url.removesuffix("/")
        self._provider = _SCHEMES[url.partition("://")[0]]
        self._store = _open_store(self._url, self._provider)

    def create(self, name: str, data: bytes) -> None:
        """Store a small object. Raise FileExistsError if the name is taken.

        The name may have been taken by this very call, if a response was lost and the request was retried.
        """
        self._request("create", name, partial(self._store.put, name, data, mode="create"))

    def upload(self, name: str, chunks: Iterable[bytes]) -> None:
        """Store a large object in a multipart upload. Abort it if a request fails or `chunks` raises.

        `chunks` runs inside obstore, which is not reentrant, so it must not use object storage itself.
        """
        source_errors: list[BaseException] = []

        def read_source() -> Iterator[bytes]:
            try:
                yield from chunks
            except GeneratorExit:
                raise
            except BaseException as error:
                source_errors.append(error)
                raise

        def put() -> None:
            try:
                self._store.put(
                    name, read_source(), chunk_size=TRANSFER_BYTES, max_concurrency=MAX_CONCURRENT_TRANSFERS
                )
            except BaseException:
                # The caller's own error must arrive unchanged, even if aborting the upload has failed too.
                if not source_errors:
                    raise

        self._request("upload", name, put)
        if source_errors:
            raise source_errors.pop()

    def read(self, name: str) -> Iterator[bytes]:
        """Yield an object's contents. Raise FileNotFoundError if it does not exist."""
        size = self._fetch("read", name, partial(self._store.head, name))["size"]
        # A single request for a large object would exceed the time limit.
        for start in range(0, size, TRANSFER_BYTES):
            end = min(size, start + TRANSFER_BYTES)
            yield bytes(self._fetch("read", name, partial(self._store.get_range, name, start=start, end=end)))

    def names(self, folder: str = "") -> list[str]:
        """Return the sorted names of the objects and folders in a folder."""
        # One overload of this method returns a type from arro3, which is not installed.
        found = self._fetch("list", folder, lambda: self._store.list_with_delimiter(folder or None))  # pyright: ignore[reportUnknownMemberType]
        paths = [*found["common_prefixes"], *(each["path"] for each in found["objects"])]
        return sorted(path.rpartition("/")[2] for path in paths)

    def remove(self, folder: str) -> None:
        """Delete all objects in a folder, beginning with the one whose name sorts first."""
        paths = [f"{folder}/{name}" for name in self.names(folder)]
        # A bulk deletion has no order, so the first object gets a request of its own.
        for batch in (paths[:1], paths[1:]):
            if batch:
                self._request("remove", folder, partial(self._store.delete, batch))

    def _fetch[T](self, verb: str, name: str, call: Callable[[], T]) -> T:
        """Send a request that changes nothing, and is therefore safe to retry. See `_request`."""
        request = partial(self._request, verb, name, call)
        if self._retrier is None:
            return request()
        return self._retrier.run(request)

    def _request[T](self, verb: str, name: str, call: Callable[[], T]) -> T:
        """Return the result of `call`, a request to obstore, or raise an OSError that holds no credentials.

        `verb` and `name` are only for the error's message, as in "cannot read URL/NAME".
        """
        try:
            return call()
        except BaseException as error:
            if not _is_failure(error):
                raise
            error_class, reason = _diagnose(error)
        # Unlike `raise ... from None`, raising outside the handler leaves no reference to the original error.
        raise error_class(f"cannot {verb} {self._url}/{name}: {reason.format(self._provider)}")


def _open_store(url: str, provider: str) -> ObjectStore:
    """Create obstore's client for a valid URL. This sends no request."""
    try:
        from obstore.store import from_url
    except ImportError as error:
        raise ValueError(
            f"the archive {url} needs the package obstore, which is Casty's extra `archive`; "
            "run `pip install obstore`"
        ) from error

    # Once it is given any client option, obstore no longer takes this one from the environment.
    allow_http = os.environ.get(f"{provider}_ALLOW_HTTP", "").lower() in ("1", "true", "on", "yes", "y")
    try:
        return from_url(
            url,
            client_options={
                "allow_http": allow_http,
                "connect_timeout": timedelta(seconds=CONNECT_SECONDS),
                "timeout": timedelta(seconds=REQUEST_SECONDS),
            },
            retry_config={"max_retries": MAX_RETRIES, "retry_timeout": timedelta(seconds=RETRY_SECONDS)},
        )
    except BaseException as error:
        if not _is_failure(error):
            raise
    raise ValueError(f"cannot open the archive {url}: {_BAD_SETTINGS.format(provider)}")


def _is_failure(error: BaseException) -> bool:
    """Return whether an exception from the obstore library is a failure, rather than Ctrl-C or the like."""
    return isinstance(error, Exception) or _is_panic(error)


def _is_panic(error: BaseException) -> bool:
    """Return whether an error is a Rust panic. Its class cannot be imported, so this compares the name.

    obstore panics if an endpoint or an access key has a character that HTTP forbids, such as a newline.
    """
    return type(error).__name__ == "PanicException"


def _diagnose(error: BaseException) -> tuple[type[OSError], str]:
    """Return the OSError subclass and the message with which to report an error of the obstore library.

    The message never quotes the error's text, which may contain credentials, apart from an HTTP status.
    """
    from obstore.exceptions import AlreadyExistsError

    if _is_panic(error):
        return OSError, _BAD_SETTINGS
    if isinstance(error, AlreadyExistsError):
        return FileExistsError, "the name is taken"

    text = str(error)
    # A bulk deletion reports a code for each object, in a response that succeeds as a whole.
    codes = re.findall(r"(?:<Code>|\(code: )(\w+)", text)
    code = next((each for each in codes if each in _ADVICE_BY_CODE), None)
    status = re.search(r"status code: (\d{3})\b", text)
    is_denied = status is not None and status[1] in ("401", "403")
    phrase = next((each for each in _ADVICE_BY_PHRASE if each in text), "")

    if code is not None:
        reason = f"{code}: {_ADVICE_BY_CODE[code]}"
    elif isinstance(error, FileNotFoundError):
        reason = "the object or its bucket does not exist"
    else:
        if is_denied:
            fallback = _DENIED
        elif status is not None:
            fallback = "the server reported an error"
        else:
            fallback = f"obstore raised {type(error).__name__}; check that the endpoint is object storage"
        reason = _ADVICE_BY_PHRASE.get(phrase, fallback)
    if status is not None:
        reason += f" (HTTP status {status[1]})"

    if isinstance(error, FileNotFoundError) or code in _MISSING_BUCKET_CODES:
        return FileNotFoundError, reason
    if code == "InvalidObjectState":
        return ColdStorageError, reason
    if is_denied or code == "AccessDenied":
        return PermissionError, reason
    if status is not None and int(status[1]) in TRANSIENT_STATUSES:
        return TransientError, reason
    if status is None and phrase in _NETWORK_ADVICE_BY_PHRASE:
        return NoResponseError, reason
    return OSError, reason
