"""Task and actor options: names, types and ranges, validated where they are specified.

Role: pure checks. An invalid option raises at the decorator or at `.options()`, not at the first call.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from numbers import Real
from typing import Any

from ftray.exceptions import UsageTypeError, UsageValueError, did_you_mean
from ftray.runtime_env import RuntimeEnv
from ftray.scheduling.resources import parse_resources
from ftray.wire.messages import DYNAMIC, STREAMING
from ftray.wire.text import is_text

NUM_RETURNS_KEYWORDS = {"streaming": STREAMING, "dynamic": DYNAMIC}
NO_BOUND = -1
TIMEOUT_MAX_S = 10**12

RESOURCE_OPTIONS = ("num_cpus", "num_gpus", "memory", "resources")
GROUP_OPTIONS = ("placement_group", "placement_group_bundle_index", "placement_group_capture_child_tasks")
PLACING_OPTIONS = frozenset(
    ("scheduling_strategy", "label_selector", "fallback_strategy", "accelerator_type", *GROUP_OPTIONS)
)
"""Validated together by `placing.py`."""
HINTS = ("enable_task_events", "_labels", "_metadata")
"""Ray's options for its own bookkeeping. They are accepted, and change nothing."""
COMMON = (*RESOURCE_OPTIONS, *PLACING_OPTIONS, *HINTS, "name", "runtime_env")
AHEAD_OPTIONS = ("generator_backpressure_num_objects", "_generator_backpressure_num_objects")
"""Two names for one option: the maximum number of unread items of a streaming task."""
TASK_OPTIONS = frozenset(
    (*COMMON, "num_returns", "max_calls", "max_retries", "retry_exceptions", "speculative", *AHEAD_OPTIONS)
) | {"copies", "timeout_s", "checkpoint", "checkpoint_version", "priority"}
PRIORITY_MAX = 2**53
"""Larger whole numbers would be rounded."""
ACTOR_OPTIONS = frozenset(
    (
        *COMMON,
        "max_restarts",
        "max_task_retries",
        "max_concurrency",
        "lifetime",
        "namespace",
        "get_if_exists",
        "event_loop",
        "concurrency_groups",
        "max_pending_calls",
        "allow_out_of_order_execution",
        "durable",
        "checkpoint_every",
    )
)
METHOD_OPTIONS = frozenset(
    ("num_returns", "name", "max_task_retries", "retry_exceptions", "concurrency_group", *AHEAD_OPTIONS, *HINTS)
)
DECLARED_METHOD_OPTIONS = METHOD_OPTIONS | {"read_only"}
"""Those of `ftray.method`. A caller cannot declare that a method only reads."""


TASK_ONLY_OPTIONS = {
    "speculative": "its state is in one process, and what a second run of a call did to another would be lost",
    "copies": "let a method return ftray.put(value, copies=...), or make the actor durable to keep its state",
    "timeout_s": "ending a call would kill the actor. Use ftray.get(ref, timeout=...), and then ftray.kill",
    "priority": "an actor runs a caller's calls in order; give urgent ones a concurrency group of their own",
    "checkpoint": "its results depend on its state: keep that with durable=True, or move the work into a task",
    "checkpoint_version": "its results depend on its state, and are not checkpointed",
}
"""Task-only option -> the reason why actors lack it."""


_TENSORS = "tensors travel through the object store; use torch.distributed to send them between GPUs"
UNSUPPORTED: dict[str, tuple[tuple[Any, ...], str]] = {
    "object_store_memory": ((0,), "the store is not reserved, and spills to disk when it is full; request `memory`"),
    "tensor_transport": (("object_store", "OBJECT_STORE"), _TENSORS),
    "enable_tensor_transport": ((False,), _TENSORS),
    "_num_objects_per_yield": ((1,), "yield each value by itself"),
    "_actor_generator_backpressure_num_objects": ((-1,), "set generator_backpressure_num_objects for each method"),
}
"""Ray's options that ftray refuses -> the values that ask for nothing, and what to do instead."""


