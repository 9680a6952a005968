"""Checks which of a node's HTTP pages reveal an actor's key."""

from casty import DistributedActorSystem
from casty.node.address import Address
from tests.monitoring.http_client import get

KEY = "ann@example.com"
PATHS = (
    *("/", "/livez", "/readyz", "/metrics", "/status", "/cluster", "/top", "/traffic", "/busy"),
    *("/browse?view=type&name=user", "/browse?view=failures"),
)


async def paths_with_key(port: Address) -> set[str]:
    answers = {path: await get(port, path) for path in PATHS}
    assert all(status != 500 for status, _ in answers.values())
    return {path.partition("?")[0] for path, (_, body) in answers.items() if KEY in body}


async def assert_key_needs_browsing(system: DistributedActorSystem, paths: set[str]) -> None:
    """Assert that the actor key `KEY` appears on at least the URL `paths` if served with `browse=True`.

    Without that option, it must appear on no page.
    """
    assert await paths_with_key(await system.serve_http(0, browse=True)) >= paths
    assert await paths_with_key(await system.serve_http(0)) == set()
