"""Gives a forked child, which is not a node, the default handlers of the signals that Casty handles.

`casty node` imports this module before it installs its handlers, so it must import nothing slow.
"""

import _thread
import os
import signal
import sys


class ParentOnlyHandler:
    """Base class of the signal handlers that a forked child does not keep."""


if sys.platform != "win32":

    class _ForkHooks(_thread._local):  # pyright: ignore[reportPrivateUsage]  # `threading` is slow to import
        """Restores the default handlers in a forked child.

        Python discards the signals that a child catches just after the fork. SIGTERM is therefore blocked until
        the default is restored, or a child that is terminated at once would keep running.
        """

        _must_unblock = False

        def before(self) -> None:
            if isinstance(signal.getsignal(signal.SIGTERM), ParentOnlyHandler):
                already_blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # noqa: TID251
                self._must_unblock = signal.SIGTERM not in already_blocked

        def after_in_child(self) -> None:
            if isinstance(signal.getsignal(signal.SIGTERM), ParentOnlyHandler):
                signal.signal(signal.SIGTERM, signal.SIG_DFL)  # noqa: TID251
            if isinstance(signal.getsignal(signal.SIGINT), ParentOnlyHandler):
                signal.signal(signal.SIGINT, signal.default_int_handler)  # noqa: TID251
            self.unblock()

        def unblock(self) -> None:
            if self._must_unblock:
                self._must_unblock = False
                signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])  # noqa: TID251

    _hooks = _ForkHooks()
    os.register_at_fork(  # noqa: TID251
        before=_hooks.before, after_in_parent=_hooks.unblock, after_in_child=_hooks.after_in_child
    )