def check_options(options: Mapping[str, Any], known: frozenset[str], what: str) -> None:
    """Raises TypeError for an unknown option, ValueError or TypeError for a wrong value."""
    for name, value in options.items():
        if name in UNSUPPORTED and name not in known:
            unset, advice = UNSUPPORTED[name]
            if value is None or value in unset:
                continue
            raise UsageTypeError(f"ftray does not have the option {name} (of {what}): {advice}")
        if name not in known and name in TASK_ONLY_OPTIONS:
            raise UsageTypeError(f"{name} is an option of tasks, not of {what}: {TASK_ONLY_OPTIONS[name]}")
        if name not in known:
            hint = did_you_mean(name, known, ".")
            raise UsageTypeError(f"unknown option {name!r} of {what}{hint} Known are: {', '.join(sorted(known))}")
        _check_value(name, value, what)
    resources = {name: options[name] for name in RESOURCE_OPTIONS if options.get(name) is not None}
    if resources:
        resource_needs(resources, 0.0)


def _check_value(name: str, value: Any, what: str) -> None:
    if value is None or name in PLACING_OPTIONS:
        return  # None means unset
    if name in ("max_retries", "max_restarts", "max_task_retries"):
        check_integer(name, value, what, -1, "-1 for without end")
    elif name == "max_calls":
        check_integer(name, value, what, 0, "0 for without end")
    elif name == "timeout_s":
        _seconds(name, value, what)
    elif name == "priority":
        if isinstance(value, bool) or not isinstance(value, Real):
            raise UsageTypeError(f"priority of {what} must be a number, not {value!r}")
        if not -PRIORITY_MAX <= value <= PRIORITY_MAX:  # type: ignore[operator]
            raise UsageValueError(f"priority of {what} must be between -2**53 and 2**53, not {value!r}")
    elif name == "checkpoint_version":
        if type(value) not in (str, int):
            raise UsageTypeError(f"checkpoint_version of {what} must be a string or a whole number, not {value!r}")
    elif name == "runtime_env":
        RuntimeEnv.of(value)
    elif name in ("copies", "max_concurrency", "checkpoint_every"):
        check_integer(name, value, what, 1)
    elif name == "max_pending_calls":
        if value != -1:
            check_integer(name, value, what, 1, "or -1 for without end")
    elif name == "concurrency_groups":
        _groups(value, what)
    elif name == "concurrency_group":
        if not isinstance(value, str) or not value:
            raise UsageTypeError(f"{name} of {what} must be the name of a group, not {value!r}")
    elif name == "num_returns":
        if isinstance(value, str):
            if value not in NUM_RETURNS_KEYWORDS:
                raise UsageValueError(
                    f'num_returns of {what} must be a whole number from 0, "streaming" or "dynamic", not {value!r}'
                )
        else:
            check_integer(name, value, what, 0)
    elif name in AHEAD_OPTIONS:
        if value != NO_BOUND or isinstance(value, bool):
            check_integer(name, value, what, 1, f"or {NO_BOUND} for no bound")
    elif name == "retry_exceptions":
        if isinstance(value, bool):
            return
        if not isinstance(value, list | tuple) or not all(
            isinstance(item, type) and issubclass(item, BaseException) for item in value
        ):
            raise UsageTypeError(
                f"retry_exceptions of {what} must be a bool or a list of exception types, not {value!r}"
            )
    elif name in ("name", "namespace"):
        if not isinstance(value, str) or not value:
            raise UsageTypeError(f"{name} of {what} must be a non-empty string, not {value!r}")
        check_text(f"{name} of {what}", value)
    elif name == "lifetime":
        if value not in ("detached", "non_detached"):
            raise UsageValueError(f"lifetime of {what} must be 'detached' or None, not {value!r}")
    elif name in (
        "get_if_exists",
        "allow_out_of_order_execution",
        "speculative",
        "checkpoint",
        "durable",
        "read_only",
        "enable_task_events",
    ):
        if not isinstance(value, bool):
            raise UsageTypeError(f"{name} of {what} must be a bool, not {value!r}")
    elif name in ("_labels", "_metadata"):
        if not isinstance(value, Mapping):
            raise UsageTypeError(f"{name} of {what} must be a dict, not {value!r}")
    elif name == "event_loop" and value not in ("asyncio", "trio"):
        raise UsageValueError(f"event_loop of {what} must be 'asyncio' or 'trio', not {value!r}")


def _seconds(name: str, value: Any, what: str) -> None:
    if isinstance(value, bool) or not isinstance(value, Real):
        raise UsageTypeError(f"{name} of {what} must be a number of seconds, not {value!r}")
    if not value > 0:  # type: ignore[operator]
        raise UsageValueError(f"{name} of {what} must be more than 0 seconds (None for no limit), not {value!r}")


