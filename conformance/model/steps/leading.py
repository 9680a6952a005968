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
from conformance.model.steps import following
from conformance.model.steps.campaigning import some_quorum, win
from conformance.model.steps.crashing import compact, find_log, hear, kill, restart_hasty, start
from conformance.model.trial import Debt, Follower, Trial, judging
from conformance.model.world import KEYS, large_entries
from conformance.outcome import ExpectationFailed
from conformance.wire.describe import said

APPEND_SECONDS = 0.05
"""How long a step gives the leader to append a command. A leader may take longer."""
LARGE_BYTES = 900_000
"""A command of this size fits into one request."""


async def lead(trial: Trial, dice: Dice) -> Leadership:
    """The node's leadership. It gets a new one if it has none, or may be about to lose it."""
    old = trial.leadership
    is_leaving = old is not None and (old.is_removed or old.is_asked_to_transfer)
    if trial.server.role != "leader" or (is_leaving and dice.fraction("again") < 0.3):
        await win(trial, dice)
        if trial.leadership is not None and dice.chance("settles", 0.45):
            await _serve(trial, trial.leadership, some_quorum(trial, dice.part("first")))
    assert trial.leadership is not None
    return trial.leadership


def _hints(log: Log, prev: int) -> dict[str, int]:
    term = term_at(log, prev)
    if term is None:
        return {"conflict_index": len(log) + 1}
    return {"conflict_term": term, "conflict_index": [entry.term for entry in log].index(term) + 1}


def _reply(trial: Trial, leadership: Leadership, peer: Peer, *, is_partial: bool = False) -> dict[str, Any]:
    """The peer answers its oldest request like a correct follower. Returns the fields."""
    follower = trial.follower(peer)
    number, request = follower.open.pop(0)
    if request.kind == "INSTALL_SNAPSHOT_REQ":
        fields = _take_chunk(trial, leadership, follower, request)
        leadership.on_answer(peer.server, number, request["last_included_index"] * fields["installed"])
    elif term_at(follower.log, prev := request["prev_log_index"]) != request["prev_log_term"]:
        has_hints = Dice(trial.plan.seed, peer.node_id).chance("hints", 0.7)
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


def _take_chunk(trial: Trial, leadership: Leadership, follower: Follower, request: Received) -> dict[str, Any]:
    index, part = request["last_included_index"], follower.snapshot[1]
    part = part if follower.snapshot[0] == request["checksum"] else b""
    is_wanted = request["offset"] == len(part)
    part += request["data"] * is_wanted
    with judging(request):
        leadership.check_chunk(request.message, part * is_wanted)
        require(len(part) <= request["size"], "SNAP-3", "no more bytes than its size", "size")
    is_installed = is_wanted and request["done"]
    follower.snapshot = (0, b"") if is_installed else (request["checksum"], part)
    if is_installed and shared(follower.log, trial.server.log) < index:
        follower.log = trial.server.log[:index]
    return {"last_included_index": index, "offset": len(part), "installed": is_installed}


def _reply_to_all(trial: Trial, leadership: Leadership, peers: Sequence[Peer]) -> bool:
    """Returns whether they had any request."""
    return bool(
        [_reply(trial, leadership, peer) for peer in peers for _ in range(len(trial.follower(peer).open))]
    )


async def answer(trial: Trial, dice: Dice) -> None:
    """One follower answers its oldest request, a part of it, or all its requests."""
    leadership = await lead(trial, dice)
    peer = dice.pick("follower", *trial.peers)
    for _ in range(dice.pick("answers", 1, 1, 2, 99)):
        if trial.follower(peer).open:
            is_partial = dice.chance("partial", 0.2)
            request = trial.follower(peer).open[0][1].message
            fields = _reply(trial, leadership, peer, is_partial=is_partial)
            trial.tell(f"{peer.node_id} answers {said(fields)} to", request)
            trial.server.events.append("partial answer" if is_partial else "answer")
            if is_partial:
                break
    await trial.fence(trial.stage.way_to(peer))


