"""The web page holds still while it refreshes, and marks data that may be out of date. In Chromium."""

import asyncio
import re
import shlex
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import pytest
from playwright.async_api import Page, expect

from casty import Job, JobContext, ReplicatedActor, ReplicatedContext
from tests.cli.events import Event, Hold, casty, tell
from tests.cli.test_jobs import enqueue
from tests.cluster.harness import cluster, durable, free_port, leader_of, node
from tests.monitoring.test_browse import running_shop, view
from tests.support.browser import page_at

pytestmark = pytest.mark.real_time

LONG_ERROR = "<b>the provider</b> answers 503 for " + "/v1/charges" * 15
UTC_TIME = re.compile(r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ$")


@dataclass(frozen=True)
class Flaky(Job[None]):
    reference: str
    retry_delay = 0.2
    max_retry_delay = 0.2
    max_attempts = None


async def fail(job: Flaky, ctx: JobContext) -> None:
    raise ConnectionError(LONG_ERROR)


class Notes(ReplicatedActor[list[str]]):
    def __init__(self) -> None:
        self.lines: list[str] = []

    async def receive(self, msg: list[str], ctx: ReplicatedContext[list[str]]) -> None:
        self.lines = msg


async def freeze_requests(page: Page) -> None:
    """Make the page's requests hang, as they do on a frozen node, until the page's `thaw()` is called."""
    await page.evaluate("""() => {
        const send = fetch;
        const thawed = new Promise((resolve) => window.thaw = resolve);
        window.fetch = (path) => thawed.then(() => send(path));
    }""")


async def is_any_text_faded(page: Page) -> bool:
    return await page.locator("body, body :not(path)").evaluate_all(
        "elements => elements.some((each) => getComputedStyle(each).opacity < 1)"
    )


@pytest.mark.slow
@pytest.mark.needs("chromium")
async def test_focus_and_scroll_positions_survive_refreshes_while_jobs_retry():
    async with running_shop() as system:
        system.worker(Flaky, fail)
        port = await system.serve_http(0, browse=True)
        await enqueue(system, "first", Flaky("a" * 20))
        async with page_at(f"http://{port}/") as page:
            await page.set_viewport_size({"width": 900, "height": 300})
            await page.add_style_tag(content="#failures table { min-width: 200vw; }")  # so that it scrolls
            link = page.locator("#failures").get_by_role("link", name="order/first")
            await link.focus()
            table = page.locator("#failures div:has(> table)")
            await table.evaluate("element => element.scrollLeft = 40")
            scrolled = await page.evaluate("scrollY")
            assert scrolled > 0
            row = page.locator("#failures tr", has_text="order/first")
            await expect(row).not_to_have_text(await row.text_content())
            assert await page.evaluate("scrollY") == scrolled

            await enqueue(system, "second", Flaky("b"))  # the two rows now overtake each other
            await expect(page.locator("#failures")).to_contain_text("order/second")
            await expect(row).not_to_have_text(await row.text_content())
            assert await table.evaluate("element => element.scrollLeft") == 40
            await page.keyboard.press("Enter")
            await expect(page.locator("#trail")).to_have_text("Actors › order › order/first")

            await page.set_viewport_size({"width": 1280, "height": 800})
            jobs = page.get_by_label("Jobs")
            error = jobs.get_by_text(LONG_ERROR)
            box = await error.bounding_box()
            assert 800 < box["width"] <= 1280 - box["x"]
            await jobs.get_by_role("link").first.focus()
            await expect(jobs).not_to_have_text(await jobs.text_content())
            await page.keyboard.press("Enter")
            await expect(page.get_by_label("Job", exact=True)).to_contain_text(LONG_ERROR)


@pytest.mark.slow
@pytest.mark.needs("chromium")
async def test_rows_move_around_the_one_with_the_focus():
    order = ["a", "b", "c"]

    async def respond(route):
        rows = [[[name, f"view=actor&name={name}"]] for name in order]
        await route.fulfill(json=[{"title": "Rows", "header": ["name"], "rows": rows, "pager": []}])

    async with cluster(1) as (system,), page_at(f"http://{await system.serve_http(0)}/") as page:
        await page.route("**/browse?view=actors", respond)
        await page.get_by_role("link", name="actors", exact=True).click()
        focused = page.get_by_role("link", name="b", exact=True)
        await focused.focus()
        for names in ("bca", "cab", "dbac", "b"):
            order[:] = names
            await page.get_by_role("button", name="Refresh").dispatch_event("click")
            await expect(page.locator("#view td")).to_have_text(order)
            assert await focused.evaluate("element => element === document.activeElement")
        await page.unroute_all(behavior="ignoreErrors")


@pytest.mark.slow
@pytest.mark.needs("chromium")
async def test_an_actor_view_is_marked_until_it_is_current_again(tmp_path: Path):
    http = free_port()
    async with cluster(each=durable(tmp_path)) as (n1, n2, n3):
        for each in (n1, n2, n3):
            each.replicate("event", Event)
        await leader_of([n1, n2, n3])
        await tell(n1, "event/1", Hold("ann"))
        async with page_at(f"http://{await n3.serve_http(http, browse=True)}/") as page:
            await page.evaluate("location.hash = 'view=actor&name=event/1'")
            state = page.get_by_label("State")
            banner = page.locator("#stale")
            await expect(state).to_contain_text("free99")
            await expect(banner).to_be_hidden()

            await n3.shutdown()
            await expect(banner).to_contain_text("This node does not answer. This view is out of date")
            await expect(state).to_contain_text("free99")
            await tell(n1, "event/1", Hold("bob"))
            returned = node(n1, node_id="n3", persistence_dir=tmp_path / "n3")
            returned.replicate("event", Event)
            async with returned:
                await returned.serve_http(http, browse=True)
                await expect(banner).to_be_hidden()
                await expect(state).to_contain_text("free98")

                await asyncio.gather(n1.shutdown(), n2.shutdown())
                await expect(banner).to_contain_text("The cluster has no quorum")
                await expect(state).to_contain_text("free98")


@pytest.mark.slow
@pytest.mark.needs("chromium")
async def test_a_view_is_marked_while_requests_hang():
    async with running_shop() as system:
        await tell(system, "event/1", Hold("ann"))
        async with page_at(f"http://{await system.serve_http(0, browse=True)}/") as page:
            await page.evaluate("location.hash = 'view=actor&name=event/1'")
            await expect(page.get_by_label("State")).to_contain_text("free99")
            await expect(page.locator("#node")).to_have_text(system.node_id)
            await freeze_requests(page)
            await expect(page.locator("#stale")).to_contain_text("This node does not answer.")
            await expect(page.locator("#stale time")).to_have_text(UTC_TIME)
            assert not await is_any_text_faded(page)

            await page.get_by_role("link", name="jobs", exact=True).click()
            await expect(page.locator("#view")).to_have_text("This node does not answer.")
            await page.evaluate("thaw()")
            await expect(page.get_by_label("Job classes")).to_be_visible()
            await expect(page.locator("#stale")).to_be_hidden()


@pytest.mark.slow
@pytest.mark.needs("chromium")
async def test_the_overview_of_a_lost_node_stays_readable_and_says_when_it_was_read():
    read_at = "2030-01-02T03:04:05Z"
    async with cluster(1) as (system,), page_at(f"http://{await system.serve_http(0, browse=True)}/") as page:
        await page.set_viewport_size({"width": 360, "height": 740})
        await page.clock.set_fixed_time(datetime.fromisoformat(read_at))
        await page.reload()
        for loaded in ("#members table", "#failures h2", "#largest p", "#actors > *", "#busy-notes p"):
            await expect(page.locator(loaded)).to_be_visible()
        await expect(page.locator("#summary")).to_contain_text("n1 is the leader.")

        await page.context.set_offline(True)
        await expect(page.locator("#health")).to_contain_text("does not answer")
        assert not await is_any_text_faded(page)
        label = f"Last read at {read_at}"
        for card in await page.locator("#headline, #failures, #overview section:not(#failures *)").all():
            await expect(card).to_have_attribute("data-stale", label)

        # Later failures do not advance the time.
        await page.clock.set_fixed_time(datetime(2031, 1, 1, tzinfo=UTC))
        await page.wait_for_event("requestfailed", lambda request: request.url.endswith("/cluster"))
        await page.locator("#events").scroll_into_view_if_needed()
        await expect(page.locator("#stale")).to_be_in_viewport()
        await expect(page.locator("#stale time")).to_have_text(read_at)
        await expect(page.locator("#headline")).to_have_attribute("data-stale", label)
        await expect(page.locator("#summary")).to_contain_text("n1 is the leader.")

        await page.context.set_offline(False)
        await expect(page.locator("#stale")).to_be_hidden()
        await expect(page.locator("[data-stale]")).to_have_count(0)


@pytest.mark.slow
@pytest.mark.needs("chromium")
async def test_a_non_member_does_not_take_silence_for_an_empty_cluster():
    async with (
        cluster(1) as (system,),
        node(system, node_id="web", member=False) as web,
        page_at(f"http://{await web.serve_http(0)}/") as page,
    ):
        await expect(page.locator("#jobs")).to_have_text("None.")
        await system.shutdown()
        for table in ("#members", "#jobs"):
            await expect(page.locator(table)).to_have_text("Unknown, because no member answers.")


@pytest.mark.slow
@pytest.mark.needs("chromium")
async def test_the_leaders_overview_says_what_it_lacks():
    async with running_shop() as system:
        port = await system.serve_http(0, browse=True)
        async with page_at(f"http://{port}/") as page:
            await expect(page.locator("#busiest")).to_have_text("None.")
            await expect(page.locator("#failures")).to_contain_text("in a worker process are not listed")
            async with node(system, node_id="web", member=False):
                await expect(page.locator("#events td").first).to_have_text(UTC_TIME)
            await expect(page.locator("#members table")).to_be_visible()
            await page.route("**/cluster", lambda route: route.abort())
            await expect(page.locator("[data-stale^='Last read at'] #members")).to_be_visible()
            await expect(page.locator("#stale")).to_be_hidden()
            await page.unroute_all(behavior="ignoreErrors")
            await expect(page.locator("[data-stale]")).to_have_count(0)


@pytest.mark.slow
@pytest.mark.needs("chromium")
async def test_a_truncated_state_names_a_command_that_prints_it_all():
    async with running_shop() as system:
        system.replicate("notes", Notes)
        port = await system.serve_http(0, browse=True)
        notes = system.ref("notes/it's \u200d", Notes)
        await notes.ask(["short"])
        async with page_at(f"http://{port}/") as page:
            await page.evaluate("location.hash = 'view=type&name=notes'")
            await page.get_by_label("Key prefix").fill("typed so far")
            await system.ref("notes/other", Notes).ask([])
            await expect(page.get_by_label("Actors")).to_contain_text("notes/other")
            await expect(page.get_by_label("Key prefix")).to_have_value("typed so far")

            await page.get_by_role("link", name="notes/it's").click()
            state = page.get_by_label("State")
            await expect(state).to_contain_text("short")
            assert await state.locator(".command").count() == 0
            for count, shown in ((500, "(truncated)"), (5000, " bytes>")):
                await notes.ask([f"line {number}" for number in range(count)])
                await expect(state).to_contain_text(shown)
                command = await state.locator(".command pre").inner_text()
                assert shlex.split(command)[4:6] == ["--seeds", str(system.listen)]
                assert f"'line {count - 1}'" in await casty(system, command)


@pytest.mark.slow
@pytest.mark.needs("chromium")
async def test_the_heading_of_an_actor_view_is_the_listed_address():
    # Unescaped, the first heading would look like event/ab, and the second would paste as the first actor.
    listed = {"event/a\u200bb": r"event/a\u200bb", r"event/a\u200bb": r"event/a\x5cu200bb"}
    async with running_shop() as system:
        for number, address in enumerate(listed):
            await tell(system, address, Hold(f"guest {number}"))
        async with page_at(f"http://{await system.serve_http(0, browse=True)}/") as page:
            for number, text in enumerate(listed.values()):
                await page.evaluate("location.hash = 'view=type&name=event'")
                await page.get_by_label("Actors").get_by_role("link", name=text, exact=True).click()
                await expect(page.get_by_label("Table holds")).to_contain_text(f"guest {number}")
                assert await page.locator("#trail bdi").text_content() == text


async def test_a_truncated_table_row_names_the_export():
    async with running_shop() as system:
        await tell(system, "event/1", Hold("a" * 20_000))
        sections = await view(await system.serve_http(0, browse=True), "view=actor&name=event/1")
        [(_, cell)] = sections["Table holds"]["rows"]
        assert [command.split()[1] for command in cell["commands"]] == ["backup", "export"]
