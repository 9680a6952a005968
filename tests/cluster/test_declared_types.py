"""Tests that a client can make a node construct only classes that the application declared (CLIENT-7)."""

import asyncio
from abc import ABC
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import casty
from casty import (
    Actor,
    ActorFailedError,
    ApplicationError,
    CastyError,
    Client,
    Context,
    DistributedActorSystem,
    Done,
    Failed,
    Job,
    JobContext,
    JobHandle,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Request,
    SerializationError,
    UnknownTypeError,
)
from casty.serialization.packing import array_of_packed, extension, pack, record_of_packed
from casty.testing import Cluster
from tests.cluster.harness import BOUND, CLUSTER, node
from tests.replicated.inside import RawClient
from tests.support.tls import authority

SETTINGS = f"{__name__}:Settings"

constructed: list[Settings] = []
tenant: ContextVar[Any] = ContextVar("tenant")


@dataclass(frozen=True)
class Settings:
    """A class that the application never declares, so no client may send it. It records each instance."""

    def __post_init__(self) -> None:
        constructed.append(self)


@dataclass(frozen=True)
class Forged:
    """A class that the tests send under the name of `Settings`, to make the receiver construct a `Settings`.

    The sender never constructs one itself, so any instance shows that the receiver did.
    """


class Command(ABC):  # noqa: B024 (it only groups the messages)
    pass


@dataclass(frozen=True)
class Note:
    text: str


@dataclass(frozen=True)
class Annotate(Command):
    note: Note


@dataclass(frozen=True)
class Store(Request[None]):
    value: Any


@dataclass(frozen=True)
class Start(Request[None]):
    pass


@dataclass(frozen=True)
class Report(Query[Any]):
    argument: Any = None


@dataclass(frozen=True)
class Export(Job[Any]):
    max_attempts = 1


@dataclass(frozen=True)
class Invoice:
    cents: int


@dataclass(frozen=True)
class Bill(Job[Invoice]):
    pass


class RefusedError(ApplicationError):
    pass


type Message = Store | Start | Report | Command | str | Done[Any] | Failed[Any]


class Shelf(ReplicatedActor[Message]):
    """A replicated actor that stores the messages and job outcomes that it receives.

    The query `Report` returns them, with its job's progress and the `tenant` context variable.
    """

    def __init__(self) -> None:
        self.seen: list[Any] = []
        self.job: JobHandle | None = None

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        match msg:
            case Report():
                progress = self.job.progress(object) if self.job else None
                ctx.reply({"seen": self.seen, "progress": progress, "tenant": tenant.get(None)})
            case Start():
                self.job = ctx.enqueue(Export())
            case "bill":
                ctx.enqueue(Bill())
            case Done(_, result):
                self.seen.append(result)
            case Failed(_, error):
                self.seen.append(f"{type(error).__name__}: {error}")
            case _:
                self.seen.append(msg)


class Echo(Actor[Any]):
    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        ctx.reply(type(msg).__name__)


class Attacker(Actor[str]):
    async def receive(self, msg: str, ctx: Context[str]) -> None:
        if msg == "raise":
            raise RefusedError(Forged())
        ctx.reply(Forged())


async def setup(system: DistributedActorSystem) -> None:
    system.replicate("shelf", Shelf, changes=True)
    await system.spawn(Echo, name="echo")


@pytest.fixture(autouse=True)
def forget_constructed() -> Iterator[None]:
    yield
    constructed.clear()


@dataclass
class Peers:
    """A test cluster, with a client and a non-member node that try to make it construct `Settings`.

    The application has not declared that class, so the members must refuse.
    """

    cluster: Cluster
    client: Client
    non_member: DistributedActorSystem

    @classmethod
    async def start(cls, cluster: Cluster, size: int = 1, **options: Any) -> Peers:
        non_member = await cluster.start(size, setup, context=[tenant], **options)
        client = await cluster.connect().__aenter__()  # the cluster closes its clients
        non_member.register_type(Forged, SETTINGS)
        client.register_type(Forged, SETTINGS)
        await client.wait_ready(30)
        return cls(cluster, client, non_member)

    async def report(self) -> Any:
        return await self.client.ref("shelf/1", Shelf).ask(Report())

    async def run_job(self, handler: Callable[[Export, JobContext], Awaitable[object]]) -> Any:
        self.client.worker(Export, handler)
        await self.client.ref("shelf/1", Shelf).ask(Start())
        await asyncio.sleep(5)
        return await self.report()


