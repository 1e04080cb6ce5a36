"""The demo's trace and its killer (ftray/chaos/trace.py, ftray/chaos/demo/killer.py)."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from ftray.chaos.demo.job import GATHERER as CONSTRUCTOR
from ftray.chaos.demo.killer import GATHERER, LEADER, NODE, WORKER, Kill, Killer, due_at, victims
from ftray.chaos.trace import History, TraceReader, clock_ms, traced


def history_of(*lines: tuple[str, str, int, float]) -> History:
    history = History()
    for line in lines:
        history.add(*line)
    return history


def test_a_trace_is_read_back_as_it_grows(tmp_path: Path) -> None:
    path = str(tmp_path / "trace")
    history = History()
    reader = TraceReader(path, history)
    reader.read()
    assert not history.begins
    with traced(path, "count/0/0"):
        reader.read()
        assert history.running() == {os.getpid(): "count/0/0"}
    with pytest.raises(ZeroDivisionError):
        with traced(path, "count/0/1"):
            1 / 0  # noqa: B018
    reader.read()
    assert history.ended == {"count/0/0"}
    assert history.attempts() == 2


def test_half_a_line_waits_for_its_other_half(tmp_path: Path) -> None:
    path = tmp_path / "trace"
    history = History()
    reader = TraceReader(str(path), history)
    path.write_bytes(b"begin a 7 1.5\nend a ")
    reader.read()
    assert history.running() == {7: "a"}
    with path.open("ab") as file:
        file.write(b"7 2.5\n")
    reader.read()
    assert history.ended == {"a"}


def test_what_is_old_is_forgotten_unless_it_still_runs() -> None:
    history = history_of(
        ("begin", "a/constructor", 7, 1.0), ("end", "a/constructor", 7, 1.5), ("begin", "long", 7, 2.0),
        ("begin", "killed", 8, 2.0), ("begin", "just-killed", 9, 6.0),
    )  # fmt: skip
    history.forget(5.0, lambda pid: pid == 7)
    assert history.running() == {7: "long", 9: "just-killed"} and history.begins.keys() == {"long", "just-killed"}
    assert (history.constructor_in(7), history.ended, history.ended_count) == ("a/constructor", set(), 1)


def test_a_task_begun_again_elsewhere_counts_as_repeated_and_as_the_recovery() -> None:
    history = history_of(("begin", "a", 7, 1.0), ("begin", "b", 8, 2.0), ("begin", "a", 8, 12.0), ("end", "a", 8, 13.0))
    assert (history.attempts(), history.repeated(), history.repeated("b")) == (3, 1, 0)
    assert history.interrupted(7) == "a"
    assert history.retried_at("a", after_ms=5.0, killed_pid=7) == 12.0
    assert history.retried_at("a", after_ms=5.0, killed_pid=8) is None
    assert history.retried_at("a", after_ms=12.0, killed_pid=7) is None


def test_a_task_that_had_ended_is_still_the_last_one_of_its_process() -> None:
    history = history_of(("begin", "a", 7, 1.0), ("end", "a", 7, 2.0))
    assert history.running() == {}
    assert history.interrupted(7) == "a"
    assert history.interrupted(9) == ""


def test_each_kind_of_victim_has_its_turn() -> None:
    plan = victims(15)
    assert [number for number, victim in enumerate(plan) if victim == GATHERER] == [3, 8]
    assert [number for number, victim in enumerate(plan) if victim == LEADER] == [1, 6, 11]
    assert [number for number, victim in enumerate(plan) if victim == NODE] == [2, 12]
    assert plan.count(WORKER) == 8 and victims(3) == plan[:3] and victims(0) == []


@pytest.mark.parametrize(("tasks", "kills"), [(50, 6), (250, 31), (250, 1), (20, 20), (20, 100)])
def test_kills_are_spread_over_the_job_and_something_ends_between_any_two(tasks: int, kills: int) -> None:
    for seed in range(50):
        rng = random.Random(seed)
        due = [0]
        for left in range(kills, 0, -1):
            due.append(due_at(rng, due[-1], tasks, left))
        gaps = [after - before for before, after in pairwise(due)]
        assert min(gaps) >= 1
        if kills < tasks:
            assert max(gaps) <= 4 * tasks / (kills + 1) and due[-1] <= tasks


class Scene:
    """A killer with processes to kill."""

    def __init__(self, plan: list[str]) -> None:
        self.history = History()
        self.workers: list[dict[str, Any]] = []
        self.said: list[Kill] = []
        self.recovered: list[Kill] = []
        self.processes: list[subprocess.Popen[bytes]] = []
        self.killer = Killer(
            plan, 10, random.Random(0), self.history, lambda: self.workers, self.said.append, self.recovered.append,
            lambda victim: None,
        )  # fmt: skip
        self.ended = 0
        self.go_on()

    def go_on(self) -> None:
        """As many tasks end as it takes for the next kill to be due."""
        while len(self.history.ended) < self.killer._due:
            self.ended += 1
            self.history.add("begin", f"done/{self.ended}", 999_999, clock_ms())
            self.history.add("end", f"done/{self.ended}", 999_999, clock_ms())

    def start(self, actor_id: str = "") -> int:
        process = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
        self.processes.append(process)
        self.workers.append({"pid": process.pid, "actor_id": actor_id})
        return process.pid

    def dead(self) -> list[int]:
        return [each.pid for each in self.processes if each.poll() is not None]

    def close(self) -> None:
        for process in self.processes:
            process.kill()
            process.communicate()


@pytest.fixture
def scene(request: pytest.FixtureRequest) -> Any:
    made = Scene(request.param)
    yield made
    made.close()


@pytest.mark.parametrize("scene", [[WORKER]], indirect=True)
def test_only_a_worker_of_the_session_that_is_in_a_task_is_killed(scene: Scene) -> None:
    idle = scene.start()
    busy = scene.start()
    actor = scene.start(actor_id="ab")
    scene.killer.step()
    assert scene.said == []
    scene.history.add("begin", "gather/0/0", actor, clock_ms())
    scene.history.add("begin", "foreign", os.getpid(), clock_ms())
    scene.killer.step()
    assert scene.said == []
    scene.history.add("begin", "a", busy, clock_ms())
    scene.killer.step()
    (kill,) = scene.said
    assert (kill.pid, kill.victim, kill.task) == (busy, WORKER, "a")
    scene.processes[1].wait(10)
    assert scene.dead() == [busy]
    scene.killer.step()
    assert scene.recovered == []
    scene.history.add("begin", "a", idle, kill.at_ms + 25.0)
    scene.killer.step()
    assert scene.recovered == [kill]
    assert kill.recovery_ms == pytest.approx(25.0)
    scene.killer.step()
    assert scene.recovered == [kill]


@pytest.mark.parametrize("scene", [[GATHERER]], indirect=True)
def test_the_gatherer_is_killed_once_it_is_there(scene: Scene) -> None:
    scene.start()
    actor = scene.start(actor_id="ab")
    scene.history.add("begin", CONSTRUCTOR, actor, clock_ms())
    scene.killer.step()
    assert scene.said == []
    scene.history.add("end", CONSTRUCTOR, actor, clock_ms())
    scene.killer.step()
    (kill,) = scene.said
    assert (kill.pid, kill.victim) == (actor, GATHERER)
    scene.history.add("begin", CONSTRUCTOR, 999_999, kill.at_ms + 40.0)
    scene.killer.look()
    assert kill.recovery_ms == pytest.approx(40.0)


@pytest.mark.parametrize("scene", [[WORKER, WORKER]], indirect=True)
def test_the_next_kill_waits_for_the_recovery_from_the_last(scene: Scene) -> None:
    first = scene.start()
    second = scene.start()
    scene.history.add("begin", "a", first, clock_ms())
    scene.killer.step()
    scene.history.add("begin", "b", second, clock_ms())
    scene.go_on()
    scene.killer.step()
    assert [kill.pid for kill in scene.said] == [first]
    scene.history.add("begin", "a", 999_998, clock_ms() + 1)
    scene.killer.step()
    assert [kill.pid for kill in scene.said] == [first, second]


@pytest.mark.parametrize("scene", [[WORKER, WORKER]], indirect=True)
def test_a_kill_between_two_tasks_interrupts_nothing_and_holds_up_nothing(scene: Scene) -> None:
    first = scene.start()
    second = scene.start()
    scene.history.add("begin", "a", first, clock_ms())
    scene.killer.step()
    scene.history.add("end", "a", first, clock_ms())
    scene.history.add("begin", "b", second, clock_ms())
    scene.go_on()
    scene.killer.step()
    assert [kill.pid for kill in scene.said] == [first, second]
    assert (scene.said[0].task, scene.said[0].recovery_ms) == ("", None)


@pytest.mark.parametrize("scene", [[WORKER, WORKER]], indirect=True)
def test_the_next_kill_waits_until_something_has_ended(scene: Scene) -> None:
    """However long that takes: on a slow machine tasks would else be killed for ever."""
    first = scene.start()
    second = scene.start()
    scene.history.add("begin", "a", first, clock_ms())
    scene.killer.step()
    scene.history.add("begin", "a", second, clock_ms() + 60_000.0)
    for _ in range(3):
        scene.killer.step()
    assert [kill.pid for kill in scene.recovered] == [first] and len(scene.said) == 1
    scene.go_on()
    scene.killer.step()
    assert [kill.pid for kill in scene.said] == [first, second]


@pytest.mark.parametrize("scene", [[WORKER]], indirect=True)
def test_a_session_that_is_gone_has_no_victims(scene: Scene) -> None:
    scene.history.add("begin", "a", scene.start(), clock_ms())
    scene.workers.clear()
    scene.killer.step()
    assert scene.said == []
    assert scene.dead() == []


def test_the_leader_is_killed_by_who_knows_it_and_waited_for() -> None:
    """None leads at first; then it is killed, and no other before a write has been answered."""
    answers: list[Kill | None] = [None, Kill(LEADER, 9, 0.0, "the control service"), Kill(LEADER, 10, 1.0)]
    said: list[Kill] = []
    history = history_of(*(("end", f"done/{number}", 7, 1.0) for number in range(2)))
    killer = Killer(
        plan=[LEADER, LEADER],
        tasks=2,
        rng=random.Random(1),
        history=history,
        workers=list,
        on_kill=said.append,
        on_recovery=lambda kill: None,
        kill_node=lambda victim: answers.pop(0),
    )
    killer.step()
    assert said == []
    killer.step()
    assert [kill.pid for kill in said] == [9]
    history.add("end", "another", 7, 2.0)
    killer.step()
    assert len(answers) == 1, "the first one has not been recovered from"
    said[0].recovery_ms = 12.0
    killer.step()
    assert [kill.pid for kill in killer.kills] == [9, 10]
