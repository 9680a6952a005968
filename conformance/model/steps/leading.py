"""Steps in which the node is leader: follower responses, client requests and operator commands."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from conformance._protocol import INFLIGHT_BYTES_MAX
from conformance.harness.connection import Received
from conformance.harness.peer.peer import Peer
from conformance.model.basics import (
    Log,
    configuration,
    described,
    is_quorum,
    listed,
    merged,
    names,
    require,
    shared,
    term_at,
)
from conformance.model.clients import Ask
from conformance.model.leader import Leadership
from conformance.model.plan import Dice
from conformance.model.play import Debt, Follower, Play, judging
from conformance.model.steps import following
from conformance.model.steps.campaigning import some_quorum, win
from conformance.model.steps.crashing import compact, find_log, hear, kill, restart_hasty, start
from conformance.model.world import KEYS, large_entries
from conformance.outcome import ExpectationFailed
from conformance.wire.describe import said

APPEND_SECONDS = 0.05
"""How long a step gives the leader to append a command. A leader may take longer."""
LARGE_BYTES = 900_000
"""A command of this size fits into one request."""


async def lead(play: Play, dice: Dice) -> Leadership:
    """The node's leadership. It gets a new one if it has none, or may be about to lose it."""
    old = play.leadership
    is_leaving = old is not None and (old.is_removed or old.is_asked_to_transfer)
    if play.server.role != "leader" or (is_leaving and dice.fraction("again") < 0.3):
        await win(play, dice)
        if play.leadership is not None and dice.chance("settles", 0.45):
            await _serve(play, play.leadership, some_quorum(play, dice.part("first")))
    assert play.leadership is not None
    return play.leadership


def _hints(log: Log, prev: int) -> dict[str, int]:
    term = term_at(log, prev)
    if term is None:
        return {"conflict_index": len(log) + 1}
    return {"conflict_term": term, "conflict_index": [entry.term for entry in log].index(term) + 1}


def _reply(play: Play, leadership: Leadership, peer: Peer, *, is_partial: bool = False) -> dict[str, Any]:
    """The peer answers its oldest request like a correct follower. Returns the fields."""
    follower = play.follower(peer)
    number, request = follower.open.pop(0)
    if request.kind == "INSTALL_SNAPSHOT_REQ":
        fields = _take_chunk(play, leadership, follower, request)
        leadership.on_answer(peer.server, number, request["last_included_index"] * fields["installed"])
    elif term_at(follower.log, prev := request["prev_log_index"]) != request["prev_log_term"]:
        has_hints = Dice(play.plan.seed, peer.node_id).chance("hints", 0.7)
        fields = {"success": False, "match_index": 0, **(_hints(follower.log, prev) if has_hints else {})}
        leadership.on_answer(peer.server, number)
    else:
        follower.log = merged(follower.log, prev, tuple(request["entries"]))
        end = prev + len(request["entries"])
        if is_partial and end > leadership.match[peer.server]:  # APPEND-8
            end = max(leadership.match[peer.server], end - 1)
            follower.open.insert(0, (number, request))
        fields = {"success": True, "match_index": end}
        follower.last_answer = request, fields
        leadership.on_answer(peer.server, number, end)
        leadership.told[peer.server] = max(leadership.told[peer.server], min(end, request["leader_commit"]))
    peer.answer(request, **fields)
    return fields


def _take_chunk(play: Play, leadership: Leadership, follower: Follower, request: Received) -> dict[str, Any]:
    index, part = request["last_included_index"], follower.snapshot[1]
    part = part if follower.snapshot[0] == request["checksum"] else b""
    is_wanted = request["offset"] == len(part)
    part += request["data"] * is_wanted
    with judging(request):
        leadership.check_chunk(request.message, part * is_wanted)
        require(len(part) <= request["size"], "SNAP-3", "no more bytes than its size", "size")
    is_installed = is_wanted and request["done"]
    follower.snapshot = (0, b"") if is_installed else (request["checksum"], part)
    if is_installed and shared(follower.log, play.server.log) < index:
        follower.log = play.server.log[:index]
    return {"last_included_index": index, "offset": len(part), "installed": is_installed}


