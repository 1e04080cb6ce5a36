"""`Client`: the client of `dask.distributed`, with ftray in place of its scheduler and workers.

Role: shell. It is a subclass of the real client, because libraries test for that class and call the real `get_client`.
Futures, `wait`, `as_completed` and the building of graphs remain Dask's. The subclass replaces the private methods that
talk to a scheduler, so pyproject.toml names the versions of `distributed` that are tested.
"""

from __future__ import annotations

import os
import threading
import warnings
import weakref
from collections import Counter
from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any

import dask
import distributed
from dask.core import validate_key
from distributed.client import Future, FutureCancelledError, _global_clients
from distributed.scheduler import KilledWorker
from distributed.versions import error_message, get_versions

from ftray.api.entry import get_core
from ftray.api.objects import get, put
from ftray.api.strategies import NodeAffinitySchedulingStrategy
from ftray.api.task_function import RemoteFunction
from ftray.base.serialization.codec import dump_inband
from ftray.base.serialization.pickler import registered
from ftray.exceptions import TaskCancelledError, WorkerCrashedError
from ftray.util.dask import locks
from ftray.util.dask.annotations import surrounding_options
from ftray.util.dask.callbacks import DaskCallbacks
from ftray.util.dask.client_scheduler import Scheduler, in_thread, refuse
from ftray.util.dask.client_worker import InTask, Setup, run_setup, worker_of
from ftray.util.dask.cluster import LocalCluster
from ftray.util.dask.futures import Entry, Results, known_node
from ftray.util.dask.graph import Key, MissingKeyError
from ftray.util.dask.plan import Plan
from ftray.util.dask.programs import NOTE
from ftray.util.dask.scheduler import Run, compute, program_settings
from ftray.util.dask.settings import Surrounding
from ftray.util.dask.workers import SCHEDULER_ADDRESS, nodes_of
from ftray.util.dask.workers import workers as all_workers
from ftray.util.dask.writers import APPENDED

_CLIENT_OPTIONS = ("loop", "timeout", "set_as_default", "asynchronous", "name")
_LOST = "lost dependencies"

_clients: weakref.WeakSet[Client] = weakref.WeakSet()


