"""A socket between a busy `Queue` handle and its actor on the same node, for small items.

Role: shell, both ends. A request needs no task, reference or reactor, so it costs a fraction of an actor call. It has
the same effect, and the caller waits for its reply. Whatever a channel does not do, the handle does with a call.

Rules:
- A unix socket closes only when one end closes it or dies, so no request is repeated. An actor that could restart
  accepts no channel: a `put` that its death leaves unanswered would reach the next incarnation too.
- A request never overtakes a call: a process uses no channel while it has unfinished calls to the actor.
- The actor changes the queue only if it could send the reply.
- A request waits for one or two periods of `WAIT_S`. A longer wait is a call, which lends out the caller's CPU and
  appears in explanations of waits.
- An interrupted caller sends `UNDO` with its request's number, and later skips that request's reply.
- `FINISH` has no reply. Once it is sent, the actor can read it, even after the sender's death.

Rejected: buffering or prefetching items in the handle (they would die with it, and other callers would not see them);
a ring in shared memory (a stopped process could hold its lock); peer queries (they take three times as long).
"""

from __future__ import annotations

import enum
import errno
import math
import os
import socket
import weakref
from collections.abc import Callable
from contextlib import suppress
from struct import Struct
from typing import TYPE_CHECKING, Any

from ftray.api.objects import get
from ftray.base import system
from ftray.base.portability.platforms import READABLE
from ftray.base.serialization.codec import deserialize, serialize
from ftray.base.wire.user_signals import raised_by_handler
from ftray.exceptions import FtrayError, SerializationError
from ftray.features.core import Core
from ftray.features.current_core import core_or_none
from ftray.owner.tasks.actor_calls import ALIVE
from ftray.util.queue_consumers import this_consumer
from ftray.util.queue_contents import Consumer, Mark
from ftray.util.queue_items import QueueItems, Request

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

PUT, GET, TAKE, FINISH, UNDO = range(5)
"""The kinds of requests."""
DONE, NOT_NOW, NEEDS_CALL = range(3)
"""The kinds of replies."""
HEAD = Struct("<B?Q")
"""A message's kind, whether the request may wait, and the request's number. A packed item may follow."""
BLOCK = Struct("<Q")
"""The number of a block, which follows the head of `TAKE` and `FINISH`."""
MARK = Struct("<QQQ")
"""The mark of a taken item, which precedes the item in the reply."""
ITEM_BYTES_MAX = 96 << 10
MESSAGE_BYTES_MAX = HEAD.size + MARK.size + ITEM_BYTES_MAX
CALLS_BEFORE_OPENING = 20
"""A channel is opened for a handle that has made so many calls."""
CALLS_AFTER_LARGE_ITEM = 50
"""So many operations skip the channel after an item that needs a call, because such an item is pickled twice."""
CHANNELS_MAX = 128
"""The most channels of one actor. Each takes a descriptor."""
ROUNDS_MAX = 16
"""How often the actor reads its channels in a row. A pass through its event loop costs more than a request."""
WAIT_S = 0.002
TIMEOUT_MIN_S = 0.1
"""A request with a shorter timeout does not wait, since its call would then end noticeably late."""
UNSERVED_ERRNOS = (errno.EPIPE, errno.ECONNRESET, errno.ENOTCONN, errno.EMSGSIZE, errno.ENOBUFS, errno.ENOMEM)
"""The request was not sent, or the actor has died or closed the channel without acting on it."""


def _packed(item: Any) -> bytes | None:
    """None for an item that needs a call: it is large, holds references, or cannot be pickled."""
    try:
        value = serialize(item)
    except SerializationError:
        return None
    return None if value.refs or value.size > ITEM_BYTES_MAX else value.to_bytes()


def _packed_with_mark(items: list[Any], marks: list[Mark]) -> bytes | None:
    data = _packed(items[0])
    return None if data is None else MARK.pack(*marks[0]) + data


class Outcome(enum.Enum):
    USE_CALL = enum.auto()
    """The queue is unchanged, and the handle must make a call instead."""


USE_CALL = Outcome.USE_CALL