def _reply_to_all(play: Play, leadership: Leadership, peers: Sequence[Peer]) -> bool:
    """Returns whether they had any request."""
    return bool(
        [_reply(play, leadership, peer) for peer in peers for _ in range(len(play.follower(peer).open))]
    )


async def answer(play: Play, dice: Dice) -> None:
    """One follower answers its oldest request, a part of it, or all its requests."""
    leadership = await lead(play, dice)
    peer = dice.pick("follower", *play.peers)
    for _ in range(dice.pick("answers", 1, 1, 2, 99)):
        if play.follower(peer).open:
            is_partial = dice.chance("partial", 0.2)
            request = play.follower(peer).open[0][1].message
            fields = _reply(play, leadership, peer, is_partial=is_partial)
            play.tell(f"{peer.node_id} answers {said(fields)} to", request)
            play.server.events.append("partial answer" if is_partial else "answer")
            if is_partial:
                break
    await play.fence(play.stage.way_to(peer))


async def void_answer(play: Play, dice: Dice) -> None:
    """Followers send acknowledgements that must not count (TERM-3, LEADER-6), or repeat old ones."""
    leadership = await lead(play, dice)
    flaw = dice.pick("flaw", "of an earlier term", "for no open seq", "for more than it got", "once more")
    for peer in dice.shuffled("followers", play.peers)[: dice.pick("how many", 1, 9)]:
        follower = play.follower(peer)
        appends = [each for each in follower.open if each[1].kind == "APPEND_ENTRIES_REQ"]
        if flaw == "once more" and follower.last_answer is not None:
            peer.answer(follower.last_answer[0], **follower.last_answer[1])
        elif flaw != "once more" and appends:
            number, request = appends[-1]
            claim, changed = request["prev_log_index"] + len(request["entries"]), dict[str, int]()
            if flaw == "for more than it got":
                claim = len(play.server.log) + (follower.sent >= len(play.server.log) or bool(play.asks)) * 50
                leadership.on_answer(peer.server, number)
            else:
                changed = {"request_term": leadership.term - 1} if "term" in flaw else {"seq": 0}
            leadership.void[peer.server] = "TERM-3" if changed else "LEADER-6", claim
            peer.answer(request, success=True, match_index=claim, **changed)
        else:
            continue
        play.tell(f"{peer.node_id} sends an acknowledgement {flaw}")
        play.server.events.append("void answer")
    await play.fence()


def _debt(play: Play, leadership: Leadership, group: Sequence[Peer]) -> Debt:
    """What a leader owes if these followers answer all its requests."""
    server, last = play.server, len(play.server.log)
    members, answering = configuration(server.log), {server.me, *(peer.server for peer in group)}
    if (
        server.role != "leader"
        or leadership.successor
        or (leadership.is_removed and "introspect" not in play.caps)
    ):
        return None
    for peer in group:
        if peer.server in leadership.receivers() and leadership.match[peer.server] < last:
            is_compacted = shared(play.follower(peer).log, server.log) < play.compacted
            return "SNAP-8" if is_compacted else "LEADER-5", f"{peer.node_id} to get the log up to {last}"
    if not is_quorum(members, answering):
        return None
    if server.commit < last:
        return "COMMIT-1", f"entry {last} to be committed by {names(answering)}, of {described(members)}"
    is_all = listed(members) - {play.witness.server} <= answering and len(group) == len(play.peers)
    waiting = [ask for ask in play.asks.values() if ask.leadership is leadership]
    if leadership.is_removed and not leadership.is_asked_to_transfer:
        return ("MEMBERS-10", "the node to transfer leadership or step down") if is_all else None
    if leadership.is_asked_to_transfer:
        is_open = any(ask.request["op"] == "transfer" for ask in waiting) and not play.stage.is_hasty
        return ("TRANSFER-1", "TIMEOUT_NOW, or an answer of $cluster") if is_open and is_all else None
    if members.outgoing:
        return "MEMBERS-8", f"the second step after {described(members)}"
    for ask in waiting:
        if ask.actor != "$cluster" or is_all:
            rule = "MEMBERS-7" if ask.actor == "$cluster" else "COMMIT-4" if ask.is_command else "READ-2"
            return rule, f"an answer to {said(ask.request)}"
    if members.newcomers and not waiting:
        return "MEMBERS-9", f"the newcomers {names(members.newcomers)} to be removed"
    for gone, index in leadership.removed.items():
        if gone in answering - {server.me} - listed(members) and leadership.told[gone] < index:
            return "MEMBERS-6", f"{gone.node_id} to learn that its removal is committed"
    return None


