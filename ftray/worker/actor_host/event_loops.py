"""Code shared by asyncio actors (`actor_asyncio.py`) and trio actors (`actor_trio.py`).

Role: shell, in the actor's worker. Each call is an event loop task. Each concurrency group is a `Lane`, which limits
its concurrent calls. An actor without groups has one loop, in the main thread, which also reads the task channels.
Otherwise each group has its own loop, so a CPU-bound coroutine delays only its group. The default group's loop runs in
the main thread, as the constructor did. The others run in threads, and one more thread reads the channels.

Rules: as in `actor_modes.py`. Only a loop's thread touches its state (tasks, cancel scopes, waiting calls). Other
threads `post` calls and schedule functions with `soon`. A posted call is in `_queued` until it starts.

Rejected: a reader thread for actors without groups (a handoff per call); reading in the main loop for all groups (a
CPU-bound call there would delay them all).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

from ftray import system
from ftray.exceptions import ActorExit
from ftray.wire.messages import IN_STORE, ActorCreation, PushActorTask
from ftray.wire.reactor import Link
from ftray.wire.threads import start_thread
from ftray.worker.actor_host.modes import BaseMode, leaves
from ftray.worker.execution.generators import yields_returns
from ftray.worker.runtime.context import TaskContext, current_task
from ftray.worker.runtime.coroutines import in_thread, must_await
from ftray.worker.runtime.fork_guard import end_child
from ftray.worker.runtime.threads import until_started

if TYPE_CHECKING:
    from ftray.worker.execution.executor import Executor

LEAVE_S = 1.0
"""How long an exiting actor waits for the coroutines it cancels."""
LEAVE_AT_LAST_S = 6.0
"""After this time the process of an exiting actor ends in any case."""

Call = tuple[Link, PushActorTask, Any]


class Lane:
    """One concurrency group and its event loop."""

    def __init__(self, mode: LoopMode, name: str, limit: int) -> None:
        self.mode = mode
        self.executor = mode.executor
        self.name = name
        """The thread's name. The default group uses the main thread."""
        self.limit = limit
        self.running = 0
        self.waiting: deque[Call] = deque()
        self.thread: system.Thread | None = None
        self._inbox: deque[Call] = deque()
        self._called = False

    # --- from any thread ---------------------------------------------------------------------------------------------

    def soon(self, function: Callable[[], Any]) -> None:
        """Schedules a function in the loop. Dropped if the loop has ended."""
        raise NotImplementedError

    def has(self, task_id: bytes) -> bool:
        """Whether a call runs here."""
        raise NotImplementedError

    def calls(self) -> Iterable[bytes]:
        """The calls that run here. From any thread."""
        raise NotImplementedError

    def post(self, call: Call) -> None:
        """Queues a call from the reader thread."""
        self._inbox.append(call)
        if not self._called:
            self._called = True
            self.soon(self._take)

    def begin(self) -> None:
        """Starts the thread of a group's loop, if it has none yet. Raises RuntimeError."""
        with self.mode.starting:
            if self.thread is None:
                self.thread = start_thread(self.name, self.run)

    def run(self) -> None:
        """The thread's main function."""
        raise NotImplementedError

    # --- in the loop -------------------------------------------------------------------------------------------------

    def _take(self) -> None:
        self._called = False  # cleared first, so that a later post schedules this again
        while self._inbox:
            self.waiting.append(self._inbox.popleft())
        self.next()

    def next(self) -> None:
        """Starts waiting calls, up to the limit."""
        queued = self.mode._queued
        while self.waiting and self.running < self.limit and not self.executor.exiting:
            link, message, payload = self.waiting.popleft()
            if queued.pop(message.task_id, None) is not None:
                self.start(link, message, payload)

    def start(self, link: Link, message: PushActorTask, payload: Any) -> None:
        """Creates a loop task that runs the call."""
        raise NotImplementedError

    def cancel(self, task_id: bytes) -> None:
        """Cancels a call if it runs here."""
        raise NotImplementedError

    def answered(self) -> None:
        """Writes a ready reply now or very soon, regardless of other coroutines."""
        raise NotImplementedError

    async def call(self, link: Link, message: PushActorTask, payload: Any) -> None:
        """One call, awaited if the method is a coroutine function."""
        started = system.perf_counter()
        mode, executor = self.mode, self.executor
        context = TaskContext(b"", message.task_id, message.attempt, mode.name(message.method), message.actor_id)
        if message.name:
            context.rename(message.name)
        current_task.set(context)
        held = False
        try:
            if message.deps and any(dep.value.kind == IN_STORE for dep in message.deps):  # large, or even on disk
                prepare = partial(mode.prepare, executor, message, payload)
                args, kwargs, held = await in_thread(
                    executor.core.callbacks, prepare, partial(mode.unprepare, executor, message)
                )
            else:
                args, kwargs, held = mode.prepare(executor, message, payload)
            result = mode.method(message)(*args, **kwargs)
            if must_await(result):
                result = await result
            if executor.forked:
                end_child()
            args = kwargs = None  # type: ignore[assignment]
            if message.num_returns < 0 or yields_returns(message, result):
                await executor.replies.generators.arun(link, message, result, started, held)
            else:
                executor.replies.succeed(link, message, result, started, held)
            result = None
        except BaseException as error:
            args = kwargs = result = None  # type: ignore[assignment]
            if executor.exiting and not isinstance(error, Exception | ActorExit | SystemExit):
                return  # cancelled by the actor's exit, which the caller must see instead
            if not leaves(executor, error):
                executor.replies.fail(link, message, error, started, held, context.function_name)
        self.answered()


