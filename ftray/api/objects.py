"""`put`, `get`, `wait`.

Role: argument checks around `owner/shell/objects/access.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, overload

from ftray.api.actor_handles import ActorHandle
from ftray.api.calls.copies import check_nodes, keep_put
from ftray.api.calls.options import check_integer
from ftray.api.entry import get_core
from ftray.api.generators import DynamicObjectRefGenerator, ObjectRefGenerator, wait_mixed
from ftray.base.serialization.codec import as_cached, serialize
from ftray.base.wire.user_signals import deferred
from ftray.exceptions import UsageTypeError, UsageValueError
from ftray.features.current_core import process
from ftray.owner.shell.objects.refs import ObjectRef as ObjectRef
from ftray.owner.shell.objects.refs import check_current
from ftray.owner.shell.runtime.interrupts import deliver_after_pickling, deliver_signals

if TYPE_CHECKING:
    from ftray.api.calls.typed import Exactly, Untyped


ObjectID = ObjectRef
"""Ray's former name for it."""


def put[R](
    value: R, *, copies: int | None = None, cached: bool = False, _owner: None = None, _tensor_transport: None = None
) -> ObjectRef[R]:
    """Stores a value in the cluster and returns its reference. The stored value is immutable.

    With `copies`, it returns when the value is on that many nodes, and lost copies are restored.

    With `cached`, each process deserialises the value once, and gives that same Python object to all its tasks and
    calls of `get`. They must not change it.

    Raises SerializationError naming the part that cannot be pickled, ObjectStoreFullError, CopiesUnavailableError, and
    TypeError for a reference.
    """
    if isinstance(value, ObjectRef):
        raise UsageTypeError(
            "ftray.put of an ObjectRef is not allowed: pass the reference itself, or put a list that contains it"
        )
    if _owner is not None or _tensor_transport is not None:
        raise UsageTypeError(
            "ftray.put has no _owner or _tensor_transport. An object outlives the process that put it while others "
            "hold it, and `copies` keeps it through the loss of a node"
        )
    if type(cached) is not bool:
        raise UsageTypeError(f"cached of ftray.put must be a bool, not {cached!r}")
    core = get_core()
    if copies is None:
        serialized = as_cached(serialize(value)) if cached else serialize(value)
        if deferred:
            deliver_after_pickling()
        return ObjectRef(core.objects.put(serialized), core.objects)
    check_integer("copies", copies, "ftray.put", 1)
    if copies == 1:
        return put(value, cached=cached)
    check_nodes(core, copies, "ftray.put")
    ref = put(value, cached=cached)
    try:
        keep_put(core, ref._id, copies)
    except BaseException:
        del ref  # the traceback would keep the value
        raise
    return ref