async def _serve(
    play: Play, leadership: Leadership, group: Sequence[Peer], *, until: Callable[[], bool] = lambda: False
) -> None:
    """Answer the requests to `group` until the leader has no work left, or `until` returns true."""
    play.tell(f"{names([peer.server for peer in group])} answer all requests")
    began, tried = time.monotonic(), set[object]()
    play.read_arrivals()
    while not until() and (owed := _debt(play, leadership, group)) is not None:
        places = {
            (peer, it.get("prev_log_index"), it.get("offset"))
            for peer in group
            for _, it in play.follower(peer).open
        }
        if not places <= tried:  # a leader may go back by one entry, or send one chunk, per heartbeat
            began, tried = time.monotonic(), tried | places
        if not _reply_to_all(play, leadership, group) and (play.may_step_down or owed[0] == "COMMIT-1"):
            await play.inspect()
        if (owed := _debt(play, leadership, group)) is not None:
            await play.wait_for(owed, began)
    await play.fence(play.witness.raft, *(play.stage.way_to(peer) for peer in group))


async def quorum(play: Play, dice: Dice) -> None:
    """Just enough followers, or all, answer until the leader has done all its work."""
    leadership = await lead(play, dice)
    await _serve(play, leadership, play.peers if dice.chance("all", 0.4) else some_quorum(play, dice))
    play.server.events.append("quorum answers")


async def minority(play: Play, dice: Dice) -> None:
    """As many followers as possible answer, but no quorum."""
    leadership = await lead(play, dice)
    await _serve(play, leadership, some_quorum(play, dice, almost=True))
    play.server.events.append("minority answers")
    if "introspect" not in play.caps:
        await heartbeat(play, dice)


async def heartbeat(play: Play, dice: Dice) -> None:
    """Each server of the configuration gets another request (LEADER-1)."""
    leadership = await lead(play, dice)
    before = {peer: play.follower(peer).requests for peer in play.stage.peers.values()}

    def debt() -> Debt:
        members = leadership.receivers()
        silent = [
            it.server for it in before if it.server in members and play.follower(it).requests == before[it]
        ]
        is_over = play.server.role != "leader" or leadership.is_removed
        return None if is_over or not silent else ("LEADER-1", f"a heartbeat for {names(silent)}")

    await play.until(debt)


async def _ask(play: Play, actor: str, request: dict[str, Any]) -> Ask:
    play.read_arrivals()
    server, leadership = play.server, play.leadership
    ask = Ask(actor, request, leadership, len(server.log))
    if leadership is not None and request["op"] in ("get", "read") and "reads" in play.caps:
        ask.read = leadership.on_read(max(server.commit, len(play.world.committed)))
    play.tell(f"a client asks {actor} {said(request)}")
    id = play.ask(actor, request)
    play.asks[id] = ask
    if leadership is None:
        await play.until(
            lambda: ("KV-2", "a rejection, because the node is not the leader") if id in play.asks else None
        )
    elif ask.is_command:
        await play.linger(APPEND_SECONDS, lambda: id not in play.asks or ask.is_appended(server.log))
    else:
        await play.fence(play.witness.raft)
    return ask


async def command(play: Play, dice: Dice) -> None:
    """A client writes."""
    await lead(play, dice)
    await _ask(play, "$kv", play.world.operation(dice, is_unique=True))


