"""`ftray.sim.run`, the fixture and `ftray sim run PROGRAM`, on users' programs.

Each simulation takes about a second of CPU time, so the quick tests cover the main path only.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import ftray
import ftray.sim
from ftray.chaos import aiming
from ftray.chaos.aiming import Aim, Site
from ftray.chaos.faults import FaultKind
from ftray.chaos.verdicts.diagnosis import Callee
from ftray.sim.kernel.engine import Simulation
from ftray.sim.user import api

pytest.importorskip("greenlet")

pytestmark = pytest.mark.timeout(300)
heavy = pytest.mark.heavy
slow = pytest.mark.slow
imported_state: list[int] = []


@pytest.fixture(scope="module", autouse=True)
def interpreters() -> Iterator[None]:
    yield
    api.close()


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def script(text: str, name: str = "program.py") -> str:
    Path(name).write_text("import os, sys, time, ftray\n" + textwrap.dedent(text))
    return name


def command(*words: str, stdin: str = "", **environment: str) -> subprocess.CompletedProcess[str]:
    line = [sys.executable, "-m", *words]
    return subprocess.run(line, input=stdin, capture_output=True, text=True, env={**os.environ, **environment})


CHARGES = """
    ftray.init(num_cpus=1)

    @ftray.remote
    def charge(order):
        breakpoint()
        with open("ledger.txt", "a") as file:
            print(order, file=file)

    ftray.get(charge.remote(sys.argv[1]))
    print(len(open("ledger.txt").readlines()), "charged")
