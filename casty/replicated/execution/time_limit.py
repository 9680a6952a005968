"""`TimeLimit` interrupts user code when a transaction runs too long (ACTOR-85).

Transactions start within the first milliseconds of a scheduler time slice, so the limit is armed once per
slice. There are two ways to interrupt. SIGALRM can break out of `sleep`, socket calls and regular expressions,
but only in the main thread, and Windows lacks it. `sys.monitoring` stops Python code in any thread, even a loop
that catches every exception.

The exception must never leave a lock held or Casty's state half updated. In the standard library it is
therefore raised only in a loop or a blocking call, and in Casty only during serialization. Time is counted in
several fixed steps, so that a stall of the whole process uses up only one of them.

Imports and the work of other threads do not count either. Only the loop's own thread can read its CPU clock on
every platform (macOS has no `pthread_getcpuclockid`). So the watchdog thread only sends a probe: it turns on
`sys.monitoring`, and at its next call or jump the loop's thread decides whether the transaction is late.

The time that a paged store waits for the disk is left out as well, because user code cannot control it.

A process has only one alarm timer. While the application's own `signal.alarm` is pending, the limit leaves the
timer alone and relies on `sys.monitoring`. That alarm still terminates the process, as it would without Casty.
"""

import faulthandler
import logging
import os
import signal
import sys
import sysconfig
import threading
import time
from types import CodeType, FrameType
from typing import Final

from casty.base.read_timer import read_timer
from casty.replicated.scheduling.scheduler import SliceObserver

STEPS: Final = 10

STUCK_LIMITS: Final = 6
STUCK_SECONDS_MIN: Final = 3.0
"""A transaction is considered stuck once it exceeds both this multiple of the limit and this duration."""

IMPORT_SECONDS_MAX = 60.0
"""How long a transaction may spend in imports before they are treated like any other code."""

BUSY_SHARE: Final = 0.1
"""The fraction of a CPU core that other threads must use to be considered busy.

The threshold is low because threads get little CPU time on an overloaded machine.
"""

CHARGED_SHARE_MIN: Final = 0.05
"""The minimum fraction of elapsed time that counts against the time limit.

This ensures that a polling loop is eventually interrupted even while other threads or the disk are busy.
"""

_CASTY: Final = sys.modules["casty"].__path__[0] + os.sep
_PROGRAMS: Final = _CASTY + "docs", _CASTY + "cli"
_INTERRUPTIBLE: Final = _CASTY + "serialization", _CASTY + "workflow.py"
"""The parts of Casty that may run for long in a transaction, and that an exception leaves consistent."""
_EXECUTOR: Final = os.path.join(os.path.dirname(__file__), "executor.py")
_LOGGING: Final = os.path.dirname(logging.__file__)
_PYTHON: Final = sysconfig.get_path("stdlib")

_EVENTS: Final = sys.monitoring.events  # noqa: TID251
_TOOL_IDS: Final = 4, 3
"""The `sys.monitoring` tool ids to try. Python reserves the rest for tools such as debuggers and profilers."""


class TimeLimitExceeded(BaseException):
    """Raised inside user code that runs too long. The transaction fails even if the code catches it."""


def cpu_seconds() -> tuple[float, float]:
    """Return the CPU time of the calling thread, and the total of all other threads."""
    own = time.thread_time()
    return own, time.process_time() - own


class _Meter:
    """Measures how many seconds a time slice has run, for either the SIGALRM handler or the watchdog."""

    def __init__(self, cpu: tuple[float, float]) -> None:
        self.elapsed = 0.0
        """The elapsed time in seconds, excluding time spent importing modules."""
        self.importing = 0.0
        self._settled = 0.0
        self._charged = 0.0
        self._cpu = cpu
        self.reads = read_timer()
        self._read_seconds = self.reads.seconds

    def charge(self) -> float:
        """Return how much of `elapsed` counts against the limit. Must be called in the loop's thread."""
        own, others = cpu_seconds()
        own_before, others_before = self._cpu
        interval = self.elapsed - self._settled
        read_seconds = self.reads.seconds
        if others - others_before > BUSY_SHARE * interval:
            used = own - own_before
        else:
            used = interval - (read_seconds - self._read_seconds)
        self._charged += min(interval, max(used, CHARGED_SHARE_MIN * interval))
        self._read_seconds = read_seconds
        self._settled += interval
        self._cpu = (own, others)
        return round(self._charged, 9)  # ten steps must add up to the whole limit