async def recover(play: Play, dice: Dice) -> None:
    """All faults end. The node leads, and then must serve each kind of request (LEADER-13)."""
    await _insist(play, dice, "$kv", lambda: play.world.operation(dice, is_unique=True))
    await _insist(play, dice, "$kv", lambda: {"op": "get", "key": dice.pick("key", *KEYS)})
    if "replicas" in play.caps:
        await _insist(play, dice, "$log", lambda: {"op": "read"})
    is_changing = any(ask.actor == "$cluster" for ask in play.asks.values())  # it may wait for a lost server
    if "members" in play.caps and not is_changing:
        same: dict[str, Any] = {"op": "change", "add": [], "learn": [], "remove": [], "seconds": 999.0}
        await _insist(play, dice, "$cluster", lambda: same)
    play.server.events.append("recovered")


async def endure(play: Play, dice: Dice) -> None:
    """Only a quorum answers. The node must serve, also after a transfer to a silent voter (LEADER-13)."""
    write = partial(play.world.operation, dice, is_unique=True)
    await _insist(play, dice, "$kv", write, is_bare=True)
    group, voters = some_quorum(play, dice), configuration(play.server.log).voters
    silent = [peer.node_id for peer in play.peers if peer not in group and peer.server in voters]
    if silent and "members" in play.caps and play.stage.is_hasty and play.leadership is not None:
        play.leadership.is_asked_to_transfer = True
        await _ask(play, "$cluster", {"op": "transfer", "to": dice.pick("to", *silent)})
        await _insist(play, dice, "$kv", write, is_bare=True)
    await _insist(play, dice, "$kv", lambda: {"op": "get", "key": dice.pick("key", *KEYS)}, is_bare=True)


async def flood(play: Play, dice: Dice) -> None:
    """Some followers answer nothing while more requests go to them than a leader keeps in flight."""
    await _flood(play, dice, dice.pick("commands", 70, 70, 270), b"")


