"""The Dask scheduler: each task of a graph is an ftray task, and its result stays where it was computed.

Role: shell between Dask's scheduler interface and ftray's API. All tasks are submitted up front, in Dask's order, with
references to their dependencies as arguments. ftray runs each when they are ready, and moves values between workers.
This process waits, and releases an intermediate result once it is ready and all its consumers are submitted, so it is
freed with the last of them. Only the requested results are fetched.
Shuffles are rewritten first (`shuffle.py`, `frame_shuffles.py`), and steps of collections are joined (`fusion.py`).

Rules: a task's original error is raised, with a note that names its key. The remaining tasks are cancelled.

Rejected: submitting a task when its arguments are ready (a round trip through this process for each layer); keeping
references to the end (all intermediate results would be in memory at once).
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Mapping
from types import GeneratorType, TracebackType
from typing import Any

import dask
from dask.callbacks import local_callbacks, unpack_callbacks
from dask.diagnostics.progress import ProgressBar
from dask.utils import key_split

from ftray.api.cancel import cancel
from ftray.api.context import cluster_resources, nodes
from ftray.api.entry import get_core
from ftray.api.objects import get, put
from ftray.api.remote_function import RemoteFunction
from ftray.driver.packaging import portable
from ftray.exceptions import FtrayError, TaskError
from ftray.owner.references.objects import FAILED
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.owner.shell.runtime.user_calls import run_separately
from ftray.util.arrivals import Arrivals
from ftray.util.dask.annotations import Annotations, surrounding_options
from ftray.util.dask.callbacks import Hooks, local_hooks, run_around
from ftray.util.dask.frame_shuffles import frame_writers, pack_shuffles
from ftray.util.dask.fusion import Fused, fuse, may_fuse
from ftray.util.dask.graph import Key, Node, flat_keys, mapping_of, nested, nodes_of, order_of, resolved
from ftray.util.dask.inner_calls import is_lazy_partition, with_separate_calls
from ftray.util.dask.shards import Shard, ShuffleStep
from ftray.util.dask.shuffle import reroute_shuffles
from ftray.util.errors import as_raised

WATCH_MAX = 256
"""Number of tasks submitted between two polls for results."""
NOTE = "in the Dask task "
RECHUNK_THRESHOLD = 64
"""Dask rechunks in one pass up to this many pieces for each block. A piece costs little here, and a pass may spill."""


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
    results. Other keywords, meant for Dask's own schedulers, are ignored.

    Raises a task's exception, with a note that names its key; KeyError for a key missing from the graph; RuntimeError
    for a cycle or a disk shuffle that cannot work on this cluster; and the errors of `ftray.get`.
    """
    options = {**(ray_remote_args or {}), **(remote_args or {}), **surrounding_options()}
    RemoteFunction(run_node, options)  # validates the options
    options = portable(options, get_core())  # packs a directory once, not for each kind of task
    annotations = Annotations(dsk)
    dsk = mapping_of(dsk)
    wanted = flat_keys(keys)
    graph = _needed(nodes_of(dsk), wanted)
    annotated = _annotated(graph, annotations)
    _check_disk_shuffles(reroute_shuffles(graph, wanted))
    with local_callbacks() as callbacks, local_hooks() as hooks:
        if hooks is None and not _one_by_one and all(map(_is_progress_bar, callbacks)):
            _fuse(graph, wanted, options, annotated)
        run = _Run(graph, wanted, options, _Callbacks(dsk, list(callbacks)), hooks)
        run.one_by_one = _one_by_one
        run.annotated = annotated
        refs, data = run.go()
        if ftray_persist or ray_persist:
            values = {key: refs[key] if key in refs else put(data[key]) for key in wanted}
        else:
            remote = [key for key in wanted if key in refs]
            values = dict(zip(remote, get([refs[key] for key in remote]))) | data
        result = nested(keys, values)
        for step in hooks.finish if hooks is not None else ():
            step(result)
    return result


def ftray_dask_get_sync(dsk: Any, keys: Any, **options: Any) -> Any:
    """Like `ftray_dask_get`, but runs one task at a time, for debugging a graph."""
    return ftray_dask_get(dsk, keys, _one_by_one=True, **options)


