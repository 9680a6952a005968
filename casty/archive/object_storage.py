"""An archive in S3, Google Cloud Storage or Azure Blob Storage, accessed through obstore.

The credentials come from the provider's environment variables, and must never reach a log. obstore's errors
quote signed URLs and response bodies, and S3 repeats the access key and the session token in some responses.
This module therefore never quotes or chains such an error. It recognizes the cause, and writes its own message.
"""

import contextlib
import os
import re
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from typing import Final

lazy from obstore.exceptions import AlreadyExistsError, InvalidPathError
lazy from obstore.store import ObjectStore

from casty.archive.outages import TRANSIENT_STATUSES, NoResponseError, ReadRetrier, TransientError

REQUEST_SECONDS: Final = 60.0
"""The time limit of one request, including the transfer of its body."""
CONNECT_SECONDS: Final = 5.0
MAX_RETRIES: Final = 3
RETRY_SECONDS: Final = 15.0
"""No retry starts later than this after the first attempt. Waiting out a longer outage is the caller's job."""
TRANSFER_BYTES: Final = 8 << 20
"""The size of each request of a large download."""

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
_WEB_PAGE: Final = "the endpoint answers like a web server, not like object storage; check it, and any proxy"
_NEEDS_CHECKSUM: Final = "the bucket has Object Lock, which needs checksums; set AWS_CHECKSUM_ALGORITHM=SHA256"

_NEVER_STORED: Final = "probe/never-stored"
"""A name for which object storage must report an error."""

