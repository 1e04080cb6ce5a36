"""Private attributes of Ray's classes that libraries use."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from ftray.exceptions import FtrayError

if TYPE_CHECKING:
    from concurrent.futures import Future


def add_to_references(module: Any) -> None:
    module.ObjectRef._on_completed = _on_completed


def _on_completed(ref: Any, callback: Callable[[Any], object]) -> Any:
    """Calls back with the object's value, or with the error that `get` would raise. Returns the reference.

    As in Ray, `shutdown` does not count as an error of pending objects.
    """
    runtime = ref._objects.runtime

    def deliver(future: Future[Any]) -> None:
        error = future.exception()
        if not (runtime.closed and type(error) is FtrayError):
            callback(future.result() if error is None else error)

    ref.future().add_done_callback(deliver)
    return ref


def add_to_actor_classes(module: Any) -> None:
    module.ActorHandle._ray_actor_id = module.ActorHandle._actor_id
    module.ActorClass._default_options = property(lambda remote: dict(remote._ftray_options))
    module.ActorClass.__ray_actor_class__ = property(lambda remote: remote.__wrapped__)
    module.ActorClass.__ray_metadata__ = property(
        lambda remote: SimpleNamespace(modified_class=remote.__wrapped__, class_name=remote.__wrapped__.__name__)
    )


def add_to_functions(module: Any) -> None:
    module.RemoteFunction._default_options = property(lambda remote: dict(remote._options))
    module.RemoteFunction._function_name = _FunctionName()


class _FunctionName:
    """Not a property, because projects also assign this attribute."""

    def __get__(self, remote: Any, owner: type | None = None) -> Any:
        return self if remote is None else f"{remote.__module__}.{remote.__name__}"


def add_to_context(module: Any) -> None:
    module.RuntimeContext.worker = property(_worker)


def _worker(context: Any) -> Any:
    from ftray.compat.ray_only._private.worker import global_worker

    return global_worker
