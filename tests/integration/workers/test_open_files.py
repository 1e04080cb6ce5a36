"""A worker that exits gracefully saves what a Python process would: its files' buffers, and its finalisers' work."""

from __future__ import annotations

import gzip
import importlib
import os
import sys
import threading
import time
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from support.processes import Driver, is_running, wait_for_none

import ftray

pytestmark = pytest.mark.usefixtures("session")


class Writer:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.plain = open(folder / "plain", "w")
        self.packed = gzip.open(folder / "packed", "wt")
        self.archive = zipfile.ZipFile(folder / "archive", "w")
        self.cycle = self

    def write(self) -> int:
        self.plain.write("row")
        self.packed.write("row")
        self.archive.writestr("name", "row")
        return os.getpid()

    def exit(self) -> None:
        try:
            ftray.exit_actor()
        finally:
            time.sleep(0.05)  # In a threaded actor, the main thread exits meanwhile.

    def __del__(self) -> None:
        self.plain.write(ftray.get(ftray.put(", end")))


class AsyncWriter(Writer):
    async def coroutine(self) -> None: ...


def wait_for_exit(pid: int) -> None:
    wait_for_none(lambda: is_running(pid), what="the worker's process")


@pytest.mark.parametrize("how", ["last handle", "exit_actor"])
@pytest.mark.parametrize(
    ("cls", "options"),
    [(Writer, {}), (Writer, {"max_concurrency": 2}), (AsyncWriter, {}), (AsyncWriter, {"event_loop": "trio"})],
    ids=["serial", "threads", "asyncio", "trio"],
)
def test_an_actor_is_released_and_its_files_are_closed(cls: type, options: Any, how: str, tmp_path: Path) -> None:
    actor = ftray.remote(cls).options(**options).remote(tmp_path)
    pid = ftray.get(actor.write.remote(), timeout=20)
    if how == "exit_actor":
        with pytest.raises(ftray.exceptions.ActorDiedError):
            ftray.get(actor.exit.remote(), timeout=20)
    del actor
    wait_for_exit(pid)
    assert (tmp_path / "plain").read_text() == "row, end"
    assert gzip.decompress((tmp_path / "packed").read_bytes()) == b"row"
    with zipfile.ZipFile(tmp_path / "archive") as archive:
        assert archive.read("name") == b"row"


def test_a_durable_actors_finaliser_does_not_run(tmp_path: Path) -> None:
    class Cleans:
        def pid(self) -> int:
            return os.getpid()

        def __del__(self) -> None:
            (tmp_path / "cleaned").touch()

    actor = ftray.remote(durable=True)(Cleans).remote()
    pid = ftray.get(actor.pid.remote(), timeout=20)
    del actor
    wait_for_exit(pid)
    assert not (tmp_path / "cleaned").exists()


def test_a_thread_pool_finishes_its_work_after_max_calls(tmp_path: Path) -> None:
    @ftray.remote(max_calls=1)
    def save_later() -> int:
        exiting = threading.Event()
        pool = ThreadPoolExecutor(1)
        pool.submit(exiting.wait)
        pool.submit((tmp_path / "saved").touch)
        threading._register_atexit(exiting.set)  # type: ignore[attr-defined]
        return os.getpid()

    wait_for_exit(ftray.get(save_later.remote(), timeout=20))
    assert (tmp_path / "saved").exists()


