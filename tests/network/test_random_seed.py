"""`random_seed`: which random numbers repeat, and which never do."""

import signal
from random import Random

import pytest

from casty import DistributedActorSystem
from casty.base.platform import seeded
from casty.cli.arguments import parse
from casty.cli.node import run as launch
from casty.network import address_book as book
from casty.node.options import random_from
from tests.cluster.harness import Recorder, node, until
from tests.network.inside import address_book_of, node_of
from tests.raft_host.inside import core_of
from tests.support.peers import Listener


def draws(rng: Random) -> list[int]:
    return [rng.randint(1000, 2000) for _ in range(20)]


def test_a_seed_repeats_the_numbers_of_one_node_and_one_purpose() -> None:
    """Nodes that share a seed draw different numbers, so they do not start elections in lockstep."""
    first = draws(random_from(7, "n1", "elections"))
    assert draws(random_from(7, "n1", "elections")) == first
    others = [
        random_from(8, "n1", "elections"),
        random_from(7, "n2", "elections"),
        random_from(7, "n1", "attempts"),
    ]
    assert all(draws(other) != first for other in [*others, random_from(None, "n1", "elections")])


def test_identities_never_repeat() -> None:
    """FORM-1, FORM-6: Random bytes ignore the seed, so two clusters with the same seed get different ids."""
    assert random_from(7, "n1", "elections").randbytes(16) != random_from(7, "n1", "elections").randbytes(16)


async def test_a_cluster_id_never_repeats_for_any_seed() -> None:
    """FORM-6."""

    async def cluster_id() -> bytes:
        with seeded(7):
            alone = node(size=1, node_id="n1")
        async with alone:
            Recorder(alone)
            await alone.wait_ready()
            configuration = core_of(alone).configuration
            assert configuration is not None
            return configuration.cluster_id

    assert await cluster_id() != await cluster_id()


class ElectionTimeoutProbe:
    """A startup hook that records the node's first election timeout and then terminates the node."""

    def __init__(self) -> None:
        self.timeout_ms = 0.0

    async def prepare(self, system: DistributedActorSystem) -> None:
        deadline = core_of(system).deadline
        assert deadline is not None
        self.timeout_ms = deadline - node_of(system).loop.time() * 1000
        signal.raise_signal(signal.SIGINT)


@pytest.mark.parametrize("given", ["--random-seed", "CASTY_RANDOM_SEED"])
def test_election_timeouts_depend_on_the_seed(given: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """LAUNCH-1, ELECT-1: The seed can come from the command line or from the environment."""
    arguments = [
        "node",
        "--node-id",
        "n1",
        "--expected-cluster-size",
        "1",
        "--election-timeout",
        "1000",
        "--log-level",
        "error",
    ]
    if given == "--random-seed":
        arguments += ["--random-seed", "7"]
    else:
        monkeypatch.setenv(given, "7")
    probe = ElectionTimeoutProbe()
    assert launch.run_node(parse(arguments), probe.prepare) == 0
    drawn = random_from(7, "n1", "elections").randint(1_000_000, 2_000_000)
    assert drawn - 20_000 < probe.timeout_ms <= drawn


async def test_pauses_between_attempts_depend_on_the_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    """PEER-2: The backoff's jitter comes from the seed, so that a run can be reproduced."""
    monkeypatch.setattr(book, "BACKOFF_MIN", 1_000_000)
    monkeypatch.setattr(book, "BACKOFF_MAX", 1_000_000)
    monkeypatch.setattr(book, "SEED_BACKOFF_MAX", 1_000_000)
    async with Listener() as absent:
        await absent.stop_listening()
        with seeded(7):
            alone = node(absent.address, node_id="n1")
        async with alone:
            await until(lambda: (address_book_of(alone).next_due() or 0) > node_of(alone).loop.time() + 1000)
            waits = (address_book_of(alone).next_due() or 0) - node_of(alone).loop.time()
    drawn = 1_000_000 * random_from(7, "n1", "attempts").uniform(0.5, 1.0)
    assert drawn - 20 < waits <= drawn
