"""Carries out the effects by which tasks reach leased workers, return from them, and wait for their retries.

Role: shell around `tasks/effects.py`, under the runtime's lock. `task_submitter.py` says when output is flushed.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from ftray.base.wire.fence_messages import LeaseBegins
from ftray.base.wire.frames import PREFIX
from ftray.base.wire.handshake import ROLE_TASK
from ftray.base.wire.messages import (
    decode,
    encode,
)
from ftray.base.wire.reactor import Alarm, Handler, Link
from ftray.base.wire.task_messages import PauseOutput
from ftray.owner.shell.rpc.liveness import Liveness
from ftray.owner.shell.rpc.peers import Peers
from ftray.owner.shell.runtime.state import Runtime
from ftray.owner.shell.submission.actor_submitter import ActorSubmitter
from ftray.owner.shell.submission.dependencies import DependencyResolver
from ftray.owner.shell.submission.task_manager import TaskManager
from ftray.owner.shell.submission.task_submitter import FLUSH_BYTES, TaskSubmitter
from ftray.owner.shell.submission.timeouts import TaskTimeouts
from ftray.owner.tasks.dispatch import Lease
from ftray.owner.tasks.effects import (
    PauseSource,
    Push,
    RetryLater,
    ReviewThrottled,
    Unstarted,
)
from ftray.owner.tasks.order import make_urgent
from ftray.owner.tasks.records import TaskRecord


def _with_resources(frame: bytes, task: TaskRecord, lease: Lease) -> bytes:
    """The push of a task whose lease has another class. It tells the task its own amounts."""
    if task.cls.resources == lease.cls.resources:
        return frame
    header_bytes, payload_bytes = PREFIX.unpack_from(frame)
    end = PREFIX.size + header_bytes
    push: Any = decode(frame[PREFIX.size : end])
    push.resources = task.cls.resources
    header = encode(push)
    return PREFIX.pack(len(header), payload_bytes) + header + frame[end:]


class TaskSender:
    """`replies` handles the task channels that this class opens."""

    def __init__(
        self,
        runtime: Runtime,
        liveness: Liveness,
        peers: Peers,
        tasks: TaskManager,
        resolver: DependencyResolver,
        submitter: TaskSubmitter,
        actors: ActorSubmitter,
        timeouts: TaskTimeouts,
        replies: Handler,
    ) -> None:
        self._runtime = runtime
        self._liveness = liveness
        self._peers = peers
        self._tasks = tasks
        self._resolver = resolver
        self._submitter = submitter
        self._actors = actors
        self._timeouts = timeouts
        self._replies = replies
        self._features = runtime.features
        self._dispatcher = runtime.state.dispatcher
        self._backups = runtime.state.backups
        self._reconstruction = runtime.state.reconstruction
        self._review_alarm = Alarm(runtime.reactor, self._review_throttled)

    # --- pushes ------------------------------------------------------------------------------------------------------

    def push(self, effect: Push) -> None:
        lease = effect.lease
        task = effect.task
        if task.deps and self._reconstruction.enabled and not task.cancelled and self._resolver.must_wait(task):
            self._take_back(lease, task)
            return
        if lease.ends_ms is not None and self._moves_if_late(lease, task):
            return
        if task.original is not None and not self._starts_backup(lease, task):
            self._dispatcher.take_back(lease, task)
            return
        task.push_number = lease.push_count = lease.push_count + 1
        link = lease.link
        if link is None:
            link = self._open_channel(lease)
        elif link.closed:
            return
        if self._features.watches_all:
            self._features.on_task_pushed(task, lease)
        out = link.out
        if task.attempt == 0 and task.frame:
            out += task.frame if task.cls is lease.cls else _with_resources(task.frame, task, lease)
        else:
            parts = self._resolver.frame(task)
            if task.cls is not lease.cls:
                parts[0] = _with_resources(parts[0], task, lease)
            link.write_parts(parts)
        if len(lease.inflight) == 1 or len(out) > FLUSH_BYTES:
            if task.solo and task.options.timeout_s:
                self._timeouts.on_pushed(lease, task)
            link.flush()
        elif not link.dirty:
            link.dirty = True
            self._runtime.reactor.dirty.append(link)

    def _moves_if_late(self, lease: Lease, task: TaskRecord) -> bool:
        if is_moved := self._dispatcher.move_if_late(lease, task, self._runtime.reactor.now_ms()):
            self._runtime.tick_soon()
        return is_moved

    def _starts_backup(self, lease: Lease, backup: TaskRecord) -> bool:
        if lease.inflight.get(backup.task_id) is not backup or not self._backups.on_push(lease, backup):
            return False
        history = self._tasks.history
        for other in self._backups.races[backup.task_id].running:
            if other.node_id in self._reconstruction.suspects:
                history.on_interrupted([backup], history.fault_of(other.node_id), other.node_id)
        return True

    def _take_back(self, lease: Lease, task: TaskRecord) -> None:
        """Takes a task back until its arguments can be used."""
        dispatcher = self._dispatcher
        make_urgent(task)
        if dispatcher.take_back(lease, task) and not self._submitter.waits(task):
            dispatcher.enqueue(task)

    def _open_channel(self, lease: Lease) -> Link:
        link = self._peers.task_channels.get(lease.worker_id)
        if link is None or link.closed:
            link = self._liveness.dial(lease.worker_id, lease.endpoint, ROLE_TASK, self._replies)
            link.send(self._peers.hello())
            self._peers.task_channels[lease.worker_id] = link
        if lease.is_fenceable:
            link.send(LeaseBegins(lease.lease_id))
        lease.link = link
        link.tag = lease
        return link

    # --- tasks that do not run now -----------------------------------------------------------------------------------

    def end_unstarted(self, effect: Unstarted) -> None:
        if effect.task.original is None:
            self._tasks.fail(effect.task, None)
        elif (original := self._backups.lose(effect.task)) is not None:
            self._runtime.state.retries.requeue_unstarted([original])

    def retry_later(self, effect: RetryLater) -> None:
        self._runtime.reactor.call_later(effect.pause_ms, partial(self._end_pause, effect))

    def _end_pause(self, pause: RetryLater) -> None:
        task = self._tasks.table.find(pause.task_id)
        if task is None or task.attempt != pause.attempt or self._runtime.closed or not self._tasks.resume(task):
            return
        if task.actor is not None:
            self._actors.retry(task)
        else:
            self._dispatcher.requeue([task])
            self._runtime.dispatch()
            self._runtime.tick_soon()
        self._runtime.flush()

    # --- backpressure ------------------------------------------------------------------------------------------------

    def pause_source(self, effect: PauseSource) -> None:
        source = effect.source
        task_id = source.task.task_id if source.is_generator else b""
        message = PauseOutput(self._runtime.worker_id, task_id, effect.duration_ms)
        self._peers.send(source.worker_id, source.endpoint, message)

    def review_throttled_soon(self, effect: ReviewThrottled) -> None:
        self._review_alarm.set(0)

    def _review_throttled(self) -> None:
        if not self._runtime.closed:
            self._runtime.dispatch()