def test_files_are_complete_when_shutdown_returns(tmp_path: Path) -> None:
    """A file that an interrupted task was writing does not look complete, and an endless thread does not stop this."""
    code = """
    import bz2, ctypes, gzip, io, pathlib, threading
    ftray.init(num_cpus=2)
    folder = pathlib.Path(os.environ["FOLDER"])

    @ftray.remote
    def keep_in_a_module():
        os.kept = io.BufferedWriter(bz2.open(folder / "module", "w"))
        os.kept.write(b"row")
        libc = ctypes.CDLL(None)
        libc.fopen.restype = ctypes.c_void_p
        libc.fputs(b"row", ctypes.c_void_p(libc.fopen(bytes(folder / "native"), b"w")))

    @ftray.remote
    def interrupted():
        with gzip.open(folder / "unfinished", "wt") as file:
            file.write("row")
            (folder / "runs").touch()
            time.sleep(100)

    @ftray.remote
    class Actor:
        def __init__(self):
            self.file = gzip.open(folder / "actor", "wt")
            self.file.write("row")
            threading.Thread(target=self.loop).start()

        def loop(self):
            time.sleep(100)

    actor = Actor.remote()
    ftray.get([actor.__ftray_ready__(), keep_in_a_module.remote()])
    running = interrupted.remote()
    while not (folder / "runs").exists():
        time.sleep(0.01)
    ftray.shutdown()
    assert (folder / "native").read_bytes() == b"row"
    assert bz2.decompress((folder / "module").read_bytes()) == b"row"
    assert gzip.decompress((folder / "actor").read_bytes()) == b"row"
    """
    with Driver(code, {"FOLDER": str(tmp_path)}) as driver:
        assert driver.finish() == 0, driver.dump()
    with gzip.open(tmp_path / "unfinished") as file:
        assert file.read1() == b"row"
        with pytest.raises(EOFError):
            file.read()


SINK = """
import zipfile

class Summary:
    def __del__(self):
        with open(FOLDER / "summary", "w") as file:
            file.write(ROWS[0])

ROWS = ["row"]

def write(folder):
    global FOLDER, archive, summary
    FOLDER, archive, summary = folder, zipfile.ZipFile(folder / "archive", "w"), Summary()
    archive.writestr("name", "row")
"""


@pytest.mark.parametrize("is_held", [False, True])
def test_the_globals_of_the_users_modules_are_released(is_held: bool, tmp_path: Path) -> None:
    (tmp_path / "sink.py").write_text(SINK)

    @ftray.remote(max_calls=1)
    def write() -> int:
        sys.path.append(str(tmp_path))
        sink = importlib.import_module("sink")
        sink.write(tmp_path)
        if is_held:
            vars(os)["held"] = sink.write
        return os.getpid()

    wait_for_exit(ftray.get(write.remote(), timeout=20))
    assert (tmp_path / "summary").read_text() == "row"
    with zipfile.ZipFile(tmp_path / "archive") as archive:
        assert archive.read("name") == b"row"


def test_local_mode_closes_the_files_of_tasks_and_waits_for_no_node(tmp_path: Path) -> None:
    code = """
    from ftray.driver import joining
    joining.LAST_OUTPUT_TIMEOUT_S = None
    ftray.init(local_mode=True)
    task_path, actor_path, own_path = (os.path.join(os.environ["FOLDER"], name) for name in "tao")
    own = open(own_path, "w")

    @ftray.remote
    def write():
        global file
        file = open(task_path, "w")
        file.write("row")

    @ftray.remote
    class Actor:
        def write(self):
            self.file, self.cycle = open(actor_path, "w"), self
            self.file.write("row")

    actor = Actor.remote()
    ftray.get([write.remote(), actor.write.remote()])
    ftray.shutdown()
    assert open(task_path).read() == open(actor_path).read() == "row"
    assert not own.closed
    """
    with Driver(code, {"FOLDER": str(tmp_path)}) as driver:
        assert driver.finish() == 0, driver.dump()


@pytest.mark.slow
def test_an_exit_function_may_go_on_while_it_writes_and_is_named_if_it_is_cut_off(tmp_path: Path) -> None:
    code = """
    import atexit
    ftray.init(num_cpus=1)
    path = os.path.join(os.environ["FOLDER"], "rows")

    def save():
        with open(path, "wb", buffering=0) as file:
            for _ in range(40):
                file.write(b"x")
                time.sleep(0.1)

    @ftray.remote
    class Actor:
        def __init__(self, *call):
            atexit.register(*call)

    actors = Actor.remote(save), Actor.remote(time.sleep, 100)
    ftray.get([actor.__ftray_ready__.remote() for actor in actors])
    ftray.shutdown()
    assert os.path.getsize(path) == 40
    """
    with Driver(code, {"FOLDER": str(tmp_path)}) as driver:
        assert driver.finish() == 0, driver.dump()
        [line] = driver.err.splitlines()
    assert "atexit functions or finalisers took too long" in line
