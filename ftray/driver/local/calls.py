"""Runs a function or method call in this process: arguments, execution, return values and retries.

Role: shell. Arguments and return values are serialized and deserialized as with a worker.

Rules: user code never runs under the runtime's lock. An exception that ends the program or the debugger (Ctrl-C, `q` in
pdb) is raised at the call site instead of at `get`.
"""

from __future__ import annotations

import contextvars
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from traceback import walk_tb
from types import GeneratorType
from typing import Any

from ftray.base.ids import HANDLE_INDEX, return_id
from ftray.base.origins import loaded_attribute
from ftray.base.serialization.codec import Serialized, deserialize_args, loading_refs, serialize
from ftray.base.serialization.errors import task_error_payload
from ftray.driver.local.backlog import Backlog
from ftray.driver.local.core import LocalCore, LocalPart, Place, place
from ftray.driver.local.items import Producer
from ftray.driver.local.variables import Variables
from ftray.exceptions import ActorExit, FtrayError, UsageValueError
from ftray.owner.references.objects import PENDING
from ftray.owner.shell.runtime.context import TaskContext, current_task, task_context
from ftray.owner.shell.submission.task_submitter import TaskSubmitter
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.retries import class_names, covers, next_delay_s
from ftray.worker.execution.generators import iterate, only_value

Deps = Sequence[tuple[Any, bytes]]


class LocalSubmitter(LocalPart, TaskSubmitter):
    """Runs tasks when they are submitted."""

    def submit(self, task: TaskRecord, payload: bytes, first_id: bytes = b"") -> None:
        core = self.core
        here = Place(core, task.cls.resources)
        find = partial(core.function, task.function.function_id)
        with self.entered(task):
            Backlog(core).run(Call(core, task, payload, here, task.cls.environment, find))

    @contextmanager
    def entered(self, task: TaskRecord) -> Iterator[None]:
        """Registers a call's return objects, each with the caller's reference, around running it. Drops those
        references if the call raises. Call without the lock."""
        core = self.core
        core.runtime.check_entry()
        with core.runtime.lock:
            core.runtime.process_releases()
            if core.runtime.closed:
                raise FtrayError(f"this session has ended: {core.runtime.close_reason}")
            if task.num_returns < 0:
                core.streams.open(task)
            for index in range(task.num_returns):
                core.runtime.table.add_owned(return_id(task.task_id, index))
            if task.pinned_ids:
                core.runtime.table.add_submitted(task.pinned_ids)
            core.runtime.tick_soon()
        try:
            yield
        except BaseException:
            with core.runtime.lock:
                record = core.streams.records.get(task.task_id)
                returns = [return_id(task.task_id, index) for index in range(task.num_returns)]
                if record is not None:
                    returns = [record.completion_id]
                    returns += [] if record.offset else [return_id(task.task_id, HANDLE_INDEX)]
                for object_id in returns:
                    core.runtime.table.remove_local(object_id)
                core.runtime.flush()
            raise


def arguments(core: LocalCore, payload: bytes, deps: Deps) -> tuple[list[Any], dict[str, Any]]:
    """Deserializes a call's arguments. Its dependencies must be ready. Call without the lock."""
    if not payload:
        return [], {}
    with loading_refs(core.objects.ref_loader(None)):
        given, kwargs = deserialize_args(payload)
    args = list(given)
    for position, object_id in deps:
        value = core.objects.load(object_id, core.runtime.entries[object_id].value)
        if isinstance(position, int):
            args[position] = value
        else:
            kwargs[position] = value
    return args, kwargs


def propagates_directly(error: BaseException) -> bool:
    """Whether an exception must reach the program directly, rather than through `get`."""
    if isinstance(error, SystemExit):  # That is how `quit` leaves the debugger.
        return any(frame.f_globals.get("__name__") == "pdb" for frame, _ in walk_tb(error.__traceback__))
    return isinstance(error, (KeyboardInterrupt, loaded_attribute("bdb", "BdbQuit") or ()))