def run_node(key: Any, run: Any, needs: tuple[Any, ...], /, *values: Any) -> Any:
    """Computes a node from the values of its dependencies, in the worker."""
    try:
        value = with_separate_calls(resolved(run))(dict(zip(needs, values)))
        # A generator cannot be pickled, and ftray would take its items for the task's results.
        return iter(list(value)) if isinstance(value, GeneratorType) or is_lazy_partition(value) else value
    except Exception as error:
        error.add_note(_note(key))
        raise


def run_fused(fused: Fused, needs: tuple[Any, ...], /, *values: Any) -> Any:
    return fused.run(dict(zip(needs, values)), _run_step)


def run_fused_shuffling(fused: Fused, needs: tuple[Any, ...], step: ShuffleStep, /, *values: Any) -> Any:
    """Computes fused tasks of which some take part in a shuffle, like `run_shuffling`."""
    stores = step.open(values[len(needs) :])
    result = fused.run(dict(zip(needs, values)) | stores, _run_step)
    shards = step.close(stores)
    return (result, *shards) if shards else result


def _run_step(key: Any, /, *arguments: Any) -> Any:
    return run_separately(key, run_node, key, *arguments)


def run_watched(key: Any, run: Any, needs: tuple[Any, ...], around: list[Any], /, *values: Any) -> Any:
    """Computes a node like `run_node`, between the per-task callbacks."""
    return run_around(around, key, list(values), lambda: run_node(key, run, needs, *values))


def run_shuffling(
    key: Any, run: Any, needs: tuple[Any, ...], step: ShuffleStep, around: list[Any] | None, /, *values: Any
) -> Any:
    """Computes a task of a shuffle, like `run_watched`. Input shards follow the values, output shards follow the
    result."""
    stores = step.open(values[len(needs) :])
    values = values[: len(needs)]
    result = run_around(
        around or [], key, list(values), lambda: run_node(key, run, (*needs, *stores), *values, *stores.values())
    )
    shards = step.close(stores)
    return (result, *shards) if shards else result


def _annotated(graph: Mapping[Key, Node], annotations: Annotations) -> dict[Key, dict[str, Any]]:
    """The options of the annotated tasks, validated before any task is submitted."""
    found: dict[Key, dict[str, Any]] = {}
    known: dict[str, dict[str, Any]] = {}
    for key, node in graph.items():
        if node.run is not None and (options := annotations.of(key, node)):
            if (text := repr(options)) not in known:
                RemoteFunction(run_node, options)
                known[text] = portable(options, get_core())
            found[key] = known[text]
    return found


def _is_progress_bar(callback: tuple[Any, ...]) -> bool:
    """Other callbacks may expect to see each task of the graph."""
    return isinstance(getattr(callback[0], "__self__", None), ProgressBar)


def _fuse(
    graph: dict[Key, Node], wanted: list[Key], options: dict[str, Any], annotated: Mapping[Key, dict[str, Any]]
) -> None:
    if dask.config.get("optimization.fuse.active", None) is False or options.get("timeout_s"):
        return
    stages = frame_writers(graph) if dask.config.get("ftray.pack-shuffles", True) else []
    if stages:
        pack_shuffles(graph, stages, wanted)
    tasks = (key for key, node in graph.items() if may_fuse(key, node) and (stages or node.shuffle is None))
    kinds = {key: id(annotated.get(key)) for key in tasks if not annotated.get(key, {}).get("timeout_s")}
    if len(kinds) > 1:
        fuse(graph, wanted, kinds, cluster_resources().get("CPU", 0.0))


def _check_disk_shuffles(stores: list[Key]) -> None:
    """Refuses shuffles that could not be rerouted, unless all nodes are on one machine."""
    if not stores:
        return
    live = [node for node in nodes() if node["Alive"]]
    endpoints = [node["Endpoint"] for node in live]
    hosts = {endpoint.rpartition(":")[0] for endpoint in endpoints if endpoint.startswith("tcp:")}
    if len(hosts) > 1 or len({node["NodeManagerHostname"] for node in live}) > 1:
        raise RuntimeError(
            f"the Dask graph shuffles through local disk ({stores[0]!r}) in a way that ftray cannot reroute, which "
            "would lose rows on several machines. Build the graph with the 'tasks' shuffle method: "
            "dask.config.set({'dataframe.shuffle.method': 'tasks'})"
        )


