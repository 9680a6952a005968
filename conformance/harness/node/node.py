"""A node under test, which can be killed and started again on the same data directory."""

import signal
from collections.abc import Mapping, Sequence
from pathlib import Path

from conformance.harness.node.contract import Description, Launch
from conformance.harness.node.fork_server import ForkServer
from conformance.harness.node.process import STRAY_SECONDS, NodeProcess, stderr_excerpt
from conformance.trace.record import Marked
from conformance.trace.store import Trace


class Node:
    """One server under test: its launch command, its data directory, and its current process, if any."""

    def __init__(
        self,
        template: Sequence[str],
        launch: Launch,
        folder: Path,
        trace: Trace,
        *,
        ready_seconds: float,
        environment: Mapping[str, str],
        stray_seconds: float = STRAY_SECONDS,
        under: Sequence[str] = (),
        fork_server: ForkServer | None = None,
    ) -> None:
        self.launch = launch
        self.folder = folder
        """The directory that holds the node's standard error log and configuration file."""
        self.under = tuple(under)
        """A prefix of the node's command, such as a tracer."""
        self.remarks: list[str] = []
        """The node's violations of the launch contract, such as leaked children or extra output."""
        self.crashes: list[int] = []
        """The exit status of each process that failed when the case did not expect it to exit."""
        self.disk_faults: list[bool] = []
        """For each disk fault that was injected, whether it affected at least one sync."""
        self.intercepts_writes = False
        """Whether disk faults apply to the node's writes even if it has no file open with O_DSYNC."""
        self.store_id: bytes | None = None
        """The storage id from the node's latest hello."""
        self.fork_server_for_restarts: ForkServer | None = None
        """A fork server to speed up restarts. By default, only the first start may use one."""
        self._first_id = launch.node_id
        self._template = tuple(template)
        self._trace = trace
        self._ready_seconds = ready_seconds
        self._stray_seconds = stray_seconds
        self._environment = dict(environment)
        self._fork_server = fork_server
        self._process: NodeProcess | None = None
        self._is_exit_handled = False

    @property
    def node_id(self) -> str:
        """The node's id. If the current launch omits it, this is the id of the first launch."""
        return self.launch.node_id or self._first_id

    @property
    def process(self) -> NodeProcess:
        """The node's current process. The node must have been started."""
        assert self._process is not None, f"{self.node_id} is not running"
        return self._process

    @property
    def runs(self) -> bool:
        """Whether the node has a process that has not exited."""
        return self._process is not None and self._process.status is None

    @property
    def address(self) -> str:
        """The address on which the current process listens."""
        return self.process.description.listen

    @property
    def description(self) -> Description:
        """The address, capabilities and other details that the node printed in its READY line."""
        return self.process.description

    async def start(
        self, *, under: Sequence[str] | None = None, environment: Mapping[str, str] | None = None
    ) -> None:
        """Start the node's process and wait for its READY line, failing the case if that does not arrive.

        `under` overrides the command prefix for this start, and `environment` adds variables.
        """
        assert not self.runs, f"{self.node_id} is already running"
        await self._reap()
        self.folder.mkdir(parents=True, exist_ok=True)
        config = self.folder / "config.json"
        self.launch.write(config)
        command = [*(self.under if under is None else under), *self.launch.command(self._template, config)]
        self._trace.append(Marked(self._trace.now(), self.node_id, "start", " ".join(command)))
        extra = self._environment | dict(environment or {})
        # A restart shares nothing with the first process, not even the seed of `hash`.
        fork_server = self._fork_server
        self._fork_server = self.fork_server_for_restarts
        if not all(name.startswith("CF_") for name in extra):
            fork_server = None  # LD_PRELOAD and the like have no effect on a forked process
        self._process = await NodeProcess.start(
            command,
            self.launch.environment(config, extra),
            self.folder,
            ready_seconds=self._ready_seconds,
            fork_server=fork_server,
        )
        self._trace.append(Marked(self._trace.now(), self.node_id, "ready", self.address))

    async def kill(self) -> None:
        """Kill the node with SIGKILL, and wait for it to exit."""
        self._record_crash()
        self._mark("kill")
        self.process.signal(signal.SIGKILL)
        await self.process.exited(self._ready_seconds)
        await self._reap()

    async def terminate(self, seconds: float) -> int:
        """Send SIGTERM, wait up to `seconds`, and return the exit status, which LAUNCH-4 requires to be 0."""
        self._mark("terminate")
        self.process.signal(signal.SIGTERM)
        status = await self.exited(seconds)
        await self._reap()
        return status

    async def exited(self, seconds: float) -> int:
        """Wait for the node to exit by itself and return its status, or fail the case after `seconds`."""
        status = await self.process.exited(seconds)
        self._is_exit_handled = True
        self._mark("exit", f"status {status}")
        return status

    def pause(self) -> None:
        """Suspend the node's processes with SIGSTOP."""
        self._mark("pause")
        self.process.signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resume the node's processes with SIGCONT."""
        self._mark("resume")
        self.process.signal(signal.SIGCONT)

    async def end(self) -> None:
        """Kill whatever remains of the node's process group when the case is over."""
        await self._reap()

    def stderr_excerpt(self, lines: int = 8) -> list[str]:
        """Return the last `lines` lines of the node's standard error, extended to include its latest error."""
        return stderr_excerpt(self.folder / "stderr.txt", lines)

    def _record_crash(self) -> None:
        if (status := self.process.status) and not self._is_exit_handled:
            self.crashes.append(status)
        self._is_exit_handled = True

    async def _reap(self) -> None:
        if self._process is not None:
            self._record_crash()
            self.remarks += await self._process.end(self._stray_seconds)
            self._process = None
            self._is_exit_handled = False

    def _mark(self, event: str, text: str = "") -> None:
        self._trace.append(Marked(self._trace.now(), self.node_id, event, text))
