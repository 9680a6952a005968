"""Client calls, errors and shutdown, in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable, Generator
from contextlib import aclosing, contextmanager
from fractions import Fraction
from functools import partial
from typing import Any

import pytest

import casty
from casty import ActorRef, Client, DistributedActorSystem, ReplicatedActor
from casty.replicated.client.pending_sends import SENDS_MAX
from casty.replicated.execution.executor import Executor
from casty.testing import Cluster, Probe
from casty.types import DeadLetter
from tests.client.actors import Add, Counter, Do, Get, Keep, Read, request_id
from tests.replicated.inside import calls_of, stored, until
from tests.support import for_each

pytestmark = pytest.mark.extended

type Call = Callable[[Client], Awaitable[object]]


async def hold(client: Client, name: str = "job", **options: Any) -> None:
    async with client.lease(name, **options):
        await asyncio.Event().wait()


async def test_replicated_actors_get_messages_in_order(client: Client, system: DistributedActorSystem) -> None:
    """[ACTOR-63], SESSION-8, SESSION-9: A query does not overtake the messages sent before it."""
    ref = client.ref("counter/a", Counter)
    assert await asyncio.gather(*(ref.ask(Add()) for _ in range(50))) == list(range(1, 51))
    for _ in range(50):
        await ref.send(Add())
    assert await ref.ask(Get()) == 100
    assert await client.ref("counter/a", ReplicatedActor[Get]).ask(Get()) == 100
    assert ref == await system.lookup("counter/a")


async def test_client_lists_keys_and_observes_actors(client: Client, cluster: Cluster) -> None:
    """[ACTOR-63] `observe` continues after a leader change."""
    for key in ("b", "ab", "aa"):
        await client.ref(f"counter/{key}", Counter).ask(Add())
    assert [key async for key in client.keys("counter")] == ["aa", "ab", "b"]
    assert [key async for key in client.keys("counter", prefix="a")] == ["aa", "ab"]
    ref = client.ref("counter/b", Counter)
    async with aclosing(ref.observe(Get())) as answers:
        assert await anext(answers) == 1
        change = asyncio.ensure_future(anext(answers))
        await cluster.kill(await cluster.leader())
        await ref.send(Add())
        assert await change == 2


@pytest.mark.usefixtures("failing_actors")
async def test_client_calls_raise_the_same_errors_as_node_calls(
    client: Client, letters: list[DeadLetter]
) -> None:
    """[ACTOR-63]"""
    ref = client.ref("counter/a", Counter)
    unknown = client.ref("nothing/a", Counter)
    errors: list[tuple[ActorRef[Any], object, type[Exception]]] = [
        (ref, Do("fail"), casty.ActorFailedError),
        (ref, Read("fail"), casty.ActorFailedError),
        (ref, Do("echo", object()), casty.SerializationError),
        (ref, Do("echo", bytes(70 << 20)), casty.MessageTooLargeError),
        (unknown, Add(), casty.ActorNotFoundError),
        (unknown, Get(), casty.ActorNotFoundError),
    ]
    for target, message, error in errors:
        with pytest.raises(error):
            await target.ask(message)
    await ref.send(Do("fail"))
    assert await ref.ask(Get()) == 0
    assert ([letter.message for letter in letters], client.dead_letter_count) == ([Do("fail")], 1)


WRONG_OPTIONS: list[dict[str, Any]] = [
    {"seeds": []},
    {"seeds": "a:1"},
    {"seeds": ["no port"]},
    {"tls": True},
    {"cluster": 1},
    {"name": ""},
    {"trusted_modules": "app"},
    {"on_dead_letter": 1},
    {"context": ["request_id"]},
    {"interceptor": 1},
    {"member": False},
]


@for_each("options", WRONG_OPTIONS)
def test_connect_error_names_the_invalid_option(options: dict[str, Any]) -> None:
    for connect in (casty.connect, casty.connect_blocking):
        with pytest.raises((TypeError, ValueError), match=f"{next(iter(options))}|'no port'|a node id must be"):
            connect(**{"seeds": ["a:1"], **options})


async def test_wrong_arguments_are_refused(client: Client) -> None:
    wrong: Any = client
    calls: list[Callable[[], Any]] = [
        lambda: wrong.ref("counter/a", int),
        lambda: wrong.ref("$log", Counter),
        lambda: wrong.ref("probe", Probe),
        lambda: wrong.ref("/a", Counter),
        lambda: wrong.ref("counter/a", Counter).observe(Add()),
        lambda: wrong.keys("counter", prefix=1),
        lambda: wrong.ref("counter/a", Counter).ask(Add(), timeout=-1),
        lambda: hold(client, duration=0),
        lambda: wrong.wait_ready("1"),
    ]
    for call in calls:
        with pytest.raises((TypeError, ValueError), match=r"must|takes|before its key|ordinary|\$"):
            await call()


async def test_registered_type_can_be_sent(client: Client) -> None:
    client.register_type(Fraction, "fraction", encode=str, decode=Fraction)
    assert await client.ref("counter/a", Counter).ask(Do("echo", Fraction(1, 3))) == Fraction(1, 3)


async def test_a_ref_to_an_ordinary_actor_can_only_be_passed_on(
    client: Client, system: DistributedActorSystem
) -> None:
    """[ACTOR-63]"""
    probe = await system.spawn(Probe[int], name="probe")
    counter = client.ref("counter/a", Counter)
    await system.ref("counter/a", Counter).ask(Keep(probe))
    found = await counter.ask(Keep(None))
    for call in (partial(found.send, 1), partial(found.ask, 1), found.terminated):
        with pytest.raises(TypeError, match="a client can only call replicated and distributed actors"):
            await call()
    await counter.ask(Keep(found))
    assert await system.ref("counter/a", Counter).ask(Keep(None)) == probe


async def test_context_variables_propagate_and_the_interceptor_runs(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    """[ACTOR-63] MSG-13."""
    seen: list[tuple[str, str]] = []

    @contextmanager
    def intercept(operation: str, actor: ActorRef[Any], message: object) -> Generator[None]:
        seen.append((operation, actor.address))
        token = request_id.set(f"{request_id.get()} {operation}")
        yield
        request_id.reset(token)

    async with cluster.connect(interceptor=intercept) as client:
        request_id.set("r1")
        ref = client.ref("counter/a", Counter)
        await ref.send(Do("echo"))
        assert [await ref.ask(kind("context")) for kind in (Do, Read)] == ["r1 ask"] * 2
        assert seen == [(operation, ref.address) for operation in ("send", "ask", "ask")]


# Leases.


async def test_clients_with_one_name_take_turns_with_a_lease(cluster: Cluster, client: Client) -> None:
    """[ACTOR-66], LEASE-4: The lease is renewed past its duration and through a failover, and is released as
    soon as its block exits.
    """
    loop = asyncio.get_running_loop()
    async with cluster.connect(name="web") as other:

        async def take() -> int:
            async with other.lease("job") as second:
                return second.token

        async with client.lease("job") as first:
            with pytest.raises(TimeoutError, match="web holds it"):
                await hold(other, timeout=1)
            taken = asyncio.ensure_future(take())
            await cluster.kill(await cluster.leader())
            await asyncio.sleep(40)
            assert first.is_held and not taken.done()
        released = loop.time()
        assert await taken > first.token
        assert loop.time() - released < 1 and not first.is_held


async def test_a_holder_that_is_cut_off_stops_before_the_next_begins(cluster: Cluster, client: Client) -> None:
    """[ACTOR-66] LEASE-3."""
    holding = asyncio.ensure_future(hold(client))
    nodes = cluster.computers
    await asyncio.sleep(1)
    for host in nodes.hosts:
        for other in nodes.network.hosts.keys() - {each.address for each in nodes.hosts}:
            nodes.network.cut(other, host.address)

    async def take(system: DistributedActorSystem) -> bool:
        async with system.lease("job"):
            return holding.done()

    assert await cluster.run_on("n1", take)
    cluster.heal()
    with pytest.raises(casty.LeaseLostError, match="not renewed in time"):
        await holding


# Closing.

CALLS: dict[str, tuple[Call, type[Exception]]] = {
    "ask": (lambda client: client.ref("counter/a", Counter).ask(Add()), casty.AskTimeoutError),
    "query": (lambda client: client.ref("counter/a", Counter).ask(Get(), timeout=60), casty.SystemStoppedError),
    "observe": (
        lambda client: anext(client.ref("counter/a", Counter).observe(Get())),
        casty.SystemStoppedError,
    ),
    "keys": (lambda client: anext(client.keys("counter", timeout=60)), casty.SystemStoppedError),
    "lease": (hold, casty.SystemStoppedError),
}
"""Each kind of call, with the error that it raises if the client closes while the call is in flight."""


async def test_close_ends_all_inflight_calls(
    cluster: Cluster, client: Client, letters: list[DeadLetter]
) -> None:
    """[ACTOR-67] No error claims "no effect" for a call that may have had one, and no task is left running."""
    before = asyncio.all_tasks()
    loop = asyncio.get_running_loop()
    await client.ref("counter/a", Counter).ask(Add())
    holding = asyncio.ensure_future(hold(client, "held"))
    await asyncio.sleep(1)
    for program in cluster.computers.programs.values():
        program.process.pause(60)
    calls = {name: asyncio.ensure_future(call(client)) for name, (call, _) in CALLS.items()}
    await client.ref("counter/a", Counter).send(Add(5))
    await asyncio.sleep(0.1)
    began = loop.time()
    await asyncio.gather(client.close(), client.close())
    await asyncio.wait([holding, *calls.values()], timeout=0.1)
    assert 29 < loop.time() - began < 34
    assert {name: type(call.exception()) for name, call in calls.items()} == {
        name: error for name, (_, error) in CALLS.items()
    }
    assert isinstance(holding.exception(), casty.LeaseLostError)
    assert {(letter.message, letter.may_be_handled) for letter in letters} == {(Add(5), True)}
    assert asyncio.all_tasks() <= before


async def test_close_delivers_messages_and_frees_leases(cluster: Cluster, client: Client) -> None:
    """[ACTOR-67] A call that is still waiting for a lease fails instead of acquiring it."""
    holding = [asyncio.ensure_future(hold(client)) for _ in range(2)]
    await asyncio.sleep(1)
    await client.ref("counter/a", Counter).send(Add())
    await client.close()
    await asyncio.wait(holding, timeout=0.1)
    assert {type(each.exception()) for each in holding} == {casty.LeaseLostError, casty.SystemStoppedError}
    async with cluster.connect() as other, other.lease("job", timeout=1):
        assert await other.ref("counter/a", Counter).ask(Get()) == 1


@pytest.mark.parametrize("is_node", [False, True])
@pytest.mark.parametrize("dead", [1, 2])
@pytest.mark.slow_except("1-False", "2-True")
async def test_close_waits_for_a_failover_or_warns(
    cluster: Cluster, client: Client, caplog: pytest.LogCaptureFixture, dead: int, is_node: bool
) -> None:
    """[ACTOR-67] The last senders are still blocked by backpressure when the close begins."""
    leader = await cluster.leader()
    count = SENDS_MAX + 5
    for name in [leader, *(cluster.systems.keys() - {leader})][:dead]:
        await cluster.kill(name)
    seeds = cluster.computers.seeds
    async with (
        casty.DistributedActorSystem("127.0.0.1", 0, seeds, member=False) if is_node else cluster.connect()
    ) as sender:
        ref = sender.ref("counter/a", Counter)
        calls = asyncio.gather(*(ref.send(Add()) for _ in range(count)))
        await asyncio.sleep(0)
    await calls
    lost = [line for line in caplog.messages if line.startswith("a sent Add for counter/a is lost")]
    assert len(lost) == (0 if dead == 1 else count)
    if dead == 1:
        assert await client.ref("counter/a", Counter).ask(Get()) == count


async def test_lease_granted_during_close_does_not_enter_its_block(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-67]."""
    leader = cluster.systems[await cluster.leader()]
    ref = client.ref("counter/a", Counter)
    runs = calls_of(monkeypatch, Executor, "run")
    holding = asyncio.ensure_future(hold(client))
    await until(lambda: runs[1:])  # the client has read the lease and is acquiring it
    await ref.send(Add())  # keeps `close` waiting until the grant has come
    await client.close()
    await asyncio.sleep(1)
    assert (type(holding.exception()), stored(leader, b"a$lease/")) == (casty.SystemStoppedError, {})


