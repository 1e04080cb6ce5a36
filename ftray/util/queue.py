"""`Queue`: a first-in, first-out queue in an actor, for producers and consumers anywhere in the cluster.

Role: shell on the public API: an asyncio actor that holds the items and the waiters, and a handle that can be passed to
tasks and actors. A busy handle on the actor's node sends small items through `queue_channel.py`.

Rules:
- A caller's timeout runs on the actor's one thread, so it cannot race with an item.
- A blocked call is a coroutine, so it uses no thread and blocks no other call.
- A caller that stops waiting (Ctrl-C, a cancelled coroutine) withdraws its `get` (`_QueueActor.give_back`). Its next
  `get` waits for that, and so does not overtake the item. A getter whose channel has closed gets no item.
- Replies are the plain answers of `queue_items.py`, because exceptions cost more to send.

Rejected: `asyncio.Queue` with `asyncio.wait_for` (on some versions, a cancellation that races an item loses it).
"""

from __future__ import annotations

import queue
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from ftray.api.actor import ActorClass, exit_actor, kill
from ftray.api.calls.options import check_integer
from ftray.api.context import get_runtime_context
from ftray.api.entry import get_core
from ftray.api.objects import check_timeout, get, wait
from ftray.base.ids import TASK_ID_BYTES
from ftray.base.serialization.pickler import registered
from ftray.base.wire.user_signals import raised_by_handler, uninterrupted
from ftray.exceptions import ActorDiedError, FtrayError, SerializationError
from ftray.owner.shell.objects.refs import ObjectRef, unreported
from ftray.owner.shell.runtime.context import current_task
from ftray.owner.shell.submission.actor_errors import ended_on_purpose
from ftray.util.queue_channel import GET, PUT, USE_CALL, ActorEnds, HandleEnd
from ftray.util.queue_items import Answer, QueueItems
from ftray.util.serialization import program_serializers

GRACE_PERIOD_S = 5.0
CHECKPOINT_EVERY = 1_000
WAITERS_MAX = 1 << 30
"""Blocked calls count towards the actor's concurrency and the caller's calls in flight, so both limits are lifted."""
_OWN_ATTRIBUTES = ("_giving_back", "_channel", "_sent_serializers")
"""The attributes that a copy of a handle does not get."""


class Empty(queue.Empty):
    """The queue is empty, or no item arrived in time."""


class Full(queue.Full):
    """The queue is full, or no slot became free in time."""


