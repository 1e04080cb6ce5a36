"""The Dask scheduler: each task of a graph is an ftray task, and its result stays where it was computed.

Role: shell between Dask's scheduler interface and ftray's API. All tasks of a `Plan` are submitted up front, in Dask's
order, with references to their dependencies as arguments. ftray runs each when they are ready, and moves values between
workers. This process waits, and releases an intermediate result once it is ready and all its consumers are submitted,
so it is freed with the last of them. Only the requested results are fetched. Writes that must run in this process come
last, with the tasks that depend on them.

Rules: a task's original error is raised, with a note that names its key. The remaining tasks are cancelled. Each task
and the program get values of their own, which they may change.

Rejected: submitting a task when its arguments are ready (a round trip through this process for each layer); keeping
references to the end (all intermediate results would be in memory at once).
"""

from __future__ import annotations

import sys
import threading
from collections import Counter
from collections.abc import Callable, Mapping
from functools import lru_cache
from types import TracebackType
from typing import Any

import dask
from dask.callbacks import local_callbacks
from dask.utils import key_split

from ftray.api.cancel import cancel
from ftray.api.entry import get_core
from ftray.api.objects import get, put
from ftray.api.task_function import RemoteFunction
from ftray.base.serialization.reductions import WithReducer
from ftray.driver.local.core import LocalCore
from ftray.exceptions import FtrayError, TaskError
from ftray.owner.references.objects import FAILED
from ftray.owner.shell.objects.arrivals import Arrivals
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.util.dask.annotations import surrounding_options, task_options
from ftray.util.dask.callbacks import DaskCallbacks, Hooks, local_hooks, run_around
from ftray.util.dask.graph import Key, Known, Node, flat_keys, layer_of, nested, order_of, persisted
from ftray.util.dask.heap import keep_freed_memory
from ftray.util.dask.plan import Plan
from ftray.util.dask.programs import Program, name_task, own_copy, run_program
from ftray.util.dask.settings import Surrounding, applied, packed_settings
from ftray.util.dask.shards import Shard, ShuffleStep
from ftray.util.dask.values import as_sent, reduce_constant
from ftray.util.dask.writers import APPENDED
from ftray.util.errors import as_raised
from ftray.util.pool_values import writable

WATCH_MAX = 256
"""Number of tasks submitted between two polls for results."""
SETTINGS_BYTES_MAX = 4096
"""Larger settings are stored once, and not sent with each task."""
RECHUNK_THRESHOLD = 64
"""Dask rechunks in one pass up to this many pieces for each block. A piece costs little here, and a pass may spill."""

Task = tuple[Program, int, ShuffleStep | None]
"""A program, how often it is retried after an exception, and its part in shuffles."""


def ftray_dask_get(
    dsk: Any,
    keys: Any,
    *,
    remote_args: Mapping[str, Any] | None = None,
    ray_remote_args: Mapping[str, Any] | None = None,
    ftray_persist: bool = False,
    ray_persist: bool = False,
    _one_by_one: bool = False,
    **others: Any,
) -> Any:
    """A Dask scheduler: `dask.compute(x, scheduler=ftray_dask_get)`. Returns the values of `keys`, nested alike.

    Calls `ftray.init()` if no session is running. `remote_args` (or `ray_remote_args`) are `@ftray.remote` options for
    the tasks; `dask.annotate(ray_remote_args=...)` overrides them for some. With `ftray_persist` (or `ray_persist`) it
    returns references instead of values. Dask's callbacks run in this process and receive references instead of
    results. `retries` and `priority` work as in `dask.distributed`; other keywords are ignored.

    Raises a task's exception, with a note that names its key; KeyError for a key missing from the graph; RuntimeError
    for a cycle or a disk shuffle that cannot work on this cluster; and the errors of `ftray.get`.
    """
    given = {**others, "ray_remote_args": ray_remote_args, "remote_args": remote_args}
    return compute(dsk, keys, given, Run.reference if ftray_persist or ray_persist else None, one_by_one=_one_by_one)


