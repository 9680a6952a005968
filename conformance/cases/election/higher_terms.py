"""The case for what a server gives up when it adopts a higher term, in each role and from each message."""

import asyncio
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from conformance.case import case
from conformance.harness.connection import Received
from conformance.harness.env import CaseEnv
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import LATER_TERM, ScriptedCluster, entries
from conformance.harness.setup import ELECTION, VOTE
from conformance.outcome import ExpectationFailed

ELECTION_MS: Final = 120
"""The node's election timeout. It is short, because the case waits for it to expire about 25 times."""
ATTEMPTS: Final = 5
"""How often a combination is tried if the node's election timer ends its role before the message arrives."""
BEYOND_THE_LOG: Final = 1000
"""An index that the node's log does not reach, although it grows whenever the node leads."""
OUTDATED: Final = (1, 1)
"""The last entry of a candidate whose log is less up to date than the node's."""


class Role(StrEnum):
    """The node's role when the higher term arrives. The roles that are most dangerous to keep come first."""

    LEADER = "leader"
    CANDIDATE = "candidate"
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"


AWAITED_REQUESTS: Final = {
    Role.LEADER: "APPEND_ENTRIES_REQ",
    Role.CANDIDATE: "VOTE_REQUEST",
    Role.PRE_CANDIDATE: "PRE_VOTE_REQUEST",
}
"""The kind of request for whose responses each role waits."""


@dataclass(frozen=True, slots=True)
class Request:
    """A peer's request that carries the higher term."""

    description: str
    kind: str
    is_acceptable: bool


@dataclass(frozen=True, slots=True)
class Response:
    """A peer's refusal that carries the higher term. It is late if the node no longer waits for it."""

    description: str
    request_kind: str
    is_late: bool


OUTDATED_CANDIDATE: Final = Request("an outdated vote request", "VOTE_REQUEST", is_acceptable=False)
ELIGIBLE_CANDIDATE: Final = Request("an up-to-date vote request", "VOTE_REQUEST", is_acceptable=True)
MESSAGES: Final = (
    OUTDATED_CANDIDATE,
    ELIGIBLE_CANDIDATE,
    Request("an AppendEntries that leaves a gap", "APPEND_ENTRIES_REQ", is_acceptable=False),
    Request("a heartbeat", "APPEND_ENTRIES_REQ", is_acceptable=True),
    Response("a denied pre-vote", "PRE_VOTE_REQUEST", is_late=False),
    Response("a denied vote", "VOTE_REQUEST", is_late=False),
    Response("a rejection of its AppendEntries", "APPEND_ENTRIES_REQ", is_late=False),
    Response("a late denial of a pre-vote", "PRE_VOTE_REQUEST", is_late=True),
    Response("a late denial of a vote", "VOTE_REQUEST", is_late=True),
    Response("a late rejection of its AppendEntries", "APPEND_ENTRIES_REQ", is_late=True),
)


@case("E-61", "TERM-1", "VOTE-3", "VOTE-6", takes=7)
async def higher_term_ends_the_role_and_the_vote(env: CaseEnv) -> None:
    """A server that adopts a higher term gives up its role and its vote, whichever message carried the term.

    given: n1, one of five members, is in turn a leader, a candidate that lacks one vote, a follower that voted
        for n5, and a pre-candidate
    when: n4 sends a higher term in each kind of request and response, including requests that n1 must refuse
        and late responses. If n1 adopts the term, the missing vote arrives late, and others ask for its vote
    expect: n1 neither leads nor campaigns in that term. It denies n5, whose log is now outdated. Unless it has
        followed n4 or voted for it, it grants its vote to n3
    why: a server that keeps its role can lead a term that it has not won. One that keeps its vote blocks an
        election, or repeats the vote for a candidate that lacks committed entries
    hint: compare the terms in one place, before you handle any message. Whenever you adopt a term, also become
        a follower and clear voted_for
    """
    scripted = await env.scripted(5)
    await scripted.follow(scripted.peers[0], entries(1))
    await scripted.restart_eager(election_ms=ELECTION_MS)
    script = _Script(env, scripted)
    for role in Role:
        for message in MESSAGES:
            if not script.can_occur(role, message):
                continue
            for _ in range(ATTEMPTS):
                if await script.play(role, message):
                    break
            else:
                env.require(False, f"n1 did not stay a {role} until {message.description} arrived")


