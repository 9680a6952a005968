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
from conformance.model.steps import following
from conformance.model.trial import Trial, judging
from conformance.outcome import ExpectationFailed, Unsupported
from conformance.trace.record import Marked
from conformance.wire.message import Entry, Message, message
from conformance.wire.value import pack

REFUSED = "exit status 78"
RESENDS_MAX = 3
"""Requests to finish a transfer: one learns the offset, one finds the kept part torn, one starts over."""


async def compact(trial: Trial, dice: Dice) -> None:
    """The node takes a snapshot."""
    if trial.plan.may_be_alone and trial.leadership is not None and trial.may_append():
        return  # the only voter may commit and discard an entry before the model has seen it
    trial.tell("the node is told to compact its log")
    await trial.introspect({"op": "snapshot"})
    server = trial.server
    trial.compacted, server.causes.log, server.receiving = (
        max(trial.compacted, server.commit_max),
        "SNAP-9",
        None,
    )
    server.events.append("log fully compacted" if server.commit == len(server.log) else "log compacted")


async def kill(trial: Trial, dice: Dice) -> str:
    """Kills the node. If it is traced, the power fails. Returns the rule for what survives."""
    stage, node = trial.stage, trial.stage.node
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
                cuts = [cut for cut in cuts if cut.until >= trial.promised]
                cut = dice.pick("cut", *cuts, *cuts[:-1], *cuts[1:-1] * 6)  # most often between two syncs
                shutil.rmtree(folder)
                restore(cut.remains, folder)
                rule = "PERSIST-7"
    trial.tell("the node is killed" if rule == "PERSIST-1" else "the power fails")
    trial.server.events.append("kill" if rule == "PERSIST-1" else "power cut")
    trial.forget_boot(rule)
    return rule


async def start(trial: Trial, rule: str, *, is_hasty: bool = False, told: int = 0) -> None:
    """Starts the killed node. It may have stored the term `told`, or not."""
    try:
        await trial.stage.start_again(is_hasty=is_hasty)
    except ExpectationFailed as failure:
        failure.rules = (rule,) if not trial.stage.node.runs else failure.rules
        raise
    if told and (await trial.answer_to(trial.post_fence(trial.witness.raft)))["term"] == told:
        trial.see_term(told)
    await trial.fence()


def _announce_rewind(trial: Trial) -> None:
    """Mark in the trace that the node's messages count as never sent, from now until it is killed.

    A step that undoes a write first waits for the response, which proves that the write is complete. In the
    crash that the step simulates, the node never got as far as responding, so the invariants must not hold it
    to that response.
    """
    trace = trial.stage.env.trace
    text = "the suite may undo its next writes, so its messages count as never sent until it restarts"
    trace.append(Marked(trace.now(), trial.server.me.node_id, "rewinding", text))


async def _interrupt(trial: Trial, dice: Dice, peer: Peer, request: Message) -> str:
    """The node ends while it handles this request, and starts again. Returns the rule for what survives."""
    is_traced = bool(trial.stage.node.under)
    if is_traced:
        _announce_rewind(trial)
    promised = trial.promised
    sent = trial.post(peer, request)
    trial.tell(f"{peer.node_id} gets no answer to", sent.request)
    if is_traced:
        # Once the node has responded, strace has recorded every sync, and the power can fail at any of them.
        await trial.answer_to(sent)
        trial.promised = promised
    else:
        await asyncio.sleep(dice.pick("seconds", 0, 0.001, 0.002))
    rule = await kill(trial, dice)
    await start(trial, rule, told=request["term"])
    return rule


async def restart(trial: Trial, dice: Dice, *, is_hasty: bool = False) -> None:
    """The node is killed when it has answered everything, and starts again."""
    await trial.calm_down()
    if trial.leadership is not None or trial.server.role == "candidate":
        await trial.fence(trial.witness.raft)  # the answer promises all that it has written (PERSIST-2)
    await start(trial, await kill(trial, dice), is_hasty=is_hasty)
    if is_hasty:
        trial.tell(f"its election timeout is {trial.stage.election_seconds} s now")


async def restart_hasty(trial: Trial, dice: Dice) -> None:
    """The node starts again with a short election timeout."""
    await restart(trial, dice, is_hasty=not trial.plan.may_be_alone)


async def crash(trial: Trial, dice: Dice) -> None:
    """The node is killed while it stores entries."""
    peer, reign = await following.leader(trial, dice, change=0.5)
    following.grow(trial, dice, reign)
    may_campaign = trial.server.role != "follower" or trial.server.may_start_election
    if may_campaign or dice.chance("knows the term", 0.5):
        await hear(trial, peer, reign.term)
    old, prev = trial.server.log, shared(reign.log, trial.server.log)
    request = following.entries_request(peer, reign, prev, 99)
    rule = await _interrupt(trial, dice, peer, request)
    await hear(trial, peer, reign.term)
    await find_log(trial, peer, old, merged(old, prev, tuple(request["entries"])), rule)
    known = min(reign.commit, shared(reign.log, trial.server.log))  # it may have taken a snapshot of it
    trial.server.commit_max = max(trial.server.commit_max, known)


async def hear(trial: Trial, peer: Peer, term: int) -> None:
    """The node follows this leader."""
    trial.send(peer, peer.append(term, (0, 0)))
    await trial.finish()


async def cut_append(trial: Trial, dice: Dice) -> None:
    """The power fails at some sync while the node stores entries."""
    if trial.stage.node.under:
        await crash(trial, dice)
        trial.server.events.append("outage of a follower")


