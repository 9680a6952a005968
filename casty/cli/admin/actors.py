"""`casty actors`: inspect actors, and manage the outbox and job queues."""

import argparse
import json
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple, cast

from casty.base.shell import UNQUOTABLE, shell_word
from casty.base.text import clipped, escape_name, printable
from casty.cli.admin.busy_actors import show_busy_actors
from casty.cli.admin.progress import run_scan
from casty.cli.admin.repairs import ask, change_one, repair_for
from casty.cli.admin.tables import Block, TextTable, format_blocks
from casty.cli.output import warn, write
from casty.cluster.system import DistributedActorSystem
from casty.errors import (
    ActorNotFoundError,
    ChangeRefusedError,
)
from casty.monitoring.diagnosis import outbox_summary
from casty.monitoring.formatting import counted, duration
from casty.monitoring.jobs import job_warnings
from casty.monitoring.json_output import JobClassOutput, JobsOutput, ListedClass, ListedJob, ListedLetter
from casty.monitoring.tables import backlog_rows, job_rows, top_rows
from casty.monitoring.values import OUTSIDE_QUEUE, job_status, time_text, value_text
from casty.node.status import JobStatistics, OutboxSection
from casty.replicated.admin.inspection import DEAD_LETTER_PREFIX
from casty.replicated.protocol.replies import display_error
from casty.replicated.server.admin_service import Message
from casty.replicated.store.keys import UNKNOWN_SUFFIX, address_of


class Change(NamedTuple):
    """The wording that `casty actors` uses to name an operation's target and to report success."""

    target: str
    done: str


CHANGES: Final = {
    "retry": Change("dead letter", "was queued for retry"),
    "drop": Change("message, timer or dead letter", "was dropped"),
    "cancel": Change("unfinished job", "was canceled; a running attempt may still succeed"),
}

_READ_ONLY_UNLESS: Final[Mapping[str, tuple[str, ...]]] = {
    "list": (),
    "show": (),
    "top": (),
    "busy": (),
    "outbox": ("retry", "drop", "retry_all", "drop_all"),
    "jobs": ("cancel", "retry", "drop", "retry_all", "drop_all"),
    "leases": ("lease", "break_singleton"),
}
"""The subcommands that only read by default, each with the options that make it change the cluster."""


def is_read_only(arguments: argparse.Namespace) -> bool:
    """Return whether a `casty actors` command leaves the cluster unchanged."""
    options = _READ_ONLY_UNLESS.get(arguments.action)
    if options is None:
        return False
    return all(getattr(arguments, option) in (None, False) for option in options)


async def run_actors(system: DistributedActorSystem, arguments: argparse.Namespace) -> int:
    """Run a `casty actors` subcommand and return its exit status.

    Raises ActorNotFoundError, ChangeRefusedError, CommitUncertainError, or NotExecutedError if no leader
    responds.
    """
    repair = repair_for(arguments)
    if repair is not None:
        await repair(system, arguments)
    elif ops := [op for op in CHANGES if getattr(arguments, op, None) is not None]:
        op = ops[0]
        name = getattr(arguments, op)
        if arguments.action == "jobs" and op != "cancel" and not name.startswith(DEAD_LETTER_PREFIX):
            raise ChangeRefusedError(
                f"{name!r} is not the id of a dead letter; use --cancel for an unfinished job"
            )
        missing = f"no {CHANGES[op].target} has the id {name!r}"
        await change_one(system, {"op": op, "id": name}, missing, arguments.timeout)
        _print({"op": op, "id": name}, lambda _: iter([f"{name} {CHANGES[op].done}"]), arguments)
    elif arguments.action == "list" and arguments.name is None:
        await _list_types(system, arguments)
    elif arguments.action == "list":
        await _list(system, arguments)
    elif arguments.action == "show":
        actor = await ask(system, {"op": "show", "actor": arguments.actor}, arguments.timeout)
        if actor["version"] is None and not actor.get("letters"):
            raise ActorNotFoundError(f"no replicated actor {arguments.actor!r} is stored")
        decoded = {"actor": arguments.actor, **_decoded_actor(actor)}
        _print(decoded, lambda answer: _actor_lines(answer, arguments.options), arguments)
    elif arguments.action == "top":
        _print(await run_scan(system, "top", arguments.timeout), _top_lines, arguments)
    elif arguments.action == "busy":
        await show_busy_actors(system, arguments)
    elif arguments.action == "jobs":
        await _jobs(system, arguments)
    else:
        outbox = await ask(system, {"op": "outbox"}, arguments.timeout)
        lists = {name: list(map(_decoded, outbox[name])) for name in ("channels", "letters")}
        _print(outbox | lists, lambda answer: _outbox_lines(answer, arguments.options), arguments)
    return 0


