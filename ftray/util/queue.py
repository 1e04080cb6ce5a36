"""`Queue`: a first-in, first-out queue in an actor, for producers and consumers anywhere in the cluster.

Role: shell on the public API: the handle, which can be passed to tasks and actors. The actor is in `queue_actor.py` or
`durable_queue.py`. A busy handle on the actor's node sends small items through `queue_channel.py`.

Rules:
- A caller that stops waiting (Ctrl-C, a cancelled coroutine) withdraws its `get` (`_QueueActor.give_back`) or releases
  its block (`queue_blocks.py`). Its next `get` or `take` waits for that, and so does not overtake the item.
- A task's owner learns of a `get` before an item leaves the queue (`features/consumers.py`).
"""

from __future__ import annotations

import queue
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, NamedTuple

from msgspec.structs import replace

from ftray.api.actor import ActorClass, kill
from ftray.api.actor_handles import ActorHandle
from ftray.api.calls.actor_facts import ClassFacts
from ftray.api.calls.options import check_integer
from ftray.api.entry import get_core
from ftray.api.objects import check_timeout, get, wait
from ftray.base.ids import TASK_ID_BYTES
from ftray.base.wire.user_signals import raised_by_handler, uninterrupted
from ftray.exceptions import ActorDiedError, FtrayError, SerializationError, UsageValueError
from ftray.features.core import Core
from ftray.owner.shell.objects.refs import ObjectRef, unreported
from ftray.owner.shell.runtime.context import current_task
from ftray.owner.shell.submission.actor_errors import ended_on_purpose
from ftray.util.queue_actor import _QueueActor
from ftray.util.queue_blocks import Block, Source
from ftray.util.queue_channel import FINISH, GET, PUT, TAKE, USE_CALL, HandleEnd
from ftray.util.queue_consumers import this_consumer
from ftray.util.queue_contents import MAX_ATTEMPTS, Consumer, Taken
from ftray.util.serialization import program_serializers

GRACE_PERIOD_S = 5.0
CHECKPOINT_EVERY = 1_000
WAITERS_MAX = 1 << 30
"""Blocked calls count towards the actor's concurrency and the caller's calls in flight, so both limits are lifted."""
_OWN_ATTRIBUTES = ("_core", "_id", "_giving_back", "_channel", "_sent_serializers", "_consumer", "_finisher")
"""The attributes that a copy of a handle does not get."""


class Empty(queue.Empty):
    """The queue is empty, or no item arrived in time."""


class Full(queue.Full):
    """The queue is full, or no slot became free in time."""


class FailedItem(NamedTuple):
    """An item that a queue has set aside, with the number of its `attempts`. `reason` is the traceback of the last one,
    or the cause of its consumer's death."""

    item: Any
    attempts: int
    reason: str


