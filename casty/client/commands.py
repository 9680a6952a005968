"""A client's calls to the log."""

from collections.abc import Callable
from functools import partial
from typing import Any, override

from casty.node.endpoint import Endpoint
from casty.raft_host.calls.command_client import CommandClient, result_in
from casty.raft_host.calls.leader_route import LeaderRoute
from casty.replicated.client.refs import ActorClient


class ClientCommands(CommandClient):
    """Also follows classes that have moved, for which a client must ask the leader (spec VALUE-11)."""

    def __init__(
        self, endpoint: Endpoint, route: LeaderRoute, decode: Callable[[bytes], object], actors: ActorClient
    ) -> None:
        super().__init__(endpoint, route, decode)
        self._actors = actors

    @override
    async def _result(self, status: str, data: bytes) -> Any:
        decode = partial(result_in, self._actors.distributed_replies, status, data)
        return await self._actors.name_collisions.decoded(decode)
