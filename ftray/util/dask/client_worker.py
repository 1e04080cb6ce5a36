"""What `get_worker()`, `get_client()` and `secede()` find in the tasks of a `Client`, and the worker's side of `run`.

Role: shell, in workers. A worker also runs other tasks, so `distributed` sees all this only during the client's own.

Rule: ftray starts workers at any time. So each process makes the earlier calls of `Client.run` before its first task,
as far as they stay inside it (`replays.py`).
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import os
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, cached_property
from itertools import count
from typing import Any, NamedTuple

from distributed.client import _current_client
from distributed.metrics import time
from distributed.threadpoolexecutor import thread_state as executor_state
from distributed.utils import has_keyword, thread_state
from distributed.worker import _worker_cvar

from ftray.api.context import get_runtime_context
from ftray.api.objects import get
from ftray.base.serialization.codec import deserialize
from ftray.owner.shell.objects.refs import ObjectRef
from ftray.util import dask as on_ftray
from ftray.util.dask import locks
from ftray.util.dask.replays import OutsideEffect, confined
from ftray.util.dask.workers import worker_address

MEET_TIMEOUT_S = 5.0
"""How long the tasks of `Client.run` wait for each other, so that each gets a process of its own."""

log = logging.getLogger("ftray")


class Setup(NamedTuple):
    """One call of `Client.run`."""

    call_id: bytes
    call: ObjectRef[bytes]
    """The pickle of the function and its arguments."""
    node_ids: list[str] | None


class _Threads:
    """The executor from which `secede` takes a thread. ftray lends the CPU of a waiting task by itself."""

    def __init__(self) -> None:
        self._threads = self
        self._rejoin_lock = threading.Lock()
        self._rejoin_list: list[tuple[Any, threading.Event]] = []

    def remove(self, thread: object = None) -> None:
        """There is no pool to leave."""

    _adjust_thread_count = remove

    def submit(self, function: object) -> None:
        self._rejoin_list.pop()[1].set()


class Worker:
    """Stands for `distributed.Worker`. Tasks may keep their own attributes on it."""

    nthreads = 1

    def __init__(self, lock_table: locks.Address) -> None:
        self._lock_table = lock_table
        self._node_id = get_runtime_context().get_node_id()
        self._threads = _Threads()
        self._made_calls: set[bytes] = set()
        self.data: dict[Any, Any] = {}
        self.plugins: dict[str, Any] = {}

    @cached_property
    def name(self) -> int:
        """The lowest number that no living process of the node has taken."""
        table = self._lock_table
        return next(n for n in count() if locks.acquire(table, worker_address(self._node_id, n), 1, os.urandom(16), 0))

    @property
    def address(self) -> str:
        return worker_address(self._node_id, self.name)

    id = worker_address = address

    @cached_property
    def local_directory(self) -> str:
        self._directory = tempfile.TemporaryDirectory(prefix="dask-worker-")
        return self._directory.name

    @cached_property
    def client(self) -> Any:
        return on_ftray.Client(set_as_default=False, _lock_table=self._lock_table)

    @property
    def scheduler(self) -> Any:
        return self.client.scheduler

    @property
    def loop(self) -> Any:
        return self.client.loop

    def _get_client(self, timeout: float | None = None) -> Any:
        _current_client.set(self.client)  # `wait` and `as_completed` look there.
        return self.client

    def get_current_task(self) -> Any:
        return thread_state.key

    def log_event(self, topic: object, msg: object = None) -> None:
        """ftray keeps no events of Dask's. `distributed.print` also prints, which the program shows."""

    handle_stimulus = log_event

    def load_call(self, setup: Setup) -> Callable[[], Any]:
        self._made_calls.add(setup.call_id)
        function, args, kwargs = deserialize(get(setup.call))

        def call() -> Any:
            own = {"dask_worker": self} if has_keyword(function, "dask_worker") else {}
            result = function(*args, **kwargs, **own)
            return asyncio.run(result) if inspect.iscoroutine(result) else result

        return call

    def catch_up(self, setups: tuple[Setup, ...]) -> None:
        for setup in setups:
            if setup.call_id not in self._made_calls and (setup.node_ids is None or self._node_id in setup.node_ids):
                what = f"worker {self.name} has started after a Client.run, and has repeated its function only"
                try:
                    call = self.load_call(setup)
                    with confined():
                        call()
                except OutsideEffect as effect:
                    log.warning("%s up to the first effect outside the process: %s", what, effect)
                except Exception as error:
                    log.warning("%s up to an error: %r", what, error)


worker_of = cache(Worker)


class InTask(NamedTuple):
    """What a client sends with each task. `around` is their `Surrounding`."""

    lock_table: locks.Address
    setups: tuple[Setup, ...]

    @contextmanager
    def around(self, key: Any) -> Iterator[Worker]:
        worker = worker_of(self.lock_table)
        state = {"key": key, "start_time": time()}
        executor_state.executor = worker._threads
        tokens = _worker_cvar.set(worker), _current_client.set(None)
        vars(thread_state).update(state)
        try:
            worker.catch_up(self.setups)
            if "client" in vars(worker):
                worker.client.setups = self.setups
            yield worker
        finally:
            for name in state:
                vars(thread_state).pop(name, None)
            for token in tokens:
                token.var.reset(token)


def run_setup(in_task: InTask, setup: Setup, meeting: str, size: int) -> tuple[str, Any] | None:
    """One of the `size` tasks of a `Client.run` on this node. Returns its worker's address and the result, unless the
    process has made the call already."""
    lease = os.urandom(16)
    locks.acquire(in_task.lock_table, meeting, size, lease, MEET_TIMEOUT_S, is_barrier=True)
    locks.ask(in_task.lock_table, locks.Release(lease))
    with in_task.around(None) as worker:
        if setup.call_id in worker._made_calls:
            return None
        try:
            return worker.address, (worker.load_call(setup)(), None)
        except Exception as error:
            return worker.address, (None, error)
