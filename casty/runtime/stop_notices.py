"""Makes `on_terminated` and `on_child_stopped` follow the last messages of the actor that stopped (ACTOR-47).

The hook waits only behind that actor's own messages. Behind the whole mailbox, it would let a router send its
backlog to a dead worker. Even so, some messages may lie in between. The first call to the stopped actor
therefore moves its messages, and so the hook, to the front.
"""

from collections.abc import Callable

from casty.actor import ActorRef
from casty.runtime.mailbox import BoundedMailbox, Queue
from casty.runtime.senders import SenderIndex, remote_sender


def with_sender_index(new_mailbox: Callable[[], Queue]) -> Callable[[], Queue]:
    """Return a factory for mailboxes like those of `new_mailbox`, which also know their messages' senders."""

    def new() -> Queue:
        mailbox = new_mailbox()
        if not isinstance(mailbox, BoundedMailbox):
            mailbox = BoundedMailbox(None, "wait")
        mailbox.senders = SenderIndex()
        return mailbox

    return new


class StopNotices:
    """The hooks of one system's actors that wait for the messages of a stopped actor."""

    __slots__ = ("waiting",)

    def __init__(self) -> None:
        self.waiting: dict[tuple[str | None, str], dict[Callable[[], None], None]] = {}
        """The functions that hurry the hooks, by the node id and the address of the stopped actor."""

    def add(
        self, stopped: ActorRef[object], mailbox: Queue | None, notify: Callable[[], None], *, is_local: bool
    ) -> None:
        """Call `notify` once, when the messages of the actor `stopped` have left `mailbox`."""
        sender = stopped.address if is_local else remote_sender(stopped.node_id)
        if not isinstance(mailbox, BoundedMailbox) or mailbox.senders is None:
            notify()
            return
        keys = mailbox.senders.keys_of(sender)
        if not keys:
            notify()
            return
        actor = stopped.node_id, stopped.address
        is_waiting = True

        def end_wait() -> None:
            nonlocal is_waiting
            if is_waiting:
                is_waiting = False
                self._forget(actor, hurry)
                notify()

        def hurry() -> None:
            if is_local:
                for key in reversed(keys):
                    mailbox.move_to_end(key, last=False)
            else:  # the node's messages may be the very jobs that would go to the stopped actor
                end_wait()

        mailbox.senders.on_leave(next(reversed(keys)), end_wait)
        self.waiting.setdefault(actor, {})[hurry] = None

    def hurry(self, node_id: str | None, address: str) -> None:
        """Let the actors that have yet to hear of an actor's stop hear of it next, because it was called."""
        for hurry in self.waiting.pop((node_id, address), ()):
            hurry()

    def _forget(self, actor: tuple[str | None, str], hurry: Callable[[], None]) -> None:
        if actor in self.waiting:
            self.waiting[actor].pop(hurry, None)
            if not self.waiting[actor]:
                del self.waiting[actor]
