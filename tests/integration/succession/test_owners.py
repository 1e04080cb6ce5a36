"""Workers that own what others hold: they outlive their own work, and nobody else's crash takes them along."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from support.processes import is_running, wait_for_file, wait_for_none, wait_for_text, wait_until

import ftray
from ftray import exceptions
from ftray.api.context import ask_raylet
from ftray.features.current_core import get_core

SESSION = {"num_cpus": 1}
pytestmark = [pytest.mark.usefixtures("session"), pytest.mark.heavy]
GET_S = 20.0


@ftray.remote
def child(value: Any = 1) -> Any:
    return value


@ftray.remote
class Counter:
    def __init__(self) -> None:
        self.count = 0

    def add(self) -> int:
        self.count += 1
        return self.count


def crash() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def states() -> dict[int, str]:
    return {row["pid"]: row["state"] for row in ask_raylet("status")["workers"]}


KEPT: dict[str, tuple[Callable[[], Any], Callable[[Any], Any], Any]] = {
    "small value": (lambda: ftray.put("kept"), ftray.get, "kept"),
    "large value": (lambda: ftray.put(bytes(300_000)), lambda ref: len(ftray.get(ref)), 300_000),
    "pending child": (lambda: child.remote(5), ftray.get, 5),
    "actor": (Counter.remote, lambda actor: ftray.get([actor.add.remote(), actor.add.remote()]), [1, 2]),
}


class TestMaxCalls:
    @pytest.mark.parametrize("kind", KEPT)
    def test_each_call_has_a_process_whose_successor_keeps_what_it_owns(self, kind: str) -> None:
        make, use, expected = KEPT[kind]

        @ftray.remote(max_calls=1)
        def once() -> Any:
            return os.getpid(), make()

        results = [ftray.get(once.remote(), timeout=GET_S) for _ in range(3)]
        pids = [pid for pid, _ in results]
        assert len(set(pids)) == 3
        wait_for_none(lambda: [pid for pid in pids if is_running(pid)], what="retired workers")
        assert [use(kept) for _, kept in results] == [expected] * 3
        wait_until(lambda: list(states().values()).count("KEEPING") == 3)
        rows = [row for row in ask_raylet("status")["workers"] if row["state"] == "KEEPING"]
        assert not any(row["lease_id"] for row in rows)
        results.clear()
        wait_for_none(lambda: [row for row in rows if is_running(row["pid"])], what="successors")

    def test_what_it_has_set_going_goes_on(self, tmp_path: Path) -> None:
        """Nobody holds a reference, but the tasks and calls are unfinished when the function returns."""

        @ftray.remote
        def work(go: str, mark: str) -> None:
            wait_for_file(go)
            Path(mark).touch()

        @ftray.remote(num_cpus=0)
        class Writer:
            def write(self, go: str, mark: str) -> None:
                wait_for_file(go)
                Path(mark).touch()

        @ftray.remote(max_calls=1)
        def start(folder: str) -> int:
            work.remote(f"{folder}/go", f"{folder}/task")
            Writer.remote().write.remote(f"{folder}/go", f"{folder}/call")
            return os.getpid()

        pid = ftray.get(start.remote(str(tmp_path)), timeout=GET_S)
        wait_until(lambda: states().get(pid) == "KEEPING")
        (tmp_path / "go").touch()
        wait_until(lambda: (tmp_path / "task").exists() and (tmp_path / "call").exists())
        wait_for_none(lambda: is_running(pid), what="the keeper")

    def test_generators_and_exceptions(self) -> None:
        @ftray.remote(max_calls=1, num_returns=2, max_retries=0)
        def fails() -> Any:
            yield os.getpid(), ftray.put("kept")
            raise KeyError("mine")

        first, second = fails.remote()
        pid, ref = ftray.get(first, timeout=GET_S)
        with pytest.raises(KeyError, match="mine"):
            ftray.get(second, timeout=GET_S)
        wait_for_none(lambda: is_running(pid), what="the retired worker")
        assert ftray.get(ref, timeout=GET_S) == "kept"


def test_workers_that_a_leaving_one_has_used_stay() -> None:
    """What the child has put lives in the child's worker, which its parent had leased when it left."""

    @ftray.remote
    def puts() -> Any:
        return [ftray.put("kept")]

    @ftray.remote(max_calls=1)
    def passes_on() -> Any:
        return os.getpid(), ftray.get(puts.remote())

    pid, (ref,) = ftray.get(passes_on.remote(), timeout=GET_S)
    wait_for_none(lambda: is_running(pid), what="the parent")
    assert ftray.get(ref, timeout=GET_S) == "kept"


# --- one CPU ---------------------------------------------------------------------------------------------------------


@ftray.remote
def owner(make: Callable[[], Any], *args: Any) -> Any:
    """Leaves something behind in its worker."""
    return os.getpid(), ftray.put("kept"), make(*args)