async def cut_vote(trial: Trial, dice: Dice) -> None:
    """The power fails at some sync between two votes. Term and vote change together (PERSIST-1)."""
    if not trial.stage.node.under:
        return
    await trial.calm_down()
    server, (first, second, *_) = trial.server, dice.shuffled("candidates", trial.stage.peers.values())
    last = len(server.log), server.log[-1].term
    trial.send(first, first.request_vote(server.term + 1, last, server.origin))
    await trial.finish()
    await _interrupt(trial, dice, second, second.request_vote(server.term + 1, last, server.origin))
    trial.send(second, second.request_vote(server.term, last, server.origin))
    try:
        await trial.finish()
    except ExpectationFailed as failure:
        failure.rules = failure.rules if failure.seconds else ("PERSIST-1",)  # it has just voted rightly
        raise
    server.events.append("outage of a voter")


async def cut_snapshot(trial: Trial, dice: Dice) -> None:
    """Cut the power while the node receives or installs a snapshot, and then complete the transfer.

    The node must restart with either the snapshot or the entries that it acknowledged (PERSIST-7).
    """
    if not trial.stage.node.under:
        return
    server = trial.server
    peer, reign = await following.leader(trial, dice, change=0.5)
    await hear(trial, peer, reign.term)
    following.grow(trial, dice, reign)
    # The node lacks this entry, so the snapshot has to replace its log (SNAP-6).
    reign.log += (Entry(reign.term, "command", pack(trial.world.operation(dice, is_unique=True))),)
    trial.world.commit(reign, len(reign.log))
    covered = reign.log
    data = Machine(covered).snapshot()
    fields = following.snapshot_fields(trial, reign.term, covered) | {
        "size": len(data),
        "checksum": crc32(data),
    }

    def chunk(start: int, end: int) -> Message:
        part = {"offset": start, "data": data[start:end], "done": end == len(data)}
        return message("INSTALL_SNAPSHOT_REQ", peer.node_id, **fields, **part)

    half = len(data) // 2
    trial.send(peer, chunk(0, half), covered)
    await trial.finish()
    sent = len(data) - dice.pick("unsent bytes", 0, 0, 0, 1)
    rule = await _interrupt(trial, dice, peer, chunk(half, sent))
    await hear(trial, peer, reign.term)
    await find_log(trial, peer, server.log, covered, rule)

    # Any prefix of the data may have survived, so the model cannot predict the offset that the node wants.
    offset = dice.pick("resume at", 0, half)
    for attempt in range(1, RESENDS_MAX + 1):
        resent = trial.post(peer, chunk(offset, len(data)))
        trial.tell(f"{peer.node_id} continues the transfer with", resent.request)
        answer = await trial.answer_to(resent)
        if answer["installed"]:
            break
        offset = answer["offset"]
        with judging(answer):
            require(offset <= sent, "SNAP-2", f"an offset within the {sent} bytes that were sent", "offset")
            require(attempt < RESENDS_MAX, "SNAP-2", "the resent snapshot to be installed", "installed")
    server.install(covered)
    reign.log += (Entry(reign.term, "noop", b""),)
    await trial.inspect()
    await following.catch_up(trial, peer, reign)
    server.events.append("outage during a snapshot transfer")


async def tear(trial: Trial, dice: Dice) -> None:
    """The last write is torn (PERSIST-5). The leader has not got its acknowledgement."""
    if trial.plan.snapshot_every or trial.stage.node.under:
        return  # other writes may be under way
    peer, reign = await following.leader(trial, dice)
    await following.catch_up(trial, peer, reign)
    await trial.inspect()
    old, folder = trial.server.log, trial.stage.node.launch.data_dir
    before = _contents(folder)
    _announce_rewind(trial)
    reign.log += (Entry(reign.term, "command", pack({"op": "get", "key": "torn " * 300})),)
    await following.catch_up(trial, peer, reign)
    await kill(trial, dice)
    after, undone = _contents(folder), dice.pick("undone", 1, 60, SECTOR, SECTOR, SECTOR)
    changed = [file for file in before.keys() & after.keys() if before[file] != after[file]]
    for file in changed:
        file[0].write_bytes(torn(before[file], after[file], undone))
    trial.tell(f"the last {undone} bytes of its last write are lost")
    try:
        await start(trial, "PERSIST-5")
    except ExpectationFailed as failure:
        if REFUSED not in failure.got:
            raise
        for file in changed:  # it may take this for damage
            file[0].write_bytes(after[file])
        trial.tell("the node refuses to start, so the lost bytes are restored")
        await start(trial, "PERSIST-1")
    trial.server.events.append("torn write")
    await find_log(trial, peer, old, reign.log, "PERSIST-5")


def _contents(folder: str) -> dict[tuple[Path, int], bytes]:
    """By path and inode, because a renamed file is complete or missing, but never torn."""
    found: dict[tuple[Path, int], bytes] = {}
    for path in files(folder):
        with contextlib.suppress(FileNotFoundError):
            found[path, path.stat().st_ino] = path.read_bytes()
    return found


async def find_log(trial: Trial, peer: Peer, old: Log, new: Log, rule: str) -> None:
    """Asks the node which log it has after an interrupted write: a part of the new one, or of the old one.

    It must have all that both share.
    """
    server, same = trial.server, shared(old, new)
    logs = [log[:end] for log in (new, old) for end in range(len(log), same, -1)]
    for log in [*logs, old[:same]]:
        probe = peer.append(server.term, (len(log), log[-1].term))
        if (answer := await trial.answer_to(trial.post(peer, probe)))["success"]:
            server.log = log
            trial.tell(f"it has the log up to entry {len(log)} of term {log[-1].term}")
            trial.send(peer, probe)
            await trial.finish()
            return
        with judging(answer):
            require(len(log) > same, rule, f"entry {same}, which the node had acknowledged", "success")
