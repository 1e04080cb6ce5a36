"""The one protocol by which features attach to a driver or worker.

Role: logic. Durable actors, checkpoints, succession, progress and tracing each subclass `Feature`, override the hooks
that they need, and are passed to `Features.attach`. The owner calls hooks, and imports no feature.

Rules:
- A hook runs under the runtime's lock, unless its docstring says otherwise.
- An `on_` or `before_` hook returns None, and reaches all features in the order in which they were attached.
- Any other hook is a question, and the first true answer counts. A feature that holds something back owns the next
  step: it calls `resume` later.
- Hooks that are marked *frequent* are on a hot path. The runtime may skip them for a feature that has not declared its
  interest in `watches_all` or `watched`.
- The creation of an actor is no task here. Local mode has no workers, and calls only the hooks about ends and objects.

Rejected: an attribute of the runtime for each feature (every hot path then tests them all, and each new feature edits
the owner).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence, Set
from functools import partial
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ftray.base.wire import messages as m
    from ftray.owner.tasks.actor_calls import ActorCalls
    from ftray.owner.tasks.dispatch import Lease
    from ftray.owner.tasks.records import TaskRecord

    Push = m.PushTask | m.PushActorTask

Resume = Callable[[], None]


class Feature:
    """The hooks in the life of tasks, actors and objects. By default each does nothing."""

    watches_all = False
    """Whether the feature gets the frequent hooks of every task and object."""
    watched: Set[bytes] = frozenset()
    """A live view of the ids for which the feature needs `on_task_ended` and `on_object_freed`. It may get others
    too."""

    # --- a task is submitted ------------------------------------------------------------------------------------------

    def on_task_submitted(self, task: TaskRecord) -> None:
        """Frequent: a task is about to be queued. Under the lock only if the task was DEFERRED."""

    def on_call_submitted(self, task: TaskRecord, payload: bytes) -> None:
        """Frequent: a call to `task.actor` is about to be encoded and queued. Not under the lock."""

    def on_checkpointed_call(self, task: TaskRecord) -> None:
        """A task's result is about to be looked up in the checkpoint directory. Not under the lock."""

    def on_task_added(self, task: TaskRecord, payload: bytes) -> None:
        """Frequent: the results of a new task or call have their entries, and its arguments are held."""

    def logs_calls(self) -> bool:
        """Whether this process's tasks and calls go to a durable log, so that they must stay as they were submitted."""
        return False

    # --- it may start -------------------------------------------------------------------------------------------------

    def delays_task(self, task: TaskRecord) -> bool:
        """Frequent: whether a task with ready arguments must pass `holds_back_use` again before it is sent."""
        return False

    def keeps_refused_call(self, calls: ActorCalls, task: TaskRecord) -> bool:
        """Whether a call to a dead or parked actor stays queued. Otherwise it fails."""
        return False

    def on_leases_requested(self, class_name: str, count: int) -> None:
        """`LeaseDemand` is sent for a scheduling class, unless it is the class's `last`."""

    def on_lease_granted(self, message: m.LeaseGranted) -> None:
        """The raylet has granted a lease."""

    def on_leases_returned(self, lease_ids: Sequence[int]) -> None:
        """`ReturnLeases` is sent."""

    def on_task_pushed(self, task: TaskRecord, lease: Lease) -> None:
        """Frequent: an attempt of a task is about to be sent to a leased worker. Actor calls have no such hook."""

    def on_task_changed(self, task_id: bytes) -> None:
        """An unfinished task has a new attempt, which may be sent already, other arguments, or a further result."""

    # --- it may deliver -----------------------------------------------------------------------------------------------

    def holds_back_results(self, task: TaskRecord, message: m.TaskReturns | None, payload: Any) -> bool:
        """Frequent: a task has returned one small value, or what `message` says. Whether the feature delivers the
        results, through `TaskManager.hold`."""
        return False

    def saves_results(self, task: TaskRecord) -> bool:
        """Whether the task's results may be saved where no rollback reaches them."""
        return False

    # --- it ends ------------------------------------------------------------------------------------------------------

    def on_task_finished(self, task: TaskRecord, returns: Sequence[m.Value]) -> None:
        """Frequent: the owner has a successful reply, also for a task that is cancelled or is reconstructed (`rerun`).
        `returns` is `TaskReturns.returns`, and empty for `TaskDone`."""

    def on_task_failed(self, task: TaskRecord, error: object) -> None:
        """The owner gives a task up. `error` is an exception, or the bytes of one."""

    def on_task_ended(self, task: TaskRecord) -> None:
        """Frequent: a task or its reconstruction has ended, and its `pinned_ids` are about to be released."""

    def before_cancel(self, task: TaskRecord) -> None:
        """A task is about to be cancelled."""

    def on_task_cancelled(self, task: TaskRecord, error: Exception) -> None:
        """Frequent: a task is cancelled. Its results have failed with `error`, or will when its attempt ends."""

    def on_attempts_discarded(self, task: TaskRecord) -> None:
        """Whatever a task's attempts have done so far must not count, because it is abandoned or starts anew."""

    def on_attempts_differed(self, task: TaskRecord) -> None:
        """The owner has found that a task has returned other values than in an earlier attempt."""

    def on_lineage_changed(self, task_id: bytes, released: Sequence[bytes]) -> None:
        """After `Reconstruction.watch_lineage`: a task has entered or left the lineage, or holds further arguments.
        `released` are the arguments that it is about to release."""

    # --- actors -------------------------------------------------------------------------------------------------------

    def before_detached_actor(self, actor_id: bytes, class_name: str, holds: Collection[bytes]) -> None:
        """An actor that outlives this process is about to be created with these arguments. Not under the lock."""

    def on_arguments_released(self, actor_id: bytes) -> None:
        """The constructor of an actor that was created here will not run again."""

    def on_channel_opened(self, calls: ActorCalls) -> None:
        """A channel to a durable actor is new, and no call has been pushed on it."""

    def on_actor_reply(self, calls: ActorCalls, task: TaskRecord, message: m.Message, size_bytes: int) -> None:
        """A durable actor has sent an item or a reply, which the owner has yet to handle."""

    def before_call_retry(self, calls: ActorCalls, task: TaskRecord) -> None:
        """A call to a durable actor has raised, and is about to be queued again."""

    def before_channel_closed(self, calls: ActorCalls) -> None:
        """This process has no handle to an actor any more, and closes its channel."""

    # --- references leave the process ---------------------------------------------------------------------------------

    def carry(self, refs: Iterable[m.Ref], receiver: m.PeerHello) -> list[bytes]:
        """May add small values to the references in a reply. Returns the objects for `holds_back_references`."""
        return []

    def holds_back_references(self, object_ids: Iterable[bytes], resume: Resume) -> bool:
        """Whether a reply or an item with these references must wait."""
        return False

    def on_references_received(self, refs: Iterable[m.Ref]) -> None:
        """The references in a reply or an item have their entries."""

    def on_objects_named(self, object_ids: Collection[bytes], is_read: bool) -> None:
        """A borrower registers for these objects or, with `is_read`, asks for their values."""

    def holds_back_borrower(self, ids: Collection[bytes], borrower: bytes, outlives_job: bool, resume: Resume) -> bool:
        """Whether the acknowledgement for a new borrower of these objects must wait."""
        return False

    def holds_back_value(self, object_id: bytes, resume: Resume) -> bool:
        """Whether a borrower that has asked for a ready value must wait."""
        return False

    # --- objects ------------------------------------------------------------------------------------------------------

    def on_object_stored(self, object_id: bytes) -> None:
        """Frequent: `SealObject` is sent."""

    def on_objects_changed(self, object_ids: Iterable[bytes]) -> None:
        """Owned objects have another size, or other durable actors among their borrowers."""

    def on_value_lost(self, object_id: bytes, is_withdrawn: bool) -> None:
        """An owned object that had a value is pending again. `is_withdrawn`: the next value may differ."""

    def on_first_use(self, task_id: bytes, reader_id: bytes) -> None:
        """A result of a task that `is_recorded` in `Uses` is used: by this new reader, or otherwise if that is
        empty."""

    def holds_back_use(self, object_ids: Iterable[bytes], resume: Resume) -> bool:
        """Whether the program, a task or a constructor must wait before it uses these ready values."""
        return False

    def on_waiting(self, blocks: bool) -> None:
        """Frequent: user code waits for a result, in a thread if it `blocks`, else in a coroutine or a callback. Not
        under the lock."""

    def on_wait_ended(self, timed_out: bool) -> None:
        """Frequent: `wait` returns. Not under the lock."""

    def on_object_freed(self, object_id: bytes) -> None:
        """Frequent: an owned object has no references left."""

    def on_object_forgotten(self, object_id: bytes) -> None:
        """A borrowed object is no longer held in this process."""

    # --- processes and nodes ------------------------------------------------------------------------------------------

    def on_process_dead(self, worker_id: bytes) -> None:
        """Another driver or worker has died, and has no successor."""

    def on_node_dead(self, node_id: bytes, why: str) -> None:
        """A node has died, and the owner has handled the loss of its tasks, objects and actors."""

    def on_effects_run(self) -> None:
        """Frequent: the shell has emptied the queue of effects."""

    def is_rebuilding(self) -> bool:
        """Whether this process replaces a crashed owner, and does not know all its borrowers yet."""
        return False

    def outlives_exit(self, borrower: bytes, object_id: bytes) -> bool:
        """Whether this borrower gets a pending object even if this process exits now."""
        return False

    def before_exit(self) -> None:
        """This process exits, and no other needs its objects."""

    # --- the worker around an owner answers these ---------------------------------------------------------------------

    def block_task(self, waiter: Any, timeout_s: float | None, object_ids: Iterable[bytes] | None) -> bool:
        """Blocks a task until the waiter is done, and lends its CPU. False after the timeout. Not under the lock."""
        return False

    def on_awaited(self, object_id: bytes) -> None:
        """User code waits for a pending object in a coroutine or a future. Not under the lock."""

    def upcoming_arguments(self) -> Iterable[bytes]:
        """The values in this node's store that queued tasks will read."""
        return ()

    def user_function(self, call: Push) -> str:
        """The name of the function that a call runs, unless a library has defined it. Not under the lock."""
        return ""

    def before_call_returns(self, message: Push, is_cut_short: bool) -> None:
        """A later attempt is about to succeed, or any call if the worker `announces_returns`. A generator whose reader
        has left `is_cut_short`. It may block or raise. Not under the lock."""

    def before_call_raises(self, error: BaseException) -> None:
        """The running task or call is about to fail. It may block. Not under the lock."""

    def on_reply_allowed(self, token: Any) -> None:
        """The references that a finished task has kept are registered, so that its reply may leave."""

    def before_cost_report(self) -> None:
        """The owner is about to report its costs, of which some may belong to the running task's owner."""

    # --- a worker runs tasks: these hooks are frequent, and may run under any lock or none ----------------------------

    def on_worker_built(self, state: Any) -> None:
        """This process is a worker, with this `WorkerState`."""

    def on_job_assigned(self) -> None:
        """This worker is about to be set up for its job."""

    def on_actor_starting(self, spec: m.ActorCreation) -> None:
        """This worker is about to load an actor's class and construct it."""

    def on_actor_started(self, spec: m.ActorCreation, instance: Callable[[], Any]) -> None:
        """The actor is ready for calls. `instance` gives its current instance, which a durable actor may replace."""

    def on_task_started(self, message: Push) -> None:
        """A worker is about to load a call's arguments. It starts again if it has to wait for one of them."""

    def on_function_loaded(self, function_id: bytes, function: object) -> None:
        """A worker has unpickled a task's function, and has not called it yet."""

    def on_arguments_loaded(self, message: Push) -> None:
        """A worker has loaded arguments that contain references."""

    def on_value_returned(self, message: Push, index: int, value: object) -> None:
        """A function's result, or a generator's item with this index, is about to be serialised. The result's index is
        -1. Not in durable actors."""

    def on_task_ran(self, message: Push, started_s: float, failed: bool) -> None:
        """A task's function has returned or raised. `started_s` is a `perf_counter` value.

        A generator has only been created, except in a durable actor, where it has run to its end."""

    def on_item_sent(self, message: Push) -> None:
        """A generator has sent an item."""

    def on_generator_ended(self, message: Push) -> None:
        """A generator has ended without an error, and its last reply is about to be sent. Not in durable actors."""

    def on_reply_queued(self, message: Push) -> None:
        """A worker has queued the reply to a call, or put the call aside. Not in durable actors."""

    def on_read_only_write(self, name: str, attributes: Sequence[str]) -> None:
        """With `verify_read_only`: a read-only method of a durable actor has changed these attributes."""

    def on_replay_started(self, instance: object) -> None:
        """With `checkpoint_every`: a durable actor is about to replay a logged call on this instance."""

    def on_replay_ended(self, task_id: bytes, method: str, instance: object) -> None:
        """A durable actor has replayed a logged call."""


