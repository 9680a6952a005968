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
from conformance.model.play import Play
from conformance.model.world import Reign
from conformance.wire.message import Entry, Message, message


def _term(play: Play) -> int:
    """The term of the node after the requests in flight."""
    told = (sent.request["term"] for sent in play.in_flight if sent.request.kind != "PRE_VOTE_REQUEST")
    return max([play.server.term, *told])


def speaker(play: Play, dice: Dice) -> Peer:
    """Any peer. Only requests on one connection have an order, so a burst stays with its peer."""
    return play.in_flight[0].peer if play.in_flight else dice.pick("speaker", *play.peers)


async def leader(play: Play, dice: Dice, *, change: float = 0.0) -> tuple[Peer, Reign]:
    """A leader that the node accepts: the present one, or a new one. `change` is the chance of a new one."""
    await play.calm_down()
    server, world, reign = play.server, play.world, play.world.reigns[-1]
    peer: Peer | None = play.stage.peers.get(reign.leader)
    if peer is not None and reign.term == _term(play) and not dice.chance("new leader", change):
        if play.in_flight and play.in_flight[0].peer is not peer:
            await play.finish()
        if server.term < reign.term or server.leader in (None, peer.server):
            return peer, reign
    peer, term = speaker(play, dice), _term(play)
    is_open = reign.term < term and not (server.has_won and term == server.term)
    term += dice.pick("term", 0, 0, 1) if is_open else dice.pick("term", 1, 1, 2)
    return peer, world.elect(dice, term, peer.node_id, world.some_log(dice, server.log))


def grow(play: Play, dice: Dice, reign: Reign) -> None:
    """The leader appends some entries, and perhaps commits."""
    peers = [peer.server for peer in play.peers]
    for number in range(dice.pick("new entries", 0, 1, 1, 2, 3)):
        reign.log += (play.world.entry(dice.part(number), reign, peers, batches=play.plan.batches),)
    own = next(index for index, entry in enumerate(reign.log, 1) if entry.term == reign.term)
    if dice.chance("commit", 0.3):
        play.world.commit(reign, max(own, len(reign.log) - dice.pick("uncommitted", 0, 0, 1, 2)))


def entries_request(peer: Peer, reign: Reign, prev: int, count: int) -> Message:
    """The leader's AppendEntries with at most `count` entries."""
    entries = reign.log[prev : prev + count]
    while len(entries) > 1 and sum(len(entry.data) + 64 for entry in entries) > CHUNK_BYTES_MAX:
        entries = entries[:-1]
    reign.sent = prev + len(entries)
    return peer.append(reign.term, (prev, term_at(reign.log, prev) or 0), entries, commit=reign.commit)


async def catch_up(play: Play, peer: Peer, reign: Reign) -> None:
    """The node gets the whole log of this leader."""
    await play.finish()
    while True:
        play.send(peer, entries_request(peer, reign, shared(reign.log, play.server.log), len(reign.log)))
        await play.finish()
        if reign.sent == len(reign.log):
            return


async def _send(play: Play, dice: Dice, peer: Peer, request: Message, covered: Log = ()) -> None:
    """Sends a request. In a burst, the next one follows before the answer, and meets the node's writes."""
    play.history.append(play.send(peer, request, covered))
    if not dice.chance("burst", 0.3):
        await play.finish()
    elif dice.chance("gap", 0.4):
        await asyncio.sleep(dice.pick("gap seconds", 0, 0, 0.001))


async def append(play: Play, dice: Dice) -> None:
    """A leader sends entries: where the logs part, before that, or after it."""
    peer, reign = await leader(play, dice, change=0.25)
    grow(play, dice, reign)
    same, last = shared(reign.log, play.server.log), len(reign.log)
    near = [same, same, same, same - 1, same - dice.number("back", 2, 5), same + 1]
    prev = dice.pick("prev", *near, last, reign.sent if play.in_flight else same, dice.number("any", 0, last))
    count = dice.pick("count", 0, 1, 1, 2, 3, 99, 99, 99)
    await _send(play, dice, peer, entries_request(peer, reign, max(0, min(prev, last)), count))


