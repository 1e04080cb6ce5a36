"""What `distributed` gets when it asks its scheduler.

Role: shell. Its client, locks and progress bars call a scheduler's handlers, or connect to its address. `Scheduler` has
the handlers that ftray can serve, and refuses each other one by the name that users know.
"""

from __future__ import annotations

import asyncio
import inspect
import pickle
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, NoReturn

from distributed.client import default_client
from distributed.comm.core import Comm
from distributed.comm.registry import backends

from ftray.api.objects import put
from ftray.base.wire.threads import start_thread
from ftray.util.dask import locks
from ftray.util.dask.futures import Results
from ftray.util.dask.values import as_sent, reduce_constant
from ftray.util.dask.workers import SCHEDULER_ADDRESS, SCHEME, nodes_of, workers

_REFUSED = {
    "queue_": ("Queue", "ftray.util.queue.Queue"),
    "variable_": ("Variable", "an actor"),
    "event_": ("Event", "an actor"),
    "multi_lock_": ("MultiLock", "a Lock for each name"),
    "publish_": ("publish_dataset", "a named actor"),
    "run_function": ("run_on_scheduler and performance_report", "ftray's dashboard or `ftray timeline`"),
    "register_scheduler_plugin": ("upload_file and a scheduler's plugins", "runtime_env={'working_dir': ...}"),
    "register_": ("plugins and upload_file", "Client.run or runtime_env={'working_dir': ...}"),
    "retry": ("retry", "the option retries=, or submit the call again with pure=False"),
    "actors": ("actor=True", "a class with @ftray.remote"),
}
"""By the beginning of a handler's name: what users have called, and what to use instead."""


def refuse(handler: str) -> NoReturn:
    default = handler, "ftray's dashboard or `ftray.util.state`"
    what, instead = next((each for start, each in _REFUSED.items() if handler.startswith(start)), default)
    raise NotImplementedError(
        f"ftray's Client does not offer {what}, for lack of the scheduler process of dask.distributed. Use {instead}"
    )


async def in_thread[T](function: Callable[..., T], *args: Any) -> T:
    """Has a thread for each call, since those of a pool could all be waiting for a lock."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(function(*args))
        except BaseException as error:
            future.set_exception(error)

    future.set_running_or_notify_cancel()
    start_thread("ftray-dask-call", run)
    return await asyncio.wrap_future(future)


class Scheduler:
    address = SCHEDULER_ADDRESS

    def __init__(self, results: Results, lock_table: locks.Address) -> None:
        self._results = results
        self._lock_table = lock_table
        self._limits: dict[Any, int] = {}

    def __getattr__(self, handler: str) -> Callable[..., NoReturn]:
        if handler.startswith("_"):
            raise AttributeError(handler)
        return lambda *args, **kwargs: refuse(handler)

    async def identity(self, n_workers: int = -1) -> dict[str, Any]:
        found = await in_thread(workers)
        memory = sum(each["memory_limit"] for each in found.values())
        totals = {"n_workers": len(found), "total_threads": len(found), "total_memory": memory}
        return {"type": "Scheduler", "id": "ftray", "address": self.address, "services": {}, "workers": found, **totals}

    async def ncores(self, workers: Any = None) -> dict[str, int]:
        found = (await self.identity())["workers"]
        nodes = None if workers is None else await in_thread(nodes_of, workers)
        return {address: 1 for address, each in found.items() if nodes is None or each["node_id"] in nodes}

    async def scatter(self, data: dict[Any, Any], **placement: Any) -> None:
        """A value goes to a node when a task there reads it."""
        self._results.release(data)
        self._results.add({key: put(as_sent(each.data, reduce_constant)) for key, each in data.items()})

    async def replicate(self, **placement: Any) -> dict[str, str]:
        return {"status": "OK"}

    rebalance = replicate

    async def close_rpc(self) -> None:
        """There is no connection to close."""

    # --- `Lock` and `Semaphore` --------------------------------------------------------------------------------------

    async def semaphore_register(self, name: Any, max_leases: int, lease_timeout: float | None = None) -> None:
        self._limits[name] = max_leases

    async def semaphore_acquire(self, name: Any, timeout: float | None, lease_id: str) -> bool:
        request = self._lock_table, repr(name), self._limits[name], lease_id.encode(), timeout
        try:
            return await in_thread(locks.acquire, *request)
        except asyncio.CancelledError:
            await self.semaphore_release(name, lease_id)
            raise

    async def semaphore_release(self, name: Any, lease_id: str) -> None:
        await in_thread(locks.ask, self._lock_table, locks.Release(lease_id.encode()))

    async def semaphore_value(self, name: Any) -> int:
        return await in_thread(locks.ask, self._lock_table, locks.CountHolders(repr(name)))

    async def semaphore_refresh_leases(self, **lease: Any) -> None:
        """A lease lasts until it is released, or its process ends."""

    semaphore_close = semaphore_refresh_leases


class _ProgressFeed(Comm):  # type: ignore[misc]
    """The connection of a progress bar. The bar sends a function for the scheduler, whose closure has its keys."""

    local_address = peer_address = _local_addr = _peer_addr = SCHEDULER_ADDRESS

    def __init__(self) -> None:
        super().__init__()
        self._asked: dict[str, Any] = {}
        self._interval_s = 0.0

    async def write(self, msg: Any, **options: Any) -> int:
        if msg.get("op") == "feed":
            self._asked = dict(inspect.getclosurevars(pickle.loads(msg["setup"])).nonlocals)
            self._interval_s = 0.1
        elif "op" in msg:
            raise TypeError("ftray's LocalCluster needs ftray's client: from ftray.util.dask import Client")
        return 0

    async def read(self, **options: Any) -> dict[str, Any]:
        if not self._asked:
            return dict(self.handshake_info())
        futures = default_client().futures
        states = {key: futures[key] for key in self._asked["keys"] if key in futures}
        if not all(state.done() for state in states.values()):
            await asyncio.sleep(self._interval_s)
        group_of = self._asked.get("group_by")
        totals: dict[Any, int] = defaultdict(int)
        remaining: dict[Any, int] = defaultdict(int)
        for key, state in states.items():
            group = group_of(key) if callable(group_of) else "all"
            totals[group] += 1
            remaining[group] += not state.done()
        reply: dict[str, Any] = {"status": "running" if any(remaining.values()) else "finished"}
        for key, state in states.items():
            if state.status == "error":
                reply = {"status": "error", "key": key, "exception": state.exception}
        if group_of is None:
            return {**reply, "all": totals["all"], "remaining": remaining["all"]}
        return {**reply, "all": dict(totals), "remaining": dict(remaining)}

    async def close(self) -> None:
        """The feed holds nothing."""

    def abort(self) -> None:
        """The feed holds nothing."""

    def closed(self) -> bool:
        return True


class _Backend:
    """The transport of `SCHEME`, and its own connector."""

    def get_connector(self) -> _Backend:
        return self

    async def connect(self, address: str, **options: Any) -> _ProgressFeed:
        return _ProgressFeed()

    def resolve_address(self, location: str) -> str:
        return location

    get_address_host = resolve_address


backends[SCHEME] = _Backend()