def _note(key: Any) -> str:
    return f"{NOTE}{key!r}"


def _needed(look_up: Any, wanted: list[Key]) -> dict[Key, Node]:
    """Returns the nodes needed to compute `wanted`. Raises KeyError."""
    found: dict[Key, Node] = {}
    ahead: list[tuple[Key, Key | None]] = [(key, None) for key in wanted]
    while ahead:
        key, whose = ahead.pop()
        if key in found:
            continue
        try:
            node: Node = look_up(key)
        except KeyError:
            asks = "was asked for" if whose is None else f"is needed by {whose!r}"
            raise KeyError(f"the Dask graph has no key {key!r}, which {asks}") from None
        found[key] = node
        ahead += [(need, key) for need in node.needs]
    return found


class _Callbacks:
    """Dask's callbacks and the state that they read. No state is kept if there are none."""

    def __init__(self, dsk: Any, callbacks: list[Any]) -> None:
        self.dsk = dsk
        self.all = callbacks
        self.state: dict[str, Any] = {}
        self.started: list[Any] = []
        if callbacks:
            _, _, self.before, self.after, _ = unpack_callbacks(callbacks)

    def start(self, graph: Mapping[Key, Node]) -> None:
        if not self.all:
            return
        for each in self.all:
            if each[0]:
                each[0](self.dsk)
            self.started.append(each)
        graph = {key: node for key, node in graph.items() if not node.internal}
        waiting = {key: set(node.needs) for key, node in graph.items() if node.run is not None}
        self.state = {
            "waiting": waiting,
            "ready": [],
            "running": set(),
            "finished": set(),
            "cache": {},
            "released": set(),
            "dependencies": {key: set(node.needs) for key, node in graph.items()},
        }
        for each in self.all:
            if each[1]:
                each[1](self.dsk, self.state)

    def submitted(self, key: Key) -> None:
        if self.all:
            self.state["waiting"].pop(key, None)
            self.state["running"].add(key)
            for each in self.before:
                each(key, self.dsk, self.state)

    def finished(self, key: Key, ref: Any) -> None:
        if self.all and key in self.state["running"]:
            self.state["running"].discard(key)
            self.state["finished"].add(key)
            for each in self.after:
                each(key, ref, self.dsk, self.state, None)

    def end(self, failed: bool) -> None:
        for each in self.started:
            if each[4]:
                each[4](self.dsk, self.state, failed)


