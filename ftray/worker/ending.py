"""How a worker process ends: in order, whoever wants it to, and within a bounded time.

Role: shell, in the worker's main thread. In order means: the user's `atexit` functions run, in the main thread and
while the runtime still answers them, and what has been printed is written. That is so when a worker exits by itself
(its actor is not needed any more, `exit_actor`, `sys.exit`, `max_calls`), and on SIGTERM, which also the template sends
at the end of a job or session.

Rules:
- SIGTERM ends the process wherever the main thread is in the user's code, and leaves its status: whoever looks sees a
  process that SIGTERM has ended. A handler that the user's code sets takes the place of ours.
- In a cluster, a SIGTERM that the node gets too is ignored: the node drains first (`wire/termination.py`).
- The handler is set before the first line of the user's code runs, so a worker that has run none dies at once.
- `PROCESS_NAME` shows that the end has begun: a worker that does not begin, since it is in native code, may be ended
  sooner than one that is about it.

Rejected: raising SystemExit out of the handler (the user's code may catch it, and go on); `Py_Finalize` (it waits for
threads that may never end, and for nothing that the next program would miss).
"""

from __future__ import annotations

import signal
import sys
import threading
from functools import partial
from types import CodeType, FrameType
from typing import TYPE_CHECKING, NoReturn

from ftray import system
from ftray.wire.messages import Unregister
from ftray.wire.places import place_of
from ftray.wire.termination import termination_flags
from ftray.worker import interrupts
from ftray.worker.flushing import flush_before_exit
from ftray.worker.waiting import block, wait_events, wait_lock

if TYPE_CHECKING:
    from ftray.worker.execution import Executor

END_S = 10.0
"""After this time the process sends its last messages and ends, whatever its main thread does."""
GRACE_S = 1.0
"""How long an interrupted worker waits for results of its submitted tasks that others hold."""
RETRY_S = 0.001
LOOK_S = 0.02
IMPORT_S = 0.5
"""An import is let finish if it takes no longer: functions that need the same module would find half of it."""
LEAVE_SIGNAL = signal.SIGRTMIN + 11
"""Has the main thread leave, whatever it computes: for other threads of this process."""
PROCESS_NAME = "ftray:ending"
TERMINATED = 128 + signal.SIGTERM
"""The exit code of a process that SIGTERM has ended, and that takes too long to end by it."""


