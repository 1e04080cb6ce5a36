"""Graceful exit of a worker process, within a bounded time.

Role: shell, in the worker's main thread. In a graceful exit, user `atexit` functions and finalisers run in the main
thread while the runtime still works, files are closed (`finalization.py`), and printed output is flushed. A worker
exits this way on its own (actor out of scope, `exit_actor`, `sys.exit`, `max_calls`) and on SIGTERM, which the fork
server also sends at the end of a job or session.

Rules:
- SIGTERM ends the process anywhere in user code, and the exit status shows SIGTERM. A user handler replaces ours.
- In a cluster, a SIGTERM that the node gets too is ignored: the node drains first (`wire/termination.py`).
- The handler is installed just before user code first runs, so a worker that has run none dies at once.
- `PROCESS_NAME` shows that the exit has started. A worker stuck in native code may be killed sooner than one that is
  already exiting.
- The time limit and signal retries have their own threads: they must work while the service loop or its lock is stuck.

Rejected: raising SystemExit from the handler (user code may catch it and continue); `Py_Finalize` (it waits for threads
that may never end, and would copy every page that is shared with the fork server).
"""

from __future__ import annotations

import logging
import signal
import sys
import threading
from collections.abc import Callable
from functools import partial
from types import CodeType, FrameType
from typing import NoReturn

import msgspec

from ftray.base import system
from ftray.base.wire.exit_limit import CUT_OFF
from ftray.base.wire.messages import ReportTimeline, Unregister
from ftray.base.wire.process_endpoints import parse_process_endpoint
from ftray.base.wire.signals import EXIT_SIGNAL
from ftray.base.wire.termination import termination_flags
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime import interrupts
from ftray.owner.shell.runtime.flushing import flush_before_exit
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import block, wait_events, wait_lock
from ftray.worker.execution.finalization import finalize, wait_for_threads
from ftray.worker.execution.functions import FunctionCache
from ftray.worker.execution.migration import Migration
from ftray.worker.execution.owned_state import OwnedState
from ftray.worker.execution.printing import OutputCapture
from ftray.worker.execution.receiver import TaskReceiver
from ftray.worker.execution.replies import ReplySender
from ftray.worker.execution.state import WorkerState
from ftray.worker.execution.task_events import TaskEvents
from ftray.worker.execution.task_interrupts import is_importing

log = logging.getLogger("ftray.worker")

EXIT_TIMEOUT_S = 10.0
"""After this time the process sends its last messages and ends, whatever its main thread does."""
GRACE_S = 1.0
"""How long an interrupted worker waits for results of its submitted tasks that others hold, and an exiting
one for the call of `exit_actor` to unwind."""
RETRY_S = 0.001
POLL_S = 0.02
IMPORT_S = 0.5
"""How long an import may delay the exit. Exit functions would otherwise find a half-imported module."""
PROCESS_NAME = "ftray:ending"
TERMINATED = 128 + signal.SIGTERM
"""The exit code after SIGTERM, if the graceful exit times out."""


