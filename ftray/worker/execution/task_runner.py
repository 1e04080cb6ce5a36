"""Runs one task in a worker's main thread, from its push to its reply.

Role: shell. This is the hottest path of a worker: a task without references takes no lock but the channels'.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from ftray.base import caller_settings, system
from ftray.base.serialization.by_value import keep_classes
from ftray.base.serialization.codec import deserialize_args
from ftray.base.wire.messages import PushTask, TasksReturned
from ftray.base.wire.reactor import Link
from ftray.owner.shell.objects.store_client import ArgumentsPendingError
from ftray.owner.shell.runtime.context import TaskContext, current_task
from ftray.owner.shell.runtime.fork_guard import end_child
from ftray.owner.shell.runtime.state import Runtime
from ftray.worker.execution.arguments import ArgumentLoader
from ftray.worker.execution.attempt_clock import AttemptClock
from ftray.worker.execution.awaits import Awaits
from ftray.worker.execution.directory import WorkerDirectory
from ftray.worker.execution.functions import FunctionCache
from ftray.worker.execution.libraries import LibraryWatch
from ftray.worker.execution.printing import OutputCapture
from ftray.worker.execution.replies import ReplySender
from ftray.worker.execution.results import ResultWriter
from ftray.worker.execution.state import WorkerState


class TaskRunner:
    """`before_user_code` is called before a function is unpickled."""

    def __init__(
        self,
        runtime: Runtime,
        state: WorkerState,
        functions: FunctionCache,
        arguments: ArgumentLoader,
        results: ResultWriter,
        replies: ReplySender,
        output: OutputCapture,
        before_user_code: Callable[[], None],
        clock: AttemptClock,
        libraries: LibraryWatch,
        directory: WorkerDirectory,
        awaits: Awaits,
    ) -> None:
        self._runtime = runtime
        self._state = state
        self._functions = functions
        self._variables = functions.variables
        self._arguments = arguments
        self._results = results
        self._replies = replies
        self._output = output
        self._clock = clock
        self._directory = directory
        self._awaits = awaits
        self._current_directory = runtime.directory
        self._libraries = libraries if libraries.is_preloaded else None
        self._before_user_code = before_user_code
        self._calls: dict[bytes, int] = {}
        """Functions with `max_calls` -> how often they have run here."""
        keep_classes(self._is_of_running_task)

    def _is_of_running_task(self, cls: type) -> bool:
        """An instance that a task gets must not bring back the class attributes of another time."""
        running = self._state.running
        variables = self._variables.get(running.function_id) if running else None
        return variables is not None and variables.has_class(cls)

    def current(self) -> tuple[Link, PushTask]:
        """The running task, and the link to its owner. Only that task may call this."""
        assert self._state.link is not None
        assert self._state.running is not None
        return self._state.link, self._state.running

    @contextmanager
    def untimed(self) -> Iterator[None]:
        """Stops the running task's clock, if it has a timeout."""
        link, message = self.current()
        if message.timed:
            self._clock.pause(link, message.task_id)
        try:
            yield
        finally:
            if message.timed:
                self._clock.resume(link, message.task_id)

    def run(self, link: Link, message: PushTask, payload: Any) -> None:
        """Runs a function and queues its reply."""
        state = self._state
        features = self._runtime.features
        task_id = message.task_id
        state.link = link
        state.running = message
        if state.dead_owners and link.peer.worker_id in state.dead_owners:
            state.running = None
            return
        if state.cancelled and task_id in state.cancelled:
            state.running = None
            self._replies.send_cancelled(link, message)
            return
        if message.max_calls:
            count = self._calls[message.function_id] = self._calls.get(message.function_id, 0) + 1
            state.last_task = count >= message.max_calls
        started = state.started[task_id] = system.perf_counter()
        if features.watches_all:
            features.on_task_started(message)
        context = TaskContext(b"", task_id, message.attempt)  # `task_context`, inlined
        context.link = link
        context.call = message, payload
        state.context = context
        if message.place:
            context.place = message.place
        variable = current_task.set(context)
        held = False
        own_settings = None
        args: Any = None
        kwargs: Any = None
        result: Any = None
        try:
            if self._current_directory.for_call(started) != message.directory:
                self._directory.enter(message.directory)
            function = self._functions.loaded.get(message.function_id)
            if message.timed and (function is None or message.deps or message.args_bytes):
                self._clock.hold(link, task_id)
            if function is None:
                self._before_user_code()
                check = None if self._libraries is None else partial(self._libraries.check, payload)
                function = self._functions.load(message.function_id, link.peer, check)
                if features.watches_all:
                    features.on_function_loaded(message.function_id, function)
            elif self._libraries is not None and b"environ" in payload:  # Code in the arguments may set variables.
                self._libraries.check(payload)
            context.function_name = function.__name__
            if message.name:
                context.rename(message.name)
            if context.function_name != self._output.task:
                self._output.on_task_started(context.function_name, started)
            if message.deps or message.args_bytes:
                if message.deps or payload.find(b"ftray") >= 0:  # `in` is slower: it first tries an integer.
                    held = True
                    state.payload = payload
                    args, kwargs = self._arguments.load_with_refs(message, payload, wait=False)
                else:
                    args, kwargs = deserialize_args(payload)
            if self._variables and (variables := self._variables.get(message.function_id)) is not None:
                if (kwargs or variables.may_differ) and variables.restore(kwargs) and features.watches_all:
                    features.on_function_loaded(message.function_id, function)
            if message.settings:
                own_settings = caller_settings.enter(message.settings)
            if message.timed:
                self._clock.start(link, task_id)
            result = function() if args is None else function(*args, **kwargs)
            args = kwargs = None
            if state.forked:
                end_child()
            if self._awaits.task is not None:  # The owner must learn of the wait before it gets the run time.
                self._awaits.end_task()
            self._results.succeed(link, message, result, started, held)
            result = None
        except ArgumentsPendingError as pending:
            pending.__traceback__ = pending.__context__ = None  # its frames hold references of the arguments
            if message.max_calls:  # it has not run, and the next reply may be another function's or an actor's
                self._calls[message.function_id] -= 1
                state.last_task = False
            self._replies.send(link, message, TasksReturned((task_id,), lost=pending.object_ids), b"", held)
        except BaseException as error:
            args = kwargs = result = None
            self._results.fail(link, message, error, started, held, context.function_name)
        finally:
            current_task.reset(variable)
            if own_settings is not None:
                caller_settings.restore(own_settings)
            context.progress = context.call = None  # They may be large, and caches keep the last context.
            if self._awaits.task is not None:
                self._awaits.end_task()
            if held:
                state.payload = b""
            del state.started[task_id]
            if features.watches_all:
                features.on_reply_queued(message)
            state.running = None