class Call:
    """One call and its retries. `find` returns the callable for each attempt."""

    def __init__(
        self,
        core: LocalCore,
        task: TaskRecord,
        payload: bytes,
        here: Place,
        environment: str,
        find: Callable[[], Callable[..., Any]],
    ) -> None:
        self.core = core
        self.task = task
        self.payload = payload
        self.here = here
        self.environment = environment
        self.find = find
        self.own_name = self.name = task.function.name
        """The function's name and the call's name."""
        self.scope = contextvars.copy_context()
        """The context in which the call and its generator run."""
        self.backlog: Backlog | None = None

    def start(self) -> None:
        """Runs the call when its turn has come, and counts its resources meanwhile."""
        self.core.running.append(self.here)
        try:
            self.run()
        finally:
            self.core.running.remove(self.here)

    def run(self) -> None:
        """Runs the call to completion, or a generator to its first item."""
        while self.is_ready() and self._attempt():
            pass

    def is_in_other_thread(self) -> bool:
        """Whether another thread runs the call's generator to its end, so that a reader only has to wait."""
        return self.backlog is not None and self.backlog.is_in_other_thread

    def is_ready(self) -> bool:
        """Waits for the arguments. If one has failed, fails the call and returns False."""
        core = self.core
        task = self.task
        failed = core.objects.wait_for_arguments(task.deps)
        if failed is not None:
            with core.runtime.lock:
                core.task_manager.fail_for_argument(task, failed)
                core.runtime.flush()
        return failed is None

    def _attempt(self) -> bool:
        """Runs one attempt. Returns True to retry."""
        self.scope = contextvars.copy_context()
        try:
            if self.task.attempt and self.task.options.retry_delay_s:
                time.sleep(next_delay_s(self.task))
            if self.deliver(self.scope.run(self.call)):
                self.done()
        except BaseException as error:
            return self.failed(error)
        self.core.streams.begin(self.task)
        return False

    def enter(self) -> TaskContext:
        """Installs the call's context."""
        task = self.task
        context = task_context(task.task_id, task.attempt, self.own_name, self.here.actor_id)
        current_task.set(context)
        place.set(self.here)
        return context

    def call(self) -> Any:
        """Calls the function in the current context. Propagates its exception."""
        context = self.enter()
        function = self.find()
        if self.here.local_actor is None:
            context.function_name = getattr(function, "__name__", self.own_name)
        if self.task.options.name:
            context.rename(self.task.options.name)
        self.name = context.function_name
        args, kwargs = arguments(self.core, self.payload, self.task.deps)
        if self.here.local_actor is None:
            self.core.variables[self.task.function.function_id].restore(kwargs)
        if not self.environment:
            return function(*args, **kwargs)
        with Variables(self.environment):
            return function(*args, **kwargs)

    def deliver(self, result: Any) -> bool:
        """Stores the result. Returns False for a generator, which continues when read. Raises if the result is
        invalid."""
        count = self.task.num_returns
        if count < 0:
            self.core.streams.producers[self.task.task_id] = self.producer(result)
            return False
        if count == 1:
            value = self.scope.run(only_value, result) if type(result) is GeneratorType else result
            self.store(0, serialize(value, "return value"))
        elif count > 1:
            self._split_returns(result)
        return True

    def producer(self, result: Any) -> Producer:
        """Returns a producer for the returned generator. Raises TypeError if the result is not one."""
        message: Any = self.task
        return Producer(self, iterate(result, message))

    def _split_returns(self, result: Any) -> None:
        count = self.task.num_returns
        if isinstance(result, str | bytes) or not hasattr(result, "__iter__"):
            raise UsageValueError(
                f"num_returns is {count}, but the task returned one {type(result).__name__}: return a tuple or list of "
                f"{count} values"
            )
        if hasattr(result, "__len__") and len(result) != count:
            raise ValueError(f"num_returns is {count}, but the task returned {len(result)} values")
        iterator = iter(result)
        last = None
        for index in range(count + 1):
            try:
                item = self.scope.run(next, iterator)
            except StopIteration:
                if last is None:
                    raise ValueError(f"num_returns is {count}, but the task yielded {index} values") from None
                self.store(count - 1, *last)
                return
            if index == count:
                raise ValueError(f"num_returns is {count}, but the task yielded more values")
            value = serialize(item, f"return value {index}")
            if index < count - 1:
                self.store(index, value)
            else:  # It waits for the generator's end, so that it can carry a late error.
                last = value, value.to_bytes()

    def store(self, index: int, value: Serialized, data: bytes = b"") -> None:
        core = self.core
        object_id = return_id(self.task.task_id, index)
        data = data or value.to_bytes()
        with core.runtime.lock:
            entry = core.runtime.entries.get(object_id)
            if entry is not None and entry.state is PENDING:
                if value.refs:
                    core.runtime.table.set_contains(object_id, [ref.binary() for ref in value.refs])
                core.runtime.states.resolve(object_id, entry, data)
            core.runtime.flush()

    def done(self) -> None:
        """Releases the call's arguments."""
        with self.core.runtime.lock:
            self.core.task_manager.release(self.task)
            self.core.runtime.flush()

    def failed(self, error: BaseException) -> bool:
        """Handles an exception. Returns True to retry. Re-raises an error that is not meant for `get`."""
        core = self.core
        task = self.task
        allowed = covers(task.options.retry_exceptions, class_names(error))
        ends = propagates_directly(error)
        if allowed and not ends and not isinstance(error, SystemExit | ActorExit) and task.spend_retry():
            return True
        packed = task_error_payload(error, self.name, os.getpid(), core.runtime.node_id)
        with core.runtime.lock:
            task.is_error_handled |= ends
            core.task_manager.fail(task, packed)
            core.runtime.flush()
        if ends:
            raise error
        return False
