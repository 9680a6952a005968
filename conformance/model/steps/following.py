"""Steps in which other servers lead or campaign, and the node answers."""

from __future__ import annotations

import asyncio
import time
from typing import Any
from zlib import crc32

from conformance._protocol import CHUNK_BYTES_MAX
from conformance.harness.peer.peer import Peer
from conformance.model.basics import Log, configuration_index, last_of, shared, term_at
from conformance.model.machine import Machine
from conformance.model.plan import Dice
from conformance.model.trial import Trial
from conformance.model.world import Reign
from conformance.wire.message import Entry, Message, message


def _term(trial: Trial) -> int:
    """The term of the node after the requests in flight."""
    told = (sent.request["term"] for sent in trial.in_flight if sent.request.kind != "PRE_VOTE_REQUEST")
    return max([trial.server.term, *told])


def speaker(trial: Trial, dice: Dice) -> Peer:
    """Any peer. Only requests on one connection have an order, so a burst stays with its peer."""
    return trial.in_flight[0].peer if trial.in_flight else dice.pick("speaker", *trial.peers)


async def leader(trial: Trial, dice: Dice, *, change: float = 0.0) -> tuple[Peer, Reign]:
    """A leader that the node accepts: the present one, or a new one. `change` is the chance of a new one."""
    await trial.calm_down()
    server, world, reign = trial.server, trial.world, trial.world.reigns[-1]
    peer: Peer | None = trial.stage.peers.get(reign.leader)
    if peer is not None and reign.term == _term(trial) and not dice.chance("new leader", change):
        if trial.in_flight and trial.in_flight[0].peer is not peer:
            await trial.finish()
        if server.term < reign.term or server.leader in (None, peer.server):
            return peer, reign
    peer, term = speaker(trial, dice), _term(trial)
    is_open = reign.term < term and not (server.has_won and term == server.term)
    term += dice.pick("term", 0, 0, 1) if is_open else dice.pick("term", 1, 1, 2)
    return peer, world.elect(dice, term, peer.node_id, world.some_log(dice, server.log))


def grow(trial: Trial, dice: Dice, reign: Reign) -> None:
    """The leader appends some entries, and perhaps commits."""
    peers = [peer.server for peer in trial.peers]
    for number in range(dice.pick("new entries", 0, 1, 1, 2, 3)):
        reign.log += (trial.world.entry(dice.part(number), reign, peers, batches=trial.plan.batches),)
    own = next(index for index, entry in enumerate(reign.log, 1) if entry.term == reign.term)
    if dice.chance("commit", 0.3):
        trial.world.commit(reign, max(own, len(reign.log) - dice.pick("uncommitted", 0, 0, 1, 2)))


def entries_request(peer: Peer, reign: Reign, prev: int, count: int) -> Message:
    """The leader's AppendEntries with at most `count` entries."""
    entries = reign.log[prev : prev + count]
    while len(entries) > 1 and sum(len(entry.data) + 64 for entry in entries) > CHUNK_BYTES_MAX:
        entries = entries[:-1]
    reign.sent = prev + len(entries)
    return peer.append(reign.term, (prev, term_at(reign.log, prev) or 0), entries, commit=reign.commit)


async def catch_up(trial: Trial, peer: Peer, reign: Reign) -> None:
    """The node gets the whole log of this leader."""
    await trial.finish()
    while True:
        trial.send(peer, entries_request(peer, reign, shared(reign.log, trial.server.log), len(reign.log)))
        await trial.finish()
        if reign.sent == len(reign.log):
            return


async def _send(trial: Trial, dice: Dice, peer: Peer, request: Message, covered: Log = ()) -> None:
    """Sends a request. In a burst, the next one follows before the answer, and meets the node's writes."""
    trial.history.append(trial.send(peer, request, covered))
    if not dice.chance("burst", 0.3):
        await trial.finish()
    elif dice.chance("gap", 0.4):
        await asyncio.sleep(dice.pick("gap seconds", 0, 0, 0.001))


async def append(trial: Trial, dice: Dice) -> None:
    """A leader sends entries: where the logs part, before that, or after it."""
    peer, reign = await leader(trial, dice, change=0.25)
    grow(trial, dice, reign)
    same, last = shared(reign.log, trial.server.log), len(reign.log)
    near = [same, same, same, same - 1, same - dice.number("back", 2, 5), same + 1]
    prev = dice.pick("prev", *near, last, reign.sent if trial.in_flight else same, dice.number("any", 0, last))
    count = dice.pick("count", 0, 1, 1, 2, 3, 99, 99, 99)
    await _send(trial, dice, peer, entries_request(peer, reign, max(0, min(prev, last)), count))


