"""Sets aside the actor calls whose arguments are being reconstructed, because the reconstruction may call this actor.

Role: shell, in the actor's worker. A deferred call occupies no thread and no concurrency slot. It borrows its stored
arguments, and returns to the receiver's queue when they are ready.

Rules:
- In a group that runs one call at a time, later calls of the same caller join the deferred call's *backlog*. They
  resume one by one, so their order is kept. A rerun for reconstruction never joins: the backlog may need its result.
- A `Termination` waits until no call is deferred. After it, a call waits for its arguments in place.
- The state changes only under the runtime's lock. `backlogs` may be tested for emptiness without it.

Rejected: returning the call to its caller, as for tasks (the calls behind it would have to be recalled as well).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Hashable
from typing import Any

import msgspec

from ftray.base.wire.messages import PushActorTask
from ftray.base.wire.reactor import Link
from ftray.owner.references.objects import PENDING
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Callback
from ftray.worker.execution.arguments import stored_inputs
from ftray.worker.execution.receiver import TaskReceiver, Termination
from ftray.worker.execution.state import WorkerState


class _Call(msgspec.Struct, eq=False):
    key: Hashable
    link: Link
    message: PushActorTask
    payload: Any
    refs: list[Any] = []
    resumed: bool = False
    """The call is on its way from the receiver's queue to `admit`."""


class DeferredCalls:
    """The calls that wait for lost arguments, or behind such a call. `ordered_group` is a call's concurrency group if
    that runs one call at a time, else None."""

    def __init__(self, runtime: Runtime, state: WorkerState, receiver: TaskReceiver, objects: ObjectAccess) -> None:
        self._runtime = runtime
        self._state = state
        self._receiver = receiver
        self._objects = objects
        self.backlogs: dict[Hashable, deque[_Call]] = {}
        """By caller and group; by task and attempt for a call that delays no other."""
        self._calls: dict[tuple[bytes, int], _Call] = {}
        """The calls of all backlogs, by task and attempt."""
        self._termination: Termination | None = None
        self.closed = False
        """The actor is terminating, and defers no more calls."""

    def admit(self, link: Link, message: PushActorTask, payload: Any, ordered_group: str | None) -> list[Any] | None:
        """Called before a call starts. None if it must wait; else references to hold until it has loaded its
        arguments, because they know the new locations."""
        with self._runtime.lock:
            call = self._calls.get((message.task_id, message.attempt))
            if call is None:
                call = _Call(self._key(link, message, ordered_group), link, message, payload)
                if call.key not in self.backlogs:
                    return []
                self._add(call, first=False)
                return None
            call.resumed = False
            if self.backlogs[call.key][0] is not call:  # the call before it was deferred again
                return None
            self._remove(call)
            return call.refs

    def defer(self, link: Link, message: PushActorTask, payload: Any, ordered_group: str | None) -> bool:
        """Sets aside a call that could not load its arguments. False if `closed`."""
        borrow = self._objects.task_ref_loader(None)
        refs = [borrow(*each) for each in stored_inputs(message, payload)]
        with self._runtime.lock:
            if self.closed:
                return False
            call = _Call(self._key(link, message, ordered_group), link, message, payload)
            if self._add(call, first=True):
                call.refs = refs
                self._resume_when_ready(call)
            self._runtime.flush()
        return True

    def postpone(self, termination: Termination) -> bool:
        """Keeps a request to exit until no call is deferred. False if none is, and the actor may exit now."""
        with self._runtime.lock:
            self.closed = not self.backlogs
            self._termination = self._termination or termination
            return not self.closed

    def on_cancelled(self, task_ids: Container[bytes]) -> None:
        """Returns cancelled calls to the receiver's queue, where they are answered. Under the runtime's lock."""
        for call in [call for call in self._calls.values() if call.message.task_id in task_ids]:
            call.refs = []
            self._resume(call)
            self._remove(call)

    def _key(self, link: Link, message: PushActorTask, ordered_group: str | None) -> Hashable:
        if ordered_group is None or message.rerun:
            return message.task_id, message.attempt
        return link.peer.worker_id, ordered_group

    def _add(self, call: _Call, first: bool) -> bool:
        """False if the call was cancelled meanwhile."""
        if call.message.task_id in self._state.cancelled:
            self._resume(call)
            return False
        backlog = self.backlogs.setdefault(call.key, deque())
        backlog.insert(0 if first else len(backlog), call)
        self._calls[call.message.task_id, call.message.attempt] = call
        return True

    def _remove(self, call: _Call) -> None:
        del self._calls[call.message.task_id, call.message.attempt]
        backlog = self.backlogs[call.key]
        was_first = backlog[0] is call
        backlog.remove(call)
        if not backlog:
            del self.backlogs[call.key]
        elif was_first:
            self._resume(backlog[0])
        if not self.backlogs and self._termination is not None:
            self._receiver.put_back((None, self._termination, b""))
            self._receiver.wake()
            self._termination = None

    def _resume_when_ready(self, call: _Call) -> None:
        if self._calls.get((call.message.task_id, call.message.attempt)) is not call:
            return
        for ref in call.refs:
            entry = self._runtime.entries[ref.binary()]
            if entry.state is PENDING:
                self._objects.add_waiter(ref.binary(), entry, Callback(lambda *_: self._resume_when_ready(call)))
                return
        self._resume(call)

    def _resume(self, call: _Call) -> None:
        if not call.resumed:
            call.resumed = True
            self._receiver.put_back((call.link, call.message, call.payload))
            self._receiver.wake()