class _Run:
    """One computation."""

    def __init__(
        self,
        graph: dict[Key, Node],
        wanted: list[Key],
        options: dict[str, Any],
        callbacks: _Callbacks,
        hooks: Hooks | None,
    ) -> None:
        self.core = get_core()
        self.graph = graph
        self.options = options
        self.callbacks = callbacks
        self.hooks = hooks
        self.one_by_one = False
        self.annotated: dict[Key, dict[str, Any]] = {}
        """The options of annotated keys. Equal options are one object."""
        self.wanted = wanted
        self.refs: dict[Key, ObjectRef[Any]] = {}
        self.data: dict[Key, Any] = {}
        self.out: dict[bytes, Key] = {}
        """Pending results."""
        self.users = dict.fromkeys(graph, 0)
        """Number of unsubmitted consumers of each key. Requested keys have a permanent extra count."""
        for key in wanted:
            self.users[key] += 1
        for node in graph.values():
            for need in node.needs:
                self.users[need] += 1
        self.places: dict[Key, int] = {}
        self.pieces: dict[Key, ObjectRef[Any]] = {}
        self.shards: dict[Shard, ObjectRef[Any]] = {}
        self.shard_users = Counter(shard for node in graph.values() if node.shuffle for shard in node.shuffle.inputs())
        self.remotes: dict[tuple[str, Any, int, int], RemoteFunction[Any]] = {}
        self.arrivals = Arrivals(self.core)

    def go(self) -> tuple[dict[Key, ObjectRef[Any]], dict[Key, Any]]:
        """Runs the graph and returns the requested references and data. Raises the first task error."""
        failed = True
        try:
            self.callbacks.start(self.graph)
            order = order_of(self.graph)
            self.places = {key: place for place, key in enumerate(order)}
            new: list[bytes] = []
            for key in order:
                self.submit(key, new)
                if len(new) >= WATCH_MAX or self.one_by_one:
                    self.arrivals.add(new)
                    new.clear()
                    if self.one_by_one:
                        self.take_all()
                    else:
                        self.take()
            self.arrivals.add(new)
            if self.hooks is not None:
                for step in self.hooks.postsubmit_all:
                    step([self.refs[key] for key in self.wanted if key in self.refs], self.callbacks.dsk)
            self.take_all()
            failed = False
            return self.refs, self.data
        finally:
            if failed and not self.core.runtime.closed:
                for key in self.out.values():
                    cancel(self.refs[key])
            self.arrivals.close()
            self.callbacks.end(failed)

    def take_all(self) -> None:
        while self.out:
            self.arrivals.wait(None)
            self.take()

    def submit(self, key: Key, new: list[bytes]) -> None:
        node = self.graph[key]
        if node.target is not None:
            if node.target in self.refs:
                self.refs[key] = self.refs[node.target]
            else:
                self.data[key] = self.data[node.target]
        elif node.is_piece:
            self.refs[key] = self.pieces.pop(key)
        elif node.run is None:
            if isinstance(node.data, ObjectRef):
                self.refs[key] = node.data
            else:
                self.data[key] = node.data
        else:
            try:
                self.submit_task(key, node, new)
            except Exception as error:
                error.add_note(_note(key))
                raise
        for need in node.needs:
            self.users[need] -= 1
            self.drop(need)

    def submit_task(self, key: Key, node: Node, new: list[bytes]) -> None:
        needs = [self.reference(need) for need in node.needs]
        hooks = None if node.internal else self.hooks
        around = None
        if hooks is not None:
            around = hooks.around
            deps = dict(zip(node.needs, needs))
            known = hooks.before(key, node, deps)
            # A known result cannot replace a task whose shards others wait for.
            if known is not None and not (node.shuffle and node.shuffle.outputs(key)):
                self.callbacks.submitted(key)
                (self.refs if isinstance(known, ObjectRef) else self.data)[key] = known
                self.callbacks.finished(key, known)
                return
        if isinstance(node.run, Fused) and node.shuffle is not None:
            ref = self.submit_parts(key, node, run_fused_shuffling, [node.run, node.needs, node.shuffle, *needs])
        elif isinstance(node.run, Fused):
            ref = self.submit_parts(key, node, run_fused, [node.run, node.needs, *needs])
        elif node.shuffle is not None:
            ref = self.submit_parts(key, node, run_shuffling, [key, node.run, node.needs, node.shuffle, around, *needs])
        elif around is not None:
            ref = self.remote(key, run_watched).remote(key, node.run, node.needs, around, *needs)
        else:
            ref = self.remote(key, run_node).remote(key, node.run, node.needs, *needs)
        if hooks is not None:
            hooks.after(key, node, deps, ref)
        self.refs[key] = ref
        self.out[ref._id] = key
        new.append(ref._id)
        if not node.internal:
            self.callbacks.submitted(key)

    def submit_parts(self, key: Key, node: Node, function: Any, args: list[Any]) -> ObjectRef[Any]:
        """Submits a task that may take shards, and may return either shards or pieces after its result. These are kept
        until all their readers are submitted."""
        step = node.shuffle or ShuffleStep()
        pieces = node.run.pieces if isinstance(node.run, Fused) else ()
        for shard in step.inputs():
            self.shard_users[shard] -= 1
            args.append(self.shards[shard] if self.shard_users[shard] else self.shards.pop(shard))
        outputs = step.outputs(key)
        made: Any = self.remote(key, function, 1 + len(outputs) + len(pieces)).remote(*args)
        refs: list[ObjectRef[Any]] = made if outputs or pieces else [made]
        self.pieces.update(zip(pieces, refs[1:]))
        self.shards.update((shard, ref) for shard, ref in zip(outputs, refs[1:]) if self.shard_users[shard])
        return refs[0]

    def reference(self, key: Key) -> ObjectRef[Any]:
        """Returns a key's reference, putting constant data into the store once."""
        ref = self.refs.get(key)
        if ref is None:
            ref = self.refs[key] = put(self.data[key])
        return ref

    def drop(self, key: Key) -> None:
        """Releases a result that is ready and has no unsubmitted consumers."""
        if self.users[key]:
            return
        self.data.pop(key, None)
        ref = self.refs.get(key)
        # Keep a running task's reference, so that it can be cancelled. An alias is not needed for that.
        if ref is not None and (ref._id not in self.out or self.graph[key].target is not None):
            del self.refs[key]

    def remote(self, key: Key, function: Any, returns: int = 1) -> RemoteFunction[Any]:
        """Returns the remote function for a kind of task, which is timed and named in errors and `ftray status`."""
        name = str(key_split(key)) or "dask"
        own = self.annotated.get(key)
        made = self.remotes.get((name, function, returns, id(own)))
        if made is None:
            options = {"name": name, **self.options, **(own or {}), "num_returns": returns}
            made = self.remotes[name, function, returns, id(own)] = RemoteFunction(function, options)
        return made

    def take(self) -> None:
        """Processes finished tasks. Raises a task's error."""
        arrived = self.arrivals.arrived
        while arrived:
            object_id = arrived.popleft()
            key = self.out[object_id]
            entry = self.core.runtime.entries.get(object_id)
            if entry is not None and entry.state is FAILED:
                raise self.error(key)
            del self.out[object_id]
            self.callbacks.finished(key, self.refs[key])
            self.drop(key)

    def error(self, key: Key) -> BaseException:
        """Returns the error of the task that failed first, not that of a dependent task."""
        with self.core.runtime.lock:  # its dependents fail in the same locked step
            failed = [key]
            for object_id in self.arrivals.arrived:
                entry = self.core.runtime.entries.get(object_id)
                if entry is not None and entry.state is FAILED and object_id in self.out:
                    failed.append(self.out[object_id])
        key = min(failed, key=self.places.__getitem__)
        raised: BaseException
        try:
            get(self.refs[key])
            raise AssertionError("a failed object has no value")
        except TaskError as error:
            raised = as_raised(error)
        except FtrayError as error:
            raised = error
        if not any(note.startswith(NOTE) for note in getattr(raised, "__notes__", ())):
            raised.add_note(_note(key))
        return raised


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