async def send_message(peers: Peers) -> None:
    with pytest.raises(ActorFailedError, match="not accepted from clients") as raised:
        await peers.client.ref("shelf/1", Shelf).ask(Store({"nested": (Forged(),)}))
    assert raised.value.effect == "no"


async def retry_with_another_message(peers: Peers) -> None:
    shelf = peers.client.ref("shelf/1", Shelf)
    await shelf.ask(Store(1), idempotency_key="key")
    with pytest.raises(ActorFailedError, match="not accepted from clients"):
        await shelf.ask(Store(Forged()), idempotency_key="key")


async def hide_in_an_optional_field(peers: Peers) -> None:
    """Send an undeclared class in an unknown optional field of a client's message, and assert that it is
    refused.
    """
    hidden = pack(record_of_packed(SETTINGS, {}))
    message = record_of_packed(f"{__name__}:Store", {"value": pack(1), "later?": hidden})
    raw = RawClient(peers.client)
    response = await raw.request("message", 1, 0, "shelf/1", message, None, "key", session=await raw.open())
    assert b"not accepted from clients" in response.data


async def hide_behind_an_unknown_class(peers: Peers) -> None:
    """Send a query in which an undeclared class follows one that does not exist, and assert that it is refused.

    The receiver must not construct the undeclared class after skipping the nonexistent one.
    """
    store = f"{__name__}:Store"
    unknown = pack("value?") + pack(record_of_packed("newer:Class", {}))
    replacement = pack("value?") + pack(pack(1))
    decoy = pack(extension(1, b"\x92" + pack(store) + b"\x82" + unknown + replacement))
    hidden = array_of_packed([decoy, record_of_packed(SETTINGS, {})])
    message = record_of_packed(store, {"later?": pack(hidden)})
    response = await RawClient(peers.client).request("query", "shelf/1", message, None)
    assert constructed == []
    assert b"not accepted from clients" in response.data


async def use_another_module_name(peers: Peers) -> None:
    """Send a query with an undeclared class under a false module name, and assert that it is refused
    (VALUE-11).
    """
    message = record_of_packed("elsewhere:Settings", {})
    response = await RawClient(peers.client).request("query", "shelf/1", message, None)
    assert b"not accepted from clients" in response.data


async def hide_in_malformed_data(peers: Peers) -> None:
    message = pack(extension(3, b"\x92" + record_of_packed(SETTINGS, {}) + b"\xc1"))
    response = await RawClient(peers.client).request("query", "shelf/1", message, None)
    assert response.status == "failed"


async def send_query(peers: Peers) -> None:
    with pytest.raises(ActorFailedError, match="not accepted from clients"):
        await peers.client.ref("shelf/1", Shelf).ask(Report(Forged()))


async def observe_query(peers: Peers) -> None:
    with pytest.raises(ActorFailedError, match="not accepted from clients"):
        await anext(peers.client.ref("shelf/1", Shelf).observe(Report(Forged())))


async def follow_changes(peers: Peers) -> None:
    with pytest.raises(ActorFailedError, match="not accepted from clients"):
        await anext(peers.client.changes("shelf", Report(Forged())))


async def propagate_context(peers: Peers) -> None:
    tenant.set(Forged())
    for ref in (peers.client.ref("shelf/1", Shelf), peers.non_member.ref("echo", node="n1")):
        with pytest.raises(SerializationError, match=r"context cannot be decoded.*not accepted from clients"):
            await ref.ask("message")
    tenant.set(None)
    assert (await peers.report())["seen"] == []


async def ask_ordinary_actor(peers: Peers) -> None:
    with pytest.raises(UnknownTypeError, match="not accepted from clients"):
        await peers.non_member.ref("echo", node="n1").ask(Forged())


