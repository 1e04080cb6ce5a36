"""Sessions through `ftray://`, and a tunnel that can be cut.

With `TESTS_THROUGH_CLIENT=1`, the fixture `session` is that of a client, so that any module of API tests can check it.
"""

from __future__ import annotations

import contextlib
import os
import selectors
import socket
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from support.processes import check_drained, held, wait_for_none

import ftray
from ftray.base.wire.endpoints import split_address
from ftray.cluster_utils import Cluster
from ftray.features.current_core import get_core

VARIABLE = "TESTS_THROUGH_CLIENT"
REPLACES_SESSIONS = VARIABLE in os.environ
NODE_ARGUMENTS = ("num_cpus", "num_gpus", "memory", "resources", "labels", "object_store_memory")
ONLY_FOR_DRIVERS = {
    "they look into the owner's tables, which are in the proxy": (
        "test_a_borrower_keeps_an_object_until_it_lets_go",
        "test_a_builtin_function_is_interrupted_too",
        "test_a_death_that_was_asked_for_spends_no_retry",
        "test_an_object_handed_from_borrower_to_borrower",
        "test_force_kills_the_worker_and_costs_others_nothing",
        "test_reading_under_asyncio_and_trio",
        "test_tasks_pushed_behind_one_that_runs",
    ),
    "a client has a copy of a value, and no view of the store": (
        "test_a_large_object_that_went_with_its_owner_is_an_error_at_once",
        "test_an_idle_driver_unpins_an_object_whose_view_outlived_its_reference",
        "test_large_arrays_are_read_without_a_copy_and_cannot_be_written",
        "test_tasks_read_and_return_large_arrays_without_a_copy",
        "test_zero_copy_views",
    ),
    "a very short wait has no time to ask the cluster for its reason": (
        "test_a_long_wait_says_what_it_waits_for",
        "test_a_timeout_says_what_is_awaited",
    ),
}
"""The API tests that cannot pass through a client, by reason. docs/reference/client.md lists what users may notice."""


def suits_a_client(test: pytest.Function) -> bool:
    if getattr(test, "callspec", None) and test.callspec.params.get("workers") == "processes":
        return False  # A client's pools and executors always use the cluster.
    return "session" in test.fixturenames and not any(test.originalname in x for x in ONLY_FOR_DRIVERS.values())


def head_address(cluster: Cluster, index: int = 0) -> str:
    return cluster.endpoints[index].removeprefix("tcp:")


@contextlib.contextmanager
def client_of(cluster: Cluster, address: str = "", **arguments: Any) -> Iterator[Any]:
    """Makes this process a client, by default of the first head."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FTRAY_TOKEN", cluster.token)
        patch.setenv("FTRAY_TLS_DIR", cluster.tls_dir or "")
        with ftray.init(address or f"ftray://{head_address(cluster)}", **arguments) as session:
            yield session


def proxy_pid() -> int:
    return get_core().on_cluster(os.getpid)


def check_all_drained() -> None:
    """Neither the client nor its proxy holds anything, nor does the store."""
    check_drained()
    path = os.path.dirname(os.path.dirname(__file__))
    get_core().on_cluster(exec, f"import sys; sys.path.append({path!r})")
    wait_for_none(lambda: get_core().on_cluster(held), 5.0, "held by the proxy")


def session_of_module(request: pytest.FixtureRequest) -> Iterator[Any]:
    arguments = dict(getattr(request.module, "SESSION", {"num_cpus": 2}))
    node = {name: arguments.pop(name) for name in NODE_ARGUMENTS if name in arguments}
    failed_before = request.session.testsfailed
    with Cluster(initialize_head=False, config=arguments.pop("_system_config", None), fsync=False) as cluster:
        cluster.add_node(**node)
        with client_of(cluster, **arguments) as session:
            yield session
            if request.session.testsfailed == failed_before:
                check_all_drained()


class Tunnel:
    """Forwards a port of loopback to `target`, like `kubectl port-forward`. With `takes_connect` it is a web proxy,
    which leads there whatever host it is asked for. With a `tls` context it ends TLS, like a reverse proxy. If it
    `records`, it keeps all that it carries."""

    def __init__(self, target: str, takes_connect: bool = False, tls: Any = None, records: bool = False) -> None:
        self.target = target
        self.is_open = True
        self.cut_after_bytes = float("inf")
        """Each connection breaks after it has carried this much in one direction."""
        self.connections = 0
        self.uploaded_bytes = 0
        self.downloaded_bytes = 0
        self.requests: list[bytes] = []
        self.recorded = bytearray()
        self._records = records
        self._takes_connect = takes_connect
        self._tls = tls
        self._sockets: list[socket.socket] = []
        self._silent: set[socket.socket] = set()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self.address = f"ftray://127.0.0.1:{self.port}"
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self) -> None:
        """Breaks all connections, and closes new ones until `is_open` is set again."""
        self.is_open = False
        while self._sockets:
            with contextlib.suppress(OSError):
                self._sockets.pop().shutdown(socket.SHUT_RDWR)

    def fall_silent(self) -> None:
        """Makes the present connections swallow everything, as they do after a NAT has forgotten them."""
        self._silent.update(self._sockets)

    def _accept(self) -> None:
        with contextlib.suppress(OSError), self._listener:
            while True:
                threading.Thread(target=self._serve, args=(self._listener.accept()[0],), daemon=True).start()

    def _serve(self, near: socket.socket) -> None:
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            stack.enter_context(near)
            if self._tls is not None:
                near = stack.enter_context(self._tls.wrap_socket(near, server_side=True))
            if self._takes_connect:
                self.requests.append(near.recv(4096))
                near.sendall(b"HTTP/1.1 200 OK\r\n\r\n" if self.is_open else b"HTTP/1.1 403 Forbidden\r\n\r\n")
            far = stack.enter_context(socket.create_connection(split_address(self.target)))
            self._sockets.append(far)
            if self.is_open:
                self.connections += 1
                self._copy(near, far)

    def _copy(self, near: socket.socket, far: socket.socket) -> None:
        carried = {near: 0, far: 0}
        with selectors.DefaultSelector() as selector:
            for source, target in ((near, far), (far, near)):
                source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                selector.register(source, selectors.EVENT_READ, target)
            while True:
                for key, _ in selector.select():
                    data = key.fileobj.recv(1 << 16)
                    if far in self._silent and not data and key.fileobj is far:
                        selector.unregister(far)
                        continue
                    if far in self._silent and data:
                        continue
                    room = min(len(data), self.cut_after_bytes - carried[key.fileobj])
                    if room <= 0:
                        return
                    carried[key.fileobj] += room
                    if key.fileobj is near:
                        self.uploaded_bytes += room
                    else:
                        self.downloaded_bytes += room
                    if self._records:
                        self.recorded += data
                    key.data.sendall(data[:room])
                    if room < len(data):
                        return

    def __enter__(self) -> Tunnel:
        return self

    def __exit__(self, *exception: object) -> None:
        self.cut()
        self._listener.shutdown(socket.SHUT_RDWR)