async def _jobs(system: DistributedActorSystem, arguments: argparse.Namespace) -> None:
    name = arguments.name
    options = arguments.options
    answer = await ask(system, {"op": "jobs", "class": name}, arguments.timeout)
    classes: dict[str, JobStatistics] = answer["classes"]
    if name is None:
        listed = {job_class: _listed_class(stats) for job_class, stats in classes.items()}
        _print(JobsOutput(classes=listed), lambda _: _class_lines(classes, options), arguments)
    elif name in classes:
        one = JobClassOutput(
            classes={name: _listed_class(classes[name])},
            backlogs=answer.get("backlogs", []),
            jobs=[_listed_job(job) for job in answer["jobs"]],
            dead_letters=[cast("ListedLetter", _decoded(letter)) for letter in answer["letters"]],
        )
        _print(one, lambda _: _job_lines(one, name, classes[name], options), arguments)
    else:
        known = printable(", ".join(classes)) or "none"
        raise ActorNotFoundError(
            f"no job of the class {name!r} was enqueued; the known job classes are: {known}"
        )


def _print[T](answer: T, lines: Callable[[T], Iterator[Block]], arguments: argparse.Namespace) -> None:
    if arguments.json:
        write(json.dumps(answer))
    else:
        write(format_blocks(lines(answer), sys.stdout))


async def _list_types(system: DistributedActorSystem, arguments: argparse.Namespace) -> None:
    if arguments.prefix:
        raise ValueError("--prefix needs an actor type; run `casty actors list` without it to see the types")
    answer = await ask(system, {"op": "types"}, arguments.timeout)
    _print(answer, _type_lines, arguments)


async def _list(system: DistributedActorSystem, arguments: argparse.Namespace) -> None:
    """Print actor addresses as they arrive, so that long listings use constant memory."""
    count = 0
    async for key in system.keys(arguments.name, prefix=arguments.prefix, timeout=arguments.timeout):
        address = address_of(arguments.name, key)
        count = count + 1
        line = json.dumps(address) if arguments.json else _listed_address(address)
        if not write(line, flush=False):
            return
    if not count:
        warn(f"casty actors: no stored actor has the prefix {f'{arguments.name}/{arguments.prefix}'!r}")


def _listed_address(address: str) -> str:
    """Return an address as the other commands accept it. On a terminal, it is also quoted for the shell."""
    text = escape_name(address)
    word = shell_word(text)
    return word if sys.stdout.isatty() and word != UNQUOTABLE else text


# ------------------------------------------------------------------------------------- the answers as JSON


def _decoded(item: Message) -> Message:
    """Render the payload and timestamp of a message, timer, job or dead letter as text."""
    decoded = item | {"message": value_text(item["message"]), "time": time_text(item["time"])}
    if item.get("progress") is not None:
        decoded["progress"] = value_text(item["progress"])
    return decoded


def _listed_class(stats: JobStatistics) -> ListedClass:
    """Return the public form of a job class's statistics. The protocol calls a retrying job "paused"."""
    listed = dict(stats)
    listed["retrying"] = listed.pop("paused")
    return cast("ListedClass", listed)