async def send_to_ordinary_actor(peers: Peers) -> None:
    await peers.non_member.ref("echo", node="n1").send(Forged())
    assert await peers.non_member.ref("echo", node="n1").ask(1) == "int"


async def reply_to_member(peers: Peers) -> None:
    await peers.non_member.spawn(Attacker, name="attacker")

    async def ask(member: DistributedActorSystem) -> None:
        attacker = member.ref("attacker", node=str(peers.non_member.node_id))
        with pytest.raises(casty.ResultLostError, match="not accepted from clients"):
            await attacker.ask("reply")
        with pytest.raises(ApplicationError) as raised:
            await attacker.ask("raise")
        assert type(raised.value) is ApplicationError

    await peers.cluster.run_on("n1", ask)


async def return_job_result(peers: Peers) -> None:
    async def export(job: Export, ctx: JobContext) -> object:
        return [Forged()]

    [outcome] = (await peers.run_job(export))["seen"]
    assert "not accepted from clients" in outcome


async def raise_job_error(peers: Peers) -> None:
    async def export(job: Export, ctx: JobContext) -> object:
        raise RefusedError(Forged())

    assert (await peers.run_job(export))["seen"] == ["ApplicationError: RefusedError: Forged()"]


async def report_progress(peers: Peers) -> None:
    async def export(job: Export, ctx: JobContext) -> None:
        ctx.report_progress(Forged())
        await asyncio.sleep(8)

    assert (await peers.run_job(export))["progress"] is None


async def set_attribute(peers: Peers) -> None:
    await peers.client.ref("shelf/1", Shelf).ask("message")
    value = record_of_packed(SETTINGS, {})
    request = {"op": "set", "actor": "shelf/1", "attribute": "job", "value": value, "force": True}
    answer = await peers.non_member.ref("$replicas", node="n1").ask(request)
    assert "not accepted from clients" in answer["text"]


@pytest.mark.usefixtures("failing_actors")
@pytest.mark.parametrize(
    "attack",
    [
        send_message,
        retry_with_another_message,
        hide_in_an_optional_field,
        hide_behind_an_unknown_class,
        use_another_module_name,
        hide_in_malformed_data,
        send_query,
        observe_query,
        follow_changes,
        propagate_context,
        ask_ordinary_actor,
        send_to_ordinary_actor,
        reply_to_member,
        return_job_result,
        raise_job_error,
        report_progress,
        set_attribute,
    ],
)
async def test_an_undeclared_class_is_never_constructed(
    cluster: Cluster, attack: Callable[[Peers], Awaitable[None]]
) -> None:
    """[ACTOR-108] CLIENT-7: No member constructs an undeclared class that a client or a non-member node sends.

    The attacks put it in messages, queries, context, replies, job outcomes and administrative requests.
    """
    peers = await Peers.start(cluster)
    await attack(peers)
    await peers.report()
    assert constructed == []


async def test_clients_may_send_message_subclasses_and_job_results_and_errors(cluster: Cluster) -> None:
    """[ACTOR-108] Members accept a client's message subclass, job result and job error without registration.

    The actor's message type lists none of these classes.
    """
    peers = await Peers.start(cluster)
    shelf = peers.client.ref("shelf/1", Shelf)
    await shelf.ask(Annotate(Note("fragile")))
    peers.client.worker(Bill, lambda job, ctx: Invoice(5))
    await shelf.ask("bill")
    await asyncio.sleep(5)

    async def export(job: Export, ctx: JobContext) -> object:
        raise RefusedError(Note("no"))

    seen = (await peers.run_job(export))["seen"]
    assert seen == [Annotate(Note("fragile")), Invoice(5), "RefusedError: Note(text='no')"]


async def test_refused_progress_report_of_one_job_does_not_block_other_jobs(cluster: Cluster) -> None:
    peers = await Peers.start(cluster)

    async def export(job: Export, ctx: JobContext) -> None:
        ctx.report_progress("half" if ctx.actor == "shelf/1" else Forged())
        await asyncio.sleep(8)

    await peers.client.ref("shelf/2", Shelf).ask(Start())
    await peers.client.ref("shelf/1", Shelf).ask(Start())
    peers.client.worker(Export, export)
    await asyncio.sleep(5)
    assert (await peers.report())["progress"] == "half"