def enable_dask_on_ftray(shuffle: str | None = "tasks", **others: Any) -> Enabled:
    """Makes ftray Dask's scheduler, until `disable_dask_on_ftray()` or the end of the `with` block.

    `shuffle` is the DataFrame shuffle method: "tasks" or "disk"; None keeps Dask's setting. Other options of Ray's
    equivalent are accepted and ignored.
    """
    settings: dict[str, Any] = {"scheduler": ftray_dask_get}
    if shuffle is not None:
        settings["dataframe.shuffle.method"] = shuffle
    settings["array.rechunk.threshold"] = max(RECHUNK_THRESHOLD, dask.config.get("array.rechunk.threshold", 0) or 0)
    with _lock:
        made = Enabled(settings)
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

    The new collections hold references, which later ftray computations use in place. Other schedulers see the
    references themselves.
    """
    return dask.persist(*collections, scheduler=_get_refs, **options)


def _get_refs(dsk: Any, keys: Any, **options: Any) -> Any:
    return ftray_dask_get(dsk, keys, **{**options, "ftray_persist": True})


def _persist_collections(collections: Any, optimize_graph: bool = True, **options: Any) -> Any:
    return persist(*collections, optimize_graph=optimize_graph, **options)


# Newer Dask versions look for a `persist` attribute on the scheduler.
ftray_dask_get.persist = _persist_collections  # type: ignore[attr-defined]


def dataframe_optimize(dsk: Any, keys: Any, **options: Any) -> Any:
    """Dask's own DataFrame graph optimization, for programs that set this as the Dask option of the same name."""
    try:
        from dask.dataframe.optimize import optimize
    except ImportError:  # since 2025 these graphs are already optimized
        return dsk
    return optimize(dsk, keys, **options)
