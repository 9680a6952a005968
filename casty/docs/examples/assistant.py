"""The assistant's actor and jobs. Each conversation calls a model and notifies its tenant by webhook.

| Requirement | How the example meets it |
|---|---|
| One tenant's backlog must not block the others | `key=tenant` and `concurrency_per_key` |
| Stay within the provider's quota | `rate_limit`, and `casty.Retry` for a `Retry-After` header |
| Stream the answer | `report_progress` in the handler, and `observe` in the web server |
| Stop an answer | `cancel(interrupt=True)` |
| Resume after a crash | Heartbeats and `last_progress` |
| Deliver webhooks in order | `concurrency_per_key = 1` and `heartbeat_timeout = None` |

What to try:

- Ask for a "story" and reload the page. The answer keeps streaming. Click "Stop" to close the connection to
  the provider and keep the text so far.
- Ask "Are you busy?". The provider responds with HTTP 429 and `Retry-After: 2`, so the answer starts two
  seconds later.
- Click "Queue 20 conversations" for Acme, then send a prompt as each tenant. Acme waits behind its own
  backlog, while Globex gets an answer right away.
- Watch the webhooks. The endpoint rejects one request in five, and that tenant's later events wait until the
  retry succeeds.
- During a story, kill the server with `kill -9` and start it again. The story resumes where it left off after
  15 to 20 seconds, once Casty has missed the old worker's heartbeats. If you stop the server with Ctrl+C
  instead, it resumes right after the restart.

A real service would authenticate its tenants instead of trusting the URL, sign its webhooks, and send earlier
turns to the model. It would also cap the length of an answer, because a progress value is limited to 64 KiB.
If your provider cannot continue from a prefix, start each attempt with an empty answer.
"""

from dataclasses import dataclass, replace
from typing import Literal

import casty

VISIBLE_TURNS = 20

type Status = Literal["pending", "completed", "stopped", "failed"]


@dataclass(frozen=True)
class CallModel(casty.Job[str]):
    prompt: str

    timeout = 900  # Answers may take minutes. Heartbeats detect a dead worker much sooner.
    max_attempts = 5
    concurrency_per_key = 2  # Per tenant.
    rate_limit = 10  # Calls per second, across all tenants.


@dataclass(frozen=True)
class SendWebhook(casty.Job[None]):
    tenant: str
    conversation: str
    turn: int
    status: Status

    timeout = 10
    max_crashes = None  # Never skip an event.
    # For strict order, send one at a time and wait out the timeout of a worker that has gone silent.
    concurrency_per_key = 1
    heartbeat_timeout = None


@dataclass(frozen=True)
class Turn:
    number: int
    prompt: str
    answer: str = ""
    status: Status = "pending"


@dataclass(frozen=True)
class Prompt(casty.Request[int]):
    """Start a turn and reply with its number."""

    text: str


@dataclass(frozen=True)
class Stop:
    """Stop a turn. The number keeps a delayed request from stopping the next one."""

    turn: int


@dataclass(frozen=True)
class Transcript(casty.Query[list[Turn]]):
    """List the latest turns, oldest first, including the answer in progress."""


class Busy(casty.ApplicationError):
    pass


type Message = Prompt | Stop | Transcript | casty.Done[CallModel] | casty.Failed[CallModel]


class Conversation(casty.ReplicatedActor[Message]):
    """A conversation, addressed as `conversation/TENANT/NAME`."""

    def __init__(self) -> None:
        self.turns = casty.Table[int, Turn]()
        self.call: casty.JobHandle | None = None
        self.is_stopping = False

    async def receive(self, msg: Message, ctx: casty.ReplicatedContext[Message]) -> None:
        match msg:
            case Prompt(text):
                if self.call is not None:
                    raise Busy("an answer is in progress; wait for it or stop it")
                tenant, _ = ctx.key.split("/")
                self.call = ctx.enqueue(CallModel(text), key=tenant)
                turn = Turn(len(self.turns) + 1, text)
                self.save_and_notify(turn, ctx)
                ctx.reply(turn.number, to=msg)
            case Stop(number):
                if self.call is not None and number == len(self.turns):
                    self.call.cancel(interrupt=True)
                    self.is_stopping = True
            case casty.Done(job):
                self.finish("completed", msg.result_of(job), ctx)
            case casty.Failed() if self.is_stopping:
                self.finish("stopped", self.partial_answer(), ctx)
            case casty.Failed():
                self.finish("failed", self.partial_answer(), ctx)
            case Transcript():
                first = len(self.turns) - VISIBLE_TURNS + 1
                turns = [turn for _, turn in self.turns.range(first)]
                if self.call is not None:
                    turns[-1] = replace(turns[-1], answer=self.partial_answer())
                ctx.reply(turns, to=msg)

    def partial_answer(self) -> str:
        assert self.call is not None
        return self.call.progress(str) or ""

    def finish(self, status: Status, answer: str, ctx: casty.ReplicatedContext[Message]) -> None:
        turn = self.turns[len(self.turns)]
        self.save_and_notify(replace(turn, status=status, answer=answer), ctx)
        self.call = None
        self.is_stopping = False

    def save_and_notify(self, turn: Turn, ctx: casty.ReplicatedContext[Message]) -> None:
        self.turns[turn.number] = turn
        tenant, name = ctx.key.split("/")
        ctx.enqueue(SendWebhook(tenant, name, turn.number, turn.status), key=tenant)


def setup(system: casty.DistributedActorSystem) -> None:
    system.replicate("conversation", Conversation)