def test_a_crash_costs_only_what_ran() -> None:
    """The child runs neither in its parent's worker nor in one that owns anything else."""

    @ftray.remote(max_retries=1)
    def crashes_once(mark: str) -> int:
        if not os.path.exists(mark):
            Path(mark).touch()
            crash()
        return os.getpid()

    def submit(mark: str) -> Any:
        return crashes_once.remote(mark)

    folder = ask_raylet("status")["node"]["session_dir"]
    owners = [ftray.get(owner.remote(submit, f"{folder}/mark-{n}"), timeout=GET_S) for n in range(4)]
    pids = {pid for pid, _, _ in owners}
    assert not pids & set(ftray.get([ref for *_, ref in owners], timeout=GET_S))
    with pytest.raises(exceptions.WorkerCrashedError):
        ftray.get(ftray.remote(max_retries=0)(crash).remote(), timeout=GET_S)
    assert ftray.get([kept for _, kept, _ in owners], timeout=GET_S) == ["kept"] * 4


def test_pipelined_tasks_of_other_functions_go_elsewhere() -> None:
    """They wait in the worker when the task before them makes it an owner."""

    @ftray.remote(max_retries=1)
    def crashes(really: bool) -> None:
        if really:
            crash()

    @ftray.remote
    def lends() -> Any:
        time.sleep(0.002)  # so that the second reply is sent before the next task begins
        return [ftray.put("kept")]

    ftray.get([crashes.remote(False), lends.remote()], timeout=GET_S)
    for _ in range(3):
        for function in (crashes, lends):
            function._ftray_info.mean_us = 1.0  # so that they are pipelined
        # The next lease is of a worker that owns nothing.
        wait_for_none(lambda: get_core().submitter.dispatcher.leases, what="leases")
        refs = [lends.remote(), lends.remote(), crashes.remote(True), lends.remote()]
        ftray.wait(refs, num_returns=4, timeout=GET_S)
        assert ftray.get([ftray.get(refs[n])[0] for n in (0, 1, 3)], timeout=GET_S) == ["kept"] * 3


def test_the_crash_of_a_parent_costs_nothing_of_what_its_child_has_made() -> None:
    """The parent's worker still has that of the child leased, which owns what was returned."""

    @ftray.remote
    def puts() -> Any:
        return os.getpid(), ftray.put("kept")

    @ftray.remote(max_retries=1)
    def passes_on(fails: bool) -> Any:
        if fails:
            crash()
        return ftray.get(puts.remote())

    pid, kept = ftray.get(passes_on.remote(False), timeout=GET_S)
    with pytest.raises(exceptions.WorkerCrashedError):
        ftray.get(passes_on.remote(True), timeout=GET_S)
    assert ftray.get(kept, timeout=GET_S) == "kept" and is_running(pid)


def test_what_runs_for_a_parent_that_crashed_is_ended(tmp_path: Path) -> None:
    """Killed, or interrupted if its worker owns what others hold; either way its CPU is free again."""

    @ftray.remote(num_cpus=0)
    class Keeper:
        def keep(self, box: list[Any]) -> None:
            self.box = box

        def read(self) -> Any:
            return ftray.get(self.box[0]) if hasattr(self, "box") else None

    @ftray.remote
    def hangs(keeper: Any, lends: bool, mark: str) -> None:
        if lends:
            ftray.get(keeper.keep.remote([ftray.put("kept")]))
        Path(mark).write_text(str(os.getpid()))
        wait_for_file("/nowhere", 60.0)

    @ftray.remote(max_retries=0)
    def parent(*args: Any) -> None:
        hangs.remote(*args)
        wait_for_text(args[-1])
        crash()

    for lends in (False, True):
        keeper = Keeper.remote()
        mark = tmp_path / str(lends)
        with pytest.raises(exceptions.WorkerCrashedError):
            ftray.get(parent.options(num_cpus=0).remote(keeper, lends, str(mark)), timeout=GET_S)
        assert ftray.get(child.remote(5), timeout=GET_S) == 5
        assert is_running(int(mark.read_text())) == lends
        assert ftray.get(keeper.read.remote(), timeout=GET_S) == ("kept" if lends else None)


@pytest.mark.parametrize("obeys", [True, False])
def test_a_forced_cancellation_interrupts_an_owner_first(obeys: bool, tmp_path: Path) -> None:
    def give(box: list[Any], taker: Any) -> None:
        ftray.get(taker.take.remote(box))

    @ftray.remote(num_cpus=0)
    class Taker:
        def take(self, box: list[Any]) -> None:
            self.box = box

        def read(self) -> Any:
            return ftray.get(self.box[0])

    @ftray.remote(max_retries=0)
    def lends_and_waits(taker: Any, begun: str) -> None:
        give([ftray.put("kept")], taker)
        Path(begun).write_text(str(os.getpid()))
        while True:
            try:
                wait_for_file("/nowhere", 60.0)
            except KeyboardInterrupt:
                if obeys:
                    raise

    taker = Taker.remote()
    ref = lends_and_waits.remote(taker, str(tmp_path / "begun"))
    pid = int(wait_for_text(tmp_path / "begun"))
    ftray.cancel(ref, force=True)
    with pytest.raises(exceptions.TaskCancelledError):
        ftray.get(ref, timeout=GET_S)
    if obeys:
        assert ftray.get(taker.read.remote(), timeout=GET_S) == "kept" and is_running(pid)
    else:
        wait_for_none(lambda: is_running(pid), what="the worker")
        assert ftray.get(taker.read.remote(), timeout=GET_S) == "kept"  # from its successor
