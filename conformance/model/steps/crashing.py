"""Steps that exercise storage: compaction, kills, torn writes and power cuts."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from pathlib import Path
from zlib import crc32

from conformance.harness.node.disk import SECTOR, files, has_io_uring, torn
from conformance.harness.node.power_cut import complete, power_cuts, restore
from conformance.harness.peer.peer import Peer
from conformance.model.basics import Log, merged, require, shared
from conformance.model.machine import Machine
from conformance.model.plan import Dice
from conformance.model.play import Play, judging
from conformance.model.steps import following
from conformance.outcome import ExpectationFailed, Unsupported
from conformance.wire.message import Entry, Message, message
from conformance.wire.value import pack

REFUSED = "exit status 78"
RESENDS_MAX = 3
"""Requests to finish a transfer: one learns the offset, one finds the kept part torn, one starts over."""


async def compact(play: Play, dice: Dice) -> None:
    """The node takes a snapshot."""
    if play.plan.may_be_alone and play.leadership is not None and play.may_append():
        return  # the only voter may commit and discard an entry before the model has seen it
    play.tell("the node is told to compact its log")
    await play.introspect({"op": "snapshot"})
    server = play.server
    play.compacted, server.causes.log, server.receiving = max(play.compacted, server.commit_max), "SNAP-9", None
    server.events.append("log fully compacted" if server.commit == len(server.log) else "log compacted")


async def kill(play: Play, dice: Dice) -> str:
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
                cuts = [cut for cut in cuts if cut.until >= play.promised]
                cut = dice.pick("cut", *cuts, *cuts[:-1], *cuts[1:-1] * 6)  # most often between two syncs
                shutil.rmtree(folder)
                restore(cut.remains, folder)
                rule = "PERSIST-7"
    play.tell("the node is killed" if rule == "PERSIST-1" else "the power fails")
    play.server.events.append("kill" if rule == "PERSIST-1" else "power cut")
    play.forget_boot(rule)
    return rule


async def start(play: Play, rule: str, *, is_hasty: bool = False, told: int = 0) -> None:
    """Starts the killed node. It may have stored the term `told`, or not."""
    try:
        await play.stage.start_again(is_hasty=is_hasty)
    except ExpectationFailed as failure:
        failure.rules = (rule,) if not play.stage.node.runs else failure.rules
        raise
    if told and (await play.answer_to(play.post_fence(play.witness.raft)))["term"] == told:
        play.see_term(told)
    await play.fence()


async def _interrupt(play: Play, dice: Dice, peer: Peer, request: Message) -> str:
    """The node ends while it handles this request, and starts again. Returns the rule for what survives."""
    promised, sent = play.promised, play.post(peer, request)
    play.tell(f"{peer.node_id} gets no answer to", sent.request)
    if play.stage.node.under:  # the trace then has each sync of the request, and the power fails at any of them
        await play.answer_to(sent)
        play.promised = promised
    else:
        await asyncio.sleep(dice.pick("seconds", 0, 0.001, 0.002))
    rule = await kill(play, dice)
    await start(play, rule, told=request["term"])
    return rule


async def restart(play: Play, dice: Dice, *, is_hasty: bool = False) -> None:
    """The node is killed when it has answered everything, and starts again."""
    await play.calm_down()
    if play.leadership is not None or play.server.role == "candidate":
        await play.fence(play.witness.raft)  # the answer promises all that it has written (PERSIST-2)
    await start(play, await kill(play, dice), is_hasty=is_hasty)
    if is_hasty:
        play.tell(f"its election timeout is {play.stage.election_seconds} s now")


async def restart_hasty(play: Play, dice: Dice) -> None:
    """The node starts again with a short election timeout."""
    await restart(play, dice, is_hasty=not play.plan.may_be_alone)


async def crash(play: Play, dice: Dice) -> None:
    """The node is killed while it stores entries."""
    peer, reign = await following.leader(play, dice, change=0.5)
    following.grow(play, dice, reign)
    may_campaign = play.server.role != "follower" or play.server.may_start_election
    if may_campaign or dice.chance("knows the term", 0.5):
        await hear(play, peer, reign.term)
    old, prev = play.server.log, shared(reign.log, play.server.log)
    request = following.entries_request(peer, reign, prev, 99)
    rule = await _interrupt(play, dice, peer, request)
    await hear(play, peer, reign.term)
    await find_log(play, peer, old, merged(old, prev, tuple(request["entries"])), rule)
    known = min(reign.commit, shared(reign.log, play.server.log))  # it may have taken a snapshot of it
    play.server.commit_max = max(play.server.commit_max, known)


async def hear(play: Play, peer: Peer, term: int) -> None:
    """The node follows this leader."""
    play.send(peer, peer.append(term, (0, 0)))
    await play.finish()


async def cut_append(play: Play, dice: Dice) -> None:
    """The power fails at some sync while the node stores entries."""
    if play.stage.node.under:
        await crash(play, dice)
        play.server.events.append("outage of a follower")


async def cut_vote(play: Play, dice: Dice) -> None:
    """The power fails at some sync between two votes. Term and vote change together (PERSIST-1)."""
    if not play.stage.node.under:
        return
    await play.calm_down()
    server, (first, second, *_) = play.server, dice.shuffled("candidates", play.stage.peers.values())
    last = len(server.log), server.log[-1].term
    play.send(first, first.request_vote(server.term + 1, last, server.origin))
    await play.finish()
    await _interrupt(play, dice, second, second.request_vote(server.term + 1, last, server.origin))
    play.send(second, second.request_vote(server.term, last, server.origin))
    try:
        await play.finish()
    except ExpectationFailed as failure:
        failure.rules = failure.rules if failure.seconds else ("PERSIST-1",)  # it has just voted rightly
        raise
    server.events.append("outage of a voter")


async def cut_snapshot(play: Play, dice: Dice) -> None:
    """Cut the power while the node receives or installs a snapshot, and then complete the transfer.

    The node must restart with either the snapshot or the entries that it acknowledged (PERSIST-7).
    """
    if not play.stage.node.under:
        return
    server = play.server
    peer, reign = await following.leader(play, dice, change=0.5)
    await hear(play, peer, reign.term)
    following.grow(play, dice, reign)
    # The node lacks this entry, so the snapshot has to replace its log (SNAP-6).
    reign.log += (Entry(reign.term, "command", pack(play.world.operation(dice, is_unique=True))),)
    play.world.commit(reign, len(reign.log))
    covered = reign.log
    data = Machine(covered).snapshot()
    fields = following.snapshot_fields(play, reign.term, covered) | {"size": len(data), "checksum": crc32(data)}

    def chunk(start: int, end: int) -> Message:
        part = {"offset": start, "data": data[start:end], "done": end == len(data)}
        return message("INSTALL_SNAPSHOT_REQ", peer.node_id, **fields, **part)

    half = len(data) // 2
    play.send(peer, chunk(0, half), covered)
    await play.finish()
    sent = len(data) - dice.pick("unsent bytes", 0, 0, 0, 1)
    rule = await _interrupt(play, dice, peer, chunk(half, sent))
    await hear(play, peer, reign.term)
    await find_log(play, peer, server.log, covered, rule)

    # Any prefix of the data may have survived, so the model cannot predict the offset that the node wants.
    offset = dice.pick("resume at", 0, half)
    for attempt in range(1, RESENDS_MAX + 1):
        resent = play.post(peer, chunk(offset, len(data)))
        play.tell(f"{peer.node_id} continues the transfer with", resent.request)
        answer = await play.answer_to(resent)
        if answer["installed"]:
            break
        offset = answer["offset"]
        with judging(answer):
            require(offset <= sent, "SNAP-2", f"an offset within the {sent} bytes that were sent", "offset")
            require(attempt < RESENDS_MAX, "SNAP-2", "the resent snapshot to be installed", "installed")
    server.install(covered)
    reign.log += (Entry(reign.term, "noop", b""),)
    await play.inspect()
    await following.catch_up(play, peer, reign)
    server.events.append("outage during a snapshot transfer")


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
    await kill(play, dice)
    after, undone = _contents(folder), dice.pick("undone", 1, 60, SECTOR, SECTOR, SECTOR)
    changed = [file for file in before.keys() & after.keys() if before[file] != after[file]]
    for file in changed:
        file[0].write_bytes(torn(before[file], after[file], undone))
    play.tell(f"the last {undone} bytes of its last write are lost")
    try:
        await start(play, "PERSIST-5")
    except ExpectationFailed as failure:
        if REFUSED not in failure.got:
            raise
        for file in changed:  # it may take this for damage
            file[0].write_bytes(after[file])
        play.tell("the node refuses to start, so the lost bytes are restored")
        await start(play, "PERSIST-1")
    play.server.events.append("torn write")
    await find_log(play, peer, old, reign.log, "PERSIST-5")


def _contents(folder: str) -> dict[tuple[Path, int], bytes]:
    """By path and inode, because a renamed file is complete or missing, but never torn."""
    found: dict[tuple[Path, int], bytes] = {}
    for path in files(folder):
        with contextlib.suppress(FileNotFoundError):
            found[path, path.stat().st_ino] = path.read_bytes()
    return found


async def find_log(play: Play, peer: Peer, old: Log, new: Log, rule: str) -> None:
    """Asks the node which log it has after an interrupted write: a part of the new one, or of the old one.

    It must have all that both share.
    """
    server, same = play.server, shared(old, new)
    logs = [log[:end] for log in (new, old) for end in range(len(log), same, -1)]
    for log in [*logs, old[:same]]:
        probe = peer.append(server.term, (len(log), log[-1].term))
        if (answer := await play.answer_to(play.post(peer, probe)))["success"]:
            server.log = log
            play.tell(f"it has the log up to entry {len(log)} of term {log[-1].term}")
            play.send(peer, probe)
            await play.finish()
            return
        with judging(answer):
            require(len(log) > same, rule, f"entry {same}, which the node had acknowledged", "success")