async def probe(play: Play, dice: Dice) -> None:
    """A leader asks for an entry that the node lacks."""
    peer, reign = await leader(play, dice)
    while shared(reign.log, play.server.log) == len(reign.log):
        reign.log += (Entry(reign.term, "noop", b""),)
    await _send(play, dice, peer, entries_request(peer, reign, len(reign.log), 0))


async def replicate(play: Play, dice: Dice) -> None:
    """A leader brings the node up to date, and often commits all of it."""
    peer, reign = await leader(play, dice, change=0.1)
    grow(play, dice, reign)
    if dice.chance("commit all", 0.6):
        play.world.commit(reign, len(reign.log))
    await catch_up(play, peer, reign)


async def reconfigure(play: Play, dice: Dice) -> None:
    """A leader sends another configuration, which is not committed."""
    peer, reign = await leader(play, dice)
    reign.log += (play.world.members(dice, reign.term, [each.server for each in play.peers]),)
    await catch_up(play, peer, reign)


async def overthrow(play: Play, dice: Dice) -> None:
    """A leader with the shortest possible log replaces all that is not committed."""
    await play.calm_down()
    peer, world = speaker(play, dice), play.world
    await catch_up(play, peer, world.elect(dice, play.server.term + 1, peer.node_id, world.committed))


def snapshot_fields(play: Play, term: int, covered: Log) -> dict[str, Any]:
    """Return the InstallSnapshot fields that give the leader's term and describe the entries in `covered`."""
    return {
        "term": term,
        "last_included_index": len(covered),
        "last_included_term": covered[-1].term,
        "members": play.server.origin,
        "configuration": covered[configuration_index(covered) - 1].data,
    }


async def snapshot(play: Play, dice: Dice) -> None:
    """A leader sends some chunks of a snapshot. A few are out of order, or belong to a damaged snapshot."""
    peer, reign = await leader(play, dice, change=0.15)
    if not reign.snapshot or dice.chance("other snapshot", 0.2):
        grow(play, dice, reign)
        if dice.chance("snapshot of new entries", 0.7):
            play.world.commit(reign, len(reign.log))
        reign.snapshot, reign.offset = max(2, reign.commit - dice.pick("older", 0, 0, 0, 1, 2, 4)), 0
    covered = reign.log[: reign.snapshot]
    data = Machine(covered).snapshot()
    fields = snapshot_fields(play, reign.term, covered)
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
        await _send(play, each, peer, request, covered)
        answer = None if play.in_flight else play.history[-1].answer
        reign.offset = (offset + len(part) if answer is None else answer["offset"]) % len(data)
        if is_last if answer is None else answer["installed"]:
            reign.snapshot = 0
            return


async def supplant(play: Play, dice: Dice) -> None:
    """A leader with the shortest possible log replaces all that is not committed, by a snapshot."""
    await play.calm_down()
    peer, world = speaker(play, dice), play.world
    reign = world.elect(dice, play.server.term + 1, peer.node_id, world.committed)
    play.send(peer, peer.append(reign.term, (0, 0)))
    await play.finish()
    world.commit(reign, len(reign.log))
    reign.snapshot, reign.offset = len(reign.log), 0
    await snapshot(play, dice)


def vote_request(play: Play, dice: Dice, peer: Peer, *, pre: bool) -> Message:
    """A candidate whose log is about as up to date as the node's, or as the node's once was."""
    server = play.server
    term = max(1, _term(play) + dice.pick("term", -1, 0, 0, 0, 1, 1, 1, 2))
    last_term, index = last_of(dice.pick("like", server.log, server.log, play.world.reigns[-1].log))
    last_term = max(1, min(term, last_term + dice.pick("last term", -2, -1, -1, 0, 0, 0, 0, 1)))
    index = max(1, index + dice.pick("last index", -3, -1, -1, 0, 0, 0, 1, 5))
    origin = (play.witness.server,) if dice.chance("other origin", 0.04) else server.origin
    return peer.request_vote(term, (index, last_term), origin, pre=pre)


