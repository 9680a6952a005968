"""MONITOR-3: `casty actors busy` and the dashboard show what ordinary and distributed actors wait for."""

import asyncio
import gc
import json
import math
import weakref
from contextvars import ContextVar
from dataclasses import dataclass

import pytest
from playwright.async_api import expect

from casty import Actor, CastyError, ChangeRefusedError, NotPermittedError
from casty.cli.admin.run import COMMANDS
from casty.cli.arguments import parse
from casty.cluster.busy_actors import RANKED_MAX, SLICE_SIZE, TEXT_BYTES_MAX
from casty.cluster.monitor import MonitorService
from casty.monitoring.busy_actors import parse_busy_actors
from casty.node.options import FRAME_BYTES_MIN
from casty.serialization.packing import pack
from tests.cluster import harness
from tests.monitoring.http_client import Stuck, get
from tests.support.browser import page_at
from tests.support.tls import authority

SECRET = "ann@example.com"
MARKUP = "<img src=x onerror=alert(1)>[red]\u202e"
AWAITED_LINE = "await asyncio.sleep(seconds)"


@dataclass(frozen=True)
class SlowLookup:
    seconds: float
    note: str = SECRET


async def call_slow_service(seconds):
    await asyncio.sleep(seconds)


class SlowServiceCaller(Actor[SlowLookup]):
    async def receive(self, msg, ctx):
        await call_slow_service(msg.seconds)
        ctx.reply(None)


class SlowServiceRoom(Actor[SlowLookup]):
    def __init__(self, key, lease):
        pass

    async def receive(self, msg, ctx):
        await call_slow_service(msg.seconds)


async def occupy(system, name, seconds=20, *, queued=0):
    """Spawn an actor whose first message takes `seconds`, and queue quick messages behind that one."""
    ref = await system.spawn(SlowServiceCaller, name=name)
    for each in (seconds, *[0] * queued):
        await ref.send(SlowLookup(each))
    return ref


@pytest.fixture
def busy(capsys):
    """A function that runs `casty actors busy` on a node, and returns the output."""

    async def run(system, *options):
        assert await COMMANDS["actors"](system, parse(["actors", "busy", *options])) == 0
        output = capsys.readouterr().out
        return json.loads(output) if "--json" in options else output

    return run


@pytest.mark.parametrize("context", [[], [ContextVar("busy_request_id")]], ids=["plain", "traced"])
async def test_command_lists_ordinary_and_distributed_actors_of_members_and_other_nodes(cluster, busy, context):
    system = await cluster.start(3, lambda each: each.distribute("room", SlowServiceRoom), context=context)
    web = await cluster.add_node()
    await cluster.run_on(web, lambda each: occupy(each, "session", 600, queued=3))
    await cluster.run_on("n2", lambda each: occupy(each, "idle", 0))
    await asyncio.sleep(60)
    await system.ref(f"room/{MARKUP}", SlowServiceRoom).send(SlowLookup(600))
    await asyncio.sleep(10)

    output = await busy(system, "--json")
    session, room = output["actors"]
    assert session == {
        "node": web,
        "actor": "session",
        "actor_class": f"{__name__}.SlowServiceCaller",
        "seconds": pytest.approx(69.5, abs=1),
        "queued": 3,
        "message_class": "SlowLookup",
        "location": f"test_busy_actors.py:{call_slow_service.__code__.co_firstlineno + 1} in call_slow_service",
        "code": AWAITED_LINE,
    }
    assert (room["actor"], room["message_class"]) == (f"room/{MARKUP}", "SlowLookup")
    assert (sum(output["busy"].values()), output["missing"]) == (2, {})

    text = await busy(system)
    assert "room/<img src=x onerror=alert(1)>[red]\\u202e" in text
    assert f"wait at\n  {session['location']}: {AWAITED_LINE}\n" in text
    assert text.endswith("2 busy actors on 5 nodes.\n")  # the test has a node of its own
    assert SECRET not in text + repr(output)


async def test_age_starts_again_when_the_same_message_is_handled_again(cluster, busy):
    system = await cluster.start(1)

    async def repeat(node):
        ref = await node.spawn(SlowServiceCaller)
        for message in [SlowLookup(10)] * 3:
            await ref.send(message)

    await cluster.run_on("n1", repeat)
    await asyncio.sleep(25)
    [actor] = (await busy(system, "--json"))["actors"]
    assert actor["seconds"] == pytest.approx(4.5, abs=0.6)
    await asyncio.sleep(10)
    assert await busy(system) == "0 busy actors on 2 nodes.\n"


class SlowToStop(SlowServiceCaller):
    async def receive(self, msg, ctx):
        ctx.stop()

    async def on_stop(self):
        await asyncio.sleep(4)


async def test_a_hook_is_listed_without_the_message_before_it(busy):
    async with harness.cluster(1) as (system,):
        await (await system.spawn(SlowToStop)).send(SlowLookup(0))
        await asyncio.sleep(2)
        [actor] = (await busy(system, "--json"))["actors"]
        assert actor["message_class"] is None
        assert actor["location"].endswith("in SlowToStop.on_stop")


async def test_observation_does_not_keep_a_handled_message_alive():
    async with harness.cluster(1) as (system,):
        message = SlowLookup(2.5)
        alive = weakref.ref(message)
        await (await system.spawn(SlowServiceCaller)).send(message)
        del message
        await asyncio.sleep(2.6)
        gc.collect()
        assert alive() is None