def timeout_of(options: Mapping[str, Any]) -> float:
    """A task's `timeout_s`, or 0 if it has no limit that could be reached."""
    value = options.get("timeout_s")
    return 0.0 if value is None or value > TIMEOUT_MAX_S else float(value)


def _groups(value: Any, what: str) -> None:
    if not isinstance(value, Mapping):
        raise UsageTypeError(f"concurrency_groups of {what} must be a dict of names and numbers, not {value!r}")
    for group, limit in value.items():
        if not isinstance(group, str) or not group:
            raise UsageTypeError(f"a name in concurrency_groups of {what} must be a non-empty string, not {group!r}")
        check_text(f"a name in concurrency_groups of {what}", group)
        check_integer(f"concurrency group {group!r}", limit, what, 1)


def check_text(what: str, value: str) -> None:
    """Raises ValueError if a string is not encodable as UTF-8, as command-line arguments and file names may be."""
    if not is_text(value):
        raise UsageValueError(f"{what} must be valid UTF-8 text, not {value!r}")


def check_integer(name: str, value: Any, what: str, least: int, also: str = "") -> None:
    """Raises TypeError or ValueError."""
    if isinstance(value, bool) or not isinstance(value, int):
        raise UsageTypeError(f"{name} of {what} must be a whole number, not {value!r}")
    if value < least:
        raise UsageValueError(
            f"{name} of {what} must be at least {least}" + (f" ({also})" if also else "") + f", not {value}"
        )
    if value >= 1 << 63 and name not in ("max_retries", "max_pending_calls"):  # these are not sent
        raise UsageValueError(f"{name} of {what} must be less than 2**63")


def check_speculative(options: Mapping[str, Any], function: Any, what: str) -> None:
    """Raises ValueError if a speculative task cannot run twice concurrently."""
    if not options.get("speculative"):
        return
    if options.get("max_retries") == 0:
        raise UsageValueError(f"speculative=True of {what} has it run twice, which max_retries=0 forbids")
    generates = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
    if generates or isinstance(options.get("num_returns"), str):
        raise UsageValueError(
            f"speculative=True is not for generators, such as {what}: what one run has yielded may have been read when "
            "the other one ends first"
        )


def check_checkpoint(options: Mapping[str, Any], function: Any, what: str) -> None:
    """Raises ValueError for a checkpointed task without a fixed number of results, or a version without one."""
    if options.get("checkpoint_version") is not None and options.get("checkpoint") is None:
        raise UsageValueError(f"checkpoint_version of {what} is an option of checkpointed tasks: add checkpoint=True")
    if options.get("checkpoint") and return_count(options, function) < 0:
        raise UsageValueError(
            f"checkpoint=True is not for generators, such as {what}: a call is stored when it ends, but its items are "
            "read before. Return a list, set num_returns to their number, or make each item a task"
        )


def return_count(options: Mapping[str, Any], function: Any) -> int:
    """Returns the wire value of `num_returns`. A generator function streams by default."""
    count = options.get("num_returns")
    if count is None:
        generates = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        return STREAMING if generates else 1
    return NUM_RETURNS_KEYWORDS[count] if isinstance(count, str) else int(count)


def backpressure_limit(options: Mapping[str, Any], default: int) -> int:
    """Returns the wire value of a streaming task's limit on unread items; 0 means it sets no limit."""
    for name in AHEAD_OPTIONS:
        bound = options.get(name)
        if bound is not None:
            return 0 if bound == NO_BOUND else int(bound)
    return default


def resource_needs(options: Mapping[str, Any], default_cpus: float) -> dict[str, float]:
    """Returns the resources that the options request. Raises ValueError or TypeError."""
    cpus = options.get("num_cpus")
    return parse_resources(
        num_cpus=default_cpus if cpus is None else cpus,
        num_gpus=options.get("num_gpus"),
        memory=options.get("memory"),
        resources=options.get("resources"),
    )


def exception_names(types: Any) -> Any:
    """Converts `retry_exceptions` for the submitter: a bool, or the `module.qualname` of each type."""
    if types is None or isinstance(types, bool):
        return bool(types)
    return frozenset(f"{item.__module__}.{item.__qualname__}" for item in types)
