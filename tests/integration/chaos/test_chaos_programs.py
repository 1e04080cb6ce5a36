"""`ftray chaos run program.py`: bugs are found and explained, and correct programs raise no alarm."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.processes import ROOT
from support.rerun_programs import DETACHED_TOTAL, LOGGED_CALLS, REPORTING_TASKS, SHUFFLED_ITEMS

from ftray.chaos.record import Run, decode

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def chaos(folder: Path, program: str, *words: str) -> tuple[Run, str]:
    """The report, and what the command has printed."""
    (folder / "job.py").write_text(f"import os, sys, time, ftray\n{program}")
    command = [sys.executable, "-m", "ftray.cli", "chaos", "run", "--seed", "1", "--report", "run.html", *words]
    done = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, env={**os.environ, "PYTHONPATH": str(ROOT)}
    )
    run = decode((folder / "run.json").read_bytes())
    assert done.returncode == run.exit_code and not done.stderr, done.stdout + done.stderr
    return run, done.stdout


def last_line(printed: str) -> str:
    return printed.splitlines()[-1]


TOTAL = """
ftray.init(num_cpus=3, resources={"db": 1})

@ftray.remote(resources={"db": 1}, max_restarts=1, max_task_retries=1, durable="--durable" in sys.argv)
class Total:
    n = 0
    def add(self):
        print("adding")
        self.n += 1
        return self.n

assert ftray.cluster_resources()["CPU"] == 3
begun, total = time.time(), Total.options(name="total", lifetime="detached").remote()
print(ftray.get([total.add.remote() for _ in range(30)])[-1], round(time.time() - begun))
"""


def test_an_actor_that_forgets_its_state_is_found(tmp_path: Path) -> None:
    run, printed = chaos(tmp_path, TOTAL, "job.py")
    assert run.outcome == "failed", printed
    for words in ("results failed", 'instead of "30 ', "was killed after call", "actor Total", "durable=True"):
        assert words in last_line(printed)
    assert "durable=True" in (tmp_path / "run.html").read_text().partition("<h2>")[0]


@pytest.mark.long
def test_its_correction_holds_as_a_module_with_arguments(tmp_path: Path) -> None:
    run, printed = chaos(tmp_path, TOTAL, "-m", "job", "--duration", "1", "--", "--durable")
    assert {check.verdict for check in run.checks} == {"held"}, printed
    assert [fault.target for fault in run.faults if fault.at_ms is not None] == ["actor", "node"]
    assert run.command.endswith("-m job --seed 1 --duration 1 -- --durable")


@pytest.mark.long
def test_a_repeated_append_is_found_in_a_compared_file(tmp_path: Path) -> None:
    program = """
import ray

@ray.remote
def charge(order):
    with open("ledger.txt", "a") as file:
        print("charged", order, file=file)

ray.get([charge.remote(order) for order in range(20)])
"""
    (tmp_path / "ledger.txt").write_text("mine\n")
    _, printed = chaos(tmp_path, program, "job.py", "--compare", "ledger.txt", "--as-ray")
    for words in ('the file ledger.txt repeats "charged', "task charge", "idempotent"):
        assert words in last_line(printed), printed
    assert (tmp_path / "ledger.txt").read_text() == "mine\n"


@pytest.mark.waits
def test_a_hang_shows_stacks_and_what_is_waited_for(tmp_path: Path) -> None:
    program = """
@ftray.remote(durable=True)
class Lock:
    free = True
    @ftray.method(idempotent=True)
    def set(self, free):
        was, self.free = self.free, free
        return was

@ftray.remote
def work(lock):
    while not ftray.get(lock.set.remote(False)):
        time.sleep(0.1)
    ftray.get(lock.set.remote(True))

ftray.get(work.remote(Lock.remote()))
"""
    _, printed = chaos(tmp_path, program, "job.py")
    for words in ("the program hangs", "waits for work at job.py:17", "before it called Lock.set", "task work"):
        assert words in last_line(printed), printed
    assert "job.py:13 work" in printed or "job.py:14 work" in printed


@pytest.mark.long
def test_an_actor_that_cannot_restart_is_killed_and_the_kernel_is_not_blamed(tmp_path: Path) -> None:
    program = """
@ftray.remote
class Model:
    async def predict(self):
        return 1

model = Model.remote()
ftray.get(model.predict.remote())
"""
    _, printed = chaos(tmp_path, program, "job.py")
    assert "ActorDiedError" in last_line(printed) and "Model cannot restart" in last_line(printed), printed
    assert "out-of-memory" not in printed


@pytest.mark.long
def test_a_task_without_retries_is_spared_and_silence_is_not_checked(tmp_path: Path) -> None:
    program = """
@ftray.remote(max_retries=0)
def pay():
    pass

@ftray.remote(max_retries=1)
def rows():
    yield from range(3)

