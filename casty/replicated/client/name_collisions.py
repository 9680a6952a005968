"""Asks the leader about name collisions, so that a client can decode relocated classes (spec VALUE-11)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from casty.base.text import shown
from casty.errors import ApplicationError, CastyError, UnknownTypeError
from casty.log.calls.leader_route import LeaderRoute
from casty.log.calls.log_service import checked
from casty.replicated.protocol.requests import ACTOR
from casty.values.relocation import Groups

ASK_SECONDS: Final = 5.0
"""Several elections take less."""


class NameCollisionCache:
    """What the leader has told a client. A value with a moved class fails once, and is then decoded again."""

    def __init__(self, leader: LeaderRoute) -> None:
        self._leader = leader
        self._reported: dict[str, Groups] = {}
        self._wanted: str | None = None
        leader.on_leader(lambda _: self._reported.clear())  # it may be another version

    def groups_for(self, name: str) -> Groups:
        """See `Relocations`."""
        if name not in self._reported:
            self._wanted = name
            raise UnknownTypeError(f"the leader has not told whether the type {shown(name)} has moved")
        return self._reported[name]

    async def decoded[T](self, decode: Callable[[], T]) -> T:
        """Calls `decode` until it needs nothing more from the leader, or the leader does not answer."""
        while True:
            self._wanted = None
            try:
                return decode()
            except (CastyError, ApplicationError):
                if not await self.learn():
                    raise

    async def learn(self) -> bool:
        """Asks for the name that the last decoding has missed. Returns whether it should be repeated."""
        name, self._wanted = self._wanted, None
        if name is None:
            return False

        async def ask() -> Groups:
            groups: Groups = checked(await self._leader.ask(ACTOR, {"op": "namesakes", "type": name}))["groups"]
            return groups

        try:
            self._reported[name] = await self._leader.retry(ask, ASK_SECONDS)
        except CastyError:
            return False
        return True