class TaskObserver(Feature):
    """A feature that sees every task and object, such as tracing, or a harness that aims faults at calls."""

    watches_all = True


HOOKS = frozenset(name for name, value in vars(Feature).items() if callable(value))

NO_FEATURE = Feature()
process_features: list[Feature] = []
"""Each new owner in this process, and in those that it forks, starts with these features."""


class Features(Feature):
    """All features of one process. Calling a hook here calls it on each feature that overrides it."""

    def __init__(self) -> None:
        self.watches_all = False
        self.interests: list[Any] = []
        """Each feature's `watched`, or True for one that `watches_all`. No feature is interested unless `any` is."""
        self._attached: dict[type, Feature] = {}
        for feature in process_features:
            self.attach(feature)

    def attach(self, feature: Feature) -> None:
        """Adds a feature, in place of an earlier one of its class."""
        self._attached[type(feature)] = feature
        features = self._attached.values()
        for name in _hooks_of(feature):
            hooks = [getattr(each, name) for each in features if _overrides(each, name)]
            setattr(self, name, hooks[0] if len(hooks) == 1 else partial(_call_each, hooks))
        self.watches_all = any(each.watches_all for each in features)
        interested = [each for each in features if each.watches_all or each.watched is not Feature.watched]
        self.interests[:] = [each.watches_all or each.watched for each in interested]

    def watch_any(self, ids: Set[bytes]) -> bool:
        return self.watches_all or any(each and not ids.isdisjoint(each) for each in self.interests)


def _hooks_of(feature: Feature) -> frozenset[str]:
    return HOOKS.intersection(name for base in type(feature).__mro__ if base is not Feature for name in vars(base))


def _overrides(feature: Feature, name: str) -> bool:
    return getattr(type(feature), name) is not getattr(Feature, name)


def _call_each(hooks: list[Callable[..., Any]], *arguments: object) -> Any:
    for hook in hooks:
        if answer := hook(*arguments):
            break
    return answer
