"""A closed client is cyclic garbage until the next full collection, so it must be small."""

import tracemalloc

import casty


def test_a_client_allocates_no_large_buffers_in_advance() -> None:
    casty.connect(["127.0.0.1:8001"])  # the first one also fills caches
    tracemalloc.start()
    try:
        client = casty.connect(["127.0.0.1:8001"])
        size, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert client.leader_id is None
    assert size < 1 << 20
