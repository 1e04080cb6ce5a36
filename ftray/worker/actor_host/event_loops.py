"""Code shared by asyncio actors (`asyncio_mode.py`) and trio actors (`trio_mode.py`).

Role: shell, in the actor's worker. Each call is an event loop task. Each concurrency group is a `Lane`, which limits
its concurrent calls. An actor without groups has one loop, in the main thread, which also reads the task channels.
Otherwise each group has its own loop, so a CPU-bound coroutine delays only its group. The default group's loop runs in
the main thread, as the constructor did. The others run in threads, and one more thread reads the channels.

Rules: as in `modes.py`. Only a loop's thread touches its state (tasks, cancel scopes, waiting calls). Other
threads `post` calls and schedule functions with `call_soon`. A posted call is in `queued` until it starts.

Rejected: a reader thread for actors without groups (a handoff per call); reading in the main loop for all groups (a
CPU-bound call there would delay them all).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from types import AsyncGeneratorType
from typing import Any, Protocol

from ftray.base import system
from ftray.base.wire.messages import ActorCreation, PushActorTask
from ftray.base.wire.reactor import Link
from ftray.exceptions import ActorExit
from ftray.owner.shell.objects.store_client import ArgumentsPendingError
from ftray.owner.shell.runtime.context import TaskContext, current_task
from ftray.owner.shell.runtime.coroutines import must_await
from ftray.owner.shell.runtime.fork_guard import end_child
from ftray.owner.shell.runtime.threads import start_runtime_thread, until_started
from ftray.worker.actor_host.host import ActorHost, exit_uncleanly
from ftray.worker.actor_host.modes import BaseMode
from ftray.worker.execution.arguments import stored_inputs
from ftray.worker.execution.generators import only_async_value, yields_returns

CANCEL_WAIT_S = 1.0
"""How long an exiting actor waits for the coroutines it cancels."""
EXIT_TIMEOUT_S = 6.0
"""After this time the process of an exiting actor ends in any case."""

Call = tuple[Link, PushActorTask, Any]


class Canceller(Protocol):
    """What cancels a running call: its asyncio task, or its cancel scope of trio."""

    def cancel(self) -> object: ...


class Lane:
    """One concurrency group and its event loop."""

    def __init__(self, mode: LoopMode, name: str, limit: int) -> None:
        self.mode = mode
        self.host = mode.host
        self.name = name
        """The thread's name. The default group uses the main thread."""
        self.limit = limit
        self.running = 0
        self.cancellers: dict[bytes, Canceller] = {}
        """The latest attempt of each running call. Any thread may read this."""
        self.waiting: deque[Call] = deque()
        self.thread: system.Thread | None = None
        self._inbox: deque[Call] = deque()
        self._take_scheduled = False

    # --- from any thread ---------------------------------------------------------------------------------------------

    def call_soon(self, function: Callable[[], Any]) -> None:
        """Schedules a function in the loop. Dropped if the loop has ended."""
        raise NotImplementedError

    def post(self, call: Call) -> None:
        """Queues a call from the reader thread."""
        self._inbox.append(call)
        if not self._take_scheduled:
            self._take_scheduled = True
            self.call_soon(self._take)

    def start_thread(self) -> None:
        """Starts the thread of a group's loop, if it has none yet. Raises RuntimeError."""
        with self.mode.starting:
            if self.thread is None:
                self.thread = start_runtime_thread(self.host.runtime, self.name, self.run)

    def run(self) -> None:
        """The thread's main function."""
        raise NotImplementedError

    # --- in the loop -------------------------------------------------------------------------------------------------

    def _take(self) -> None:
        self._take_scheduled = False  # cleared first, so that a later post schedules this again
        while self._inbox:
            self.waiting.append(self._inbox.popleft())
        self.start_waiting()

    def start_waiting(self) -> None:
        """Starts waiting calls, up to the limit."""
        queued = self.mode.queued
        while self.waiting and self.running < self.limit and not self.host.state.exit_reason:
            _, message, _ = self.waiting.popleft()
            latest = queued.pop(message.task_id, None)
            if latest is None or latest[1] is not message:
                self.host.drop_call(message)
            if latest is not None:
                self.start(*latest)

    def start(self, link: Link, message: PushActorTask, payload: Any) -> None:
        """Creates a loop task that runs the call."""
        raise NotImplementedError

    def cancel(self, task_id: bytes) -> None:
        """Cancels a call if it runs here."""
        if (canceller := self.cancellers.get(task_id)) is not None:
            canceller.cancel()

    def on_ended(self, task_id: bytes, canceller: Canceller) -> None:
        """Gives the place of a call that has ended to the next one."""
        if self.cancellers.get(task_id) is canceller:
            del self.cancellers[task_id]
        self.running -= 1
        if self.waiting:
            self.start_waiting()

    def on_replied(self) -> None:
        """Writes a ready reply now or very soon, regardless of other coroutines."""
        raise NotImplementedError

    async def call(self, link: Link, message: PushActorTask, payload: Any) -> None:
        """One call, awaited if the method is a coroutine function."""
        started = system.perf_counter()
        mode = self.mode
        host = self.host
        deferred = host.deferred
        if deferred.backlogs:
            _borrowed = deferred.admit(link, message, payload, mode.ordered_group(message))
            if _borrowed is None:
                return
        context = TaskContext(b"", message.task_id, message.attempt, mode.name(message.method), message.actor_id)
        context.link = link
        context.call = message, payload
        if message.name:
            context.rename(message.name)
        if host.detached:
            host.on_detached_call(link, context, started)
        current_task.set(context)
        host.state.started[message.task_id] = started
        held = False
        try:
            if message.deps and any(stored_inputs(message, payload)):  # large, or even on disk
                args, kwargs, held = await host.load_arguments_in_thread(message, payload)
            else:
                args, kwargs, held = host.load_arguments(message, payload, True)
            result = mode.method(message)(*args, **kwargs)
            if must_await(result):
                result = await result
            elif type(result) is AsyncGeneratorType and message.num_returns == 1:
                result = await only_async_value(result)
            if host.state.forked:
                end_child()
            args = kwargs = None  # type: ignore[assignment]
            if message.num_returns < 0 or yields_returns(message, result):
                await host.stream(link, message, result, started, held)
            else:
                host.succeed(link, message, result, started, held)
            result = None
        except ArgumentsPendingError:
            if not deferred.defer(link, message, payload, mode.ordered_group(message)):
                await self.call(link, message, payload)
        except BaseException as error:
            args = kwargs = result = None  # type: ignore[assignment]
            if host.state.exit_reason and not issubclass(type(error), Exception | ActorExit | SystemExit):
                return  # cancelled by the actor's exit, which the caller must see instead
            try:
                if not exit_uncleanly(host.state, error):
                    host.fail(link, message, error, started, held, context.function_name)
            except Exception as failure:  # The event loop would drop it, and the caller would wait for ever.
                host.runtime.reactor.internal_error("the reply to a failed call", failure)
        finally:
            host.state.started.pop(message.task_id, None)
            if host.runtime.features.watches_all:
                host.runtime.features.on_reply_queued(message)
        self.on_replied()