@pytest.mark.extended
async def test_oldest_handler_and_fullest_mailbox_are_found_among_many_busy_actors(busy):
    async with harness.cluster(1) as (system,):
        await occupy(system, "oldest")
        await asyncio.sleep(2)
        for number in range(SLICE_SIZE):
            await occupy(system, f"caller-{number}", 10)
        await asyncio.sleep(3)
        await occupy(system, "fullest", 5, queued=7)
        output = await busy(system, "--json")
        names = [actor["actor"] for actor in output["actors"]]
        assert (names[0], names[-1], len(names)) == ("oldest", "fullest", RANKED_MAX + 1)
        assert output["busy"] == {"n1": SLICE_SIZE + 2}


async def test_a_silent_node_is_named_and_the_others_are_listed(cluster, busy):
    system = await cluster.start(3)
    await cluster.run_on("n1", lambda each: occupy(each, "session"))
    cluster.pause("n3")
    text = await busy(system, "--timeout", "1")
    cluster.resume("n3")
    assert "session on n1 waits at" in text
    assert text.endswith("Not listed: n3 does not answer.\n")


@pytest.mark.parametrize(
    "error",
    [
        CastyError("$monitor accepts only 'traffic' and 'failures' requests with their required fields"),
        NotPermittedError("'$monitor' op='busy' needs the role member"),
    ],
    ids=["without TLS", "with TLS"],
)
async def test_nodes_of_version_2_0_are_named_as_too_old(cluster, busy, monkeypatch, error):
    async def refuse(self, msg, ctx):
        ctx.fail(error)

    monkeypatch.setattr(MonitorService, "receive", refuse)
    system = await cluster.start(1)
    with pytest.raises(ChangeRefusedError, match=r"n1 needs Casty 2\.1 or later"):
        await busy(system)


@pytest.mark.real_time
async def test_only_an_administrator_may_ask_and_a_node_with_a_clients_certificate_answers(tmp_path, busy):
    ca = authority(tmp_path)
    async with (
        harness.node(size=1, node_id="n1", tls=ca.issue("n1")) as member,
        harness.client(member, node_id="web", tls=ca.issue("web", role="client")) as web,
    ):
        await harness.until(lambda: "web" in member.peers and "n1" in web.peers)
        with pytest.raises(NotPermittedError, match="needs the role administrator"):
            await busy(web)

        finished = asyncio.Event()
        await (await web.spawn(Stuck, name="session")).send(finished)
        async with harness.client(member, node_id="ops", tls=ca.issue("ops", role="administrator")) as ops:
            await harness.until(lambda: {"n1", "web"} <= ops.peers.keys())
            [actor] = (await busy(ops, "--json", "--timeout", str(harness.BOUND)))["actors"]
        finished.set()
        assert (actor["node"], actor["actor"]) == ("web", "session")


async def card_with_stuck_actor(port):
    """Poll as the page does. On a busy machine, a node may miss the deadline of one request."""
    async with asyncio.timeout(harness.BOUND):
        while True:
            _, card = await get(port, "/busy")
            if "in Stuck.receive" in card:
                return card


@pytest.mark.real_time
async def test_dashboard_hides_names_and_source_unless_browsing_and_writes_no_audit_log(caplog):
    caplog.set_level("INFO", "casty")
    async with harness.cluster(1) as (system,), harness.client(system, node_id="web") as web:
        await harness.meshed(system, web)
        finished = asyncio.Event()
        await (await web.spawn(Stuck, name=SECRET)).send(finished)
        closed = await card_with_stuck_actor(await system.serve_http(0))
        browsing = await card_with_stuck_actor(await system.serve_http(0, browse=True))
        finished.set()
    for private in (SECRET, "await msg.wait()"):
        assert private not in closed
        assert private in browsing
    assert "administrative call" not in caplog.text


@pytest.mark.real_time
@pytest.mark.slow
@pytest.mark.needs("chromium")
async def test_page_shows_an_actors_name_as_text():
    async with harness.cluster(1) as (system,):
        finished = asyncio.Event()
        await (await system.spawn(Stuck, name="<img src=x>")).send(finished)
        async with page_at(f"http://{await system.serve_http(0, browse=True)}/") as page:
            await expect(page.locator("#busy td").first).to_have_text("<img src=x>")
            await expect(page.locator("#busy td").last).to_contain_text("in Stuck.receive: await msg.wait()")
            finished.set()
            await expect(page.locator("#busy-notes")).to_have_text("0 busy actors on 1 node.")


TEXT_FIELDS = ("actor", "actor_class", "message_class", "location", "code")
OVERSIZED = dict.fromkeys(TEXT_FIELDS, "x" * 10_000) | {"seconds": 1.5, "queued": 1}


def test_an_oversized_answer_is_cut_to_fit_the_smallest_frame():
    _, actors = parse_busy_actors("n1", {"busy": 99, "actors": [OVERSIZED] * 99})
    assert len(actors) == 2 * RANKED_MAX
    assert {len(actors[0][field].encode()) for field in TEXT_FIELDS} == {TEXT_BYTES_MAX}
    assert len(pack(actors)) < FRAME_BYTES_MIN


@pytest.mark.parametrize("change", [{"seconds": math.nan}, {"queued": -1}, {"actor": None}, {"code": b""}])
def test_a_malformed_answer_is_refused(change):
    with pytest.raises(ValueError, match="invalid field"):
        parse_busy_actors("n1", {"busy": 1, "actors": [OVERSIZED | change]})