def ftray_dask_get_sync(dsk: Any, keys: Any, **options: Any) -> Any:
    """Like `ftray_dask_get`, but runs one task at a time, for debugging a graph."""
    return ftray_dask_get(dsk, keys, _one_by_one=True, **options)


def compute(
    dsk: Any,
    keys: Any,
    given: Mapping[str, Any],
    result_of: Callable[[Run, Key], Any] | None = None,
    surrounding: Surrounding | None = None,
    one_by_one: bool = False,
) -> Any:
    """Runs a graph to its end. `given` are the scheduler's keywords. `result_of` replaces the fetch of the values."""
    wanted = flat_keys(keys)
    is_client = surrounding is not None
    with local_callbacks() as active, local_hooks() as hooks:
        callbacks = DaskCallbacks(list(active))
        may_join = hooks is None and not one_by_one and not callbacks.watch_tasks
        options = surrounding_options(given, is_client)
        plan = Plan(dsk, wanted, options, _known_futures(), may_join=may_join, is_client=is_client)
        run = Run(plan, surrounding, callbacks, hooks)
        run.finish(one_by_one)
        values = run.values(wanted) if result_of is None else [result_of(run, key) for key in wanted]
        result = nested(keys, dict(zip(wanted, values)))
        for step in hooks.finish if hooks is not None else ():
            step(result)
    return result


def _known_futures() -> Known:
    futures = sys.modules.get("ftray.util.dask.futures")  # Only a `Client` imports it.
    known: Known = futures.known_node if futures else lambda key: None
    return known


# --- in the worker ----------------------------------------------------------------------------------------------------


def run_node(task: Task, settings: bytes | None, /, *values: Any, run: Any = run_program) -> Any:
    """Runs a task on the values of its dependencies and its input shards. Pieces or shards follow the result."""
    program, retries, shuffle = task
    if settings is not None:  # In local mode, the process is the program's.
        keep_freed_memory()
    inputs = list(map(writable, values))
    if shuffle is not None:
        count = len(values) - len(shuffle.inputs())
        stores = shuffle.open(values[count:])
        inputs = [*stores.values(), *inputs[:count]]
    with applied(settings, program[0]):
        while True:
            try:
                outputs = run(program, list(map(own_copy, inputs)) if retries and not shuffle else inputs)
                break
            except Exception:
                if not retries:
                    raise
                retries -= 1
    results = list(map(as_sent, outputs))
    if shuffle is not None:
        results += shuffle.close(stores)
    return tuple(results) if len(results) > 1 else results[0]


def run_watched(around: list[Any], task: Task, settings: bytes | None, /, *values: Any) -> Any:
    """Runs a task like `run_node`, between the per-task callbacks."""
    shuffle = task[2]
    count = len(values) - (len(shuffle.inputs()) if shuffle else 0)

    def run(program: Program, inputs: list[Any]) -> list[Any]:
        return [run_around(around, program[0], list(values[:count]), lambda: run_program(program, inputs)[0])]

    return run_node(task, settings, *values, run=run)


def _fail(error: BaseException) -> None:
    raise error


# --- in the program ---------------------------------------------------------------------------------------------------


@lru_cache(maxsize=1024)
def _plain_remote(function: Any, name: str, returns: int) -> RemoteFunction[Any]:
    """Later computations use it again, with its export and its measured time."""
    return RemoteFunction(function, {"name": name, "num_returns": returns}, _exports_of(function))


@lru_cache
def _exports_of(function: Any) -> dict[Any, Any]:
    return {}


def error_of(ref: ObjectRef[Any], key: Key, may_append: bool) -> BaseException:
    """The error of a failed result, as its task has raised it."""
    raised: BaseException
    try:
        get(ref)
        raise AssertionError("a failed object has no value")
    except TaskError as error:
        raised = as_raised(error)
    except FtrayError as error:
        raised = error
    name_task(raised, key)
    if may_append and isinstance(raised, FtrayError) and APPENDED not in raised.__notes__:
        raised.add_note(APPENDED)
    return raised