async def vote(play: Play, dice: Dice) -> None:
    """A candidate asks for the node's vote."""
    await play.calm_down()
    peer = speaker(play, dice)
    await _send(play, dice, peer, vote_request(play, dice, peer, pre=False))


async def pre_vote(play: Play, dice: Dice) -> None:
    """A server asks for the node's pre-vote."""
    peer = speaker(play, dice)
    await _send(play, dice, peer, vote_request(play, dice, peer, pre=True))


async def flurry(play: Play, dice: Dice) -> None:
    """One server sends entries and asks for votes so fast that the node's writes meet."""
    for number in range(dice.pick("requests", 2, 3, 4)):
        each = dice.part(number)
        peer, reign = await leader(play, each, change=0.5)
        if each.fraction("is a candidate") < 0.4 and reign.term == _term(play):
            request = peer.request_vote(reign.term + 1, (len(reign.log) + 9, reign.term), play.server.origin)
        else:
            grow(play, each, reign)
            request = entries_request(peer, reign, shared(reign.log, play.server.log), 99)
        play.send(peer, request)
        time.sleep(each.pick("gap", 0, 0.0001, 0.0003, 0.001))  # noqa: ASYNC251 -- the loop cannot wait so briefly


async def challenge(play: Play, dice: Dice) -> None:
    """In a new term, a candidate shows logs that are just too old, and then one that is just good enough."""
    await play.calm_down()
    peer, server = speaker(play, dice), play.server
    term, (last_term, index) = server.term + 1, last_of(server.log)
    for last in ((index + 9, last_term - 1), (index - 1, last_term), (index, last_term)):
        play.send(peer, peer.request_vote(term, last, server.origin))
    await play.finish()


async def rival(play: Play, dice: Dice) -> None:
    """A candidate with the best log asks in the node's term, in which it may have voted already."""
    peer, server = dice.pick("rival", *play.peers), play.server
    play.send(peer, peer.request_vote(server.term, (len(server.log) + 1, server.term), server.origin))
    await play.finish()


async def late(play: Play, dice: Dice) -> None:
    """An earlier request comes once more."""
    if play.history:
        sent = play.history[-min(len(play.history), dice.pick("age", 1, 2, 3, 5, 8, 20))]
        if play.in_flight and play.in_flight[0].peer is not sent.peer:
            await play.finish()
        play.server.events.append("late request")
        await _send(play, dice, sent.peer, sent.request, sent.covered)


async def usurp(play: Play, dice: Dice) -> None:
    """A second leader of the term sends an entry (APPEND-10)."""
    server = play.server
    others = [peer for peer in play.peers if peer.server != server.leader]
    if server.leader is not None and others:
        peer, last = dice.pick("usurper", *others), (len(server.log), server.log[-1].term)
        play.send(peer, peer.append(server.term, last, [Entry(server.term, "noop", b"")], commit=last[0] + 1))
        await play.finish()


async def contradict(play: Play, dice: Dice) -> None:
    """A broken leader contradicts a committed entry whose term the node still knows (APPEND-6)."""
    peer, reign = await leader(play, dice, change=0.5)
    server = play.server
    await catch_up(play, peer, reign)
    for index in dict.fromkeys((server.commit, server.commit - 1, play.compacted)):
        is_known = max(2, play.compacted) <= index <= server.commit and not play.plan.snapshot_every
        if is_known and server.log[index - 1].term < reign.term:
            forged = Reign(
                reign.term, peer.node_id, (*server.log[: index - 1], Entry(reign.term, "noop", b"")), 0
            )
            for prev in range(max(index - 1, play.compacted), index + 1):
                play.send(peer, entries_request(peer, forged, prev, 1))
                await play.finish()
