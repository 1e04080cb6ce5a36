"""The link from a driver or worker to its node's raylet.

Role: shell. Requests that expect a reply carry a number. A thread waits for the reply by driving the reactor (`ask`);
runtime code gets a callback (`request`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import msgspec

from ftray.base import system
from ftray.base.config import Config
from ftray.base.wire import messages as m
from ftray.base.wire.handshake import ROLE_CLIENT
from ftray.base.wire.lease_messages import PreloadVerdict
from ftray.base.wire.messages import Message
from ftray.base.wire.pending import MakeRequest, PendingRequests
from ftray.base.wire.reactor import Link
from ftray.base.wire.router import Router
from ftray.base.wire.store_messages import IN_FILE, NodesCounted, ObjectsPrefetched, ResultMoved, SlicesRead
from ftray.base.wire.wait_messages import WaitsExplained
from ftray.exceptions import FtrayError, GetTimeoutError, LocalRayletDiedError
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Answer, block

log = logging.getLogger("ftray.worker")

LogSink = Callable[[m.LogLines], None] | None
TraceSink = Callable[[bytes], None] | None


class RayletClient:
    """Sends requests to the raylet, and routes its messages to the registered handlers.

    `on_lost(error)` is called when a driver loses its raylet. A driver may have a `log_sink` for the output of its
    workers, and a `trace_sink` for the lines of its event log.
    """

    def __init__(
        self, runtime: Runtime, on_lost: Callable[[Exception], None], log_sink: LogSink, trace_sink: TraceSink
    ) -> None:
        self._runtime = runtime
        self._on_lost = on_lost
        self.link: Link | None = None
        self.registered: Answer = Answer()
        self._stop_reason = ""
        """Why the node is stopping, if it has reported that."""
        self.output_ended: Answer = Answer()
        """Set after a driver unregisters, once the raylet has sent all worker output."""
        self.kept_files: list[m.FilesKept] = []
        self.tasks_left: list[m.TasksLeft] = []
        self._has_exit_reports = False
        self._pending: PendingRequests[Any, bytes] = PendingRequests()
        self._failure: BaseException | None = None
        """Why the pending requests were answered with None."""
        self.dependents: dict[Callable[[BaseException], None], None] = {}
        """What to call when the session ends, for work that has steps without a request."""
        self.log_sink = log_sink
        self.trace_sink = trace_sink
        self.router = router = Router[()]("its raylet")
        for reply in (
            m.ObjectCreated,
            m.ObjectsPinned,
            m.DeathCauseReply,
            m.CopiesFound,
            ObjectsPrefetched,
            NodesCounted,
            ResultMoved,
            SlicesRead,
            PreloadVerdict,
            WaitsExplained,
        ):
            router.register_with_payload(reply, self.on_reply)
        router.register_with_payload(m.Registered, self._on_registered)
        router.register(m.LogLines, self._on_log_lines)
        router.register(m.FilesKept, self.kept_files.append)
        router.register(m.TasksLeft, self.tasks_left.append)
        router.register(m.TraceEvents, self._on_trace_events)
        if runtime.is_driver:
            router.register(m.ExitWorker, self._on_node_stopping)

    def connect(self, endpoint: str, hello: m.RegisterClient) -> None:
        """Connects and registers; `registered` gets the reply. Raises OSError if nothing is listening."""
        with self._runtime.lock:
            self.link = self._runtime.reactor.connect(endpoint, ROLE_CLIENT, self)
            self.link.send(hello)

    def send(self, message: Message, payload: bytes = b"") -> None:
        """Queues a message, under the lock."""
        if self.link is not None:
            self.link.send(message, payload)

    def note_exit_reports(self) -> None:
        """Has this worker asked for its unread errors and unfinished tasks when its driver exits. Under the lock."""
        if not (self._has_exit_reports or self._runtime.is_driver):
            self._has_exit_reports = True
            self.send(m.HasExitReports())

    def request(self, make: MakeRequest, callback: Callable[[Any, Any], None]) -> None:
        """Sends a request; `callback(message or None, payload)` runs under the lock. Under the lock."""
        self.send(make(self._pending.add(None, callback)))

    def ask(self, make: MakeRequest, timeout_s: float | None = None) -> Any:
        """Sends a request and waits for its reply. Not under the lock.

        Raises LocalRayletDiedError if the raylet dies, GetTimeoutError after `timeout_s`.
        """
        runtime = self._runtime
        runtime.check_entry()
        answer = Answer()
        abandoned = False

        def on_reply(message: Any, payload: bytes) -> None:
            if abandoned:
                self._release_granted(asked, message)
            else:
                answer.give(message)

        with runtime.lock:
            if runtime.closed:
                raise LocalRayletDiedError(runtime.close_reason)
            runtime.process_releases()
            asked = make(self._pending.add(None, on_reply))
            self.send(asked)
            runtime.reactor.flush_dirty()
        try:
            if not block(runtime.reactor, answer.waiter, timeout_s):
                raise GetTimeoutError(f"this node's store did not answer within {timeout_s} s")
        except BaseException:
            # Timed out or interrupted: release anything granted just now or later.
            with runtime.lock:
                abandoned = True
                self._release_granted(asked, answer.message)
            raise
        if answer.message is None and self._failure is not None:
            raise self._failure
        return answer.message

    def _release_granted(self, asked: Message, message: Any) -> None:
        if isinstance(asked, m.CreateObject) and isinstance(message, m.ObjectCreated):
            if message.offset >= 0 or message.offset == IN_FILE:
                self.send(m.AbortObject(asked.object_id))
            if message.loan is not None:
                self.send(m.ReleaseObjects((), loan=message.loan.number))
        elif isinstance(asked, m.PinObjects) and isinstance(message, m.ObjectsPinned):
            places = zip(asked.object_ids, message.places, strict=True)
            pinned = [object_id for object_id, (offset, _) in places if offset != -1]
            self.send(m.ReleaseObjects((*pinned, *message.ahead)))

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if type(message) in self.router.routes:
            self.router.dispatch(message, payload)
        else:
            log.warning("the raylet sent an unexpected %s", type(message).__name__)

    def on_reply(self, message: Any, payload: bytes) -> None:
        self._pending.answer(None, message.request, message, payload)

    def _on_registered(self, message: m.Registered, payload: bytes) -> None:
        """A successor greets its peers at the next message, before the waiting thread wakes."""
        self._runtime.endpoint = message.endpoint
        self.registered.give(message, msgspec.msgpack.decode(payload, type=Config) if payload else None)

    def _on_log_lines(self, message: m.LogLines) -> None:
        if not message.lines and not message.dropped:
            self.output_ended.give(None)
        elif self.log_sink is not None:
            self.log_sink(message)

    def _on_trace_events(self, message: m.TraceEvents) -> None:
        if self.trace_sink is not None:
            self.trace_sink(message.lines)

    def _on_node_stopping(self, message: m.ExitWorker) -> None:
        self._stop_reason = message.reason

    def on_closed(self, link: Link, reason: str) -> None:
        runtime = self._runtime
        error = link.error if isinstance(link.error, FtrayError) else None
        if not runtime.is_driver:
            # A worker without its raylet has no resources and no owner to answer to.
            system.exit_now(0 if runtime.closed else 1)
        self.link = None
        self.output_ended.give(None)
        if not runtime.closed:
            what = f"has ended: {self._stop_reason}" if self._stop_reason else f"has lost its node process: {reason}"
            self._on_lost(error or LocalRayletDiedError(f"this session {what}"))

    def fail_all(self, error: BaseException) -> None:
        """Fails all outstanding requests, under the lock."""
        self._failure = error
        self._pending.fail(None, None, b"")
        for on_ended in list(self.dependents):
            on_ended(error)
        if self.registered.message is None and self.registered.error is None:
            self.registered.fail(error)
