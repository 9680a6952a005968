"""Steps in which the node campaigns: because its leader tells it to, or because its timer fires."""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence

from conformance.harness.connection import Received
from conformance.harness.peer.peer import Peer
from conformance.model.basics import configuration, deciding, is_quorum, names, require
from conformance.model.plan import Dice
from conformance.model.steps import crashing, following
from conformance.model.trial import Debt, Trial, judging
from conformance.wire.message import Server, message


def some_quorum(trial: Trial, dice: Dice, *, almost: bool = False) -> list[Peer]:
    """Just enough peers for a quorum with the node. With `almost`, as many as possible that are no quorum."""
    members, chosen = configuration(trial.server.log), list[Peer]()

    def decide(peers: Collection[Peer]) -> bool:
        return is_quorum(members, {trial.server.me, *(peer.server for peer in peers)})

    for peer in dice.shuffled("quorum", trial.peers):
        if not decide([*chosen, peer]):
            chosen.append(peer)
    if not almost:
        chosen = list[Peer](trial.peers)
        for peer in dice.shuffled("quorum", trial.peers):
            if decide(rest := [each for each in chosen if each is not peer]):
                chosen = rest
    return chosen


def _requests(trial: Trial, kind: str, seq: int | None = None) -> dict[Server, Received]:
    """The node's last requests of this kind in its term, by their receivers."""
    return {
        trial.sender(received).server: received
        for received, _ in trial.asked
        if (received.kind, received["term"]) == (kind, trial.server.term)
        and seq in (None, received["seq"])
        and trial.stage.is_ours(received.connection)
    }


def _unasked(trial: Trial, kind: str, seq: int | None = None) -> Debt:
    present = {peer.server for peer in trial.peers}
    missing = (deciding(configuration(trial.server.log)) & present) - _requests(trial, kind, seq).keys()
    return ("MEMBERS-5", f"a {kind} for {names(missing)}") if missing else None


async def _prepare(trial: Trial, dice: Dice, *, must_win: bool) -> Peer:
    """Gives the node a leader. If it must win, or could win alone, it also gets a log that can."""
    peer, reign = await following.leader(trial, dice)
    server, world = trial.server, trial.world
    members, present = configuration(server.log), [peer.server for peer in trial.peers]
    can_win = server.may_campaign() and is_quorum(members, {server.me, *present})
    if (must_win or is_quorum(members, {server.me})) and not (can_win and world.is_complete(server.log)):
        members = configuration(reign.log)
        if server.me not in deciding(members) or not is_quorum(members, {server.me, *present}):
            reign.log += (world.members(dice, reign.term, present, votes=True),)
        await following.catch_up(trial, peer, reign)
    elif (server.term, server.leader) != (reign.term, peer.server) or trial.may_suspect_leader:
        trial.send(peer, peer.append(reign.term, (0, 0)))
        await trial.finish()
    return peer


async def _timeout_now(trial: Trial, peer: Peer, term: int) -> None:
    server = trial.server
    trial.tell(f"{peer.node_id} sends TIMEOUT_NOW term={term}")
    is_due = (term, peer.server) == (server.term, server.leader) and server.may_campaign()
    server.on_timeout_now(peer.server, term)
    peer.raft.send(message("TIMEOUT_NOW", peer.node_id, term=term))
    await trial.fence(peer.raft)
    if is_due and not (trial.stage.is_hasty or trial.may_suspect_leader):  # a pre-candidate may ignore it
        rule = "TRANSFER-2" if server.me in configuration(server.log).voters else "MEMBERS-5"
        await trial.until(lambda: None if server.term > term else (rule, "an election"))
    if server.term > term:
        await _candidacy(trial)


async def _candidacy(trial: Trial) -> None:
    """Waits for the requests of the candidate, and for its leadership if it has won."""
    server = trial.server
    await trial.until(lambda: _unasked(trial, "VOTE_REQUEST") if server.role == "candidate" else None)
    rule = "MEMBERS-3" if configuration(server.log).outgoing else "VOTE-6"
    debt = rule, f"AppendEntries of a leader with the votes {names(server.votes)}"
    await trial.until(lambda: debt if server.role == "candidate" and server.has_won else None)
    if (leadership := trial.leadership) is not None:
        debt = "LEADER-2", "its no-op, also for the learner"
        await trial.until(lambda: debt if len(server.log) < leadership.first else None)


async def campaign(trial: Trial, dice: Dice) -> None:
    """The leader tells the node to campaign."""
    await _timeout_now(trial, await _prepare(trial, dice, must_win=False), trial.server.term)


