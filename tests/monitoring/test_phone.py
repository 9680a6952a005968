"""On a phone, the web page shows every cell without scrolling sideways. In Chromium."""

import pytest
from playwright.async_api import Locator, Page, expect

from tests.cli import test_jobs as shop
from tests.cluster.harness import cluster
from tests.support.browser import page_at

pytestmark = [pytest.mark.real_time, pytest.mark.slow, pytest.mark.needs("chromium")]

LONG_NAME = "n" * 64


async def text_out_of_sight(page: Page) -> list[str]:
    """Return the text of each cell or paragraph that extends beyond the screen."""
    return await page.locator("td, p, #about").evaluate_all("""elements => elements
        .filter((each) => each.getBoundingClientRect().left + each.scrollWidth > innerWidth)
        .map((each) => each.textContent)
    """)


async def label_of(cell: Locator) -> str:
    return await cell.evaluate("cell => getComputedStyle(cell, '::before').content")


async def test_dead_jobs_are_in_sight_in_every_view():
    async with cluster(1, node_id=LONG_NAME, cluster="c" * 64) as (system,):
        shop.setup(system)
        system.worker(shop.Mail, shop.mail)
        port = await system.serve_http(0, browse=True)
        await shop.enqueue(system, LONG_NAME, shop.Mail(LONG_NAME), shop.Ship())
        async with page_at(f"http://{port}/") as page:
            await page.set_viewport_size({"width": 360, "height": 740})
            for table in ("members", "actors", "failures", "largest"):
                await expect(page.locator(f"#{table} table")).to_be_visible()
            for query, table in [
                ("", page.locator("#jobs")),
                ("view=jobs", page.get_by_label("Job classes")),
                ("view=class&name=shop:Mail", page.get_by_label("Statistics")),
            ]:
                await page.evaluate("query => location.hash = query", query)
                await expect(table).to_contain_text("shop:Mail")
                assert await text_out_of_sight(page) == []
                await expect(table.locator("tr.warn a")).to_have_text(["shop:Mail"])
                dead = table.locator("tr.warn td").last
                await expect(dead).to_have_text("1")
                assert await label_of(dead) == '"DEAD"'

            await page.get_by_label("Dead letters").get_by_role("link").first.click()
            await expect(page.get_by_label("Job", exact=True)).to_contain_text("RefusedError")
            assert await text_out_of_sight(page) == []