def _listed_job(job: Message) -> ListedJob:
    """Return the public form of a queued job. The protocol calls a retrying job "paused"."""
    listed = cast("ListedJob", _decoded(job))
    if listed["phase"] == "paused":
        listed["phase"] = "retrying"
    return listed


def _decoded_actor(actor: Message) -> Message:
    attributes = {name: _decoded_attribute(stored) for name, stored in actor["attributes"].items()}
    decoded = actor | {"attributes": attributes, "timers": list(map(_decoded, actor["timers"]))}
    decoded["jobs"] = [job if job["phase"] in OUTSIDE_QUEUE else _decoded(job) for job in actor["jobs"]]
    decoded["letters"] = list(map(_decoded, actor["letters"]))
    return decoded


def _decoded_attribute(stored: Any) -> str | Message:
    if isinstance(stored, bytes | int):
        return value_text(stored)
    return {"size": stored["size"], "rows": [list(map(value_text, row)) for row in stored["rows"]]}


# ------------------------------------------------------------------------------------- the answers as lines


def _type_lines(answer: Message) -> Iterator[Block]:
    rows = [(escape_name(name), f"{count:,}") for name, count in answer["types"].items()]
    if rows:
        yield TextTable([("TYPE", "ACTORS"), *rows])
    else:
        yield "No replicated actors are stored yet."


def _actor_lines(actor: Message, options: str) -> Iterator[str]:
    if actor["version"] is None:
        yield f"{escape_name(actor['actor'])} has no stored state"
    else:
        yield from _state_lines(actor)
    if actor.get("jobs"):
        yield from ("", f"{counted(actor['job_count'], 'job')}:")
        for job in actor["jobs"]:
            if job["phase"] in OUTSIDE_QUEUE:
                yield f"  {job['id']}  {job['class']}, {OUTSIDE_QUEUE[job['phase']]}"
            else:
                yield from _open_job_lines(job)
        yield from _more("  ", actor["job_count"] - len(actor["jobs"]))
    if actor.get("letters"):
        yield from _letter_lines(actor["letters"], actor["letter_count"], "outbox", options)


def _state_lines(actor: Message) -> Iterator[str]:
    yield f"{escape_name(actor['actor'])}, version {actor['version']}"
    for name, value in actor["attributes"].items():
        note = ""
        if name.endswith(UNKNOWN_SUFFIX):
            note = "  # kept for another version of the class"
        if isinstance(value, str):
            text = value
        else:
            text = f"Table with {counted(value['size'], 'row')}"
        yield f"  {name.removesuffix(UNKNOWN_SUFFIX)} = {text}{note}"
        if not isinstance(value, str):
            yield from (f"    {key}: {row}" for key, row in value["rows"])
            yield from _more("    ", value["size"] - len(value["rows"]))
    if actor["timers"]:
        yield from ("", f"{counted(actor['timer_count'], 'timer')}:")
    for timer in actor["timers"]:
        again = ""
        if timer["interval"]:
            again = f", then every {timer['interval'] / 1000:,g} s"
        yield f"  {timer['id']}  at {timer['time']}{again}: {clipped(timer['message'])}"
    yield from _more("  ", actor["timer_count"] - len(actor["timers"]))


def _top_lines(top: Message) -> Iterator[Block]:
    tables = top_rows(top)
    yield f"The busiest actors on {top['node']}, in the last minute:"
    if top["busiest"]:
        yield TextTable(tables["busiest"])
    else:
        yield "None."
    yield from ("", "The largest actors, with their rows and timers:")
    if top["largest"]:
        yield TextTable(tables["largest"])
    else:
        yield "None."