async def stray_timeout_now(trial: Trial, dice: Dice) -> None:
    """TIMEOUT_NOW comes from the leader in other terms, and from a server that does not lead."""
    server = trial.server
    if dice.chance("follows", 0.6):
        await following.replicate(trial, dice)
    for peer in [peer for peer in trial.peers if peer.server == server.leader] + [
        dice.pick("sender", *trial.peers)
    ]:
        for offset in (-1, 1) if peer.server == server.leader else (-1, 0, 1):
            if not server.may_start_election:
                server.events.append("stray TIMEOUT_NOW")
                trial.tell(f"{peer.node_id} sends TIMEOUT_NOW term={server.term + offset}")
                server.on_timeout_now(peer.server, server.term + offset)
                peer.raft.send(message("TIMEOUT_NOW", peer.node_id, term=server.term + offset))
                await trial.fence(peer.raft)


def _void_grant(trial: Trial, dice: Dice, request: Received, peer: Peer) -> str:
    """Sends a grant that must not count, and returns the rule that says so."""
    kind, term, seq = request.kind.replace("REQUEST", "RESPONSE"), request["term"], request["seq"]
    fields = {"term": term, "request_term": term, "seq": seq, "vote_granted": True}
    flaw = dice.pick("flaw", "an earlier term", "an earlier seq", "the other kind")
    if flaw == "an earlier term":
        fields |= {"term": term - dice.pick("own term", 0, 1), "request_term": term - 1}
    elif flaw == "an earlier seq":
        fields["seq"] = seq - 1 if seq else 2**40
    else:
        kind = "VOTE_RESPONSE" if kind.startswith("PRE") else "PRE_VOTE_RESPONSE"
    trial.tell(f"{peer.node_id} sends a grant for {flaw}")
    trial.server.events.append("void grant")
    trial.stage.way_to(peer).send(message(kind, peer.node_id, **fields))
    return "PREVOTE-1" if flaw == "the other kind" else "TERM-3"


async def ballot(trial: Trial, dice: Dice) -> None:
    """Some peers answer the candidate: they grant, also twice or too late, deny, or have no vote."""
    server = trial.server
    is_late = server.role == "follower" and server.leader not in (None, server.me)
    if server.role != "candidate" and not (is_late and _requests(trial, "VOTE_REQUEST")):
        await campaign(trial, dice)
    requests = _requests(trial, "VOTE_REQUEST")
    if not requests or server.role == "leader":
        return
    request = next(iter(requests.values()))
    server.events.append("ballot")
    peers = some_quorum(trial, dice, almost=True) if dice.chance("almost", 0.5) else []
    peers += dice.shuffled("voters", [*trial.peers, *trial.peers, trial.witness])[: dice.number("more", 1, 3)]
    for number, peer in enumerate(peers):
        answer = dice.part(number).weighted("ballot", grant=6, deny=1.5, void=2)
        if answer == "void":
            server.causes.victory = _void_grant(trial, dice.part(number), request, peer)
        else:
            is_granted = answer == "grant" and trial.world.is_complete(server.log)
            _answer_candidate(trial, peer, request, is_granted=is_granted)
        await trial.fence(trial.stage.way_to(peer))
        await _candidacy(trial)
        if trial.leadership is not None:
            return
        await trial.inspect()


def _answer_candidate(trial: Trial, peer: Peer, request: Received, *, is_granted: bool) -> None:
    trial.tell(f"{peer.node_id} {'grants' if is_granted else 'denies'} its vote in term {request['term']}")
    if is_granted:
        trial.server.on_vote(peer.server)
    terms = {"term": request["term"], "request_term": request["term"]}
    answer = message("VOTE_RESPONSE", peer.node_id, **terms, seq=request["seq"], vote_granted=is_granted)
    trial.stage.way_to(peer).send(answer)


async def win(trial: Trial, dice: Dice) -> None:
    """Makes the node a leader, with just enough votes."""
    server, began = trial.server, time.monotonic()
    while True:
        present = {server.me, *(peer.server for peer in trial.peers)}
        can_win = trial.world.is_complete(server.log) and is_quorum(configuration(server.log), present)
        if server.role != "candidate" or not can_win:
            peer = await _prepare(trial, dice, must_win=True)
            if not trial.stage.is_hasty or dice.chance("told", 0.5):
                await _timeout_now(trial, peer, server.term)
            while server.role == "follower":
                await _round(trial)
                await _grant_pre_votes(trial, some_quorum(trial, dice))
                if server.role == "follower":
                    await trial.wait_for(("PREVOTE-1", "an election after the pre-votes of a quorum"), began)
        requests = _requests(trial, "VOTE_REQUEST")
        for peer in some_quorum(trial, dice) if server.role == "candidate" and requests else ():
            _answer_candidate(trial, peer, next(iter(requests.values())), is_granted=True)
        await _candidacy(trial)
        if trial.leadership is not None:
            return
        await trial.wait_for(("VOTE-6", "a leader after the votes of a quorum"), began)


