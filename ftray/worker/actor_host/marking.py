"""Marks the start of each call (`store/start_marks.py`), so that a crash costs the unstarted ones no retry.

Role: shell, in the actor's worker. Only an actor that restarts and has a limit on its calls' retries does this. Every
mode starts a call by loading its arguments, which may already crash the process, so the mark precedes that.
"""

from __future__ import annotations

from collections.abc import Callable
from types import FunctionType
from typing import Any

from ftray.base import system
from ftray.base.wire.messages import ActorCreation, PushActorTask
from ftray.store.start_marks import MARKS, split_id

Arguments = tuple[list[Any], dict[str, Any], bool]
LoadCall = Callable[[PushActorTask, Any, bool], Arguments]


def needs_marks(spec: ActorCreation, cls: type) -> bool:
    if not spec.max_restarts:
        return False
    methods = (member for base in cls.__mro__ for member in vars(base).values() if type(member) is FunctionType)
    limits = (getattr(method, "__ftray_method_options__", {}).get("max_task_retries") or 0 for method in methods)
    return spec.max_task_retries > 0 or any(limit > 0 for limit in limits)


def with_marks(load: LoadCall, marks: memoryview, spec: ActorCreation) -> LoadCall:
    lock = system.Lock()

    def in_one_thread(message: PushActorTask, payload: Any, wait: bool) -> Arguments:
        selector, counter = split_id(message.task_id)
        index = selector % MARKS
        if counter >= marks[index]:
            marks[index] = counter + 1
        return load(message, payload, wait)

    def in_any_thread(message: PushActorTask, payload: Any, wait: bool) -> Arguments:
        selector, counter = split_id(message.task_id)
        index = selector % MARKS
        with lock:
            if counter >= marks[index]:
                marks[index] = counter + 1
        return load(message, payload, wait)

    return in_any_thread if spec.max_concurrency > 1 or spec.concurrency_groups or spec.asynchronous else in_one_thread
