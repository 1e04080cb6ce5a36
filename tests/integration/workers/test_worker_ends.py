"""Workers end in order, whoever ends them: what the user's code wants done at the exit is done."""

from __future__ import annotations

import atexit
import os
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from support.processes import Driver, is_running, wait_for_file, wait_for_none

import ftray
from ftray import exceptions

pytestmark = [pytest.mark.usefixtures("session"), pytest.mark.heavy]


class Plain:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        atexit.register(self.close)

    def close(self) -> None:
        (self.folder / "closed").write_text(threading.current_thread().name)

    def pid(self) -> int:
        return os.getpid()

    def write(self, name: str) -> None:
        time.sleep(0.01)
        (self.folder / name).touch()

    def sleep(self) -> None:
        (self.folder / "sleeps").touch()
        time.sleep(100)

    def __ftray_terminate__(self) -> None: ...
    def __ftray_call__(self, function: Any) -> Any: ...


class Async(Plain):
    async def coroutine(self) -> None: ...


KINDS: dict[str, tuple[type, dict[str, Any]]] = {
    "serial": (Plain, {}),
    "threads": (Plain, {"max_concurrency": 4}),
    "asyncio": (Async, {}),
    "trio": (Async, {"event_loop": "trio"}),
    "groups": (Async, {"concurrency_groups": {"a": 1}}),
}


@pytest.mark.parametrize("kind", KINDS)
def test_exit_functions_of_actors(kind: str, tmp_path: Path) -> None:
    cls, options = KINDS[kind]
    make = ftray.remote(cls).options(**options).remote
    for how in ("SIGTERM", "SIGTERM while it works", "__ftray_terminate__", "last handle"):
        folder = tmp_path / how
        folder.mkdir()
        actor = make(folder)
        pid = ftray.get(actor.pid.remote(), timeout=20)
        refs = []
        if how == "__ftray_terminate__":
            refs = [actor.write.remote(str(n)) for n in range(4)]
            end = actor.__ftray_terminate__.remote()
            assert ftray.get(refs, timeout=20) == [None] * 4, "calls before it are answered"
            with pytest.raises(exceptions.ActorDiedError, match="exit_actor"):
                ftray.get(end, timeout=20)
        elif how == "last handle":
            del actor
        else:
            if how != "SIGTERM":
                refs = [actor.sleep.remote()]
                wait_for_file(folder / "sleeps")
            os.kill(pid, signal.SIGTERM)
            with pytest.raises(exceptions.ActorDiedError, match="SIGTERM"):
                while True:  # a call that overtakes the signal is answered
                    ftray.get([*refs, actor.pid.remote()], timeout=20)
        wait_for_none(lambda pid=pid: is_running(pid), what="the actor's process")  # type: ignore[misc]
        assert (folder / "closed").read_text() == "MainThread"


def test_a_function_of_the_callers_is_called_with_the_instance(tmp_path: Path) -> None:
    for cls in (Plain, Async):
        actor = ftray.remote(cls).remote(tmp_path)
        assert ftray.get(actor.__ftray_call__.remote(lambda self: self.folder), timeout=20) == tmp_path


def test_signal_handlers_of_the_user(tmp_path: Path) -> None:
    class Handles:
        def __init__(self, path: Path, exits: bool) -> None:
            def handler(signum: int, frame: Any) -> None:
                path.touch()
                if exits:
                    sys.exit(5)

            signal.signal(signal.SIGTERM, handler)
            atexit.register(path.with_suffix(".exit").touch)

        def pid(self) -> int:
            return os.getpid()

        async def coroutine(self) -> None: ...

    for options in ({}, {"event_loop": "trio"}):
        handles = ftray.remote(Handles).options(**options)
        stays = tmp_path / f"stays{len(options)}"
        leaves = tmp_path / f"leaves{len(options)}"
        staying = handles.remote(stays, False)
        leaving = handles.remote(leaves, True)
        pids = ftray.get([staying.pid.remote(), leaving.pid.remote()], timeout=20)
        for pid in pids:
            os.kill(pid, signal.SIGTERM)
        wait_for_file(stays)
        wait_for_file(leaves.with_suffix(".exit"))
        assert ftray.get(staying.pid.remote(), timeout=20) == pids[0]
        with pytest.raises(exceptions.ActorDiedError, match="exited with code 5"):
            ftray.get(leaving.pid.remote(), timeout=20)


def test_exit_functions_may_use_the_runtime_where_the_actor_waits_for_it(tmp_path: Path) -> None:
    class Last:
        def __init__(self, other: Any) -> None:
            atexit.register(lambda: ftray.get(other.write.remote("last")))

        def wait(self, box: list[Any]) -> None:
            (tmp_path / "waits").touch()
            ftray.get(box[0])

        def pid(self) -> int:
            return os.getpid()

    other = ftray.remote(Plain).remote(tmp_path)
    sleeper = ftray.remote(Plain).remote(tmp_path)
    last = ftray.remote(Last).remote(other)
    pid = ftray.get(last.pid.remote(), timeout=20)
    last.wait.remote([sleeper.sleep.remote()])
    wait_for_file(tmp_path / "waits")
    os.kill(pid, signal.SIGTERM)
    wait_for_file(tmp_path / "last")
    ftray.kill(sleeper)


def test_children_that_a_task_forks_are_no_workers(tmp_path: Path) -> None:
    @ftray.remote
    def fork() -> int:
        atexit.register((tmp_path / str(os.getpid())).touch)
        pid = os.fork()
        if not pid:
            time.sleep(100)
        os.kill(pid, signal.SIGTERM)
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

    assert ftray.get(fork.remote(), timeout=20) == -signal.SIGTERM
    assert list(tmp_path.iterdir()) == []


def test_exit_functions_at_the_end_of_a_session(tmp_path: Path) -> None:
    """Of an idle worker, an idle actor, and a task that runs; of a program that ends without `shutdown`, too."""
    code = """
    import atexit, pathlib
    ftray.init(num_cpus=4)
    folder = pathlib.Path(os.environ["FOLDER"])

    @ftray.remote
    def task(name, seconds):
        atexit.register((folder / name).touch)
        (folder / f"{name} runs").touch()
        time.sleep(seconds)

    @ftray.remote
    class Actor:
        def __init__(self):
            atexit.register((folder / "actor").touch)

    actor = Actor.remote()
    ftray.get([actor.__ftray_ready__(), task.remote("idle", 0)])
    running = task.remote("busy", 100)
    while not (folder / "busy runs").exists():
        time.sleep(0.01)
    if "SHUTDOWN" in os.environ:
        ftray.shutdown()
        say(*sorted(path.name for path in folder.iterdir()))
    """
    for settings in ({}, {"SHUTDOWN": "1"}):
        folder = tmp_path / str(len(settings))
        folder.mkdir()
        with Driver(code, {"FOLDER": str(folder), **settings}) as driver:
            assert driver.finish() == 0, driver.dump()
            for name in ("actor", "busy", "idle"):
                wait_for_file(folder / name)
            if settings:
                assert "actor busy busy runs idle idle runs" in driver.out
            driver.check_clean()
