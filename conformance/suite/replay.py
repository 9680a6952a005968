"""Reruns a saved case, either in full or by replaying the frames that one node received.

`rerun_case` uses the same command, seed and settings. Random choices are reproduced but timing is not, so
some failures take several attempts.

`replay_node` sends a fresh node the frames that the recorded node received on inbound connections, in
order. It omits the node's own requests, which depend on its clock, and everything after its first exit.
The replay therefore reproduces a follower fully but a leader only in part. A snapshot that contains the
old storage id will have an invalid checksum.
"""

import asyncio
import json
import os
import shlex
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import aclosing
from dataclasses import replace
from itertools import zip_longest
from pathlib import Path
from typing import Final

from conformance import artifacts
from conformance.artifacts import ArtifactError, SavedCase, portable_command, read_case
from conformance.cases import load
from conformance.harness.node.contract import Launch
from conformance.harness.node.node import Node
from conformance.harness.replayer import Pairing, Step, decoded, differences, replay
from conformance.model.search import PLAN_FILE
from conformance.report.text import paths_relative_to
from conformance.run_result import Exit
from conformance.settings import Settings
from conformance.suite.run import RunOptions, run_suite, say
from conformance.trace.record import Marked, Opened, Raw, Record, Sent
from conformance.trace.store import Trace
from conformance.wire.describe import summary
from conformance.wire.frame import Frame

ANSWER_SECONDS: Final = 2.0
"""How long a replay waits for each response on a typical machine, in seconds."""


def default_output(folder: Path) -> Path:
    """Return the directory for the results of replaying `folder`, which may itself come from a replay."""
    out = Path("conformance-replay")
    if folder.resolve().is_relative_to(out.resolve()):
        return Path("conformance-replay-2")
    return out


def rerun_case(folder: Path, command: tuple[str, ...], out: Path) -> Exit:
    """Rerun a saved case with its original seed and settings, and return the exit status.

    Args:
        folder: The artifact directory of the case.
        command: The command to test. If empty, the saved command is used.
        out: The directory for the new reports and artifacts.

    Raises:
        ArtifactError: `folder` holds no case that can be rerun, or lies inside `out`.
        CommandError: The program does not exist.
    """
    kept = read_case(folder)
    catalogue = load()
    if kept.case not in catalogue:
        raise ArtifactError(f"{folder}: this suite no longer has the case {kept.case}")
    out = out.absolute()
    if folder.resolve().is_relative_to(out.resolve()):
        raise ArtifactError(
            f"{folder} would be overwritten, because --out {out} contains it; "
            "replay the directory of the original run, or choose another --out"
        )
    stored = (folder if folder.is_dir() else folder.parent) / PLAN_FILE
    plan = stored.read_text(encoding="utf-8") if stored.exists() else ""
    start = Path.cwd()
    settings = replace(
        _prepare_command(kept, command),
        out=out,
        keep=True,
        repeat=1,
        first_repeat=kept.repeat,
        selection=(kept.case,),
        model_plan=plan,
    )
    with paths_relative_to(start):
        status, run = run_suite(settings, [catalogue[kept.case]], RunOptions(is_verbose=True))
    if run is not None and run.outcomes and kept.outcome is not None:
        state = run.outcomes[0].state
        before = kept.outcome["state"]
        say(f"{kept.case} is {state}{', as before' if state == before else f'; it was {before} before'}")
    return status


def replay_node(folder: Path, node: str, command: tuple[str, ...]) -> Iterator[str]:
    """Send a fresh node the frames that a recorded node received, and return lines that compare the responses.

    Args:
        folder: The artifact directory of the case.
        node: The id of the recorded node, such as "n1".
        command: The command that starts the fresh node. If empty, the saved command is used.

    Raises:
        ArtifactError: `folder` holds no usable recording of that node.
        ExpectationFailed: The fresh node does not start.
    """
    kept = read_case(folder)
    steps = read_steps(list(artifacts.records(folder)), node)
    folder = folder.absolute()
    settings = _prepare_command(kept, command)
    with tempfile.TemporaryDirectory(prefix="conformance-") as home:
        launch = _read_launch(folder / "nodes" / node / "config.json", Path(home) / "data")
        fresh = Node(
            settings.command,
            launch,
            Path(home),
            Trace(),
            ready_seconds=15 * settings.scale,
            environment={},
        )
        results = asyncio.run(_send(fresh, steps, ANSWER_SECONDS * settings.scale))
    return _report(node, results)


