"""Test the blocking client in Django, Celery and other hosts. `tools/dev hosts` installs them.

Each host has a cluster of three members. It uses the client at import, and then keeps making the same
calls. The leader is killed while calls wait for it. The test fails if

- a call fails, or outlasts its timeout;
- a `send` or an `ask` has not taken effect exactly once, or a later read does not see an `ask`;
- two holders of a lease overlap;
- the caller sees an event loop that is not its own, or a call stops other greenlets;
- the host logs a warning or a traceback, or does not exit when asked to;
- the manual's page on clients shows a command that does not run here;
- the Django views of the web guide misbehave, or a job leaves a database connection open (`web_guide`).

The host `pytest` is different: it runs an application's tests under common tools (`tooling`).
"""

import argparse
import asyncio
import re
import signal
import socket
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from child import Child, spawn

from casty import connect
from stress.hosts.node import Notes, Read
from stress.hosts.records import Records
from stress.hosts.tooling import try_tools
from stress.nodes import CheckError, Nodes, polls

GUNICORN: Final = "gunicorn --workers 2 mysite.wsgi"
UWSGI: Final = "uwsgi --master --processes 2 --die-on-term --module mysite.wsgi"
HOSTS: Final = {
    "sync": GUNICORN,
    "sync-preload": f"{GUNICORN} --preload",
    "gthread": f"{GUNICORN} --threads 4",
    "gthread-preload": f"{GUNICORN} --threads 4 --preload",
    "gevent": f"{GUNICORN} --worker-class gevent",
    "gevent-preload": f"python -m gevent.monkey --module {GUNICORN} --worker-class gevent --preload",
    "uwsgi": UWSGI,
    "uwsgi-hooks": f"{UWSGI} --py-call-uwsgi-fork-hooks",
    "uwsgi-lazy": f"{UWSGI} --lazy-apps",
    "celery": "celery --app mysite worker --concurrency 2 --max-tasks-per-child 1",
    **{name: f"python -m stress.hosts.scripts {name}" for name in ("fork", "spawn", "jupyter", "django")},
}
MODULES: Final = {"mysite.wsgi": "stress.hosts.web", "mysite": "stress.hosts.tasks"}
"""The real module behind each placeholder in the manual's commands."""

GUIDE: Final = Path(__file__).parents[3] / "casty/docs/guides/clients.md"
LOG_PROBLEM: Final = re.compile("warning|traceback|error|exception", re.IGNORECASE)
HARMLESS: Final = re.compile(r"uWSGI as root|SecurityWarning|_security_error")
"""Warnings about running as root, which CI does."""

VISITS: Final = 6
"""The number of visits (series of calls) to complete before the leader is killed, and again afterwards."""

CALLERS: Final = 4
"""The number of concurrent HTTP clients of a web server."""


def add_options(parser: argparse.ArgumentParser) -> None:
    hosts = ["pytest", *HOSTS]
    parser.add_argument("--only", nargs="+", choices=hosts, default=hosts, metavar="HOST", help="%(choices)s")


async def stress(options: argparse.Namespace, folder: Path) -> None:
    """Test each selected host, two at a time. Raise CheckError if any of them fails."""
    shown = set(re.findall(r"^\$ (.*)", GUIDE.read_text(encoding="utf-8"), re.MULTILINE))
    if not shown or not shown <= set(HOSTS.values()):
        raise CheckError(f"{GUIDE} shows {shown}; expected some of {list(HOSTS.values())}")
    slots = asyncio.Semaphore(2)
    failed: list[str] = []

    async def report(host: str) -> None:
        async with slots:
            try:
                if host == "pytest":
                    result = await try_tools(folder / host)
                else:
                    result = await try_host(host, folder / host)
            except CheckError as error:
                failed.append(host)
                result = f"FAILED: {error}"
            print(f"{host:16}{result}", flush=True)

    await asyncio.gather(*map(report, options.only))
    if failed:
        raise CheckError(f"to rerun the failed hosts: tools/dev hosts --only {' '.join(failed)}")


