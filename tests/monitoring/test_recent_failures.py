"""Tests of the dashboard's list of recent failures of messages and jobs (MONITOR-2).

Failures may contain application data, so they are recorded and shown only with `serve_http(browse=True)`, and
sent only to members.
"""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any
from urllib.parse import parse_qsl

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from playwright.async_api import expect

from casty import (
    ActorFailedError,
    CastyError,
    DistributedActorSystem,
    Job,
    JobContext,
    NotPermittedError,
    Query,
    ReplicatedActor,
    ReplicatedContext,
)
from casty.cluster.system import parts_of
from casty.monitoring.browse import NotStoredError
from casty.monitoring.failures import failure_details, failure_list, parse_failures
from casty.network.roles import MEMBER
from casty.node.options import FRAME_BYTES_MIN
from casty.raft.types import NodeId
from casty.runtime.failure_log import (
    FAILURES_MAX,
    TOTAL_BYTES_MAX,
    TRACEBACK_BYTES_MAX,
    FailureLog,
    format_traceback,
)
from casty.serialization.packing import pack
from tests.cluster.harness import BOUND, client, cluster, leader_of, meshed, others
from tests.monitoring.http_client import get
from tests.monitoring.test_browse import HOSTILE, view, wait_for_text
from tests.monitoring.test_traffic import Room
from tests.network.inside import node_of
from tests.replicated.admin.test_erasure import casty_erase
from tests.support.browser import page_at

pytestmark = pytest.mark.usefixtures("failing_actors")

SECRET = "ann@example.com"
LIST = {"op": "failures", "id": None}


@dataclass(frozen=True)
class Withdraw:
    note: str


@dataclass(frozen=True)
class Balance(Query[int]):
    pass


@dataclass(frozen=True)
class Notify(Job[None]):
    max_attempts = 1


type AccountMessage = Withdraw | Balance | Notify


class Account(ReplicatedActor[AccountMessage]):
    async def receive(self, msg: AccountMessage, ctx: ReplicatedContext[AccountMessage]) -> None:
        match msg:
            case Withdraw(note):
                raise ValueError(note)
            case Balance():
                raise LookupError("no balance")
            case Notify():
                ctx.enqueue(msg)


class Unstartable(Room):
    async def on_start(self) -> None:
        raise OSError("no database")


async def notify(job: Notify, ctx: JobContext) -> None:
    raise ConnectionError("the mail server is down")


@asynccontextmanager
async def bank() -> AsyncIterator[list[DistributedActorSystem]]:
    """Start three members that replicate `Account`, and yield them with the leader first."""
    async with cluster() as systems:
        for system in systems:
            system.replicate("account", Account)
        leader = await leader_of(systems)
        yield [leader, *others(systems, leader)]


def enable_browsing(*systems: DistributedActorSystem) -> None:
    """Make `systems` record recent failures, as `serve_http(browse=True)` does, but without opening a port."""
    for system in systems:
        node_of(system).failure_log.is_enabled = True


async def withdraw(system: DistributedActorSystem, note: str, key: str = "1") -> None:
    with pytest.raises(ActorFailedError):
        await system.ref(f"account/{key}", Account).ask(Withdraw(note), timeout=BOUND)


async def listed(system: DistributedActorSystem) -> list[dict[str, str]]:
    """Return the text of each row in a member's list of failures, and the traceback to which it links."""
    [section] = await failure_list(parts_of(system))
    failures: list[dict[str, str]] = []
    for row in section["rows"]:
        query = dict(parse_qsl(row[0].query))
        _, traceback = await failure_details(parts_of(system), query["node"], query["id"])
        cells = [cell if isinstance(cell, str) else cell.text for cell in row]
        failures.append(dict(zip(section["header"], cells, strict=True)) | {"traceback": traceback["text"]})
    return failures


async def ask(
    system: DistributedActorSystem, target: DistributedActorSystem, actor: str, request: object
) -> Any:
    return await parts_of(system).remote.ref(NodeId(str(target.node_id)), actor, MEMBER).ask(request)


