"""The link from a driver or worker to its node's raylet.

Role: shell. Requests that expect a reply carry a number. A thread waits for the reply by driving the reactor (`ask`);
runtime code gets a callback (`request`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec

from ftray import system
from ftray.config import Config
from ftray.exceptions import FtrayError, GetTimeoutError, LocalRayletDiedError
from ftray.wire.handshake import ROLE_CLIENT
from ftray.wire.messages import (
    AbortObject,
    AskClient,
    ClientAnswer,
    CopiesFound,
    CreateActor,
    CreateObject,
    DeathCauseKnown,
    EndInOrder,
    ExitWorker,
    GcsEndpoints,
    Inherit,
    LeaseEnvironmentFailed,
    LeaseGranted,
    LeaseInfeasible,
    LeaseReclaim,
    LifeKnown,
    LogLines,
    Message,
    ObjectCreated,
    ObjectsMoved,
    ObjectsPinned,
    OwnerGone,
    PinObjects,
    RegisterClient,
    Registered,
    ReleaseObjects,
    StorePressure,
    TraceEvents,
    WorkerAssigned,
    WorkerDoomed,
)
from ftray.wire.node_messages import LeaseCutOff, NodeGone, PeerStates
from ftray.wire.reactor import Link
from ftray.wire.store_messages import IN_FILE, ObjectsPrefetched
from ftray.worker.objects.access import Answer
from ftray.worker.rpc import recent_exports
from ftray.worker.runtime.waiting import block
from ftray.worker.submission.runtime_envs import environment_failed

if TYPE_CHECKING:
    from ftray.worker.core import Core

log = logging.getLogger("ftray.worker")


class RayletClient:
    """Sends requests to the raylet, and routes its messages to the core's components."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self.link: Link | None = None
        self.registered: Answer = Answer()
        self.stops = ""
        """Why the node is stopping, if it has reported that."""
        self.output_ended: Answer = Answer()
        """Set after a driver unregisters, once the raylet has sent all worker output."""
        self._requests: dict[int, Answer | Callable[[Any, Any], None]] = {}
        self._next_request = 0

    def connect(self, endpoint: str, hello: RegisterClient) -> None:
        """Connects and registers; `registered` gets the reply. Raises OSError if nothing is listening."""
        with self.core.runtime.lock:
            self.link = self.core.runtime.reactor.connect(endpoint, ROLE_CLIENT, self)
            hello.wants_peer_states = True
            self.link.send(hello)

    def send(self, message: Message) -> None:
        """Queues a message, under the lock."""
        if self.link is not None:
            self.link.send(message)

    def request(self, make: Callable[[int], Message], callback: Callable[[Any, Any], None]) -> None:
        """Sends a request; `callback(message or None, payload)` runs under the lock. Under the lock."""
        self._next_request += 1
        self._requests[self._next_request] = callback
        self.send(make(self._next_request))

    def ask(self, make: Callable[[int], Message], timeout_s: float | None = None) -> Any:
        """Sends a request and waits for its reply. Not under the lock.

        Raises LocalRayletDiedError if the raylet dies, GetTimeoutError after `timeout_s`.
        """
        core = self.core
        core.runtime.check_entry()
        answer = Answer()
        with core.runtime.lock:
            if core.runtime.closed:
                raise LocalRayletDiedError(core.runtime.close_reason)
            core.runtime.process_releases()
            self._next_request += 1
            request = self._next_request
            self._requests[request] = answer
            asked = make(request)
            self.send(asked)
            core.runtime.reactor.flush_dirty()
        try:
            if not block(core.runtime.reactor, answer.waiter, timeout_s):
                raise GetTimeoutError(f"this node's store did not answer within {timeout_s} s")
        except BaseException:
            # Timed out or interrupted: release anything granted just now or later.
            with core.runtime.lock:
                if answer.message is not None:
                    self._give_back(asked, answer.message)
                elif answer.error is None:
                    self._requests[request] = lambda message, payload: self._give_back(asked, message)
            raise
        if answer.error is not None:
            raise answer.error
        return answer.message

    def _give_back(self, asked: Message, message: Any) -> None:
        if isinstance(asked, CreateObject) and isinstance(message, ObjectCreated):
            if message.offset >= 0 or message.offset == IN_FILE:
                self.send(AbortObject(asked.object_id))
        elif isinstance(asked, PinObjects) and isinstance(message, ObjectsPinned):
            places = zip(asked.object_ids, message.places, strict=True)
            self.send(ReleaseObjects(tuple(object_id for object_id, (offset, _) in places if offset != -1)))

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        core = self.core
        kind = type(message)
        if kind is LeaseGranted:
            core.submitter.granted(message)  # type: ignore[arg-type]
        elif kind is LeaseReclaim:
            core.submitter.reclaim(message.lease_id)  # type: ignore[attr-defined]
        elif kind is LeaseInfeasible:
            core.submitter.infeasible(message)  # type: ignore[arg-type]
        elif isinstance(message, AskClient):
            self._asked(link, message)
        elif isinstance(message, StorePressure):
            core.objects.let_go(message.request)
        elif isinstance(message, LeaseEnvironmentFailed):
            environment_failed(core, message)
        elif isinstance(message, OwnerGone) and core.executor is not None:
            core.executor.cancels.abandon(message.owner)
        elif isinstance(message, WorkerDoomed):
            core.submitter.oom.doomed(message)
        elif isinstance(message, ObjectCreated | ObjectsPinned | DeathCauseKnown | CopiesFound | ObjectsPrefetched):
            waiting = self._requests.pop(message.request, None)
            if isinstance(waiting, Answer):
                waiting.give(message, payload)
            elif waiting is not None:
                waiting(message, payload)
        elif isinstance(message, TraceEvents):
            if core.trace_sink is not None:
                core.trace_sink(message.lines)
        elif isinstance(message, EndInOrder) and core.executor is not None:
            core.executor.ending.hands_over = True
        elif isinstance(message, Inherit):
            from ftray.worker.submission.ownership_transfer import take_up  # hardly any worker needs it

            take_up(core, bytes(payload))
        elif isinstance(message, ObjectsMoved):
            core.recovery.on_objects_moved(message)
        elif isinstance(message, LifeKnown):
            core.liveness.from_raylet(message)
        elif isinstance(message, LeaseCutOff):
            core.submitter.cut_off(message.lease_id, "its node can't be reached")
        elif isinstance(message, NodeGone):
            core.liveness.node_gone(message.node_id, message.why, message.heirs, message.routine)
        elif isinstance(message, PeerStates):
            core.submitter.on_suspects(frozenset(message.suspects))
        elif isinstance(message, LogLines):
            if not message.lines and not message.dropped:
                self.output_ended.give(None)
            elif core.log_sink is not None:
                core.log_sink(message)
        elif isinstance(message, GcsEndpoints):
            core.gcs.set_endpoints(message.endpoints)
        elif isinstance(message, Registered):
            self.registered.give(message, msgspec.msgpack.decode(bytes(payload), type=Config) if payload else None)
        elif core.executor is not None and isinstance(message, WorkerAssigned | CreateActor | ExitWorker):
            core.executor.from_raylet(message, bytes(payload))
        elif isinstance(message, ExitWorker):
            self.stops = message.reason
        else:
            log.warning("the raylet sent an unexpected %s", kind.__name__)

    def _asked(self, link: Link, message: AskClient) -> None:
        if message.what == recent_exports.QUESTION:
            data = self.core.exports.get(bytes.fromhex(message.arguments.get("id", "")))
            link.send(ClientAnswer(message.request, "" if data else "the function is not cached here"), data or b"")
            return
        from ftray.worker.diagnostics.introspection import answer

        try:
            payload = msgspec.json.encode(answer(self.core, message.what, message.arguments))
        except Exception as error:
            log.warning("the question %r of a tool could not be answered", message.what, exc_info=True)
            link.send(ClientAnswer(message.request, str(error) or type(error).__name__))
            return
        link.send(ClientAnswer(message.request), payload)

    def say_events(self) -> None:
        """Sends an exiting worker's task events to the raylet, under the lock."""
        executor = self.core.executor
        if executor is not None and self.link is not None:
            rows = executor.events.rows(executor.events.kept_max)
            if rows:
                self.link.send(ClientAnswer(0), msgspec.json.encode({"events": rows}))

    def on_closed(self, link: Link, reason: str) -> None:
        core = self.core
        error = link.error if isinstance(link.error, FtrayError) else None
        if not core.runtime.is_driver:
            # A worker without its raylet has no resources and no owner to answer to.
            system.exit_now(0 if core.runtime.closed else 1)
        self.link = None
        self.output_ended.give(None)
        if not core.runtime.closed:
            what = f"has ended: {self.stops}" if self.stops else f"has lost its node process: {reason}"
            core.fail_all(error or LocalRayletDiedError(f"this session {what}"))

    def fail_all(self, error: BaseException) -> None:
        """Fails all outstanding requests, under the lock."""
        requests, self._requests = self._requests, {}
        for waiting in requests.values():
            if isinstance(waiting, Answer):
                waiting.fail(error)
            else:
                waiting(None, b"")
        if self.registered.message is None and self.registered.error is None:
            self.registered.fail(error)