async def try_host(host: str, folder: Path) -> str:
    """Run one host and kill the leader while it makes calls. Return a summary, or raise CheckError."""
    (folder / "queue").mkdir(parents=True)
    (folder / "outbox").mkdir()
    (path := folder / "records").touch()

    def check_log() -> None:
        for line in (folder / "host.log").read_text(encoding="utf-8").splitlines():
            if LOG_PROBLEM.search(line) and not HARMLESS.search(line):
                raise CheckError(f"the host's log contains {line!r}")

    async def until(what: str, condition: Callable[[Records], object]) -> None:
        async for _ in polls(lambda: f"timed out waiting for {what}; in flight: {Records(path).in_flight}"):
            check_log()
            if condition(Records(path)):
                return

    def has_stuck_call(records: Records) -> bool:
        return any(
            line["call"] != "timeout" and line["at"] < time.monotonic() - 0.3 for line in records.in_flight
        )

    async with Nodes("hosts", folder) as nodes:
        for name in "abc":
            await nodes.start(name, {}, expected_cluster_size=3)
        seeds = " ".join(nodes.addresses).replace("127.0.0.1", "localhost")  # resolving needs an extra thread
        (folder / "seeds").write_text(seeds, encoding="utf-8")
        client = connect(nodes.addresses, cluster=host)
        async with client, client.lease("taken", duration=60, timeout=60):
            async with running(HOSTS[host], folder):
                await until("visits", lambda records: records.visits(since=0) >= VISITS)
                await client.wait_ready()
                leader = str(client.leader_id)
                nodes.running[leader].signal(signal.SIGSTOP)  # so that it dies with calls in flight
                await until("a call that waits for the leader", has_stuck_call)
                killed = time.monotonic()
                await nodes.end([leader])
                await until("visits after the kill", lambda records: records.visits(since=killed) >= VISITS)
                (folder / "stop").touch()
                await until("the last calls", lambda records: not records.in_flight)
            notes = await client.ref("notes/all", Notes).ask(Read(), timeout=20)
    check_log()
    records = Records(path)
    if faults := list(records.faults(host, notes, killed)):
        raise CheckError(f"{faults[0]} ({len(faults)} faults)")
    return f"{len(records.ends)} calls in {len({end['pid'] for end in records.ends.values()})} processes"


@asynccontextmanager
async def running(command: str, folder: Path) -> AsyncIterator[None]:
    """Run a host for the duration of the block, and send it requests if it is a web server.

    The block must create the file `stop`, which tells the host and its callers to finish.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener, (folder / "host.log").open("ab") as log:
        port = listener.getsockname()[1]
        settings = {
            "GUNICORN_CMD_ARGS": f"--bind fd://{listener.fileno()} --no-control-socket",
            "UWSGI_HTTP_SOCKET": f"fd://{listener.fileno()}",
        }
        process = await spawn(
            *(MODULES.get(word, word) for word in command.split()),
            cwd=folder,
            variables=settings,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=[listener.fileno()],
        )
    callers = [asyncio.create_task(request(port, folder)) for _ in range(CALLERS) if "mysite.wsgi" in command]
    try:
        yield
        async with asyncio.timeout(20):
            await asyncio.gather(*callers)
            if "mysite" in command:
                process.terminate()
            if await process.wait() != 0:
                raise CheckError(f"the host exited with status {process.returncode}")
    except TimeoutError:
        raise CheckError("the host did not exit") from None
    finally:
        await Child(process).kill()
        await asyncio.gather(*callers, return_exceptions=True)


async def request(port: int, folder: Path) -> None:
    """Send HTTP requests one at a time until the file `stop` exists."""
    while not (folder / "stop").exists():
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET / HTTP/1.0\r\n\r\n")
        response = await reader.read()
        writer.close()
        if b" 200 OK" not in response:
            raise CheckError(f"a request got {response[:80]!r}")