@pytest.mark.extended
async def test_a_member_lists_every_kind_of_failure_wherever_it_happened() -> None:
    """MONITOR-2: One member lists the failed messages, queries, actor starts and jobs of all members, with
    tracebacks.
    """
    async with bank() as (leader, follower, viewer):
        enable_browsing(leader, follower, viewer)
        follower.distribute("room", Room)
        follower.distribute("hall", Unstartable)
        follower.worker(Notify, notify)
        for _ in range(3):
            await withdraw(viewer, "too much")
        await asyncio.sleep(1)
        account = follower.ref("account/1", Account)
        with pytest.raises(ActorFailedError):
            await account.ask(Balance())
        for address in ("room/7", "hall/7"):
            with pytest.raises(CastyError):
                await follower.ref(address, Room).ask("goodbye")
        await account.ask(Notify())
        await asyncio.sleep(1)

        failures = await listed(viewer)
        assert {each["message"]: (each["actor"], each["count"], each["node"]) for each in failures} == {
            "Withdraw": ("account/1", "3", leader.node_id),
            "Balance": ("account/1", "1", follower.node_id),
            "str": ("room/7", "1", follower.node_id),
            "on_start": ("hall/7", "1", follower.node_id),
            "job Notify": ("account/1", "1", follower.node_id),
            "job Notify (dead)": ("account/1", "1", leader.node_id),
        }
        assert failures[-1]["message"] == "Withdraw"
        for failure in failures:
            if failure["message"] == "job Notify (dead)":
                assert "the mail server is down" in failure["error"]
                continue
            _, first_frame, *_, last_line = failure["traceback"].splitlines()
            assert "tests/monitoring/" in first_frame
            assert last_line == failure["error"]


@pytest.mark.extended
async def test_only_members_learn_of_failures_and_never_from_a_status() -> None:
    """MONITOR-2: A member sends its recent failures only to current members, and only with `browse=True`.

    They never appear in its replies to requests for status or traffic counters.
    """
    async with bank() as (leader, follower, _), client(leader, node_id="outsider") as outsider:
        await meshed(leader, outsider)
        await withdraw(leader, "before browsing")
        with pytest.raises(NotPermittedError, match="browsing is off"):
            await ask(follower, leader, "$monitor", LIST)

        enable_browsing(leader)
        await withdraw(leader, SECRET, key=SECRET)
        [failure] = await ask(follower, leader, "$monitor", LIST)
        assert (failure["error"], failure["traceback"]) == (f"ValueError: {SECRET}", "")
        for request in (LIST, {"op": "failures", "id": failure["id"]}):
            with pytest.raises(NotPermittedError, match="only the members"):
                await ask(outsider, leader, "$monitor", request)
        assert SECRET not in repr(await ask(follower, leader, "$cluster", {"op": "status"}))
        assert SECRET not in repr(await ask(follower, leader, "$monitor", {"op": "traffic"}))

        await leader.change_members(remove=[str(follower.node_id)])
        with pytest.raises(NotPermittedError, match="only the members"):
            await ask(follower, leader, "$monitor", LIST)


@pytest.mark.extended
async def test_an_erasure_discards_the_failures_of_every_member() -> None:
    """MONITOR-2, ERASE-1: `casty erase` clears every member's list of failures, and later failures are recorded
    again.
    """
    async with bank() as (leader, follower, viewer):
        enable_browsing(leader, follower, viewer)
        await withdraw(leader, SECRET)
        with pytest.raises(ActorFailedError):
            await follower.ref(f"account/{SECRET}", Account).ask(Balance())
        failures = node_of(leader).failure_log.select(None)
        assert len(await listed(viewer)) == 2

        status, _ = await casty_erase(leader)
        assert status == 0
        assert await listed(viewer) == []
        with pytest.raises(NotStoredError, match="erasure"):
            await failure_details(parts_of(viewer), str(leader.node_id), failures[0].id)
        await withdraw(leader, "later")
        await asyncio.sleep(5)
        assert len(await listed(viewer)) == 1


@pytest.mark.extended
@settings(max_examples=15)
@given(st.lists(st.tuples(st.characters(), st.sampled_from([1, 200, 20_000])), min_size=60, max_size=60))
def test_the_log_is_bounded_and_its_replies_fit_in_the_smallest_frame(texts: list[tuple[str, int]]) -> None:
    log = FailureLog()
    log.is_enabled = True
    for number, (character, length) in enumerate(texts):
        text = f"{number} {character * length}"
        log.record("actor", text, text, text, text)
    summaries = log.select(None)
    failures = [log.select(each.id)[0] for each in summaries]
    assert failures[0].actor.startswith("59 ")
    assert len(failures) <= FAILURES_MAX
    assert sum(each.size for each in failures) <= TOTAL_BYTES_MAX
    for reply in (summaries, *([each] for each in failures)):
        fields = [each._asdict() for each in reply]
        assert len(pack(fields)) < FRAME_BYTES_MIN - 1000
        assert parse_failures(fields) == reply


def test_a_long_traceback_keeps_the_frame_that_raised() -> None:
    def raise_chain(length: int) -> None:
        try:
            if length > 1:
                raise_chain(length - 1)
        finally:
            raise ValueError(f"error {length} {'x' * 100_000}")

    with pytest.raises(ValueError, match="error 10") as raised:
        raise_chain(10)
    text = format_traceback(raised.value)
    assert len(text.encode()) <= TRACEBACK_BYTES_MAX
    assert "in raise_chain" in text.rpartition("Traceback")[2]
    assert "ValueError: error 10" in text.rpartition("Traceback")[2]


