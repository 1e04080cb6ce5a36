"""A worker's task channels, and the queue of what has arrived on them.

Role: shell, in workers. The channels have their own reactor, which the main thread or an actor's reader thread drives.
The service loop reads and flushes them only while that thread is blocked or busy.

Rule: the channels' lock (`TaskReceiver.reactor.lock`) is taken after the runtime's lock, never before it.

Rejected: receiving in the service loop (two handoffs per task).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf
from typing import Any, NamedTuple

from ftray.base import system
from ftray.base.wire.fence_messages import LeaseBegins, LeaseFenced
from ftray.base.wire.internal_errors import end_worker
from ftray.base.wire.messages import CreateActor, Message, PeerHello, PushActorTask, PushTask
from ftray.base.wire.reactor import Link, Reactor
from ftray.base.wire.wakeup import Wakeup
from ftray.owner.shell.rpc.liveness import Liveness
from ftray.owner.shell.runtime.flushing import flush_links
from ftray.owner.shell.runtime.state import Runtime
from ftray.store.scoreboard import IDLE, Scoreboard
from ftray.worker.execution.claims import Claims
from ftray.worker.execution.printing import OutputCapture

TERMINATE = "__ftray_terminate__"
FLUSH_INTERVAL_MS = 5
WAKE_AGAIN_MS = 1

Item = tuple[Link | None, Any, Any]
"""A channel, a push and its payload. A control message has no channel."""


class Termination(NamedTuple):
    """A call that asks the actor to exit. Earlier calls finish and are answered, then it acts like `exit_actor`. Later
    calls do not start."""

    link: Link
    call: PushActorTask


class TaskReceiver:
    """Queues pushes and control messages, and flushes replies."""

    def __init__(
        self, runtime: Runtime, liveness: Liveness, output: OutputCapture, scoreboard: Scoreboard | None
    ) -> None:
        self._runtime = runtime
        self._liveness = liveness
        self.flush_output = output.flush
        self.reactor = Reactor(runtime.config, runtime.token, runtime.cluster_id, None, "tasks", policy=end_worker)
        self.pending: deque[Item] = deque()
        self.enqueue: Callable[[Item], None] = self.pending.append
        self.held: deque[Item] = deque()
        """Calls that another `enqueue` keeps from `pending` while a retry runs alone (`actor_host/permits.py`)."""
        self.unanswered: dict[int, tuple[Link, PushActorTask, Any, list[Any]]] = {}
        """The actor calls that have arguments or a key, by the `id` of their message, wherever they wait or run. The
        list has the references that were borrowed for the call (`crashed_callers.py`). Whoever answers or drops a call
        removes it, without a lock."""
        self.last_taken = b""
        """The actor call that `next` returned last."""
        self.reader_thread = system.get_ident()
        self.notice: Message | None = None
        """Sent to every caller that connects."""
        self.close_callbacks: list[Callable[[Link], None]] = []
        self.disconnected: deque[PeerHello] = deque()
        """Callers whose channels have closed, until `report_disconnected`."""
        self.flush_interval_ms = FLUSH_INTERVAL_MS
        self.flush_scheduled = False
        self.active = False
        """A task has run since the last background flush."""
        self._terminating: set[Link] = set()
        """Channels with a `Termination`. Their later calls are dropped, except reruns, which earlier ones may need."""
        self._scoreboard = scoreboard
        self.claims: Claims | None = None
        """The claims of the latest lease that can be fenced, until this worker finds it fenced."""
        self._fenced: dict[Link, LeaseFenced | None] = {}
        """Channels whose lease may start no more tasks. Each has the notice that its next push causes."""
        self._push_type: type[PushTask | PushActorTask] = PushTask
        self._wakeup = Wakeup()
        self.reactor.watch(self._wakeup.fileno(), self._on_wakeup)

    def wake(self) -> None:
        """Wakes the reader thread."""
        self._wakeup.set()

    def _on_wakeup(self) -> None:
        if self._wakeup.clear() and system.get_ident() != self.reader_thread:
            reactor = self._runtime.reactor
            if not reactor.is_watching(self.reactor.events_fileno()):
                # The loop polled the channels and consumed a wakeup meant for the reader thread.
                reactor.call_later(WAKE_AGAIN_MS, self.wake)

    # --- channels ----------------------------------------------------------------------------------------------------

    def accept(self, link: Link) -> _NewChannel:
        """The handler of a channel that has connected to the runtime's reactor."""
        if self.notice is not None:
            link.send(self.notice)
        return _NewChannel(self)

    def on_message(self, link: Link, message: Any, payload: bytes | bytearray) -> None:
        kind = type(message)
        if kind is self._push_type:
            if kind is PushTask:
                if link in self._fenced:
                    self._on_push_dropped(link)
                else:
                    self.pending.append((link, message, payload))
            elif message.method == TERMINATE:
                self.enqueue((None, Termination(link, message), b""))
                self._terminating.add(link)
            elif link not in self._terminating or message.attempt:
                if (payload or message.deps or message.key) and message.task_id:
                    self.unanswered[id(message)] = link, message, payload, []
                self.enqueue((link, message, payload))
            if system.get_ident() != self.reader_thread:
                self.wake()  # read by the loop: the reader thread may be blocked on the now empty socket
        elif kind is LeaseBegins and self._scoreboard is not None and self._push_type is PushTask:
            self._begin_lease(link, message.lease_id, self._scoreboard)
        else:
            self.reactor.drop(link, f"unexpected {type(message).__name__} on a task channel")

    def _begin_lease(self, link: Link, lease_id: int, scoreboard: Scoreboard) -> None:
        if not lease_id or not scoreboard.begin(lease_id):
            self._refuse(link, lease_id, 0)
            return
        if (former := self.claims) is not None and former.link is not link:
            self._refuse(former.link, former.lease_id, former.number)
        self._fenced.pop(link, None)
        self.claims = Claims(link, lease_id, scoreboard, self.wake)

    def _refuse(self, link: Link, lease_id: int, started: int) -> None:
        """Drops the queued and later pushes of a lease."""
        if self.claims is not None and self.claims.link is link:
            self.claims = None
        if not link.closed:
            self._fenced[link] = LeaseFenced(0, lease_id, started)
        for _ in range(len(self.pending)):
            if self.pending[0][0] is link:
                self.pending.popleft()
                self._on_push_dropped(link)
            else:
                self.pending.rotate(-1)

    def _on_push_dropped(self, link: Link) -> None:
        """Tells the owner once, since the raylet's notice may have been lost."""
        if (notice := self._fenced.get(link)) is not None:
            self._fenced[link] = None
            link.send(notice)

    def on_closed(self, link: Link, reason: str) -> None:
        self._fenced.pop(link, None)
        if link.peer is not None:
            self.disconnected.append(link.peer)
            for callback in self.close_callbacks:
                callback(link)
            if system.get_ident() != self.reader_thread:
                self.wake()

    def on_node_dead(self, node_id: bytes, reason: str) -> None:
        """Drops the channels from a dead node, under the runtime's lock."""
        with self.reactor.lock:
            for link in list(self.reactor.links.values()):
                if link.peer is not None and link.peer.node_id == node_id:
                    self.reactor.drop(link, reason)

    def poll(self, timeout_s: float) -> None:
        """Reads the channels, in the reader thread."""
        self.reactor.poll(timeout_s)
        if self.disconnected:
            self.report_disconnected()

    def callers(self) -> list[PeerHello]:
        """The callers whose channels are open, or have closed without `Liveness` knowing."""
        with self.reactor.lock:
            return [*self.disconnected, *(link.peer for link in self.reactor.links.values() if link.peer is not None)]

    def report_disconnected(self) -> None:
        """Has `Liveness` decide whether the callers of closed channels are dead."""
        with self._runtime.lock:
            while self.disconnected:
                caller = self.disconnected.popleft()
                self._liveness.lost(caller.worker_id, caller.endpoint, "its task channel was closed", caller.node_id)
            self._runtime.flush()

    def handle_events(self, rounds: int = 1) -> None:
        """Reads and writes what the sockets allow now, up to `rounds` times. From any thread."""
        with self.reactor.lock:
            for _ in range(rounds):
                events = self.reactor.poll_events(0, 64)
                self.reactor.handle(events)
                if not events:
                    break

    # --- the queue ---------------------------------------------------------------------------------------------------

    def post(self, message: Message, payload: bytes = b"") -> None:
        """Queues a control message for the main thread, under the runtime's lock."""
        self.pending.append((None, message, payload))
        self.wake()

    def on_create_actor(self, message: CreateActor, payload: bytes) -> None:
        """From now on the channels carry calls instead of tasks."""
        with self.reactor.lock:
            self._push_type = PushActorTask
            self.claims = None
            self.post(message, payload)

    def next(self) -> Item | None:
        """The next item, or None if the caller must poll first. A task is claimed, and so counts as started."""
        with self.reactor.lock:
            claims = self.claims
            if not self.pending:
                if claims is not None:
                    claims.scoreboard.words[IDLE] = claims.number
                return None
            item = self.pending.popleft()
            link = item[0]
            if link is None:
                return item
            if claims is not None and link is claims.link:
                if len(link.out) != claims.replies_bytes:
                    if link.out:
                        link.flush()
                    if link.out:  # The socket is full. `Link.on_drained` ends the wait.
                        self.pending.appendleft(item)
                        claims.scoreboard.words[IDLE] = claims.number
                        return None
                    claims.replies_bytes = 0
                number = claims.skip_removed(claims.number + 1) if claims.removed else claims.number + 1
                if not claims.scoreboard.claim(claims.lease_id, number, claims.replies_bytes):
                    self._refuse(link, claims.lease_id, claims.number)
                    self._on_push_dropped(link)
                    return self.next()
                claims.number = number
            else:
                self.last_taken = item[1].task_id
            return item

    def stop_claiming(self) -> None:
        """This worker runs no more tasks, so those that `next` returns from now on have not started."""
        with self.reactor.lock:
            self.claims = None

    def put_back(self, item: Item) -> None:
        """Puts an item at the head of the queue. Locks, because another thread may be in `remove`."""
        with self.reactor.lock:
            self.pending.appendleft(item)

    def remove(self, matches: Callable[[Link, Any], bool]) -> list[tuple[Link, Any]]:
        """Reads the channels, and removes the matching pushes from the queue. The caller wakes the reader thread."""
        return [(link, message) for link, message, _ in self.take(matches)]

    def take(self, matches: Callable[[Link, Any], bool]) -> list[tuple[Link, Any, Any]]:
        """Like `remove`, with the payloads."""
        removed = []
        kept = []
        with self.reactor.lock:
            self.handle_events()
            claims = self.claims
            numbers = iter(()) if claims is None else claims.queued_numbers()
            while self.pending:
                link, message, payload = item = self.pending.popleft()
                number = next(numbers) if claims is not None and link is claims.link else 0
                if link is not None and matches(link, message):
                    if claims is not None and number:
                        claims.removed.add(number)
                    removed.append((link, message, payload))
                else:
                    kept.append(item)
            self.pending.extend(kept)
            for _ in range(len(self.held)):
                link, message, payload = item = self.held.popleft()
                if link is not None and matches(link, message):
                    removed.append((link, message, payload))
                else:
                    self.held.append(item)
        return removed

    # --- flushing replies --------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Writes the queued replies, after any partial printed line, since a reply may be the worker's last act."""
        self.flush_output()
        with self.reactor.lock:
            self.reactor.flush_dirty()

    def flush_channels(self) -> None:
        """Writes the queued replies only. May be called under either lock."""
        with self.reactor.lock:
            self.reactor.flush_dirty()

    def flush_nowait(self) -> bool:
        """Like `flush_channels`, and also retries full sockets. Returns whether there was one."""
        with self.reactor.lock:
            self.reactor.flush_dirty()
            backlog = any(link.writing for link in self.reactor.links.values())
            if backlog:
                self.handle_events()
        return backlog

    def flush_before_exit(self) -> None:
        """Writes all queued replies. The wait for a caller ends when that caller or its node dies."""
        reactor = self.reactor
        flush_links(reactor, reactor.links.values, lambda: reactor.poll(0.05), inf)

    def schedule_flush(self) -> None:
        """Starts flushing in the background, for replies that a running task would delay."""
        self.active = True
        if not self.flush_scheduled:
            self.flush_scheduled = True
            with self._runtime.lock:
                self._runtime.reactor.call_later(self.flush_interval_ms, self._on_flush_timer)

    def _on_flush_timer(self) -> None:
        """Repeats while replies are produced or wait for a full socket."""
        self.flush_scheduled = False  # cleared first, so that a later reply schedules another flush
        if (self.flush_nowait() or self.active) and not self.flush_scheduled:
            self.active = False
            self.flush_scheduled = True
            self._runtime.reactor.call_later(self.flush_interval_ms, self._on_flush_timer)


class _NewChannel:
    """Handles a channel until its caller identifies itself, then moves it to the receiver's reactor."""

    def __init__(self, receiver: TaskReceiver) -> None:
        self._receiver = receiver
        self._early: list[tuple[Message, bytes | bytearray]] = []

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if link.peer is not None:
            self._early.append((message, payload))
        elif isinstance(message, PeerHello):
            link.peer = message
            link.reactor.detach(link)
            # Deferred: the main thread would read on while the rest of this batch is still being split into frames.
            link.reactor.call_later(0, lambda: self._attach(link))
        else:
            link.reactor.drop(link, "the first message on a task channel must be PeerHello")

    def _attach(self, link: Link) -> None:
        if link.closed:
            return
        receiver = self._receiver
        if receiver.notice is not None:
            link.send(receiver.notice)
        with receiver.reactor.lock:
            receiver.reactor.attach(link, receiver)
            for message, payload in self._early:
                receiver.on_message(link, message, payload)
        self._early.clear()
        receiver.wake()

    def on_closed(self, link: Link, reason: str) -> None:
        pass
