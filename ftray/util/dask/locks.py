"""Locks that hold across the cluster, for Dask's tasks.

Role: shell of `semaphores.py`. The process that has submitted the graph keeps the table, so a lock is available for as
long as its tasks matter. That process leaves a query open at each holder. The query fails on evidence of the holder's
death, which releases its leases. No timer takes a lock from a slow holder.

A waiting task keeps its CPU, as on Dask's workers. Otherwise each would start a further worker that waits too.

Rejected: an actor (its death would lose the table); a key in the GCS (two Raft commits for each block).
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from ftray.api.entry import get_core
from ftray.base.wire.messages import PeerHello
from ftray.base.wire.peer_messages import PeerQuery
from ftray.exceptions import FtrayError
from ftray.features.core import Core
from ftray.owner.shell.rpc.peers import Reply
from ftray.owner.shell.runtime.waiting import Answer, block
from ftray.util.dask.semaphores import Semaphores


class Address(NamedTuple):
    """The process that keeps a table."""

    worker_id: bytes
    endpoint: str


class Acquire(PeerQuery):
    what = "dask_acquire"
    name: str
    limit: int
    lease: bytes
    waits: bool
    is_barrier: bool


class Release(PeerQuery):
    what = "dask_release"
    lease: bytes


class CountHolders(PeerQuery):
    what = "dask_count_holders"
    name: str


class AwaitEnd(PeerQuery):
    """Is never answered."""

    what = "dask_await_end"


class _Server:
    """A process's table. Its methods run under the runtime's lock."""

    def __init__(self, core: Core) -> None:
        self._core = weakref.proxy(core)
        self._table = Semaphores()
        self._watched = {core.runtime.worker_id}
        for kind in (Acquire, Release, CountHolders):
            core.peers.serve(kind, self._on_query)
        core.peers.serve(AwaitEnd, lambda peer, query, reply: None)

    def _on_query(self, peer: PeerHello, query: PeerQuery, reply: Reply) -> None:
        if peer.worker_id not in self._watched:
            if (channel := self._core.peers.link_to(peer.worker_id, peer.endpoint)) is None:
                return  # It is dead.
            self._watched.add(peer.worker_id)
            self._core.peers.ask(channel, AwaitEnd(), partial(self._on_ended, peer.worker_id))
        self.handle(peer.worker_id, query, reply)

    def _on_ended(self, process: bytes, answer: bytes | None) -> None:
        self._watched.discard(process)
        self._table.on_process_ended(process)
        self._core.runtime.flush()

    def handle(self, process: bytes, query: PeerQuery, reply: Reply) -> None:
        def answer(number: int) -> None:
            reply(b"%d" % number)

        match query:
            case Acquire(name, limit, lease, waits, is_barrier):
                self._table.acquire(name, limit, lease, process, answer, waits, is_barrier)
            case Release(lease):
                self._table.release(lease)
                answer(True)
            case CountHolders(name):
                answer(self._table.holders(name))


_servers: weakref.WeakKeyDictionary[Core, _Server] = weakref.WeakKeyDictionary()


def _server_of(core: Core) -> _Server:
    with core.runtime.lock:
        if core not in _servers:
            _servers[core] = _Server(core)
        return _servers[core]


def _serve() -> Address:
    core = get_core()
    _server_of(core)
    return Address(core.runtime.worker_id, core.runtime.endpoint)


def local_address() -> Address:
    """The address of this process's table."""
    return get_core().on_cluster(_serve)


def _exchange(address: Address, query: PeerQuery, timeout_s: float | None) -> int:
    core = get_core()
    server = _server_of(core)
    runtime = core.runtime
    answer = Answer()
    with runtime.lock:
        if address.worker_id == runtime.worker_id:
            server.handle(runtime.worker_id, query, answer.give)
        elif (channel := core.peers.link_to(*address)) is not None:
            core.peers.ask(channel, query, answer.give)
        else:
            answer.give(None)
        runtime.flush()
    if not block(runtime.reactor, answer.waiter, timeout_s):
        runtime.check_open()
        return 0
    if answer.message is None:
        raise FtrayError("a lock of Dask is not available any more, because the process that made it has ended")
    return int(answer.message)


def ask(address: Address, query: PeerQuery, timeout_s: float | None = None) -> int:
    """Returns the answer, or 0 after the timeout. Raises FtrayError if the table's process has ended."""
    return get_core().on_cluster(_exchange, address, query, timeout_s)


def acquire(
    address: Address, name: str, limit: int, lease: bytes, timeout_s: float | None, is_barrier: bool = False
) -> bool:
    """Returns whether the lease is held. A free semaphore is acquired however short the timeout is."""
    request: Callable[[bool], Acquire] = partial(Acquire, name, limit, lease, is_barrier=is_barrier)
    is_held = False
    try:
        is_held = timeout_s is not None and not is_barrier and bool(ask(address, request(False)))
        is_held = is_held or (timeout_s != 0 and bool(ask(address, request(True), timeout_s)))
        return is_held
    finally:
        if not is_held:
            ask(address, Release(lease))


class ClusterLock:
    """Has the interface of `threading.Lock`. All copies with the same address and name are one lock."""

    def __init__(self, address: Address, name: str) -> None:
        self._address = address
        self._name = name
        self._lease = b""

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        lease = os.urandom(16)
        if not acquire(self._address, self._name, 1, lease, (None if timeout < 0 else timeout) if blocking else 0):
            return False
        self._lease = lease
        return True

    def release(self) -> None:
        lease, self._lease = self._lease, b""
        if not lease:
            raise RuntimeError("release unlocked lock")
        ask(self._address, Release(lease))

    def locked(self) -> bool:
        return bool(ask(self._address, CountHolders(self._name)))

    __enter__ = acquire

    def __exit__(self, *error: object) -> None:
        self.release()

    def __reduce__(self) -> Any:
        return ClusterLock, (self._address, self._name)