"""


# --- plans ------------------------------------------------------------------------------------------------------------


def drawn(seed: int, sites: dict[str, Site], kinds: tuple[FaultKind, ...]) -> tuple[Aim, ...]:
    return aiming.drawn(seed, Simulation(seed).stream, sites, kinds)


def test_plans_reach_a_rare_function_and_each_of_its_writes() -> None:
    sites = {"work": Site("work", Callee("work"), 10_000), "publish": Site("publish", Callee("publish"), 1, writes=3)}
    faults = [fault for seed in range(50) for fault in drawn(seed, sites, aiming.DEFAULT_KINDS)]
    assert {(x.moment, x.step) for x in faults if x.name == "publish"} >= {
        ("ran", 0),
        *(("write", n) for n in (1, 2, 3)),
    }
    assert drawn(7, sites, aiming.DEFAULT_KINDS) == drawn(7, dict(reversed(sites.items())), aiming.DEFAULT_KINDS)
    assert drawn(7, sites, ()) == drawn(7, {}, aiming.DEFAULT_KINDS) == ()


def test_bad_arguments_are_refused_before_any_run() -> None:
    with pytest.raises(ValueError, match=r"no kind of fault 'kill_wroker'.*kill_worker"):
        ftray.sim.run(bool, faults="kill_wroker")
    with pytest.raises(ValueError, match="not both"):
        ftray.sim.run(bool, seed=1, seeds=2)
    with pytest.raises(ValueError, match="one or more"):
        ftray.sim.run(bool, seeds=[])
    with pytest.raises(TypeError, match="plain function"):
        ftray.sim.run(ftray.remote(lambda: 0))


# --- verdicts ---------------------------------------------------------------------------------------------------------


@heavy
def test_a_repeated_write_is_shrunk_told_and_replayed() -> None:
    with pytest.raises(ftray.sim.SimulationFailure) as raised:
        ftray.sim.run(script(CHARGES), args=["a"])
    (failure,) = raised.value.result.failures
    (line,) = failure.story
    assert "died" in line and line.endswith("; `charge` ran again")
    assert "2 charged" in failure.message and "idempotent" in failure.remedy
    assert not Path("ledger.txt").exists()


@slow
def test_the_command_reports_and_its_replay_stops_at_a_breakpoint() -> None:
    done = command("ftray.cli", "sim", "run", script(CHARGES), "--seeds", "0..5", "--json", "--", "a")
    answer = json.loads(done.stdout)
    assert done.returncode == 1 and Path(answer["report"]).exists()
    failure = answer["failed"][0]
    typed = "p 'order ' + order\n!time.time(), os.urandom(9), open('notes', 'w').close()\nnext\ncontinue\n"
    again = command("ftray.cli", *failure["replay"].split()[1:], stdin=typed)
    assert again.returncode == 1 and "'order a'" in again.stdout and f"trace {failure['trace']}" in again.stdout


@slow
def test_the_breakpoints_of_an_outer_pdb_stop_in_tasks() -> None:
    path = script(CHARGES.replace("breakpoint()", "pass"))
    pdb = ["pdb", "-c", f"break {os.path.abspath(path)}:8", "-c", "continue", "-m", "ftray.cli"]
    words = ["sim", "run", path, "--seed", "0", "--only", "none", "--", "a"]
    done = command(*pdb, *words, stdin="p 'order ' + order\ncontinue\n")
    assert "'order a'" in done.stdout and "1 charged" in done.stdout


@slow
def test_the_fixture_explains_assertions_and_names_its_replay() -> None:
    script(
        """
        @ftray.remote(max_restarts=-1, max_task_retries=-1)
        class Total:
            n = 0
            def add(self):
                self.n += 1
                return self.n

        def test_total(ftray_sim):
            def program():
                total = Total.remote()
                assert ftray.get([total.add.remote() for _ in range(3)])[-1] == 3
            ftray_sim.run(program)
        """,
        "test_total.py",
    )
    done = command("pytest", "-q", "--import-mode=importlib", "test_total.py")
    assert done.returncode == 1 and "`Total` restarted from `__init__`" in done.stdout
    assert "== 3" in done.stdout and "durable=True" in done.stdout
    replay = next(line for line in done.stdout.splitlines() if "Replay: " in line).partition("Replay: ")[2]
    again = command(*replay.split(), PYTHONHASHSEED="77")
    assert again.returncode == 1 and replay in again.stdout


@slow
def test_a_torn_file_is_found_between_its_writes() -> None:
    path = script("""
        @ftray.remote
        def save():
            if not os.path.exists("out/result"):
                os.makedirs("out", exist_ok=True)
                with open("out/result", "w") as file:
                    file.write("all of it")
        ftray.get(save.remote())
    """)
    with pytest.raises(ftray.sim.SimulationFailure) as raised:
        ftray.sim.run(path, seeds=12, compare="out")
    assert "after it had opened out/result and before it wrote to it" in raised.value.result.story[0]


@slow
@pytest.mark.parametrize("faults", [None, pytest.param("all", marks=pytest.mark.long)])
def test_a_correct_program_with_timings_order_and_tight_limits_raises_no_alarm(faults: str | None) -> None:
    path = script("""
        import fcntl, random, sqlite3
        @ftray.remote(durable=True)
        class Total:
            def __init__(self): self.seen = {}
            def add(self, key, value): self.seen[key] = value
            def total(self): return sum(self.seen.values())
        @ftray.remote(max_retries=1)
        def work(key, total):
            with open("lock", "a") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                time.sleep(random.random())
            db = sqlite3.connect("db")
            db.execute("insert or replace into t values (?)", (key,))
            time.sleep(0.1)
            db.commit()
            ftray.get(total.add.remote(key, key))
            return key, bytes(200_000)
        @ftray.remote(max_retries=0)
        def once():
            time.sleep(30)
        sqlite3.connect("db").execute("create table t (key primary key)")
        began, total = time.time(), Total.remote()
        left, spared = [work.remote(key, total) for key in range(4)], once.remote()
        while left:
            (done,), left = ftray.wait(left)
            print("done", ftray.get(done)[0])
        ftray.get(spared)
        rows = sqlite3.connect("db").execute("select count(*) from t").fetchone()
        print("total", ftray.get(total.total.remote()), rows)
        print(f"took {time.time() - began:.1f} s")
    """)
    result = ftray.sim.run(path, seeds=16, faults=faults)
    assert "total 6 (4,)" in result.output and "`once`, which has max_retries=0" in str(result)


@slow
def test_a_hang_shows_what_is_waited_for_and_the_stacks() -> None:
    path = script("""
        import asyncio
        @ftray.remote(max_restarts=-1, max_task_retries=-1)
        class Gate:
            def __init__(self): self.opened = asyncio.Event()
            async def open(self): self.opened.set()
            async def enter(self): await self.opened.wait()
        gate = Gate.remote()
        ftray.get(gate.open.remote())
        ftray.get(gate.enter.remote())
    """)
    (failure,) = ftray.sim.run(path, seeds=4, check=False).failures[:1]
    assert failure.kind == "hang" and "program.py:11 for Gate.enter" in failure.message
    assert any("await self.opened.wait()" in line for line in failure.details)


@slow
def test_a_busy_loop_is_stopped_and_shown() -> None:
    path = script("""
        @ftray.remote
        def spin():
            while True: pass
        ftray.get(spin.remote())
    """)
    with pytest.raises(ftray.sim.SimulationFailure, match=r"(?s)`spin` appears to compute forever.*while True"):
        ftray.sim.run(path, cpu_seconds=2)


# --- what is simulated ------------------------------------------------------------------------------------------------


def count_in_module() -> int:
    imported_state.append(0)
    return len(imported_state)


def use_the_system() -> dict[str, Any]:
    import asyncio
    import datetime
    import random
    import secrets
    import tempfile
    import threading
    import uuid
    from time import monotonic, sleep

    @ftray.remote(max_restarts=1, max_task_retries=1)
    class Process:
        async def state(self, exits: bool = False) -> tuple[int, float]:
            if exits and not ftray.get_runtime_context().was_current_actor_reconstructed:
                os._exit(1)
            random.seed(1)
            await asyncio.sleep(3600)
            return count_in_module(), random.random()

    began = monotonic()
    one = Process.remote()
    other = Process.remote()
    states = ftray.get([one.state.remote(), other.state.remote()])
    states += [ftray.get(one.state.remote()), ftray.get(one.state.remote(exits=True))]
    timer = threading.Timer(86_400, (event := threading.Event()).set)
    timer.start()
    event.wait()
    sleep(10)
    drawn = [random.random(), uuid.uuid4(), secrets.token_hex(), tempfile.mkdtemp(), os.urandom(8)]
    return {
        "states": states, "here": count_in_module(), "seconds": round(monotonic() - began), "drawn": drawn,
        "same": (datetime.datetime.now(), os.getpid(), list(set("abcdefgh"))), "files": os.listdir(),
    }  # fmt: skip


@heavy
def test_time_and_randomness_are_virtual_and_each_process_has_its_own_modules() -> None:
    import random

    first, again, other = (ftray.sim.run(use_the_system, seed, "none").value for seed in (1, 1, 2))
    assert first == again and all(x != y for x, y in zip(first["drawn"], other["drawn"]))
    assert first["states"] == [(count, random.Random(1).random()) for count in (1, 1, 2, 1)]
    assert (first["here"], first["seconds"], first["files"]) == (1, 3 * 3600 + 86_410, [])


@slow
@pytest.mark.parametrize(
    ("call", "name"),
    [
        ("import socket; socket.socket()", "socket.socket"),
        ("import subprocess; subprocess.run(['true'])", r"subprocess.run \(through subprocess.Popen\)"),
        ("os.system('true')", "os.system"),
        ("os.fork()", "os.fork"),
        ("import multiprocessing; multiprocessing.Process(target=int).start()", "multiprocessing.Process.start"),
    ],
)
def test_a_call_that_cannot_be_simulated_is_named_even_if_its_error_is_swallowed(call: str, name: str) -> None:
    path = script(f"""
        @ftray.remote
        def task():
            try:
                {call}
            except BaseException:
                pass
        ftray.get(task.remote())
    """)
    with pytest.raises(ftray.sim.SimulationError, match=rf"(?s)^{name} cannot be simulated.*program.py:6, in task"):
        ftray.sim.run(path)


@slow
def test_lost_determinism_is_reported(tmp_path: Path) -> None:
    path = script(f"""
        with open({str(tmp_path / "outside")!r}, "a") as file:
            file.write("x")
            print(file.tell())
    """)
    result = ftray.sim.run(path, seeds=2)
    assert re.search(r"(?s)determinism undecided.*All runs share .*outside", str(result))
    assert "not checked: that a failure would replay" in result.report.headline


@slow
def test_a_read_only_method_that_writes_and_state_outside_an_instance_are_named() -> None:
    path = script("""
        import logging
        from concurrent.futures import ThreadPoolExecutor, as_completed
        NUMBERS = list(range(9))
        @ftray.remote(durable=True)
        class Desk:
            def __init__(self): self.tickets, self.reads = set(), 0
            def open(self): self.tickets.add(NUMBERS.pop())
            @ftray.method(read_only=True)
            def count(self):
                self.reads += 1
                return len(self.tickets)
        desk = Desk.remote()
        with ThreadPoolExecutor(2) as pool:
            list(as_completed([pool.submit(lambda: ftray.get(desk.open.remote())) for _ in range(4)]))
        logging.warning("%d tickets", ftray.get(desk.count.remote()))
    """)
    result = ftray.sim.run(path, seeds=4, check=False)
    checks = {check.name: check.verdict for check in result.report.checks}
    assert checks == {"results": "failed", "read-only": "failed", "determinism": "held"}
    assert "Desk.count has read_only=True, but changed self.reads" in result.report.headline
    failure = result.failures[0]
    assert "the log (stderr)" in failure.message and "the global NUMBERS, which is state outside" in failure.remedy
    assert "idempotent" not in failure.remedy


@slow
def test_runs_start_from_the_checkpoints_of_a_url_and_leave_them_alone(tmp_path: Path) -> None:
    pytest.importorskip("fsspec")
    path = script("""
        @ftray.remote(checkpoint=True)
        def square(number):
            print("computing", number)
            return number**2
        ftray.init(num_cpus=1, checkpoint_dir=sys.argv[2])
        print(ftray.get([square.remote(number) for number in range(int(sys.argv[1]))]))
    """)
    assert command("program", "2", ".saved").returncode == 0
    before = {each: each.read_bytes() for each in Path(".saved").iterdir()}
    for location in (".saved", f"local://{tmp_path}/.saved"):
        result = ftray.sim.run(path, 0, "none", args=[3, location])
        assert re.findall(r"computing \d", result.output) == ["computing 2"]
        assert f"the checkpoint directory {location} had their results" in result.report.headline
    assert {each: each.read_bytes() for each in Path(".saved").iterdir()} == before


@slow
def test_an_exception_in_a_hook_is_not_the_programs_even_if_it_is_caught() -> None:
    path = script("""
        from ftray.chaos.evidence.recorder import Recorder
        Recorder.add = None
        try:
            open("file", "w")
        except Exception:
            pass
    """)
    with pytest.raises(ftray.sim.SimulationError, match=r"(?s)^internal error in the harness.*TypeError"):
        ftray.sim.run(path)


@slow
def test_inputs_are_readable_and_stay_as_they_are() -> None:
    Path("many").mkdir()
    for number in range(300):
        Path(f"many/{number}").write_text("linked")
    Path("small.txt").write_text("copied")
    Path("old.log").write_text("of an earlier run\n")
    path = script("""
        import shutil
        assert sum(len(files) for _, _, files in os.walk(".")) >= 301
        for name in ("small.txt", "many/299"):
            before = open(name).read()
            open(name, "a").write("!")
            print(before, open(name).read())
        shutil.rmtree("many")
        open("old.log", "a").write("new")
        print(open("old.log").read())
    """)
    assert ftray.sim.run(path, 0, "none").output == "copied copied!\nlinked linked!\nnew\n"
    assert (Path("small.txt").read_text(), Path("many/299").read_text()) == ("copied", "linked")
    assert len(os.listdir("many")) == 300


@slow
def test_init_gives_the_resources_and_a_second_one_a_new_cluster() -> None:
    path = script("""
        @ftray.remote(num_gpus=1)
        def variables():
            return os.environ.get("COLOUR"), os.environ["CUDA_VISIBLE_DEVICES"]
        @ftray.remote
        class Kept: pass
        for cpus in (3, 1):
            ftray.init(num_cpus=cpus, num_gpus=1, runtime_env={"env_vars": {"COLOUR": "red"}, "working_dir": "."})
            Kept.options(name="kept", namespace="n", lifetime="detached").remote()
            print(ftray.cluster_resources()["CPU"], *ftray.get(variables.remote()), os.environ.get("COLOUR"))
            ftray.shutdown()
    """)
    assert ftray.sim.run(path, 0, "none").output == "3.0 red 0 None\n1.0 red 0 None\n"


# --- losses of nodes --------------------------------------------------------------------------------------------------


@slow
def test_two_nodes_are_not_lost_together() -> None:
    path = script("""
        @ftray.remote(durable=True)
        class Total:
            n = 0
            def add(self): self.n += 1
            def all(self): return self.n
        total = Total.remote()
        ftray.get([total.add.remote() for _ in range(30)])
        print(ftray.get(total.all.remote()))
    """)
    assert ftray.sim.run(path, seeds=16, faults="kill_node").ok


@slow
@pytest.mark.long
def test_without_shrinking_no_single_fault_is_blamed() -> None:
    path = script("""
        import uuid
        @ftray.remote(durable=True)
        class Account:
            total = 0
            def deposit(self, key): self.total += 1; return self.total
            def send(self, other): return ftray.get(other.deposit.remote(uuid.uuid4().hex))
        one, other = Account.remote(), Account.remote()
        print([ftray.get(one.send.remote(other)) for _ in range(4)])
    """)
    options = ("--seeds", "0..3", "--fail-fast", "--jobs", "1", "--no-shrink", "--json")
    done = command("ftray.cli", "sim", "run", path, *options)
    diagnosis = json.loads(done.stdout)["diagnosis"]
    assert "or another of the run's" in diagnosis["fault"]


@slow
def test_a_reconstructed_task_is_the_culprit() -> None:
    path = script("""
        import random
        @ftray.remote
        def shuffle(): return random.sample(range(60_000), 60_000)
        @ftray.remote
        def fold(rows, number): return rows[number::3]
        rows = shuffle.remote()
        print(len({row for number in range(3) for row in ftray.get(fold.remote(rows, number))}))
    """)
    with pytest.raises(ftray.sim.SimulationFailure) as raised:
        ftray.sim.run(path, faults="kill_node")
    (failure,) = raised.value.result.failures
    assert failure.culprit == "task shuffle" and "`shuffle` ran again to reconstruct" in failure.story[0]


@heavy
def test_all_spot_nodes_die_at_once_and_a_task_goes_on_from_its_progress() -> None:
    def program() -> None:
        @ftray.remote
        def count() -> int:
            for number in range(ftray.load_progress(0), 3):
                ftray.save_progress(number + 1)
            return ftray.load_progress()

        assert ftray.get(count.remote()) == 3
        assert sum(node["Labels"].get("ray.io/market-type") == "spot" for node in ftray.nodes()) >= 3

    result = ftray.sim.run(program, seed=0, faults="kill_nodes", nodes=3)
    assert "3 of 3 spot nodes at once died" in result.faults[0]