async def flood_bytes(play: Play, dice: Dice) -> None:
    """The same with more bytes than may be in flight."""
    await _flood(play, dice, 2 + INFLIGHT_BYTES_MAX // LARGE_BYTES, bytes(LARGE_BYTES))


async def _flood(play: Play, dice: Dice, commands: int, filler: bytes) -> None:
    """The silent followers must get heartbeats (LEADER-1). Then some lose what is in flight (LEADER-7)."""
    if play.stage.is_hasty or play.stage.node.under:
        return  # the leader would step down, or the trace would be very large
    leadership, group = await _healthy(play, dice), some_quorum(play, dice)
    late = [peer for peer in play.peers if peer not in group and peer.server in leadership.receivers()]
    if not late or play.asks:
        return
    size, answering = f" of {len(filler):,} bytes" * bool(filler), names([peer.server for peer in group])
    play.tell(f"a client sends {commands} commands{size}, and only {answering} answer")
    told = len(play.story)
    for number in range(commands):
        await _ask(play, "$kv", {"op": "put", "key": "flood", "value": b"%d" % number + filler})
        await _serve(play, leadership, group)
        del play.story[told:]
    await heartbeat(play, dice)
    for peer in late:
        if dice.part(peer.node_id).fraction("is lost") < 0.8:
            await _reconnect(play, peer, dice.part(peer.node_id).weighted("loss", connections=4, process=1))
    play.server.events.append("flood")


async def _make_voter(play: Play, dice: Dice, peers: Sequence[Peer]) -> None:
    """Another leader sends a configuration in which the node votes, perhaps with some of these peers."""
    peer, reign = await following.leader(play, dice)
    reign.log += (play.world.members(dice, reign.term, [each.server for each in peers], votes=True),)
    await following.catch_up(play, peer, reign)


def _answering(play: Play, dice: Dice, *, is_bare: bool) -> Sequence[Peer]:
    return some_quorum(play, dice) if is_bare else play.peers


async def _healthy(play: Play, dice: Dice, *, is_bare: bool = False) -> Leadership:
    """A leadership that has no reason to refuse. All followers, or a bare quorum, have answered it."""
    server, began = play.server, time.monotonic()

    def healthy() -> Leadership | None:
        now, present = play.leadership, {server.me, *(peer.server for peer in play.peers)}
        if now is None or server.role != "leader" or now.is_removed:
            return None
        is_handing_over = now.is_asked_to_transfer and not play.stage.is_hasty  # only its timer would end that
        return now if is_quorum(configuration(server.log), present) and not is_handing_over else None

    while True:
        if healthy() is None:
            if server.me not in configuration(server.log).voters:  # it would hand over again
                await _make_voter(play, dice, play.peers)
            await win(play, dice)
        assert play.leadership is not None
        await _serve(play, play.leadership, _answering(play, dice, is_bare=is_bare))
        if (leadership := healthy()) is not None:
            return leadership
        await play.wait_for(("LEADER-13", "the node to remain leader, because a quorum is responding"), began)


async def _insist(
    play: Play, dice: Dice, actor: str, request: Callable[[], dict[str, Any]], *, is_bare: bool = False
) -> None:
    """Asks until a request succeeds. A single refusal is always allowed."""
    await _healthy(play, dice, is_bare=is_bare)
    asks, began = list[Ask](), time.monotonic()
    while True:
        before, told = play.leadership, len(play.story)
        leadership = await _healthy(play, dice, is_bare=is_bare) if asks else play.leadership
        assert leadership is not None
        leadership.is_asked_to_change |= actor == "$cluster"
        asks.append(await _ask(play, actor, request()))
        await _serve(play, leadership, group := _answering(play, dice, is_bare=is_bare))
        if play.leadership is leadership and not asks[-1].has_succeeded:
            _reply_to_all(play, leadership, group)  # or it steps down, and so forgets why it refuses
        pause = min(0.02 * len(asks), play.stage.election_seconds / 3)
        await play.linger(pause, lambda: any(ask.has_succeeded for ask in asks))
        if any(ask.has_succeeded for ask in asks):
            return
        if play.leadership is before and len(asks) > 1:
            play.story[told:] = [("the client keeps retrying", None)] * (len(asks) == 2)
        last = next((said(ask.answer) for ask in reversed(asks) if ask.answer), "silence")
        await play.wait_for(
            ("LEADER-13", f"{actor} to eventually serve {asks[0].request['op']}, not {last}"), began
        )


async def cut_command(play: Play, dice: Dice) -> None:
    """The power fails when the leader shows that a command is committed. A quorum must have it (COMMIT-2)."""
    server, world = play.server, play.world
    if not play.stage.node.under:
        return
    if play.plan.may_be_alone:
        await _make_voter(play, dice, [])
    leadership = await _healthy(play, dice)
    if play.may_append():
        return
    old, group, began = server.log, some_quorum(play, dice), time.monotonic()
    ask = await _ask(play, "$kv", world.operation(dice, is_unique=True))
    play.tell(f"{names([peer.server for peer in group])} answer all requests")

    def is_open() -> bool:
        return ask.answer is None and server.commit <= len(old)

    while is_open():
        if _reply_to_all(play, leadership, group) or not group:
            await play.inspect()
        if is_open():
            await play.wait_for(("COMMIT-4", f"an answer to {said(ask.request)}"), began)
    if server.commit < len(server.log) or server.log == old:
        return
    play.promise()
    play.tell(f"the node shows that entry {server.commit} is committed")
    new, is_needed = server.log, not is_quorum(configuration(server.log), {peer.server for peer in group})
    world.record_leadership(leadership.term, new, server.commit_max)
    await start(play, await kill(play, dice))
    peer = following.speaker(play, dice)
    await hear(play, peer, world.elect(dice, server.term + 1, peer.node_id, new).term)
    try:
        await find_log(play, peer, new if is_needed else old, new, "COMMIT-2" if is_needed else "PERSIST-7")
    except ExpectationFailed as failure:
        if group and failure.rules == ("COMMIT-2",):  # or it has taken these peers alone for a quorum
            failure.rules, failure.candidates = (), ("COMMIT-2", "COMMIT-1")
        raise
    server.commit_max = min(server.commit_max, len(server.log))
    server.events.append("outage of a leader" if group else "outage of the only voter")


async def backlog(play: Play, dice: Dice) -> None:
    """Several clients write."""
    for number in range(4):
        await command(play, dice.part(number))


async def straggle(play: Play, dice: Dice) -> None:
    """One follower answers each request late: the leader has committed and compacted more meanwhile."""
    leadership = await lead(play, dice)
    group = some_quorum(play, dice)
    if not (late := [peer for peer in dice.shuffled("late", play.peers) if peer not in group][:1]):
        return
    for number in range(3):
        await _ask(play, "$kv", play.world.operation(dice.part(number), is_unique=True))
        if play.leadership is not leadership:
            return
        await _serve(play, leadership, group)
        await compact(play, dice)
        play.tell(f"{late[0].node_id} answers its requests")
        _reply_to_all(play, leadership, late)
        await play.fence()
    await _serve(play, leadership, late)
    play.server.events.append("late follower")


async def interrupt_snapshot(play: Play, dice: Dice) -> None:
    """Cut a follower's power or connections in the middle of a transfer. It must still catch up (SNAP-8)."""
    if play.plan.may_be_alone:
        return
    # A leader may wait two election timeouts before it resends a chunk, so they have to be short.
    await restart_hasty(play, dice)
    _, reign = await following.leader(play, dice)
    reign.log += large_entries(reign.term)
    await _make_voter(play, dice, play.peers)
    leadership = await _healthy(play, dice, is_bare=True)
    silent = [peer for peer in play.peers if not leadership.answered[peer.server]]
    receiver = next((peer for peer in silent if peer.server in leadership.receivers()), None)
    if receiver is None:
        return
    follower = play.follower(receiver)
    follower.log = follower.log[:1]
    group = [peer for peer in play.peers if peer is receiver or peer not in silent]

    def has_part() -> bool:
        return bool(follower.snapshot[1])

    await play.inspect()  # waits until the large entries are applied
    await compact(play, dice)
    await _serve(play, leadership, group, until=has_part)
    if not has_part():
        return  # the leader had kept the entries, or has stepped down
    loss = dice.pick("loss", "process", "process", "connections")
    if loss == "process":
        play.tell(f"the power of {receiver.node_id} fails, and its part of the snapshot is lost")
        follower.snapshot = (0, b"")
    await _reconnect(play, receiver, loss)
    play.server.events.append("snapshot interrupted")
    await _serve(play, leadership, group)


async def read(play: Play, dice: Dice) -> None:
    """A client reads."""
    await lead(play, dice)
    await _read(play, dice)


async def _read(play: Play, dice: Dice) -> None:
    if "replicas" in play.caps and dice.chance("read index", 0.4):
        await _ask(play, "$log", {"op": "read"})
    else:
        await _ask(play, "$kv", {"op": "get", "key": dice.pick("key", *KEYS)})


async def misdirected(play: Play, dice: Dice) -> None:
    """A client asks a node that does not lead."""
    if play.leadership is not None or play.server.has_won:
        return
    if dice.chance("reads", 0.6):
        await _read(play, dice)
    else:
        await _ask(play, "$kv", play.world.operation(dice, is_unique=True))
    play.server.events.append("client refused")


async def change(play: Play, dice: Dice) -> None:
    """An operator changes the members, also while the leader is not ready for it."""
    leadership = await lead(play, dice)
    me, lists = play.server.me.node_id, {"add": list[str](), "learn": list[str](), "remove": list[str]()}
    for id in dice.shuffled("servers", [me, *(peer.node_id for peer in play.peers)])[
        : dice.pick("n", 0, 1, 1, 2)
    ]:
        lists[dice.part(id).pick("list", "add", "add", "learn", "remove")].append(id)
    others = {each.node_id for each in configuration(play.server.log).voters} - {me}
    is_changing = any(ask.actor == "$cluster" for ask in play.asks.values())
    if not play.plan.may_be_alone and (is_changing or others <= {*lists["learn"], *lists["remove"]}):
        lists["learn"], lists["remove"] = [], []
    leadership.is_asked_to_change = True
    await _ask(play, "$cluster", {"op": "change", **lists, "seconds": dice.pick("seconds", 999.0, 999.0, 0.05)})


async def transfer(play: Play, dice: Dice) -> None:
    """An operator asks the leader to hand over."""
    leadership = await lead(play, dice)
    leadership.is_asked_to_transfer = True
    to = dice.pick("to", None, *(peer.node_id for peer in play.peers))
    await _ask(play, "$cluster", {"op": "transfer", "to": to})


async def reconnect(play: Play, dice: Dice) -> None:
    """A peer loses its connections or its process (LEADER-7), or its disk (FORM-1)."""
    loss = dice.weighted("loss", connections=1, process=1, disk=1)
    await _reconnect(play, dice.pick("peer", *play.peers), loss)


async def _reconnect(play: Play, peer: Peer, loss: str) -> None:
    if play.reconnections[peer.node_id] >= 2 or play.server.role == "candidate":
        return  # the node waits longer before each further attempt (PEER-2)
    play.reconnections[peer.node_id] += 1
    play.tell(f"{peer.node_id} loses its {loss}, and connects again")
    await play.fence(play.stage.way_to(peer))
    if play.leadership is not None:
        play.follower(peer).open.clear()
        play.follower(peer).last_answer = None
    if peer.server == play.server.leader:
        play.allow_fast_failover()
    await play.stage.reconnect(peer, loss)
    if play.leadership is not None and loss == "disk":
        play.followers[peer.server] = Follower(())
    play.server.events.append(f"peer lost its {loss}")
    await play.fence(play.stage.way_to(peer))


async def check_quorum(play: Play, dice: Dice) -> None:
    """The leader stays while a quorum answers, and steps down when only a minority does (LEADER-4)."""
    if not play.stage.is_hasty:
        await restart_hasty(play, dice)
    if not play.stage.is_hasty:
        return
    leadership, server = await lead(play, dice), play.server
    if "introspect" in play.caps and dice.chance("stays", 0.4):
        await _stay(play, leadership, some_quorum(play, dice))
    members, few, began = configuration(server.log), some_quorum(play, dice, almost=True), time.monotonic()
    play.tell(f"only {names([peer.server for peer in few])} answer")
    while server.role == "leader" and members == configuration(server.log) and not leadership.is_removed:
        _reply_to_all(play, leadership, few)
        await play.wait_for(("LEADER-4", f"the node to step down as leader of {described(members)}"), began)
        await play.inspect()
    server.events += ["quorum lost"] * (server.role != "leader")


async def _stay(play: Play, leadership: Leadership, group: Sequence[Peer]) -> None:
    """A late suite is no quorum. So a failure needs answers that the leader has read just before."""
    server, election = play.server, play.stage.election_seconds
    await _serve(play, leadership, group)
    members, heard, end = configuration(server.log), 0.0, time.monotonic() + 3 * election
    if leadership.is_asked_to_transfer or leadership.is_removed or members.outgoing or play.asks:
        return
    is_enough = is_quorum(members, {server.me, *(peer.server for peer in group)})
    while is_enough and server.role == "leader" and (now := time.monotonic()) < end:
        is_fresh = all(play.follower(peer).open for peer in group)
        if is_fresh:
            _reply_to_all(play, leadership, group)
            await play.fence()
        await play.inspect()
        is_late = time.monotonic() - heard > 1.5 * election
        require(
            play.server.role == "leader" or is_late,
            "LEADER-4",
            "the node to remain leader, because a quorum is responding",
        )
        heard = now if is_fresh else heard
        await play.linger(election / 5)
