"""`Recorder`: reports the commands and reads of any program to a `History`, without the program's help."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

from casty.cluster.system import DistributedActorSystem, parts_of
from casty.replication.requests import REPLICAS, ClientRequest
from casty.replication.runs import Run
from casty.testing.history import Call, History

_call: ContextVar[Call | None] = ContextVar("casty_recorded_call", default=None)
"""The call that this task makes."""


class Recorder:
    """Equal commands are told apart by their sessions and serials. Those of Casty itself are left out."""

    def __init__(self) -> None:
        self.history = History()
        self._calls: dict[tuple[int, int], Call] = {}
        """By session and serial. A call has several if its session ends."""
        self._places: dict[str, tuple[int, int]] = {}
        """The entry that each member applies, and how many of its runs have taken effect."""

    def attach(self, system: DistributedActorSystem, *, is_member: bool) -> None:
        """Records what this node does from now on."""
        parts, name = parts_of(system), str(system.node_id)
        client: Any = parts.log_client  # its methods are replaced
        reads: Any = parts.reads
        respond = client.response_to

        async def response_to(command: bytes, machine: str, *others: Any) -> object:
            if _is_casty(machine):
                return await respond(command, machine, *others)
            # On a member, a call that a state machine has begun waits for it, and others may overtake it.
            call = self.history.begin(
                None if is_member else name, f"{command!r:.100} from {name} to {machine!r}"
            )
            return await self._execute(call, respond(command, machine, *others))

        client.response_to, client.on_request = response_to, self._note_request
        if is_member:
            client.read_barrier = self._checked(client.read_barrier, system)
            reads.answer = self._checked(reads.answer, system)
            machines = parts.raft_host.applier.machines
            machines.on_command = lambda index, request: self._note_command(index, request, name)
            machines.actors.on_effect = lambda run: self._note_run(run, name)

    async def _execute(self, call: Call, execution: Awaitable[object]) -> object:
        before = _call.get()
        _call.set(call)
        try:
            response = await execution
        except Exception as error:
            self.history.end(call, error)
            raise
        finally:
            _call.set(before)  # `reset` would fail when the node is killed, because that has another context
        self.history.end(call, None)
        return response

    def _checked(
        self, read: Callable[..., Awaitable[object]], system: DistributedActorSystem
    ) -> Callable[..., Awaitable[object]]:
        """The same read, with a check of how much this member has applied when it returns."""

        async def checked(*arguments: Any) -> object:
            needed = self.history.last_index
            result = await read(*arguments)
            if parts_of(system).raft_host.applier.machines.is_active:
                self.history.read(needed, system.last_applied, str(system.node_id))
            return result

        return checked

    def _note_request(self, request: ClientRequest) -> None:
        if (call := _call.get()) is not None and not _is_casty(request.machine):
            self._calls[request.session, request.serial] = call

    def _note_command(self, index: int, request: ClientRequest, member: str) -> None:
        self._places[member] = index, 0
        if (call := self._calls.get((request.session, request.serial))) is not None:
            self.history.apply(call, index, member)

    def _note_run(self, run: Run, member: str) -> None:
        index, place = self._places[member]
        self._places[member] = index, place + 1
        origin: Any = tuple(run.origin[:2])
        if (call := self._calls.get(origin)) is not None:
            self.history.apply(call, index, member, place)


def _is_casty(machine: str) -> bool:
    return machine.startswith("$") and machine != REPLICAS
