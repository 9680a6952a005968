"""Lets the suite attach strace to its nodes without root.

With `kernel.yama.ptrace_scope=1`, Ubuntu's default, a process may trace only its descendants, and strace is a
sibling of the node. A process can make an exception for another process and that one's descendants with
`prctl(PR_SET_PTRACER)`. The exception survives `exec`, so nodes need not know about it, but children do not
inherit it. See Documentation/admin-guide/LSM/Yama.rst in the Linux sources.
"""

import ctypes
import os
import sys
from collections.abc import Callable
from functools import partial

from conformance.harness.node.fork_loop import PR_SET_PTRACER


def allow_tracing_hook() -> Callable[[], object] | None:
    """Return a `preexec_fn` that lets this process and its descendants trace the child, or None outside Linux.

    The hook ignores failure, because a kernel without Yama rejects the call and does not need it.
    """
    if not sys.platform.startswith("linux"):
        return None
    # Look the function up before the fork. In the child, another thread could have left the linker locked.
    prctl = ctypes.CDLL(None).prctl
    return partial(prctl, PR_SET_PTRACER, ctypes.c_ulong(os.getpid()), 0, 0, 0)
