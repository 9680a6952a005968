"""The code of the guide "Model your data" does what the guide says."""

import asyncio
import re
import sqlite3
import subprocess
import sys
from argparse import Namespace
from contextlib import aclosing, closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import casty
from casty import Client, DistributedActorSystem, DuplicateError, NotPermittedError, ReplicatedActor
from casty.cli.admin.backup import back_up
from casty.testing import Cluster, run
from tests.project.documents import GUIDE, blocks, namespace
from tests.support import DOCS

pytestmark = pytest.mark.extended

PAGE = (DOCS / "guides" / "model.md").read_text()
BLOCKS = "unique", "lists", "join", "cascade", "bulk"


@pytest.fixture
def blog() -> SimpleNamespace:
    """Run the code blocks of `guides/model.md`, and return its actor and message classes as attributes."""
    return SimpleNamespace(**namespace("".join(blocks(GUIDE)[name][0] for name in BLOCKS)))


def declare(blog: SimpleNamespace, system: DistributedActorSystem) -> None:
    """Register the guide's actor classes on a member, so that `user/ann` addresses a `User`, and so on."""
    for name in "User", "Login", "Article", "Tags", "Home", "Cleanup", "Importer":
        system.replicate(name.lower(), getattr(blog, name))


async def start(cluster: Cluster, blog: SimpleNamespace) -> Client:
    """Start three members with the users `ann` and `bob`, and return a client."""
    await cluster.start(3, partial(declare, blog))
    client = cluster.connect()
    await client.ref("user/ann").ask(blog.SaveUser("Ann", "ann@example.com"))
    await client.ref("user/bob").ask(blog.SaveUser("Bob", "bob@example.com"))
    return client


async def test_an_address_belongs_to_one_user_until_it_changes(cluster: Cluster, blog: SimpleNamespace) -> None:
    client = await start(cluster, blog)
    login = client.ref("login")
    with pytest.raises(DuplicateError):
        await client.ref("user/eve").ask(blog.SaveUser("Eve", "ANN@example.com"))
    with pytest.raises(blog.UnknownUser):
        await client.ref("user/eve").ask(blog.GetName())
    with pytest.raises(NotPermittedError):
        await client.ref("user/ann").ask(blog.Delete())
    assert await login.ask(blog.FindUser("Ann@example.com")) == "ann"

    await client.ref("user/ann").ask(blog.SaveUser("Ann", "ann@example.org"))
    assert await login.ask(blog.FindUser("ann@example.com")) is None
    await client.ref("user/eve").ask(blog.SaveUser("Eve", "ANN@example.com"))
    assert await login.ask(blog.FindUser("ann@example.com")) == "eve"


@pytest.mark.usefixtures("failing_actors")
async def test_the_longest_address_is_accepted_and_stays_out_of_logs_and_errors(
    cluster: Cluster, blog: SimpleNamespace, caplog: pytest.LogCaptureFixture
) -> None:
    """A 254-character email address can be stored and found, and appears in no log or error.

    An address that was part of an actor's name would be too long, and would be logged with any failure.
    """
    caplog.set_level("DEBUG", "casty")
    client = await start(cluster, blog)
    address = "a" * 61 + "@" + ".".join(["b" * 62] * 3) + ".com"
    assert len(address) == 254
    await client.ref("user/ann").ask(blog.SaveUser("Ann", address))
    assert await client.ref("login").ask(blog.FindUser(address)) == "ann"
    with pytest.raises(DuplicateError) as duplicate:
        await client.ref("user/bob").ask(blog.SaveUser("Bob", address))
    with pytest.raises(casty.ActorFailedError) as failure:
        await client.ref("user/ann").ask(blog.SaveUser("Ann", None))  # The index method raises.
    assert "user/ann" in caplog.text
    assert address[:20] not in f"{caplog.text} {duplicate.value!r} {failure.value!r}"


async def test_a_cursor_continues_a_list_although_articles_are_added(
    cluster: Cluster, blog: SimpleNamespace
) -> None:
    client = await start(cluster, blog)
    for number in range(25):
        tags = ["python", "raft"] if number == 3 else ["python"]
        await client.ref(f"article/{number}").ask(blog.Post("ann", "Title", tags))
        await asyncio.sleep(0.01)
    first = await client.ref("tags").ask(blog.Tagged("python"))
    await client.ref("article/new").ask(blog.Post("bob", "Title", ["python"]))
    second = await client.ref("tags").ask(blog.Tagged("python", after=first.rows[-1]))
    assert (len(first.rows), first.total, second.total) == (20, 25, 26)
    assert [int(key) for _, key in first.rows + second.rows] == list(reversed(range(25)))
    assert [key for _, key in (await client.ref("tags").ask(blog.Tagged("raft"))).rows] == ["3"]


class WebPage(ReplicatedActor[str | None]):
    """A page with a key such as `acme/42`. A string sets its slug, and `None` lists its tenant's slugs."""

    def __init__(self) -> None:
        self.slug = ""

    def tenant(self) -> str:
        return self.context.key.partition("/")[0]

    @casty.unique_index
    def by_slug(self) -> list[tuple[str, str]]:
        return [(self.tenant(), self.slug)]

    async def receive(self, msg: str | None, ctx: casty.ReplicatedContext[str | None]) -> None:
        if msg is None:
            rows = ctx.index("webpage", WebPage.by_slug).where(self.tenant()).page(100)
            ctx.reply([slug for slug, _ in rows])
        else:
            self.slug = msg