_COLD_CODES: Final = ("InvalidObjectState", "BlobArchived", "BlobBeingRehydrated")
"""The codes of S3 and Azure for an object in cold storage. Google's coldest class stays readable."""
_RACE_CODES: Final = ("ConditionalRequestConflict", "OperationAborted")
"""The codes with which S3 refuses a request because of a concurrent one. They ask for a retry."""
_MISSING_BUCKET_CODES: Final = ("NoSuchBucket", "ContainerNotFound", "ContainerBeingDeleted")
_ADVICE_BY_CODE: Final = {
    **dict.fromkeys(_MISSING_BUCKET_CODES, _NO_BUCKET),
    **dict.fromkeys(_COLD_CODES, "the object is in cold storage, and must be retrieved before it can be read"),
    **dict.fromkeys(_RACE_CODES, "another request for the same object was in progress"),
    "InvalidAccessKeyId": _BAD_CREDENTIALS,
    "SignatureDoesNotMatch": _BAD_CREDENTIALS,
    "InvalidToken": _BAD_CREDENTIALS,
    "AuthenticationFailed": _BAD_CREDENTIALS,
    "ExpiredToken": "the credentials have expired; renew them",
    "AccessDenied": _DENIED,
    "ContainerDisabled": "the container has been disabled; ask its administrator",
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
    "InvalidListResponse": _WEB_PAGE,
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


class InvalidKeyError(OSError):
    """Raised if a listing fails because someone else has stored a key that obstore cannot represent."""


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
        """Store an object in one request. Raise FileExistsError if the name is taken.

        The name may have been taken by this very call, if a response was lost and the request was retried.
        """
        self._request("create", name, partial(self._store.put, name, data, mode="create"))

    def read(self, name: str) -> Iterator[bytes]:
        """Yield an object's contents. Raise FileNotFoundError if it does not exist."""
        size = self._fetch("read", name, partial(self._store.head, name))["size"]
        # A single request for a large object would exceed the time limit.
        for start in range(0, size, TRANSFER_BYTES):
            end = min(size, start + TRANSFER_BYTES)
            yield bytes(self._fetch("read", name, partial(self._store.get_range, name, start=start, end=end)))

    def names(self, folder: str = "") -> list[str]:
        """Return the sorted names of the objects and folders in a folder."""
        try:
            # One overload of this method returns a type from arro3, which is not installed.
            found = self._fetch("list", folder, lambda: self._store.list_with_delimiter(folder or None))  # pyright: ignore[reportUnknownMemberType]
        except InvalidKeyError:
            # That error has the key only up to its next slash. A recursive listing fails with the whole key.
            self._fetch("list", folder, partial(self._list_first_keys, folder))
            raise
        paths = [*found["common_prefixes"], *(each["path"] for each in found["objects"])]
        if not paths:
            self._require_object_storage()
        return sorted(path.rpartition("/")[2] for path in paths)

    def _list_first_keys(self, folder: str) -> None:
        next(iter(self._store.list(folder or None, chunk_size=1000)), None)  # pyright: ignore[reportUnknownMemberType]

    def _require_object_storage(self) -> None:
        """Raise OSError unless the server reports a missing object as object storage does.

        obstore takes any well-formed XML for an empty listing, even a web page. A node that has lost its disk
        would then conclude that it has no backup.
        """
        try:
            self._fetch("read", _NEVER_STORED, partial(self._store.get, _NEVER_STORED))
        except FileNotFoundError, PermissionError:  # credentials that may only list get a denial
            return
        raise OSError(f"cannot list {self._url}/: {_WEB_PAGE}")

    def discard(self, name: str) -> None:
        """Delete one object, if it exists."""
        with contextlib.suppress(FileNotFoundError):
            self._request("remove", name, partial(self._store.delete, name))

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

        `verb` and `name` say what the request does, as in "cannot read URL/NAME".
        """
        try:
            return call()
        except BaseException as error:
            if not _is_failure(error):
                raise
            error_class, reason = _diagnose(error, self._provider, is_create=verb == "create")
        # Unlike `raise ... from None`, raising outside the handler leaves no reference to the original error.
        raise error_class(f"cannot {verb} {self._url}/{name}: {reason}")


def _open_store(url: str, provider: str) -> ObjectStore:
    """Create obstore's client for a valid URL. This sends no request."""
    try:
        from obstore.store import from_url  # noqa: PLC0415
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


def _diagnose(error: BaseException, provider: str, *, is_create: bool) -> tuple[type[OSError], str]:
    """Return the OSError subclass and the message with which to report an error of the obstore library.

    The error's text may contain credentials, so the message quotes only an HTTP status or a listed key.
    """
    if _is_panic(error):
        return OSError, _BAD_SETTINGS.format(provider)
    text = str(error)
    if isinstance(error, InvalidPathError):
        return InvalidKeyError, _describe_invalid_key(text)

    # A bulk deletion reports a code for each object, in a response that succeeds as a whole.
    codes = re.findall(r"(?:<Code>|\(code: )(\w+)", text)
    code = next((each for each in codes if each in _ADVICE_BY_CODE), None)
    match = re.search(r"status code: (\d{3})\b", text)
    status = int(match[1]) if match else None
    # obstore raises AlreadyExistsError for a failed condition, but also for every status 409, with any code.
    is_other_conflict = status == 409 and not set(codes) <= {"BlobAlreadyExists", *_COLD_CODES}
    if is_create and isinstance(error, AlreadyExistsError) and not is_other_conflict:
        return FileExistsError, "the name is taken"

    phrase = next((each for each in _ADVICE_BY_PHRASE if each in text), "")
    is_web_page = status in (404, 405) and "<html" in text.lower()
    is_missing = isinstance(error, FileNotFoundError) and not is_web_page
    is_denied = status in (401, 403)

    if code is not None:
        reason = f"{code}: {_ADVICE_BY_CODE[code]}"
    elif is_web_page:
        reason = _WEB_PAGE
    elif is_missing:
        reason = "the object or its bucket does not exist"
    elif status == 400 and "Object Lock" in text:
        reason = _NEEDS_CHECKSUM
    elif phrase:
        reason = _ADVICE_BY_PHRASE[phrase]
    elif is_denied:
        reason = _DENIED
    elif status is not None:
        reason = "the server reported an error"
    else:
        reason = f"obstore raised {type(error).__name__}; check that the endpoint is object storage"
    reason = reason.format(provider)
    if status is not None:
        reason += f" (HTTP status {status})"

    if is_missing or code in _MISSING_BUCKET_CODES:
        return FileNotFoundError, reason
    if code in _COLD_CODES:
        return ColdStorageError, reason
    if is_denied or code == "AccessDenied":
        return PermissionError, reason
    if status in TRANSIENT_STATUSES or code in _RACE_CODES:
        return TransientError, reason
    if status is None and phrase in _NETWORK_ADVICE_BY_PHRASE:
        return NoResponseError, reason
    return OSError, reason


def _describe_invalid_key(text: str) -> str:
    """Name the key in the text of obstore's InvalidPathError, and say what to do about it."""
    match = re.search(r'Path "(.*?)"(?: contained |: Encountered )', text, re.DOTALL)
    key = f"the key {match[1]!r}" if match else "a key"
    return (
        f"the bucket has {key}, which Casty did not create; delete or move that object, because a key with "
        "'//', a folder '.' or '..', or a control code makes listings fail"
    )