class Queue:
    """A first-in, first-out queue in an actor. The actor ends with the last handle or on `shutdown`.

    `maxsize` is the maximum number of items; 0 or less means no limit. `actor_options` are the actor's options
    (`{"num_cpus": 1}`, `{"name": "jobs"}`). A reference put as an item is resolved: `get` returns its value. A
    `durable` queue keeps its items when its actor's process or node dies, and neither loses nor repeats one.

    Raises TypeError for invalid arguments. All methods raise ActorDiedError if the actor is dead or shut down.
    """

    durable = False
    _giving_back: tuple[ObjectRef[Any], ...] = ()
    _channel: HandleEnd | None = None
    _sent_serializers: dict[type, Callable[[Any], Any]] = {}

    def __init__(self, maxsize: int = 0, actor_options: dict[str, Any] | None = None, *, durable: bool = False) -> None:
        if isinstance(maxsize, bool) or not isinstance(maxsize, int):
            raise TypeError(f"maxsize must be a whole number of items, not {maxsize!r}")
        if actor_options is not None and not isinstance(actor_options, dict):
            raise TypeError(f"actor_options must be a dict of options, not {type(actor_options).__name__}")
        if not isinstance(durable, bool):
            raise TypeError(f"durable must be a bool, not {durable!r}")
        self.maxsize = maxsize
        options = dict(actor_options or {})
        self.durable = durable or options.get("durable") is True
        self.actor: Any
        if self.durable and not _in_local_mode():
            from ftray.util.durable_queue import DurableQueueActor

            options = {"checkpoint_every": CHECKPOINT_EVERY, "allow_out_of_order_execution": True, **options}
            options["durable"] = True
            self.actor = ActorClass(DurableQueueActor, options).remote(maxsize)
        else:
            self.durable = False
            options = {"max_concurrency": WAITERS_MAX, **options, "durable": False}
            self.actor = ActorClass(_QueueActor, options).remote(maxsize)
        self._attach()

    def _attach(self) -> None:
        self.actor._ftray_calls.inflight_max = WAITERS_MAX
        if not self.durable:
            self._channel = HandleEnd(self.actor)

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in self.__dict__.items() if name not in _OWN_ATTRIBUTES}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        if self.actor is not None:
            self._attach()

    def _calls(self) -> Any:
        if self.actor is None:
            raise _shut_down()
        return self.actor

    # --- how much is in it -------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        return self.qsize()

    def qsize(self) -> int:
        """The number of items, which may be out of date on return."""
        size: int = get(self._calls().qsize.remote())
        return size

    def size(self) -> int:
        """Alias of `qsize`."""
        return self.qsize()

    def empty(self) -> bool:
        """Whether the queue is empty."""
        return self.qsize() == 0

    def full(self) -> bool:
        """Whether the queue is full. An unbounded queue never is."""
        return 0 < self.maxsize <= self.qsize()

    # --- put ---------------------------------------------------------------------------------------------------------

    def put(self, item: Any, block: bool = True, timeout: float | None = None) -> None:
        """Appends an item. If `block`, waits at most `timeout` seconds for a free slot.

        Raises Full, ValueError for a negative timeout, SerializationError. After an interrupt the item may or may not
        have been added.
        """
        check_timeout(timeout if block else None)
        timeout = timeout if block else 0.0
        if program_serializers:
            self._send_serializers()
        answer = self._try_channel(PUT, item, timeout)
        if answer is USE_CALL:
            answer = self._call(lambda: self._calls().put.remote(item, timeout), "withdraw")
        _stored(answer)

    async def put_async(self, item: Any, block: bool = True, timeout: float | None = None) -> None:
        """Like `put`, without blocking the event loop."""
        check_timeout(timeout if block else None)
        self._send_serializers()
        ref = self._calls().put.remote(item, timeout if block else 0.0)
        _stored(await self._wait_async(ref, "withdraw"))

    def put_nowait(self, item: Any) -> None:
        """Adds an item without waiting, like `put(item, block=False)`."""
        self.put(item, block=False)

    def put_nowait_batch(self, items: Iterable[Any]) -> None:
        """Appends all items in order, or none. Raises Full if they do not all fit, TypeError."""
        if isinstance(items, str | bytes) or not isinstance(items, Iterable):
            raise TypeError(f"items must be a list or another iterable of items, not {type(items).__name__}")
        batch = list(items)
        self._send_serializers()
        room = get(self._calls().put_batch.remote(batch))
        if room is False:
            raise _shut_down()
        if room is not True:
            raise Full(f"{len(batch)} items do not fit: the queue has room for {room[0]} (maxsize {self.maxsize})")

    def _send_serializers(self) -> None:
        """The actor pickles each item again, so it needs the serializers that this process has registered."""
        if program_serializers == self._sent_serializers or not hasattr(self._calls(), "add_serializer"):
            return
        sent, self._sent_serializers = self._sent_serializers, dict(program_serializers)
        for cls, reducer in self._sent_serializers.items():
            if sent.get(cls) is not reducer:
                with suppress(SerializationError):  # Its class may never be in an item.
                    unreported(self.actor.add_serializer.remote(cls, reducer))

    # --- get ---------------------------------------------------------------------------------------------------------

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        """Removes and returns the first item. If `block`, waits at most `timeout` seconds for one.

        Raises Empty, ValueError for a negative timeout.
        """
        check_timeout(timeout if block else None)
        timeout = timeout if block else 0.0
        if self._giving_back:
            self._wait_for_give_backs()
        answer = self._try_channel(GET, None, timeout)
        if answer is USE_CALL:
            answer = self._call(lambda: self._calls().get.remote(timeout), "give_back")
        return answer[0] if answer else _item(answer)  # A signal handler could raise in any further call.

    async def get_async(self, block: bool = True, timeout: float | None = None) -> Any:
        """Like `get`, without blocking the event loop. Cancelling the coroutine loses no item."""
        check_timeout(timeout if block else None)
        for given in (awaited := self._giving_back):
            with suppress(FtrayError):  # The call below says why.
                await given
        self._forget_give_backs(awaited)
        ref = self._calls().get.remote(timeout if block else 0.0)
        return _item(await self._wait_async(ref, "give_back"))

    def get_nowait(self) -> Any:
        """Takes an item without waiting, like `get(block=False)`."""
        return self.get(block=False)

    def get_nowait_batch(self, num_items: int) -> list[Any]:
        """Removes and returns the first `num_items` items. Raises Empty and removes none if there are fewer; TypeError,
        ValueError for a negative number."""
        check_integer("num_items", num_items, "get_nowait_batch", 0)
        self._wait_for_give_backs()
        answer = self._call(lambda: self._calls().get_batch.remote(num_items), "give_back_batch")
        if answer is False:
            raise _shut_down()
        if answer.__class__ is tuple:  # As in `get`, this avoids a call.
            raise Empty(f"the queue has {answer[0]} items, not {num_items}")
        items: list[Any] = answer
        return items

    # --- waiting, and giving up ---------------------------------------------------------------------------------------

    def _try_channel(self, kind: int, item: Any, timeout: float | None) -> Any:
        channel = self._channel
        if channel is None or channel.actor is not self.actor:
            return USE_CALL
        try:
            return channel.request(kind, item, timeout)
        except BaseException:
            if channel.has_undone:
                self._follow_undo(channel)
            raise

    @uninterrupted
    def _follow_undo(self, channel: HandleEnd) -> None:
        channel.has_undone = False
        self._giving_back += (unreported(channel.actor.read_channels.remote()),)

    def _call(self, submit: Callable[[], ObjectRef[Any]], take_back: str) -> Any:
        """Submits inside the `try`, so that no interrupt falls between the call and its handling."""
        ref = None
        try:
            ref = submit()
            wait([ref])  # unlike `get`, this does not warn about long waits, which are normal here
            return get(ref)
        except BaseException as error:
            if ref is not None:  # A second signal's handler could raise in any other call here.
                self._take_back_if_interrupted(error, ref, take_back)
            raise

    @uninterrupted
    def _take_back_if_interrupted(self, error: BaseException, ref: ObjectRef[Any], method: str) -> None:
        if raised_by_handler(error) or not isinstance(error, Exception):
            self._take_back(ref, method)

    async def _wait_async(self, ref: ObjectRef[Any], take_back: str) -> Any:
        try:
            return await ref
        except Exception:
            raise
        except BaseException:  # an asyncio or trio cancellation
            self._take_back(ref, take_back)
            raise

    @uninterrupted
    def _take_back(self, ref: ObjectRef[Any], method: str) -> None:
        unreported(ref)
        if self.actor is None:
            return
        if method == "give_back_batch":
            if hasattr(self.actor, method):  # A handle that an earlier release has stored lacks it.
                self._giving_back += (unreported(self.actor.give_back_batch.remote(ref)),)
            return
        if self.durable:
            unreported(self.actor.withdraw.remote(ref.binary()[:TASK_ID_BYTES]))
        elif method == "withdraw":
            unreported(self.actor.withdraw.remote(ref.task_id(), [ref]))
        if method == "give_back":
            arguments = (ref,) if self.durable else (ref.task_id(), [ref])
            self._giving_back += (unreported(self.actor.give_back.remote(*arguments)),)

    def _wait_for_give_backs(self) -> None:
        if awaited := self._giving_back:
            wait(list(awaited), num_returns=len(awaited))
            self._forget_give_backs(awaited)

    def _forget_give_backs(self, done: tuple[ObjectRef[Any], ...]) -> None:
        if done:
            ended = set(done)
            self._giving_back = tuple(ref for ref in self._giving_back if ref not in ended)

    # --- the end -----------------------------------------------------------------------------------------------------

    def shutdown(self, force: bool = False, grace_period_s: float = GRACE_PERIOD_S) -> None:
        """Stops the actor and discards its items. Blocked callers get ActorDiedError.

        Without `force`, earlier calls are answered first, and the actor is killed after `grace_period_s` seconds at the
        latest. Idempotent.
        """
        check_timeout(grace_period_s)
        actor, self.actor = self.actor, None
        self._channel = None
        if actor is None:
            return
        if not force:
            if self.durable:
                unreported(actor.close.remote())
            done, _ = wait([unreported(actor.stop.remote())], timeout=grace_period_s)
            if done:
                return
        kill(actor)