@overload
def get(refs: Untyped, *, timeout: float | None = None, progress: bool | None = None) -> Any: ...
@overload
def get[R](refs: ObjectRef[R], *, timeout: float | None = None, progress: bool | None = None) -> R: ...
@overload
def get[R](
    refs: ObjectRefGenerator[R], *, timeout: float | None = None, progress: bool | None = None
) -> ObjectRefGenerator[R]: ...
@overload
def get(
    refs: Sequence[Exactly[object]], *, timeout: float | None = None, progress: bool | None = None
) -> list[Any]: ...
@overload
def get[R](refs: Sequence[Exactly[R]], *, timeout: float | None = None, progress: bool | None = None) -> list[R]: ...
@overload
def get(
    refs: Sequence[ObjectRef[Any] | ObjectRefGenerator[Any]],
    *,
    timeout: float | None = None,
    progress: bool | None = None,
) -> list[Any]: ...
@overload
def get(
    refs: Sequence[ObjectRef[Any] | ObjectRefGenerator[Any]],
    *,
    timeout: float | None = None,
    progress: bool | None = None,
    return_exceptions: bool,
) -> list[Any]: ...
@overload
def get[R](
    refs: ObjectRef[R], *, timeout: float | None = None, progress: bool | None = None, return_exceptions: bool
) -> R | Exception: ...
@overload
def get(
    *, object_refs: Any, timeout: float | None = None, progress: bool | None = None, return_exceptions: bool = False
) -> Any: ...
def get(
    refs: Any = None,
    *,
    timeout: float | None = None,
    progress: bool | None = None,
    return_exceptions: bool = False,
    object_refs: Any = None,
) -> Any:
    """Returns the value of a reference, or the values of a list of references. Blocks until they are available.

    A generator is returned unchanged, so `for ref in ftray.get(f.remote())` works for any kind of generator task.

    `timeout` is in seconds; 0 does not block. A task's exception is re-raised as an instance of both its own type and
    TaskError. Raises GetTimeoutError (which describes the pending work), WorkerCrashedError, ActorDiedError,
    ObjectLostError and its subclasses, ForeignRefError, and TypeError for a non-reference.

    With `return_exceptions`, it waits for all references, and returns each error in place of its value. The call's own
    timeout, Ctrl-C and the end of the session still raise.

    `progress=True` shows a progress bar if the call takes over a second; None follows `init(progress=...)`.
    `object_refs` is Ray's name for `refs`.
    """
    if refs is None:
        refs = object_refs
    core = get_core(refs)
    core.runtime.waits += 1
    if progress or (core.shows_progress and progress is None):
        from ftray.api.display.progress import tracking

        with tracking(core, "get", refs, progress):
            return get(refs, timeout=timeout, progress=False, return_exceptions=return_exceptions)
    if timeout is not None:
        check_timeout(timeout)
    try:
        if isinstance(refs, ObjectRef):
            if refs._objects is not core.objects:
                check_current(refs)
            if return_exceptions:
                return core.objects.get((refs,), timeout, returns_errors=True)[0]
            return core.objects.get_one(refs, timeout)
        if isinstance(refs, ObjectRefGenerator):
            check_current(refs._ftray_completion_ref)
            return refs
        if isinstance(refs, DynamicObjectRefGenerator):
            return refs
        generators: list[Any] = []
        checked = check_refs(refs, "get", generators)
        if generators:
            plain = [each for each in checked if isinstance(each, ObjectRef)]
            values = iter(core.objects.get(plain, timeout, return_exceptions))
            return [next(values) if isinstance(each, ObjectRef) else each for each in checked]
        return core.objects.get(checked, timeout, return_exceptions)
    finally:
        if deferred:
            deliver_signals()


@overload
def wait[R](
    refs: Sequence[Exactly[R]],
    *,
    num_returns: int = 1,
    timeout: float | None = None,
    fetch_local: bool = True,
    progress: bool | None = None,
) -> tuple[list[ObjectRef[R]], list[ObjectRef[R]]]: ...
@overload
def wait(
    refs: Sequence[ObjectRef[Any]],
    *,
    num_returns: int = 1,
    timeout: float | None = None,
    fetch_local: bool = True,
    progress: bool | None = None,
) -> tuple[list[ObjectRef[Any]], list[ObjectRef[Any]]]: ...
@overload
def wait(
    refs: Sequence[ObjectRef[Any] | ObjectRefGenerator[Any]],
    *,
    num_returns: int = 1,
    timeout: float | None = None,
    fetch_local: bool = True,
    progress: bool | None = None,
) -> tuple[list[Any], list[Any]]: ...
@overload
def wait(
    *,
    ray_waitables: Sequence[Any],
    num_returns: int = 1,
    timeout: float | None = None,
    fetch_local: bool = True,
    progress: bool | None = None,
) -> tuple[list[Any], list[Any]]: ...
def wait(
    refs: Any = None,
    *,
    ray_waitables: Any = None,
    num_returns: int = 1,
    timeout: float | None = None,
    fetch_local: bool = True,
    progress: bool | None = None,
) -> tuple[list[Any], list[Any]]:
    """Waits until `num_returns` of the references are ready, or `timeout` seconds have passed.

    Returns (ready, not ready), both in input order; `ready` has at most `num_returns` items. A failed task counts as
    ready. A generator is ready when its next item is available or it has ended.

    A call takes time in proportion to the list. A loop is fastest if it passes the not-ready list back, to which it may
    append. For very many references, `ftray.util.as_completed` takes constant time for each.

    Raises TypeError unless given a list of references, ValueError for duplicates or a `num_returns` out of range.

    `progress` is as in `get`. A loop that passes the not-ready list back in has one bar. `ray_waitables` is Ray's
    name for `refs`.

    `fetch_local` is accepted for Ray's programs, and changes nothing.
    """
    if refs is None:
        refs = ray_waitables
    session = process.core
    if progress or (session is not None and session.shows_progress and progress is None):
        from ftray.api.display.progress import tracking

        with tracking(get_core(refs), "wait", refs, progress) as returned:
            returned += wait(refs, num_returns=num_returns, timeout=timeout, fetch_local=fetch_local, progress=False)
        return returned[0], returned[1]
    if num_returns == 1 and num_returns is not True and timeout is None and session is not None:
        # Fast path for a loop that waits for one result and passes the rest back in.
        found: tuple[list[Any], list[Any]] | None = session.objects.next_of_remainder(refs)
        if found is not None:
            session.runtime.cluster_used = True
            return found
    core = get_core(refs)
    core.runtime.waits += 1
    check_timeout(timeout)
    if isinstance(refs, ObjectRef):
        raise UsageTypeError("ftray.wait takes a list of references: use ftray.wait([ref])")
    if type(refs) is list and num_returns == 1 and num_returns is not True and core.objects.continues_loop(refs):
        try:
            return core.objects.wait(refs, 1, timeout)
        except AttributeError:
            pass  # the list has since gained a non-reference, which is reported below
        finally:
            if deferred:
                deliver_signals()
    generators: list[Any] = []
    # In a wait loop, checking each item's type and session would dominate the cost. A non-reference has no id, and a
    # reference from another session is unknown to the core.
    try:
        ids = {ref._id for ref in refs} if type(refs) is list else set()
        checked = list(refs) if ids else []
    except AttributeError:
        ids = set()
    if not ids:
        checked = check_refs(refs, "wait", generators)
        ids = {ref._ftray_handle_id if isinstance(ref, ObjectRefGenerator) else ref._id for ref in checked}
    if not checked:
        return [], []
    if isinstance(num_returns, bool) or not isinstance(num_returns, int):
        raise UsageTypeError(f"num_returns must be a whole number, not {num_returns!r}")
    if not 1 <= num_returns <= len(checked):
        raise UsageValueError(
            f"num_returns must be from 1 to the number of references ({len(checked)}), not {num_returns}"
        )
    if len(ids) != len(checked):
        raise UsageValueError("ftray.wait takes each reference once; the list has duplicates")
    try:
        if generators:
            return wait_mixed(core, checked, num_returns, timeout)
        return core.objects.wait(checked, num_returns, timeout)
    finally:
        if deferred:
            deliver_signals()


