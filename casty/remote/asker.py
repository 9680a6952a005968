"""`RemoteAsker` stands for the caller of an ask that has arrived from another node or a client."""

from casty.actor import Progress
from casty.base.exceptions import EXIT_EXCEPTIONS, raise_from_loop, text_of
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.errors import (
    ApplicationError,
    CastyError,
    MessageTooLargeError,
    SerializationError,
)
from casty.network.connection import Connection
from casty.remote.ask_errors import encode_effect, encode_error
from casty.remote.reply_order import ReplyOrder
from casty.serialization.application_errors import text_only, text_only_warning
from casty.serialization.expansion import plain_form
from casty.wire.messages import (
    AskResponse,
)
from casty.wire.plain_frames import plain_frames

logger = logger_of(__name__)

TEXT_MAX = 10_000
"""Maximum length of the error text in an ASK_RES frame, in characters. It is enough for a traceback."""

TYPE_NAME_MAX = 255


class RemoteAsker:
    """Sends the reply or error for an incoming ask back to the calling node (spec MSG-3)."""

    __slots__ = (
        "_deadline",
        "_node",
        "_order",
        "actor",
        "connection",
        "is_answered",
        "message_type",
        "number",
        "progress",
    )

    def __init__(
        self,
        order: ReplyOrder,
        connection: Connection,
        number: int,
        actor: str,
        message_type: type,
        deadline: float | None,
    ) -> None:
        self._order = order
        self._node = order.node
        self.connection = connection
        self.number = number
        self.actor = actor
        self.message_type = message_type
        self.progress: Progress = "still queued"
        self._deadline = deadline
        self.is_answered = False

    @property
    def seconds_left(self) -> float | None:
        """How long the caller will still wait, or None if it has no timeout."""
        return None if self._deadline is None else self._deadline - self._node.loop.time()

    def done(self) -> bool:
        return (
            self.is_answered
            or self.connection.out.is_closed
            or (self._deadline is not None and self._node.loop.time() >= self._deadline)
        )

    def reply(self, value: object) -> None:
        self.is_answered = True
        if self.connection.quota.asks:
            self.connection.quota.end_ask(self)
        wire = self._node.wire
        try:
            frame = wire.encode_reply(self.number, value)
            if not self.connection.reads_tables:
                frame = plain_frames(frame, wire.frame_bytes_max)
        except BaseException as problem:  # the value's class may run its own code while it is encoded
            frame = wire.encode(self._unsendable(value, problem))
            if isinstance(problem, EXIT_EXCEPTIONS):
                raise_from_loop(problem)
        self._order.send(self.connection, frame, self.actor)

    def fail(self, error: CastyError | ApplicationError) -> None:
        self.is_answered = True
        self.connection.quota.end_ask(self)
        wire = self._node.wire
        if isinstance(error, CastyError):
            response = _failure(self.number, *encode_error(error))
            frame = wire.encode(response._replace(effect=encode_effect(error)))
            self._order.send(self.connection, frame, self.actor)
            return
        kind = type(error).__name__
        try:
            frame = self._rejection(kind, error)
        except (SerializationError, MessageTooLargeError) as problem:
            warning = text_only_warning(f"actor {self.actor}", error, problem)
            log = LimitedLogger(logger, self._node.log_limiter)
            log.warning(warning, key=("rejection", type(error)), actor=self.actor)
            frame = self._rejection(kind, text_only(error))
        self._order.send(self.connection, frame, self.actor)

    def _rejection(self, kind: str, error: ApplicationError) -> bytes:
        """Encode the response frame for an application error whose class is named `kind` (spec VALUE-9)."""
        wire = self._node.wire
        response = _failure(self.number, "ACTOR_FAILED", kind, text_of(error))
        data = wire.values.encode(error, is_reply=True)
        return wire.encode(response._replace(error=data if self.connection.reads_tables else plain_form(data)))

    def _unsendable(self, value: object, problem: BaseException) -> AskResponse:
        """Log that a reply cannot be encoded, and build the error response to send instead (spec MSG-8)."""
        is_expected = isinstance(problem, (SerializationError, MessageTooLargeError))
        if is_expected:
            what = text_of(problem)
        else:
            what = f"it raised {text_of(problem, repr)}"
        asked = self.message_type.__qualname__
        kind = type(value).__qualname__
        asker = self.connection.node_id
        who = f"actor {self.actor} on node {self._node.known_as} replied to {asked} of node {asker}"
        about = ("reply", asker, self.actor, type(problem))
        text = f"{who} with a {kind} that cannot be sent: {what}"
        LimitedLogger(logger, self._node.log_limiter).error(text, key=about, actor=self.actor, peer=asker)
        code = "REPLY_TOO_LARGE" if isinstance(problem, MessageTooLargeError) else "BAD_REPLY"
        error_type = type(problem).__name__ if is_expected else "SerializationError"
        return _failure(self.number, code, error_type, f"the reply cannot be sent: {what}")


def _failure(number: int, code: str, kind: str, text: str) -> AskResponse:
    """Build the response to a failed ask, truncating its text to fit in a frame."""
    return AskResponse(number, code=code, error_type=kind[:TYPE_NAME_MAX], text=text[:TEXT_MAX])