class Ending:
    """See the module."""

    def __init__(self, executor: Executor) -> None:
        self.executor = executor
        self._installed = False
        self._forking = threading.local()
        self._begun = False
        self._code = 0
        self.hands_over = False
        """Another process goes on in place of this one if others need that, though a signal ends it."""
        self._put_off = 0
        self._forced = False
        """`leave_now` was called: there is little time to wait for submitted tasks."""
        self._waited = False
        self._finishing = system.Lock()
        self._finished = False
        """The last messages have been written."""

    def install(self) -> None:
        """The first of the user's code is about to run. In the main thread."""
        if not self._installed:
            self._installed = True
            interrupts.install(self.executor.core.ask_loop, self.executor.core.inside)
            system.set_signal_handler(signal.SIGTERM, self._on_signal)
            system.set_signal_handler(LEAVE_SIGNAL, self._on_signal)
            system.register_at_fork(
                before=self._before_fork, after_in_parent=self._after_fork, after_in_child=self._in_child
            )

    def _before_fork(self) -> None:
        """The user's code forks a child, which is no worker. SIGTERM waits until the child has let go of our handler:
        one that came earlier would be lost."""
        self._forking.mask = system.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGTERM,))

    def _after_fork(self) -> None:
        system.pthread_sigmask(signal.SIG_SETMASK, self._forking.mask)

    def _in_child(self) -> None:
        if system.get_signal_handler(signal.SIGTERM) == self._on_signal:
            system.set_signal_handler(signal.SIGTERM, signal.SIG_DFL)
        self._after_fork()

    def leave(self) -> NoReturn:
        """Says goodbye and ends the process. In the main thread."""
        executor = self.executor
        core = executor.core
        executor.replies.finish()
        executor.write_out()
        if executor.moves and executor.actor is not None:
            executor.moving.finish()
        self.hands_over = True
        self._await_submitted()
        with core.lock:
            core.raylet.say_events()
            core.raylet.send(Unregister(executor.exiting, executor.exit_code))
            core.settle()
        self._run_exit_functions()
        system.exit_now(executor.exit_code)

    def _await_submitted(self) -> None:
        """A successor does not take over unfinished tasks, so their results would fail."""
        executor, replies = self.executor, self.executor.replies
        if self._waited:  # the signal of `leave_now` has interrupted this method
            return
        self._waited = True
        while executor.actor is None and not self._forced and replies.lent and replies.owning.unfinished():
            executor.reactor.poll(LOOK_S)
        deadline = system.monotonic() + GRACE_S
        while self._forced and system.monotonic() < deadline:
            with executor.core.lock:
                pending = replies.owning.pending_lent()
                executor.core.settle()
            if not pending:
                return
            executor.reactor.poll(LOOK_S)

    def leave_now(self) -> None:
        """Has the main thread do so, wherever it is. From any thread."""
        self._forced = self.hands_over = True
        self._limit()
        system.pthread_kill(self.executor.main_thread, LEAVE_SIGNAL)

    def _on_signal(self, signum: int, frame: FrameType | None) -> None:
        if self._begun:
            return
        core = self.executor.core
        waits = _waits_in(frame)
        imports = self._put_off < IMPORT_S / RETRY_S and _imports(frame)
        if core.inside() or waits is block.__code__ or imports:  # in the middle of something that is done in a moment
            self._put_off += 1
            try:
                system.start_new_thread(self._again, (signum,))
            except RuntimeError:  # there is no thread to be had
                core.ask_loop(partial(self._again, signum))
            return
        if signum == signal.SIGTERM and place_of(core.endpoint).address and not termination_flags().should_exit():
            return
        if waits is wait_events.__code__:  # and will not go on: the functions that run now may want to read
            core.reactor.open_gate()
            core.reactor.reader.release()
        if signum == LEAVE_SIGNAL:
            self.leave()
        self._code = TERMINATED
        self._run_exit_functions()
        system.set_signal_handler(signal.SIGTERM, signal.SIG_DFL)
        system.kill(system.getpid(), signal.SIGTERM)

    def _again(self, signum: int) -> None:
        system.sleep(RETRY_S)
        system.pthread_kill(self.executor.main_thread, signum)

    def _run_exit_functions(self) -> None:
        self._begun = True
        self._limit()
        system.set_process_name(PROCESS_NAME)
        try:
            system.run_exit_functions()
        except BaseException:
            pass  # what went wrong has been printed
        self._send_last_messages()
        self.executor.flush_prints()
        for stream in (sys.stdout, sys.stderr, *self.executor.prints.streams):
            try:
                stream.flush()
            except (AttributeError, OSError, RuntimeError, ValueError):
                pass  # closed, or in the middle of a write
        self.executor.core.closed = True

    def _send_last_messages(self) -> None:
        """Transfers ownership and writes all queued output, once. `END_S` does not cut this short."""
        with self._finishing:
            if not self._finished:
                self._finished = True
                self._hand_over()
                flush_before_exit(self.executor.core)

    def _hand_over(self) -> None:
        """If others hold what this process owns, another one goes on in its place."""
        core = self.executor.core
        with core.lock:
            if core.raylet.link is not None:
                core.reactor.read_rest(core.raylet.link)  # `EndInOrder` has come before the signal
            needed = self.hands_over and (core.table.holders() or core.actors.creation.may_repeat())
        if needed:
            from ftray.worker.succession import hand_over  # hardly any worker needs it

            hand_over(core)

    def _limit(self) -> None:
        """From now on there are `END_S` to end in."""
        try:
            system.start_new_thread(self._cut_short, ())
        except RuntimeError:
            pass  # there is no thread to be had; the node has its own limit

    def _cut_short(self) -> None:
        system.sleep(END_S)
        try:
            self._send_last_messages()
        finally:
            system.exit_now(self._code or self.executor.exit_code)


def _waits_in(frame: FrameType | None) -> CodeType | None:
    """Where in `block` the main thread is, if it is there."""
    while frame is not None:
        if frame.f_code in (wait_events.__code__, wait_lock.__code__, block.__code__):
            return frame.f_code
        frame = frame.f_back
    return None


def _imports(frame: FrameType | None) -> bool:
    while frame is not None:
        if frame.f_code.co_filename.startswith("<frozen importlib"):
            return True
        frame = frame.f_back
    return False