class Client(distributed.Client):  # type: ignore[misc]
    """Replaces `dask.distributed.Client`, and has its methods. Tasks run on ftray.

    `address` is a `LocalCluster` or the address of an ftray cluster. Without one, the client makes a `LocalCluster`
    from the `options`, and closes it with itself. What needs Dask's scheduler process raises NotImplementedError.

    Raises TypeError for a cluster of `dask.distributed`, and the errors of `ftray.init`.
    """

    def __init__(self, address: LocalCluster | str | None = None, **options: Any) -> None:
        self._lock_table: locks.Address = options.pop("_lock_table", None)
        own = {name: options.pop(name) for name in _CLIENT_OPTIONS if name in options}
        self._owns_cluster = not isinstance(address, LocalCluster)
        self._cluster = _cluster_at(address, options)
        self._lock_table = self._lock_table or locks.local_address()
        self._results = Results(_weakly(self._report))
        self._submitting = threading.RLock()
        self._settings: Any = None
        self._calls: dict[bytes, Any] = {}
        self.setups: tuple[Setup, ...] = ()
        _clients.add(self)
        super().__init__(SCHEDULER_ADDRESS, **own)

    async def _start(self, timeout: Any = None, **options: Any) -> Client:
        self.cluster = self._cluster
        self.scheduler = Scheduler(self._results, self._lock_table)
        self.status = "running"
        if self._set_as_default:  # Dask would otherwise choose the methods that need its scheduler.
            chosen = dask.config.get("dataframe.shuffle.method", None)
            rechunk = dask.config.get("array.rechunk.method", None) or "tasks"
            self._settings = dask.config.set({**program_settings(chosen or "tasks"), "array.rechunk.method": rechunk})
        return self

    async def _close(self, fast: bool = False) -> None:
        if self.status != "closed":
            if self._settings is not None and not any(each is not self for each in _global_clients.values()):
                self._settings.__exit__(None, None, None)
            await super()._close(fast)
            self._results.release(list(self._results.entries))
            if self._owns_cluster and self.asynchronous and self._asynchronous:
                self._cluster.close()

    def close(self, *args: Any, **kwargs: Any) -> Any:
        """Releases the futures, and closes the cluster that the client has made."""
        closing = super().close(*args, **kwargs)
        if self._owns_cluster and not self._asynchronous:
            self._cluster.close()
        return closing

    def shutdown(self) -> Any:
        """Closes the client and its cluster. A cluster that it has joined keeps running."""
        self._owns_cluster = True
        return self.close()

    async def _restart(self, **options: Any) -> None:
        self._results.release(list(self._results.entries), interrupts=True)
        self.setups = ()
        self._handle_restart()

    async def _wait_for_workers(self, n_workers: int, timeout: Any = None) -> None:
        if n_workers > self._cluster.pretended_size:
            await super()._wait_for_workers(n_workers, timeout)

    async def _get_versions(self, check: bool = False, packages: Any = None) -> dict[str, Any]:
        own = get_versions(packages)
        workers = await self._run(get_versions, packages)
        if check and (warning := error_message(own, workers, own)["warning"]):
            warnings.warn(warning, stacklevel=1)
        return {"scheduler": own, "workers": workers, "client": own}

    def __repr__(self) -> str:
        return f"<Client on ftray: workers={len(all_workers()) if self.status == 'running' else 0}>"

    def _repr_html_(self) -> None:
        """A notebook shows `repr` instead."""

    # --- graphs ------------------------------------------------------------------------------------------------------

    def get(self, dsk: Any, keys: Any, *args: Any, **options: Any) -> Any:
        """Computes the `keys` of the graph `dsk`, with Dask's `args` and `options`."""
        if args or not options.get("sync", True) or options.get("asynchronous", self.asynchronous):
            return super().get(dsk, keys, *args, **options)
        self._check_running(options.get("actors"))
        try:
            return _as_lists(keys, compute(dsk, keys, options, surrounding=self._surrounding()))
        except MissingKeyError as error:
            raise FutureCancelledError(error.key, _LOST, str(error)) from None
        except WorkerCrashedError as error:
            raise _as_dasks(error, error.__notes__[0].removeprefix(NOTE))  # noqa: B904

    def _graph_to_futures(
        self, expr: Any, keys: Any, span_metadata: Any = None, user_priority: float = 0, **options: Any
    ) -> dict[Key, Future]:
        self._check_running(options.get("actors"))
        wanted = list(dict.fromkeys(keys))
        for key in wanted:
            validate_key(key)
        given = surrounding_options({**options, "priority": user_priority}, True)
        with self._submitting:
            futures = {key: Future(key, self) for key in wanted}
            try:
                is_one = len(wanted) == 1
                plan = Plan(expr, wanted, given, known_node, may_join=True, is_client=True, fails_whole=is_one)
            except MissingKeyError as error:
                self.loop.add_callback(self._handle_cancelled_keys, wanted, _LOST, str(error))
            else:
                self._results.add_run(Run(plan, self._surrounding(), DaskCallbacks([])))
        return futures

    def _surrounding(self) -> Surrounding:
        return InTask(self._lock_table, self.setups).around

    def _check_running(self, actors: Any) -> None:
        if actors:
            refuse("actors")
        if self.status != "running":
            raise distributed.client.ClosedClientError(f"the client is {self.status}, and takes no more work")

    def _send_to_scheduler(self, msg: Mapping[str, Any]) -> None:
        """Acts at once, so that a key which is submitted again is not released afterwards."""
        if msg["op"] in ("client-releases-keys", "cancel-keys"):
            self._results.release(msg["keys"], interrupts=msg["op"] == "cancel-keys")
        elif msg.get("client") == "fire-and-forget":
            for key in self._results.entries.keys() & msg["keys"]:
                self._results.keep(key)
        elif msg["op"] != "client-desires-keys":
            refuse(msg["op"])

    # --- results -----------------------------------------------------------------------------------------------------

    def _report(self, ended: list[tuple[Key, Entry, BaseException | None]]) -> None:
        def report() -> None:
            for key, entry, error in ended:
                if self._results.entries.get(key) is not entry or (state := self.futures.get(key)) is None:
                    continue
                if error is None:
                    state.finish()
                elif isinstance(error, TaskCancelledError):
                    state.cancel(reason=_LOST)
                else:
                    state.set_error(_as_dasks(error, key), error.__traceback__)

        if self.status == "running":
            self.loop.add_callback(report)

    async def _gather_remote(self, direct: bool, local_worker: Any) -> dict[str, Any]:
        keys, self._gather_keys, self._gather_future = list(self._gather_keys), None, None  # type: ignore[has-type]
        values = await in_thread(self._results.values, keys)
        for key in self.futures.keys() & values.keys():
            self.futures[key].type = type(values[key])
        return {"status": "OK", "data": values}

    async def _scatter(self, data: Any, **options: Any) -> Any:
        return await super()._scatter(data, **{**options, "direct": False, "local_worker": None})

    # --- run ---------------------------------------------------------------------------------------------------------

    async def _run(
        self,
        function: Callable[..., Any],
        *args: Any,
        nanny: bool = False,
        workers: Any = None,
        wait: bool = True,
        on_error: str = "raise",
        **kwargs: Any,
    ) -> dict[str, Any] | None:
        if on_error not in ("raise", "return", "ignore"):
            raise ValueError(f"on_error must be 'raise', 'return' or 'ignore', not {on_error!r}")
        refs = await in_thread(self._start_calls, dump_inband((function, args, kwargs)), workers)
        if not wait:
            return None
        results = {}
        for address, (value, error) in sorted(filter(None, await in_thread(get, refs)), key=lambda each: each[0]):
            if error is not None and on_error == "raise":
                self.setups = self.setups[:-1]
                raise error
            if error is None or on_error == "return":
                results[address] = value if error is None else error
        return results

    def _start_calls(self, call: bytes, workers: Any) -> list[Any]:
        """Starts a task for each worker. They take no CPU from unfinished tasks, which may be waiting for them."""
        node_ids = None if workers is None else nodes_of(workers)
        if call not in self._calls:
            self._calls[call] = put(call)
        setup = Setup(os.urandom(16), self._calls[call], node_ids)
        in_task = InTask(self._lock_table, tuple(each for each in self.setups if each[1:] != setup[1:]))
        self.setups = (*in_task.setups, setup)
        refs = []
        for node_id, size in Counter(each["node_id"] for each in all_workers().values()).items():
            if node_ids is None or node_id in node_ids:
                there = NodeAffinitySchedulingStrategy(node_id, soft=False)
                options = {"name": "run", "num_cpus": int(not self._results.is_busy), "scheduling_strategy": there}
                remote = RemoteFunction(run_setup, {**options, "max_retries": 0})
                refs += [remote.remote(in_task, setup, f"{setup.call_id.hex()} {node_id}", size) for _ in range(size)]
        return refs


