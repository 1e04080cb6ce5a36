"""Follows every task and actor call through all processes, and reports the moments that faults are aimed at.

Role: shell. `Calls` is the `TaskObserver` of all processes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from ftray.chaos.aiming import Moment, Site
from ftray.chaos.verdicts.diagnosis import Callee
from ftray.owner.features import TaskObserver
from ftray.owner.shell.runtime.context import current_task
from ftray.owner.tasks.records import TaskRecord
from ftray.sim.kernel.engine import Simulation
from ftray.sim.kernel.processes import Process
from ftray.sim.kernel.scheduler import running, sleep
from ftray.worker.execution.state import Push, WorkerState

CALL_MS = (0.1, 1.5, 1.5, 4.0)
"""How long calls take in a seed. If they took no time, a worker would send all replies of a batch together, and no
death could separate the answered calls from the rest."""


@dataclass(eq=False)
class Call:
    """A task or an actor call, over all its runs. The last fields are those of the latest run."""

    name: str
    actor: bool
    retries: int = 0
    timeout_s: float = 0.0
    streams: bool = False
    number: int = 0
    """The call's number among those of its function, from 1, in the order of their first starts."""
    runs: int = 0
    answered: bool = False
    """Whether the call's owner has had a result, so that a further run reconstructs that."""
    has_effects: bool = False
    """Whether the call has changed files, or called an actor."""
    process: Process | None = None
    started_ms: float = 0.0
    writes: int = 0
    yields: int = 0
    ran: bool = False


class Calls(TaskObserver):
    """Observes the program's calls. `on_moment` gets the call, the moment, and for a write what was done. It may kill
    the running process."""

    def __init__(
        self,
        sim: Simulation,
        on_user_process: Callable[[Process], None],
        on_moment: Callable[[Call, Moment, str], None],
        on_failed: Callable[[TaskRecord, object], None],
    ) -> None:
        self._on_user_process = on_user_process
        self._on_moment = on_moment
        self._on_failed = on_failed
        self._tasks: dict[Process, str] = {}
        """The function that each worker has started last."""
        self.by_id: dict[bytes, Call] = {}
        self.sites: dict[str, Site] = {}
        self.workers: dict[Process, WorkerState] = {}
        self.changed_ms = sim.now_ms
        self._sim = sim
        self._rng = sim.stream("calls")
        self._call_ms = self._rng.choice(CALL_MS)

    def running_in(self, process: Process) -> list[Call]:
        state = self.workers.get(process)
        return [self.by_id[each] for each in state.started if each in self.by_id] if state else []

    def callee(self) -> str:
        """Names what the running process runs. It is empty in a driver."""
        state = self.workers.get(process := running.thread.process)
        if state is None:
            return ""
        return self._tasks.get(process, "a task") if state.creation is None else state.creation.class_name

    # --- in owners ----------------------------------------------------------------------------------------------------

    def on_task_submitted(self, task: TaskRecord) -> None:
        self._add(task, task.function.own_name, False)

    def on_call_submitted(self, task: TaskRecord, payload: bytes) -> None:
        if (caller := self.by_id.get(task.parent_id)) is not None:
            caller.has_effects = True
        if not task.method.startswith("__ftray_"):
            self._add(task, f"{task.actor.name}.{task.method}", True)

    def _add(self, task: TaskRecord, name: str, actor: bool) -> None:
        call = Call(name, actor, task.retries_left, task.options.timeout_s, task.num_returns < 0)
        self.by_id.setdefault(task.task_id, call)

    def on_task_finished(self, task: TaskRecord, returns: object) -> None:
        if (call := self.by_id.get(task.task_id)) is not None:
            call.answered = True

    def on_task_failed(self, task: TaskRecord, error: object) -> None:
        self._on_failed(task, error)

    # --- in workers ---------------------------------------------------------------------------------------------------

    def on_worker_built(self, state: WorkerState) -> None:
        self.workers[running.thread.process] = state

    def on_job_assigned(self) -> None:
        self._on_user_process(running.thread.process)

    def on_task_started(self, message: Push) -> None:
        if (call := self.by_id.get(message.task_id)) is None:
            return
        self._tasks[running.thread.process] = call.name
        sleep(self._call_ms * self._rng.uniform(0.8, 1.2) / 1000.0)
        if not call.runs:
            site = self.sites.setdefault(call.name, Site(call.name, Callee(call.name, call.actor, call.retries)))
            call.number = site.calls = site.calls + 1
        call.runs = call.runs + 1
        call.process = running.thread.process
        call.started_ms = self._sim.now_ms
        call.writes = 0
        call.yields = 0
        call.ran = False
        self._note(call, "starts" if call.runs == 1 else "starts again")
        self._on_moment(call, "start", "")

    def on_task_ran(self, message: Push, started_s: float, failed: bool) -> None:
        call = self.by_id.get(message.task_id)
        if call is not None and (failed or not call.streams):  # A generator has only been created so far.
            self._on_ran(call)

    def _on_ran(self, call: Call) -> None:
        if call.runs and not call.ran:
            call.ran = True
            site = self.sites[call.name]
            site.duration_ms = max(site.duration_ms, self._sim.now_ms - call.started_ms)
            self._note(call, "has run")
            self._on_moment(call, "ran", "")

    def on_reply_queued(self, message: Push) -> None:
        call = self.by_id.get(message.task_id)
        if call is not None and call.streams and call.yields:
            self._on_ran(call)
        if call is not None and call.ran:
            self._on_moment(call, "replied", "")

    def on_item_sent(self, message: Push) -> None:
        if (call := self.by_id.get(message.task_id)) is not None and call.runs:
            call.yields += 1
            site = self.sites[call.name]
            site.yields = max(site.yields, call.yields)
            self.changed_ms = self._sim.now_ms
            self._on_moment(call, "yield", "")

    def on_write(self, what: str) -> None:
        """The running thread has changed a file, or is about to."""
        context = current_task.get()
        if context is not None:
            call = self.by_id.get(context.task_id)
        else:  # a thread that the call has started
            call = next(iter(self.running_in(running.thread.process)), None)
        if call is not None and call.runs and not call.ran:
            call.writes = call.writes + 1
            call.has_effects = True
            site = self.sites[call.name]
            site.writes = max(site.writes, call.writes)
            self._on_moment(call, "write", what)

    def _note(self, call: Call, what: str) -> None:
        self.changed_ms = self._sim.now_ms
        self._sim.note(f"{running.thread.process}: {call.name} #{call.number} {what}")