async def void_answer(trial: Trial, dice: Dice) -> None:
    """Followers send acknowledgements that must not count (TERM-3, LEADER-6), or repeat old ones."""
    leadership = await lead(trial, dice)
    flaw = dice.pick("flaw", "of an earlier term", "for no open seq", "for more than it got", "once more")
    for peer in dice.shuffled("followers", trial.peers)[: dice.pick("how many", 1, 9)]:
        follower = trial.follower(peer)
        appends = [each for each in follower.open if each[1].kind == "APPEND_ENTRIES_REQ"]
        if flaw == "once more" and follower.last_answer is not None:
            peer.answer(follower.last_answer[0], **follower.last_answer[1])
        elif flaw != "once more" and appends:
            number, request = appends[-1]
            claim, changed = request["prev_log_index"] + len(request["entries"]), dict[str, int]()
            if flaw == "for more than it got":
                claim = (
                    len(trial.server.log) + (follower.sent >= len(trial.server.log) or bool(trial.asks)) * 50
                )
                leadership.on_answer(peer.server, number)
            else:
                changed = {"request_term": leadership.term - 1} if "term" in flaw else {"seq": 0}
            leadership.void[peer.server] = "TERM-3" if changed else "LEADER-6", claim
            peer.answer(request, success=True, match_index=claim, **changed)
        else:
            continue
        trial.tell(f"{peer.node_id} sends an acknowledgement {flaw}")
        trial.server.events.append("void answer")
    await trial.fence()


def _debt(trial: Trial, leadership: Leadership, group: Sequence[Peer]) -> Debt:
    """What a leader owes if these followers answer all its requests."""
    server, last = trial.server, len(trial.server.log)
    members, answering = configuration(server.log), {server.me, *(peer.server for peer in group)}
    if (
        server.role != "leader"
        or leadership.successor
        or (leadership.is_removed and "introspect" not in trial.caps)
    ):
        return None
    for peer in group:
        if peer.server in leadership.receivers() and leadership.match[peer.server] < last:
            is_compacted = shared(trial.follower(peer).log, server.log) < trial.compacted
            return "SNAP-8" if is_compacted else "LEADER-5", f"{peer.node_id} to get the log up to {last}"
    if not is_quorum(members, answering):
        return None
    if server.commit < last:
        return "COMMIT-1", f"entry {last} to be committed by {names(answering)}, of {described(members)}"
    is_all = listed(members) - {trial.witness.server} <= answering and len(group) == len(trial.peers)
    waiting = [ask for ask in trial.asks.values() if ask.leadership is leadership]
    if leadership.is_removed and not leadership.is_asked_to_transfer:
        return ("MEMBERS-10", "the node to transfer leadership or step down") if is_all else None
    if leadership.is_asked_to_transfer:
        is_open = any(ask.request["op"] == "transfer" for ask in waiting) and not trial.stage.is_hasty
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
    trial: Trial, leadership: Leadership, group: Sequence[Peer], *, until: Callable[[], bool] = lambda: False
) -> None:
    """Answer the requests to `group` until the leader has no work left, or `until` returns true."""
    trial.tell(f"{names([peer.server for peer in group])} answer all requests")
    began, tried = time.monotonic(), set[object]()
    trial.read_arrivals()
    while not until() and (owed := _debt(trial, leadership, group)) is not None:
        places = {
            (peer, it.get("prev_log_index"), it.get("offset"))
            for peer in group
            for _, it in trial.follower(peer).open
        }
        if not places <= tried:  # a leader may go back by one entry, or send one chunk, per heartbeat
            began, tried = time.monotonic(), tried | places
        if not _reply_to_all(trial, leadership, group) and (trial.may_step_down or owed[0] == "COMMIT-1"):
            await trial.inspect()
        if (owed := _debt(trial, leadership, group)) is not None:
            await trial.wait_for(owed, began)
    await trial.fence(trial.witness.raft, *(trial.stage.way_to(peer) for peer in group))


async def quorum(trial: Trial, dice: Dice) -> None:
    """Just enough followers, or all, answer until the leader has done all its work."""
    leadership = await lead(trial, dice)
    await _serve(trial, leadership, trial.peers if dice.chance("all", 0.4) else some_quorum(trial, dice))
    trial.server.events.append("quorum answers")


async def minority(trial: Trial, dice: Dice) -> None:
    """As many followers as possible answer, but no quorum."""
    leadership = await lead(trial, dice)
    await _serve(trial, leadership, some_quorum(trial, dice, almost=True))
    trial.server.events.append("minority answers")
    if "introspect" not in trial.caps:
        await heartbeat(trial, dice)


