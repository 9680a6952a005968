"""Describes a cluster that makes no progress, for the report of a liveness failure (LIBRARY-7).

The text states only what the suite has observed. The suite cannot read messages, so it sees a pre-vote only as
a timeout that sends something, and it cannot tell which membership changes have taken effect.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from conformance.library.plan import Action, Plan
from conformance.library.properties import Node
from conformance.library.replies import Send
from conformance.library.transcript import TIMES_OUT, Event, Message


def describe_state(node: Node) -> str:
    """Return a phrase such as "n1 leads term 3 (log up to 7 of term 2, applied up to 4)"."""
    status = node.status
    facts: list[str] = []
    if status.vote and not status.leads:
        facts.append(f"voted for n{status.vote}")
    if status.last is None:
        facts.append(f"log ends in a snapshot at {status.first - 1}")
    elif status.log:
        term, index = status.last
        facts.append(f"log up to {index} of term {term}")
    else:
        facts.append("empty log")
    facts.append(f"applied up to {node.applied}" if node.applied > 0 else "nothing applied")
    role = "leads" if status.leads else "is in"
    return f"{node} {role} term {status.term} ({', '.join(facts)})"


def describe_recovery(
    plan: Plan, connected: Sequence[Node], transcript: Sequence[Event], start: int
) -> Iterator[str]:
    """Yield notes on the voters, the elections and the last answers of a recovery that failed.

    Args:
        plan: The steps that came before the recovery.
        connected: The nodes that were not cut off, in their final state.
        transcript: All events of the trial.
        start: The position in `transcript` at which the failed phase of the recovery began.
    """
    yield _describe_voters(plan)
    events = transcript[start:]
    latest_term = max(node.status.term for node in connected)
    leaders = [node for node in connected if node.status.leads and node.status.term == latest_term]
    if leaders:
        yield from _describe_last_answers(leaders[0], connected, transcript, start)
        return

    yield f"no connected node leads term {latest_term}. The counts below begin at event {start + 1}"
    for node in connected:
        yield _describe_campaigns(node, events)
    # A log that ends in a snapshot cannot be compared, because adapters do not report a snapshot's term.
    logs = [node.status.last for node in connected if node.status.last is not None]
    if len(logs) == len(connected):
        best = [node for node in connected if node.status.last == max(logs)]
        yield f"among the connected nodes, the most up-to-date log is on {_names(node.number for node in best)}"
        yield from _describe_last_answers(best[0], connected, transcript, start)


def _describe_voters(plan: Plan) -> str:
    """Return a note that lists the initial voters, and those of each requested membership change."""
    initial = _names(range(1, plan.size - plan.learners + 1))
    requests = [f"[{_names(step.voters)}]" for step in plan.steps if step.action is Action.CHANGE]
    if not requests:
        return f"the voters are [{initial}]"
    return f"the initial voters were [{initial}], and the suite requested {', then '.join(requests)}"


def _describe_campaigns(node: Node, events: Sequence[Event]) -> str:
    """Return a note on what `node` did at its timeouts in `events`, and who voted for it."""
    own_events = [event for event in events if event.node == node.number]
    timeouts = [event for event in own_events if event.cause == TIMES_OUT]
    receivers = {effect.to for event in timeouts for effect in event.effects if isinstance(effect, Send)}
    text = f"{node} had {_count(len(timeouts), 'timeout')}"
    if timeouts:
        text += f", at which it sent to {_names(receivers)}" if receivers else ", at which it sent nothing"

    terms = {
        event.after.term
        for event in own_events
        if event.after.vote == node.number
        and (event.before.term, event.before.vote) != (event.after.term, node.number)
    }
    if not terms:
        return f"{text}. It cast no new vote for itself"
    supporters: dict[int, set[int]] = defaultdict(set)
    for event in events:
        if event.after.vote == node.number:
            supporters[event.after.term].add(event.node)
    best_term = max(sorted(terms), key=lambda term: len(supporters[term]))
    won = terms.intersection(event.after.term for event in own_events if event.after.leads)
    return (
        f"{text}. It campaigned in {_count(len(terms), 'term')} and won {len(won)}."
        f" Its best result was in term {best_term}, with votes from {_names(supporters[best_term])}"
    )


def _describe_last_answers(
    receiver: Node, connected: Sequence[Node], transcript: Sequence[Event], start: int
) -> Iterator[str]:
    """Yield a note with each other node's last answer to `receiver`, from the position `start` on.

    An answer is a message that a node sent while it handled one from `receiver`, or in the background work that
    followed.
    """
    answers: dict[int, int] = {}
    for position, event in enumerate(transcript[start:], start):
        message = event.cause
        if event.node == receiver.number and isinstance(message, Message):
            request = transcript[message.sent_in].cause
            while isinstance(request, Message) and request.sender == message.sender:
                request = transcript[request.sent_in].cause
            if isinstance(request, Message) and request.sender == receiver.number:
                answers[message.sender] = position
    for node in connected:
        if node.number in answers:
            position = answers[node.number]
            yield f"the last answer of {node} is in event {position + 1}: {transcript[position].headline}"


def _names(numbers: Iterable[int]) -> str:
    return " ".join(f"n{number}" for number in sorted(numbers))


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
