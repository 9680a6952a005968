"""Opens web pages in headless Chromium, for tests marked `needs("chromium")`."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from playwright.async_api import Page, async_playwright, expect

from tests.support.needs import browser

BOUND_MILLIS = 60_000


@asynccontextmanager
async def page_at(url: str) -> AsyncIterator[Page]:
    """Open `url` and yield the page. On exit, fail if a script raised or the page requested a URL
    outside it.
    """
    expect.set_options(timeout=BOUND_MILLIS)
    errors: list[Exception] = []
    asked: list[str] = []
    async with async_playwright() as driver:
        page = await (await driver.chromium.launch(executable_path=browser())).new_page()
        page.on("pageerror", lambda error: errors.append(error))
        page.on("request", lambda request: asked.append(request.url))
        await page.goto(url, timeout=BOUND_MILLIS)
        yield page
    assert not errors
    assert all(each.startswith(url) for each in asked), asked
