"""Reports what this process waits for, what it runs, and the state of the work that it owns (`wait_queries.py`).

Role: shell, under the runtime's lock. Only a search for needs makes it scan all tasks, so an owner of millions
explains a wait quickly.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain, islice
from typing import TYPE_CHECKING

from ftray.base import system
from ftray.base.ids import GROUP_READY_SUFFIX, PREFIX_BYTES, TASK_ID_BYTES, return_id
from ftray.base.wire.text import visible
from ftray.base.wire.wait_queries import (
    Process,
    ProcessFacts,
    ProcessFactsWanted,
    Request,
    SlotFacts,
    WaitFacts,
    Work,
    WorkFacts,
)
from ftray.owner.shell.objects.wait_watch import OBJECTS_SHOWN, WaitWatch
from ftray.owner.shell.runtime.context import TaskContext
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.actor_submitter import ActorSubmitter
from ftray.owner.shell.submission.placement_groups import GroupWatcher
from ftray.owner.shell.submission.task_submitter import TaskSubmitter
from ftray.owner.shell.submission.wait_reasons import GROUP_READY, WaitReasons, awaits_group
from ftray.owner.tasks.records import TaskRecord
from ftray.owner.tasks.states import QUEUED, RACING, SENT, THROTTLED, WAITING

if TYPE_CHECKING:
    from ftray.worker.actor_host.modes import BaseMode
    from ftray.worker.execution.state import WorkerState
    from ftray.worker.execution.task_events import TaskEvents

OBJECTS_MAX = 100
"""Of one wait, and of the arguments of one task."""
EXTRA_WORK_MAX = 200
"""Work that is reported unasked, because it would be asked for next."""
LISTED_MAX = 1_000
ENDED_MAX = 200
SAMPLES_MAX = 20
NAME_CHARS_MAX = 200


class FactReporter:
    def __init__(
        self, runtime: Runtime, watch: WaitWatch, submitter: TaskSubmitter, actors: ActorSubmitter, groups: GroupWatcher
    ) -> None:
        self._runtime = runtime
        self._watch = watch
        self._submitter = submitter
        self._actors = actors
        self._groups = groups
        self._reasons = WaitReasons(runtime, submitter, actors, groups)
        self._own = Process(runtime.node_id, runtime.worker_id)
        self._facts = ProcessFacts(runtime.worker_id, system.getpid(), runtime.is_driver)
        self._group_of_thread: dict[int, str] = {}
        self._has_time_limit = False
        self._for_needs = False

    def add_execution(self, state: WorkerState, events: TaskEvents, running_name: str | None) -> None:
        """Adds what only a worker has."""
        from ftray.worker.actor_host.modes import BaseMode  # Drivers do not load the executing layers.

        facts = self._facts
        facts.running = list(state.started)
        names = [running_name] if running_name else []
        self._group_of_thread = {state.main_thread: ""}
        self._has_time_limit = (push := state.running) is not None and push.timed
        mode: object = state.actor
        if isinstance(mode, BaseMode):
            names = mode.running_names()
            self._add_groups(mode)
        elif mode is not None:
            facts.slots = {"": SlotFacts(1)}
        facts.running_names = [_name(each) for each in dict.fromkeys(names)]
        if state.creation is not None:
            facts.actor_class = _name(state.creation.class_name)
            if self._watch.waits:
                facts.ended = events.ended_ids(ENDED_MAX)

    def _add_groups(self, mode: BaseMode) -> None:
        slots = self._facts.slots
        self._group_of_thread = {thread: group for group in mode.limits() for thread in mode.threads_of(group)}
        for group, limit in mode.limits().items():
            slots[group] = SlotFacts(1, is_event_loop=True) if mode.takes_over else SlotFacts(limit)
        if len(slots) > 1:
            for _, message, _ in list(mode.queued.values())[:LISTED_MAX]:
                slots[mode.group(message)].calls.append(message.task_id)

    def report(self, query: ProcessFactsWanted) -> ProcessFacts:
        facts = self._facts
        self._for_needs = query.for_needs
        if query.for_needs and not facts.is_driver:
            self._add_unfinished()
        facts.waits = self._blocked_threads() + self._awaiting_coroutines()
        if query.samples:
            awaited = [work for wait in facts.waits for work in wait.awaited[:OBJECTS_SHOWN]]
            facts.samples = awaited[:SAMPLES_MAX] + self._samples()
        for lease in islice(self._submitter.dispatcher.leases.values(), LISTED_MAX):
            if lease.inflight:
                facts.leased.append((lease.worker_id, _name(next(iter(lease.inflight.values())).function.name)))
        found = {task_id: self._work(task_id) for task_id in query.task_ids}
        likely = [each for work in found.values() if work is not None for each in work.inputs] + facts.samples
        likely += facts.unfinished
        likely += [work for wait in facts.waits if wait.group is not None for work in wait.awaited]
        likely.reverse()
        while likely and len(found) < len(query.task_ids) + EXTRA_WORK_MAX:
            work = likely.pop()
            if work.owner == self._own and work.task_id not in found:
                found[work.task_id] = reported = self._work(work.task_id)
                if reported is not None:
                    likely.extend(reversed(reported.inputs))
        facts.work = [each for each in found.values() if each is not None]
        return facts

    def _add_unfinished(self) -> None:
        tasks = self._submitter.table.by_id
        own = [Work(task_id, self._own) for task_id in (*islice(tasks, 1), *sorted(self._actors.creation.waiting))]
        self._facts.unfinished = own + self._first_causes(tasks)
        self._facts.pending = self._first_causes(x for x in self._runtime.entries if x[:TASK_ID_BYTES] not in tasks)

    def _first_causes(self, ids: Iterable[bytes]) -> list[Work]:
        """Follows objects or tasks through this owner's tasks that lack arguments, and returns the work at the ends.

        One task stands for all that are in the same queue, or at the same worker or actor.
        """
        tasks = self._submitter.table.by_id
        is_pending = self._runtime.states.is_pending
        workers = {x: lease.worker_id for lease in self._submitter.dispatcher.leases.values() for x in lease.inflight}
        kinds: dict[object, Work] = {}
        stack = list(ids)
        seen = set(stack)
        while stack:
            each = stack.pop()
            task = tasks.get(each[:TASK_ID_BYTES])
            if task is None:
                if is_pending(each):
                    kinds[each] = self._producer(each)
            elif task.state is WAITING:
                stack += [x for _, x in task.deps if x not in seen]
                seen.update(x for _, x in task.deps)
            else:
                kinds[task.state, task.cls, task.actor, workers.get(task.task_id)] = Work(task.task_id, self._own)
        return list(kinds.values())

    def _inputs(self, object_ids: Iterable[bytes]) -> list[Work]:
        return self._first_causes(object_ids) if self._for_needs else self._producers(object_ids)

    def _blocked_threads(self) -> list[WaitFacts]:
        now_s = system.monotonic()
        is_pending = self._runtime.states.is_pending
        by_thread = {}
        for waiter, wait in list(self._watch.waits.items())[:LISTED_MAX]:
            group = self._group_of_thread.get(wait.thread)
            awaited = self._producers(wait.object_ids)
            if waiter.remaining > 0 and awaited:
                needed = len(awaited)
                if wait.call != "get" and group is not None:
                    needed += waiter.remaining - sum(map(is_pending, wait.object_ids))
                by_thread[wait.thread] = WaitFacts(
                    wait.number,
                    *self._waiter(wait.context),
                    wait.call,
                    awaited,
                    needed,
                    now_s - wait.since_s,
                    wait.has_timeout or self._has_time_limit,
                    group,
                )
        return list(by_thread.values())

    def _awaiting_coroutines(self) -> list[WaitFacts]:
        found: list[WaitFacts] = []
        for object_id, context in list(self._runtime.awaiting.values())[:OBJECTS_MAX]:
            if awaited := self._producers([object_id]):
                found.append(WaitFacts(-len(found), *self._waiter(context), "await", awaited, 1, 0.0, True, None))
        return found

    def _waiter(self, context: TaskContext | None) -> tuple[bytes, str, bytes]:
        """The id, name and job of the task that waits."""
        job_id = getattr(context, "caller", b"") or self._runtime.job_id
        if context is None:
            return b"", self._facts.actor_class or "a thread", job_id
        return context.task_id, _name(context.function_name), job_id

    def _producers(self, object_ids: Iterable[bytes]) -> list[Work]:
        pending = filter(self._runtime.states.is_pending, object_ids)
        return [self._producer(object_id) for object_id in islice(pending, OBJECTS_MAX)]

    def _producer(self, object_id: bytes) -> Work:
        task_id, node_id, worker_id = self._watch.producer_of(object_id)
        return Work(task_id, Process(node_id, worker_id))

    def _samples(self) -> list[Work]:
        tasks = self._submitter.table.by_id.values()
        kinds: dict[object, bytes] = {}
        for task in chain(islice(tasks, LISTED_MAX), islice(reversed(tasks), LISTED_MAX)):
            is_first = task.actor is not None and next(iter(task.actor.inflight), None) == task.task_id
            kinds.setdefault((task.function.name, task.state, task.cls, is_first), task.task_id)
        return [Work(task_id, self._own) for task_id in islice(kinds.values(), SAMPLES_MAX)]

    def _work(self, task_id: bytes) -> WorkFacts | None:
        if (task := self._submitter.table.by_id.get(task_id)) is not None:
            return self._task(task)
        # A constructor that has started may wait for the references inside its arguments.
        arguments = self._actors.creation.holds if self._for_needs else self._actors.creation.waiting
        if task_id in arguments and (calls := self._actors.calls.get(task_id)) is not None and not calls.live:
            inputs = self._inputs(arguments[task_id])
            return WorkFacts(task_id, _name(f"{calls.name}.__init__"), "waits for its arguments", inputs)
        if group_id := self._groups.group_of(task_id[:PREFIX_BYTES] + GROUP_READY_SUFFIX):
            return WorkFacts(task_id, GROUP_READY, awaits_group(group_id), group_id=group_id)
        return None

    def _task(self, task: TaskRecord) -> WorkFacts:
        runtime = self._runtime
        facts = WorkFacts(task.task_id, _name(self._reasons.name_of(task)), visible(self._reasons.of_task(task)))
        if task.state is WAITING:
            facts.inputs = self._inputs(object_id for _, object_id in task.deps)
        elif task.actor is not None:
            self._add_actor(task, facts)
        elif task.state is QUEUED or (task.state is THROTTLED and self._for_needs):
            cls = task.cls
            resources = tuple(cls.resources.items())
            facts.request = Request(
                resources, cls.where, runtime.job_id, runtime.node_id, runtime.worker_id, cls.class_id
            )
        elif task.state in (SENT, RACING) and (lease := self._submitter.dispatcher.lease_of(task)) is not None:
            facts.worker = Process(lease.node_id or runtime.node_id, lease.worker_id)
            facts.ends_anyway = task.cancelled or task.state is RACING
        return facts

    def _add_actor(self, task: TaskRecord, facts: WorkFacts) -> None:
        calls = task.actor
        if task.state not in (QUEUED, SENT) or task.awaits_commit:
            return
        queue = (
            calls.lanes[task.options.concurrency_group].queue
            if task.options.concurrency_group in calls.lanes
            else calls.queue
        )
        if task.state is QUEUED and queue and queue[0].state is WAITING:
            facts.behind = Work(queue[0].task_id, self._own)
        elif calls.live:
            facts.worker = Process(calls.node_id, calls.worker_id)
        elif task.state is QUEUED:
            facts.actor = self._producer(return_id(calls.actor_id, 0))


def _name(text: str) -> str:
    return visible(text, NAME_CHARS_MAX)