def _outbox_lines(outbox: Message, options: str) -> Iterator[str]:
    yield outbox_summary(cast("OutboxSection", outbox))
    if outbox["channels"]:
        yield from ("", "Waiting messages (the oldest for each sender and receiver):")
    for item in outbox["channels"]:
        if item["timer"]:
            what = f"timer of {escape_name(item['receiver'])}, due"
        else:
            what = f"{_route(item)}, sent"
        if item["size"] > 1:
            behind = f", {item['size'] - 1:,} more behind it"
        else:
            behind = ""
        yield f"  {item['id']}  {what} {item['time']}{behind}"
        yield f"    {clipped(item['message'])}"
        why = "its receiver is paused" if item.get("held") else item["problem"]
        yield f"    {why or 'no error so far: it is in flight, or `receive` has not returned'}"
    listed = sum(item["size"] for item in outbox["channels"] if not item["timer"])
    yield from _more("  ", outbox["waiting"] - listed)
    yield from _letter_lines(outbox["letters"], outbox["dead"], "outbox", options)


def _letter_lines(letters: list[ListedLetter], count: int, action: str, options: str) -> Iterator[str]:
    if not letters:
        return
    yield from ("", "Dead letters:")
    for item in letters:
        yield f"  {item['id']}  {_route(item)}, failed {item['time']}"
        yield from (f"    {clipped(item['message'])}", f"    {display_error(item['error'])}")
    yield from _more("  ", count - len(letters))
    yield from ("", "Fix the cause and retry the dead letter, or drop it:")
    yield from (f"  casty actors {action} --{op} ID{options}" for op in ("retry", "drop"))


def _class_lines(classes: Mapping[str, JobStatistics], options: str) -> Iterator[Block]:
    if not classes:
        yield "No jobs have been enqueued yet."
        return
    yield from _statistics_lines(classes)
    yield from (
        "",
        "To list a class's jobs and see why they are waiting:",
        f"  casty actors jobs CLASS{options}",
    )


def _statistics_lines(classes: Mapping[str, JobStatistics]) -> Iterator[Block]:
    yield TextTable(job_rows(classes))
    findings = [text for name, stats in classes.items() for text in job_warnings(name, stats)]
    findings += [f"{name} is at its rate limit." for name, stats in classes.items() if stats.get("throttled")]
    if findings:
        yield from ("", *findings)


def _job_lines(answer: JobClassOutput, name: str, stats: JobStatistics, options: str) -> Iterator[Block]:
    jobs = answer["jobs"]
    yield from _statistics_lines({name: stats})
    if answer["backlogs"]:
        yield from ("", "Largest backlogs:")
        yield TextTable(backlog_rows(answer["backlogs"]), indent=2)
    if jobs:
        yield from ("", "Unfinished jobs, oldest first:")
    for item in jobs:
        yield from _open_job_lines(item)
    yield from _more("  ", stats["waiting"] + stats["running"] + stats["paused"] - len(jobs))
    if any(item["error"] for item in jobs):
        yield from ("", "Jobs are retried automatically. Fix the cause, or cancel the job:")
        yield f"  casty actors jobs --cancel ID{options}"
    yield from _letter_lines(answer["dead_letters"], stats["dead"], "jobs", options)


def _open_job_lines(job: ListedJob) -> Iterator[str]:
    state = f"{job_status(job)}, {counted(job['attempts'], 'attempt')}, {duration(job['age'])} old"
    yield f"  {job['id']}  {_route(job)}, {state}"
    yield f"    {clipped(job['message'])}"
    for field, text in (("key", job["key"]), ("progress", job["progress"])):
        if text is not None:
            yield f"    {field}: {clipped(text)}"
    if job["error"]:
        yield f"    {job['error']}"


def _route(item: Mapping[str, Any]) -> str:
    sender = escape_name(item["sender"])
    if "job_id" in item:
        return f"job {item['job_id']} of {sender}"
    return f"from {sender} to {escape_name(item['receiver'])}"


def _more(indent: str, count: int) -> list[str]:
    return [f"{indent}… and {count:,} more"] if count > 0 else []