class Run:
    """One computation."""

    def __init__(
        self, plan: Plan, surrounding: Surrounding | None, callbacks: DaskCallbacks, hooks: Hooks | None = None
    ) -> None:
        self.core = get_core()
        self.plan = plan
        self.graph = graph = plan.graph
        self.callbacks = callbacks
        self.hooks = hooks
        self.settings: Any = None if isinstance(self.core, LocalCore) else packed_settings(surrounding)
        if self.settings is not None and len(self.settings) > SETTINGS_BYTES_MAX:
            self.settings = put(self.settings)
        self.raises = True
        """Whether a task's error ends the run."""
        self.refs: dict[Key, ObjectRef[Any]] = {}
        self.data: dict[Key, Any] = {}
        self.out: dict[bytes, Key] = {}
        """Pending results."""
        self.users = Counter(need for node in graph.values() for need in node.needs)
        """Number of unsubmitted consumers of each key. Requested keys have a permanent extra count."""
        self.users.update(plan.wanted)
        self.order: list[Key] = []
        self.pieces: dict[Key, ObjectRef[Any]] = {}
        self.shards: dict[Shard, ObjectRef[Any]] = {}
        self.shard_users = Counter(shard for node in graph.values() if node.shuffle for shard in node.shuffle.inputs())
        self.remotes: dict[tuple[Any, ...], RemoteFunction[Any]] = {}
        self.writes_here = any(node.in_program for node in graph.values())
        self.arrivals = Arrivals(self.core.objects, paces_producers=self.writes_here)
        self.unwatched: list[bytes] = []

    def finish(self, one_by_one: bool) -> None:
        """Runs the graph. Raises the first task error."""
        failed = True
        try:
            self.callbacks.start(self.plan.dsk, self.graph)
            self.submit_all(one_by_one)
            for step in self.hooks.postsubmit_all if self.hooks is not None else ():
                step([self.refs[key] for key in self.plan.wanted if key in self.refs], self.plan.dsk)
            self.take_until(lambda: not self.out)
            failed = False
        finally:
            self.close(failed)
            self.callbacks.end(failed)

    def start(self) -> list[ObjectRef[Any]]:
        """Submits the graph, and returns the unfinished results. An error fails only the keys that depend on it."""
        self.raises = False
        try:
            self.submit_all(False)
        except BaseException:
            self.close(True)
            raise
        self.arrivals.close()
        return [self.refs[key] for key in self.out.values()]

    def close(self, failed: bool) -> None:
        if failed and not self.core.runtime.closed:
            cancel([self.refs[key] for key in self.out.values()])
        self.arrivals.close()
        self.plan.close()

    def values(self, keys: list[Key]) -> list[Any]:
        fetched = map(writable, get([self.refs[key] for key in keys if key not in self.data]))
        return [self.data[key] if key in self.data else next(fetched) for key in keys]

    def submit_all(self, one_by_one: bool) -> None:
        self.order = order_of(self.graph)
        if self.writes_here:
            late: set[Key] = set()
            for key in self.order:
                if self.graph[key].in_program or not late.isdisjoint(self.graph[key].after):
                    late.add(key)
            self.order.sort(key=late.__contains__)
        for key in self.order:
            self.submit(key)
            if one_by_one:
                self.take_until(lambda: not self.out)
            elif len(self.unwatched) >= WATCH_MAX:
                self.take_until(lambda: True)

    def submit(self, key: Key) -> None:
        node = self.graph[key]
        if node.target is not None:
            if node.target in self.data:
                self.data[key] = self.data[node.target]
            else:
                self.refs[key] = self.refs[node.target]
        elif node.is_piece:
            self.refs[key] = self.pieces.pop(key)
        elif node.run is None:
            (self.refs if isinstance(node.data, ObjectRef) else self.data)[key] = node.data
        elif node.in_program:
            self.run_here(key, node)
        else:
            try:
                self.submit_task(key, node)
            except Exception as error:
                name_task(error, key)
                raise
        for need in node.needs:
            self.users[need] -= 1
            self.drop(need)

    def run_here(self, key: Key, node: Node) -> None:
        self.take_until(lambda: not any(self.refs[need]._id in self.out for need in node.needs if need in self.refs))
        self.callbacks.submitted(key)
        try:
            inputs = self.values(list(node.needs))
            (self.data[key],) = run_program(node.compiled, inputs)
        except Exception as error:
            if self.raises:
                raise
            cause = as_raised(error) if isinstance(error, TaskError) else error
            self.refs[key] = _plain_remote(_fail, "failed", 1).remote(cause)
        self.callbacks.finished(key, self.data.get(key))

    def submit_task(self, key: Key, node: Node) -> None:
        needs = [self.reference(need) for need in node.needs]
        hooks = None if node.internal else self.hooks
        if hooks is not None:
            deps = dict(zip(node.needs, needs))
            known = hooks.before(key, node, deps)
            # A known result cannot replace a task whose shards others wait for.
            if known is not None and not (node.shuffle and node.shuffle.outputs(key)):
                self.callbacks.submitted(key)
                (self.refs if isinstance(known, ObjectRef) else self.data)[key] = known
                self.callbacks.finished(key, known)
                return
        outputs: list[Shard] = []
        if node.shuffle is not None:
            outputs = node.shuffle.outputs(key)
            for shard in node.shuffle.inputs():
                self.shard_users[shard] -= 1
                needs.append(self.shards[shard] if self.shard_users[shard] else self.shards.pop(shard))
        own = self.plan.own_options.get(key)
        retries = (own if own and "retries" in own else self.plan.options).get("retries", 0)
        task = WithReducer((node.program, retries, node.shuffle), reduce_constant)
        returns = 1 + len(outputs) + len(node.pieces)
        if hooks is None or hooks.around is None:
            ref = self.remote(key, own, run_node, returns).remote(task, self.settings, *needs)
        else:
            ref = self.remote(key, own, run_watched, returns).remote(hooks.around, task, self.settings, *needs)
        if returns > 1:  # Shards and pieces are kept until all their readers are submitted.
            ref, *parts = ref
            self.pieces.update(zip(node.pieces, parts))
            self.shards.update((shard, part) for shard, part in zip(outputs, parts) if self.shard_users[shard])
        if hooks is not None:
            hooks.after(key, node, deps, ref)
        self.refs[key] = ref
        self.out[ref._id] = key
        self.unwatched.append(ref._id)
        if not node.internal:
            self.callbacks.submitted(key)

    def reference(self, key: Key) -> ObjectRef[Any]:
        """Returns a key's reference, putting constant data into the store once."""
        ref = self.refs.get(key)
        if ref is None:
            ref = self.refs[key] = put(as_sent(self.data[key], reduce_constant))
        return ref

    def kept(self, key: Key) -> Any:
        """Returns a key's reference, but the value if that may be the target of a write in this process."""
        return self.data[key] if self.writes_here and key in self.data else self.reference(key)

    def drop(self, key: Key) -> None:
        """Releases a result that is ready and has no unsubmitted consumers."""
        if self.users[key]:
            return
        self.data.pop(key, None)
        ref = self.refs.get(key)
        # Keep a running task's reference, so that it can be cancelled. An alias is not needed for that.
        if ref is not None and (ref._id not in self.out or self.graph[key].target is not None):
            del self.refs[key]

    def remote(self, key: Key, own: dict[str, Any] | None, function: Any, returns: int) -> RemoteFunction[Any]:
        """Returns the remote function for a kind of task, which is timed and named in errors and `ftray status`."""
        name = str(key_split(layer_of(key))) or "dask"
        if not own and not self.plan.options and self.core.checkpoints is None:
            return _plain_remote(function, name, returns)
        made = self.remotes.get((name, function, returns, id(own)))
        if made is None:
            options = task_options({"name": name, **self.plan.options, **(own or {}), "num_returns": returns})
            made = self.remotes[name, function, returns, id(own)] = RemoteFunction(function, options)
        return made

    def take_until(self, is_done: Callable[[], bool]) -> None:
        """Processes finished tasks. Raises a task's error."""
        self.arrivals.add(self.unwatched)
        self.unwatched.clear()
        arrived = self.arrivals.arrived
        while True:
            while arrived:
                object_id = arrived.popleft()
                key = self.out[object_id]
                entry = self.core.runtime.entries.get(object_id)
                if entry is not None and entry.state is FAILED and self.raises:
                    raise self.error(key)
                del self.out[object_id]
                self.callbacks.finished(key, self.refs[key])
                self.drop(key)
            if is_done():
                return
            self.arrivals.wait(None)

    def error(self, key: Key) -> BaseException:
        """Returns the error of the task that failed first, not that of a dependent task."""
        with self.core.runtime.lock:  # its dependents fail in the same locked step
            failed = {key}
            for object_id in self.arrivals.arrived:
                entry = self.core.runtime.entries.get(object_id)
                if entry is not None and entry.state is FAILED and object_id in self.out:
                    failed.add(self.out[object_id])
        key = next(filter(failed.__contains__, self.order))
        return error_of(self.refs[key], key, self.graph[key].appends)