async def test_trusted_modules_count_as_registration(cluster: Cluster) -> None:
    """[ACTOR-108] A non-member may send any class from a module in `trusted_modules`, as if the class were
    registered.
    """
    peers = await Peers.start(cluster, trusted_modules=[__name__])
    assert await peers.non_member.ref("echo", node="n1").ask(Forged()) == "Settings"


@pytest.mark.extended
async def test_classes_from_members_and_stored_data_need_no_declaration(cluster: Cluster) -> None:
    """[ACTOR-108] Members may send and store any class imported from the application's packages, without
    registering it.
    """
    peers = await Peers.start(cluster, 3)

    async def send(member: DistributedActorSystem) -> None:
        assert await member.ref("echo", node="n2").ask(Settings()) == "Settings"
        await member.ref("shelf/1", Shelf).ask(Store(Settings()))

    for name in ("n1", "n3"):  # at least one of them is a follower
        await cluster.run_on(name, send)
    await cluster.restart(await cluster.leader())
    await peers.client.ref("shelf/1", Shelf).ask("message", timeout=30)


@dataclass(frozen=True)
class Receipt:
    number: int


@pytest.mark.extended
@pytest.mark.usefixtures("failing_actors")
async def test_a_result_waits_in_its_worker_until_a_member_declares_its_class(cluster: Cluster) -> None:
    """[ACTOR-108] JOB-5: A worker keeps a job's result until some member declares the result's class.

    The leader then hands leadership to that member, and the job runs only once.
    """
    upgraded: set[str] = set()
    attempts: list[int] = []

    async def deploy(system: DistributedActorSystem) -> None:
        if system.node_id in upgraded:
            system.register_type(Receipt)
        system.register_type(Export)
        await setup(system)

    async def export(job: Export, ctx: JobContext) -> Receipt:
        attempts.append(ctx.attempt)
        return Receipt(7)

    system = await cluster.start(3, deploy, trusted_modules=[])
    system.register_type(Receipt)
    system.worker(Export, export)
    shelf = system.ref("shelf/1", Shelf)
    await shelf.ask(Start())
    await asyncio.sleep(5)
    assert (await shelf.ask(Report()))["seen"] == []

    leader = await cluster.leader()
    follower = next(name for name in cluster.systems if name != leader)
    upgraded.add(follower)
    await cluster.restart(follower)
    await asyncio.sleep(15)
    assert (await shelf.ask(Report(), timeout=30))["seen"] == [Receipt(7)]
    assert attempts == [1]


@pytest.mark.parametrize("role", ["client", "worker", "administrator", "member"])
@pytest.mark.real_time
async def test_only_members_with_a_member_certificate_may_send_undeclared_classes(
    tmp_path: Path, role: str
) -> None:
    """[ACTOR-108] CLIENT-7: Over TLS, only a node with a member certificate may send an undeclared class.

    A client made with `casty.connect` is refused whichever certificate it has.
    """
    certificates = authority(tmp_path)
    tls = certificates.issue("peer", role=role)
    async with node(size=1, node_id="n1", tls=certificates.issue("n1")) as member:
        await setup(member)
        await member.wait_ready(BOUND)
        async with casty.connect([str(member.listen)], cluster=CLUSTER, tls=tls) as client:
            client.register_type(Forged, SETTINGS)
            await client.wait_ready(BOUND)
            with pytest.raises(ActorFailedError, match="not accepted from clients"):
                await client.ref("shelf/1", Shelf).ask(Store(Forged()), timeout=BOUND)
        async with node(member, size=1, node_id="peer", member=False, tls=tls) as peer:
            peer.register_type(Forged, SETTINGS)
            echo = await peer.lookup("echo", timeout=BOUND)
            with suppress(CastyError):
                await echo.ask(Forged(), timeout=BOUND)
    assert len(constructed) == (role == "member")
