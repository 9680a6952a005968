"""Reads the head of an HTTP/1 request (RFC 9112). The monitoring port has no use for a request's content."""

import asyncio
import re
from http import HTTPStatus
from typing import Final, NamedTuple

from casty.base.text import shown

HEAD_BYTES_MAX: Final = 32 << 10

_TOKEN: Final = r"[-!#$%&'*+.^_`|~0-9A-Za-z]+"
_REQUEST_LINE: Final = re.compile(rf"({_TOKEN}) ([^\0- \x7f]+) HTTP/([0-9])\.[0-9]")
_FIELD: Final = re.compile(rf"({_TOKEN}):([^\0\r]*)")
_ABSOLUTE_FORM: Final = re.compile(r"https?://([^/?]+)(.*)", re.IGNORECASE)
_AUTHORITY: Final = re.compile(r"(\[[-\w.:%~]+\]|[-\w.%~!$&'()*+,;=]*)(?::[0-9]*)?", re.ASCII)
_END_OF_HEAD: Final = re.compile(rb"\n\r?\n")


class Request(NamedTuple):
    method: str
    target: str
    """The path and the query, even if the client sent a whole URL."""
    host: str | None
    """The host that the client addressed, without the port, or None if it named none."""


class BadRequestError(Exception):
    """A request is malformed or too large. `status` is the status to answer with."""

    def __init__(self, text: str, status: HTTPStatus = HTTPStatus.BAD_REQUEST) -> None:
        super().__init__(text)
        self.status = status


async def read_head(reader: asyncio.StreamReader) -> bytes:
    """Return a request up to the empty line after its fields, or its beginning if it exceeds the limit.

    Raises EOFError if the client closes the connection first.
    """
    head = bytearray()
    while len(head) <= HEAD_BYTES_MAX:
        searched = max(0, len(head) - 2)
        data = await reader.read(HEAD_BYTES_MAX + 1 - len(head))
        if not data:
            raise EOFError
        head += data if head else data.lstrip(b"\r\n")  # §2.2: empty lines may precede the request
        if end := _END_OF_HEAD.search(head, searched):
            return bytes(head[: end.end()])
    return bytes(head)


def parse(head: bytes) -> Request:
    """Parse what `read_head` has returned. Raise BadRequestError if it is not an acceptable request."""
    first, *lines = [line.removesuffix("\r") for line in head.decode("latin-1").split("\n")]
    if len(head) > HEAD_BYTES_MAX:
        if not lines:
            text = f"the request line exceeds {HEAD_BYTES_MAX:,} bytes; use a shorter URL"
            raise BadRequestError(text, HTTPStatus.REQUEST_URI_TOO_LONG)
        text = f"the request's headers exceed {HEAD_BYTES_MAX:,} bytes; delete the cookies for this host"
        raise BadRequestError(text, HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)
    request_line = _REQUEST_LINE.fullmatch(first)
    if request_line is None:
        raise BadRequestError(f"expected a line such as 'GET /livez HTTP/1.1', got {shown(first)}")
    method, target, major_version = request_line.groups()
    if major_version != "1":
        text = f"this port does not speak HTTP/{major_version}; use HTTP/1.1"
        raise BadRequestError(text, HTTPStatus.HTTP_VERSION_NOT_SUPPORTED)
    fields = _parse_fields(lines[:-2])
    _check_framing(fields)
    hosts = fields.get("host", [])
    if len(hosts) > 1:  # §3.2
        raise BadRequestError(f"expected one Host header, got {len(hosts)}")
    host = _host_in(hosts[0]) if hosts else None
    if url := _ABSOLUTE_FORM.fullmatch(target):  # §3.2.2: the URL's host overrides the header
        return Request(method, "/" + url[2].removeprefix("/"), _host_in(url[1]))
    if not target.startswith("/") and method not in ("OPTIONS", "CONNECT"):  # these have forms of their own
        raise BadRequestError(f"expected a path or an http URL, got {shown(target)}")
    return Request(method, target, host)


def _parse_fields(lines: list[str]) -> dict[str, list[str]]:
    """Return the values of each field, by its name in lower case."""
    fields: dict[str, list[str]] = {}
    for line in lines:
        # Skipping a folded line, or one with a space before its colon, could hide a Host header (§5.1, §5.2).
        field = _FIELD.fullmatch(line)
        if field is None:
            raise BadRequestError(f"expected a header of the form 'Name: value', got {shown(line)}")
        fields.setdefault(field[1].lower(), []).append(field[2].strip(" \t"))
    return fields


def _check_framing(fields: dict[str, list[str]]) -> None:
    """Refuse a request whose content has no definite length (§6.3)."""
    if "transfer-encoding" in fields:
        codings = ",".join(fields["transfer-encoding"])
        if codings.rpartition(",")[2].strip().lower() != "chunked":
            raise BadRequestError(f"expected a Transfer-Encoding that ends in chunked, got {shown(codings)}")
    elif "content-length" in fields:
        lengths = ",".join(fields["content-length"])
        length, *others = {each.strip() for each in lengths.split(",")}
        if others or not length.isdecimal():
            raise BadRequestError(f"expected one number as the Content-Length, got {shown(lengths)}")


def _host_in(authority: str) -> str:
    found = _AUTHORITY.fullmatch(authority)
    if found is None:
        raise BadRequestError(f"expected a host with an optional port, got {shown(authority)}")
    return found[1]
