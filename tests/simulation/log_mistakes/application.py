"""A bank on the log, whose versions differ in their rules and bugs, and the record of what it has done."""

import asyncio
import json
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from casty import ApplicationError, DistributedActorSystem, ReplicatedActor, ReplicatedContext
from casty.types import LogPosition

ACCOUNTS: Final = 3
UNKNOWN_ACCOUNT: Final = ACCOUNTS
"""A transfer to this account raises halfway, unless a version has the fix."""

STRICTER_LIMIT: Final = 30
LIMIT: Final = 50
LOOSER_LIMIT: Final = 70


@dataclass(frozen=True)
class Transfer:
    number: int
    source: int
    target: int
    amount: int


class DeclinedError(ApplicationError):
    pass


class State(NamedTuple):
    last: int = -1
    """The number of the last command that was accepted or rejected."""
    balances: tuple[int, ...] = (100,) * ACCOUNTS
    checksum: int = 0
    """Depends on all accepted commands and their order, so that a difference never fades."""
    irregular: tuple[int, ...] = ()
    """The commands that would have had the other outcome under LIMIT."""


def apply_rules(state: State, command: Transfer, limit: int) -> tuple[State, bool]:
    """Return the state after a command, and whether the rules accept it."""
    number = command.number
    balances = list(state.balances)
    is_possible = command.target != UNKNOWN_ACCOUNT and command.amount <= balances[command.source]
    state = state._replace(last=number)
    if is_possible and (command.amount <= limit) != (command.amount <= LIMIT):
        state = state._replace(irregular=(*state.irregular, number))
    if not is_possible or command.amount > limit:
        return state, False
    balances[command.source] -= command.amount
    balances[command.target] += command.amount
    return state._replace(balances=tuple(balances), checksum=hash((state.checksum, number))), True


@dataclass(frozen=True)
class Version:
    limit: int = LIMIT
    old_limits: dict[int, int] = field(default_factory=dict)
    """The limits of the commands, by number, that the cluster has decided under another rule."""
    checked_below: int = 0
    """A command with a lower number is rejected if its target is unknown. A later one raises."""
    raises_on: range = range(0)
    """The amounts on which a bug raises."""

    def limit_of(self, command: Transfer) -> int:
        return self.old_limits.get(command.number, self.limit)


class Sighting(NamedTuple):
    """A state that a member was willing to serve."""

    state: State
    calm_seconds: float


class History:
    """What the whole cluster has done."""

    def __init__(self) -> None:
        self.commands: dict[int, Transfer] = {}
        """The committed commands by number. Their first applications anywhere are in log order."""
        self.banks: list[Bank] = []
        """One for each process that has run."""
        self.outside_stores: dict[str, tuple[int, State]] = {}
        """The log index and the state that each member has saved outside of Casty."""
        self.settled = 0
        """How many commands all members have applied alike."""
        self.calm_seconds = 0.0
        """A clock that runs only while all members are up and connected."""
        self.problems: list[str] = []


class Bank:
    """The state machine of one process. `style` is "plain", "position" or "outside store"."""

    def __init__(self, name: str, version: Version, history: History, style: str, apply_seconds: float) -> None:
        self.name = name
        self.version = version
        self.index, self.state = history.outside_stores.get(name, (0, State()))
        self.fails_next = False
        """Whether the next command raises, as if a driver had a hiccup."""
        self.has_raised = False
        self.halt: str | None = None
        """The error of this member's calls to the log, once it has halted."""
        self.settled_at_start = history.settled
        self.outcomes: dict[int, tuple[bool, float]] = {}
        """Whether this process has accepted each command, and `calm_seconds` at that moment."""
        self.answers: dict[int, str] = {}
        """What this member's callers were told: "accepted", "rejected", "committed" or "not appended"."""
        self.served: list[Sighting] = []
        self.restored: list[State] = []
        self._label = f"{name} (process {len(history.banks)})"
        self._older_commands = set(history.commands)
        self._history = history
        self._style = style
        self._apply_seconds = apply_seconds
        history.banks.append(self)

    def __str__(self) -> str:
        return self._label

    def attach(self, system: DistributedActorSystem) -> None:
        self._system = system
        system.set_apply_callback(self._apply if self._style == "plain" else self._apply_at)
        system.set_snapshot_callbacks(self._create, self._restore)

    def serve(self) -> None:
        self.served.append(Sighting(self.state, self._history.calm_seconds))

    async def _apply(self, command: Transfer) -> None:
        await self._apply_at(command, None)

    async def _apply_at(self, command: Transfer, at: LogPosition | None) -> None:
        history = self._history
        history.commands.setdefault(command.number, command)
        if command.number in self._older_commands and self._system.is_leader:
            history.problems.append(f"is_leader is true on {self}, which has yet to replay {command}")
        if self._apply_seconds:
            await asyncio.sleep(self._apply_seconds)
        index = 0 if at is None else at.index
        if self._style == "outside store" and index <= self.index:
            return
        self._raise_if_planted(command)
        state, is_accepted = apply_rules(self.state, command, self.version.limit_of(command))
        self.outcomes[command.number] = is_accepted, history.calm_seconds
        self._save(index, state)
        if not is_accepted:
            raise DeclinedError(command.number)

    def _raise_if_planted(self, command: Transfer) -> None:
        is_malformed = command.target == UNKNOWN_ACCOUNT and command.number >= self.version.checked_below
        if is_malformed or self.fails_next or command.amount in self.version.raises_on:
            self.has_raised = True
            self.fails_next = False
            if command.number % 2:  # halfway: the money has left one account, and has reached no other
                balances = list(self.state.balances)
                balances[command.source] -= command.amount
                self.state = self.state._replace(balances=tuple(balances))
            raise (KeyError, ValueError, RuntimeError)[command.number % 3](command.number)

    def _save(self, index: int, state: State) -> None:
        self.index = index
        self.state = state
        if self._style == "outside store":
            self._history.outside_stores[self.name] = index, state

    def _create(self) -> bytes:
        return json.dumps([self.index, *self.state]).encode()

    def _restore(self, data: bytes) -> None:
        index, last, balances, checksum, irregular = json.loads(data)
        self._save(index, State(last, tuple(balances), checksum, tuple(irregular)))
        self.restored.append(self.state)


class Counter(ReplicatedActor[int]):
    def __init__(self) -> None:
        self.total = 0

    async def receive(self, msg: int, ctx: ReplicatedContext[int]) -> None:
        self.total += msg
        ctx.reply(self.total)
