"""Steps that fill the log of a live cluster with many writes."""

from typing import Final

from conformance.harness.cluster import Cluster
from conformance.harness.peer.client import Client
from conformance.outcome import ExpectationFailed

NIGHTLY: Final = ("nightly",)
WINDOW: Final = 64
"""The maximum number of writes that are in flight at the same time."""


async def put_many(cluster: Cluster, count: int, value: bytes, *, keys: int) -> None:
    """Write `value` to the cluster `count` times, spread over `keys` keys, with many requests in flight.

    If the leader changes, the latest batch of writes is sent again, so more than `count` may take effect.

    Raises:
        ExpectationFailed: A write was rejected for a reason other than a change of leader.
    """
    left = count
    while left > 0:
        _, leader = await cluster.leader()
        client = await cluster.client(leader)
        while left > 0 and await _put_window(client, min(WINDOW, left), value, keys):
            left -= WINDOW


async def _put_window(client: Client, count: int, value: bytes, keys: int) -> bool:
    """Send `count` writes of `value` at once, spread over `keys` keys, and return whether all succeeded.

    False means that the node may no longer lead. Any other rejection fails the case.
    """
    puts = [{"op": "put", "key": f"k{at % keys}", "value": value} for at in range(count)]
    asks = [client.send_ask("$kv", put) for put in puts]
    answers = [await client.kv_answer(id) for id in asks]
    for answer in answers:
        if not answer["ok"] and answer["code"] not in ("not_leader", "uncertain"):
            raise ExpectationFailed("$kv to answer put with ok, not_leader or uncertain", repr(answer))
    return all(answer["ok"] for answer in answers)
