"""`Proposals`: the commands that this node appends as the leader, and the callers that wait for them."""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from typing import cast

from casty.base.deadlines import OverdueError
from casty.base.futures import settle
from casty.base.histogram import Histogram
from casty.errors import (
    CastyError,
    CommitUncertainError,
    DiskFullError,
    MessageTooLargeError,
    NotExecutedError,
    OverloadedError,
    ReentrancyError,
)
from casty.log.applier import Applier
from casty.log.compatibility import Compatibility, UnknownMachineError
from casty.log.disk_watch import DiskWatch
from casty.log.health import Health
from casty.log.loop import RaftLoop
from casty.log.requests import REPLICAS, RESULTS, SESSIONS, ClientRequest, encode_request
from casty.network.node import Node
from casty.raft.events import Proposed, Ready, Role
from casty.raft.types import Millis
from casty.replicated.lease_table import LEASES
from casty.replicated.sessions import Applied, Done, Limits
from casty.replicated.store import Batch
from casty.values.packing import pack
from casty.values.value_codec import ValueCodec

START_TICKS = 2
"""So long after its start, a program may be about to give its node the first state machine."""

COMMAND_OVERHEAD = 1024
"""Bytes that an AppendEntries request with one entry needs besides the command, its header included."""


def check_size(command: bytes, frame_max: int) -> None:
    """Raises MessageTooLargeError for a command that would not fit a frame of that size."""
    limit = frame_max - COMMAND_OVERHEAD
    if len(command) > limit:
        raise MessageTooLargeError(f"the command has {len(command):,} bytes; the limit is {limit:,}")


class _Proposal:
    """Takes the place of a future in `settle`. Its callback runs at once, which saves a loop iteration."""

    __slots__ = ("_applier", "_done")

    def __init__(self, applier: Applier, done: Done) -> None:
        self._applier = applier
        self._done = done

    def done(self) -> bool:
        return self not in self._applier.proposed

    def set_result(self, outcome: Applied | CastyError) -> None:
        del self._applier.proposed[self]
        self._applier.renewals.pop(self, None)
        self._done(outcome)

    set_exception = set_result

    def exception(self) -> None:
        """Does nothing: only a future must be told that its error was seen."""


