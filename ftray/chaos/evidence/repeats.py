"""Reports digests of what tasks return, and of what each call does to the state of an actor with `checkpoint_every`.

Role: shell. `RepeatRecorder` is a `TaskObserver`, and `verdicts/repeats.py` compares its digests. Unlike the runtime,
it also sees small results, and attempts whose workers die before they reply.

Rule: each function and each attribute has a budget of work, so that a program with large values or many calls is not
slowed into a hang. Calls beyond the budget are sampled.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Hashable, Iterator
from itertools import islice
from pickle import PickleBuffer
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

from ftray.base import system
from ftray.base.serialization import content_digests
from ftray.base.serialization.libraries import reduce_by_content
from ftray.base.wire.messages import ActorCreation, PushTask
from ftray.chaos.verdicts.repeats import Digests, Repeatable, Returned, StateChange
from ftray.features.durable.actor.reads import saved_attributes
from ftray.owner.features import TaskObserver
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.worker.execution.state import Push

WORK_MAX = 50_000
"""The most work for one value, in the units of `content_digests.py`."""
BUDGET = 100_000
"""The initial budget."""
RESULT_ALLOWANCE = 2
STATE_ALLOWANCE = 300
"""What each result adds to its function's budget, and each call to that of each attribute."""
REPORT_WORK = 40
"""The work of reporting one result."""
ATTRIBUTES_MAX = 100


def digest_of(value: Any) -> tuple[bytes | None, int]:
    """Returns a digest that is the same for equal values in any process, or None, and the work that it took."""
    return content_digests.digest_of(value, _pickled_content, WORK_MAX, is_sample=False)


def _pickled_content(value: Any) -> object:
    """What a pickle of an object would contain."""
    kind = type(value)
    if kind is PickleBuffer:
        return value.raw()
    if isinstance(value, type | FunctionType | BuiltinFunctionType | ModuleType):
        return value.__name__
    if issubclass(kind, ObjectRef):  # Each attempt makes new ids, and reducing a reference would pin its object.
        return None
    if kind.__module__.startswith("ftray.features.checkpoints."):
        raise ValueError("a large result has been replaced by the name of its file")
    if isinstance(reduced := reduce_by_content(value, 5), str):
        return reduced
    _, arguments, state, items, pairs = (*reduced, None, None, None)[:5]
    too_many = WORK_MAX * content_digests.SCALARS_PER_UNIT  # A value with this many items gets no digest anyway.
    return arguments, state, list(islice(items or (), too_many)), dict(islice(pairs or (), too_many))


def is_replayed(spec: ActorCreation, cls: type | None) -> bool:
    """Whether an actor logs its calls, and is not one of ftray's own, which are known to be deterministic."""
    return spec.checkpoint_every > 1 and not getattr(cls, "__ftray_deterministic__", False)


class RepeatRecorder(TaskObserver):
    """`callee` names the function or actor of the running process. `is_aimed_at` says whether a fault waits for a
    task, whose results then have a budget of their own."""

    def __init__(
        self, emit: Callable[[Repeatable], None], callee: Callable[[], str], is_aimed_at: Callable[[bytes], bool]
    ) -> None:
        self._emit = emit
        self._callee = callee
        self._is_aimed_at = is_aimed_at
        self._budgets: dict[Hashable, int] = {}
        self._instances: dict[int, Callable[[], Any]] = {}
        """The actors whose calls may be replayed, by pid."""
        self._before: dict[int, Digests] = {}
        """The state before the running call, by pid."""

    def _can_afford(self, account: Hashable, allowance: int) -> bool:
        self._budgets[account] = min(self._budgets.get(account, BUDGET) + allowance, BUDGET)
        return self._budgets[account] > 0

    def _digest(self, account: Hashable, value: object) -> bytes | None:
        digest, work = digest_of(value)
        self._budgets[account] -= work
        return digest

    # --- results ------------------------------------------------------------------------------------------------------

    def on_value_returned(self, message: Push, index: int, value: object) -> None:
        if not isinstance(message, PushTask) or issubclass(type(value), Iterator | AsyncIterator):
            return
        account = message.function_id, bool(message.attempt), self._is_aimed_at(message.task_id)
        if self._can_afford(account, RESULT_ALLOWANCE):
            self._budgets[account] -= REPORT_WORK
            self._emit(Returned(self._callee(), message.task_id, index, self._digest(account, value)))

    # --- states -------------------------------------------------------------------------------------------------------

    def on_actor_started(self, spec: ActorCreation, instance: Callable[[], Any]) -> None:
        if is_replayed(spec, type(instance())):
            self._instances[system.getpid()] = instance

    def on_task_started(self, message: Push) -> None:
        if (instance := self._instances.get(system.getpid())) is not None:
            self._read_before(instance(), replayed=False)

    def on_task_ran(self, message: Push, started_s: float, failed: bool) -> None:
        if (instance := self._instances.get(system.getpid())) is not None and not isinstance(message, PushTask):
            self._report_change(message.task_id, message.method, instance(), replayed=False)

    def on_replay_started(self, instance: object) -> None:
        self._read_before(instance, replayed=True)

    def on_replay_ended(self, task_id: bytes, method: str, instance: object) -> None:
        self._report_change(task_id, method, instance, replayed=True)

    def _read_before(self, instance: object, replayed: bool) -> None:
        before: Digests = {}
        for name, value in _state_of(instance).items():
            account = self._callee(), name, replayed
            before[name] = self._digest(account, value) if self._can_afford(account, STATE_ALLOWANCE) else None
        self._before[system.getpid()] = before

    def _report_change(self, task_id: bytes, method: str, instance: object, replayed: bool) -> None:
        if (before := self._before.pop(system.getpid(), None)) is None:
            return
        after: Digests = {}
        for name, value in _state_of(instance).items():
            account = self._callee(), name, replayed
            is_read = before[name] is not None if name in before else self._can_afford(account, STATE_ALLOWANCE)
            after[name] = self._digest(account, value) if is_read else None
        self._emit(StateChange(self._callee(), task_id, method, before, after, replayed))


def _state_of(instance: object) -> dict[str, Any]:
    """The attributes that are saved. A set counts as a set, even if `__getstate__` saves it as a list."""
    saved = saved_attributes(instance)
    if len(saved) > ATTRIBUTES_MAX:  # The state is a table of data, whose entries share one budget.
        return {"self": saved}
    for name, value in getattr(instance, "__dict__", {}).items():
        if type(value) is set and type(saved.get(f"self.{name}")) in (list, tuple):
            saved[f"self.{name}"] = value
    return saved