def _cluster_at(address: Any, options: dict[str, Any]) -> LocalCluster:
    if isinstance(address, LocalCluster):
        return address
    if address is None or address == SCHEDULER_ADDRESS:
        return LocalCluster(**options)
    if not isinstance(address, str) or address.startswith(("tcp://", "tls://", "inproc://")):
        raise TypeError(
            f"{address!r:.80} is a cluster of dask.distributed, but this client needs one of ftray. Import "
            "LocalCluster from ftray.util.dask too, or pass the address that `ftray start` prints"
        )
    return LocalCluster(address=address)


def _weakly(method: Any) -> Callable[..., None]:
    """A client closes when the program drops it."""
    weak = weakref.WeakMethod(method)
    return lambda *args: (weak() or (lambda *_: None))(*args)


def _as_lists(keys: Any, values: Any) -> Any:
    return list(map(_as_lists, keys, values)) if isinstance(keys, list) else values


def _as_dasks(error: BaseException, key: Key) -> BaseException:
    """`KilledWorker` says that all retries are spent, so it does not fit an append."""
    if not isinstance(error, WorkerCrashedError) or APPENDED in error.__notes__:
        return error
    retries = get_core().runtime.config.task_max_retries
    killed: BaseException = KilledWorker(key, SimpleNamespace(address="a worker of ftray"), retries)
    killed.__cause__ = error
    return killed


# --- futures inside other values --------------------------------------------------------------------------------------


def _reduce_future(future: Future) -> Any:
    """A future takes its reference along, so that a task can use it or a persisted collection."""
    client = future.client
    if not isinstance(client, Client) or future.key not in client._results.entries:
        return future.__reduce__()
    return _load_future, (client._lock_table, future.key, client._results.keep(future.key))


def _load_future(lock_table: locks.Address, key: Key, value: Any) -> Future:
    running = [each for each in _clients if each._lock_table == lock_table and each.status == "running"]
    client = running[0] if running else worker_of(lock_table).client
    future = Future(key, client)
    client._results.add({key: value})
    return future


registered[Future] = _reduce_future