ftray.get(pay.remote())
assert [ftray.get(ref) for ref in rows.remote()] == [0, 1, 2]
"""
    run, printed = chaos(tmp_path, program, "job.py", "--duration", "1")
    assert run.outcome == "held" and all("of rows" in fault.victim for fault in run.faults), printed
    assert "not checked: the death of pay" in last_line(printed)
    assert "not checked: the program prints nothing" in last_line(printed)


@pytest.mark.long
def test_the_checkpoints_of_one_run_do_not_hide_a_bug_from_the_next(tmp_path: Path) -> None:
    program = """
import logging

@ftray.remote(checkpoint=True)
def charge(order):
    with open("ledger.txt", "a") as file:
        print(order, file=file)

open("ledger.txt", "w").close()
ftray.init(num_cpus=1, checkpoint_dir="saved")
ftray.get([charge.remote(order) for order in range(3)])
logging.warning("%d charges", len(open("ledger.txt").readlines()))
"""
    _, printed = chaos(tmp_path, program, "job.py")
    for words in ("the log (stderr) has", 'instead of "WARNING:root:3 charges"', "it writes ledger.txt"):
        assert words in last_line(printed), printed
    assert not (tmp_path / "saved").exists()


def test_a_read_only_method_that_writes_fails_although_the_output_is_the_same(tmp_path: Path) -> None:
    program = """
@ftray.remote(durable=True)
class Cache:
    hits = 0
    @ftray.method(read_only=True)
    def get(self):
        self.hits += 1
        return 7

print(ftray.get(Cache.remote().get.remote()))
"""
    run, printed = chaos(tmp_path, program, "job.py")
    assert run.exit_code == 1 and "Cache.get has read_only=True, but changed self.hits" in last_line(printed), printed


def test_a_restarted_driver_finds_its_detached_actor_and_keyed_calls_hold(tmp_path: Path) -> None:
    run, printed = chaos(tmp_path, DETACHED_TOTAL, "job.py", "--duration", "1", "--", "keyed")
    assert run.outcome == "held", printed
    for words in ("killed and restarted in 2 runs", 'instead of "starting from 0"', "input files have changed"):
        assert words in last_line(printed), printed
    assert "killed and restarted" in (tmp_path / "run.html").read_text()
    assert not (tmp_path / "saved").exists()


@pytest.mark.long
def test_a_restarted_driver_that_adds_again_is_found(tmp_path: Path) -> None:
    program = """
import ftray

ftray.init(num_cpus=1, checkpoint_dir="saved")
for shard in range(4):
    with open("ledger", "a") as ledger:
        print(ftray.get(ftray.remote(checkpoint=True)(lambda shard: shard).remote(shard)), file=ledger)
"""
    _, printed = chaos(tmp_path, program, "job.py", "--compare", "ledger")
    for words in ("the file ledger repeats", "Culprit: the driver", "runs again after a restart", "idempotent"):
        assert words in last_line(printed), printed


@pytest.mark.long
def test_tasks_that_wrote_to_a_lost_durable_actor_run_again_after_a_restart(tmp_path: Path) -> None:
    run, printed = chaos(tmp_path, REPORTING_TASKS, "job.py", "--duration", "1", "--", "durable")
    assert run.outcome == "held" and "killed and restarted in 2 runs" in last_line(printed), printed


@pytest.mark.long
def test_a_replay_that_reads_the_clock_is_found(tmp_path: Path) -> None:
    run, printed = chaos(tmp_path, LOGGED_CALLS, "job.py", "--", "clock")
    assert run.exit_code == 1, printed
    for words in ("Board.take left another value in self.taken than", "Culprit: actor Board", "DurableDict"):
        assert words in last_line(printed), printed


@pytest.mark.long
def test_a_deterministic_replay_holds_and_a_harmless_sampler_is_only_named(tmp_path: Path) -> None:
    _, printed = chaos(tmp_path, LOGGED_CALLS, "job.py", "--duration", "1")
    for words in ("All checks held", "Attempts of sample returned different", "Replays restored the state of Board"):
        assert words in last_line(printed), printed


@pytest.mark.long
def test_a_generator_whose_retry_yields_other_items_is_named(tmp_path: Path) -> None:
    _, printed = chaos(tmp_path, SHUFFLED_ITEMS, "job.py")
    for words in ("Culprit: task deal", "attempts of deal differ", "accept_differences=True"):
        assert words in last_line(printed), printed


@pytest.mark.long
@pytest.mark.parametrize(("name", "outcome"), [("uuid.uuid4()", "failed"), ("run + str(part)", "held")])
def test_part_files_with_random_names_are_counted(tmp_path: Path, name: str, outcome: str) -> None:
    program = """
import os, uuid, ftray

@ftray.remote
def write(part, run):
    with open(f"out/{NAME}.csv", "w") as file:
        print(part, file=file)

os.makedirs("out", exist_ok=True)
run = uuid.uuid4().hex
ftray.get([write.remote(part, run) for part in range(6)])
"""
    run, printed = chaos(tmp_path, program.replace("NAME", name), "job.py", "--compare", "out", "--duration", "1")
    assert run.outcome == outcome, printed
    assert ("has 7 files instead of 6" in printed) == (outcome == "failed"), printed
