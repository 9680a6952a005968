"""The systems, refs and contexts on which the tests make the table's calls."""

import asyncio
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

from casty import (
    Actor,
    ActorRef,
    ActorSystem,
    ApplicationError,
    Client,
    Context,
    DistributedActorSystem,
    Job,
    JobContext,
    Mailbox,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    ReplicatedRef,
    Topic,
)

type Targets = dict[type[Any], dict[str, Any]]
"""For each class in the table, its instances by a name that describes them."""


@dataclass(frozen=True)
class Get(Query[int]):
    pass


@dataclass(frozen=True)
class Command:
    pass


@dataclass(frozen=True)
class OtherJob(Job[int]):
    """A job class that has no worker."""


async def run_job(job: OtherJob, ctx: JobContext) -> int:
    return 0


class Counter(ReplicatedActor[int | Get]):
    def __init__(self) -> None:
        self.total = 0

    async def receive(self, msg: int | Get, ctx: ReplicatedContext[int | Get]) -> None:
        if isinstance(msg, int):
            self.total += msg
        ctx.reply(self.total)


class Echo(Actor[object]):
    """An actor that rejects "reject", replies to "context" with its context, and echoes other messages."""

    def __init__(self, *unused: object) -> None:
        """Accept any arguments, so that the class can also be a distributed actor or a singleton."""

    async def receive(self, msg: object, ctx: Context[object]) -> None:
        if msg == "reject":
            raise ApplicationError("rejected")
        ctx.reply(ctx if msg == "context" else msg)


class Subscriber:
    """Stands among the targets for the contexts that are only arguments of a topic's calls."""


class Bounded(Echo):
    mailbox = Mailbox(10)


class Unstartable(Echo):
    async def on_start(self) -> None:
        raise ApplicationError("the database is not up yet")


class Slow(Echo):
    async def receive(self, msg: object, ctx: Context[object]) -> None:
        await asyncio.sleep(1)
        ctx.reply(msg)


def intercept_nothing(*unused: object) -> AbstractContextManager[None]:
    """An interceptor that does nothing. Having one is enough to give a system other classes of refs."""
    return nullcontext()


def declare(member: DistributedActorSystem) -> ActorRef[object]:
    """Give a member its callbacks and actor types, and return the ref to its singleton."""
    member.set_apply_callback(lambda command: None)
    member.set_snapshot_callbacks(bytes, lambda data: None)
    member.replicate("counter", Counter, changes=True)
    member.distribute("room", Echo)
    return member.singleton("singleton", Echo, duration=60)


async def local_targets(system: ActorSystem) -> Targets:
    """Spawn local actors in several states, and return them with their system."""
    refs: dict[str, ActorRef[object]] = {
        "a local actor": await system.spawn(Echo, name="local"),
        "a bounded actor": await system.spawn(Bounded),
        "a stopped actor": await system.spawn(Echo),
        "a stopped bounded actor": await system.spawn(Bounded),
    }
    context = await refs["a stopped actor"].ask("context")
    await system.stop(refs["a stopped actor"])
    await system.stop(refs["a stopped bounded actor"])
    kind = DistributedActorSystem if isinstance(system, DistributedActorSystem) else ActorSystem
    return {
        kind: {"the system": system},
        ActorRef: refs,
        Context: {"a stopped actor's context": context},
        Topic: {"a topic": system.topic("news", int)},
        Subscriber: {"a running actor's context": await (await system.spawn(Echo)).ask("context")},
    }


async def full_mailboxes(system: ActorSystem) -> Targets:
    """Return an actor for each overflow policy, whose mailbox fills up with the first calls."""
    refs: dict[str, ActorRef[object]] = {}
    for policy in ("wait", "refuse", "drop_oldest"):

        class Full(Slow):
            mailbox = Mailbox(1, policy)

        refs[f"a full mailbox ({policy})"] = await system.spawn(Full)
    return {ActorRef: refs}


def cluster_refs(handle: DistributedActorSystem | Client) -> Targets:
    """Return the kinds of refs that both nodes and clients have."""
    return {
        ReplicatedRef: {"a replicated actor": handle.ref("counter/1", Counter)},
        ActorRef: {
            "a distributed actor": handle.ref("room/1", Echo),
            "an actor type that no node hosts": handle.ref("nothing/1", Echo),
        },
    }


def node_refs(system: DistributedActorSystem, singleton: ActorRef[object] | None) -> Targets:
    """Return the refs that a node can make without spawning. The node "n3" may run the actor "remote"."""
    targets = cluster_refs(system)
    targets[ActorRef] |= {
        "a remote actor": system.ref("remote", Echo, node="n3"),
        "a missing remote actor": system.ref("nobody", Echo, node="n3"),
        "an unknown node": system.ref("remote", Echo, node="nowhere"),
        "a missing actor of this node": system.ref("nobody", Echo, node=system.node_id),
        "a ref made before its local actor": system.ref("local", Echo, node=system.node_id),
    }
    if singleton is not None:
        targets[ActorRef]["a singleton"] = singleton
    return targets


async def node_targets(system: DistributedActorSystem, singleton: ActorRef[object] | None = None) -> Targets:
    """Return a node with every kind of ref."""
    return merged(node_refs(system, singleton), await local_targets(system))


def client_targets(client: Client) -> Targets:
    """Return a client with every kind of ref."""
    return {Client: {"the client": client}, **cluster_refs(client)}


def merged(*parts: Targets) -> Targets:
    targets: Targets = {}
    for part in parts:
        for kind, named in part.items():
            targets.setdefault(kind, {}).update(named)
    return targets