async def heartbeat(trial: Trial, dice: Dice) -> None:
    """Each server of the configuration gets another request (LEADER-1)."""
    leadership = await lead(trial, dice)
    before = {peer: trial.follower(peer).requests for peer in trial.stage.peers.values()}

    def debt() -> Debt:
        members = leadership.receivers()
        silent = [
            it.server for it in before if it.server in members and trial.follower(it).requests == before[it]
        ]
        is_over = trial.server.role != "leader" or leadership.is_removed
        return None if is_over or not silent else ("LEADER-1", f"a heartbeat for {names(silent)}")

    await trial.until(debt)


async def _ask(trial: Trial, actor: str, request: dict[str, Any]) -> Ask:
    trial.read_arrivals()
    server, leadership = trial.server, trial.leadership
    ask = Ask(actor, request, leadership, len(server.log))
    if leadership is not None and request["op"] in ("get", "read") and "reads" in trial.caps:
        ask.read = leadership.on_read(max(server.commit, len(trial.world.committed)))
    trial.tell(f"a client asks {actor} {said(request)}")
    id = trial.ask(actor, request)
    trial.asks[id] = ask
    if leadership is None:
        await trial.until(
            lambda: ("KV-2", "a rejection, because the node is not the leader") if id in trial.asks else None
        )
    elif ask.is_command:
        await trial.linger(APPEND_SECONDS, lambda: id not in trial.asks or ask.is_appended(server.log))
    else:
        await trial.fence(trial.witness.raft)
    return ask


async def command(trial: Trial, dice: Dice) -> None:
    """A client writes."""
    await lead(trial, dice)
    await _ask(trial, "$kv", trial.world.operation(dice, is_unique=True))


async def recover(trial: Trial, dice: Dice) -> None:
    """All faults end. The node leads, and then must serve each kind of request (LEADER-13)."""
    await _insist(trial, dice, "$kv", lambda: trial.world.operation(dice, is_unique=True))
    await _insist(trial, dice, "$kv", lambda: {"op": "get", "key": dice.pick("key", *KEYS)})
    if "replicas" in trial.caps:
        await _insist(trial, dice, "$log", lambda: {"op": "read"})
    is_changing = any(ask.actor == "$cluster" for ask in trial.asks.values())  # it may wait for a lost server
    if "members" in trial.caps and not is_changing:
        same: dict[str, Any] = {"op": "change", "add": [], "learn": [], "remove": [], "seconds": 999.0}
        await _insist(trial, dice, "$cluster", lambda: same)
    trial.server.events.append("recovered")


async def endure(trial: Trial, dice: Dice) -> None:
    """Only a quorum answers. The node must serve, also after a transfer to a silent voter (LEADER-13)."""
    write = partial(trial.world.operation, dice, is_unique=True)
    await _insist(trial, dice, "$kv", write, is_bare=True)
    group, voters = some_quorum(trial, dice), configuration(trial.server.log).voters
    silent = [peer.node_id for peer in trial.peers if peer not in group and peer.server in voters]
    if silent and "members" in trial.caps and trial.stage.is_hasty and trial.leadership is not None:
        trial.leadership.is_asked_to_transfer = True
        await _ask(trial, "$cluster", {"op": "transfer", "to": dice.pick("to", *silent)})
        await _insist(trial, dice, "$kv", write, is_bare=True)
    await _insist(trial, dice, "$kv", lambda: {"op": "get", "key": dice.pick("key", *KEYS)}, is_bare=True)


async def flood(trial: Trial, dice: Dice) -> None:
    """Some followers answer nothing while more requests go to them than a leader keeps in flight."""
    await _flood(trial, dice, dice.pick("commands", 70, 70, 270), b"")