class Queue:
    """A first-in, first-out queue in an actor. The actor ends with the last handle or on `shutdown`.

    `maxsize` is the maximum number of items; 0 or less means no limit. `actor_options` are the actor's options
    (`{"num_cpus": 1}`, `{"name": "jobs"}`). A reference put as an item is resolved: `get` returns its value. A
    `durable` queue keeps its items when its actor's process or node dies, and neither loses nor repeats one. An item
    is set aside when `max_attempts` blocks of `take` have failed with it; -1 means never.

    Raises TypeError or ValueError for invalid arguments. All methods raise ActorDiedError if the actor is dead or shut
    down.
    """

    durable = False
    _giving_back: tuple[ObjectRef[Any], ...] = ()
    _channel: HandleEnd | None = None
    _sent_serializers: dict[type, Callable[[Any], Any]] = {}
    _consumer: Consumer | None = None
    _finisher: Any = None
    _creator = b""
    """The id prefix of the attempt that has created the queue; empty if another attempt could find it too."""

    def __init__(
        self,
        maxsize: int = 0,
        actor_options: dict[str, Any] | None = None,
        *,
        durable: bool = False,
        max_attempts: int = MAX_ATTEMPTS,
    ) -> None:
        if isinstance(maxsize, bool) or not isinstance(maxsize, int):
            raise TypeError(f"maxsize must be a whole number of items, not {maxsize!r}")
        if actor_options is not None and not isinstance(actor_options, dict):
            raise TypeError(f"actor_options must be a dict of options, not {type(actor_options).__name__}")
        if not isinstance(durable, bool):
            raise TypeError(f"durable must be a bool, not {durable!r}")
        check_integer("max_attempts", max_attempts, "Queue", -1)
        if max_attempts == 0:
            raise UsageValueError("max_attempts must be 1 or more, or -1 for no limit, not 0")
        self.maxsize = maxsize
        options = dict(actor_options or {})
        if not (options.get("name") or options.get("lifetime") == "detached"):
            context = get_core().runtime.context()
            self._creator = b"" if context.actor_id else context.prefix
        self.durable = durable or options.get("durable") is True
        self.actor: Any
        if self.durable and not _in_local_mode():
            from ftray.util.durable_queue import DurableQueueActor

            options = {"checkpoint_every": CHECKPOINT_EVERY, "allow_out_of_order_execution": True, **options}
            options["durable"] = True
            self.actor = ActorClass(DurableQueueActor, options).remote(maxsize, max_attempts)
        else:
            self.durable = False
            options = {"max_concurrency": WAITERS_MAX, **options, "durable": False}
            self.actor = ActorClass(_QueueActor, options).remote(maxsize, max_attempts)
        self._attach()

    def _attach(self) -> None:
        self._core: Core = self.actor._ftray_core
        self._id: bytes = self.actor._ftray_calls.actor_id
        self.actor._ftray_calls.inflight_max = WAITERS_MAX
        if not self.durable:
            self._channel = HandleEnd(self.actor)

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in self.__dict__.items() if name not in _OWN_ATTRIBUTES}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        if self.actor is None:
            return
        facts = self.actor._ftray_facts
        if "take" not in facts.methods:  # An earlier release has stored this handle.
            from ftray.util.durable_queue import DurableQueueActor

            methods = ClassFacts(DurableQueueActor if self.durable else _QueueActor).methods
            self.actor = ActorHandle(self.actor._ftray_ref, replace(facts, methods=methods))
        self._attach()

    def _calls(self) -> Any:
        if self.actor is None:
            raise _shut_down()
        return self.actor

    # --- how much is in it -------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        return self.qsize()

    def qsize(self) -> int:
        """The number of queued items, which may be out of date on return. Items in a block of `take` do not count."""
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

    def unfinished(self) -> int:
        """The number of items that are queued or in a block of `take`. If only such blocks put further items, 0 means
        that all work is done."""
        count: int = get(self._calls().unfinished.remote())
        return count

    def join(self, timeout: float | None = None) -> bool:
        """Waits at most `timeout` seconds until no item is `unfinished`, and returns whether that has happened.

        Raises ValueError for a negative timeout.
        """
        check_timeout(timeout)
        answer = self._call(lambda: self._calls().join.remote(timeout), "withdraw")
        if answer is False:
            raise _shut_down()
        return answer is True

    def failed_items(self, clear: bool = False) -> list[FailedItem]:
        """The items that were set aside after `max_attempts`, oldest first. With `clear`, the queue forgets them."""
        return [FailedItem(*failure) for failure in get(self._calls().failures.remote(bool(clear)))]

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
        if program_serializers == self._sent_serializers or self.durable:
            return
        sent, self._sent_serializers = self._sent_serializers, dict(program_serializers)
        for cls, reducer in self._sent_serializers.items():
            if sent.get(cls) is not reducer:
                with suppress(SerializationError):  # Its class may never be in an item.
                    unreported(self._calls().add_serializer.remote(cls, reducer))

    # --- get ---------------------------------------------------------------------------------------------------------

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        """Removes and returns the first item. If `block`, waits at most `timeout` seconds for one.

        The item is lost if the caller dies, so a task that calls this is retried only if it sets `max_retries`. `take`
        loses no item. Raises Empty, ValueError for a negative timeout.
        """
        if timeout is not None and block:
            check_timeout(timeout)
        timeout = timeout if block else 0.0
        self._note_get()
        if self._giving_back:
            self._wait_for_give_backs()
        answer = self._try_channel(GET, None, timeout)
        if answer is USE_CALL:
            answer = self._call(lambda: self._calls().get.remote(timeout), "give_back")
        return answer[0] if answer else _item(answer)  # A signal handler could raise in any further call.

    async def get_async(self, block: bool = True, timeout: float | None = None) -> Any:
        """Like `get`, without blocking the event loop. Cancelling the coroutine loses no item."""
        check_timeout(timeout if block else None)
        self._note_get()
        await self._await_give_backs()
        ref = self._calls().get.remote(timeout if block else 0.0)
        return _item(await self._wait_async(ref, "give_back"))

    def get_nowait(self) -> Any:
        """Removes an item without waiting, like `get(block=False)`."""
        return self.get(block=False)

    def get_nowait_batch(self, num_items: int) -> list[Any]:
        """Removes and returns the first `num_items` items. Raises Empty and removes none if there are fewer; TypeError,
        ValueError for a negative number."""
        check_integer("num_items", num_items, "get_nowait_batch", 0)
        self._note_get()
        self._wait_for_give_backs()
        answer = self._call(lambda: self._calls().get_batch.remote(num_items), "give_back_batch")
        if answer is False:
            raise _shut_down()
        if answer.__class__ is tuple:  # As in `get`, this avoids a call.
            raise Empty(f"the queue has {answer[0]} items, not {num_items}")
        items: list[Any] = answer
        return items

    def _note_get(self) -> None:
        """Precedes every kind of `get`."""
        if self.actor is not None and (self._core.execution is not None or current_task.get() is not None):
            self._core.consumers.note_get(self._creator)
        if self._core.outbox is None:
            self._core.repetitions.on_consuming(self._creator)

    # --- take --------------------------------------------------------------------------------------------------------

    def take(self, block: bool = True, timeout: float | None = None) -> Block[Any]:
        """Lends the first item to a block: `with queue.take() as item`, or `async with` in a coroutine.

        The item leaves the queue when the block ends. If the block raises or its process dies, the item is delivered
        again, or set aside after `max_attempts`. If `block`, the statement waits at most `timeout` seconds for an item,
        and then raises Empty. Raises ValueError for a negative timeout, RuntimeError in a durable actor.
        """
        return self._block(None, block, timeout)

    def take_batch(self, max_items: int, block: bool = True, timeout: float | None = None) -> Block[list[Any]]:
        """Like `take`, for a list of at least one and at most `max_items` items. They are finished, delivered again or
        set aside together. Raises TypeError, ValueError for a number below 1."""
        check_integer("max_items", max_items, "take_batch", 1)
        return self._block(max_items, block, timeout)

    def _block(self, count: int | None, block: bool, timeout: float | None) -> Block[Any]:
        check_timeout(timeout if block else None)
        if self._consumer is None:
            core = self._calls()._ftray_core
            if core.outbox is not None:
                raise RuntimeError(
                    "a durable actor cannot use `take`: a crash would roll its state back, but not the end of the "
                    "block. Use `get` of a durable queue, whose items reach the actor's state exactly once"
                )
            self._consumer = core.on_cluster(this_consumer)
        if self._core.execution is not None:
            self._core.consumers.note_get(self._creator, "take")
        operations = self._take, self._take_async, self._finish, self._release
        source = Source(self._core, self._id, self._creator, *operations, _empty)
        return Block(source, count, timeout if block else 0.0)

    def _take(self, number: int, count: int, timeout: float | None) -> Taken | None:
        if self._giving_back:
            self._wait_for_give_backs()
        answer = self._try_channel(TAKE, number, timeout) if count == 1 else USE_CALL
        if answer is USE_CALL:
            answer = self._call(lambda: self._calls().take.remote(self._consumer, number, count, timeout), "")
        return _taken(answer)

    async def _take_async(self, number: int, count: int, timeout: float | None) -> Taken | None:
        await self._await_give_backs()
        return _taken(await self._wait_async(self._calls().take.remote(self._consumer, number, count, timeout), ""))

    def _finish(self, number: int) -> bytes:
        if self._core.execution is not None:
            try:
                self._core.consumers.note_get(self._creator, "finish")
            except BaseException:  # The attempt that counts must get the item.
                self._release(number, None)
                raise
        if self._try_channel(FINISH, number, 0.0) is not USE_CALL or not self._is_open():
            return b""
        # The end of a block is repeated after a broken connection, or its item would stay taken.
        self._finisher = self._finisher or self.actor.finish.options(max_task_retries=-1, num_returns=0)
        self._finisher.remote(self._consumer, number)
        self._flush()
        call_id: bytes = self.actor._ftray_calls.latest_id
        return call_id

    def _release(self, number: int, reason: str | None) -> None:
        if self._is_open():
            ref = self.actor.release.options(max_task_retries=-1).remote(self._consumer, number, reason)
            self._giving_back += (unreported(ref),)
            self._flush()

    def _is_open(self) -> bool:
        return self.actor is not None and not self._core.runtime.closed

    def _flush(self) -> None:
        with self._core.runtime.lock:
            self._core.runtime.flush()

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
        """Undoes a call with this method of the actor. A `take` needs none, since its block is released."""
        unreported(ref)
        if self.actor is None:
            return
        if method == "give_back_batch":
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

    async def _await_give_backs(self) -> None:
        for given in (awaited := self._giving_back):
            with suppress(FtrayError):  # The next call says why.
                await given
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
        self._channel = self._finisher = None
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
        raise _empty()
    if answer is False:
        raise _shut_down()
    return answer[0]


def _taken(answer: Any) -> Taken | None:
    if answer is False:
        raise _shut_down()
    taken: Taken | None = answer
    return taken


def _empty() -> Empty:
    return Empty("the queue is empty")


def _shut_down() -> ActorDiedError:
    return ended_on_purpose("the queue was shut down; make a new one", class_name="Queue")
