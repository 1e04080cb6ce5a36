"""A task that waits in `get` drives the reactor: a connection error must not keep its frame, and its references."""

from __future__ import annotations

import gc
import socket
import weakref
from contextlib import closing

import pytest

from ftray.base.config import Config
from ftray.base.wire.reactor import Reactor
from ftray.gcs.client import GcsClient
from ftray.gcs.state.tables import Table


@pytest.fixture
def no_garbage_collection():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize("kind", ["tcp", "unix"])
def test_a_refused_connection_does_not_keep_the_waiting_frame(no_garbage_collection, tmp_path, kind):
    def task():
        reference = set()
        with reactor.lock:
            client.read(Table.KV, b"key", lambda record: None)
        with reactor.reader:
            while not client.failures:
                reactor.poll(0.01)
        return weakref.ref(reference)

    with socket.socket() as unused, closing(Reactor(Config(), b"t" * 32, b"c" * 16)) as reactor:
        unused.bind(("127.0.0.1", 0))
        endpoint = f"tcp:127.0.0.1:{unused.getsockname()[1]}" if kind == "tcp" else f"unix:{tmp_path}/none"
        client = GcsClient(reactor, [endpoint], b"w" * 16)
        assert task()() is None
