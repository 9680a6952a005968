"""Builds the snapshot and the log with which a new cluster continues from old data."""

from typing import NamedTuple

from casty.conversion.actors import Actors, states_by_key
from casty.conversion.files import FIRST_WITH_REPLICAS, OldData
from casty.conversion.machines import CALLBACK, Command, Machines
from casty.raft.types import Entry, EntryKind, Index, Millis
from casty.raft_host.apply.snapshot_format import SnapshotData
from casty.raft_host.entries import as_recovered
from casty.replicated.store.keys import address_of
from casty.replicated.store.state_machine import Batch, Store, revisions
from casty.serialization.packing import pack, split_map, unpack


class Converted(NamedTuple):
    """Old data in today's formats."""

    state: bytes
    """The snapshot's data. Its store is that of the end of the old log, which the callback cannot observe."""
    log: list[Entry]
    """The apply callback's commands after the old snapshot. They keep their indexes."""
    notes: list[str]


class NeedsOldCodeError(Exception):
    """The log has commands whose effect only the application's code knows. The text lists them."""


def convert(old: OldData, *, redeliver: bool = False) -> Converted:
    """Convert old data in memory.

    Format 3 logged the messages of actors instead of their writes, and a `StateMachine` logged its commands.
    Those after the snapshot raise NeedsOldCodeError, unless `redeliver` puts them into the outbox.
    """
    machines = Machines(old)
    callback_state = machines.states.pop(CALLBACK, None)
    callback_commands = machines.commands.pop(CALLBACK, [])
    if machines.commands and not redeliver:
        raise NeedsOldCodeError("\n".join(_describe(*each) for each in sorted(machines.commands.items())))

    # An old revision begins with its leader's term, so these are above all of them.
    new_revisions = revisions(Index(old.term + 1))
    time = Millis(machines.sessions.time)
    actors = Actors(new_revisions)
    actors.add_replicas(machines.replicas)
    has_actor_types = old.format < FIRST_WITH_REPLICAS
    keyless: set[str] = set()
    for name, state in machines.states.items():
        if has_actor_types and (states := states_by_key(state)) is not None:
            for key, actor_state in states.items():
                actors.add_state(address_of(name, key), actor_state)
        else:  # a `StateMachine` becomes one actor, which holds its bytes
            actors.add_state(name, pack(state))
            keyless.add(name)
    for name, commands in machines.commands.items():
        for _, _, data in commands:
            key, message = _split_message(data) if has_actor_types and name not in keyless else ("", data)
            actors.add_message(address_of(name, key), message, time)
        actors.notes.append(
            f"The outbox has the log's messages for {name}. Admit no clients until it is empty."
        )

    store = Store()
    if actors.writes:
        store.apply(b"", Batch(b"", next(new_revisions), time, actors.writes))
    log = [as_recovered(index, Entry(term, EntryKind.COMMAND, data)) for index, term, data in callback_commands]
    return Converted(
        SnapshotData(store.snapshot(), callback_state).whole(), log, [*dict.fromkeys(actors.notes)]
    )


def _describe(name: str, commands: list[Command]) -> str:
    first, last = commands[0].log_index, commands[-1].log_index
    return f"  {name}: {len(commands):,}, from entry {first:,} to entry {last:,}"


def _split_message(command: bytes) -> tuple[str, bytes]:
    """Split the array of an actor's key and its message. Any other command is for the actor without a key."""
    if command[:1] == b"\x92":
        packed_key, message = next(split_map(b"\x81" + command[1:]))  # a pair is laid out like a map of one
        if isinstance(key := unpack(packed_key), str):
            return key, message
    return "", command