async def probe(trial: Trial, dice: Dice) -> None:
    """A leader asks for an entry that the node lacks."""
    peer, reign = await leader(trial, dice)
    while shared(reign.log, trial.server.log) == len(reign.log):
        reign.log += (Entry(reign.term, "noop", b""),)
    await _send(trial, dice, peer, entries_request(peer, reign, len(reign.log), 0))


async def replicate(trial: Trial, dice: Dice) -> None:
    """A leader brings the node up to date, and often commits all of it."""
    peer, reign = await leader(trial, dice, change=0.1)
    grow(trial, dice, reign)
    if dice.chance("commit all", 0.6):
        trial.world.commit(reign, len(reign.log))
    await catch_up(trial, peer, reign)


async def reconfigure(trial: Trial, dice: Dice) -> None:
    """A leader sends another configuration, which is not committed."""
    peer, reign = await leader(trial, dice)
    reign.log += (trial.world.members(dice, reign.term, [each.server for each in trial.peers]),)
    await catch_up(trial, peer, reign)


async def overthrow(trial: Trial, dice: Dice) -> None:
    """A leader with the shortest possible log replaces all that is not committed."""
    await trial.calm_down()
    peer, world = speaker(trial, dice), trial.world
    await catch_up(trial, peer, world.elect(dice, trial.server.term + 1, peer.node_id, world.committed))


def snapshot_fields(trial: Trial, term: int, covered: Log) -> dict[str, Any]:
    """Return the InstallSnapshot fields that give the leader's term and describe the entries in `covered`."""
    return {
        "term": term,
        "last_included_index": len(covered),
        "last_included_term": covered[-1].term,
        "members": trial.server.origin,
        "configuration": covered[configuration_index(covered) - 1].data,
    }