def read_steps(records: Sequence[Record], node: str) -> list[Step]:
    """Return the input that `node` received on inbound connections before it first exited, with its responses.

    Raises:
        ArtifactError: The trace contains no such input.
    """
    steps: list[Step] = []
    pairing = Pairing()
    opened = [record for record in records if isinstance(record, Opened)]
    inbound = {record.connection for record in opened if record.listener == node}
    for number, record in enumerate(records):
        if isinstance(record, Marked) and record.node == node and record.event in ("kill", "exit", "terminate"):
            break
        if isinstance(record, Marked | Opened) or record.connection not in inbound:
            continue
        if record.source == node:
            if isinstance(record, Sent):
                pairing.add_answer(record.connection, record.frame)
            continue
        step = Step(number, record.connection, record.source or "?", b"")
        if isinstance(record, Raw):
            step.data = record.data
        elif isinstance(record, Sent):
            message = decoded(record.frame)
            if message is not None and message.kind == "PING":
                continue
            step.data = record.frame.encode()
            step.frame = record.frame
        steps.append(step)
        pairing.add_step(step)
    if not steps:
        names = ", ".join(sorted({record.listener for record in opened})) or "no node"
        raise ArtifactError(f"no connection to {node!r} in the trace; it has connections to {names}")
    return steps


def _read_launch(config: Path, data: Path) -> Launch:
    try:
        given = json.loads(config.read_text(encoding="utf-8"))
        return Launch(**given | {"seeds": (), "caps": tuple(given["caps"]), "data_dir": str(data)})
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise ArtifactError(f"{config}: {error}") from None


async def _send(node: Node, steps: Sequence[Step], seconds: float) -> list[tuple[Step, Step]]:
    try:
        await node.start()
        async with aclosing(replay(node.address, steps, seconds)) as results:
            return [result async for result in results]
    finally:
        await node.end()


def _report(node: str, results: Sequence[tuple[Step, Step]]) -> Iterator[str]:
    differ = 0
    for step, now in results:
        text = f"{len(step.data):,} bytes that are not a frame" if step.frame is None else _text(step.frame)
        yield f"#{step.number:<4} {step.source} → {node}  {text}"
        for then, answer in zip_longest(step.answers, now.answers):
            if any(differences(then, answer)):
                differ += 1
                yield f"      ≠   recorded  {_text(then)}"
                yield f"          now       {_text(answer)}"
            else:
                yield f"          as recorded  {_text(then)}"
    yield f"\n{len(results)} steps, {differ} answers differ from the recording"


def _text(frame: Frame | None) -> str:
    if frame is None:
        return "no answer"
    message = decoded(frame)
    return f"{frame.kind}, malformed" if message is None else summary(message)


def _prepare_command(kept: SavedCase, command: tuple[str, ...]) -> Settings:
    """Return a saved case's settings with the command to test, and enter the directory in which that runs.

    The saved command runs in its original directory or, if this machine lacks that, in the current one.
    """
    saved = kept.settings
    is_moved = not os.path.isdir(f"{kept.directory}/.")  # The dot makes it fail without permission, too.
    if not command and not is_moved:
        os.chdir(kept.directory)
        return saved
    if not command:
        command = portable_command(saved.command, kept.directory)
        say(f"cannot enter {kept.directory}, where the run was started")
        say(f"running {shlex.join(command)} in the current directory; to run another command, give it after --")
    reference = portable_command(saved.reference, kept.directory) if is_moved else saved.reference
    preload = saved.preload if command == saved.command else ()
    return replace(saved, command=command, reference=reference, preload=preload)
