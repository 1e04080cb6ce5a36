"""Asks idle workers that stay only as owners to exit, if they use much memory.

Role: shell, under the reactor's lock. Such a worker leaves its objects to a successor, or refuses
(`worker/execution/owned_state.py`). A small one stays, since its successor would be no smaller.
"""

from __future__ import annotations

from contextlib import suppress

from ftray.base.wire.messages import ExitWorker
from ftray.base.wire.reactor import Reactor
from ftray.raylet.base.clients import Clients
from ftray.raylet.leasing.leases import IDLE_EXIT
from ftray.raylet.memory.usage import process_bytes
from ftray.raylet.workers.pool import State, WorkerPool

LARGE_BYTES = 128 << 20


def replace_idle_owners(reactor: Reactor, pool: WorkerPool, clients: Clients) -> None:
    now_ms = reactor.now_ms()
    due_ms = now_ms - reactor.config.idle_worker_kill_ms
    for worker in pool.workers.values():
        if worker.owns and worker.state is State.IDLE and worker.since_ms <= due_ms:
            with suppress(OSError):
                if process_bytes(clients.by_id[worker.worker_id].pid) >= LARGE_BYTES:
                    pool.retire(worker.worker_id)
                    worker.since_ms = now_ms  # It is only asked, so the pool takes it back if it stays.
                    clients.send(worker.worker_id, ExitWorker(IDLE_EXIT))
