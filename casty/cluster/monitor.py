"""The built-in `$monitor` actor, which reports this node's message counts, failures and busy actors."""

from typing import Any, Final, cast

from casty.actor import Asker, Context
from casty.base.text import shown
from casty.cluster.busy_actors import BusyActors
from casty.cluster.traffic import read_traffic
from casty.errors import CastyError, NotPermittedError
from casty.raft_host.host import RaftHost
from casty.remote.asker import RemoteAsker
from casty.remote.service import Service
from casty.runtime.context import MessageContext

MONITOR_SERVICE: Final = "$monitor"

REUSE_FACTOR: Final = 20
"""Message statistics are cached for this many times as long as it took to collect them from every actor."""


class MonitorService(Service):
    """The built-in `$monitor` actor, which reports this node's message statistics, failures and busy actors.

    See MONITOR-1 to MONITOR-3 in the specification.
    """

    def __init__(self, host: RaftHost) -> None:
        super().__init__()
        self._host = host
        self._traffic: dict[str, Any] = {}
        self._traffic_expires = 0.0
        self._busy_actors = BusyActors(host.node)

    async def receive(self, msg: dict[str, Any], ctx: Context[dict[str, Any]]) -> None:
        context = cast("MessageContext", ctx)
        match msg:
            case {"op": "traffic"}:
                ctx.reply(self._recent_traffic())
            case {"op": "failures", "id": None | str() as failure_id}:
                self._reply_with_failures(context, failure_id)
            # An administrator's call is written to the audit log, which a dashboard's polling would flood.
            case {"op": "busy" | "poll_busy"}:
                self.reply_later(ctx, self._busy_actors.report())
            case _:
                text = (
                    f"{MONITOR_SERVICE} accepts only 'traffic', 'failures', 'busy' and 'poll_busy' requests "
                    "with their required fields"
                )
                context.fail(CastyError(f"{text}, not {shown(msg)}"))

    def _reply_with_failures(self, ctx: MessageContext, failure_id: str | None) -> None:
        failure_log = self._host.node.failure_log
        if not self._is_member(ctx.asker):
            ctx.fail(NotPermittedError("only the members of the cluster may list a node's failures"))
        elif not failure_log.is_enabled:
            ctx.fail(NotPermittedError("this node records no failures, because browsing is off"))
        else:
            ctx.reply([failure._asdict() for failure in failure_log.select(failure_id)])

    def _is_member(self, asker: Asker | None) -> bool:
        """Return whether a request comes from a remote node that is in the cluster's Raft configuration.

        Having a member's permissions is not enough, because nodes that only host distributed actors have them
        too, as does any peer without TLS.
        """
        configuration = self._host.cluster.configuration
        if configuration is None or not isinstance(asker, RemoteAsker):
            return False
        return not asker.connection.is_restricted and asker.connection.server in configuration.servers

    def _recent_traffic(self) -> dict[str, Any]:
        now = self._host.node.loop.time
        began = now()
        if not self._traffic or began >= self._traffic_expires:
            # Every member stores the same replicated actors, so the caller counts those itself.
            self._traffic = read_traffic(self._host, stored={})
            self._traffic_expires = began + REUSE_FACTOR * (now() - began)
        return self._traffic
