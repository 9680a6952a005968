"""Term and role transitions shared by elections and replication."""

from casty.raft.events import Outcome, Result, Role
from casty.raft.notices import Following
from casty.raft.read_index import drop_reads
from casty.raft.state import State
from casty.raft.types import ConnectionHandle, Millis, ServerId, Term


def restart_election_timer(state: State) -> None:
    """Draw a new election timeout, uniformly from [election, 2 × election] (spec ELECT-1).

    With equal timeouts, servers could campaign at the same moment and split the vote again and again (paper
    §5.2).
    """
    election = state.options.election_ms
    state.election_deadline = Millis(state.now + state.random.randint(election, 2 * election))


def adopt_term(state: State, term: Term) -> None:
    """Advance to a higher term, as a follower that has not voted in it (spec TERM-1)."""
    state.set_hard(term, None)
    state.leader = None  # or this term's leader would be refused as a second one
    step_down(state)


def step_down(state: State) -> None:
    """Become a follower in the same term, keeping the vote and the known leader (spec VOTE-2, VOTE-5).

    Only a new term frees the vote. Clearing it here would let a former candidate vote twice in one term.
    """
    was_leader = state.role is Role.LEADER
    state.role = Role.FOLLOWER
    state.vote_round = None
    if was_leader:
        drop_leadership(state)
        restart_election_timer(state)


def drop_leadership(state: State) -> None:
    """Discard the leader's state and resolve its pending requests.

    Entries that were already proposed may still be committed by the next leader.
    """
    leadership = state.leadership
    state.leadership = None
    assert leadership is not None, "a leader has a leadership"
    uncertain = Outcome(None, Result.UNCERTAIN, "this server is no longer the leader")
    if leadership.change is not None:
        state.out.outcomes.append(uncertain._replace(key=leadership.change.key))
    if leadership.transfer is not None:
        has_successor = leadership.transfer.has_sent_timeout_now and state.term > leadership.term
        outcome = Outcome(None, Result.DONE) if has_successor else uncertain
        state.out.outcomes.append(outcome._replace(key=leadership.transfer.key))
    drop_reads(state, leadership)
    # The next leader may put other entries at these indexes. If the proposals stayed here, committing those
    # entries would report success for commands that were never applied.
    uncommitted = [index for index in state.proposals if index > state.commit_index]
    state.out.uncertain_proposals.extend(state.proposals.pop(index) for index in uncommitted)


def follow(state: State, leader: ServerId) -> None:
    """Record contact from the leader of the current term (spec VOTE-7, ELECT-2)."""
    if state.role is not Role.FOLLOWER:
        step_down(state)
    if state.leader != leader:
        state.leader = leader
        state.notice(Following(leader, state.term))
    state.leader_contact = state.now
    if state.election_deadline is not None:
        restart_election_timer(state)


def has_leader_contact(state: State) -> bool:
    """Return whether this server has heard from a leader within the minimum election timeout."""
    return state.leader_contact is not None and state.now - state.leader_contact < state.options.election_ms


def on_leader_claim(state: State, sender: ServerId, via: ConnectionHandle) -> None:
    """Follow `sender` as the leader of the current term, unless the term has another one (spec APPEND-10).

    Two leaders in one term mean that some server is broken. The log compares only indexes and terms, so it
    could not tell their entries apart. The second one gets an error, and `state.leader` does not change.
    """
    if state.configurations is None and not has_leader_contact(state):
        state.leader = None  # the previous leader may belong to another cluster (spec MEMBERS-14)
    if state.leader not in (None, sender):
        text = f"{sender} claims to lead term {state.term}, whose leader is {state.leader}"
        state.refuse(sender, via, "TWO_LEADERS", "APPEND-10", text)
        return
    follow(state, sender)
