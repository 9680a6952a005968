"""The case for temporary files left by a crash, which must not prevent startup (PERSIST-5)."""

import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

from conformance.case import Harm, Layer, case
from conformance.cases.common.snapshots import install_snapshot
from conformance.cases.persistence.corruption import expect_vote_and_log_kept, store_vote_and_log_then_kill
from conformance.harness.env import CaseEnv
from conformance.harness.node.disk import RENAMES, renamed, traced
from conformance.harness.node.node import Node
from conformance.outcome import ExpectationFailed


@case("P-22", "PERSIST-5", layer=Layer.DISK, harm=Harm.LIVENESS, tools=("strace",), seconds=240)
async def unfinished_files_do_no_harm(env: CaseEnv) -> None:
    """Temporary files left by a crash do not prevent a node from starting or from rewriting them.

    given: a trace of renames shows which temporary files n1 writes when it initializes a directory and when
        it installs a snapshot. Each is planted in the earlier directory complete, half written and empty,
        as is an unknown .tmp file
    when: n1 restarts
    expect: READY; it keeps its vote and entries, and installs the snapshot
    why: a crash before a rename must not need an operator
    """
    log = env.folder / "starting.txt"
    fresh = env.node(env.launch(data="fresh"))
    await fresh.start(under=("strace", "-f", "-y", "-o", str(log), "-e", f"trace={RENAMES}"))
    await fresh.end()
    for left, data in _temporary_files(log, env.folder):
        shutil.rmtree(fresh.launch.data_dir)
        await _start_with_leftover_file(fresh, left, data, fresh.kill)

    scripted = await env.scripted()
    promised = await store_vote_and_log_then_kill(scripted)
    folder = Path(scripted.node.launch.data_dir)
    kept = folder.with_name("promised")
    shutil.copytree(folder, kept)

    async def check_promises() -> None:
        await expect_vote_and_log_kept(scripted, promised)
        scripted.term = 3
        if "snapshot" in env.settings.caps:
            await install_snapshot(scripted, scripted.peers[0], (9, 3))
        await scripted.node.kill()

    log = env.folder / "installing.txt"
    await scripted.node.start()
    async with traced(scripted.node, "-e", f"trace={RENAMES}", log=log):
        await check_promises()
    for left, data in [*_temporary_files(log, env.folder), (folder / "left-behind.tmp", b"half a snapsh")]:
        await _start_with_leftover_file(scripted.node, left, data, check_promises, kept)


def _temporary_files(log: Path, folder: Path) -> list[tuple[Path, bytes]]:
    """Return the original path and current contents of each file in `folder` that was renamed in `log`."""
    return [(old, new.read_bytes() if new.exists() else b"") for old, new in renamed(log, folder)]


def _write_file(path: Path, data: bytes) -> None:
    """Write `data` to `path`, creating its parent directories."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)


async def _start_with_leftover_file(
    node: Node, left: Path, data: bytes, check: Callable[[], Awaitable[object]], kept: Path | None = None
) -> None:
    """Require `node` to start when a crash has left the file `left` in its data directory.

    The node starts three times, with all, half and none of `data` in that file, and `check` runs after each
    start. The rest of the directory is a copy of `kept`, or empty if that is `None`.
    """
    folder = Path(node.launch.data_dir)
    for what, size in (("complete", len(data)), ("half", len(data) // 2), ("empty", 0)):
        shutil.rmtree(folder, ignore_errors=True)
        if kept is not None:
            shutil.copytree(kept, folder)
        _write_file(left, data[:size])
        try:
            await node.start()
        except ExpectationFailed as failure:
            expected = f"READY, although a crash left the file {left.name} ({what})"
            raise ExpectationFailed(expected, failure.got) from None
        await check()
