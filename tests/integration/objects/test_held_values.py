"""A value that a process holds keeps its contents without a pin, and its space comes back afterwards."""

from __future__ import annotations

import multiprocessing
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pytest
from support.processes import wait_for_file, wait_for_text, wait_until

import ftray
from ftray.api.context import ask_raylet
from ftray.cluster_utils import Cluster
from ftray.features.current_core import get_core

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")

MB = 1 << 20
STORE_BYTES = 48 * MB


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    made = Cluster(initialize_head=True, head_node_args={"num_cpus": 1, "object_store_memory": STORE_BYTES})
    yield made
    made.shutdown()


@pytest.fixture
def driver(cluster: Cluster) -> Iterator[None]:
    cluster.connect()
    yield
    ftray.shutdown()


def stored_ones(size_bytes: int = MB) -> Any:
    return ftray.get(ftray.put(np.ones(size_bytes, np.uint8)))


def overwrite_the_store() -> None:
    ftray.get([ftray.put(np.full(MB, 7, np.uint8)) for _ in range(20)])


def wait_for_used_mb(count: int) -> None:
    wait_until(lambda: ask_raylet("memory")["store"]["used_bytes"] // MB == count, what=f"{count} MB are used")


def test_values_outlive_their_session(cluster: Cluster, driver: None) -> None:
    part = stored_ones(17 * MB)[::2]
    table = ftray.get(ftray.put(pa.table({"x": np.ones(MB, np.uint8)})))
    view = ftray.get(ftray.put(memoryview(b"\1" * MB)))
    unread = ftray.put(bytes(2 * MB))
    ftray.shutdown()
    cluster.connect()
    wait_for_used_mb(19)
    overwrite_the_store()
    assert (part == 1).all() and table["x"].unique().to_pylist() == [1] and view == b"\1" * MB
    del part, table, unread
    wait_for_used_mb(1)
    del view
    wait_for_used_mb(0)


def serve(values: list[Any], pipe: Any) -> None:
    while pipe.recv():
        pipe.send(bool((values.pop() == 1).all()))


def test_a_forked_child_keeps_only_the_values_that_it_has(driver: None) -> None:
    values = [stored_ones(), stored_ones(2 * MB)]
    unread = ftray.put(bytes(4 * MB))
    ours, theirs = multiprocessing.Pipe()
    child = multiprocessing.get_context("fork").Process(target=serve, args=(values, theirs), daemon=True)
    child.start()
    try:
        values.clear()
        del unread
        for used_mb in (3, 1):
            wait_for_used_mb(used_mb)
            overwrite_the_store()
            ours.send(True)
            assert ours.recv()
        wait_for_used_mb(0)
    finally:
        ours.send(False)
        child.join()


def fork_a_reader(folder: Path) -> None:
    """Leaves a child that has an array, and writes its sum when it is told to."""
    array = stored_ones()
    if not os.fork():
        try:
            wait_for_file(folder / "go")
            (folder / "sum").write_text(str(array.sum()))
        finally:
            os._exit(0)


def check_the_reader(folder: Path) -> None:
    wait_for_used_mb(1)
    overwrite_the_store()
    (folder / "go").touch()
    assert wait_for_text(folder / "sum") == str(MB)
    wait_for_used_mb(0)


def test_a_child_of_a_task_keeps_its_value_after_the_task(driver: None, tmp_path: Path) -> None:
    ftray.get(ftray.remote(fork_a_reader).remote(tmp_path))
    check_the_reader(tmp_path)


def fork_and_die(cluster: Cluster, folder: Path) -> None:
    cluster.connect()
    fork_a_reader(folder)
    _later = stored_ones(2 * MB)
    os.kill(os.getpid(), signal.SIGKILL)


def test_a_child_keeps_its_value_after_its_driver_is_killed(cluster: Cluster, driver: None, tmp_path: Path) -> None:
    other = multiprocessing.get_context("fork").Process(target=fork_and_die, args=(cluster, tmp_path))
    other.start()
    other.join()
    assert other.exitcode == -signal.SIGKILL
    check_the_reader(tmp_path)


def test_a_struct_of_the_program_keeps_its_fields_in_a_worker(driver: None) -> None:
    class Order(msgspec.Struct):
        count: int = 0

    parse = ftray.remote(lambda text: msgspec.json.decode(text, type=Order))
    assert ftray.get(parse.remote(b'{"count": 5}')) == Order(5)


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGKILL])
def test_a_value_outlives_its_node(signum: int) -> None:
    with Cluster(initialize_head=True, head_node_args={"num_cpus": 0, "object_store_memory": STORE_BYTES}) as own:
        own.connect()
        fd = os.dup(get_core().objects.arena.fd)
        try:
            array = stored_ones()
            overwrite_the_store()
            ftray.shutdown()
            own.head_node.stop(signum)
            assert (array == 1).all()
            assert signum == signal.SIGKILL or os.fstat(fd).st_blocks * 512 // MB == 1
        finally:
            os.close(fd)
            ftray.shutdown()