@pytest.mark.parametrize("is_used", [False, True])
async def test_a_closed_client_refuses_all_calls(virtual_time: None, is_used: bool) -> None:
    """[ACTOR-67]"""
    client = casty.connect(["127.9.9.9:1"])
    if is_used:
        await client.__aenter__()
    await client.close()
    for call in [*(call for call, _ in CALLS.values()), Client.wait_ready, Client.__aenter__]:
        with pytest.raises(casty.SystemStoppedError, match="closed"):
            await call(client)
    await client.ref("counter/a", Counter).send(Add())
    assert (client.dead_letter_count, client.leader_id) == (1, None)


def test_a_loop_that_ends_without_close_warns_of_its_messages(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-67]"""
    with pytest.warns(ResourceWarning, match="was not closed"):
        casty.testing.run(lambda: casty.connect(["127.9.9.9:1"]).ref("counter/a", Counter).send(Add()))
    assert "a sent Add for counter/a may be lost: the event loop stopped" in caplog.text


def test_a_client_belongs_to_one_event_loop() -> None:
    client = casty.connect(["127.9.9.9:1"])
    casty.testing.run(client.close)
    with pytest.raises(RuntimeError, match="connect_blocking"):
        casty.testing.run(lambda: client.ref("counter/a", Counter).ask(Add()))
