"""Steps for the disk of the node: compactions, kills, torn writes and power cuts."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from pathlib import Path

from conformance.harness.node.disk import SECTOR, files, has_io_uring, torn
from conformance.harness.node.power_cut import complete, power_cuts, restore
from conformance.harness.peer.peer import Peer
from conformance.model.basics import Log, merged, require, shared
from conformance.model.plan import Dice
from conformance.model.play import Play, judging
from conformance.model.steps import following
from conformance.outcome import ExpectationFailed, Unsupported
from conformance.wire.message import Entry
from conformance.wire.value import pack

REFUSED = "exit status 78"


async def compact(play: Play, dice: Dice) -> None:
    """The node takes a snapshot."""
    play.tell("the node is told to compact its log")
    await play.introspect({"op": "snapshot"})
    server = play.server
    play.compacted, server.causes.log, server.receiving = max(play.compacted, server.commit_max), "SNAP-9", None
    server.events.append("whole log compacted" if server.commit == len(server.log) else "log compacted")


async def _kill(play: Play, dice: Dice) -> str:
    """Kills the node. If it is traced, the power fails. Returns the rule for what survives."""
    stage, node = play.stage, play.stage.node
    pid, is_traced = node.process.pid, bool(node.under)
    has_ring = is_traced and has_io_uring(node)
    await node.kill()
    rule, folder = "PERSIST-1", Path(node.launch.data_dir)
    if is_traced:
        await complete(stage.calls, pid)
        with contextlib.suppress(Unsupported):
            cuts = power_cuts(stage.calls, folder)
            contents = (content or b"" for cut in cuts for content in cut.remains.values())
            if not has_ring or any(stage.cluster.cluster_id in content for content in contents):
                cut = dice.pick("cut", *(cut for cut in cuts if cut.until >= play.promised))
                shutil.rmtree(folder)
                restore(cut.remains, folder)
                rule = "PERSIST-7"
    play.tell("the node is killed" if rule == "PERSIST-1" else "the power fails")
    play.server.events.append("kill" if rule == "PERSIST-1" else "power cut")
    play.forget_boot(rule)
    return rule


async def _start(play: Play, rule: str, *, is_hasty: bool = False) -> None:
    try:
        await play.stage.start_again(is_hasty=is_hasty)
    except ExpectationFailed as failure:
        failure.rules = (rule,) if not play.stage.node.runs else failure.rules
        raise
    await play.fence()


async def restart(play: Play, dice: Dice, *, is_hasty: bool = False) -> None:
    """The node is killed when it has answered everything, and starts again."""
    await play.calm_down()
    if play.leadership is not None or play.server.role == "candidate":
        await play.fence(play.witness.raft)  # the answer promises all that it has written (PERSIST-2)
    await _start(play, await _kill(play, dice), is_hasty=is_hasty)
    if is_hasty:
        play.tell(f"its election timeout is {play.stage.election_seconds} s now")


async def restart_hasty(play: Play, dice: Dice) -> None:
    """The node starts again with a short election timeout."""
    await restart(play, dice, is_hasty=not play.plan.may_be_alone)


async def crash(play: Play, dice: Dice) -> None:
    """The node is killed while it stores entries."""
    peer, reign = await following.leader(play, dice, change=0.5)
    following.grow(play, dice, reign)
    play.send(peer, peer.append(reign.term, (0, 0)))
    await play.finish()
    old, prev = play.server.log, shared(reign.log, play.server.log)
    request = following.entries_request(peer, reign, prev, 99)
    play.send(peer, request)
    await asyncio.sleep(dice.pick("seconds", 0, 0.001, 0.002))
    rule = await _kill(play, dice)
    await _start(play, rule)
    await _find_log(play, peer, old, merged(old, prev, tuple(request["entries"])), rule)
    known = min(reign.commit, shared(reign.log, play.server.log))  # it may have taken a snapshot of it
    play.server.commit_max = max(play.server.commit_max, known)


async def tear(play: Play, dice: Dice) -> None:
    """The last write is torn (PERSIST-5). The leader has not got its acknowledgement."""
    if play.plan.snapshot_every or play.stage.node.under:
        return  # other writes may be under way
    peer, reign = await following.leader(play, dice)
    await following.catch_up(play, peer, reign)
    await play.inspect()
    old, folder = play.server.log, play.stage.node.launch.data_dir
    before = _contents(folder)
    reign.log += (Entry(reign.term, "command", pack({"op": "get", "key": "torn " * 300})),)
    await following.catch_up(play, peer, reign)
    await _kill(play, dice)
    after, undone = _contents(folder), dice.pick("undone", 1, 60, SECTOR, SECTOR, SECTOR)
    changed = [file for file in before.keys() & after.keys() if before[file] != after[file]]
    for file in changed:
        file[0].write_bytes(torn(before[file], after[file], undone))
    play.tell(f"the last {undone} bytes of its last write are lost")
    try:
        await _start(play, "PERSIST-5")
    except ExpectationFailed as failure:
        if REFUSED not in failure.got:
            raise
        for file in changed:  # it may take this for damage
            file[0].write_bytes(after[file])
        play.tell("it refuses to start, and gets them back")
        await _start(play, "PERSIST-1")
    play.server.events.append("torn write")
    await _find_log(play, peer, old, reign.log, "PERSIST-5")


def _contents(folder: str) -> dict[tuple[Path, int], bytes]:
    """By path and inode, because a renamed file is complete or missing, but never torn."""
    found: dict[tuple[Path, int], bytes] = {}
    for path in files(folder):
        with contextlib.suppress(FileNotFoundError):
            found[path, path.stat().st_ino] = path.read_bytes()
    return found


async def _find_log(play: Play, peer: Peer, old: Log, new: Log, rule: str) -> None:
    """Asks the node which log it has after an interrupted write: the old one, or a part of the new one."""
    server, same = play.server, shared(old, new)
    for log in [*(new[:end] for end in range(len(new), same, -1)), old]:
        probe = peer.append(server.term, (len(log), log[-1].term))
        if (answer := await play.answer_to(play.post(peer, probe)))["success"]:
            server.log = log
            play.tell(f"it has the log up to entry {len(log)} of term {log[-1].term}")
            play.send(peer, probe)
            await play.finish()
            return
        with judging(answer):
            require(log is not old, rule, f"its old log up to {len(old)}, or new entries", "success")