class Shutdown:
    """Handles exit signals and runs the worker's exit sequence."""

    def __init__(
        self,
        runtime: Runtime,
        state: WorkerState,
        receiver: TaskReceiver,
        replies: ReplySender,
        owned: OwnedState,
        migration: Migration,
        functions: FunctionCache,
        events: TaskEvents,
        output: OutputCapture,
        raylet: RayletClient,
        return_leases: Callable[[], None],
        transfer_ownership: Callable[[], None],
        report_tasks: Callable[[], None],
    ) -> None:
        self._runtime = runtime
        self._state = state
        self._receiver = receiver
        self._replies = replies
        self._owned = owned
        self._migration = migration
        self._functions = functions
        self._events = events
        self._output = output
        self._raylet = raylet
        self._return_leases = return_leases
        self._transfer_ownership = transfer_ownership
        self._report_tasks = report_tasks
        self._installed = False
        self._forking = threading.local()
        self._started = False
        self._signal_code = 0
        self.graceful = False
        """Whether to transfer ownership to a successor if needed, even when a signal ends this process."""
        self._deferrals = 0
        self._forced = False
        """`force_exit` was called: there is little time to wait for submitted tasks."""
        self._waited = False
        self._finishing = system.Lock()
        self._finished = False
        """The last messages have been written."""

    def install(self) -> None:
        """Installs the handlers before user code first runs. In the main thread."""
        if not self._installed:
            self._installed = True
            interrupts.install(self._runtime.run_in_loop, self._runtime.inside)
            system.set_signal_handler(signal.SIGTERM, self._on_signal)
            system.set_signal_handler(EXIT_SIGNAL, self._on_signal)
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

    def exit(self) -> NoReturn:
        """Sends the last replies, unregisters and exits the process. In the main thread."""
        runtime = self._runtime
        state = self._state
        if state.lingers and state.actor is None and not self._forced:
            self._owned.linger(self._replies.deferred, self._functions.clear)  # functions may keep much memory
        self._replies.wait_for_deferred()
        with runtime.lock:
            self._return_leases()
        self._receiver.flush_before_exit()
        if state.migrating and state.actor is not None:
            self._migration.finish()
        self.graceful = True
        self._wait_for_submitted()
        with runtime.lock:
            self._report_tasks()
            if (link := self._raylet.link) is not None and (rows := self._events.rows(self._events.capacity)):
                self._events.take_unsent()  # They are among the rows.
                link.send(ReportTimeline(), msgspec.json.encode(rows))
            self._raylet.send(Unregister(state.exit_reason, state.exit_code))
            runtime.flush()
        self._run_exit_functions()
        system.exit_now(state.exit_code)

    def _wait_for_submitted(self) -> None:
        """A successor does not take over unfinished tasks, so their results would fail."""
        owned = self._owned
        if self._waited:  # the signal of `force_exit` has interrupted this method
            return
        self._waited = True
        while self._state.actor is None and not self._forced and owned.borrowed and owned.has_unfinished_tasks():
            self._receiver.reactor.poll(POLL_S)
        deadline = system.monotonic() + GRACE_S
        while self._forced and system.monotonic() < deadline:
            with self._runtime.lock:
                pending = owned.pending_borrowed()
                self._runtime.flush()
            if not pending:
                return
            self._receiver.reactor.poll(POLL_S)

    def force_exit(self) -> None:
        """Interrupts the main thread to run `exit`. From any thread."""
        self._forced = self.graceful = True
        self._start_deadline()
        system.pthread_kill(self._state.main_thread, EXIT_SIGNAL)

    def _on_signal(self, signum: int, frame: FrameType | None) -> None:
        if self._started:
            return
        runtime = self._runtime
        site = _wait_site(frame, Shutdown._on_signal.__code__)
        importing = self._deferrals < IMPORT_S / RETRY_S and is_importing(frame)
        if runtime.inside() or site is block.__code__ or importing:  # in a short critical section
            self._deferrals += 1
            try:
                system.start_new_thread(self._resend, (signum,))
            except RuntimeError:  # no thread could be started
                runtime.run_in_loop(partial(self._resend, signum))
            return
        if (
            signum == signal.SIGTERM
            and parse_process_endpoint(runtime.endpoint).address
            and not termination_flags().should_exit()
        ):
            return
        if site is wait_events.__code__:  # the wait never resumes, and exit functions may need the reactor
            runtime.reactor.open_gate()
            runtime.reactor.reading_thread = None
            runtime.reactor.reader.release()
        if signum == EXIT_SIGNAL:
            self.exit()
        self._signal_code = TERMINATED
        with runtime.lock:
            self._report_tasks()
        self._run_exit_functions()
        system.set_signal_handler(signal.SIGTERM, signal.SIG_DFL)
        system.kill(system.getpid(), signal.SIGTERM)

    def _resend(self, signum: int) -> None:
        system.sleep(RETRY_S)
        system.pthread_kill(self._state.main_thread, signum)

    def _run_exit_functions(self) -> None:
        self._started = True
        self._start_deadline()
        system.set_process_name(PROCESS_NAME)
        try:
            system.run_exit_functions()
        except BaseException:
            pass  # the error has been printed
        if system.owns_interpreter:
            try:
                self._finalize()
            except BaseException:  # The interrupted code must not get it, and the last messages are still due.
                log.exception("a worker that exits could not close its files")
        self._send_last_messages()
        self._output.flush()
        for stream in (sys.stdout, sys.stderr, *self._output.streams):
            try:
                stream.flush()
            except AttributeError, OSError, RuntimeError, ValueError:
                pass  # closed, or in the middle of a write
        self._runtime.closed = True

    def _finalize(self) -> None:
        deadline = system.monotonic() + GRACE_S
        while self._state.exiting_call in self._state.started and system.monotonic() < deadline:
            system.sleep(RETRY_S)  # That call still holds the instance, and may be closing files itself.
        if not self._state.started:  # The threads of an interrupted call work for a result that nobody will get.
            wait_for_threads()
        with self._runtime.lock:
            self._replies.mute()  # A call that still runs must not report the errors that the next steps cause.
        finalize(self._release_user_objects)

    def _release_user_objects(self) -> None:
        if self._state.actor is not None:
            self._state.actor.release()
        self._state.actor_class = None
        self._functions.clear()

    def _send_last_messages(self) -> None:
        """Transfers ownership and writes all queued output, once. `EXIT_TIMEOUT_S` does not cut this short."""
        with self._finishing:
            if not self._finished:
                self._finished = True
                if self._needs_successor():
                    self._transfer_ownership()
                flush_before_exit(self._runtime, self._raylet.link)

    def _needs_successor(self) -> bool:
        with self._runtime.lock:
            if self._raylet.link is not None:
                self._runtime.reactor.read_rest(self._raylet.link)  # `PrepareExit` was sent before the signal
            self._replies.mute()
            needed = self._owned.needs_successor()
            if not needed:
                self._runtime.features.before_exit()
                self._runtime.reactor.flush_dirty()
            return self.graceful and needed

    def _start_deadline(self) -> None:
        try:
            system.start_new_thread(self._exit_at_deadline, ())
        except RuntimeError:
            pass  # no thread could be started; the node has its own limit

    def _exit_at_deadline(self) -> None:
        system.sleep(EXIT_TIMEOUT_S)
        try:
            is_cut_off = self._started and not self._finished
            self._send_last_messages()
            if is_cut_off and system.owns_interpreter:
                system.write(2, f"{CUT_OFF}\n".encode())  # The main thread may hold the locks of logging.
        finally:
            system.exit_now(self._signal_code or self._state.exit_code)


def _wait_site(frame: FrameType | None, handler: CodeType) -> CodeType | None:
    """Where in `block` the main thread is, if it is there, and no earlier signal's `handler` has ended that wait."""
    while frame is not None and frame.f_code is not handler:
        if frame.f_code in (wait_events.__code__, wait_lock.__code__, block.__code__):
            return frame.f_code
        frame = frame.f_back
    return None