def _in_local_mode() -> bool:
    """Whether the session is in local mode. There, no process can die, and only a coroutine can wait without blocking
    the program."""
    from ftray.driver.local.core import LocalCore  # few programs need it

    return isinstance(get_core(), LocalCore)


def _stored(answer: bool | None) -> None:
    if answer is None:
        raise Full("the queue is full")
    if not answer:
        raise _shut_down()


def _item(answer: Any) -> Any:
    if answer is None:
        raise Empty("the queue is empty")
    if answer is False:
        raise _shut_down()
    return answer[0]


def _shut_down() -> ActorDiedError:
    return ended_on_purpose("the queue was shut down; make a new one", class_name="Queue")


class _QueueActor:
    """Serves a `QueueItems`. All methods run in one event loop, and are atomic between `await`s."""

    def __init__(self, maxsize: int) -> None:
        import asyncio

        self._loop = asyncio.get_running_loop()
        self._sleep = asyncio.sleep
        self._queue = QueueItems(maxsize)
        self._channels = ActorEnds(self._loop, self._queue)
        self._blocked_calls = 0

    def qsize(self) -> int:
        return len(self._queue.items)

    async def put(self, item: Any, timeout: float | None) -> bool | None:
        queue = self._queue
        if queue.is_stopped:
            return False
        if queue.room() > 0:
            queue.add(item)
            return True
        if timeout == 0:
            return None
        done: bool | None = await self._block(partial(queue.add_putter, item=item), timeout, None)
        return done

    async def get(self, timeout: float | None) -> Any:
        queue = self._queue
        if queue.items:
            return (queue.take(),)
        if queue.is_stopped:
            return False
        if timeout == 0:
            return None
        return await self._block(queue.add_getter, timeout, getattr(current_task.get(), "link", None))

    async def _block(self, add: Callable[[str, Answer], None], timeout: float | None, link: Any) -> Any:
        """Waits for the answer to this call. It takes none once `link`, if given, has closed."""
        call = get_runtime_context().get_task_id() or ""
        future = self._loop.create_future()
        add(call, partial(_resolve, future, link))
        timer = None if timeout is None else self._loop.call_later(timeout, self._queue.withdraw, call)
        self._blocked_calls += 1
        try:
            return await future
        except BaseException:
            if future.done() and not future.cancelled() and type(future.result()) is tuple:
                self._queue.give_back(future.result()[0])  # cancelled after receiving the item
            self._queue.withdraw(call)
            raise
        finally:
            self._blocked_calls -= 1
            if timer is not None:
                timer.cancel()

    async def give_back(self, call: str, refs: list[Any]) -> None:
        """Withdraws a `get`, and puts back any item that it received."""
        if not self._queue.withdraw(call) and (answer := await refs[0]):
            self._queue.give_back(answer[0])

    def give_back_batch(self, answer: Any) -> None:
        """Puts back the items, if any, of a `get_batch` whose caller has stopped waiting."""
        if isinstance(answer, list):
            self._queue.give_back(*answer)

    async def withdraw(self, call: str, refs: list[Any]) -> None:
        """Withdraws a blocked `put`."""
        self._queue.withdraw(call)

    def put_batch(self, items: list[Any]) -> bool | tuple[int]:
        if self._queue.is_stopped:
            return False
        room = self._queue.room()
        if len(items) > room:
            return (max(0, room),)
        for item in items:
            self._queue.add(item)
        return True

    def get_batch(self, count: int) -> Any:
        if self._queue.is_stopped:
            return False
        if count > len(self._queue.items):
            return (len(self._queue.items),)
        return [self._queue.take() for _ in range(count)]

    def add_serializer(self, cls: type, reducer: Callable[[Any], Any]) -> None:
        registered[cls] = reducer

    def open_channel(self, path: str) -> bool:
        """Connects to a handle, unless this actor could restart or is detached."""
        core = get_core()
        creation = core.execution and core.execution.state.creation
        if not creation or creation.max_restarts or core.runtime.detached:
            return False
        return self._channels.open(path)

    def read_channels(self) -> None:
        """Returns once an interrupted request of the caller has been undone."""
        self._channels.read()

    async def stop(self) -> None:
        self._queue.stop()
        while self._blocked_calls:  # let those calls reply before the actor exits
            await self._sleep(0)
        exit_actor()


def _resolve(future: Any, link: Any, answer: Any) -> bool:
    """The `Answer` of a blocked call."""
    if future.done():
        return False
    is_taken = link is None or not link.closed
    future.set_result(answer if is_taken else None)
    return is_taken