async def flood_bytes(trial: Trial, dice: Dice) -> None:
    """The same with more bytes than may be in flight."""
    await _flood(trial, dice, 2 + INFLIGHT_BYTES_MAX // LARGE_BYTES, bytes(LARGE_BYTES))


async def _flood(trial: Trial, dice: Dice, commands: int, filler: bytes) -> None:
    """The silent followers must get heartbeats (LEADER-1). Then some lose what is in flight (LEADER-7)."""
    if trial.stage.is_hasty or trial.stage.node.under:
        return  # the leader would step down, or the trace would be very large
    leadership, group = await _healthy(trial, dice), some_quorum(trial, dice)
    late = [peer for peer in trial.peers if peer not in group and peer.server in leadership.receivers()]
    if not late or trial.asks:
        return
    size, answering = f" of {len(filler):,} bytes" * bool(filler), names([peer.server for peer in group])
    trial.tell(f"a client sends {commands} commands{size}, and only {answering} answer")
    told = len(trial.story)
    for number in range(commands):
        await _ask(trial, "$kv", {"op": "put", "key": "flood", "value": b"%d" % number + filler})
        await _serve(trial, leadership, group)
        del trial.story[told:]
    await heartbeat(trial, dice)
    for peer in late:
        if dice.part(peer.node_id).fraction("is lost") < 0.8:
            await _reconnect(trial, peer, dice.part(peer.node_id).weighted("loss", connections=4, process=1))
    trial.server.events.append("flood")


async def _make_voter(trial: Trial, dice: Dice, peers: Sequence[Peer]) -> None:
    """Another leader sends a configuration in which the node votes, perhaps with some of these peers."""
    peer, reign = await following.leader(trial, dice)
    reign.log += (trial.world.members(dice, reign.term, [each.server for each in peers], votes=True),)
    await following.catch_up(trial, peer, reign)


def _answering(trial: Trial, dice: Dice, *, is_bare: bool) -> Sequence[Peer]:
    return some_quorum(trial, dice) if is_bare else trial.peers


async def _healthy(trial: Trial, dice: Dice, *, is_bare: bool = False) -> Leadership:
    """A leadership that has no reason to refuse. All followers, or a bare quorum, have answered it."""
    server, began = trial.server, time.monotonic()

    def healthy() -> Leadership | None:
        now, present = trial.leadership, {server.me, *(peer.server for peer in trial.peers)}
        if now is None or server.role != "leader" or now.is_removed:
            return None
        is_handing_over = now.is_asked_to_transfer and not trial.stage.is_hasty  # only its timer would end that
        return now if is_quorum(configuration(server.log), present) and not is_handing_over else None

    while True:
        if healthy() is None:
            if server.me not in configuration(server.log).voters:  # it would hand over again
                await _make_voter(trial, dice, trial.peers)
            await win(trial, dice)
        assert trial.leadership is not None
        await _serve(trial, trial.leadership, _answering(trial, dice, is_bare=is_bare))
        if (leadership := healthy()) is not None:
            return leadership
        await trial.wait_for(("LEADER-13", "the node to remain leader, because a quorum is responding"), began)


async def _insist(
    trial: Trial, dice: Dice, actor: str, request: Callable[[], dict[str, Any]], *, is_bare: bool = False
) -> None:
    """Asks until a request succeeds. A single refusal is always allowed."""
    await _healthy(trial, dice, is_bare=is_bare)
    asks, began = list[Ask](), time.monotonic()
    while True:
        before, told = trial.leadership, len(trial.story)
        leadership = await _healthy(trial, dice, is_bare=is_bare) if asks else trial.leadership
        assert leadership is not None
        leadership.is_asked_to_change |= actor == "$cluster"
        asks.append(await _ask(trial, actor, request()))
        await _serve(trial, leadership, group := _answering(trial, dice, is_bare=is_bare))
        if trial.leadership is leadership and not asks[-1].has_succeeded:
            _reply_to_all(trial, leadership, group)  # or it steps down, and so forgets why it refuses
        pause = min(0.02 * len(asks), trial.stage.election_seconds / 3)
        await trial.linger(pause, lambda: any(ask.has_succeeded for ask in asks))
        if any(ask.has_succeeded for ask in asks):
            return
        if trial.leadership is before and len(asks) > 1:
            trial.story[told:] = [("the client keeps retrying", None)] * (len(asks) == 2)
        last = next((said(ask.answer) for ask in reversed(asks) if ask.answer), "silence")
        await trial.wait_for(
            ("LEADER-13", f"{actor} to eventually serve {asks[0].request['op']}, not {last}"), began
        )


async def cut_command(trial: Trial, dice: Dice) -> None:
    """The power fails when the leader shows that a command is committed. A quorum must have it (COMMIT-2)."""
    server, world = trial.server, trial.world
    if not trial.stage.node.under:
        return
    if trial.plan.may_be_alone:
        await _make_voter(trial, dice, [])
    leadership = await _healthy(trial, dice)
    if trial.may_append():
        return
    old, group, began = server.log, some_quorum(trial, dice), time.monotonic()
    ask = await _ask(trial, "$kv", world.operation(dice, is_unique=True))
    trial.tell(f"{names([peer.server for peer in group])} answer all requests")

    def is_open() -> bool:
        return ask.answer is None and server.commit <= len(old)

    while is_open():
        if _reply_to_all(trial, leadership, group) or not group:
            await trial.inspect()
        if is_open():
            await trial.wait_for(("COMMIT-4", f"an answer to {said(ask.request)}"), began)
    if server.commit < len(server.log) or server.log == old:
        return
    trial.promise()
    trial.tell(f"the node shows that entry {server.commit} is committed")
    new, is_needed = server.log, not is_quorum(configuration(server.log), {peer.server for peer in group})
    world.record_leadership(leadership.term, new, server.commit_max)
    await start(trial, await kill(trial, dice))
    peer = following.speaker(trial, dice)
    await hear(trial, peer, world.elect(dice, server.term + 1, peer.node_id, new).term)
    try:
        await find_log(trial, peer, new if is_needed else old, new, "COMMIT-2" if is_needed else "PERSIST-7")
    except ExpectationFailed as failure:
        if group and failure.rules == ("COMMIT-2",):  # or it has taken these peers alone for a quorum
            failure.rules, failure.candidates = (), ("COMMIT-2", "COMMIT-1")
        raise
    server.commit_max = min(server.commit_max, len(server.log))
    server.events.append("outage of a leader" if group else "outage of the only voter")


async def backlog(trial: Trial, dice: Dice) -> None:
    """Several clients write."""
    for number in range(4):
        await command(trial, dice.part(number))


async def straggle(trial: Trial, dice: Dice) -> None:
    """One follower answers each request late: the leader has committed and compacted more meanwhile."""
    leadership = await lead(trial, dice)
    group = some_quorum(trial, dice)
    if not (late := [peer for peer in dice.shuffled("late", trial.peers) if peer not in group][:1]):
        return
    for number in range(3):
        await _ask(trial, "$kv", trial.world.operation(dice.part(number), is_unique=True))
        if trial.leadership is not leadership:
            return
        await _serve(trial, leadership, group)
        await compact(trial, dice)
        trial.tell(f"{late[0].node_id} answers its requests")
        _reply_to_all(trial, leadership, late)
        await trial.fence()
    await _serve(trial, leadership, late)
    trial.server.events.append("late follower")


async def interrupt_snapshot(trial: Trial, dice: Dice) -> None:
    """Cut a follower's power or connections in the middle of a transfer. It must still catch up (SNAP-8)."""
    if trial.plan.may_be_alone:
        return
    # A leader may wait two election timeouts before it resends a chunk, so they have to be short.
    await restart_hasty(trial, dice)
    _, reign = await following.leader(trial, dice)
    reign.log += large_entries(reign.term)
    await _make_voter(trial, dice, trial.peers)
    leadership = await _healthy(trial, dice, is_bare=True)
    silent = [peer for peer in trial.peers if not leadership.answered[peer.server]]
    receiver = next((peer for peer in silent if peer.server in leadership.receivers()), None)
    if receiver is None:
        return
    follower = trial.follower(receiver)
    follower.log = follower.log[:1]
    group = [peer for peer in trial.peers if peer is receiver or peer not in silent]

    def has_part() -> bool:
        return bool(follower.snapshot[1])

    await trial.inspect()  # waits until the large entries are applied
    await compact(trial, dice)
    await _serve(trial, leadership, group, until=has_part)
    if not has_part():
        return  # the leader had kept the entries, or has stepped down
    loss = dice.pick("loss", "process", "process", "connections")
    if loss == "process":
        trial.tell(f"the power of {receiver.node_id} fails, and its part of the snapshot is lost")
        follower.snapshot = (0, b"")
    await _reconnect(trial, receiver, loss)
    trial.server.events.append("snapshot interrupted")
    await _serve(trial, leadership, group)


async def read(trial: Trial, dice: Dice) -> None:
    """A client reads."""
    await lead(trial, dice)
    await _read(trial, dice)


async def _read(trial: Trial, dice: Dice) -> None:
    if "replicas" in trial.caps and dice.chance("read index", 0.4):
        await _ask(trial, "$log", {"op": "read"})
    else:
        await _ask(trial, "$kv", {"op": "get", "key": dice.pick("key", *KEYS)})


async def misdirected(trial: Trial, dice: Dice) -> None:
    """A client asks a node that does not lead."""
    if trial.leadership is not None or trial.server.has_won:
        return
    if dice.chance("reads", 0.6):
        await _read(trial, dice)
    else:
        await _ask(trial, "$kv", trial.world.operation(dice, is_unique=True))
    trial.server.events.append("client refused")


async def change(trial: Trial, dice: Dice) -> None:
    """An operator changes the members, also while the leader is not ready for it."""
    leadership = await lead(trial, dice)
    me, lists = trial.server.me.node_id, {"add": list[str](), "learn": list[str](), "remove": list[str]()}
    for id in dice.shuffled("servers", [me, *(peer.node_id for peer in trial.peers)])[
        : dice.pick("n", 0, 1, 1, 2)
    ]:
        lists[dice.part(id).pick("list", "add", "add", "learn", "remove")].append(id)
    others = {each.node_id for each in configuration(trial.server.log).voters} - {me}
    is_changing = any(ask.actor == "$cluster" for ask in trial.asks.values())
    if not trial.plan.may_be_alone and (is_changing or others <= {*lists["learn"], *lists["remove"]}):
        lists["learn"], lists["remove"] = [], []
    leadership.is_asked_to_change = True
    await _ask(
        trial, "$cluster", {"op": "change", **lists, "seconds": dice.pick("seconds", 999.0, 999.0, 0.05)}
    )


async def transfer(trial: Trial, dice: Dice) -> None:
    """An operator asks the leader to hand over."""
    leadership = await lead(trial, dice)
    leadership.is_asked_to_transfer = True
    to = dice.pick("to", None, *(peer.node_id for peer in trial.peers))
    await _ask(trial, "$cluster", {"op": "transfer", "to": to})


async def reconnect(trial: Trial, dice: Dice) -> None:
    """A peer loses its connections or its process (LEADER-7), or its disk (FORM-1)."""
    loss = dice.weighted("loss", connections=1, process=1, disk=1)
    await _reconnect(trial, dice.pick("peer", *trial.peers), loss)


async def _reconnect(trial: Trial, peer: Peer, loss: str) -> None:
    if trial.reconnections[peer.node_id] >= 2 or trial.server.role == "candidate":
        return  # the node waits longer before each further attempt (PEER-2)
    trial.reconnections[peer.node_id] += 1
    trial.tell(f"{peer.node_id} loses its {loss}, and connects again")
    await trial.fence(trial.stage.way_to(peer))
    if trial.leadership is not None:
        trial.follower(peer).open.clear()
        trial.follower(peer).last_answer = None
    if peer.server == trial.server.leader:
        trial.allow_fast_failover()
    await trial.stage.reconnect(peer, loss)
    if trial.leadership is not None and loss == "disk":
        trial.followers[peer.server] = Follower(())
    trial.server.events.append(f"peer lost its {loss}")
    await trial.fence(trial.stage.way_to(peer))


async def check_quorum(trial: Trial, dice: Dice) -> None:
    """The leader stays while a quorum answers, and steps down when only a minority does (LEADER-4)."""
    if not trial.stage.is_hasty:
        await restart_hasty(trial, dice)
    if not trial.stage.is_hasty:
        return
    leadership, server = await lead(trial, dice), trial.server
    if "introspect" in trial.caps and dice.chance("stays", 0.4):
        await _stay(trial, leadership, some_quorum(trial, dice))
    members, few, began = configuration(server.log), some_quorum(trial, dice, almost=True), time.monotonic()
    trial.tell(f"only {names([peer.server for peer in few])} answer")
    while server.role == "leader" and members == configuration(server.log) and not leadership.is_removed:
        _reply_to_all(trial, leadership, few)
        await trial.wait_for(("LEADER-4", f"the node to step down as leader of {described(members)}"), began)
        await trial.inspect()
    server.events += ["quorum lost"] * (server.role != "leader")


async def _stay(trial: Trial, leadership: Leadership, group: Sequence[Peer]) -> None:
    """A late suite is no quorum. So a failure needs answers that the leader has read just before."""
    server, election = trial.server, trial.stage.election_seconds
    await _serve(trial, leadership, group)
    members, heard, end = configuration(server.log), 0.0, time.monotonic() + 3 * election
    if leadership.is_asked_to_transfer or leadership.is_removed or members.outgoing or trial.asks:
        return
    is_enough = is_quorum(members, {server.me, *(peer.server for peer in group)})
    while is_enough and server.role == "leader" and (now := time.monotonic()) < end:
        is_fresh = all(trial.follower(peer).open for peer in group)
        if is_fresh:
            _reply_to_all(trial, leadership, group)
            await trial.fence()
        await trial.inspect()
        is_late = time.monotonic() - heard > 1.5 * election
        require(
            trial.server.role == "leader" or is_late,
            "LEADER-4",
            "the node to remain leader, because a quorum is responding",
        )
        heard = now if is_fresh else heard
        await trial.linger(election / 5)
