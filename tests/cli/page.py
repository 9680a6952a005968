"""Run the commands in `casty/docs/operations/`, with a directory standing in for each machine.

The pages share one cluster, in the order of `PAGES`.
`python -m tests.cli.page` writes the output into the pages. `test_docs.py` compares it.
A line `...` on a page stands for any number of lines. `page_output.txt` has those commands' whole output.
"""

import asyncio
import io
import os
import re
import shlex
import shutil
import signal
import sqlite3
import tempfile
import time
from collections import defaultdict
from contextlib import AsyncExitStack, chdir, closing
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import patch

import pytest

from casty import TLS, Client, UnusableStorageError, connect, embedded
from casty.archive.bucket import open_bucket
from casty.archive.coverage import list_spans, millis_of
from casty.cli.arguments import parse
from casty.cli.node.settings import settings_from
from tests.cli.commands import PAUSE_SECONDS, casty
from tests.cluster.harness import free_port
from tests.processes.nodes import BOUND, NodeProcess, node
from tests.support import DOCS, run

FOLDER = DOCS / "operations"
PAGES = [
    FOLDER / "start.md",
    FOLDER / "monitor.md",
    FOLDER / "maintain.md",
    FOLDER / "upgrade.md",
    FOLDER / "backup.md",
    FOLDER / "restore.md",
]
"""The pages with `console` blocks. Each continues with the cluster that the previous one left."""

STEP = re.compile(
    r"(?:<!-- test: (?P<event>\w+) (?P<machines>[\w ]*)-->\n)?```console\n(?P<commands>.*?)```", re.DOTALL
)
COMMAND = re.compile(r"^(?P<machine>n\d)?\$ (?P<line>.*)\n(?P<output>(?:(?!(?:n\d)?\$ ).*\n)*)", re.MULTILINE)
QUESTION = re.compile(r"( to continue: )(\w*\n)?")
OMITTED = "...\n"
WHOLE_OUTPUT = Path(__file__).with_name("page_output.txt")

APPLICATION = """
from casty import ReplicatedActor

class Cart(ReplicatedActor[str]):
    def __init__(self):
        self.items = 0

    async def receive(self, msg, ctx):
        if msg == "delete":
            ctx.stop()

def setup(system):
    system.replicate("cart", Cart)
"""
"""The source of `shop:setup`. The module `new_shop` is the same, but renames the attribute."""

EVENTS = {"kill": "SIGKILL", "stop": "SIGTERM", "fill": "SIGTERM"}
"""The signal that each event on a page sends to its nodes. For `fill`, a client first stores two carts."""
ARCHIVE = "s3://backups/shop"
"""The archive on the pages. A directory stands in for it."""
BEFORE_DELETION = "2026-12-29T14:04:59Z"
"""The time to which the pages restore. The moment before the event `delete` stands in for it."""
OWNER_ID = "ID"
"""The placeholder for the id with which a restored node takes over the archive."""
SECONDS = 240.0
"""A generous timeout for running all the pages."""
NEW_SECONDS = 6.0
"""How long to poll a status report that has no expected output on the page yet."""


async def with_output() -> dict[Path, str]:
    """Run the commands on all pages, and return the text of each page and `WHOLE_OUTPUT` with their output."""
    with tempfile.TemporaryDirectory() as folder, chdir(folder), patch.dict(os.environ):
        async with AsyncExitStack() as started:
            os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [folder, os.environ.get("PYTHONPATH")]))
            machines = Machines(Path(folder), started)
            excerpts = Excerpts(machines)
            texts = {page: await _run_page(page.read_text(), machines, excerpts) for page in PAGES}
            return texts | {WHOLE_OUTPUT: excerpts.transcript}


async def _run_page(page: str, machines: Machines, excerpts: Excerpts) -> str:
    written = ""
    end = 0
    for step in STEP.finditer(page):
        if step["event"] == "fill":
            await machines.fill()
        if step["event"] == "delete":
            await machines.delete_cart()
        for machine in (step["machines"] or "").split():
            await machines.signal(machine, signal.Signals[EVENTS[step["event"]]])
        written += page[end : step.start("commands")]
        for command in COMMAND.finditer(step["commands"]):
            machine, line, expected = command.groups()
            runner = excerpts if OMITTED in expected else machines
            output = await runner.run(machine or "", line, expected)
            written += f"{machine or ''}$ {line}\n{output}"
        end = step.end("commands")
    return written + page[end:]


