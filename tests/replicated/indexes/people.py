"""An actor type in several application versions, with and without indexes, and helpers to deploy them."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import casty
from casty.cluster.system import parts_of
from casty.replicated.indexes.status import IndexStatus
from casty.testing import Cluster


@dataclass(frozen=True)
class Update(casty.Request[None]):
    email: str
    tags: tuple[str, ...] = ()


@dataclass(frozen=True)
class Delete(casty.Request[None]):
    pass


@dataclass(frozen=True)
class Run(casty.Request[Any]):
    """A request that makes the `Directory` actor call `scripts[name](ctx)`, and reply with the result."""

    name: str


@dataclass(frozen=True)
class Emails(casty.Query[list[tuple[str, str]]]):
    pass


@dataclass(frozen=True)
class Runs(casty.Query[int]):
    pass


scripts: dict[str, Callable[[Any], Any]] = {}


class Person(casty.ReplicatedActor[Update | Delete]):
    """A replicated actor with an email address and tags. Its subclasses add indexes; this version has none."""

    def __init__(self) -> None:
        self.email = ""
        self.tags = casty.Table[str, bool]()

    async def receive(self, msg: Update | Delete, ctx: casty.ReplicatedContext[Update | Delete]) -> None:
        if isinstance(msg, Delete):
            ctx.stop()
            return
        self.email = msg.email
        for tag in set(self.tags) - set(msg.tags):
            del self.tags[tag]
        self.tags.update(dict.fromkeys(msg.tags, True))


class UniquePerson(Person):
    @casty.unique_index
    def by_email(self) -> list[tuple[str]]:
        return [(self.email,)]

    @casty.index
    def by_tag(self) -> list[tuple[str, str]]:
        return [(tag, self.email) for tag in self.tags]


class SharingPerson(Person):
    @casty.index
    def by_email(self) -> list[tuple[str]]:
        return [(self.email,)]


class Directory(casty.ReplicatedActor[Run | Emails | Runs]):
    """A replicated actor that runs queries and scripts against the indexes of the "person" actors."""

    kind: Any = UniquePerson

    def __init__(self) -> None:
        self.runs = 0

    async def receive(self, msg: Run | Emails | Runs, ctx: casty.ReplicatedContext[Any]) -> None:
        if isinstance(msg, Emails):
            ctx.reply(ctx.index("person", self.kind.by_email).page(10_000))
        elif isinstance(msg, Runs):
            ctx.reply(self.runs)
        else:
            self.runs += 1
            ctx.reply(await scripts[msg.name](ctx))


class App:
    """A `setup` function whose version of `Person` can be replaced between restarts."""

    def __init__(self, person: type[Person] | None) -> None:
        self.person = person
        self.is_retired = False

    def __call__(self, system: casty.DistributedActorSystem) -> None:
        if self.is_retired:
            system.retire("person")
        elif self.person is not None:
            system.replicate("person", self.person)
        Directory.kind = self.person
        system.replicate("directory", Directory)

    async def deploy(self, cluster: Cluster, person: type[Person] | None) -> None:
        """Restart every member with the class `person`, or without that actor type if it is None."""
        self.person = person
        for name in list(cluster.systems):
            await cluster.restart(name)
        await asyncio.sleep(3)


async def update(system: Any, key: object, email: str, *tags: str) -> None:
    await system.ref(f"person/{key}").ask(Update(email, tags))


async def emails(system: Any) -> Any:
    return await system.ref("directory", Directory).ask(Emails())


async def run(system: Any, script: Callable[[Any], Any]) -> Any:
    """Run `script(ctx)` in a transaction of the `Directory` actor, and return its result."""
    scripts[script.__qualname__] = script
    return await system.ref("directory", Directory).ask(Run(script.__qualname__))


def status(system: casty.DistributedActorSystem) -> dict[str, IndexStatus]:
    return {each.name: each for each in parts_of(system).engine.indexes.status()}


def index_keys(system: casty.DistributedActorSystem) -> list[bytes]:
    """Return all keys of a member's store that belong to indexes."""
    data = parts_of(system).engine.store.data
    return [key for space in (b"b", b"q") for key, _ in data.with_prefix(space)]
