"""The internal `$monitor` actor, which tells the dashboards of members what this node's actors are doing."""

from __future__ import annotations

from typing import Any, Final, cast

from casty.actor import Context
from casty.base.text import shown
from casty.cluster.traffic import read_traffic
from casty.errors import CastyError
from casty.log.host import RaftHost
from casty.remote.service import Service
from casty.runtime.context import MessageContext

ACTOR: Final = "$monitor"

REUSE_FACTOR: Final = 20
"""A reading of the traffic is reused for this many times as long as it took, because it visits every actor."""


class MonitorService(Service):
    """Serves this node's traffic (spec MONITOR-1)."""

    def __init__(self, host: RaftHost) -> None:
        super().__init__()
        self._host = host
        self._traffic: dict[str, Any] = {}
        self._traffic_expires = 0.0

    async def receive(self, msg: dict[str, Any], ctx: Context[dict[str, Any]]) -> None:
        context = cast("MessageContext", ctx)
        match msg:
            case {"op": "traffic"}:
                ctx.reply(self._recent_traffic())
            case _:
                context.fail(CastyError(f"{ACTOR} accepts only 'traffic' requests, not {shown(msg)}"))

    def _recent_traffic(self) -> dict[str, Any]:
        now = self._host.node.loop.time
        began = now()
        if not self._traffic or began >= self._traffic_expires:
            # Every member stores the same replicated actors, so the caller counts those itself.
            self._traffic = read_traffic(self._host, stored={})
            self._traffic_expires = began + REUSE_FACTOR * (now() - began)
        return self._traffic
