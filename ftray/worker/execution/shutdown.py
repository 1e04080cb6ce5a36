"""Graceful exit of a worker process, within a bounded time.

Role: shell, in the worker's main thread. In a graceful exit, user `atexit` functions run in the main thread while the
runtime still works, and printed output is flushed. A worker exits this way on its own (actor out of scope,
`exit_actor`, `sys.exit`, `max_calls`) and on SIGTERM, which the fork server also sends at the end of a job or session.

Rules:
- SIGTERM ends the process anywhere in user code, and the exit status shows SIGTERM. A user handler replaces ours.
- In a cluster, a SIGTERM that the node gets too is ignored: the node drains first (`wire/termination.py`).
- The handler is installed just before user code first runs, so a worker that has run none dies at once.
- `PROCESS_NAME` shows that the exit has started. A worker stuck in native code may be killed sooner than one that is
  already exiting.

Rejected: raising SystemExit from the handler (user code may catch it and continue); `Py_Finalize` (it waits for threads
that may never end, and does nothing that the next program would miss).
"""

from __future__ import annotations

import signal
import sys
import threading
from functools import partial
from types import CodeType, FrameType
from typing import TYPE_CHECKING, NoReturn

import msgspec

from ftray import system
from ftray.wire.messages import ClientAnswer, Unregister
from ftray.wire.process_endpoints import place_of
from ftray.wire.termination import termination_flags
from ftray.worker.runtime import interrupts
from ftray.worker.runtime.flushing import flush_before_exit
from ftray.worker.runtime.waiting import block, wait_events, wait_lock

if TYPE_CHECKING:
    from ftray.worker.execution.executor import Executor

END_S = 10.0
"""After this time the process sends its last messages and ends, whatever its main thread does."""
GRACE_S = 1.0
"""How long an interrupted worker waits for results of its submitted tasks that others hold."""
RETRY_S = 0.001
LOOK_S = 0.02
IMPORT_S = 0.5
"""How long an import may delay the exit. Exit functions would otherwise find a half-imported module."""
LEAVE_SIGNAL = signal.SIGRTMIN + 11
"""Sent by other threads of this process to make a busy main thread exit."""
PROCESS_NAME = "ftray:ending"
TERMINATED = 128 + signal.SIGTERM
"""The exit code after SIGTERM, if the graceful exit times out."""


class Ending:
    """Handles exit signals and runs the worker's exit sequence."""

    def __init__(self, executor: Executor) -> None:
        self.executor = executor
        self._installed = False
        self._forking = threading.local()
        self._begun = False
        self._code = 0
        self.hands_over = False
        """Whether to transfer ownership to a successor if needed, even when a signal ends this process."""
        self._put_off = 0
        self._forced = False
        """`leave_now` was called: there is little time to wait for submitted tasks."""
        self._waited = False
        self._finishing = system.Lock()
        self._finished = False
        """The last messages have been written."""

    def install(self) -> None:
        """Installs the handlers before user code first runs. In the main thread."""
        if not self._installed:
            self._installed = True
            interrupts.install(self.executor.core.runtime.ask_loop, self.executor.core.runtime.inside)
            system.set_signal_handler(signal.SIGTERM, self._on_signal)
            system.set_signal_handler(LEAVE_SIGNAL, self._on_signal)
            system.register_at_fork(
                before=self._before_fork, after_in_parent=self._after_fork, after_in_child=self._in_child
            )

    def _before_fork(self) -> None:
        """Blocks SIGTERM across a user fork until the child has dropped our handler, which would lose the signal."""
        self._forking.mask = system.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGTERM,))

    def _after_fork(self) -> None:
        system.pthread_sigmask(signal.SIG_SETMASK, self._forking.mask)

    def _in_child(self) -> None:
        if system.get_signal_handler(signal.SIGTERM) == self._on_signal:
            system.set_signal_handler(signal.SIGTERM, signal.SIG_DFL)
        self._after_fork()

    def leave(self) -> NoReturn:
        """Unregisters and exits the process. In the main thread."""
        executor = self.executor
        core = executor.core
        executor.replies.finish()
        executor.write_out()
        if executor.moves and executor.actor is not None:
            executor.moving.finish()
        self.hands_over = True
        self._await_submitted()
        with core.runtime.lock:
            if core.raylet.link is not None and (rows := executor.events.rows(executor.events.kept_max)):
                core.raylet.link.send(ClientAnswer(0), msgspec.json.encode({"events": rows}))
            core.raylet.send(Unregister(executor.exiting, executor.exit_code))
            core.runtime.flush()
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
            with executor.core.runtime.lock:
                pending = replies.owning.pending_lent()
                executor.core.runtime.flush()
            if not pending:
                return
            executor.reactor.poll(LOOK_S)

    def leave_now(self) -> None:
        """Interrupts the main thread to run `leave`. From any thread."""
        self._forced = self.hands_over = True
        self._limit()
        system.pthread_kill(self.executor.main_thread, LEAVE_SIGNAL)

    def _on_signal(self, signum: int, frame: FrameType | None) -> None:
        if self._begun:
            return
        core = self.executor.core
        waits = _waits_in(frame)
        imports = self._put_off < IMPORT_S / RETRY_S and _imports(frame)
        if core.runtime.inside() or waits is block.__code__ or imports:  # in a short critical section
            self._put_off += 1
            try:
                system.start_new_thread(self._again, (signum,))
            except RuntimeError:  # no thread could be started
                core.runtime.ask_loop(partial(self._again, signum))
            return
        if (
            signum == signal.SIGTERM
            and place_of(core.runtime.endpoint).address
            and not termination_flags().should_exit()
        ):
            return
        if waits is wait_events.__code__:  # the wait never resumes, and exit functions may need the reactor
            core.runtime.reactor.open_gate()
            core.runtime.reactor.reader.release()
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
            pass  # the error has been printed
        self._send_last_messages()
        self.executor.flush_prints()
        for stream in (sys.stdout, sys.stderr, *self.executor.prints.streams):
            try:
                stream.flush()
            except (AttributeError, OSError, RuntimeError, ValueError):
                pass  # closed, or in the middle of a write
        self.executor.core.runtime.closed = True

    def _send_last_messages(self) -> None:
        """Transfers ownership and writes all queued output, once. `END_S` does not cut this short."""
        with self._finishing:
            if not self._finished:
                self._finished = True
                self._hand_over()
                flush_before_exit(self.executor.core.runtime, self.executor.core.raylet.link)

    def _hand_over(self) -> None:
        """Transfers ownership to a successor if others hold this process's objects."""
        core = self.executor.core
        with core.runtime.lock:
            if core.raylet.link is not None:
                core.runtime.reactor.read_rest(core.raylet.link)  # `EndInOrder` was sent before the signal
            needed = self.hands_over and (core.runtime.table.holders() or core.actors.creation.may_repeat())
        if needed:
            core.ownership_transfer().hand_over()

    def _limit(self) -> None:
        """Starts the `END_S` deadline."""
        try:
            system.start_new_thread(self._cut_short, ())
        except RuntimeError:
            pass  # no thread could be started; the node has its own limit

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
