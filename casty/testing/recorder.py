"""`Recorder`: reports the commands and reads of any program to a `History`, without the program's help."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, cast

from casty.cluster.system import DistributedActorSystem, parts_of
from casty.errors import CastyError
from casty.log.requests import REPLICAS, ClientRequest
from casty.replicated.sessions import Applied, Done
from casty.replicated.store import Run
from casty.testing.history import Call, History


@dataclass(frozen=True, slots=True)
class _Recorded:
    """Reports the outcome of a call."""

    history: History
    call: Call
    done: Done

    def __call__(self, outcome: Applied | CastyError) -> None:
        self.history.end(self.call, None if isinstance(outcome, Applied) else outcome)
        self.done(outcome)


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
        session, barriers = cast("tuple[Any, Any]", (parts.log_client.session, parts.barriers))
        begin = session.begin

        def recorded(command: bytes, machine: str, seconds: float, done: Done) -> object:
            if not _is_casty(machine):
                # On a member, a call that a state machine has begun waits for it, and others may overtake it.
                text = f"{command!r:.100} from {name} to {machine!r}"
                done = _Recorded(self.history, self.history.begin(None if is_member else name, text), done)
            return begin(command, machine, seconds, done)

        session.begin, session.on_request = recorded, self._note_request
        if is_member:
            barriers.wait = self._checked(barriers.wait, system)
            machines = parts.raft_host.applier.machines
            machines.on_command = lambda index, request: self._note_command(index, request, name)
            machines.actors.on_effect = lambda run: self._note_run(run, name)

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

    def _note_request(self, done: Done, request: ClientRequest) -> None:
        if isinstance(done, _Recorded):
            self._calls[request.session, request.serial] = done.call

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