class HandleEnd:
    """A handle's end of its channel, which is opened once the handle is busy. One thread at a time uses it."""

    def __init__(self, actor: Any) -> None:
        self.actor = actor
        self._core: Core = actor._ftray_core
        self._calls = actor._ftray_calls
        self._socket: system.Socket | None = None
        self._turn = [True]
        """Empty while a thread uses the channel. Releasing a lock is a call, after which a signal handler could raise
        and drop the item in hand."""
        self._number = 0
        self._calls_due: float = CALLS_BEFORE_OPENING
        """How many more operations are calls; infinite if the channel cannot be used."""
        self.has_undone = False
        """Set when a request was interrupted. Calls may overtake its `UNDO` until the actor has read the channel."""

    def request(self, kind: int, item: Any, timeout_s: float | None) -> Any:
        """Tries a request. Returns the answer that its call would give, or `USE_CALL`. `item` is the item of a `PUT`,
        or the number of the block of a `TAKE` or `FINISH`."""
        if kind == FINISH:  # It never waits, not even for the channel to open.
            if self._socket is None:
                return USE_CALL
        elif self._calls_due > 0:
            self._calls_due -= 1
            return USE_CALL
        core = self._core
        # Durable actors and checkpointed tasks record the calls that they make.
        if core is not core_or_none() or core.outbox is not None or core.on_actor_call is not None:
            return USE_CALL
        if self._calls.state != ALIVE or (self._calls.unfinished and not self._may_open_behind_calls(kind)):
            return USE_CALL
        try:
            del self._turn[0]
        except IndexError:
            return USE_CALL
        try:
            if (sock := self._socket or self._open()) is None:
                self._calls_due = math.inf
                return USE_CALL
            if kind == TAKE and self._calls.unfinished:
                return USE_CALL
            if (data := b"" if kind == GET else _packed(item) if kind == PUT else BLOCK.pack(item)) is None:
                self._calls_due = CALLS_AFTER_LARGE_ITEM
                return USE_CALL
            answer = self._exchange(sock, kind, timeout_s is None or timeout_s >= TIMEOUT_MIN_S, data)
            return USE_CALL if answer is None and timeout_s != 0 else answer
        finally:
            self._turn += [True]

    def _may_open_behind_calls(self, kind: int) -> bool:
        """Without a channel, each `take` finds the call that finishes the block before it still unanswered."""
        return kind == TAKE and self._socket is None

    def _exchange(self, sock: system.Socket, kind: int, may_wait: bool, data: bytes) -> Any:
        self._number = number = self._number + 1
        undo = HEAD.pack(UNDO, False, number)  # A second signal's handler could raise after any call before its `send`.
        try:
            sock.send(HEAD.pack(kind, may_wait, number) + data)
            if kind == FINISH:
                return True
            while reply := sock.recv(MESSAGE_BYTES_MAX):
                outcome, _, answered = HEAD.unpack_from(reply)
                if answered != number:
                    continue
                if outcome == DONE and kind == TAKE:
                    return [deserialize(reply[HEAD.size + MARK.size :])], [MARK.unpack_from(reply, HEAD.size)]
                if outcome == DONE:
                    return True if kind == PUT else (deserialize(reply[HEAD.size :]),)
                if outcome == NOT_NOW:
                    return None
                self._calls_due = CALLS_AFTER_LARGE_ITEM
                return USE_CALL
        except SerializationError:  # Like a call, this consumes the item. Otherwise it would block the queue.
            raise
        except BaseException as error:
            self.has_undone = True
            try:  # `suppress` would be such a call.
                sock.send(undo)
            except ConnectionError:
                pass
            if raised_by_handler(error) or not isinstance(error, OSError) or error.errno not in UNSERVED_ERRNOS:
                raise
        self._calls_due = math.inf
        return USE_CALL

    def _open(self) -> system.Socket | None:
        """Has the actor connect to this process. Returns None if the queue must do without a channel."""
        runtime = self._core.runtime
        if self._core.is_client or not (runtime.config.open_queue_channels and runtime.raylet_endpoint):
            return None
        if self._calls.node_id != runtime.node_id:
            return None
        folder = os.path.dirname(runtime.raylet_endpoint.removeprefix("unix:"))
        path = f"{folder}/q-{system.urandom(6).hex()}.sock"
        try:
            with system.Socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
                listener.setblocking(False)
                listener.bind(path)
                listener.listen(1)
                if not get(self.actor.open_channel.remote(path, this_consumer())):
                    return None
                sock, _ = listener.accept()
        except (FtrayError, OSError) as error:
            if raised_by_handler(error):
                raise
            return None
        finally:
            with suppress(FileNotFoundError):
                system.unlink(path)
        sock.setblocking(True)
        weakref.finalize(self, sock.close)
        self._socket = sock
        return sock


