"""`ftray chaos run` on real clusters: its verdicts, and that the machine is clean after each end."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from pathlib import Path

import pytest
from support.processes import MARK, ROOT, is_running, kill_marked, marked, wait_for_none, wait_until

from chaos.harness.program import DriverSpec, Program
from ftray.chaos.record import Run, decode
from ftray.raylet.session import signals

SMALL = """
duration_s = 0.5
[cluster]
heads = 1
nodes = 1
cpus = 2
"""
KILL = """
[[fault]]
kind = "kill"
target = "worker"
at_s = [0.1]
"""


class Chaos:
    """`ftray chaos run` in a process of its own, with a suite of the test."""

    def __init__(self, folder: Path, suite: str) -> None:
        self.mark = uuid.uuid4().hex
        self.report = folder / "report.json"
        self.out = folder / "out"
        (folder / "suite.toml").write_text(suite)
        # A user's own module in the working directory must not break the command, its drivers or its workers.
        (folder / "chaos.py").write_text("raise SystemExit('imported the chaos.py of the user')")
        with self.out.open("wb") as out:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "ftray.cli", "chaos", "run", folder / "suite.toml", "--report", self.report],
                stdin=subprocess.DEVNULL, stdout=out, stderr=out, cwd=folder,
                env={**os.environ, MARK: self.mark, "PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1"},
            )  # fmt: skip

    def finish(self) -> int:
        code = self.process.wait(50)
        wait_for_none(lambda: marked(self.mark), 5.0, "processes of the run")
        return code

    def told(self) -> Run:
        return decode(self.report.read_bytes())

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        kill_marked(self.mark)


@pytest.fixture
def chaos(tmp_path: Path) -> Iterator[Callable[[str], Chaos]]:
    started: list[Chaos] = []

    def start(suite: str) -> Chaos:
        started.append(Chaos(tmp_path, suite))
        return started[-1]

    yield start
    for each in started:
        each.close()


@pytest.mark.slow
def test_a_worker_is_killed_and_all_checks_hold(chaos: Callable[[str], Chaos]) -> None:
    run = chaos(SMALL + '[workload]\nname = "tree"\n' + KILL)
    assert run.finish() == 0, run.out.read_text()
    told = run.told()
    (fault,) = told.faults
    assert fault.at_ms is not None and len(fault.pids) == 1 and "worker" in fault.victim
    assert [phase.name for phase in told.phases] == ["start", "calibrate", "faults", "converge", "check"]
    assert {check.name for check in told.checks} >= {"faults", "results", "writes", "deaths", "leaks", "processes"}
    assert {check.verdict for check in told.checks if check.name != "recovery"} == {"held"}
    assert told.samples[-1].tasks > 0 and told.samples[-1].writes > 0


@pytest.mark.slow
@pytest.mark.parametrize(("rounds", "code"), [(0, 2), (1, 1)])
def test_a_program_that_fails_by_itself_is_told_from_one_that_faults_have_hurt(
    chaos: Callable[[str], Chaos], tmp_path: Path, rounds: int, code: int
) -> None:
    """It prints a number, and its check takes only those that are small enough."""
    (tmp_path / "program.py").write_text(f"open({str(tmp_path / 'runs')!r}, 'a').write('x'); print('hello')")
    (tmp_path / "check.py").write_text(
        f"assert input() == 'hello'; runs = len(open({str(tmp_path / 'runs')!r}).read()); assert runs <= {rounds}, runs"
    )
    run = chaos(SMALL + '[workload]\nscript = "program.py"\ncheck = "check.py"\n')
    assert run.finish() == code, run.out.read_text()
    told = run.told()
    if code == 2:
        assert told.error.startswith("the workload fails without any fault: check.py ended with exit code 1")
        assert [phase.name for phase in told.phases] == ["start", "calibrate"]
    else:
        (failed,) = [check for check in told.checks if check.verdict == "failed"]
        assert failed.name == "results" and any("AssertionError: 2" in line for line in failed.details)


@pytest.mark.slow
def test_a_program_runs_on_the_cluster_as_it_is_written(chaos: Callable[[str], Chaos], tmp_path: Path) -> None:
    """It asks for a node of its own, has actors alone, and imports what lies beside it."""
    (tmp_path / "beside.py").write_text("SECONDS = 0.5")
    (tmp_path / "program.py").write_text("""
import sys, time, beside, ftray
ftray.init(num_cpus=7)