async def test_a_slug_is_unique_and_listed_within_its_tenant(cluster: Cluster) -> None:
    system = await cluster.start(1, lambda system: system.replicate("webpage", WebPage))
    for key, slug in ("acme/1", "home"), ("acme/2", "about"), ("acme2/1", "home"):
        await system.ref(f"webpage/{key}").ask(slug)
    with pytest.raises(DuplicateError):
        await system.ref("webpage/acme/3").ask("home")
    assert await system.ref("webpage/acme/1").ask(None) == ["about", "home"]


async def test_an_observed_join_follows_the_index_and_the_actors(
    cluster: Cluster, blog: SimpleNamespace
) -> None:
    client = await start(cluster, blog)
    await client.ref("article/1").ask(blog.Post("ann", "Logs", ["raft"]))
    async with asyncio.timeout(60), aclosing(client.ref("home").observe(blog.Headlines("raft"))) as answers:
        assert await anext(answers) == ["Logs, by Ann"]
        await client.ref("article/2").ask(blog.Post("bob", "Votes", ["raft"]))
        assert await anext(answers) == ["Votes, by Bob", "Logs, by Ann"]
        await client.ref("user/ann").ask(blog.SaveUser("Anna", "ann@example.com"))
        assert await anext(answers) == ["Votes, by Bob", "Logs, by Anna"]


async def test_a_cascade_survives_a_failover_and_leaves_no_orphan(
    cluster: Cluster, blog: SimpleNamespace
) -> None:
    client = await start(cluster, blog)
    post = blog.Post("ann", "Logs", ["raft"])
    await client.ref("article/kept").ask(blog.Post("bob", "Votes", ["raft"]))
    await asyncio.gather(*(client.ref(f"article/{number}").ask(post) for number in range(250)))
    leader = await cluster.leader()
    await client.ref("cleanup").ask(blog.CloseAccount("ann"))
    await cluster.kill(leader)
    await asyncio.sleep(30)
    assert await client.ref("home").ask(blog.Headlines("raft")) == ["Votes, by Bob"]
    assert await client.ref("login").ask(blog.FindUser("ann@example.com")) is None
    with pytest.raises(blog.UnknownUser):
        await client.ref("article/late").ask(post)


async def test_an_import_reports_duplicates_and_can_be_repeated(
    cluster: Cluster, blog: SimpleNamespace
) -> None:
    client = await start(cluster, blog)
    users = {str(number): blog.SaveUser("Name", f"{number}@example.com") for number in range(120)}
    users["7"] = users["6"]  # The same batch.
    users["110"] = users["5"]  # An earlier batch.
    for _ in range(2):
        assert await blog.import_users(client, users.items()) == ["7", "110"]
    assert len([key async for key in client.keys("user")]) == 2 + 118


async def test_an_index_covers_actors_written_before_it_and_during_a_rollback(
    cluster: Cluster, blog: SimpleNamespace
) -> None:
    """A lookup by email finds users written before the index existed, or while it was rolled back.

    An index that the application maintained in `receive` would miss both.
    """
    indexed: Any = blog.User

    class Unindexed(ReplicatedActor[Any]):
        __init__ = indexed.__init__
        receive = indexed.receive

    version: Any = Unindexed

    def setup(system: DistributedActorSystem) -> None:
        system.register_type(blog.SaveUser)
        system.replicate("user", version)
        if version is indexed:
            system.replicate("login", blog.Login)

    system = await cluster.start(1, setup)
    await system.ref("user/before").ask(blog.SaveUser("", "a"))
    for deployed, key, address in (indexed, "moved", "b"), (Unindexed, "moved", "c"), (indexed, "after", "d"):
        version = deployed
        await cluster.restart("n1")
        await system.ref(f"user/{key}").ask(blog.SaveUser("", address))
    owners = [await system.ref("login").ask(blog.FindUser(address)) for address in "abcd"]
    assert owners == ["before", None, "moved", "after"]


@pytest.mark.processes
def test_the_sql_query_counts_the_articles_in_an_export(blog: SimpleNamespace, tmp_path: Path) -> None:
    backup = tmp_path / "blog.casty"
    database = tmp_path / "blog.db"

    async def make_backup() -> None:
        system = await Cluster().start(1, partial(declare, blog))
        for number, author in enumerate(["ann", "bob", "bob"]):
            await system.ref(f"user/{author}").ask(blog.SaveUser(author.title(), f"{author}@example.com"))
            await system.ref(f"article/{number}").ask(blog.Post(author, "Title", []))
        assert await back_up(system, Namespace(file=str(backup))) == 0

    run(make_backup)
    subprocess.run([sys.executable, "-m", "casty", "export", backup, database], check=True)
    (query,) = re.findall(r"```sql\n(.*?)```", PAGE, re.DOTALL)
    with closing(sqlite3.connect(database)) as connection:
        assert connection.execute(query).fetchall() == [("Bob", 2), ("Ann", 1)]
