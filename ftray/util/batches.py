"""The units of work of a pool or executor, for both kinds of workers.

Role: pure data. A pool that needs no session imports it, so it uses no library.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from operator import attrgetter
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

CALL = 0
"""A batch's `items` are the `(args, kwargs)` of one call."""
MAP = 1
"""A batch's `items` are a list of arguments."""
STAR = 2
"""A batch's `items` are a list of argument tuples."""
EACH = 4
"""Like `MAP`, but its items are small scalars, and each is a batch of its own. Only process workers get it."""
RETRIES = 3
NOT_RETRIED = (
    "The call does not run again, because it has used a queue's `get` or may have changed a durable actor, and a retry "
    "would hide lost items or repeat that change. Use `with queue.take() as item`, and declare methods as read_only or "
    "idempotent. Or set max_retries to accept that."
)
DROPPED_RESULTS = (
    "the function raised StopIteration in a worker of the pool, which would have dropped results: give `next` a "
    "default, or raise another exception"
)


_ORDER = attrgetter("number", "index")


class Function:
    """The function that batches run, in its engine's wire form, with what is known about its calls.

    `keep` says whether workers cache the unpickled function. If `keep` is None, `data` is the function itself. `share`
    is what its calls inherit on cluster workers (`inheritance.py`).
    """

    __slots__ = ("bundle_max", "data", "item_us", "keep", "share")

    def __init__(
        self, data: Any, keep: bool | None, item_us: float = inf, bundle_max: int = 1, share: Any = None
    ) -> None:
        self.data = data
        self.keep = keep
        self.share = share
        self.item_us = item_us
        """Moving average of microseconds per item; infinite if unknown."""
        self.bundle_max = bundle_max
        """How many batches its next bundle may have."""


class Batch:
    """Calls that succeed or fail together. `size` is the number of items."""

    number = 0
    """Position in submission order."""
    deaths = 0
    newest_worker = 0
    """The number of the newest cluster worker when the batch was submitted."""
    lost_node = ""
    """The latest node whose loss has counted as a death."""
    solo = False
    """Whether the batch must be its worker's only batch."""
    is_unrepeatable = False
    """Whether the batch has given up its default retries by a call that it must not repeat (`NOT_RETRIED`)."""
    packed: Any = None
    """The pickled items, once they are fixed."""
    kept: dict[Any, Any] | None = None
    """What a process worker has left with the program: each call's progress, and the references in its result."""

    def __init__(self, job: Any, index: int, kind: int, function: Function, items: Any, size: int = 1) -> None:
        self.job = job
        self.index = index
        self.kind = kind
        self.function = function
        self.items = items
        self.size = size

    def singles(self) -> list[Batch]:
        """Returns the batches for which one of the kind `EACH` stands."""
        job, function = self.job, self.function
        singles = [Batch(job, index, MAP, function, [item]) for index, item in enumerate(self.items, self.index)]
        for each in singles:
            each.number = self.number
        return singles


def requeue(pending: deque[Batch], batches: Iterable[Batch]) -> None:
    """Puts batches back into a queue in the order of submission, which is nearly always at the front."""
    front = list(batches)
    last = max(map(_ORDER, front), default=(0, 0))
    while pending and _ORDER(pending[0]) < last:
        front.append(pending.popleft())
    pending.extendleft(sorted(front, key=_ORDER, reverse=True))


def is_plain_function(function: Callable[..., Any]) -> bool:
    """Whether a callable has no state of its own, so that one pickle serves all its calls."""
    if isinstance(function, FunctionType):
        return function.__closure__ is None
    return isinstance(function, BuiltinFunctionType) and isinstance(function.__self__, ModuleType)


def name_of(function: Any) -> str:
    """Returns a non-empty name for a callable, for use in errors."""
    while isinstance(function, partial):
        function = function.func
    name = getattr(function, "__name__", None)
    return name if isinstance(name, str) and name else type(function).__name__


def timing_key(function: Callable[..., Any]) -> Any:
    """Returns a key shared by callables with similar run times, so that they are measured together."""
    while isinstance(function, partial):
        function = function.func
    function = getattr(function, "__func__", function)
    code = getattr(function, "__code__", None)
    return code if code is not None else type(function)


def deaths_max(max_retries: int | None) -> float:
    """How many deaths of its workers a batch survives. None stands for the default, and -1 for no limit."""
    return RETRIES if max_retries is None else inf if max_retries < 0 else max_retries


def check_retries(max_retries: object) -> None:
    if isinstance(max_retries, bool) or not isinstance(max_retries, int):
        raise TypeError(f"max_retries must be a whole number, not {max_retries!r}")
    if max_retries < -1:
        raise ValueError(f"max_retries must be 0 or more, or -1 for no limit, not {max_retries}")
