"""The web page's read-only views of replicated actors and jobs.

A view is a list of tables whose cells are plain text or links to other views. The page inserts them as text
nodes, so stored data is never parsed as HTML. Views read this member's own copy of the store without
contacting the leader, which keeps them available when the cluster has lost its quorum.
"""

import asyncio
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl, urlencode

from casty.base.addresses import split_address
from casty.base.shell import unquote_word
from casty.base.sorted_map import OrderedMap
from casty.base.text import escape_name, printable, shown, unescape_name
from casty.monitoring.alerts import command_line
from casty.monitoring.formatting import counted, duration
from casty.monitoring.tables import backlog_rows, job_rows, top_rows
from casty.monitoring.values import OUTSIDE_QUEUE, job_status, time_text, value_lines, value_text
from casty.raft.types import Millis
from casty.replicated.admin import inspection
from casty.replicated.admin.inspection import DEAD_LETTER_PREFIX, Item, Listing
from casty.replicated.indexes.status import describe_indexes
from casty.replicated.jobs.queue_view import StoredQueue
from casty.replicated.protocol.job_messages import PREFIX as QUEUES
from casty.replicated.protocol.replies import display_error
from casty.replicated.server.engine import Engine
from casty.replicated.store import keys as store_keys
from casty.replicated.store.index_keys import IndexKeys, stored_indexes

PAGE_ROWS: Final = 25
CELL_CHARACTERS_MAX: Final = 4000
LINE_CHARACTERS_MAX: Final = 72
"""A value that is longer than this is shown with each of its items on an indented line."""
PREVIEW_CHARACTERS_MAX: Final = 40
"""How much of a job's progress is shown in a list. The job's own view shows more."""
SLICE_SECONDS: Final = 0.005
"""Rendering yields to the event loop after the first row that exceeds this time."""

_JOB_HEADER: Final = ("id", "actor", "key", "job", "status", "attempts", "age", "progress", "last error")


class BadQueryError(Exception):
    """The URL's query string has a missing or invalid parameter."""


class NotStoredError(Exception):
    """The requested actor, job class or job is not in the store."""


class Link(NamedTuple):
    text: str
    query: str


class Code(NamedTuple):
    """Text whose line breaks and indentation the page preserves."""

    lines: Iterable[str]
    commands: Sequence[str] = ()
    """The shell commands that show the whole value. The page offers them if it shows less."""
    is_omitted: bool = False
    """Whether the lines give only the size of the value."""


type Row = Sequence[str | Link | Code]


class Section(NamedTuple):
    """A table on the web page. Rows are generated lazily, so that rendering can yield to the event loop."""

    title: str
    header: Sequence[str]
    rows: Iterable[Row]
    pager: Row = ()


class StoreBrowser:
    """Renders the web page's views of replicated actors and jobs.

    Views are rendered one at a time, with pauses, so that even a flood of requests uses only about half of
    the event loop's time.
    """

    def __init__(self, replicas: Engine) -> None:
        self._replicas = replicas
        self._lock = asyncio.Lock()
        self._slice_start = 0.0

    async def render(self, query: str, options: str = "") -> list[dict[str, Any]]:
        """Return the sections of the view that a URL query string selects, ready for JSON.

        `options` holds the connection options, such as `--seeds`, to add to each suggested command.

        Raises:
            BadQueryError: A parameter is missing or invalid.
            NotStoredError: The subject of the view does not exist.
        """
        async with self._lock:
            self._slice_start = asyncio.get_running_loop().time()
            try:
                # A copy-on-write snapshot keeps the view consistent while batches are applied.
                with self._replicas.store.data.uncached().copy() as data:
                    view = _View(data, self._replicas.clock.now(), dict(parse_qsl(query)), options)
                    return [await self._render_section(section) for section in view.sections()]
            finally:
                await self._throttle(0)

    async def _render_section(self, section: Section) -> dict[str, Any]:
        rows: list[object] = []
        for row in section.rows:
            rows.append([_display(cell) for cell in row])
            await self._throttle(SLICE_SECONDS)
        return section._asdict() | {"rows": rows}

    async def _throttle(self, after_seconds: float) -> None:
        """Pause rendering once it has run for `after_seconds`, sleeping for as long as it ran."""
        now = asyncio.get_running_loop().time
        elapsed = now() - self._slice_start
        if elapsed >= after_seconds:
            await asyncio.sleep(elapsed)
            self._slice_start = now()