class LoopMode(BaseMode):
    """Base class that routes an async actor's calls to its lanes."""

    takes_over = True

    def __init__(self, executor: Executor, spec: ActorCreation, instance: Any) -> None:
        super().__init__(spec, instance)
        self.executor = executor
        name = spec.class_name
        self.lanes = {group: self.make_lane(f"{name}.{group}", limit) for group, limit in self.limits().items()}
        self.main = self.lanes[""]
        self.others = [lane for lane in self.lanes.values() if lane is not self.main]
        self._reading = False
        self._reader: system.Thread | None = None
        self.starting = system.Lock()
        self._leaving = False
        self.in_loop = False
        """The main thread serves calls."""

    def make_lane(self, name: str, limit: int) -> Lane:
        raise NotImplementedError

    def dispatch(self, executor: Executor, link: Link, message: PushActorTask, payload: Any) -> None:
        executor.put_back((link, message, payload))
        self.serve(executor)

    # --- an actor without groups: in the main loop -------------------------------------------------------------------

    def arrived(self, link: Link, message: PushActorTask, payload: Any) -> None:
        """Starts or queues a call."""
        lane = self.main
        if self._was_cancelled(link, message):
            return
        if lane.running >= lane.limit:
            self._queued[message.task_id] = link, message
            lane.waiting.append((link, message, payload))
        else:
            lane.start(link, message, payload)

    def _was_cancelled(self, link: Link, message: PushActorTask) -> bool:
        """Replies to a call that was cancelled before it arrived."""
        executor = self.executor
        if not executor.cancelled or message.task_id not in executor.cancelled:
            return False
        executor.replies.cancelled(link, message)
        self.flush()  # there may be no other call to flush it
        return True

    def read(self) -> None:
        """Polls the task channels."""
        self.executor.reactor.poll(0)
        if self.executor.dead_callers:
            self.executor._bury_callers()

    def flush(self) -> None:
        """Writes the queued replies."""
        self.executor.flush_prints()
        with self.executor.reactor.lock:
            self.executor.reactor.flush_dirty()

    # --- an actor with groups: one reader thread ---------------------------------------------------------------------

    def begin_reading(self) -> None:
        """Reads until actor exit, work for the main thread, or `end_reading`; then calls `stop_main`."""
        self._reading = True
        self._reader = None
        until_started(self.executor.core.runtime, self._start_reader)

    def _start_reader(self) -> None:
        with self.starting:
            if self._reading and self._reader is None:
                self._reader = start_thread("ftray-calls", self._read_all)

    def end_reading(self) -> None:
        """Stops the reader when the main thread leaves its loop."""
        with self.starting:
            self._reading = False
        self.executor.wake()
        if self._reader is not None:
            self._reader.join()
        self.executor.receiver = self.executor.main_thread

    def stop_main(self) -> None:
        """Stops the main thread's loop. From the reader thread."""
        raise NotImplementedError

    def _read_all(self) -> None:
        executor = self.executor
        executor.receiver = system.get_ident()
        while self._reading and not executor.exiting:
            item = executor._next()
            if item is None:
                executor.reactor.poll(-1)
                if executor.dead_callers:
                    executor._bury_callers()
                continue
            link, message, payload = item
            if link is None:
                executor.put_back(item)
                break
            if not self._was_cancelled(link, message):
                lane = self.lanes[self.group(message)]
                self._queued[message.task_id] = link, message
                lane.post((link, message, payload))
                if lane is not self.main and lane.thread is None:
                    until_started(executor.core.runtime, lane.begin)
        if executor.exiting:
            self.leave_in_time()
        self.stop_main()

    def running(self) -> Iterable[bytes]:
        return [task_id for lane in self.lanes.values() for task_id in lane.calls()]

    # --- both --------------------------------------------------------------------------------------------------------

    def exits(self) -> None:
        """A call has ended the actor: cancels the other calls in all loops."""
        raise NotImplementedError

    def cancel(self, executor: Executor, task_id: bytes) -> bool:
        running = any(lane.has(task_id) for lane in self.lanes.values())
        if not running and self._cancel_queued(executor, task_id):
            return True
        for lane in self.lanes.values():
            # Even if it was not found: it may be moving from the queue to the loop.
            lane.soon(lambda lane=lane: lane.cancel(task_id))  # type: ignore[misc]
        return running

    def leave_in_time(self) -> None:
        """Ends the exiting actor's process if a coroutine does not stop in time; sooner if it is CPU-bound and keeps
        the main thread in its loop."""
        core = self.executor.core
        if self._leaving:
            return
        self._leaving = True

        def computes() -> None:
            if self.in_loop:
                self.executor.ending.leave_now()

        with core.runtime.lock:
            core.runtime.reactor.call_later(LEAVE_S * 1000.0, computes)
            core.runtime.reactor.call_later(LEAVE_AT_LAST_S * 1000.0, self.executor.ending.leave_now)
