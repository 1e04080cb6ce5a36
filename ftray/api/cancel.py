"""`cancel` and `cancel_all`.

Role: argument checks around `owner/shell/submission/cancellation.py`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from ftray.api.actor import ActorHandle
from ftray.api.entry import get_core
from ftray.api.generators import ObjectRefGenerator
from ftray.features.current_core import core_or_none
from ftray.owner.shell.objects.refs import ObjectRef, check_current

Cancellable = ObjectRef[Any] | ObjectRefGenerator[Any]


def cancel(
    ref: Cancellable | Iterable[Cancellable] | None = None,
    *,
    force: bool = False,
    recursive: bool = True,
    ray_waitable: Cancellable | None = None,
) -> None:
    """Cancels the task or actor call behind a reference or generator. Returns immediately.

    A finished task keeps its value. Any other task fails with TaskCancelledError and is not retried, regardless of its
    options. A pending task never starts. A running task receives KeyboardInterrupt (asyncio and trio runs inside it are
    cancelled); with `force` its process is killed. A running call of an async actor is cancelled as a coroutine. A call
    of any other actor continues, and can poll `get_runtime_context().is_canceled()`. Child tasks are cancelled too,
    unless `recursive` is False.

    Given a list or another collection, cancels every reference in it. If one cannot be cancelled, the error is raised
    after the others have been cancelled. `ray_waitable` is Ray's name for `ref`.

    Raises TypeError for a non-reference or an actor handle, ValueError for an object from `put` and for `force` on an
    actor call (ignored if another process made the call), ForeignRefError, NotInitializedError.
    """
    given: Any = ray_waitable if ref is None else ref
    is_one = isinstance(given, ObjectRef | ObjectRefGenerator | ActorHandle | str | bytes)
    refs = [given] if is_one or not isinstance(given, Iterable) else list(given)
    core = get_core(refs)
    for each in refs:
        if isinstance(each, ActorHandle):
            raise TypeError("ftray.cancel takes the reference of a call; end the actor itself with ftray.kill")
        if not isinstance(each, ObjectRef | ObjectRefGenerator):
            raise TypeError(
                f"ftray.cancel takes an ObjectRef or ObjectRefGenerator, or a list of them, not {type(each).__name__}"
            )
    _check_flags(force=force, recursive=recursive)
    checked: list[Any] = [each._ftray_completion_ref if isinstance(each, ObjectRefGenerator) else each for each in refs]
    for each in checked:
        check_current(each)
    core.runtime.check_entry()
    errors: list[Exception] = []
    with core.runtime.lock:
        core.runtime.process_releases()
        try:
            for each in checked:
                try:
                    core.canceller.cancel_object(each._id, force, recursive)
                except (TypeError, ValueError) as error:
                    errors.append(error)
        finally:
            core.runtime.flush()
    if errors:
        raise errors[0]


def cancel_all(*, force: bool = False) -> None:
    """Cancels all unfinished tasks and actor calls that this driver has submitted, as `cancel` does. Returns
    immediately. Does nothing without a session.

    Use it in an interactive session after Ctrl-C, which interrupts the wait but not the tasks. Actors stay alive;
    `force` kills the processes of running tasks. In a task or actor call it cancels that call's children.
    """
    _check_flags(force=force)
    core = core_or_none()
    if core is None:
        return
    core.runtime.check_entry()
    with core.runtime.lock:
        core.runtime.process_releases()
        try:
            core.canceller.cancel_all(force)
        finally:
            core.runtime.flush()


def _check_flags(**flags: object) -> None:
    for name, value in flags.items():
        if not isinstance(value, bool):
            raise TypeError(f"{name} must be a bool, not {value!r}")