class _View:
    """Builds the sections for one request from a snapshot of the store."""

    def __init__(self, data: OrderedMap, now: Millis, query: Mapping[str, str], options: str) -> None:
        self._data = data
        self._now = now
        self._query = query
        self._options = options

    def sections(self) -> Iterator[Section]:
        match self._query:
            case {"view": "actors"}:
                return self._actor_types()
            case {"view": "type", "name": name}:
                return self._actors(_checked_address(unescape_name(name)))
            case {"view": "actor", "name": address}:
                return self._actor(_checked_address(unescape_name(address)))
            case {"view": "jobs"}:
                return self._job_classes()
            case {"view": "class", "name": name}:
                return self._job_class(self._queue(name))
            case {"view": "job", "name": name, "id": job_id, "actor": address}:
                return self._job(self._queue(name), job_id, _checked_address(address))
            case _:
                raise BadQueryError("This address does not name a view. Start from view=actors or view=jobs.")

    def _paginated[T](
        self, title: str, header: Sequence[str], listing: Listing[T], to_row: Callable[[T], Row]
    ) -> Section:
        """Build one page of a table. The page number is read from a query parameter named after the table."""
        requested = self._query.get(title, "1")
        if not re.fullmatch("[1-9][0-9]{0,11}", requested):
            raise BadQueryError(f"The page number is {shown(requested)}; expected a positive integer.")
        total = listing.count()
        last = max(0, total - 1) // PAGE_ROWS + 1
        page = min(int(requested), last)  # The list may have shrunk since the link was made.
        offset = (page - 1) * PAGE_ROWS
        pager: list[str | Link] = []
        if last > 1:
            pager.append(f"{offset + 1:,} to {min(offset + PAGE_ROWS, total):,} of {total:,}")
        for text, target in (("first", 1), ("previous", page - 1), ("next", page + 1), ("last", last)):
            if target != page and 1 <= target <= last:
                pager.append(Link(text, urlencode({**self._query, title: target})))
        return Section(title, header, map(to_row, listing.page(PAGE_ROWS, offset)), pager)

    def _actor_types(self) -> Iterator[Section]:
        rows: Iterator[Row] = (
            [
                named_link("type", name),
                f"{inspection.actors(self._data, name).count():,}",
            ]
            for name in inspection.actor_types(self._data)
        )
        yield Section("Actor types", ("type", "actors"), rows)
        if stored_indexes(self._data):
            yield Section("Indexes", ("index", "unique", "state", "built", "entries"), self._index_rows())
        yield self._dead_letters(inspection.all_dead_letters(self._data))

    def _index_rows(self) -> Iterator[Row]:
        for index in describe_indexes(self._data, declared=()):
            keys = IndexKeys(index.actor_type, index.name)
            state: str | Link = index.state
            if index.actor:
                state = named_link("actor", index.actor)._replace(text=f"stuck at {escape_name(index.actor)}")
            unique = "yes" if index.is_unique else "no"
            yield [str(keys), unique, state, f"{index.percent} %", f"{self._data.count(keys.entries):,}"]

    def _actors(self, name: str) -> Iterator[Section]:
        listing = inspection.actors(self._data, name, self._key_prefix(name))
        yield self._paginated(
            "Actors", ("actor", "version", "rows", "timers", "jobs"), listing, self._actor_row
        )

    def _key_prefix(self, name: str) -> str:
        """Return the key prefix that the filter selects. It holds the start of a key or of a listed address."""
        text = unescape_name(self._query.get("prefix", ""))
        if unquote_word(text).startswith(f"{name}/"):
            text = unquote_word(text)  # `casty actors list` quotes addresses on a terminal
        if text == name and self._data.get(store_keys.actor_key(name)) is not None:
            return ""  # the address of the actor whose key is empty
        return text.removeprefix(f"{name}/")

    def _actor_row(self, actor: tuple[str, bytes]) -> Row:
        address, record = actor
        spaces = (store_keys.ROWS, store_keys.TIMERS, store_keys.JOBS)
        counts = [f"{self._data.count(store_keys.prefix_of(space, address)):,}" for space in spaces]
        return [_actor_link(address), store_keys.id_of(store_keys.version_of(record)), *counts]

    def _actor(self, address: str) -> Iterator[Section]:
        data = self._data
        record = data.get(store_keys.actor_key(address))
        letters = inspection.dead_letters(data, address)
        if record is None and not letters.count():
            raise NotStoredError(f"No replicated actor {address!r} is stored.")
        attributes = store_keys.attributes_of(record) if record else {}
        state = (self._attribute_row(address, name, stored) for name, stored in attributes.items())
        yield Section("State", ("attribute", "value"), state)
        for name, stored in attributes.items():
            if isinstance(stored, int):
                rows = inspection.table_rows(data, address, stored)
                yield self._paginated(
                    f"Table {name.removesuffix(store_keys.UNKNOWN_SUFFIX)}",
                    ("key", "value"),
                    rows,
                    self._table_row,
                )
        if stored_indexes(data, split_address(address)[0]):
            yield Section("Indexes", ("index", "entries"), self._entry_counts(address))
        timers = inspection.timers(data, address)
        yield self._paginated("Timers", ("id", "due", "repeats", "message"), timers, _timer_row)
        yield self._jobs(inspection.actor_jobs(data, address, self._now))
        yield self._dead_letters(letters)

    def _entry_counts(self, address: str) -> Iterator[Row]:
        actor_type, key = split_address(address)
        for keys, state in stored_indexes(self._data, actor_type):
            if state.covers(store_keys.actor_key(address)):
                yield [keys.name, f"{len(keys.values_of(self._data, key)):,}"]
            else:
                yield [keys.name, "not added yet"]

    def _attribute_row(self, address: str, name: str, stored: bytes | int) -> Row:
        if name.endswith(store_keys.UNKNOWN_SUFFIX):
            name = f"{name.removesuffix(store_keys.UNKNOWN_SUFFIX)} (kept for another version of the class)"
        if isinstance(stored, bytes):
            commands = [command_line("actors show", escape_name(address), options=self._options)]
            if len(stored) > inspection.ATTRIBUTE_BYTES_MAX:
                commands = self._export_commands()
            return [name, _indented(inspection.value_or_size(stored), commands)]
        size = inspection.table_rows(self._data, address, stored).count()
        return [name, f"Table with {counted(size, 'row')}"]

    def _table_row(self, row: list[bytes | int]) -> Row:
        key, value = row
        # `casty actors show` prints only a table's first rows, and omits large ones.
        return [value_text(key), _indented(value, self._export_commands())]

    def _export_commands(self) -> list[str]:
        return [
            command_line("backup create", "casty.backup", options=self._options),
            command_line("export", "casty.backup", "casty.sqlite", options=""),
        ]

    def _queue(self, name: str) -> StoredQueue:
        if self._data.get(store_keys.actor_key(QUEUES + name)) is None:
            raise NotStoredError(f"No job of the class {shown(name)} has been enqueued.")
        return StoredQueue.at(self._data, QUEUES + name)

    def _job_classes(self) -> Iterator[Section]:
        yield self._statistics("Job classes", StoredQueue.all_in(self._data))

    def _job_class(self, queue: StoredQueue) -> Iterator[Section]:
        yield self._statistics("Statistics", [queue])
        header, *backlogs = backlog_rows(inspection.backlogs(queue))
        yield Section("Largest backlogs", header, backlogs)
        jobs = inspection.queued_jobs(self._data, queue, self._now)
        if jobs.count() > PAGE_ROWS:
            # Keys take turns, so the jobs that have started could be on any page.
            started = (inspection.job_item(queue, job, self._now) for job in queue.started(PAGE_ROWS))
            yield Section(f"Running or retrying (up to {PAGE_ROWS})", _JOB_HEADER, map(_job_row, started))
        yield self._jobs(jobs)
        yield self._dead_letters(inspection.dead_letters(self._data, queue.address))

    def _statistics(self, title: str, queues: Iterable[StoredQueue]) -> Section:
        def to_row(queue: StoredQueue) -> Row:
            _, cells = job_rows({queue.name: queue.statistics(self._now)})
            return [_actor_link(queue.address), *cells[1:]]

        (header,) = job_rows({})
        return Section(title, header, map(to_row, queues))

    def _job(self, queue: StoredQueue, job_id: str, address: str) -> Iterator[Section]:
        revision = store_keys.revision_of(job_id)
        if revision is None:
            raise BadQueryError(f"The job id is {shown(job_id)}; expected an id such as 1.42.")
        letter = inspection.failed_job(self._data, queue.address, address, revision)
        job = queue.find(revision, include_failed=True)
        rows: list[Row]
        if letter is not None:
            item = letter
            rows = [["status", f"dead letter {item['id']}"], ["failed", time_text(item["time"])]]
        elif job is not None:
            item = inspection.job_item(queue, job, self._now)
            rows = [
                ["status", job_status(item)],
                ["key", item["key"]],
                ["progress", _progress_text(item)],
                ["enqueued", time_text(item["time"])],
                ["attempts", f"{item['attempts']:,}"],
            ]
        else:
            raise NotStoredError(f"Job {shown(job_id)} is not in its queue. Finished jobs are not kept.")
        rows += [
            ["job", _indented(item["message"])],
            ["actor", _actor_link(item["sender"])],
            ["ctx.id", item.get("job_id", "-")],
            ["last error", item["error"] or "-"],
        ]
        yield Section("Job", ("field", "value"), rows)

    def _jobs(self, listing: Listing[Item]) -> Section:
        return self._paginated("Jobs", _JOB_HEADER, listing, _job_row)

    def _dead_letters(self, listing: Listing[Item]) -> Section:
        header = ("id", "from", "to", "failed", "message", "error")
        return self._paginated("Dead letters", header, listing, _letter_row)