class ActorEnds:
    """The actor's ends of all channels. Everything here runs in its event loop. `watch` precedes each `take`."""

    def __init__(self, loop: AbstractEventLoop, queue: QueueItems, watch: Callable[[Consumer], None]) -> None:
        self.watch = watch
        self._loop = loop
        self.queue = queue
        self._ends: dict[int, _ActorEnd] = {}
        """By descriptor."""
        self._epoll: system.epoll | None = None
        self._waiting: dict[_ActorEnd, int] = {}
        """The channels whose requests have begun to wait in this period, with the numbers of these requests."""
        self._is_ticking = False

    def open(self, path: str, consumer: Consumer) -> bool:
        """Connects to a handle that listens at this path. Returns whether that has succeeded. Raises OSError."""
        if len(self._ends) >= CHANNELS_MAX:
            return False
        if self._epoll is None:
            self._epoll = system.epoll()
            self._loop.add_reader(self._epoll.fileno(), self.read)
        sock = system.Socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            sock.setblocking(False)
            sock.connect(path)
            self._epoll.register(sock.fileno(), READABLE)
        except OSError:
            sock.close()
            return False
        self._ends[sock.fileno()] = _ActorEnd(self, sock, consumer)
        return True

    def read(self) -> None:
        """Handles the requests that have arrived, and those that follow at once."""
        if self._epoll is None:
            return
        for _ in range(ROUNDS_MAX):
            if not (events := self._epoll.poll(0, CHANNELS_MAX)):
                return
            for fd, _ in events:
                if (end := self._ends.get(fd)) is not None:
                    end.read()

    def close(self, sock: system.Socket) -> None:
        if self._epoll is not None and (end := self._ends.pop(sock.fileno(), None)) is not None:
            self._epoll.unregister(sock.fileno())
            sock.close()
            self.queue.withdraw(end)

    def limit_wait(self, end: _ActorEnd) -> None:
        self._waiting[end] = end.number
        if not self._is_ticking:
            self._is_ticking = True
            self._loop.call_later(WAIT_S, self._on_tick, {})

    def _on_tick(self, overdue: dict[_ActorEnd, int]) -> None:
        for end, number in overdue.items():
            if end.number == number:
                self.queue.withdraw(end)
        waiting, self._waiting = self._waiting, {}
        self._is_ticking = bool(waiting)
        if waiting:
            self._loop.call_later(WAIT_S, self._on_tick, waiting)


class _ActorEnd:
    def __init__(self, channels: ActorEnds, sock: system.Socket, consumer: Consumer) -> None:
        self._channels = channels
        self._consumer = consumer
        self._queue = channels.queue
        self._socket = sock
        self.number = 0
        """The number of the latest request."""
        self._given: tuple[Any] | None = None
        """The answer to that request, if it is a `GET` that has removed an item."""

    def read(self) -> None:
        """Handles one request, if there is one."""
        try:
            message = self._socket.recv(MESSAGE_BYTES_MAX)
        except BlockingIOError, ConnectionResetError:  # Linux reports a reset before the requests that precede it.
            return
        except OSError:
            message = b""
        if len(message) < HEAD.size:
            self._channels.close(self._socket)
            return
        kind, may_wait, number = HEAD.unpack_from(message)
        if kind == UNDO:
            self._undo(number)
            return
        self.number = number
        self._given = None
        if kind in (TAKE, FINISH) and len(message) != HEAD.size + BLOCK.size:
            self._channels.close(self._socket)
        elif kind == FINISH:
            self._queue.finish(self._consumer, *BLOCK.unpack_from(message, HEAD.size))
            self._queue.serve()
        elif self._queue.is_stopped:
            self._answer(False)
        elif kind == PUT:
            self._put(message[HEAD.size :], may_wait)
        elif kind == TAKE:
            self._channels.watch(self._consumer)
            self._get(may_wait, (self._consumer, BLOCK.unpack_from(message, HEAD.size)[0], 1))
        else:
            self._get(may_wait, None)

    def _put(self, data: bytes, may_wait: bool) -> None:
        try:
            item = deserialize(data)
        except Exception:  # The call reports it.
            self._answer(False)
            return
        queue = self._queue
        if queue.room() > 0:
            if self._answer(True):
                queue.add(item)
        elif may_wait:
            queue.add_putter(self, self._answer, item)
            self._channels.limit_wait(self)
        else:
            self._answer(None)

    def _get(self, may_wait: bool, request: Request | None) -> None:
        queue = self._queue
        if queue.items:
            queue.offer(self._answer, request)
            queue.serve()
        elif may_wait:
            queue.add_getter(self, self._answer, request)
            self._channels.limit_wait(self)
        else:
            self._answer(None)

    def _undo(self, number: int) -> None:
        if number == self.number and not self._queue.withdraw(self) and self._given is not None:
            given, self._given = self._given, None
            self._queue.give_back(list(given))
            self._queue.serve()

    def _answer(self, answer: Any) -> bool:
        """Replies to the latest request. Returns whether the reply says `DONE`, and was sent."""
        data: bytes | None = b""
        if type(answer) is tuple:
            try:
                data = _packed(answer[0]) if len(answer) == 1 else _packed_with_mark(*answer)
            except Exception:  # The call reports it.
                data = None
        outcome = NOT_NOW if answer is None else DONE if answer and data is not None else NEEDS_CALL
        try:
            self._socket.send(HEAD.pack(outcome, False, self.number) + (data or b""))
        except OSError:
            self._channels.close(self._socket)
            return False
        if data and len(answer) == 1:
            self._given = answer
        return outcome == DONE