@ftray.remote(max_restarts=-1, max_task_retries=-1)
class Sleeper:
    def sleep(self):
        time.sleep(beside.SECONDS)

assert (__name__, sys.argv, ftray.cluster_resources()["CPU"]) == ("__main__", [__file__, "x"], 2)
ftray.get(Sleeper.remote().sleep.remote())
""")
    faults = KILL.replace("worker", "process") + '[[fault]]\nkind = "delay"\ntarget = "leader"\n'
    run = chaos(SMALL + '[workload]\nscript = "program.py"\narguments = ["x"]\n' + faults)
    assert run.finish() == 0, run.out.read_text()
    assert any("not by a network" in note for note in run.told().notes)


@pytest.mark.slow
def test_tasks_of_a_program_get_what_they_need_and_are_timed(chaos: Callable[[str], Chaos], tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text("""
import os, time, ftray
work = ftray.remote(num_gpus=0.5, resources={"disk": 1}, max_retries=-1)(lambda: time.sleep(0.3))
ftray.get([work.remote() for _ in range(8)])
if not os.path.exists(__file__ + ".once"):  # what times tasks must not keep them from being cancelled
    waits = ftray.remote(lambda path: (open(path, "w").close(), time.sleep(1000))).remote(__file__ + ".once")
    while not os.path.exists(__file__ + ".once"):
        time.sleep(0.01)
    ftray.cancel(waits)
    assert ftray.wait([waits], timeout=20)[0]
""")
    cluster = SMALL.replace("0.5", "2") + "gpus = 1\nresources = {disk = 2}\n"
    run = chaos(cluster + '[workload]\nscript = "program.py"\n' + KILL.replace("at_s = [0.1]", "every_s = 0.25"))
    assert run.finish() == 0, run.out.read_text()
    assert any(fault.recovery.startswith("task/") for fault in run.told().faults)


@pytest.mark.slow
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_ctrl_c_ends_it_with_3_and_leaves_nothing(chaos: Callable[[str], Chaos], signum: int) -> None:
    run = chaos(SMALL.replace("0.5", "60") + '[[fault]]\nkind = "freeze"\ntarget = "worker"\nat_s = [0]\nfor_s = 50\n')
    wait_until(lambda: "freeze worker" in run.out.read_text() or run.process.poll() is not None, 40.0, "the fault")
    run.process.send_signal(signum)
    assert run.finish() == 3, run.out.read_text()
    assert "Traceback" not in run.out.read_text()
    assert run.told().outcome == "interrupted"


@pytest.mark.slow
def test_a_harness_that_is_killed_leaves_no_processes_and_no_network(chaos: Callable[[str], Chaos]) -> None:
    suite = SMALL.replace("0.5", "60").replace("nodes = 1", "nodes = 2")
    run = chaos(suite + '[[fault]]\nkind = "cut"\ntarget = "node"\nat_s = [0]\nfor_s = 50\n')
    wait_until(lambda: "cut node" in run.out.read_text() or run.process.poll() is not None, 40.0, "the fault")
    spaces = {os.readlink(f"/proc/{pid}/ns/net") for pid in marked(run.mark)}
    run.process.kill()
    run.finish()
    left = spaces - {os.readlink("/proc/self/ns/net")}
    # With its last process a network is gone, since nothing of it has a name.
    wait_for_none(lambda: [pid for pid in os.listdir("/proc") if pid.isdigit() and network_of(pid) in left], 5.0)


def network_of(pid: str) -> str:
    try:
        return os.readlink(f"/proc/{pid}/ns/net")
    except OSError:
        return ""


@pytest.mark.alone  # each session that starts sweeps
def test_what_a_killed_run_had_stopped_is_ended_by_the_next_and_nothing_else() -> None:
    """The run stops a process, and is killed. Another process has the id that the list says, but began later."""
    code = """
