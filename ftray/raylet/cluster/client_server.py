"""Serves the links of this node's drivers and workers: registers them, routes their messages, and detects their exit.

Role: shell, under the reactor's lock.

Rules: a process is dead when its link closes or the fork server reaps it, whichever is first; `on_client_gone` is
emitted once. A client that sends a message not allowed for its role loses its link and all that it held.
"""

from __future__ import annotations

import contextlib
from functools import partial

import msgspec

from ftray.base import system
from ftray.base.ids import WORKER_ID_BYTES, short
from ftray.base.wire.descriptors import send_store_fd
from ftray.base.wire.messages import ExitWorker, Message, OpenStore, RegisterClient, Registered, Unregister
from ftray.base.wire.process_endpoints import ProcessEndpoint, format_process_endpoint
from ftray.base.wire.reactor import Link, Reactor
from ftray.base.wire.router import Router
from ftray.exceptions import ProtocolError
from ftray.raylet.base.clients import Client, Clients
from ftray.raylet.base.events import Event
from ftray.raylet.base.node_info import NodeInfo, NodeStatus
from ftray.raylet.cluster.jobs import Jobs
from ftray.raylet.cluster.relay import ClientRelay
from ftray.raylet.workers.pool import WorkerPool
from ftray.raylet.workers.processes import Processes


class ClientServer:
    """A registered link's `peer` is its `Client`."""

    def __init__(
        self,
        reactor: Reactor,
        info: NodeInfo,
        status: NodeStatus,
        clients: Clients,
        processes: Processes,
        pool: WorkerPool,
        jobs: Jobs,
        relay: ClientRelay,
    ) -> None:
        self._reactor = reactor
        self._info = info
        self._status = status
        self._clients = clients
        self._processes = processes
        self._pool = pool
        self._jobs = jobs
        self._relay = relay
        self.router: Router[Client] = Router("a client")
        self.router.register(Unregister, self._on_unregister)
        self.on_worker_registered: Event[[Client]] = Event()
        self.on_last_output_due: Event[[Client]] = Event()
        self.on_client_gone: Event[[Client, str]] = Event()

    def on_message(self, link: Link, message: Message, payload: bytes | bytearray) -> None:
        if link.peer is not None:
            self.router.dispatch(message, payload, link.peer)
        elif type(message) is OpenStore:
            send_store_fd(link, self._info.arena_fd)
        elif type(message) is RegisterClient:
            self._register(link, message)
        else:
            raise ProtocolError(f"the first message must be RegisterClient, not {type(message).__name__}")

    def on_closed(self, link: Link, reason: str) -> None:
        client = link.peer
        if isinstance(client, Client) and not self._status.stopping:
            self._remove(client, reason)
            if path := self._info.local_socket(client.endpoint):  # a killed process cannot remove it
                with contextlib.suppress(OSError, ValueError):
                    system.unlink(path)

    def _register(self, link: Link, hello: RegisterClient) -> None:
        if len(hello.worker_id) != WORKER_ID_BYTES or hello.worker_id in self._clients.by_id:
            raise ProtocolError(f"a client registers with the invalid or duplicate id {hello.worker_id.hex()!r}")
        client = Client(link, hello)
        client.endpoint = format_process_endpoint(
            ProcessEndpoint(hello.endpoint, self._info.address, self._info.node_id)
        )
        if not hello.driver:
            process = self._processes.by_id.get(client.worker_id)
            if process is None or (process.pid not in (0, client.pid) and not process.is_command):
                raise ProtocolError(f"pid {client.pid} registers as a worker that this node has not started")
            self._processes.set_pid(process, client.pid)
        link.peer = self._clients.by_id[client.worker_id] = client
        if hello.driver and self._status.orphaned:
            self._reply(client, "", f"{self._status.orphaned}; stop that node with `ftray stop`", True)
        elif hello.driver:
            self._jobs.add(client, hello, partial(self._reply, client))
        elif self._pool.registered(client.worker_id, self._reactor.now_ms()):
            self._reply(client, "", "", False)
            self.on_worker_registered.emit(client)
        else:
            raise ProtocolError(f"worker {short(client.worker_id)} registers again")

    def _reply(self, client: Client, namespace: str, error: str, gcs_unavailable: bool) -> None:
        info = self._info
        registered = Registered(
            info.node_id,
            client.job_id,
            info.cluster_id,
            info.arena_bytes,
            info.gcs_endpoints,
            info.session_dir,
            info.resources,
            namespace,
            error,
            gcs_unavailable,
            client.endpoint,
        )
        client.link.send(registered, msgspec.msgpack.encode(self._reactor.config))
        self._relay.send_suspects(client)
        if error:
            client.link.close(error)
            self._remove(client, error)

    def _on_unregister(self, client: Client, message: Unregister) -> None:
        client.exit_code = message.code
        client.exit_reason = message.reason or ("its program ended" if client.driver else "it left")
        if not client.driver:
            self._pool.retire(client.worker_id)
        else:
            self._relay.request_last_output(client, partial(self.on_last_output_due.emit, client))

    def _remove(self, client: Client, reason: str) -> None:
        if not client.gone:
            client.gone = True
            if self._clients.by_id.get(client.worker_id) is client:
                del self._clients.by_id[client.worker_id]
            self.on_client_gone.emit(client, reason)

    # --- node shutdown -----------------------------------------------------------------------------------------------

    def drivers(self) -> list[Client]:
        return [client for client in self._clients.by_id.values() if client.driver]

    def dismiss(self, driver: Client, reason: str) -> None:
        """Ends a driver's session. Its pending and later calls fail with the reason."""
        driver.exit_reason = reason
        driver.link.send(ExitWorker(reason))
        driver.link.flush()
        self._reactor.drop(driver.link, reason)

    def notify_drivers(self, reason: str) -> None:
        """Sends drivers the reason why the node stops, before their links close."""
        self._clients.broadcast(ExitWorker(reason), drivers=True)

    def end_workers(self, reason: str) -> None:
        """Asks workers to exit. They get a moment to finish their work."""
        self._status.ending_workers = True
        self._clients.broadcast(ExitWorker(reason), drivers=False)

    def stop_reading(self) -> None:
        """The node is about to wait for its workers to exit: they must not wait for it to read their last messages."""
        for client in self._clients.by_id.values():
            if not client.link.closed:
                client.link.stop_reading()