def test_a_traceback_is_reused_only_for_an_identical_exception() -> None:
    def caught(error: Exception, cause: Exception | None = None, *, note: str = "") -> Exception:
        if note:
            error.add_note(note)
        try:
            raise error from cause
        except Exception:
            return error

    class UnformattableError(Exception):
        def __bool__(self) -> bool:
            raise TypeError("no truth value")

    log = FailureLog()
    first = log.traceback_of(caught(NameError("a")))
    assert log.traceback_of(caught(NameError("a"))) is first
    with pytest.raises(NameError) as elsewhere:
        raise NameError("a")
    for error in (
        elsewhere.value,
        caught(NameError("b")),
        caught(ValueError("a")),
        caught(NameError("a"), KeyError(1)),
        caught(NameError("a"), KeyError(2)),
        caught(NameError("a"), note="a note"),
        caught(ExceptionGroup("a", [KeyError(1)])),
        caught(ExceptionGroup("a", [KeyError(2)])),
        caught(ValueError("\ud800")),
        caught(UnformattableError()),
    ):
        assert log.traceback_of(error) == format_traceback(error)
    log.clear()
    assert log.traceback_of(caught(NameError("a"))) is not first


VALID = {"id": "ab", "time": 1.0, "occurrences": 1, "source": "replicated", "actor": "a/1"}
VALID |= {"message": "", "error": "", "traceback": ""}


@pytest.mark.parametrize(
    "change",
    [
        {"id": "a&view=actors"},
        {"time": math.nan},
        {"time": -1},
        {"occurrences": 0},
        {"source": "other"},
        {"actor": b"bytes"},
        {"traceback": None},
    ],
)
def test_a_malformed_failure_is_rejected(change: dict[str, object]) -> None:
    assert len(parse_failures([VALID] * 1000)) == FAILURES_MAX
    with pytest.raises(ValueError, match="invalid field"):
        parse_failures([VALID | change])


@pytest.mark.real_time
@pytest.mark.extended
async def test_details_need_browsing_on_both_members() -> None:
    """MONITOR-2: A dashboard shows a failure only if it is served with `browse=True`.

    The member on which the failure happened must have had that option too.
    """
    async with bank() as (leader, follower, _):
        closed_port = await follower.serve_http(0)
        await leader.serve_http(0)
        await withdraw(follower, "unrecorded")
        port = await follower.serve_http(0, browse=True)
        section = (await view(port, "view=failures"))["Recent failures"]
        assert section["rows"] == []
        assert str(leader.node_id) in section["pager"][0]

        await leader.serve_http(0, browse=True)
        await withdraw(follower, SECRET, key=SECRET)
        [[(error, query), *_]] = (await view(port, "view=failures"))["Recent failures"]["rows"]
        assert error == f"ValueError: {SECRET}"
        for path in (
            f"/browse?{query}",
            "/browse?view=failures",
            "/status",
            "/cluster",
            "/traffic",
            "/metrics",
        ):
            assert SECRET not in (await get(closed_port, path))[1]
        assert (await get(port, "/browse?view=failure&node=%00&id=ab"))[0] == 404


@pytest.mark.real_time
@pytest.mark.slow
@pytest.mark.needs("chromium")
async def test_a_followers_page_leads_from_a_failure_to_its_traceback() -> None:
    async with bank() as (leader, follower, other):
        await leader.serve_http(0, browse=True)
        port = await follower.serve_http(0, browse=True)
        async with page_at(f"http://{port}/") as page:
            recent = page.locator("#failures")
            await expect(recent).to_contain_text(f"Not listed: {other.node_id}")
            await withdraw(follower, HOSTILE, key=HOSTILE)
            account = page.locator("#actors tr", has_text="Account")
            await expect(account.locator("td").nth(7)).to_have_text("1")  # the column of failures

            await recent.get_by_role("link", name=f"ValueError: {HOSTILE}").click()
            details = page.get_by_label("Failure", exact=True)
            for text in (f"account/{HOSTILE}", "Withdraw", str(leader.node_id)):
                await expect(details).to_contain_text(text)
            await expect(page.get_by_label("Traceback")).to_contain_text("raise ValueError(note)")
            await expect(page.get_by_label("Traceback")).to_contain_text(HOSTILE)
            assert await page.locator("img").count() == 0
            await page.set_viewport_size({"width": 380, "height": 700})
            assert await page.evaluate("document.documentElement.scrollWidth <= innerWidth")

            other.worker(Notify, notify)
            await follower.ref("account/2", Account).ask(Notify(), timeout=BOUND)
            await wait_for_text(port, "/browse?view=failures", "(dead)")
            await page.get_by_role("link", name="Failures", exact=True).click()
            await page.get_by_role("link", name="account/2").click()
            await page.get_by_label("Dead letters").get_by_role("link").first.click()
            await expect(page.get_by_label("Job", exact=True)).to_contain_text("the mail server is down")