class _Script:
    """The steps of E-61 for one running node.

    n2 and n3 elect the node. n4 brings the higher terms, and answers nothing else, so that it always has a
    request left to answer late. n5 is the candidate for which the node has voted as a follower.
    """

    def __init__(self, env: CaseEnv, scripted: ScriptedCluster) -> None:
        self.env = env
        self.scripted = scripted
        self.n2, self.n3, self.n4, self.n5 = scripted.peers
        self.heartbeat_seconds = scripted.node.launch.heartbeat_ms / 1000
        self.refused: list[Received] = []
        """The node's requests that n4 has answered."""

    def can_occur(self, role: Role, message: Request | Response) -> bool:
        """Return whether this node can have the role, and get the message in it."""
        uses_pre_votes = bool(_requests(self.n4, "PRE_VOTE_REQUEST"))
        if role is Role.PRE_CANDIDATE and not uses_pre_votes:
            return False
        if isinstance(message, Request):
            return True
        if message.is_late:
            return uses_pre_votes or message.request_kind != "PRE_VOTE_REQUEST"
        return message.request_kind == AWAITED_REQUESTS.get(role)

    async def play(self, role: Role, message: Request | Response) -> bool:
        """Test one role with one message, and return whether the node had that role when the message came."""
        missing_vote = await self._enter(role)
        old_term = self.scripted.term
        term = self.scripted.term = old_term + LATER_TERM
        vote = None
        if isinstance(message, Request):
            response = await self._send_request(message, term)
            if message is ELIGIBLE_CANDIDATE:
                vote = response
        elif not await self._send_response(message, role, old_term, term):
            return False
        if not await self._has_adopted(term):
            # To ignore a term is safe, and is the subject of other cases, such as E-19.
            self.env.notes.append(f"as a {role}, n1 did not adopt the term of {message.description}")
            return True
        event = f"it was a {role} in term {old_term}, and adopted term {term} from {message.description}"
        # The role comes first, because granting a vote would make the node a follower after all.
        if role is not Role.FOLLOWER:
            await self._expect_no_leadership(missing_vote, term, event)
        await self._expect_no_repeated_vote(term, event)
        # After any other request, the node has used its vote, or knows the leader of the term (VOTE-5).
        if isinstance(message, Response) or message is OUTDATED_CANDIDATE:
            vote = await self._request_vote(self.n3, term)
        self._expect_no_campaign(role, term, event)
        if vote is not None and vote["term"] == term and not vote["vote_granted"]:
            expected = f"a vote for the first eligible candidate, because {event} (TERM-1)"
            raise _failure(vote, expected, "a denial", "vote_granted")
        return role is Role.PRE_CANDIDATE or not self._has_timed_out(old_term, term)

    async def _enter(self, role: Role) -> Received | None:
        """Give the node the role in a new term, which becomes `scripted.term`.

        Returns:
            For a candidate or pre-candidate, its unanswered request to n3, whose grant would complete a quorum.
        """
        scripted = self.scripted
        scripted.term += LATER_TERM
        with self.env.setup.step(VOTE):
            (await self._request_vote(self.n5, scripted.term)).expect(vote_granted=True)
        if role is Role.FOLLOWER:
            return None
        with self.env.setup.step(ELECTION):
            if role is Role.PRE_CANDIDATE:
                asked = {
                    peer.node_id: await peer.requests.receive("PRE_VOTE_REQUEST", term=scripted.term)
                    for peer in (self.n2, self.n3)
                }
            else:
                asked = await scripted.campaign(self.n2, self.n3)
            self.n2.grant(asked["n2"])
            if role is not Role.LEADER:
                await asked["n2"].connection.ping()
                return asked["n3"]
            self.n3.grant(asked["n3"])
            await scripted.elect(self.n2, self.n3)
            return None

    async def _request_vote(self, peer: Peer, term: int, *, is_up_to_date: bool = True) -> Received:
        last = (BEYOND_THE_LOG, term - 1) if is_up_to_date else OUTDATED
        return await peer.ask(peer.request_vote(term, last, self.scripted.members))

    async def _send_request(self, request: Request, term: int) -> Received:
        """Send n4's request in the higher `term`, and return the node's response."""
        if request.kind == "VOTE_REQUEST":
            return await self._request_vote(self.n4, term, is_up_to_date=request.is_acceptable)
        previous = (1, 1) if request.is_acceptable else (BEYOND_THE_LOG, term - 1)
        return await self.n4.ask(self.n4.append(term, previous))

    async def _send_response(self, response: Response, role: Role, old_term: int, term: int) -> bool:
        """Let n4 refuse a request with the higher `term`, and return whether it had a suitable request."""
        kind = response.request_kind
        if response.is_late:
            unanswered = [each for each in _requests(self.n4, kind) if each not in self.refused]
            if kind == AWAITED_REQUESTS.get(role):
                unanswered = [each for each in unanswered if each["term"] < old_term]
            if not unanswered:
                return False
            request = unanswered[-1]
        else:
            request = await self.n4.requests.receive(
                kind, where=lambda each: each["term"] >= old_term, that=f"has a term of at least {old_term}"
            )
        self.refused.append(request)
        if kind == "APPEND_ENTRIES_REQ":
            self.n4.answer(request, term=term, success=False, match_index=0)
        else:
            self.n4.answer(request, term=term, vote_granted=False)
        await request.connection.ping()
        return True

    async def _has_adopted(self, term: int) -> bool:
        """Return whether the node has reached `term`, as its rejection of a deposed leader shows."""
        for delay in (0, self.heartbeat_seconds):  # Another thread may still be handling the message.
            await asyncio.sleep(delay)
            if (await self.n2.ask(self.n2.append(1, (1, 1))))["term"] >= term:
                return True
        return False

    async def _expect_no_leadership(self, missing_vote: Received | None, term: int, event: str) -> None:
        """Require that the node does not lead `term`, in which it gets at most the vote of n3."""
        if missing_vote is not None:
            self.n3.grant(missing_vote)
        await asyncio.sleep(2 * self.heartbeat_seconds)
        # A candidate that retries its request in the new term may add this vote to the old one of n2.
        for request in _requests(self.n3, "VOTE_REQUEST"):
            if request["term"] == term:
                self.n3.grant(request)
        await self.n3.requests.all[-1].connection.ping()
        for request in _requests(self.n3, "APPEND_ENTRIES_REQ"):
            if request["term"] == term:
                expected = f"n1 not to lead a term that it has not won: {event} (TERM-1, VOTE-6)"
                raise _failure(request, expected, f"AppendEntries in term {term}", "term")

    async def _expect_no_repeated_vote(self, term: int, event: str) -> None:
        """Require that n5's vote from an earlier term does not spare it the comparison of logs."""
        answer = await self._request_vote(self.n5, term, is_up_to_date=False)
        if answer["vote_granted"]:
            expected = f"n1 to deny its earlier candidate, whose log is outdated: {event} (VOTE-3)"
            raise _failure(answer, expected, "a vote for n5", "vote_granted")

    def _expect_no_campaign(self, role: Role, term: int, event: str) -> None:
        """Require that the node has not continued its old campaign, which is not unsafe in itself."""
        # Nobody has granted a pre-vote in `term`, so only the old ones can have started the next election.
        needs_pre_votes = role is Role.PRE_CANDIDATE and self.scripted.requires_pre_vote
        for request in _requests(self.n3, "VOTE_REQUEST"):
            if request["term"] == term or (needs_pre_votes and request["term"] > term):
                expected = f"n1 to give up its campaign, because {event} (TERM-1)"
                raise _failure(request, expected, f"a vote request in term {request['term']}", "term")

    def _has_timed_out(self, old_term: int, term: int) -> bool:
        """Return whether the node began another campaign in `old_term`, before it adopted `term`."""
        if any(old_term <= each["term"] < term for each in _requests(self.n2, "PRE_VOTE_REQUEST")):
            return True
        return any(old_term < each["term"] < term for each in _requests(self.n2, "VOTE_REQUEST"))


def _failure(received: Received, expected: str, got: str, field: str) -> ExpectationFailed:
    """Build a failure that no timing can excuse. With so short a timeout, the suite often counts as stalled."""
    failure = received.failure(expected, got, field)
    failure.is_safety_violation = True
    return failure


def _requests(peer: Peer, kind: str) -> list[Received]:
    """Return all requests of one kind that the node has sent to `peer`, oldest first."""
    return [each for each in peer.requests.all if each.kind == kind]