async def _round(trial: Trial) -> None:
    """Waits until the node has asked all voters for their pre-votes."""
    server = trial.server

    def debt() -> Debt:
        if server.pre_vote_round is not None:
            return _unasked(trial, "PRE_VOTE_REQUEST", server.pre_vote_round)
        return "ELECT-1" if server.me in configuration(server.log).voters else "MEMBERS-5", "a pre-vote"

    await trial.until(debt)


async def _grant_pre_votes(trial: Trial, peers: Sequence[Peer], request: Received | None = None) -> None:
    """These peers grant this request, or that of the current round."""
    server, term = trial.server, trial.server.term
    seq = server.pre_vote_round if request is None else request["seq"]
    assert seq is not None, "the node has asked"
    trial.tell(f"{names([peer.server for peer in peers])} grant their pre-votes for seq={seq}")
    for peer in peers:
        server.on_pre_vote(peer.server, seq)
        grant = message(
            "PRE_VOTE_RESPONSE", peer.node_id, term=term, request_term=term, seq=seq, vote_granted=True
        )
        trial.stage.way_to(peer).send(grant)
    await trial.fence()
    if server.term > term:
        await _candidacy(trial)
    elif request is None and server.may_start_election:  # the node has begun the next round
        await trial.until(lambda: ("PREVOTE-1", "an election") if server.pre_vote_round == seq else None)


async def _hurry(trial: Trial) -> bool:
    """Gives the node a short election timeout. Returns whether it is a follower that must campaign."""
    if not trial.stage.is_hasty:
        await crashing.restart_hasty(trial, Dice(trial.plan.seed, "hurry"))
    await trial.calm_down()
    server = trial.server
    return (
        trial.stage.is_hasty and server.role != "leader" and server.may_campaign() is True and _can_ask(trial)
    )


def _can_ask(trial: Trial) -> bool:
    """Whether a server that decides is there. All may have lost their disks."""
    return not deciding(configuration(trial.server.log)).isdisjoint(peer.server for peer in trial.peers)


async def straw_poll(trial: Trial, dice: Dice) -> None:
    """Peers answer pre-vote requests: too few of them, for an earlier round, or with a void grant."""
    if not await _hurry(trial):
        return
    earlier = [*_requests(trial, "PRE_VOTE_REQUEST").values()]
    await _round(trial)
    server = trial.server
    request = next(iter(_requests(trial, "PRE_VOTE_REQUEST", server.pre_vote_round).values()), None)
    if request is None:
        return
    how = dice.weighted("poll", too_few=1, spread=2, void=2, overtaken=2, earlier=1, enough=2)
    server.events.append(f"pre-votes: {how.replace('_', ' ')}")
    if how == "overtaken":
        peer, reign = await following.leader(trial, dice)
        trial.send(peer, peer.append(reign.term, (0, 0)))
        await trial.finish()
    if how == "spread":
        await _spread(trial, dice, request)
    elif how in ("too_few", "void"):
        few = [*some_quorum(trial, dice, almost=True), trial.witness]
        await _grant_pre_votes(trial, few + few[:1], request)
        for peer in trial.peers if how == "void" else ():
            server.causes.campaign = _void_grant(trial, dice, request, peer)
        await trial.fence()
    elif request["term"] == server.term:
        await _grant_pre_votes(trial, trial.peers, earlier[0] if how == "earlier" and earlier else request)


async def _spread(trial: Trial, dice: Dice, request: Received) -> None:
    """Too few peers grant this round, and others grant the next one. Together they may be a quorum."""
    server, few = trial.server, some_quorum(trial, dice, almost=True)
    if few:
        await _grant_pre_votes(trial, few, request)
        debt = "ELECT-1", "another round of pre-votes"
        await trial.until(lambda: debt if server.pre_vote_round == request["seq"] else None)
        others = [peer for peer in some_quorum(trial, dice.part("others")) if peer not in few]
        if server.pre_vote_round is not None:
            await _grant_pre_votes(trial, others[:1])