def linked_top_rows(top: Mapping[str, Any]) -> dict[str, list[Row]]:
    """Return the tables of `top_rows`, with each actor as a link to its view."""
    tables: dict[str, list[Row]] = {}
    for title, (header, *rows) in top_rows(top).items():
        tables[title] = [header]
        for (address, _), (text, number) in zip(top[title], rows, strict=True):
            tables[title].append([_actor_link(address)._replace(text=text), number])
    return tables


def named_link(view: str, name: str) -> Link:
    """Return a link to the view of an actor or an actor type.

    The page takes its heading from the query, so the name is escaped there too. Otherwise the heading would
    hide invisible characters, and a copy of it could select another actor in a command.
    """
    listed = escape_name(name)
    return _link(listed, view=view, name=listed)


def _checked_address(text: str) -> str:
    if not store_keys.is_address(text):
        raise BadQueryError(f"{shown(text)} is not an actor address; expected TYPE or TYPE/KEY.")
    return text


def _display(cell: str | Link | Code) -> str | Link | dict[str, object]:
    """Truncate long text, and escape invisible characters such as bidirectional overrides."""
    if isinstance(cell, Link):
        return cell._replace(text=printable(cell.text))
    if isinstance(cell, Code):
        code = _leading_lines(cell.lines)
        if cell.commands and (cell.is_omitted or len(code) > CELL_CHARACTERS_MAX):
            return {"code": code, "commands": cell.commands}
        return {"code": code}
    text = printable(cell[:CELL_CHARACTERS_MAX])
    if len(cell) > CELL_CHARACTERS_MAX:
        text += f"… ({len(cell):,} characters)"
    return text


