"""Creating, building and dropping indexes as the application's version changes."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import pytest

import casty
from casty.testing import Cluster
from tests.replicated.indexes.people import (
    App,
    Delete,
    Directory,
    Person,
    Run,
    Runs,
    SharingPerson,
    UniquePerson,
    Update,
    emails,
    index_keys,
    run,
    status,
    update,
)


async def test_a_rollback_drops_the_index_and_the_next_deploy_builds_it_again(cluster: Cluster) -> None:
    """[ACTOR-118], [ACTOR-122]"""
    app = App(Person)
    system = await cluster.start(3, app)
    await system.ref("person", Person).ask(Update("keyless"))
    await update(system, 1, "a", "tag")
    await update(system, 2, "b")
    await app.deploy(cluster, UniquePerson)
    assert await emails(system) == [("a", "1"), ("b", "2"), ("keyless", "")]
    await app.deploy(cluster, Person)
    assert not any(map(index_keys, cluster.systems.values()))
    await update(system, 1, "c")
    await system.ref("person/2", Person).ask(Delete())
    await app.deploy(cluster, UniquePerson)
    assert await emails(system) == [("c", "1"), ("keyless", "")]


async def test_a_duplicate_stops_the_build_until_it_is_removed(cluster: Cluster) -> None:
    """[ACTOR-118], [ACTOR-120], [ACTOR-122] Making an index unique rebuilds it, and sent messages wait."""
    app = App(SharingPerson)
    system = await cluster.start(3, app)
    await update(system, 1, "secret")
    await update(system, 2, "secret")
    await app.deploy(cluster, UniquePerson)
    for member in cluster.systems.values():
        stuck = status(member)["by_email"]
        assert stuck[2:7] == (True, "stuck", 1, 2, "person/2")
        assert "same entry as person/1" in stuck.reason
        assert "secret" not in stuck.reason
        assert status(member)["by_tag"].state == "complete"

    async def read(ctx: Any) -> None:
        with contextlib.suppress(Exception):
            ctx.index("person", UniquePerson.by_email)

    async def read_later(ctx: Any) -> None:
        ctx.send_after(0.1, Run(read.__qualname__))
        await ctx.ref("directory/other").send(Run(read.__qualname__))

    with pytest.raises(casty.NotExecutedError, match="build is stuck"):
        await emails(system)
    with pytest.raises(casty.NotExecutedError, match="build is stuck"):
        await run(system, read)
    await run(system, read_later)
    await asyncio.sleep(10)
    directories = [system.ref(name, Directory) for name in ("directory", "directory/other")]
    assert [await each.ask(Runs()) for each in directories] == [1, 0]

    await update(system, 2, "other")
    await asyncio.sleep(4)
    assert await emails(system) == [("other", "2"), ("secret", "1")]
    assert [await each.ask(Runs()) for each in directories] == [2, 1]


async def test_nothing_is_stored_before_format_5_is_active(cluster: Cluster) -> None:
    """[ACTOR-120]"""
    system = await cluster.start(3, App(UniquePerson), store_format=4)
    await update(system, 1, "a")
    with pytest.raises(casty.NotExecutedError, match="casty activate-format 5"):
        await emails(system)
    for member in cluster.systems.values():
        assert not index_keys(member)
        assert status(member)["by_email"].state == "waiting"
    await cluster.activate_format(5)
    assert await emails(system) == [("a", "1")]


async def test_embedded_waits_for_the_build_or_explains_why_it_is_stuck(
    cluster: Cluster, tmp_path: Path
) -> None:
    """[ACTOR-122]"""
    async with casty.embedded(tmp_path, App(Person)) as system:
        await update(system, 1, "a")
        await update(system, 2, "a")
    with pytest.raises(casty.ActorStartError, match=r"cannot add person/2 to the index person\.by_email"):
        async with casty.embedded(tmp_path, App(UniquePerson)):
            pass
    async with casty.embedded(tmp_path, App(SharingPerson)) as system:
        assert status(system)["by_email"].state == "complete"
        assert await emails(system) == [("a", "1"), ("a", "2")]