class TimeLimit(SliceObserver):
    """Interrupts transactions that run for longer than `seconds`. A value of 0 disables the limit."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.interrupted_at: str | None = None
        """The source location where the current transaction was interrupted, or None if it was not."""
        self.is_stuck = False
        self._stuck_seconds = max(STUCK_SECONDS_MIN, STUCK_LIMITS * seconds)
        self._is_in_slice = False
        self._is_running = False
        self._thread_id = 0
        self._slice = self._monitored_slice = self._seen_slice = 0
        self._alarm_meter = _Meter((0.0, 0.0))
        self._watchdog_meter = _Meter((0.0, 0.0))
        self._is_late = False
        self._silent_seconds = 0.0
        """Seconds since the event loop thread last confirmed that the time limit was not exceeded."""
        self._stalled_alarms = 0
        """The number of alarms handled while the watchdog was waiting for the event loop thread.

        Such alarms show that the thread can acquire the GIL but is blocked in a single call.
        """
        self._alarmed_at = (0, 0)
        """The frame and the instruction at the last alarm."""
        self._handler = self._on_alarm
        self._process_id = 0
        self._was_last_to_set_timer = False
        """Whether an alarm between slices may be a late one from this limit, rather than the application's."""
        self._is_handling_alarm = False
        self._has_alarm = self._is_armed = self._ends_process = False
        self._tool_id: int | None = None
        self._lock = threading.RLock()

    def start(self) -> None:
        """Install the SIGALRM handler, unless the application uses the signal. Call this in the event loop."""
        self._thread_id = threading.get_ident()
        self._process_id = os.getpid()
        is_main = threading.current_thread() is threading.main_thread()
        wants_alarm = self.seconds and is_main and not _is_application_alarm_pending()
        if sys.platform != "win32" and wants_alarm and signal.getsignal(signal.SIGALRM) == signal.SIG_DFL:
            signal.signal(signal.SIGALRM, self._handler)  # noqa: TID251
            self._has_alarm = True

    def stop(self) -> None:
        if sys.platform != "win32" and self._has_alarm and signal.getsignal(signal.SIGALRM) is self._handler:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)  # noqa: TID251
        self._has_alarm = False

    def end_process_if_stuck(self) -> None:
        """Arrange for the kernel to kill the process if C code hangs, possibly while holding the GIL."""
        self._ends_process = self._has_alarm
        if sys.platform != "win32" and self._ends_process and sys.__stderr__ is not None:
            faulthandler.register(signal.SIGVTALRM, sys.__stderr__, chain=True)  # noqa: TID251

    # ------------------------------------------------------------------------------- slices and transactions

    def slice_begins(self) -> None:
        self._slice += 1
        self._is_in_slice = True
        self._is_late = False
        self._stalled_alarms = 0
        if self._thread_id:
            cpu = cpu_seconds()
            self._alarm_meter = _Meter(cpu)
            self._watchdog_meter = _Meter(cpu)
        if sys.platform != "win32":
            may_set_timer = self._has_alarm and not self._yield_to_application_alarm()
            self._is_armed = may_set_timer and signal.getsignal(signal.SIGALRM) is self._handler
        self._set_timers()

    def _yield_to_application_alarm(self) -> bool:
        """Return whether the application has an alarm pending. If so, treat the next SIGALRM as that alarm."""
        is_pending = _is_application_alarm_pending()
        if is_pending:
            self._was_last_to_set_timer = False
        return is_pending

    def _set_timers(self, *, is_importing: bool = False) -> None:
        if sys.platform != "win32" and self._is_armed:
            step = self.seconds / STEPS
            # The timer repeats because the handler can fail when the stack is at the recursion limit.
            signal.setitimer(signal.ITIMER_REAL, step, step)  # noqa: TID251
        self._postpone_kill(is_importing=is_importing)

    def _postpone_kill(self, *, is_importing: bool) -> None:
        """Restart the SIGVTALRM timer that kills a hung process.

        The timer counts the CPU time of all threads, so it must be restarted whenever the GIL is available.
        """
        if sys.platform != "win32" and self._ends_process:
            allowance = IMPORT_SECONDS_MAX if is_importing else 0.0
            signal.setitimer(signal.ITIMER_VIRTUAL, self._stuck_seconds + allowance)  # noqa: TID251

    def slice_ends(self) -> None:
        self._slice += 1
        self._is_in_slice = False
        if sys.platform != "win32" and self._is_armed:
            self._was_last_to_set_timer = True
            self._is_armed = False
            signal.setitimer(signal.ITIMER_REAL, 0)  # noqa: TID251
        if sys.platform != "win32" and self._ends_process:
            with self._lock:  # the watchdog must not restart the timer afterwards
                signal.setitimer(signal.ITIMER_VIRTUAL, 0)  # noqa: TID251
        if self._tool_id is not None:
            self._stop_monitoring()

    def enter(self) -> None:
        """Allow the running code to be interrupted until `leave` is called."""
        self._is_running = True

    def leave(self) -> str | None:
        """Return the location at which the code was interrupted, or None if it finished in time."""
        self._is_running = False
        interrupted_at = self.interrupted_at
        self.interrupted_at = None
        return interrupted_at

    # ------------------------------------------------------------------------------------------ interrupting

    def look(self, seconds: float) -> bool:
        """Check the event loop thread's progress. `seconds` is how long the calling watchdog has waited.

        Returns:
            Whether a transaction under this limit has been running since the previous call.
        """
        self._yield_to_application_alarm()  # an idle node begins no slice that would notice the alarm
        meter = self._watchdog_meter
        present = self._slice
        is_same = self._is_running and present == self._seen_slice
        self._seen_slice = present
        if not (self.seconds and is_same):
            self._silent_seconds = 0.0
            return False
        frame = sys._current_frames().get(self._thread_id)  # pyright: ignore[reportPrivateUsage] (documented)  # noqa: TID251
        is_importing = self._is_protected_import(frame)
        with self._lock:
            if self._is_in_slice:
                self._postpone_kill(is_importing=is_importing)
        if is_importing:
            meter.importing += seconds
            return True
        meter.elapsed += seconds
        if not meter.reads.is_reading:  # a stalled disk must not get the message quarantined
            self._silent_seconds += seconds
        if self._silent_seconds >= self._stuck_seconds:
            self.is_stuck = True
        is_unwinding = self._is_armed and self._is_late and self._silent_seconds < self.seconds
        if meter.elapsed >= self.seconds and not is_unwinding:
            self._monitor(present)
        return True

    def _on_alarm(self, number: int, frame: FrameType | None) -> None:
        is_forked_child = os.getpid() != self._process_id  # it inherits the handler, but not the timer
        if is_forked_child or not (self._is_armed or self._was_last_to_set_timer):
            self._take_default_action(number)
            return
        # Ignore an alarm that interrupts this handler, which can happen if the process stalls. Otherwise both
        # calls could claim a `sys.monitoring` tool id, and one of the ids would leak.
        if not self._is_armed or frame is None or self._is_handling_alarm:
            return
        self._is_handling_alarm = True
        try:
            is_importing = self._is_protected_import(frame)
            self._set_timers(is_importing=is_importing)
            if is_importing:
                self._alarm_meter.importing += self.seconds / STEPS
                return
            self._alarm_meter.elapsed += self.seconds / STEPS
            if self._tool_id is not None and not self._alarm_meter.reads.is_reading:
                self._stalled_alarms += 1
            self._check(self._alarm_meter)
            before = self._alarmed_at
            self._alarmed_at = (id(frame), frame.f_lasti)
            if self._is_late and self._is_running:
                self._monitor(self._slice)
                self.interrupt(frame, is_busy=before == self._alarmed_at)
        finally:
            self._is_handling_alarm = False

    def _take_default_action(self, number: int) -> None:
        """Let the application's alarm terminate the process, unless its own handler has called this one."""
        if signal.getsignal(number) is self._handler:
            signal.signal(number, signal.SIG_DFL)  # noqa: TID251
            signal.raise_signal(number)

    def _check(self, meter: _Meter) -> None:
        """Decide whether the transaction has exceeded the limit. Must be called in the loop's thread."""
        if self._is_late or self._stalled_alarms >= STEPS or meter.charge() >= self.seconds:
            self._is_late = True
        else:
            self._silent_seconds = 0.0

    def _is_protected_import(self, frame: FrameType | None) -> bool:
        """Return whether the transaction is running an import that must not be interrupted.

        Many modules cannot be imported again after an interrupted import.
        """
        spent = max(self._alarm_meter.importing, self._watchdog_meter.importing)
        return self._is_running and spent < IMPORT_SECONDS_MAX and _is_in_import(frame)

    def interrupt(self, frame: FrameType, *, is_busy: bool = False) -> None:
        """Raise TimeLimitExceeded if the code running in `frame` can be interrupted safely.

        `is_busy` indicates that the code is in a loop or a blocking call.
        """
        file = frame.f_code.co_filename
        if _is_casty(file):
            is_safe = file.startswith(_INTERRUPTIBLE)
        else:
            is_safe = is_busy or not _is_python(file)
        if not (self._is_running and is_safe) or self._is_protected_import(frame):
            return
        if not self.interrupted_at and self._tool_id is not None:
            sys.monitoring.set_events(self._tool_id, _EVENTS.JUMP)  # so `finally` blocks can call functions  # noqa: TID251
        self.interrupted_at = self.interrupted_at or location_of(frame)
        raise TimeLimitExceeded

    def _monitor(self, monitored_slice: int) -> None:
        """Enable `sys.monitoring`, so that every function call and loop iteration triggers `_on_event`."""
        with self._lock:
            self._monitored_slice = monitored_slice
            free = (each for each in _TOOL_IDS if sys.monitoring.get_tool(each) is None)  # noqa: TID251
            if self._tool_id is None and (tool_id := next(free, None)) is not None:
                sys.monitoring.use_tool_id(tool_id, "casty")  # noqa: TID251
                sys.monitoring.register_callback(tool_id, _EVENTS.JUMP, self._on_event)  # noqa: TID251
                sys.monitoring.register_callback(tool_id, _EVENTS.PY_START, self._on_event)  # noqa: TID251
                self._tool_id = tool_id
            if self._tool_id is not None:
                sys.monitoring.set_events(self._tool_id, _EVENTS.JUMP | _EVENTS.PY_START)  # noqa: TID251
            # The slice may have ended since the watchdog read `_slice`, and the loop's thread may have exited.
            # Check after enabling monitoring: if the slice ends any later, `slice_ends` turns it off.
            if monitored_slice != self._slice:
                self._stop_monitoring()

    def _on_event(self, code: CodeType, source: int, target: int = -1) -> None:
        if threading.get_ident() != self._thread_id or target > source or code.co_filename == __file__:
            return
        if self._monitored_slice != self._slice:  # the watchdog's probe was meant for an earlier slice
            self._stop_monitoring()
            return
        self._stalled_alarms = 0
        self._check(self._watchdog_meter)
        frame = sys._getframe(1)  # pyright: ignore[reportPrivateUsage] (documented)
        if self._is_late:
            self.interrupt(frame, is_busy=target >= 0 and not code.co_filename.startswith(_LOGGING))
        else:
            self._stop_monitoring()

    def _stop_monitoring(self) -> None:
        with self._lock:
            tool_id = self._tool_id
            self._tool_id = None
            if tool_id is not None:
                sys.monitoring.set_events(tool_id, _EVENTS.NO_EVENTS)  # noqa: TID251
                sys.monitoring.free_tool_id(tool_id)  # noqa: TID251


