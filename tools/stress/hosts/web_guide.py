"""Runs the Django views of the web guide, with a synchronous job that uses a database connection."""

import asyncio
import re
import sys
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import django
from django.conf import settings
from django.db import connections
from django.test import Client
from django.urls import path

import casty

DOCS: Final = Path(casty.__file__).parent / "docs"

urlpatterns: list[object] = []


def add_views(client: casty.types.BlockingClient) -> None:
    guide = (DOCS / "guides" / "clients.md").read_text(encoding="utf-8")
    blocks = dict(re.findall(r"<!-- test: (\w+) -->\n```python\n(.*?)```", guide, re.DOTALL))
    views: dict[str, Any] = {"__name__": "views", "client": client}
    exec(blocks["django"], views)
    urlpatterns.extend(path(f"{name}/<int:seat>/<customer>", views[name]) for name in ("hold", "pay"))


def buy(seat: int, customer: str) -> int:
    """Hold a seat and pay for it through Django's WSGI handler. Return the payment's status code."""
    browser = Client()
    assert browser.post(f"/hold/{seat}/{customer}").json() == {"held": True}
    status: int = browser.post(f"/pay/{seat}/{customer}").status_code
    return status


async def check_views() -> None:
    """Buy seats while the worker is down and while it runs, and check that its connections were closed."""
    sys.path.append(str(DOCS / "examples"))
    tickets = import_module("tickets")
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}
    settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["testserver"], DATABASES={"default": database})
    django.setup()
    used: list[Any] = []

    def charge(job: Any, ctx: casty.JobContext) -> None:
        connection = connections["default"]
        used.append(connection)
        connection.cursor().execute("SELECT 1")
        if job.customer == "mallory":
            raise tickets.DeclinedError("the card was declined")

    system = casty.DistributedActorSystem(
        "127.0.0.1", 0, expected_cluster_size=1, persistence_dir="tickets-data"
    )
    system.replicate("event", tickets.Event, seats=3)
    async with system:
        await system.wait_ready()
        client = casty.connect_blocking([str(system.listen)])
        add_views(client)
        assert await asyncio.to_thread(buy, 0, "alice") == 202
        system.worker(tickets.Charge, charge, concurrency=1)
        assert await asyncio.to_thread(buy, 1, "alice") == 200
        assert await asyncio.to_thread(buy, 2, "mallory") == 402
        await asyncio.to_thread(client.close)
    assert [each.connection for each in used] == [None] * 3
