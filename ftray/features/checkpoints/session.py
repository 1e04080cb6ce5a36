"""The checkpoint components of one driver or worker: `Core.checkpoints`.

Role: wiring. A driver has them from `init` on. A worker gets them with its first task of such a job, or when it reads a
stub. Only a driver has the service.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cache, partial
from typing import Any

from ftray.base.pickled_names import stable_name
from ftray.base.wire.ancestry import Series
from ftray.features.checkpoints.bookkeeper import Bookkeeper
from ftray.features.checkpoints.calls import CheckpointedCalls, Function
from ftray.features.checkpoints.footprints.aftermath import Terms
from ftray.features.checkpoints.footprints.aftermaths import Aftermaths
from ftray.features.checkpoints.footprints.checks import has_uploads
from ftray.features.checkpoints.footprints.traces import Tracer
from ftray.features.checkpoints.handoff import Handoff
from ftray.features.checkpoints.identities import Identities, Identity
from ftray.features.checkpoints.keys import Scope
from ftray.features.checkpoints.large_values import LargeValues
from ftray.features.checkpoints.progress_files import ProgressFiles
from ftray.features.checkpoints.repairs import Repairs
from ftray.features.checkpoints.reporter import REPORT_TIMEOUT_S, Reporter, Source
from ftray.features.checkpoints.requests import Address, Job, Requests
from ftray.features.checkpoints.service import CheckpointService, Reply
from ftray.features.checkpoints.store import CheckpointStore
from ftray.features.checkpoints.store_copies import StoreCopies
from ftray.features.checkpoints.stubs import decode_stub
from ftray.features.checkpoints.verdicts import Probe, Verdicts
from ftray.features.core import Core
from ftray.features.current_core import get_core
from ftray.owner.features import Feature
from ftray.owner.tasks.records import TaskRecord


class Checkpoints(Feature):
    watches_all = True
    calls: CheckpointedCalls
    """This and the following exist once `job` is set."""
    identities: Identities
    _first_identities: Identities
    _repairs: Repairs

    def __init__(self, core: Core) -> None:
        self.requests = Requests(core.runtime, core.peers, core.objects, self._serve)
        self.store_copies = StoreCopies(core.runtime, core.objects)
        self.large_values = LargeValues(core.runtime, self.requests, self.store_copies)
        self.lost_outputs: set[bytes] = set()
        """The names of the databases in records of 0.3.0 that a check has found missing."""
        self.tracer = Tracer(core.runtime, core.objects, self.requests, partial(untimed, core))
        self.job: Job | None = None
        """None if this process only reads another job's results."""
        self.scopes: dict[bytes, Scope | None] = {}
        """The driver's under an empty name, and those of actors by incarnation."""
        self.reporter: Reporter | None = None
        """Made when the first function arrives."""
        self.exported: set[bytes] = set()
        """The classes of the actors that report."""
        self.actor_states: dict[bytes, Identity] = {}
        """By actor with checkpointed methods: a hash of this process's calls that may have changed its state."""
        self.actor_methods: dict[tuple[bytes, str], Function] = {}
        """By the key of an actor, and name."""
        self.actor_classes: dict[bytes, Sequence[type]] = {}
        """By the key of an actor that was created here: the classes in its code."""
        self._woken: set[bytes] = set()
        self._calls_told: set[tuple[bytes, bytes]] = set()
        self._bookkeeper: Bookkeeper | None = None
        self._progress_files: ProgressFiles | None = None
        self.handoff: Handoff | None = None
        self._service: CheckpointService | None = None
        core.runtime.features.attach(self)

    def join(
        self,
        core: Core,
        job: Job,
        hash_value: Callable[[Any], Identity],
        hash_first: Callable[[Any], Identity],
        store: CheckpointStore | None = None,
        terms: Callable[[], Terms] = Terms,
    ) -> None:
        """Lets this process submit checkpointed calls. Only the driver has `store` and `terms`. Not under the lock."""
        runtime = core.runtime
        tasks = core.task_manager
        submitter = core.submitter
        with runtime.lock:
            if self.job is None:
                self.handoff = handoff = Handoff(runtime)
                self._service = None if store is None else CheckpointService(runtime.reactor, handoff, store)
                self.large_values.own = None if store is None else (job, store)
                self._progress_files = None if store is None else ProgressFiles(store.directory)
                core.progress_holder.files = self._progress_files
                self.identities = identities = Identities(runtime, core.objects, handoff, hash_value)
                self._first_identities = Identities(runtime, core.objects, handoff, hash_first)
                if self._service is not None:
                    records_run = bool(runtime.config.record_checkpoint_runs)
                    roots = cache(lambda: (self.tracer.roots(), has_uploads(runtime.environment)))
                    aftermaths = Aftermaths(self._service.store, roots)
                    self._bookkeeper = Bookkeeper(runtime.reactor, self._service, records_run, aftermaths, terms)
                self._repairs = Repairs(runtime, identities, submitter, self.store_copies)
                self.calls = CheckpointedCalls(
                    runtime,
                    job,
                    store,
                    self.requests,
                    identities,
                    tasks,
                    submitter,
                    core.actors,
                    self.wake,
                    handoff,
                    self.store_copies,
                    self._first_identities,
                    self._bookkeeper,
                    self._repairs.keep,
                    self.tracer,
                )
                runtime.features.attach(self.calls)
                self.job = job

    def verdicts(self, function: str, source: Source, passes_on: bool, probe: Probe) -> Verdicts:
        assert self.handoff is not None
        return Verdicts(function, source, passes_on, self.requests, self.handoff, probe)

    def tell_call(self, caller: Source, callee: bytes) -> None:
        """Tells the driver, once, that one source depends on another. Not under the lock."""
        if (caller.name, callee) not in self._calls_told:
            self.requests.ask(caller.driver, "call", caller.name, callee, timeout_s=REPORT_TIMEOUT_S)
            self._calls_told.add((caller.name, callee))

    def wake(self, driver: Address, actor_id: bytes) -> None:
        """Has an actor run its constructor, if it has put that off. Call it under the lock."""
        if actor_id not in self._woken:
            self._woken.add(actor_id)
            self.requests.send(driver, "wake", (actor_id,), lambda result: None)

    def count_unmarked(self, function: str) -> None:
        if self._bookkeeper is not None:
            self._bookkeeper.unmarked[function] += 1

    def on_call_submitted(self, task: TaskRecord, payload: bytes) -> None:
        if not task.awaits_commit and not task.method.startswith("__ftray_"):
            self.count_unmarked(task.function.name)

    def _serve(self, operation: str, arguments: Sequence[Any], reply: Reply) -> None:
        if operation == "recompute" and self.job is not None:
            self._repairs.recompute(arguments[0], self.calls.run, reply)
        elif operation == "footprint" and self.job is not None:
            self.calls.on_footprint(*arguments)
            reply(b"")
        elif self._bookkeeper is not None:
            self._bookkeeper.request(operation, arguments, reply)
        else:
            reply(None)

    def key_of(self, task: TaskRecord) -> tuple[str, bytes] | None:
        return None if self.job is None else self.calls.key_of(task)

    def on_object_forgotten(self, object_id: bytes) -> None:
        self.on_object_freed(object_id)

    def on_object_freed(self, object_id: bytes) -> None:
        if self.job is not None:
            self.identities.forget(object_id)
            self.calls.code_tags.pop(object_id, None)
            if self._first_identities.known:
                self._first_identities.forget(object_id)
            self.identities.used.discard(object_id)
            if self.store_copies.held:
                self.store_copies.release(object_id)
            if self._repairs.kept:
                self._repairs.on_freed(object_id)

    @property
    def series(self) -> Series | None:
        """That of the job, in its driver."""
        return None if self._service is None or self.job is None else self.job.series

    def reused(self) -> dict[str, int]:
        """In the driver: how many results of each function the job has reused."""
        return {} if self._bookkeeper is None else self._bookkeeper.reused()

    def close(self, is_finished: bool) -> None:
        """`is_finished`: no exception has ended the session."""
        self.tracer.close()
        if self.reporter is not None:
            self.reporter.watcher.close()
        if self._bookkeeper is not None:
            self._bookkeeper.store_aftermaths(is_finished)
            self._bookkeeper.summarize()
        if self._progress_files is not None:
            self._progress_files.close()
        if self._service is not None:
            self._service.close()
        if self._bookkeeper is not None and self._bookkeeper.recorder is not None:
            self._bookkeeper.recorder.close(is_finished)
        if self.handoff is not None:
            self.handoff.close()


def untimed(core: Core) -> AbstractContextManager[None]:
    """The time that checkpoints take does not count against the running task's timeout."""
    execution = core.execution
    return nullcontext() if execution is None or execution.state.actor is not None else execution.runner.untimed()


def checkpoints_of(core: Core) -> Checkpoints:
    """The checkpoint components of a process, which are built at the first call. Call it without the lock."""
    if core.checkpoints is None:
        with core.runtime.lock:
            core.checkpoints = core.checkpoints or Checkpoints(core)
    assert isinstance(core.checkpoints, Checkpoints)
    return core.checkpoints


@stable_name
def load_stub(data: bytes) -> Any:
    """Unpickles a stub. Pickles name this function: do not move it."""
    return checkpoints_of(get_core()).large_values.load(decode_stub(data))