def _is_application_alarm_pending() -> bool:
    """Return whether the alarm timer is set to fire once. `TimeLimit` only ever sets it to repeat."""
    seconds_left = interval = 0.0
    if sys.platform != "win32":
        seconds_left, interval = signal.getitimer(signal.ITIMER_REAL)
    return seconds_left > 0 and interval == 0


def _is_in_import(frame: FrameType | None) -> bool:
    """Return whether the transaction is importing a module. Imports that began before it are ignored."""
    while frame is not None and frame.f_code.co_filename != _EXECUTOR:
        if frame.f_code.co_filename.startswith("<frozen importlib._bootstrap"):
            return True
        frame = frame.f_back
    return False


def _is_casty(file: str) -> bool:
    return file.startswith(_CASTY) and not file.startswith(_PROGRAMS)


def _is_python(file: str) -> bool:
    return file.startswith((_PYTHON, "<frozen")) and "site-packages" not in file


def location_of(frame: FrameType) -> str:
    """Format the innermost source location in user code, preferring the application over its libraries."""
    # Only this file is exempt from monitoring, so `traceback.walk_stack` could itself be interrupted.
    frames: list[FrameType] = []
    caller: FrameType | None = frame
    while caller is not None and caller.f_code.co_name != "_run_turn":
        frames.append(caller)
        caller = caller.f_back
    files = {each: each.f_code.co_filename for each in frames}
    foreign = [each for each in frames if not _is_casty(files[each]) and not _is_python(files[each])]
    own = [each for each in foreign if "site-packages" not in files[each] and files[each][0] != "<"]
    found = (own or foreign[-1:] or [frame])[0]
    return f"{found.f_code.co_filename}:{found.f_lineno}, {found.f_code.co_qualname}"