async def split_vote(trial: Trial, dice: Dice) -> None:
    """Too few peers grant their votes in one term, and another one in the next. Together they may be a
    quorum."""
    await campaign(trial, dice)
    few = some_quorum(trial, dice, almost=True)
    for voters in (few, [peer for peer in dice.shuffled("others", trial.peers) if peer not in few][:1]):
        requests = _requests(trial, "VOTE_REQUEST")
        if (
            not few
            or not requests
            or trial.server.role != "candidate"
            or not trial.world.is_complete(trial.server.log)
        ):
            return
        for peer in voters:
            _answer_candidate(trial, peer, next(iter(requests.values())), is_granted=True)
        await trial.fence()
        await _candidacy(trial)
        if voters is few:
            await campaign(trial, dice.part("again"))
    trial.server.events.append("split vote")


async def timeout(trial: Trial, dice: Dice) -> None:
    """The election timer fires: not early after a request that restarts it, and despite those that do not."""
    await _hurry(trial)
    server, election = trial.server, trial.stage.election_seconds
    if not trial.stage.is_hasty or server.role == "leader":
        return
    await trial.linger(election * dice.pick("before", 0, 0.7, 0.7, 1.3))
    step = dice.pick("restart", following.append, following.probe, following.vote, following.snapshot)
    if step is not following.snapshot or "snapshot" in trial.caps:
        await step(trial, dice)
    await trial.finish()
    await trial.fence()
    seen, restarted, began = len(trial.asked), trial.timer[0], time.monotonic()
    trial.tell("the leader is silent")

    def rounds() -> list[tuple[Received, float]]:
        return [(received, at) for received, at in trial.asked[seen:] if received.kind == "PRE_VOTE_REQUEST"]

    present = _can_ask(trial)
    if server.may_campaign() is not True or not present:
        await trial.linger(2.2 * election, rounds)
    while server.may_campaign() and present and not rounds():
        is_noisy = await _noise(trial, dice)
        await trial.wait_for(("ELECT-2" if is_noisy else "ELECT-1", "a pre-vote after its timeout"), began)
        await trial.linger(election / 3, rounds)
    for received, at in rounds()[:1]:
        with judging(received):
            require(server.may_campaign() is not False, "MEMBERS-5", "no campaign, because it has no vote")
            expected = f"no pre-vote for {election:.3f} s after the timer restarted, not {at - restarted:.3f} s"
            require(at - restarted >= 0.9 * election, "ELECT-2", expected)
            server.check_candidacy(received.message)
        server.events.append("election timeout")


async def _noise(trial: Trial, dice: Dice) -> bool:
    """Perhaps sends a request that does not restart the timer (ELECT-2)."""
    peer, server = dice.pick("noisy peer", *trial.peers), trial.server
    best = len(server.log), server.log[-1].term
    request = dice.pick(
        "noise",
        None,
        peer.append(server.term - 1, (0, 0)),
        peer.request_vote(server.term, (1, 1), server.origin),
        peer.request_vote(server.term + 1, (1, 1), server.origin),
        peer.request_vote(server.term, best, server.origin, pre=True),
    )
    if request is not None:
        trial.send(peer, request)
        await trial.finish()
    return request is not None


async def higher_term(trial: Trial, dice: Dice) -> None:
    """An answer to one of the node's requests, perhaps an old one, has a higher term (TERM-1)."""
    await trial.calm_down()
    asked = [it for it, _ in trial.asked if it.kind != "TIMEOUT_NOW" and trial.stage.is_ours(it.connection)]
    if not asked:
        return
    latest = {it.kind: it for it in asked}  # so that rare kinds are answered, too
    received = dice.pick(
        "request", *latest.values(), *latest.values(), dice.pick("recent", *asked[-8:]), asked[0]
    )
    peer, term = trial.sender(received), trial.server.term + dice.pick("by", 1, 1, 3)
    refusal: dict[str, object] = {"vote_granted": False}
    if received.kind == "APPEND_ENTRIES_REQ":
        refusal = {"success": False, "match_index": 0}
    elif received.kind == "INSTALL_SNAPSHOT_REQ":
        refusal = {"last_included_index": received["last_included_index"], "offset": 0, "installed": False}
    trial.tell(f"{peer.node_id} refuses {received.kind} of term {received['term']}, and has term {term}")
    peer.answer(received, term=term, **refusal)
    trial.see_term(term)
    trial.server.events.append("higher term in an answer")
    await trial.fence(received.connection)