class Excerpts:
    """Runs the commands whose output the pages shorten, and records the whole output."""

    def __init__(self, machines: Machines) -> None:
        self._machines = machines
        self._expected = defaultdict[str, list[str]](list)
        for _, line, output in COMMAND.findall(WHOLE_OUTPUT.read_text()):
            self._expected[line].append(output)
        self.transcript = ""

    async def run(self, machine: str, line: str, shown: str) -> str:
        """Run a command line, and return `shown` if it is an excerpt of the output, or else the output."""
        expected = self._expected[line].pop(0) if self._expected[line] else shown
        output = await self._machines.run(machine, line, expected)
        self.transcript += f"{machine}$ {line}\n{output}"
        return shown if _matches(shown, output) else output


class Machines:
    """The machines that the pages describe. An address such as 10.0.0.3:8001 maps to a free local port."""

    def __init__(self, folder: Path, started: AsyncExitStack) -> None:
        (folder / "shop.py").write_text(APPLICATION)
        (folder / "new_shop.py").write_text(APPLICATION.replace("items", "count"))
        self._folder = folder
        self._started = started
        self._nodes: dict[str, NodeProcess] = {}
        # Each machine has its own certificate. The administrator's machine has the empty name.
        self._tls_variables = defaultdict[str, dict[str, str]](dict)
        self._names = {f"10.0.0.{number}:8001": f"127.0.0.1:{free_port()}" for number in range(1, 6)}
        self._names["monday.casty"] = str(folder / "monday.casty")
        self._names[ARCHIVE] = str(folder / "archive")
        (folder / "archive").mkdir()

    def _connect(self) -> Client:
        """Return a client with the administrator's certificate."""
        variables = self._tls_variables[""]
        tls = TLS(variables["CASTY_TLS_CERT"], variables["CASTY_TLS_KEY"], variables["CASTY_TLS_CA"])
        return connect(tls=tls)

    async def fill(self) -> None:
        """Store two carts."""
        async with self._connect() as client:
            for key in ("ann", "bob"):
                await client.ref(f"cart/{key}").ask("create", timeout=BOUND)

    async def delete_cart(self) -> None:
        """Delete Bob's cart a second after `BEFORE_DELETION`, and wait until the archive has the deletion."""
        before = datetime.now(UTC)
        self._names[BEFORE_DELETION] = before.isoformat()
        await asyncio.sleep(1)  # the margin that the page recommends
        async with self._connect() as client:
            await client.ref("cart/bob").ask("delete", timeout=BOUND)
        async with asyncio.timeout(BOUND):
            while not any(
                span.covers(millis_of(before)) for span in list_spans(open_bucket(self._names[ARCHIVE]))
            ):
                await asyncio.sleep(PAUSE_SECONDS)

    async def signal(self, machine: str, number: signal.Signals) -> None:
        """Send a signal to the node on `machine`, and wait for it to exit."""
        self._nodes[machine].signal(number)
        await self._nodes[machine].wait()

    async def run(self, machine: str, line: str, expected: str) -> str:
        """Run a command line on a machine, and return its output with the page's addresses and paths."""
        names = self._names | {name: str(self._folder / machine / name) for name in ("data.old", "data")}
        if line.startswith("casty backup take-over "):
            names[OWNER_ID] = await self._id_from_refusal(names["data"])
        words = [_replaced(word, names) for word in shlex.split(line)]
        match words:
            case ["export", *assignments]:
                for assignment in assignments:
                    name, _, value = assignment.partition("=")
                    if name.startswith("CASTY_TLS_"):
                        self._tls_variables[machine][name] = str(self._folder / value)
                    else:
                        os.environ[name] = value
            case ["rm", "-r", directory]:
                shutil.rmtree(directory)
            case ["mv", source, destination]:
                shutil.move(source, destination)
            case ["sqlite3", "-header", database, query]:
                return _query(database, query)
            case ["casty", "node", *options]:
                with patch.dict(os.environ, self._tls_variables[machine]):
                    await self._start(machine, options)
            case ["casty", *arguments]:
                with patch.dict(os.environ, self._tls_variables[machine]):
                    return await self._ask(arguments, expected, {there: here for here, there in names.items()})
            case _:
                raise AssertionError(f"the tests cannot run {line}")
        return ""

    async def _id_from_refusal(self, directory: str) -> str:
        """Start a restored node on the old cluster's archive, and return the id that its refusal names."""
        with pytest.raises(UnusableStorageError, match="casty backup take-over") as refusal:
            async with embedded(directory, lambda system: None, archive=self._names[ARCHIVE]):
                pass
        return str(refusal.value).split()[-1]

    async def _start(self, machine: str, options: list[str]) -> None:
        # The node will listen on loopback, so check first that the page's own address would be accepted.
        assert settings_from(parse(["node", *options]), os.environ).tls is not None
        at = options.index("--port")
        address = self._names[f"{options[options.index('--host') + 1]}:{options[at + 1]}"]
        options[at - 1 : at + 2] = address.replace(":", " --port ").split()
        place = self._folder / machine
        place.mkdir(exist_ok=True)
        started = node(place, "node", *options, module="casty.__main__", node_id=machine)
        self._nodes[machine] = await self._started.enter_async_context(started)
        await self._nodes[machine].ready()

    async def _ask(self, arguments: list[str], expected: str, names: dict[str, str]) -> str:
        """Run an administration command, polling the status until its report matches `expected`."""
        end = time.monotonic() + (BOUND if expected else NEW_SECONDS)
        asked = ""
        while True:
            typed = "n1\n" if arguments[0] == "recover" else "yes\n"
            with patch("sys.stdin", io.StringIO(typed)):
                done = await casty(*arguments)
            assert not done.err or "--restarted" in arguments, done  # That option reports long waits.
            output = asked + QUESTION.sub(rf"\1{typed}", _replaced(done.out, names))
            if _matches(expected, output) or arguments[0] not in ("members", "status"):
                return output
            if time.monotonic() > end or "--restarted" in arguments:
                return output
            await asyncio.sleep(PAUSE_SECONDS)
            asked = output[: question.end()] if (question := QUESTION.search(output)) else ""
            arguments = ["status"]  # Poll the status rather than repeat a change, which prints the same report.


