"""Ends the attempts that exceed their task's `timeout_s`, and retries or fails those tasks.

Role: shell around `tasks/deadlines.py`, in the owner, under the runtime's lock. The raylet kills the worker. The
owner reads the task channel to its end, so a result that was sent before the kill still counts.
"""

from __future__ import annotations

from functools import partial
from math import inf

from ftray.base import system
from ftray.base.ids import short
from ftray.base.wire.messages import KillWorker
from ftray.base.wire.reactor import Alarm
from ftray.base.wire.task_messages import TaskClock
from ftray.exceptions import TaskTimeoutError
from ftray.gcs.history.events import NAME_CHARS_MAX, Error, Event, clip, worker_fault
from ftray.owner.shell.rpc.raylet_client import RayletClient
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.copied_results import CopiedResults
from ftray.owner.shell.submission.task_manager import TaskManager
from ftray.owner.tasks.deadlines import Deadlines
from ftray.owner.tasks.dispatch import Lease
from ftray.owner.tasks.records import TaskRecord

CHECK_MAX_MS = 10_000.0
SUSPECT_CHECK_MS = 200.0
KILL_WAIT_MS = 2_000.0
"""The owner closes the channel itself this long after a kill: a process in an uninterruptible system call survives
SIGKILL."""


class TimedOut(str):
    """The kill reason for a worker whose task has timed out."""


class TaskTimeouts:
    def __init__(self, runtime: Runtime, raylet: RayletClient, tasks: TaskManager, results: CopiedResults) -> None:
        self._runtime = runtime
        self._raylet = raylet
        self._dispatcher = runtime.state.dispatcher
        self._tasks = tasks
        self._reconstruction = runtime.state.reconstruction
        self._results = results
        self._deadlines = Deadlines()
        self._alarm = Alarm(runtime.reactor, self._check)

    def on_pushed(self, lease: Lease, task: TaskRecord) -> None:
        self._check_at(self._deadlines.on_pushed(lease, task, self._runtime.reactor.now_ms()))

    def on_clock(self, lease: Lease, message: TaskClock) -> None:
        now_ms = self._runtime.reactor.now_ms()
        self._check_at(self._deadlines.on_clock(lease, message.task_id, message.ran_ms, message.running, now_ms))

    def _check_at(self, due_ms: float) -> None:
        if due_ms < inf:
            self._alarm.set_at(min(due_ms, self._runtime.reactor.now_ms() + CHECK_MAX_MS))

    def _check(self) -> None:
        now_ms = self._runtime.reactor.now_ms()
        for lease, task in self._deadlines.expired(now_ms):
            if task.original is not None and lease.node_id in self._reconstruction.suspects:
                self._deadlines.postpone(lease, task, now_ms + SUSPECT_CHECK_MS)  # its node's fault: it has a backup
            elif not lease.kill_pending and not self._results.has_reply(lease):
                self._kill(lease, task)
        self._check_at(self._deadlines.next_ms)
        self._runtime.flush()

    def _kill(self, lease: Lease, task: TaskRecord) -> None:
        lease.kill_pending = TimedOut(f"{task.function.name} ran for more than {task.options.timeout_s:g} s")
        self._dispatcher.end_worker(lease)
        self._dispatcher.close(lease)
        grace_ms = self._runtime.config.task_timeout_grace_ms
        self._raylet.send(KillWorker(lease.worker_id, str(lease.kill_pending), False, grace_ms))
        self._runtime.reactor.call_later(grace_ms + KILL_WAIT_MS, partial(self._close_channel, lease))

    def _close_channel(self, lease: Lease) -> None:
        if lease.lease_id in self._dispatcher.leases:
            self._runtime.reactor.drop(lease.link, str(lease.kill_pending))

    def on_killed(self, lease: Lease, task: TaskRecord) -> None:
        """The worker is gone, without a result."""
        runtime = self._runtime
        history = self._tasks.history
        function = task.function
        fault = worker_fault(lease.worker_id)
        where = f"worker pid {lease.pid} on node {short(lease.node_id)}"
        how = f"ran for more than {task.options.timeout_s:g} s"
        text = f"{where} was killed: {clip(function.name, NAME_CHARS_MAX)} {how}"
        history.record(
            Event(
                system.wall_time(),
                "task_timed_out",
                text,
                fault,
                lease.node_id,
                lease.worker_id,
                runtime.job_id,
                error=Error("TaskTimeoutError", how),
            )
        )
        history.on_interrupted([task], fault, lease.node_id)
        if not self._runtime.state.retries.on_crash(lease, task, runtime.reactor.now_ms()):
            attempts = task.attempt + 1 - task.unstarted
            error = TaskTimeoutError(task.task_id.hex(), function.name, task.options.timeout_s, attempts, where)
            self._tasks.fail(task, error)