def _leading_lines(lines: Iterable[str]) -> str:
    """Join lines up to the size limit of a cell, without generating the rest."""
    text = ""
    for line in lines:
        text += f"{printable(line)}\n"
        if len(text) > CELL_CHARACTERS_MAX:
            return f"{text[:CELL_CHARACTERS_MAX]}… (truncated)"
    return text.removesuffix("\n")


def _indented(stored: bytes | int, commands: Sequence[str] = ()) -> Code:
    return Code(value_lines(stored, LINE_CHARACTERS_MAX), commands, is_omitted=isinstance(stored, int))


def _link(text: str, **query: str) -> Link:
    return Link(text, urlencode(query))


def _actor_link(address: str) -> Link:
    if address.startswith(QUEUES):
        name = address.removeprefix(QUEUES)
        return _link(name, view="class", name=name)
    return named_link("actor", address)


def _job_link(item: Item, job_class: str) -> Link:
    job_id = item["id"].removeprefix(DEAD_LETTER_PREFIX)
    return _link(item["id"], view="job", name=job_class, id=job_id, actor=item["sender"])


def _progress_text(job: Item) -> str:
    if job["progress"] is None:
        return "-"
    return value_text(job["progress"])


def _timer_row(timer: Item) -> Row:
    if timer["interval"]:
        repeats = f"every {timer['interval'] / 1000:,g} s"
    else:
        repeats = "no"
    return [timer["id"], time_text(timer["time"]), repeats, value_text(timer["message"])]


def _job_row(job: Item) -> Row:
    links = [_job_link(job, job["class"]), _actor_link(job["sender"])]
    if job["phase"] in OUTSIDE_QUEUE:
        return [*links, "-", job["class"], job_status(job), "-", "-", "-", ""]
    progress = _progress_text(job)
    if len(progress) > PREVIEW_CHARACTERS_MAX:
        progress = f"{progress[:PREVIEW_CHARACTERS_MAX]}…"
    state = [job_status(job), f"{job['attempts']:,}", duration(job["age"]), progress]
    return [*links, job["key"], value_text(job["message"]), *state, job["error"]]


def _letter_row(letter: Item) -> Row:
    label: str | Link = letter["id"]
    if "job_id" in letter:
        label = _job_link(letter, letter["receiver"].removeprefix(QUEUES))
    route = [_actor_link(letter["sender"]), _actor_link(letter["receiver"])]
    return [
        label,
        *route,
        time_text(letter["time"]),
        value_text(letter["message"]),
        display_error(letter["error"]),
    ]
