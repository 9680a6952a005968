"""Runs the processes of the `lifecycle` stress test, and `casty` commands, as an operator would."""

import asyncio
import json
import shlex
import shutil
import signal
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final, Self

from check_tutorial import free_ports
from child import Child, spawn

from stress.nodes import RETRY_SECONDS, CheckError

MEMBERS: Final = ("n1", "n2", "n3")

TRANSACTION_SECONDS: Final = 10.0
"""A time limit that is long enough to keep a busy machine from aborting a transaction."""


class Deployment:
    """The nodes, workers and web servers of the `lifecycle` stress test, each with a log in `folder`.

    Leaving `async with` kills any that are still running.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.running: dict[str, Child] = {}
        self.ports = dict(zip((*MEMBERS, "web", "staging", "staging-web"), free_ports(), strict=False))
        self.release = ""
        """The name of the release that new processes run."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.kill(*self.running)

    def address(self, name: str) -> str:
        return f"127.0.0.1:{self.ports[name]}"

    @property
    def seeds(self) -> list[str]:
        return [self.address(name) for name in MEMBERS]

    def tls_files(self, identity: str) -> list[str]:
        """Return the paths of an identity's certificate, its key, and the CA file."""
        return [str(self.folder / "tls" / name) for name in (f"{identity}.pem", f"{identity}.key", "ca.pem")]

    def variables(self, identity: str) -> dict[str, str]:
        """Return the `CASTY_*` variables that connect a command to the main cluster, as the TLS `identity`."""
        cert, key, ca = self.tls_files(identity)
        return {
            "CASTY_SEEDS": ",".join(self.seeds),
            "CASTY_TLS_CERT": cert,
            "CASTY_TLS_KEY": key,
            "CASTY_TLS_CA": ca,
        }

    def build_release(self, name: str, edits: Mapping[str, str]) -> None:
        """Copy the application package `shop` as the release `name`, which new processes will run.

        Each key of `edits` is replaced with its value in the copy's `actors.py`. Raise CheckError if one is
        missing.
        """
        package = self.folder / "releases" / name / "shop"
        shutil.copytree(Path(__file__).with_name("shop"), package, ignore=shutil.ignore_patterns("__pycache__"))
        source = (package / "actors.py").read_text(encoding="utf-8")
        for old, new in edits.items():
            if old not in source:
                raise CheckError(f"cannot build the release {name}: actors.py does not contain {old!r}")
            source = source.replace(old, new)
        (package / "actors.py").write_text(source, encoding="utf-8")
        self.release = name

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(encoding="utf-8")

    async def _spawn(self, name: str, arguments: list[str], variables: Mapping[str, str]) -> Child:
        variables = {
            "PYTHONPATH": str(self.folder / "releases" / self.release),
            "SHOP_PROCESS": name,
            **variables,
        }
        with (self.folder / f"{name}.log").open("ab") as log:
            process = await spawn(
                sys.executable, "-m", *arguments, cwd=self.folder, variables=variables, stderr=log
            )
        self.running[name] = Child(process)
        return self.running[name]

    async def _wait_until_listening(self, name: str) -> None:
        if not await self.running[name].read_line():
            status = await self.running.pop(name).stop()
            reason = self.log(name).strip().rpartition("\n")[2]
            raise CheckError(f"{name} did not start, and exited with status {status}: {reason}")

    async def start_web(self, name: str, **options: object) -> None:
        """Start the application's web server, and wait until it listens.

        The options go to `casty.embedded` if they include `directory`, and otherwise to `casty.connect`.
        """
        await self._spawn(name, ["shop.web", json.dumps([self.ports[name], options])], {})
        await self._wait_until_listening(name)

    async def start_node(self, name: str, arguments: str, variables: Mapping[str, str]) -> None:
        """Run `casty node` on the port that belongs to `name`, and wait until it listens."""
        command = f"casty node {arguments} --port {self.ports[name]}"
        print(f"    $ {command}", flush=True)
        settings = {"CASTY_EXIT_ON_EOF": "1", "CASTY_TRANSACTION_TIMEOUT": str(TRANSACTION_SECONDS)}
        await self._spawn(name, shlex.split(command), {**variables, **settings})
        await self._wait_until_listening(name)

    async def start_members(self, *names: str) -> None:
        """Start these members of the main cluster concurrently. Only n1 may form a cluster; the others join."""
        async with asyncio.TaskGroup() as group:
            for name in names:
                arguments = f"shop.actors:setup --node-id {name} --persistence-dir {name} --archive backups"
                if name != "n1":
                    arguments += " --join-only"
                group.create_task(self.start_node(name, arguments, self.variables(name)))

    async def start_worker(self, identity: str, ca: Path | None = None) -> None:
        """Run `casty worker` with the given certificate, and optionally with its own CA file."""
        variables = self.variables(identity) | {"CASTY_EXIT_ON_EOF": "1"}
        if ca is not None:
            variables["CASTY_TLS_CA"] = str(ca)
        print("    $ casty worker shop.actors:work", flush=True)
        await self._spawn(identity, ["casty", "worker", "shop.actors:work"], variables)

    async def stop(self, *names: str) -> None:
        """Shut processes down gracefully, all at once. Raise CheckError unless they exit with status 0."""
        for name in names:
            if name in MEMBERS:
                self.running[name].signal(signal.SIGTERM)
        statuses = await asyncio.gather(*(self.running[name].stop() for name in names))
        for name, status in zip(names, statuses, strict=True):
            del self.running[name]
            if status != 0:
                raise CheckError(f"{name} exited with status {status}; see its log")

    async def kill(self, *names: str) -> None:
        """Kill processes with SIGKILL, all at once."""
        await asyncio.gather(*(self.running.pop(name).kill() for name in names))

    async def casty(self, arguments: str, variables: Mapping[str, str] = {}, *, retry: bool = False) -> str:
        """Run a `casty` command and return its output. Raise CheckError unless it exits with status 0.

        With `retry`, repeat it while the cluster is unhealthy or unreachable, or the outcome is unknown.
        """
        print(f"    $ casty {arguments}", flush=True)
        deadline = time.monotonic() + RETRY_SECONDS
        while True:
            command = await self._spawn("commands", ["casty", *shlex.split(arguments)], variables)
            output = (await command.process.communicate())[0].decode()
            status = await self.running.pop("commands").wait()
            with (self.folder / "commands.log").open("a", encoding="utf-8") as log:
                log.write(f"{output}`casty {arguments}` exited with status {status}\n\n")
            if status == 0:
                return output
            if not retry or status not in (1, 2, 69, 75) or time.monotonic() > deadline:
                raise CheckError(self.log("commands").strip()[-2000:])
            await asyncio.sleep(1)

    async def administer(self, arguments: str) -> str:
        """Run a `casty` command as the main cluster's administrator, with retries, and return its output."""
        return await self.casty(arguments, self.variables("ops"), retry=True)

    async def find_leader(self) -> str:
        """Wait until `casty status` finds the main cluster healthy, and return the name of its leader."""
        report = await self.administer("status")
        rows = [line.split() for line in report.splitlines()]
        return next(row[0] for row in rows if row[1:2] == ["leader"])