def _query(database: str, script: str) -> str:
    """Run SQL statements, and format the result of the last one as `sqlite3 -header` does."""
    preparation, _, query = script.rpartition(";")
    with closing(sqlite3.connect(database)) as connection:
        connection.executescript(preparation)
        cursor = connection.execute(query)
        rows = [[column[0] for column in cursor.description], *cursor]
    return "".join("|".join(map(str, row)) + "\n" for row in rows)


def _replaced(text: str, names: dict[str, str]) -> str:
    """Replace each key of `names` in `text` with its value, matching only whole words."""
    for old, new in names.items():
        text = re.sub(rf"(?<![\w./-]){re.escape(old)}(?![\w/-])", new, text)
    return text


def is_excerpt(shown: str, output: str) -> bool:
    """Return whether `shown` equals `output`, if each line `...` stands for any number of lines."""
    parts = re.split(rf"(?m)^{re.escape(OMITTED)}", shown)
    return re.fullmatch(r"(?:.*\n)*".join(map(re.escape, parts)), output) is not None


def _matches(expected: str, output: str) -> bool:
    return is_excerpt(normalize_output(expected), normalize_output(output))


def normalize_output(text: str) -> str:
    """Mask what differs from run to run: the leader, the log, disk use, versions, times and chains."""
    text = re.sub(r"until \d{4}-\d\d-\d\d", "until DATE", text)
    text = re.sub(r"\d{4}-\d\d-\d\dT[\d:.]+Z", "TIME", text)
    text = re.sub(r"Archive: (\d+ s behind|no complete chain after \d+ s)", "Archive: N s behind", text)
    text = re.sub(r"(\d{13}-)?[0-9a-f]{32}-main(-[0-9a-f]{8})?", "CHAIN", text)
    text = re.sub(r"(?m)(^  [0-9a-f]{8}  TIME .*\n)+", "CHAINS\n", text)
    text = re.sub(r"cluster [0-9a-f]{32}", "cluster CLUSTER", text)
    text = re.sub(r", version \d+\.\d+", ", version N", text)
    text = re.sub(r"read \d+ chains? in full", "read N chains in full", text)
    text = re.sub(r" leader | voter  ", " voter ", text)
    text = re.sub(r"(?<= )…?[\d,]+(?=  )|(?<=entry )[\d,]+", "N", text)
    text = re.sub(r"\d+% +\d\S*", "DISK VERSION", text)
    return re.sub(r" +", " ", text)


if __name__ == "__main__":
    for path, content in run(with_output(), timeout=SECONDS).items():
        path.write_text(content)