class LoopMode(BaseMode):
    """Base class that routes an async actor's calls to its lanes."""

    takes_over = True

    def __init__(self, host: ActorHost, spec: ActorCreation, lane_type: type[Lane]) -> None:
        super().__init__(host, spec, None)
        name = spec.class_name
        self.lanes = {group: lane_type(self, f"{name}.{group}", limit) for group, limit in self.limits().items()}
        self.main = self.lanes[""]
        self.others = [lane for lane in self.lanes.values() if lane is not self.main]
        self._reading = False
        self._reader: system.Thread | None = None
        self.starting = system.Lock()
        self._exit_limited = False
        self.in_loop = False
        """The main thread serves calls."""

    def dispatch(self, link: Link, message: PushActorTask, payload: Any) -> None:
        self.host.put_back((link, message, payload))
        self.serve()

    # --- an actor without groups: in the main loop -------------------------------------------------------------------

    def on_call(self, link: Link, message: PushActorTask, payload: Any) -> None:
        """Starts or queues a call."""
        lane = self.main
        if self._reply_if_cancelled(link, message):
            return
        if lane.running >= lane.limit:
            self.queued[message.task_id] = link, message, payload
            lane.waiting.append((link, message, payload))
        else:
            lane.start(link, message, payload)

    def _reply_if_cancelled(self, link: Link, message: PushActorTask) -> bool:
        """Replies to a call that was cancelled before it arrived."""
        host = self.host
        if not host.state.cancelled or message.task_id not in host.state.cancelled:
            return False
        host.reply_cancelled(link, message)
        self.host.flush()  # there may be no other call to flush it
        return True

    # --- an actor with groups: one reader thread ---------------------------------------------------------------------

    def start_reader(self) -> None:
        """Reads until actor exit, work for the main thread, or `stop_reader`; then calls `stop_main`."""
        self._reading = True
        self._reader = None
        until_started(self.host.runtime, self._start_reader_thread)

    def _start_reader_thread(self) -> None:
        with self.starting:
            if self._reading and self._reader is None:
                self._reader = start_runtime_thread(self.host.runtime, "ftray-calls", self._read_all)

    def stop_reader(self) -> None:
        """Stops the reader when the main thread leaves its loop."""
        with self.starting:
            self._reading = False
        self.host.wake()
        if self._reader is not None:
            self._reader.join()
        self.host.set_reader_thread()

    def stop_main(self) -> None:
        """Stops the main thread's loop. From the reader thread."""
        raise NotImplementedError

    def _read_all(self) -> None:
        host = self.host
        host.set_reader_thread()
        while self._reading and not host.state.exit_reason:
            item = host.next_call()
            if item is None:
                host.poll(-1)
                continue
            link, message, payload = item
            if link is None:
                host.put_back(item)
                break
            if not self._reply_if_cancelled(link, message):
                lane = self.lanes[self.group(message)]
                self.queued[message.task_id] = link, message, payload
                lane.post((link, message, payload))
                if lane is not self.main and lane.thread is None:
                    until_started(host.runtime, lane.start_thread)
        if host.state.exit_reason:
            self.limit_exit_time()
        self.stop_main()

    def running(self) -> Iterable[bytes]:
        return [task_id for lane in self.lanes.values() for task_id in tuple(lane.cancellers)]

    # --- both --------------------------------------------------------------------------------------------------------

    def threads_of(self, group: str) -> list[int]:
        if not group:
            return super().threads_of(group)
        thread = self.lanes[group].thread
        return [] if thread is None or thread.ident is None else [thread.ident]

    def on_exit(self) -> None:
        """A call has ended the actor: cancels the other calls in all loops."""
        raise NotImplementedError

    def cancel(self, task_id: bytes) -> bool:
        running = any(task_id in lane.cancellers for lane in self.lanes.values())
        if not running and self._cancel_queued(task_id):
            return True
        for lane in self.lanes.values():
            # Even if it was not found: it may be moving from the queue to the loop.
            lane.call_soon(lambda lane=lane: lane.cancel(task_id))  # type: ignore[misc]
        return running

    def limit_exit_time(self) -> None:
        """Ends the exiting actor's process if a coroutine does not stop in time; sooner if it is CPU-bound and keeps
        the main thread in its loop."""
        if self._exit_limited:
            return
        self._exit_limited = True

        def exit_if_busy() -> None:
            if self.in_loop:
                self.host.force_exit()

        self.host.call_later(CANCEL_WAIT_S, exit_if_busy)
        self.host.call_later(EXIT_TIMEOUT_S, self.host.force_exit)
