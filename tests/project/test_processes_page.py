"""The methods in "Processes of several steps" do what the guide to workflows says."""

import asyncio
from itertools import permutations
from types import SimpleNamespace

import pytest

from casty import ApplicationError, DistributedActorSystem
from casty.testing import Cluster
from tests.project.documents import RECIPES, blocks, namespace

pytestmark = pytest.mark.extended

BLOCKS = "trip", "fan_out"


class Provider:
    """A fake external service that acts once per idempotency key.

    Attributes:
        requests: The item of each distinct request, by idempotency key, in order of arrival.
        refused: Items whose requests fail.
        slow: Items whose requests get no answer while they are in this set.
    """

    def __init__(self) -> None:
        self.requests: dict[str, str | int] = {}
        self.refused: set[str | int] = set()
        self.slow: set[str | int] = set()

    @property
    def items(self) -> list[str | int]:
        return list(self.requests.values())

    async def book(self, step: str, traveler: str, *, idempotency_key: str) -> str:
        await self._handle(step, idempotency_key)
        return f"{step} for {traveler}"

    async def send_invoice(self, customer: int, *, idempotency_key: str) -> None:
        await self._handle(customer, idempotency_key)

    async def _handle(self, item: str | int, idempotency_key: str) -> None:
        self.requests[idempotency_key] = item
        while item in self.slow:  # Each node has its own event loop, so they cannot share an Event.
            await asyncio.sleep(1)
        if item in self.refused:
            raise ApplicationError("refused")


def load(block: str, provider: Provider) -> SimpleNamespace:
    """Run one recipe against `provider`, and return its names as attributes."""
    return SimpleNamespace(**namespace(blocks(RECIPES)[block][0], agency=provider, billing=provider))


async def test_a_deploy_that_inserts_a_step_repeats_no_booking(cluster: Cluster) -> None:
    agency = Provider()
    agency.slow = {"hotel"}
    guide = load("trip", agency)
    insured_trip = type("Trip", (guide.Trip,), {"STEPS": ("insurance", *guide.Trip.STEPS)})

    def new_setup(system: DistributedActorSystem) -> None:
        system.replicate("trip", insured_trip)
        system.worker(guide.Book, guide.book)

    trip = (await cluster.start(3, guide.setup)).ref("trip/rome")
    await trip.ask(guide.Submit("ann"))
    await trip.ask(guide.Decide(is_approved=True))
    await asyncio.sleep(1)
    assert agency.items == ["car", "hotel"]

    for node in ("n1", "n2", "n3"):
        await cluster.restart(node, new_setup)
    agency.slow.clear()
    await cluster.advance(minutes=5)
    assert await trip.ask(guide.Outcome()) == "booked"
    assert agency.items == ["car", "hotel", "insurance", "flight"]


async def test_a_trip_is_booked_once_in_any_order_of_messages(cluster: Cluster) -> None:
    """Try every order of a submission, its duplicate and a decision, including the decision first."""
    agency = Provider()
    guide = load("trip", agency)
    system = await cluster.start(1, guide.setup)
    messages = [guide.Submit("ann"), guide.Submit("ann"), guide.Decide(is_approved=True)]
    for number, order in enumerate(permutations(messages)):
        agency.requests.clear()
        trip = system.ref(f"trip/{number}")
        for message in order:
            await trip.ask(message)
        await cluster.advance(days=4)
        assert await trip.ask(guide.Outcome()) == "booked", order
        assert agency.items == ["car", "hotel", "flight"], order


async def test_a_trip_stops_when_it_is_rejected_expires_or_fails(cluster: Cluster) -> None:
    agency = Provider()
    agency.refused = {"hotel"}
    guide = load("trip", agency)
    system = await cluster.start(1, guide.setup)
    rejected, expired, failed = (system.ref(f"trip/{key}") for key in ("rejected", "expired", "failed"))
    await rejected.ask(guide.Decide(is_approved=False))
    await failed.ask(guide.Decide(is_approved=True))
    for trip in rejected, expired, failed:
        await trip.ask(guide.Submit("ann"))
    await cluster.advance(days=4)

    for trip in rejected, expired, failed:
        await trip.ask(guide.Decide(is_approved=True))
    await cluster.advance(minutes=1)
    assert await rejected.ask(guide.Outcome()) == "rejected"
    assert await expired.ask(guide.Outcome()) == "expired"
    assert await failed.ask(guide.Outcome()) == "could not book the hotel: refused"
    assert agency.items == ["car", "hotel"]


@pytest.mark.parametrize("customers", [250, pytest.param(10_000, marks=pytest.mark.slow)])
async def test_a_batch_enqueues_each_job_once_in_groups(cluster: Cluster, customers: int) -> None:
    billing = Provider()
    billing.slow = set(range(customers))
    billing.refused = {7}
    guide = load("fan_out", billing)
    batch = (await cluster.start(3, guide.setup)).ref("batch/january")
    await batch.ask(guide.Start(customers))
    await batch.ask(guide.Start(customers))
    await asyncio.sleep(1)
    # The three workers have room for three groups, so only the actor can be holding jobs back.
    assert set(billing.items) == set(range(guide.GROUP_SIZE))
    assert await batch.ask(guide.Report()) is None

    await cluster.kill(await cluster.leader())
    billing.slow.clear()
    await cluster.advance(minutes=10)
    assert await batch.ask(guide.Report()) == {7: "refused"}
    assert sorted(billing.items) == list(range(customers))


async def test_a_slow_job_does_not_hold_up_later_groups(cluster: Cluster) -> None:
    billing = Provider()
    billing.slow = {0}
    guide = load("fan_out", billing)
    customers = guide.GROUP_SIZE + 1
    batch = (await cluster.start(1, guide.setup)).ref("batch/january")
    await batch.ask(guide.Start(customers))
    await asyncio.sleep(5)
    assert sorted(billing.items) == list(range(customers))
    assert await batch.ask(guide.Report()) is None

    billing.slow.clear()
    await asyncio.sleep(2)
    assert await batch.ask(guide.Report()) == {}