# --- for a whole program ----------------------------------------------------------------------------------------------

_lock = threading.Lock()
_enabled: list[Enabled] = []


class Enabled:
    """Returned by `enable_dask_on_ftray`. As a context manager, it restores the settings on exit."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self._settings = dask.config.set(settings)
        self._ended = False

    def __enter__(self) -> Enabled:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self.end()

    def end(self) -> None:
        """Restores the previous settings."""
        with _lock:
            if self._ended:
                return
            self._ended = True
            _enabled.remove(self)
            self._settings.__exit__(None, None, None)


def program_settings(shuffle: str | None) -> dict[str, Any]:
    threshold = max(RECHUNK_THRESHOLD, dask.config.get("array.rechunk.threshold", 0) or 0)
    return {"array.rechunk.threshold": threshold} | ({"dataframe.shuffle.method": shuffle} if shuffle else {})


def enable_dask_on_ftray(shuffle: str | None = "tasks", **others: Any) -> Enabled:
    """Makes ftray Dask's scheduler, until `disable_dask_on_ftray()` or the end of the `with` block.

    `shuffle` is the DataFrame shuffle method: "tasks" or "disk"; None keeps Dask's setting. Other options of Ray's
    equivalent are accepted and ignored.
    """
    with _lock:
        made = Enabled({"scheduler": ftray_dask_get, **program_settings(shuffle)})
        _enabled.append(made)
    return made


def disable_dask_on_ftray() -> None:
    """Undoes the last `enable_dask_on_ftray`, if any."""
    with _lock:
        last = _enabled[-1] if _enabled else None
    if last is not None:
        last.end()


def persist(*collections: Any, **options: Any) -> Any:
    """`dask.persist` on ftray: computes collections, leaves their results in the cluster, returns a tuple of new ones.

    The new collections hold references. Later computations on ftray use them in place, and other schedulers fetch them.
    """
    return dask.persist(*collections, scheduler=_get_refs, **options)


def _get_refs(dsk: Any, keys: Any, **options: Any) -> Any:
    return compute(dsk, keys, options, _persisted)


def _persisted(run: Run, key: Key) -> Any:
    """Libraries for Ray, such as Ray Data, take bare references from the graph."""
    kept = run.kept(key)
    return persisted(key, kept) if isinstance(kept, ObjectRef) and "ray" not in sys.modules else kept


def _persist_collections(collections: Any, optimize_graph: bool = True, **options: Any) -> Any:
    return persist(*collections, optimize_graph=optimize_graph, **options)


# Newer Dask versions look for a `persist` attribute on the scheduler.
ftray_dask_get.persist = _persist_collections  # type: ignore[attr-defined]


def dataframe_optimize(dsk: Any, keys: Any, **options: Any) -> Any:
    """Leaves a graph as it is, since Dask optimizes DataFrames by itself. Programs for Ray set this as an option."""
    return dsk
