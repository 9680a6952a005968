"""The event trace of a run, with columns for time, node, role, term and event. It depends only on the seed."""

from logging import getLevelName
from typing import TYPE_CHECKING

from casty.raft.events import Committed, Ready, Restored, Route, Stored
from casty.raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    Refusal,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from casty.raft.types import ServerId, Write
from casty.raft_host.notices import log_line
from tests.simulation.core.schedule import Schedule

if TYPE_CHECKING:
    from tests.simulation.core.process import Process


class Trace:
    """A human-readable log of a simulation run, with one line for each event."""

    def __init__(self, schedule: Schedule) -> None:
        self.schedule = schedule
        self.lines: list[str] = []

    def world(self, text: str) -> None:
        self.lines.append(f"{self.schedule.now:>7}  {'*':<4} {'':<13} {'':>4}  {text}")

    def note(self, process: Process, text: str) -> None:
        self.lines.append(self._head(process) + text)

    def received(self, process: Process, sender: ServerId, message: Message) -> None:
        self.note(process, f"<- {sender}  {describe(message)}" + ("  (paused)" if process.paused else ""))

    def ready(self, process: Process, ready: Ready) -> None:
        head = self._head(process)
        say = self.lines.append
        if ready.write is not None:
            say(f"{head}write {describe_write(ready.write)}")
        for outgoing in ready.messages:
            route = "  (out of band)" if outgoing.via is Route.OUT_OF_BAND else ""
            say(f"{head}-> {outgoing.to}  {describe(outgoing.message)}{route}")
        for effect in ready.apply:
            say(f"{head}{describe_effect(effect)}")
        for outcome in ready.outcomes:
            say(f"{head}{outcome.result}: {outcome.key} {outcome.reason}")
        for read in ready.read_indexes:
            say(f"{head}{read.key} gets index {read.index}")
        for name, proposals in (("refused", ready.refused_not_leader), ("lost", ready.uncertain_proposals)):
            if proposals:
                say(f"{head}{name} {len(proposals)} proposals")
        for level, text, _ in map(log_line, ready.notices):
            say(f"{head}{getLevelName(level).lower()}: {text}")

    def _head(self, process: Process) -> str:
        status = process.raft.status()
        return f"{self.schedule.now:>7}  {process.host.name:<4} {status.role:<13} {status.term:>4}  "


def describe(message: Message | Refusal) -> str:
    """Format a Raft message as one short line of the trace."""
    match message:
        case VoteRequest(term, seq, index, last, formation, members):
            kind = f"formation of {len(members)}" if formation else "majority"
            return f"VOTE? term={term} log={index}@{last} {kind} seq={seq}"
        case PreVoteRequest(term, seq, index, last, formation, members):
            kind = f"formation of {len(members)}" if formation else "majority"
            return f"PRE-VOTE? term={term} log={index}@{last} {kind} seq={seq}"
        case VoteResponse(term, _, seq, granted):
            return f"VOTE {'granted' if granted else 'denied'} term={term} seq={seq}"
        case PreVoteResponse(term, _, seq, granted):
            return f"PRE-VOTE {'granted' if granted else 'denied'} term={term} seq={seq}"
        case AppendEntriesRequest(term, seq, prev, prev_term, commit, entries):
            what = f"+{len(entries)}" if entries else "heartbeat"
            return f"APPEND {what} after {prev}@{prev_term} commit={commit} term={term} seq={seq}"
        case AppendEntriesResponse(term, _, seq, success, match, hint, hint_term):
            hints = f" hint={hint}@{hint_term}" if hint is not None else ""
            return f"APPENDED {'to' if success else 'no'} {match} term={term} seq={seq}{hints}"
        case InstallSnapshotRequest():
            ends = f"{message.last_included_index}@{message.last_included_term}"
            part = f"{message.offset}+{len(message.data)}/{message.size}"
            return f"SNAPSHOT of {ends} bytes {part} term={message.term} seq={message.seq}"
        case InstallSnapshotResponse():
            state = "installed" if message.installed else f"wants {message.offset}"
            return f"SNAPSHOT {state} of {message.last_included_index} term={message.term} seq={message.seq}"
        case TimeoutNow(term):
            return f"TIMEOUT NOW term={term}"
        case Refusal(code, rule, text):
            return f"ERROR {code} ({rule}) {text}"


def describe_write(write: Write) -> str:
    parts = [f"#{write.token}"]
    if write.hard_state is not None:
        lock = f" lock={len(write.hard_state.lock)}" if write.hard_state.lock else ""
        parts.append(f"term={write.hard_state.term} vote={write.hard_state.voted_for}{lock}")
    if write.snapshot is not None:
        parts.append(f"snapshot={write.snapshot.last_included_index}@{write.snapshot.last_included_term}")
    if write.first_index is not None:
        terms = ",".join(str(entry.term) for entry in write.entries)
        parts.append(f"log from {write.first_index}: terms {terms or 'none'}")
    return " ".join(parts)


def describe_effect(effect: Committed | Stored | Restored) -> str:
    if isinstance(effect, Stored):
        return f"apply {effect.first_index}..{effect.last_index} from the disk"
    if isinstance(effect, Restored):
        return f"restore snapshot of {effect.snapshot.last_included_index}"
    last = effect.first_index + len(effect.entries) - 1
    return f"apply {effect.first_index}..{last}, {len(effect.proposals)} proposed here"
