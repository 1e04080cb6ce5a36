"""The decorator `@ftray.remote`, and the documentation of its options.

Role: shell. `task_function.py` and `actor.py` have what it makes.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, overload

from ftray.api.calls.typed import Runs
from ftray.api.task_function import RemoteFunction as RemoteFunction  # stored pickles use this path
from ftray.exceptions import UsageTypeError, also

if TYPE_CHECKING:
    from ftray.api.actor import ActorClass
    from ftray.api.calls.typed import ClassOf, Decorator, P, Plain, R, References, RemoteClass, Several, T


@overload
def remote(function: Plain, /) -> RemoteFunction[Plain]: ...
@overload
def remote(cls: ClassOf[P, T], /) -> ActorClass[T, P]: ...  # type: ignore[overload-overlap]
@overload
def remote(cls: type[T], /) -> RemoteClass[T] | Any: ...
@overload
def remote(function: Callable[P, R], /) -> RemoteFunction[Callable[P, R]]: ...
@overload
def remote(*, num_returns: None = None, **options: Any) -> Decorator: ...
@overload
def remote(
    *, num_returns: Several, **options: Any
) -> Callable[[Callable[P, Any]], RemoteFunction[Callable[P, References]]]: ...
@overload
def remote(
    *, num_returns: int | str, **options: Any
) -> Callable[[Callable[P, Any]], RemoteFunction[Callable[P, Any]]]: ...
def remote(*args: Any, **options: Any) -> Any:
    """Makes a function or class remote: `@ftray.remote`, or with options `@ftray.remote(num_cpus=2)`.

    Returns a `RemoteFunction`, whose `.remote(...)` starts a task, or an `ActorClass`, whose `.remote(...)` creates an
    actor. `.options(...)` replaces options for one call. Both take the common options, besides their own.

    Common options:
    - `num_cpus` (number; default: 1 for a task, 0 for an actor): the CPUs that are reserved while the task runs or the
      actor lives. It may be a fraction.
    - `num_gpus` (number; default: 0): the GPUs that are reserved. A fraction shares one GPU.
    - `memory` (number; default: 0): the bytes of memory that are reserved. They are counted, but not enforced.
    - `resources` (dict of names and numbers; default: none): custom resources that nodes were started with.
    - `accelerator_type` (str; default: any): the GPU model that the node must have.
    - `label_selector` (dict of str; default: none): the labels that the node must have.
    - `fallback_strategy` (list of dicts; default: none): the selectors to use if no node matches `label_selector`.
    - `scheduling_strategy` (str or strategy; default: `"DEFAULT"`): `"SPREAD"` rotates over the nodes. The other
      strategies are in `ftray.util.scheduling_strategies`.
    - `placement_group` (`PlacementGroup`; default: none): the group to run in, instead of a strategy.
    - `placement_group_bundle_index` (int; default: -1): the bundle to run in; -1 is any.
    - `placement_group_capture_child_tasks` (bool; default: `False`): whether child tasks run in the group too.
    - `runtime_env` (dict or `RuntimeEnv`; default: the caller's): environment variables, files and packages.
    - `enable_task_events` (bool; default: `True`): accepted for Ray's programs, like `_labels` and `_metadata`. Calls
      are always recorded.

    Task options:
    - `name` (str; default: the function's): the name in errors, logs and `ftray status`.
    - `num_returns` (int, `"streaming"` or `"dynamic"`; default: 1, or `"streaming"` for a generator): the number of
      results, each with its own reference.
    - `max_retries` (int; default: 3): how often the task runs again after its worker dies; -1 is unlimited. Unless it
      is set, the loss of a node counts against the setting `task_node_retries` instead.
    - `retry_exceptions` (bool or list of types; default: `False`): the exceptions of the task that also cause a retry.
    - `retry_delay_s` (number; default: 0): the seconds before the first retry after an exception, crash or timeout.
      The delay doubles with each retry, up to 64 times this value. The task holds no resources meanwhile.
    - `timeout_s` (number; default: none): an attempt that runs for longer is killed, and retried within `max_retries`.
    - `accept_differences` (bool; default: `False`): whether values of different attempts may be combined although they
      differ, as independent samples may. Otherwise ftray repairs such a difference, or raises.
    - `speculative` (bool; default: `False`): whether a straggler gets a second attempt on another node.
    - `copies` (int; default: 1): the number of nodes that keep the task's results.
    - `checkpoint` (bool; default: `False`): whether the results are stored in the `checkpoint_dir` of `init`, so that a
      later run skips the call.
    - `checkpoint_version` (str or int; default: none): decides in place of the task's code whether a stored result is
      still valid. Change it when the task should run again.
    - `priority` (number; default: 0): ready tasks with a higher priority start first.
    - `max_calls` (int; default: 0, or 1 with GPUs): a worker exits after this many calls of the function, which frees
      what they have leaked; 0 is unlimited.
    - `generator_backpressure_num_objects` (int; default: 1,000): a generator pauses while this many of its items are
      unread; -1 is unlimited.

    Actor options:
    - `name` (str; default: none): the name under which `ftray.get_actor` finds the actor.
    - `namespace` (str; default: the program's): the namespace of that name.
    - `get_if_exists` (bool; default: `False`): returns the actor with that name if there is one, and else creates it.
    - `lifetime` (str; default: `"non_detached"`): a `"detached"` actor outlives its handles and its program.
    - `max_restarts` (int; default: 0): how often the actor restarts after its process dies; -1 is unlimited. It loses
      its state each time, unless it is durable.
    - `max_task_retries` (int; default: 0): how often a call is retried after such a death; -1 is unlimited. If it is
      not 0, the loss of a node counts against the setting `task_node_retries` instead.
    - `durable` (bool; default: `False`): whether the actor keeps its state through restarts. If so, `max_restarts` and
      `max_task_retries` default to -1.
    - `checkpoint_every` (int; default: 1): a durable actor saves its state after this many calls, and logs the calls in
      between. Its methods must then be deterministic, so prefer `ftray.util.DurableDict` for large state.
    - `max_idempotency_keys` (int; default: 1,000,000): how many idempotency keys a durable actor remembers.
    - `max_concurrency` (int; default: 1, or 1,000 for an async actor): the most calls that run at once.
    - `concurrency_groups` (dict of names and ints; default: none): groups of methods, each with its own such limit.
    - `allow_out_of_order_execution` (bool; default: true if calls run concurrently): whether later calls may overtake
      one that waits for its arguments.
    - `max_pending_calls` (int; default: -1): the most unfinished calls of one calling process. One more raises
      `PendingCallsLimitExceeded`; -1 is unlimited.
    - `event_loop` (str; default: `"asyncio"`): the event loop of an async actor, `"asyncio"` or `"trio"`.

    Raises TypeError for any other target or an unknown option, ValueError for a value out of range.
    """
    if len(args) == 1 and not options:
        return _make(args[0], {})
    if args:
        raise also(TypeError, AssertionError)(
            "use @ftray.remote, or @ftray.remote(option=value, ...): options are keywords"
        )
    return lambda target: _make(target, options)


def _make(target: Any, options: dict[str, Any]) -> Any:
    if isinstance(target, type):
        from ftray.api.actor import ActorClass  # A program with only tasks starts sooner without it.

        return ActorClass(target, options)
    if isinstance(target, Runs):
        raise TypeError(f"{target!r} is remote already; use .options(...) to change its options")
    if inspect.iscoroutinefunction(target) or inspect.isasyncgenfunction(target):
        raise UsageTypeError(
            f"{target.__name__} is a coroutine function, which cannot be a task: call asyncio.run() inside a plain "
            "function, or make it a method of an actor"
        )
    if not callable(target) or not hasattr(target, "__name__"):
        raise also(TypeError, AssertionError)(
            f"@ftray.remote decorates a function or a class, not {type(target).__name__}"
        )
    return RemoteFunction(target, options)
