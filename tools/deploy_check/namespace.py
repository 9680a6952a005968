"""Runs shell commands against one new namespace of a Kubernetes cluster."""

import json
import os
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from deploy_check.programs import run
from stress.nodes import CheckError

TIMEOUT_SECONDS: Final = 300


class Namespace:
    """A shell in `folder`, whose `kubectl` and `helm` default to a namespace with a random name."""

    def __init__(self, folder: Path, kubeconfig: Path) -> None:
        self.name = f"casty-check-{secrets.token_hex(4)}"
        self.folder = folder

        # A second file selects the namespace, so the user's credentials are neither changed nor copied.
        current = run("kubectl", f"--kubeconfig={kubeconfig}", "config", "view", "--minify", "--output=json")
        context = json.loads(current)["contexts"][0]["context"] | {"namespace": self.name}
        selection = {"current-context": self.name, "contexts": [{"name": self.name, "context": context}]}
        overlay = folder / "kubeconfig"
        overlay.write_text(json.dumps(selection), encoding="utf-8")

        # Variables such as HELM_NAMESPACE would override that file.
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("HELM_")}
        self._environment["KUBECONFIG"] = f"{overlay}{os.pathsep}{kubeconfig.resolve()}"
        self._environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"

    @contextmanager
    def create(self) -> Iterator[None]:
        """Create the namespace, and delete it if the block succeeds."""
        self.run(f"kubectl create namespace {self.name}")
        try:
            self.run(f"kubectl label namespace {self.name} pod-security.kubernetes.io/enforce=restricted")
            yield
        except BaseException:
            print(f"The namespace {self.name} is kept for inspection. Delete it afterward.", file=sys.stderr)
            raise
        self.run(f"kubectl delete namespace {self.name} --wait=false")

    @contextmanager
    def start(self, script: str) -> Iterator[subprocess.Popen[str]]:
        """Start a shell script, and kill whatever is left of it at the end of the block."""
        self._log(f"[{time.strftime('%X')}] $ {script.strip()}\n")
        with subprocess.Popen(
            ["sh", "-ec", script],
            cwd=self.folder,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            process_group=0,
        ) as process:
            try:
                yield process
            finally:
                if process.poll() is None:
                    with suppress(ProcessLookupError):
                        os.killpg(process.pid, signal.SIGKILL)

    def run(self, script: str, *, may_fail: bool = False) -> str:
        """Run a shell script, and return its combined standard output and error.

        Raises:
            CheckError: The script timed out, or it failed and `may_fail` is false.
        """
        with self.start(script) as process:
            try:
                output, _ = process.communicate(timeout=TIMEOUT_SECONDS)
            except subprocess.TimeoutExpired:
                raise CheckError(f"`{script}` did not finish in {TIMEOUT_SECONDS} seconds") from None
        self._log(output)
        if process.returncode != 0 and not may_fail:
            raise CheckError(f"`{script}` exited with status {process.returncode}:\n{output}")
        return output

    def wait_for(self, text: str, script: str) -> None:
        """Repeat a shell script until it prints `text`. Raise CheckError if that takes too long."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while text not in (output := self.run(script, may_fail=True)):
            if time.monotonic() > deadline:
                raise CheckError(f"`{script}` did not print {text!r} in {TIMEOUT_SECONDS} seconds:\n{output}")
            time.sleep(2)

    def _log(self, text: str) -> None:
        with (self.folder / "commands.log").open("a", encoding="utf-8") as log:
            log.write(text)