def check_timeout(timeout: float | None) -> None:
    """Raises TypeError or ValueError."""
    if timeout is None:
        return
    if isinstance(timeout, bool) or not isinstance(timeout, int | float):
        raise UsageTypeError(f"timeout must be a number of seconds or None, not {timeout!r}")
    if not timeout >= 0:
        raise UsageValueError(f"timeout must not be negative, but is {timeout}")


def check_refs(refs: Any, call: str, generators: list[Any] | None = None) -> list[Any]:
    """Returns the references as a list. Raises TypeError naming any non-reference.

    If `generators` is given, generators are allowed and are appended to it.
    """
    if isinstance(refs, ObjectRefGenerator):
        raise UsageTypeError(_no_generator(call))
    if isinstance(refs, ActorHandle):
        raise UsageTypeError(
            f"ftray.{call} takes references; an actor handle is not one: pass the reference that a method call returned"
        )
    if isinstance(refs, str | bytes) or not isinstance(refs, list | tuple):
        raise UsageTypeError(f"ftray.{call} takes an ObjectRef or a list of them, not {type(refs).__name__}")
    core = get_core(refs)
    objects = core.objects
    for ref in refs:
        if type(ref) is not ObjectRef or ref._objects is not objects:
            break
    else:
        return list(refs)
    for index, ref in enumerate(refs):
        if isinstance(ref, ObjectRef):
            if ref._objects is not objects:
                check_current(ref)
        elif isinstance(ref, ObjectRefGenerator):
            if generators is None:
                raise UsageTypeError(_no_generator(call))
            check_current(ref._ftray_completion_ref)
            generators.append(ref)
        elif isinstance(ref, DynamicObjectRefGenerator) and generators is not None and call == "get":
            generators.append(ref)
        else:
            raise UsageTypeError(
                f"ftray.{call} takes ObjectRefs, but item {index} is {type(ref).__name__}: {ref!r:.80}"
            )
    return list(refs)


def _no_generator(call: str) -> str:
    if call == "wait":
        return "ftray.wait takes a list: use ftray.wait([generator])"
    return (
        f"ftray.{call} takes references, not an ObjectRefGenerator: iterate over it and {call} each reference that it "
        "gives, or get completed() to wait for its end"
    )
