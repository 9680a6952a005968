"""`Topic`, the public interface."""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol, overload

from casty.actor import ActorRef, Context, System
from casty.topics.events import Gap, Presence


class ContextAccepting[M](Protocol):
    """The `Context` of an actor that accepts M, and perhaps more. With `Context[M]`, mypy allows only M."""

    @property
    def self_ref(self) -> ActorRef[M]: ...
    @property
    def system(self) -> System: ...


class Topic[M](ABC):
    """A named channel for messages of the type M. Get one from `system.topic`; it needs no cleanup."""

    name: str
    """The topic's name, which is the same on all nodes."""

    @abstractmethod
    async def publish(self, msg: M) -> None:
        """Send a message to the current subscribers. This may wait for a node, but never for a subscriber.

        Args:
            msg: The message. The subscribers of one node share the object, and must not change it.

        Raises:
            TypeError: The message does not have the topic's type.
            SerializationError: This is a node, and the message cannot be encoded. Nobody gets it.
            SystemStoppedError: The system has shut down.
        """

    @overload
    def subscribe(self, *, backlog: int = ...) -> AbstractAsyncContextManager[AsyncIterator[M | Gap]]: ...
    @overload
    def subscribe(
        self, *, present_as: str, backlog: int = ...
    ) -> AbstractAsyncContextManager[AsyncIterator[M | Gap | Presence]]: ...
    @abstractmethod
    def subscribe(self, *, present_as: str | None = None, backlog: int = 10_000) -> Any:
        """Receive the topic's messages during an `async with` block. Each later one arrives, or a `Gap` does.

        Args:
            present_as: Be present under this name, and receive a `Presence` first and after each change.
            backlog: With this many unread events, or 64 MiB, miss new ones until all are read.

        Returns:
            A context manager for an iterator of the events, which ends at the system's shutdown.
        """

    @overload
    async def subscribe_actor(self, ctx: ContextAccepting[M | Gap], *, backlog: int = ...) -> None: ...
    @overload
    async def subscribe_actor(
        self, ctx: ContextAccepting[M | Gap | Presence], *, present_as: str, backlog: int = ...
    ) -> None: ...
    @abstractmethod
    async def subscribe_actor(self, ctx: Any, *, present_as: str | None = None, backlog: int = 10_000) -> None:
        """Like `subscribe`, but deliver to an actor's mailbox until the actor stops, restarts or unsubscribes.

        Args:
            ctx: The actor's context. A second call with it replaces the first subscription.
            present_as: As for `subscribe`.
            backlog: With this many messages of any kind in the mailbox, miss new ones until those are handled.

        Raises:
            TypeError: The actor does not accept the topic's messages, `Gap`, or the `Presence` it asks for.
            ValueError: The actor's mailbox drops or refuses messages when it is full.
            ActorStoppedError: The actor has stopped.
        """

    @abstractmethod
    def unsubscribe_actor(self, ctx: Context[Any]) -> None:
        """End an actor's subscription, if it has one. The events that are in its mailbox stay there.

        Args:
            ctx: The actor's context.
        """

    @abstractmethod
    async def present(self) -> frozenset[str]:
        """Return the names of those who are present, as far as this node has heard."""