import json, os, subprocess, sys, time
from ftray.raylet.session import signals
from ftray.raylet.session import scratch
folder = scratch.make()
one, other = (subprocess.Popen(["sleep", "60"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) for _ in range(2))
signals.stop(one.pid, folder)
with open(os.path.join(folder, signals.STOPPED), "a") as file:
    print(json.dumps({"pid": other.pid, "start_ticks": 1}), file=file)
    print('{"pid":', end="", file=file)
print(folder, one.pid, other.pid, flush=True)
os.kill(os.getpid(), 9)
"""
    run = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, env={**os.environ, "PYTHONPATH": str(ROOT)}
    )
    folder, stopped, other = run.stdout.split()
    try:
        assert Path(folder, signals.STOPPED).exists()
        assert int(stopped) in signals.sweep()
        wait_until(lambda: not is_running(int(stopped)), 5.0)
        assert is_running(int(other))
        assert int(stopped) not in signals.sweep()
    finally:
        os.kill(int(other), signal.SIGKILL)


def test_no_thread_of_a_process_runs_once_it_is_frozen(tmp_path: Path) -> None:
    code = """
import threading, time
for _ in range(20):
    threading.Thread(target=time.sleep, args=(60,)).start()
print(flush=True)
"""
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as process:
        try:
            os.sched_setscheduler(process.pid, os.SCHED_BATCH, os.sched_param(0))  # woken, it waits its turn
            process.stdout.readline()
            for _ in range(20):
                assert not signals.is_stopped(process.pid)
                assert signals.stop(process.pid, str(tmp_path))
                assert signals.is_stopped(process.pid)
                signals.resume(process.pid)
        finally:
            process.kill()


def test_only_processes_below_the_given_ones_are_hit() -> None:
    with subprocess.Popen(["sleep", "60"]) as process:
        assert not signals.kill(process.pid, below=[1 << 22])
        assert is_running(process.pid)
        assert signals.kill(process.pid, below=[os.getpid()])
    assert process.returncode == -signal.SIGKILL
    assert not signals.kill(process.pid)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["wrokers"], "did you mean 'workers'?"),
        (["workers", "--duration", "nan"], "not a finite number of seconds"),
        (["workers", "--duration", "0"], "0 is not in the range"),
        (["sort", "--size", "8"], "with a unit"),
        (["workers", "--size", "8GB"], "has a fixed size"),
        (["nowhere.toml"], "No such file"),
        (["workers", "--report", "/nowhere/at/all.json"], "--report"),
        (["workers", "--against", " "], "it is empty"),
    ],
)
def test_a_wrong_command_line_is_refused_before_anything_starts(arguments: list[str], words: str) -> None:
    from click.testing import CliRunner

    from ftray.cli.chaos import command

    result = CliRunner().invoke(command, ["run", *arguments])
    assert result.exit_code == 2 and words in result.output, result.output


def test_a_run_goes_on_when_nobody_reads_what_it_says(tmp_path: Path) -> None:
    """As in `ftray chaos run ... | head`. The run itself is left out."""
    code = """
from ftray.chaos.engine import Engine
from ftray.cli.chaos import command

def go(engine):
    engine._note("one")
    engine._note("two")
    engine.run.outcome = "held"
    return engine.run

Engine.go = go
command(["run", "workers", "--report", "run.html"])
"""
    reader, writer = os.pipe()
    os.close(reader)
    done = subprocess.run(
        [sys.executable, "-c", code], stdout=writer, stderr=subprocess.PIPE, cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )  # fmt: skip
    os.close(writer)
    assert (done.returncode, done.stderr) == (0, b"")
    assert decode((tmp_path / "run.json").read_bytes()).notes == ["one", "two"]


@pytest.mark.slow
def test_histories_of_durable_actors_are_linearizable_under_kills_and_a_partition(
    chaos: Callable[[str], Chaos],
) -> None:
    faults = [("kill", "actor", 0.2, ""), ("kill", "node", 2, ""), ("cut", "node", 6, "for_s = 2")]
    suite = 'duration_s = 8\n[cluster]\nheads = 1\nnodes = 3\n[workload]\nname = "durable"\n'
    for kind, target, at_s, lasting in faults:
        suite += f'[[fault]]\nkind = "{kind}"\ntarget = "{target}"\nat_s = [{at_s}]\n{lasting}\n'
    run = chaos(suite)
    assert run.finish() == 0, run.out.read_text()
    verdicts = {check.name: check.verdict for check in run.told().checks}
    assert [verdicts[name] for name in ("faults", "linearizable", "exactly-once", "leaks")] == ["held"] * 4


def test_a_driver_that_leaves_exits_cleanly(tmp_path: Path) -> None:
    spec = DriverSpec("tree", 0, 0, str(tmp_path / "trace"), str(tmp_path), [])
    with closing(Program(spec, {}, str(tmp_path / "log"), nullcontext())) as driver:
        driver.finish(1)
        wait_until(lambda: driver.read_events() or driver.is_idle or driver.problem, 40)
        driver.leave(20)
        assert (driver.problem, driver.process.returncode) == (None, 0), driver.log_tail()
