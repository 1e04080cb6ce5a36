"""The core of a local-mode session, and the context that its tasks and actors see.

Role: shell. `Place` is the `WorkerView`. All tasks and actors share this process, so each has its own `Place`,
found through a context variable.
"""

from __future__ import annotations

import contextvars
import os
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast

from ftray.base.ids import (
    JOB_ID_BYTES,
    NODE_ID_BYTES,
    WORKER_ID_BYTES,
    driver_prefix,
    is_address_resource,
    without_addresses,
)
from ftray.base.wire import node_queries as q
from ftray.driver.local.control import LocalControl
from ftray.exceptions import FtrayError
from ftray.features.core import Core
from ftray.gcs.state.tables import ActorRecord, ActorState
from ftray.owner.references.objects import PENDING
from ftray.owner.references.table import Entry
from ftray.owner.shell.objects.access import ObjectAccess
from ftray.owner.shell.owner import Parts
from ftray.owner.shell.runtime.context import TaskContext
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.runtime.waiting import Listeners, Waiter, wait_lock
from ftray.worker.execution.finalization import release_in_order
from ftray.worker.execution.variables import Variables, loading_piece

if TYPE_CHECKING:
    from ftray.driver.local.actors import LocalActor, LocalActors, LocalCanceller
    from ftray.driver.local.calls import LocalSubmitter
    from ftray.driver.local.items import LocalStreams


class Place:
    """The state of the worker that a task or actor would have on a cluster."""

    def __init__(self, core: LocalCore, needs: Mapping[str, float], local_actor: LocalActor | None = None) -> None:
        self._core = core
        self.needs = dict(needs)
        self.local_actor = local_actor
        self.creation: Any = local_actor.creation if local_actor is not None else None
        self.actor_id = local_actor.creation.task_id if local_actor is not None else b""
        self.cancelled: set[bytes] = set()

    @property
    def actor(self) -> Any:
        return self.local_actor.mode if self.local_actor is not None else None

    @property
    def incarnation(self) -> int:
        return self.local_actor.incarnation if self.local_actor is not None else 0

    @property
    def is_restart(self) -> bool:
        return self.incarnation > 0

    @property
    def actor_class(self) -> Any:
        return self._core.function(self.creation.class_id)

    def request_exit(self, reason: str) -> None:
        """Does nothing: `ActorExit` alone ends a local actor."""


place: contextvars.ContextVar[Place | None] = contextvars.ContextVar("ftray_place", default=None)