class Proposals:
    """Appends commands, and ends their calls with their outcomes."""

    def __init__(
        self,
        node: Node,
        loop: RaftLoop,
        applier: Applier,
        compatibility: Compatibility,
        health: Health,
        disks: DiskWatch,
        commands: ValueCodec,
    ) -> None:
        """`commands` encodes the commands, with types that every member can read."""
        self._node = node
        self._loop = loop
        self._applier = applier
        self._compatibility = compatibility
        self._health = health
        self._disks = disks
        self._commands = commands
        self.bytes_max = node.options.max_frame_size - COMMAND_OVERHEAD
        self.durations: Histogram | None = None
        """From appending an entry to its result; None while no collector wants them."""
        self._appending: set[object] = set()
        """The futures that the callers of `_append` wait for."""
        self._is_refusing = False
        node.on_tick(self._end_deadlocks)
        node.on_tick(self._allow_compaction)
        node.on_tick(self._compare_results)

    async def append(
        self, command: object, seconds: float | None, *, has_header: bool = True
    ) -> Applied | None:
        """See `LogReplicationMixin.append_command`. Returns None if the command was certainly not appended.

        Without a header the entry has no time of its own. It has none if an old member could not read it.
        """
        await self._node.require_running("append_command()")
        if not self.leads or self._health.impairment:
            await asyncio.sleep(0)  # a loop of retries must let others run
            return None
        machines = self._applier.machines
        if machines.is_active and not machines.applies(""):
            msg = "append_command() needs set_apply_callback(); for other state machines use execute(to=...)"
            raise RuntimeError(msg)
        await self._applier.calls.outlive_callback("append_command()")
        request = ClientRequest(self._commands.encode(command))
        self._check_readable("", request.command)
        if has_header and not self._compatibility.old_members:
            request = request.at(self._health.now())
        self._refuse_load(seconds)
        deadline = self._node.loop.time() + seconds if seconds is not None else None
        try:
            self._disks.admit(len(request.command))
            return await self._append(request, deadline)
        except DiskFullError:
            raise
        except NotExecutedError:
            await asyncio.sleep(0)
            return None
        except OverdueError:
            text = f"the command was not committed and applied within {seconds:g} s; it may still be"
            raise CommitUncertainError(text) from None

    def propose(self, request: ClientRequest, seconds: float | None, done: Done, *, is_awaited: bool) -> None:
        """Appends a request of a session, or one that opens a session.

        `is_awaited`: the client is another member, which waits until it has applied the entry itself.

        `seconds` is how long the client still waits; None if the request must not be refused for that.

        The call raises, or `done` gets, NotExecutedError if this node does not lead, or if a member lacks
        the state machine; and with SerializationError, OverloadedError, MessageTooLargeError, DiskFullError
        and CommitUncertainError.
        """
        self._require_unimpaired()
        if request.machine not in self._compatibility.checked:
            request = self._admitted(request)
        if request.machine not in (SESSIONS, LEASES):
            self._disks.admit(len(request.command))
        self._refuse_load(seconds)
        self._post(request.at(self._health.now()), done, is_awaited=is_awaited)

    def require_runs(self) -> None:
        """Raises like `propose` if this node may append no runs of replicated actors now."""
        self.require_leading()
        self._require_unimpaired()
        if REPLICAS not in self._compatibility.checked:
            self._admitted(ClientRequest(pack(None), machine=REPLICAS))
        self._refuse_load(None)

    def propose_runs(self, batch: Batch, time: Millis, done: Done) -> None:
        """Appends runs of replicated actors. Call `require_runs` first."""
        self._post(ClientRequest(batch, time, REPLICAS), done, is_awaited=False)

    async def renew(self, name: str, token: int, deadline: float | None) -> int:
        """Renews a lease without a session (spec LEASE-4). Returns the index, or 0 if the token is no longer
        that of the lease. Raises like `execute`."""
        self.require_leading()
        self._require_unimpaired()
        request = self._admitted(ClientRequest(pack(["renew", name, token]), machine=LEASES))
        applied = await self._append(
            request.at(self._health.now()), deadline, is_awaited=True, lease=(name, token)
        )
        return cast("int", applied.result)

    def _require_unimpaired(self) -> None:
        """Raises NotExecutedError if this leader only replicates (spec REQUEST-8)."""
        if why := self._health.impairment:
            self._health.hand_over()
            raise NotExecutedError(f"the leader, {self._node.known_as}, takes no commands: {why}")

    def _admitted(self, request: ClientRequest) -> ClientRequest:
        """The request for the log. Raises if some member could not apply it."""
        machine, compatibility, machines = request.machine, self._compatibility, self._applier.machines
        if machine != SESSIONS and not machines.applies(machine):
            what = f"state machine {machine!r}" if machine else "apply callback; see to="
            text = f"the leader, {self._node.known_as}, has no {what}"
            is_nowhere = set(compatibility.may_have(machine)) <= {self._node.identity.node_id}
            if machines.is_active or (is_nowhere and self._health.ticks >= START_TICKS):
                raise UnknownMachineError(text)
            self._health.hand_over(machine)
            raise NotExecutedError(text)  # its program may not have come so far yet
        if old := compatibility.old_members:
            raise UnknownMachineError(f"execute() needs a newer version of Casty on {', '.join(old)}")
        if machine == SESSIONS:
            return request._replace(command=pack(Limits()))
        self._check_readable(machine, request.command)
        compatibility.mark_checked(machine)
        return request

    def require_leading(self) -> None:
        """Raises NotExecutedError if this node does not lead."""
        if not self.leads:
            raise self._not_leading()

    def _not_leading(self) -> NotExecutedError:
        return NotExecutedError(f"node {self._node.known_as} does not lead")

    def _compare_results(self) -> None:
        """If this node leads, lets the members compare their latest results when that is due (REQUEST-7)."""
        results = self._applier.machines.results
        if not self._compatibility.is_uniform:
            results.clear()  # results of different versions may differ
        elif self.leads and not self._health.impairment:
            check = results.check_due(
                self._node.identity.node_id, self._node.loop.time(), self._compatibility.checksum()
            )
            if check is not None:
                self._node.create_task(self._append_check(ClientRequest(check, machine=RESULTS)))

    async def _append_check(self, check: ClientRequest) -> None:
        with contextlib.suppress(CastyError):  # another one will follow
            self._refuse_load(None)
            await self._append(check.at(self._health.now()), None)

    def _allow_compaction(self) -> None:
        """Appends an entry without effect when this leader begins to refuse commands.

        Only a new snapshot frees the entries that were kept behind the last one, and it needs a new entry.
        """
        was_refusing, self._is_refusing = self._is_refusing, self.leads and bool(self._disks.refusing)
        if self._is_refusing and not was_refusing and not self._compatibility.old_members:
            self._node.create_task(self._append_check(ClientRequest(pack(["renew", "", 0]), machine=LEASES)))

    def check(self, machine: str, data: bytes) -> None:
        """Checks a command that another node has encoded.

        Raises SerializationError if some member could not read it, or if the state machine does not take it,
        and MessageTooLargeError.
        """
        check_size(data, self._node.wire.frame_bytes_max)
        if machine == REPLICAS:  # only the leader reads it
            return
        command = self._commands.decode(data)
        self._commands.encode(command)
        self._applier.machines.check(machine, command)

    @property
    def leads(self) -> bool:
        """Whether this node leads."""
        raft = self._loop.raft
        return raft is not None and raft.role is Role.LEADER

    def _check_readable(self, machine: str, command: bytes) -> None:
        """Raises what `Compatibility` raises, and MessageTooLargeError."""
        check_size(command, self._node.wire.frame_bytes_max)
        self._compatibility.check_machine(machine, self._node.loop.time())
        self._compatibility.check_types(command)

    async def _append(
        self,
        request: ClientRequest,
        deadline: float | None,
        *,
        is_awaited: bool = False,
        lease: tuple[str, int] | None = None,
    ) -> Applied:
        calls = self._applier.calls.open
        outcome: asyncio.Future[Applied] = self._node.loop.create_future()
        calls[outcome] = asyncio.current_task()
        self._appending.add(outcome)
        proposal = self._post(request, partial(settle, outcome), is_awaited=is_awaited)
        if lease is not None:
            self._applier.renewals[proposal] = lease
        try:
            return await self._node.deadlines.wait(outcome, deadline)
        finally:
            del calls[outcome]
            self._appending.remove(outcome)

    def _post(self, request: ClientRequest, done: Done, *, is_awaited: bool) -> object:
        if self.durations is not None:
            done = partial(self._measure, self.durations, self._node.loop.time(), done)
        proposal = _Proposal(self._applier, done)
        self._applier.proposed[proposal] = request
        data = encode_request(request)
        self._disks.spend(len(data))
        self._loop.post(Proposed(proposal, data, is_awaited))
        return proposal

    def _measure(self, durations: Histogram, began: float, done: Done, outcome: Applied | CastyError) -> None:
        if isinstance(outcome, Applied):
            durations.observe(self._node.loop.time() - began)
        done(outcome)

    def _refuse_load(self, seconds: float | None) -> None:
        raft, applier = self._loop.raft, self._applier
        last = raft.log.last_index if raft is not None else 0
        try:
            applier.refuse_load(max(last - applier.last_applied, len(applier.proposed)), seconds)
        except OverloadedError:
            self._node.refused["overloaded"] += 1
            raise

    # -------------------------------------------------------------------------------------- how the calls end

    def end_unsuccessful(self, ready: Ready) -> None:
        """Ends the calls whose commands were not appended, and those whose outcome this node cannot know."""
        for proposal in ready.refused:
            settle(proposal, self._not_leading())
        for proposal in ready.overloaded:
            most = self._node.options.raft.uncommitted_bytes_max
            text = f"more than {most:,} bytes of commands are not committed yet; nothing was appended"
            self._node.refused["overloaded"] += 1
            settle(proposal, OverloadedError(text))
        for proposal in ready.lost:
            text = "leadership was lost before the command was committed; it may still be committed"
            settle(proposal, CommitUncertainError(text))

    def end(self, error: CastyError) -> None:
        """Ends all calls with this error."""
        for proposal in list(self._applier.proposed):
            settle(proposal, error)

    def _end_deadlocks(self) -> None:
        """Ends calls that wait for the apply callback while the callback waits for their caller (ACTOR-36)."""
        for call in self._applier.calls.stuck_calls():
            text = (
                "deadlock: the apply callback asks the actor that makes this call, which waits for the callback"
            )
            if call in self._appending:
                error = CommitUncertainError(f"{text}; the command is appended, and may be committed")
                call.set_exception(error)
            else:
                call.set_exception(ReentrancyError(text))
