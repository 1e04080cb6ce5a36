"""The events in the life of a task, for tracing and for the harnesses that aim faults at calls.

Role: leaf. Components call `Runtime.observer` if it is not None, so an unobserved process pays one comparison per
event. Any method may be called under any lock.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ftray.base.wire.messages import ActorCreation, LeaseGranted, PushActorTask, PushTask, Value
    from ftray.owner.tasks.dispatch import Lease
    from ftray.owner.tasks.records import TaskRecord


class TaskObserver:
    """Receives the events of the tasks that this process submits or runs. Subclasses override those that they need."""

    def on_task_submitted(self, task: TaskRecord) -> None:
        """A task is about to be queued."""

    def on_call_submitted(self, actor_name: str, task: TaskRecord) -> None:
        """An actor call is about to be queued."""

    def on_checkpointed_call(self, task: TaskRecord) -> None:
        """A task's result is about to be looked up in the checkpoint directory."""

    def on_leases_requested(self, class_name: str, count: int) -> None:
        """`LeaseDemand` is sent for a scheduling class, unless it is the class's `last`."""

    def on_lease_granted(self, message: LeaseGranted) -> None:
        """The raylet has granted a lease."""

    def on_leases_returned(self, lease_ids: Sequence[int]) -> None:
        """`ReturnLeases` is sent."""

    def on_task_pushed(self, task: TaskRecord, lease: Lease) -> None:
        """A task is about to be sent to a leased worker."""

    def on_worker_built(self, state: Any) -> None:
        """This process is a worker, with this `WorkerState`."""

    def on_job_assigned(self) -> None:
        """This worker is about to be set up for its job."""

    def on_actor_starting(self, spec: ActorCreation) -> None:
        """This worker is about to load an actor's class and construct it."""

    def on_actor_started(self, spec: ActorCreation, instance: Callable[[], Any]) -> None:
        """The actor is ready for calls. `instance` gives its current instance, which a durable actor may replace."""

    def on_task_started(self, message: PushTask | PushActorTask) -> None:
        """A worker is about to load a call's arguments. It starts again if it has to wait for one of them."""

    def on_function_loaded(self, function_id: bytes, function: object) -> None:
        """A worker has unpickled a task's function, and has not called it yet."""

    def on_arguments_loaded(self, message: PushTask | PushActorTask) -> None:
        """A worker has loaded arguments that contain references."""

    def on_value_returned(self, message: PushTask | PushActorTask, index: int, value: object) -> None:
        """A function's result, or a generator's item with this index, is about to be serialised. The result's index is
        -1. Not in durable actors."""

    def on_task_ran(self, message: PushTask | PushActorTask, started_s: float, failed: bool) -> None:
        """A task's function has returned or raised. `started_s` is a `perf_counter` value.

        A generator has only been created, except in a durable actor, where it has run to its end."""

    def on_item_sent(self, message: PushTask | PushActorTask) -> None:
        """A generator has sent an item."""

    def on_generator_ended(self, message: PushTask | PushActorTask) -> None:
        """A generator has ended without an error, and its last reply is about to be sent. Not in durable actors."""

    def on_task_ended(self, message: PushTask | PushActorTask) -> None:
        """A worker has queued the reply to a call, or put the call aside. Not in durable actors."""

    def on_read_only_write(self, name: str, attributes: Sequence[str]) -> None:
        """With `verify_read_only`: a read-only method of a durable actor has changed these attributes."""

    def on_replay_started(self, instance: object) -> None:
        """With `checkpoint_every`: a durable actor is about to replay a logged call on this instance."""

    def on_replay_ended(self, task_id: bytes, method: str, instance: object) -> None:
        """A durable actor has replayed a logged call."""

    def on_object_stored(self, object_id: bytes) -> None:
        """`SealObject` is sent."""

    def on_task_finished(self, task: TaskRecord, returns: Sequence[Value]) -> None:
        """The owner has a successful reply. `returns` is `TaskReturns.returns`, and empty for `TaskDone`."""

    def on_task_failed(self, task: TaskRecord, error: object) -> None:
        """The owner gives a task up. `error` is an exception, or the bytes of one."""

    def on_attempts_differed(self, task: TaskRecord) -> None:
        """The owner has found that a task has returned other values than in an earlier attempt."""

    def on_wait_ended(self, timed_out: bool) -> None:
        """`wait` returns."""

    def on_object_freed(self, object_id: bytes) -> None:
        """An owned object is about to be freed."""


EVENTS = tuple(name for name in vars(TaskObserver) if name.startswith("on_"))

process_observers: list[TaskObserver] = []
"""Each new runtime of this process, and of those that it forks, starts with these."""


def both(first: TaskObserver, second: TaskObserver) -> TaskObserver:
    """An observer that passes each event to these, in order."""

    def emit(name: str, *arguments: object) -> None:
        getattr(first, name)(*arguments)
        getattr(second, name)(*arguments)

    combined = TaskObserver()
    vars(combined).update({name: partial(emit, name) for name in EVENTS})
    return combined