class LocalCore(Core):
    """A `Core` that runs all tasks and actors in this process."""

    objects: LocalObjects
    actors: LocalActors
    submitter: LocalSubmitter
    streams: LocalStreams
    canceller: LocalCanceller
    gcs: LocalControl

    def __init__(self, config: Any, parts: Parts) -> None:
        runtime = Runtime(self, config, b"", os.urandom(16), is_driver=True)
        runtime.begin(os.urandom(WORKER_ID_BYTES), "")
        super().__init__(runtime, LocalControl(self, runtime), parts)
        self.runtime.node_id = os.urandom(NODE_ID_BYTES)
        self.runtime.job_id = os.urandom(JOB_ID_BYTES)
        self.runtime.root_context = TaskContext(driver_prefix(self.runtime.job_id, self.runtime.worker_id), b"")
        self.running: list[Place] = []
        """The running tasks."""
        self.backlog_threads = 0
        """How many threads have taken over calls from their callers."""
        self._functions: dict[bytes, Any] = {}
        self.variables: dict[bytes, Variables] = {}

    @property
    def worker_state(self) -> Place | None:
        """The `Place` of the calling code; None in the driver."""
        return place.get()

    def function(self, function_id: bytes) -> Any:
        """Returns an exported function or class. Call without the lock."""
        function = self._functions.get(function_id)
        if function is None:
            with loading_piece() as piece:
                function = self._functions[function_id] = self.functions.fetch(function_id)
            self.variables[function_id] = Variables(piece, lambda data: None)
        return function

    def stop_loop(self) -> None:
        """Also releases the functions' globals, as the exit of a worker would."""
        if self._functions and threading.get_ident() not in self.callbacks.threads:
            self.callbacks.finish()  # They release the actors.
        super().stop_loop()
        if self._functions:
            release_in_order(self._release_functions)

    def _release_functions(self) -> None:
        self._functions.clear()
        self.variables.clear()

    def ask_node(self, what: str, arguments: Mapping[str, Any]) -> Any:
        """Answers a CLI query as a node would. Raises FtrayError."""
        node = self.gcs.state.store.nodes[self.runtime.node_id]
        if what == q.GetResources.what:
            free = self._available(node.resources)
            return {
                "total": without_addresses(node.resources),
                "available": without_addresses(free),
                "available_addresses": {name: amount for name, amount in free.items() if is_address_resource(name)},
            }
        if what == q.GetNode.what:
            here = place.get()
            row = {
                "worker_id": self.runtime.worker_id.hex(),
                "actor": "",
                "resources": here.needs if here is not None else {},
            }
            return {"node": {"labels": node.labels}, "leases": [row]}
        node_id = self.runtime.node_id.hex()
        empty_answers = {  # There is no object store, and no process has been started.
            q.GetMemory.what: {"objects": [], "processes": []},
            q.GetStartTimes.what: {},
            q.GetProcessUsage.what: {"processes": [], "total": 0, "functions": {}, "tasks": {}},
            q.GetPeers.what: {"node_id": node_id},
            q.GetTimeline.what: {"node_pid": os.getpid(), "node_id": node_id, "left": [], "processes": [], "ended": []},
        }
        if what in empty_answers:
            return empty_answers[what]
        raise FtrayError(f"there is no node to ask for {what!r}: with local_mode=True, everything runs in this process")

    def _available(self, total: Mapping[str, float]) -> dict[str, float]:
        actors: Iterable[ActorRecord] = self.gcs.state.store.actors.values()
        held = [each.needs for each in self.running]
        held += [record.resources for record in actors if record.state is ActorState.ALIVE]
        return {name: amount - sum(needs.get(name, 0.0) for needs in held) for name, amount in total.items()}


class LocalPart:
    """A component that needs the whole `LocalCore`, because it runs user code."""

    _runtime: Runtime

    @property
    def core(self) -> LocalCore:
        return cast(LocalCore, self._runtime.shell)


class LocalObjects(ObjectAccess):
    """Local-mode objects. Results are ready when a call returns, except for unfinished coroutines and generators."""

    @property
    def streams(self) -> LocalStreams:
        return cast(LocalCore, self.runtime.shell).streams

    def wait_ready(self, refs: Sequence[Any], timeout_s: float | None, stops_at_error: bool = True) -> Entry | None:
        self.streams.drive([ref._id for ref in refs])
        return super().wait_ready(refs, timeout_s, stops_at_error)

    def wait(self, refs: list[Any], num_returns: int, timeout_s: float | None) -> tuple[list[Any], list[Any]]:
        ids = [ref._id for ref in refs]
        ready = sum(not self.is_pending(object_id) for object_id in ids)
        for object_id in ids:
            if ready >= num_returns:
                break
            if self.is_pending(object_id):
                self.streams.drive([object_id])
                ready += not self.is_pending(object_id)
        return super().wait(refs, num_returns, timeout_s)

    def when_ready(self, object_id: bytes, fn: Callable[[], None]) -> Listeners | None:
        self.streams.drive([object_id])
        return super().when_ready(object_id, fn)

    def is_pending(self, object_id: bytes) -> bool:
        entry = self.runtime.entries.get(object_id)
        return entry is not None and entry.state is PENDING

    def block(self, waiter: Waiter, timeout_s: float | None, object_ids: Iterable[bytes] | None = None) -> bool:
        """Waits for another thread of this process, rather than for a socket."""
        return waiter.remaining <= 0 or wait_lock(waiter.lock, -1 if timeout_s is None else timeout_s)
