"""How the HTTP port reads valid, malformed and oversized requests (RFC 9112)."""

import asyncio
from contextlib import closing

import pytest

from casty.monitoring.http_request import HEAD_BYTES_MAX, BadRequestError, Request, parse, read_head
from tests.cluster.harness import node, within
from tests.monitoring.http_client import request

LIVEZ = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n"


async def parsed(data: bytes, piece_bytes: int = 1 << 20) -> Request:
    reader = asyncio.StreamReader()
    reading = asyncio.create_task(read_head(reader))
    for start in range(0, len(data), piece_bytes):
        reader.feed_data(data[start : start + piece_bytes])
        await asyncio.sleep(0)
    reader.feed_eof()
    return parse(await reading)


@pytest.mark.parametrize("piece_bytes", [1, 1000])
@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (LIVEZ + b"\r\n", ("GET", "/livez", "localhost")),
        (b"\r\n\r\n" + LIVEZ + b"\r\n", ("GET", "/livez", "localhost")),
        (b"GET /livez HTTP/1.1\nhOST:\t[::1]:80 \n\n", ("GET", "/livez", "[::1]")),
        (b"HEAD /livez?a=b HTTP/1.0\r\n\r\n", ("HEAD", "/livez?a=b", None)),
        (b"GET http://a:80/livez?a=b HTTP/1.1\r\nHost: b\r\n\r\n", ("GET", "/livez?a=b", "a")),
        (b"GET HTTP://a HTTP/1.1\r\nHost: a\r\n\r\n", ("GET", "/", "a")),
        (b"GET https://a?b HTTP/1.1\r\nHost: a\r\n\r\n", ("GET", "/?b", "a")),
        (b"OPTIONS * HTTP/1.1\r\nHost:\r\n\r\n", ("OPTIONS", "*", "")),
        (LIVEZ + b"Cookie: \xe9\x85\r\nContent-Length: 2, 2\r\n\r\n\r\n", ("GET", "/livez", "localhost")),
        (LIVEZ + b"Transfer-Encoding: gzip, Chunked\r\n\r\n0\r\n\r\n", ("GET", "/livez", "localhost")),
    ],
)
async def test_valid_request_is_read_however_it_is_split(data, expected, piece_bytes):
    assert await parsed(data, piece_bytes) == expected


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (b"GET /livez\r\n", 400),
        (b"GET /a b HTTP/1.1\r\n", 400),
        (b"GET livez HTTP/1.1\r\n", 400),
        (b"GET http:///livez HTTP/1.1\r\n", 400),
        (b"GET http://user@localhost/livez HTTP/1.1\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a b\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost : a\r\n", 400),
        (b"GET / HTTP/1.1\r\n Host: a\r\n", 400),
        (LIVEZ + b"Host: localhost\r\n", 400),
        (LIVEZ + b"Accept: a,\r\n b\r\n", 400),
        (LIVEZ + b"Accept: a\rb\r\n", 400),
        (LIVEZ + b"Content-Length: -1\r\n", 400),
        (LIVEZ + b"Content-Length: 1\r\nContent-Length: 2\r\n", 400),
        (LIVEZ + b"Transfer-Encoding: gzip\r\n", 400),
        (b"PRI * HTTP/2.0\r\n", 505),
        pytest.param(b"GET /" + b"x" * HEAD_BYTES_MAX + b" HTTP/1.1\r\n", 414, id="long URL"),
        pytest.param(LIVEZ + b"A: b\r\n" * HEAD_BYTES_MAX, 431, id="many headers"),
    ],
)
async def test_invalid_request_is_refused(data, status):
    with pytest.raises(BadRequestError) as refused:
        await parsed(data + b"\r\n")
    assert refused.value.status == status


@pytest.mark.event_loops
async def test_client_that_is_still_sending_gets_its_answer():
    """Closing the connection at once would reset it."""
    async with node(size=1) as system:
        port = await system.serve_http(0)
        for beginning, status in ((LIVEZ + b"Cookie: ", b"431"), (b"POST / HTTP/1.0\r\n\r\n", b"405")):
            reader, writer = await asyncio.open_connection(*port)
            with closing(writer):
                writer.write(beginning + b"x" * (8 << 20))
                await within(writer.drain())
                assert (await within(reader.read())).split()[1] == status


@pytest.mark.real_time
async def test_host_in_a_url_is_checked_instead_of_the_header():
    async with node(size=1) as system:
        port = await system.serve_http(0)
        own = await request(port, b"GET http://localhost/livez HTTP/1.1\r\nHost: other.example\r\n\r\n")
        foreign = await request(port, b"GET http://other.example/livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert [own.split()[1], foreign.split()[1]] == [b"200", b"421"]