async def snapshot(trial: Trial, dice: Dice) -> None:
    """A leader sends some chunks of a snapshot. A few are out of order, or belong to a damaged snapshot."""
    peer, reign = await leader(trial, dice, change=0.15)
    if not reign.snapshot or dice.chance("other snapshot", 0.2):
        grow(trial, dice, reign)
        if dice.chance("snapshot of new entries", 0.7):
            trial.world.commit(reign, len(reign.log))
        reign.snapshot, reign.offset = max(2, reign.commit - dice.pick("older", 0, 0, 0, 1, 2, 4)), 0
    covered = reign.log[: reign.snapshot]
    data = Machine(covered).snapshot()
    fields = snapshot_fields(trial, reign.term, covered)
    for number in range(dice.pick("chunks", 1, 2, 4, 4)):
        each = dice.part(number)
        flaw = each.weighted("flaw", none=12, offset=2, checksum=1, size=0.5, data=0.5, end=0.5)
        offset = reign.offset
        if flaw == "offset":
            offset = each.pick("offset", 0, offset + 1, offset // 2, len(data) // 2) % len(data)
        length = min(CHUNK_BYTES_MAX, each.pick("length", len(data), len(data), len(data) // 2 + 1, 5, 0))
        part = data[offset : offset + length]
        is_last = offset + len(part) == len(data)
        if flaw == "data" and is_last and part:
            part = part[:-1] + bytes([part[-1] ^ 1])
        size = len(data) + (flaw == "size") * each.pick("size", -1, 1)
        whole = {"size": size, "checksum": crc32(data) ^ (flaw == "checksum")}
        chunk = {"offset": offset, "data": part, "done": is_last or flaw == "end"}
        request = message("INSTALL_SNAPSHOT_REQ", peer.node_id, **fields, **whole, **chunk)
        await _send(trial, each, peer, request, covered)
        answer = None if trial.in_flight else trial.history[-1].answer
        reign.offset = (offset + len(part) if answer is None else answer["offset"]) % len(data)
        if is_last if answer is None else answer["installed"]:
            reign.snapshot = 0
            return


async def supplant(trial: Trial, dice: Dice) -> None:
    """A leader with the shortest possible log replaces all that is not committed, by a snapshot."""
    await trial.calm_down()
    peer, world = speaker(trial, dice), trial.world
    reign = world.elect(dice, trial.server.term + 1, peer.node_id, world.committed)
    trial.send(peer, peer.append(reign.term, (0, 0)))
    await trial.finish()
    world.commit(reign, len(reign.log))
    reign.snapshot, reign.offset = len(reign.log), 0
    await snapshot(trial, dice)


def vote_request(trial: Trial, dice: Dice, peer: Peer, *, pre: bool) -> Message:
    """A candidate whose log is about as up to date as the node's, or as the node's once was."""
    server = trial.server
    term = max(1, _term(trial) + dice.pick("term", -1, 0, 0, 0, 1, 1, 1, 2))
    last_term, index = last_of(dice.pick("like", server.log, server.log, trial.world.reigns[-1].log))
    last_term = max(1, min(term, last_term + dice.pick("last term", -2, -1, -1, 0, 0, 0, 0, 1)))
    index = max(1, index + dice.pick("last index", -3, -1, -1, 0, 0, 0, 1, 5))
    origin = (trial.witness.server,) if dice.chance("other origin", 0.04) else server.origin
    return peer.request_vote(term, (index, last_term), origin, pre=pre)


async def vote(trial: Trial, dice: Dice) -> None:
    """A candidate asks for the node's vote."""
    await trial.calm_down()
    peer = speaker(trial, dice)
    await _send(trial, dice, peer, vote_request(trial, dice, peer, pre=False))


async def pre_vote(trial: Trial, dice: Dice) -> None:
    """A server asks for the node's pre-vote."""
    peer = speaker(trial, dice)
    await _send(trial, dice, peer, vote_request(trial, dice, peer, pre=True))


async def flurry(trial: Trial, dice: Dice) -> None:
    """One server sends entries and asks for votes so fast that the node's writes meet."""
    for number in range(dice.pick("requests", 2, 3, 4)):
        each = dice.part(number)
        peer, reign = await leader(trial, each, change=0.5)
        if each.fraction("is a candidate") < 0.4 and reign.term == _term(trial):
            request = peer.request_vote(reign.term + 1, (len(reign.log) + 9, reign.term), trial.server.origin)
        else:
            grow(trial, each, reign)
            request = entries_request(peer, reign, shared(reign.log, trial.server.log), 99)
        trial.send(peer, request)
        time.sleep(each.pick("gap", 0, 0.0001, 0.0003, 0.001))  # noqa: ASYNC251 -- the loop cannot wait so briefly


async def challenge(trial: Trial, dice: Dice) -> None:
    """In a new term, a candidate shows logs that are just too old, and then one that is just good enough."""
    await trial.calm_down()
    peer, server = speaker(trial, dice), trial.server
    term, (last_term, index) = server.term + 1, last_of(server.log)
    for last in ((index + 9, last_term - 1), (index - 1, last_term), (index, last_term)):
        trial.send(peer, peer.request_vote(term, last, server.origin))
    await trial.finish()


async def rival(trial: Trial, dice: Dice) -> None:
    """A candidate with the best log asks in the node's term, in which it may have voted already."""
    peer, server = dice.pick("rival", *trial.peers), trial.server
    trial.send(peer, peer.request_vote(server.term, (len(server.log) + 1, server.term), server.origin))
    await trial.finish()


async def late(trial: Trial, dice: Dice) -> None:
    """An earlier request comes once more."""
    if trial.history:
        sent = trial.history[-min(len(trial.history), dice.pick("age", 1, 2, 3, 5, 8, 20))]
        if trial.in_flight and trial.in_flight[0].peer is not sent.peer:
            await trial.finish()
        trial.server.events.append("late request")
        await _send(trial, dice, sent.peer, sent.request, sent.covered)


async def usurp(trial: Trial, dice: Dice) -> None:
    """A second leader of the term sends an entry (APPEND-10)."""
    server = trial.server
    others = [peer for peer in trial.peers if peer.server != server.leader]
    if server.leader is not None and others:
        peer, last = dice.pick("usurper", *others), (len(server.log), server.log[-1].term)
        trial.send(peer, peer.append(server.term, last, [Entry(server.term, "noop", b"")], commit=last[0] + 1))
        await trial.finish()


async def contradict(trial: Trial, dice: Dice) -> None:
    """A broken leader contradicts a committed entry whose term the node still knows (APPEND-6)."""
    peer, reign = await leader(trial, dice, change=0.5)
    server = trial.server
    await catch_up(trial, peer, reign)
    for index in dict.fromkeys((server.commit, server.commit - 1, trial.compacted)):
        is_known = max(2, trial.compacted) <= index <= server.commit and not trial.plan.snapshot_every
        if is_known and server.log[index - 1].term < reign.term:
            forged = Reign(
                reign.term, peer.node_id, (*server.log[: index - 1], Entry(reign.term, "noop", b"")), 0
            )
            for prev in range(max(index - 1, trial.compacted), index + 1):
                trial.send(peer, entries_request(peer, forged, prev, 1))
                await trial.finish()
