"""A program that ends with unfinished tasks says so in one line."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.clients import head_address
from support.processes import Driver, run_driver, wait_for_text

from ftray.cluster_utils import Cluster

PROGRAM = """
from support.processes import wait_for_file

@ftray.remote(num_cpus=0)
def stuck(*_):
    threading.Event().wait()

@ftray.remote
class Log:
    def write(self, after, path):
        wait_for_file(after)
        with open(path, "a") as file:
            file.write("written")
"""


def test_only_the_calls_that_the_program_still_wants_are_counted() -> None:
    code = """
from ftray.util.queue import Queue
ftray.init(num_cpus=1)
first = stuck.remote()
stuck.remote(first)
log, killed = Log.remote(), Log.remote()
log.write.remote("never", "")
killed.write.remote("never", "")
ftray.kill(killed)
cancelled = stuck.remote()
stuck.remote(cancelled)
ftray.cancel(cancelled)
queue = Queue()
queue.actor.get.remote(None)
"""
    with run_driver(PROGRAM + code) as driver:
        [line] = driver.err.splitlines()
    assert "ends with 3 unfinished tasks (stuck, Log.write)" in line
    assert "ftray.get" in line


@pytest.mark.parametrize(
    "end", ["raise KeyError", "try: raise KeyboardInterrupt\nfinally: ftray.shutdown()", "ftray.cancel_all()"]
)
def test_nothing_is_said_after_an_error_or_a_cancellation(end: str) -> None:
    with Driver(f"{PROGRAM}ftray.init(num_cpus=1)\nstuck.remote()\nsay('submitted')\n{end}") as driver:
        driver.finish()
        assert "submitted" in driver.out
        assert "unfinished" not in driver.err


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["", "ftray://"])
def test_calls_that_a_detached_actor_goes_on_with_are_not_counted(scheme: str, tmp_path: Path) -> None:
    with Cluster(heads=1, nodes=0, head_num_cpus=1) as cluster:
        code = f"""
os.chdir({str(tmp_path)!r})
ftray.init({scheme + head_address(cluster)!r})
log = Log.options(name="log", lifetime="detached").remote()
ftray.get(log.__ftray_ready__.remote())
log.write.remote("ended", "first")
log.write.remote("ended", "second")
stuck.remote()
ftray.shutdown()
"""
        with Driver(PROGRAM + code, cluster.environ) as driver:
            assert driver.finish() == 0
            [line] = driver.err.splitlines()
        assert "ends with 1 unfinished task (stuck)" in line
        (tmp_path / "ended").touch()
        assert wait_for_text(tmp_path / "second") == "written"


def test_what_finished_tasks_and_calls_have_submitted_is_counted() -> None:
    code = """
@ftray.remote
def launch():
    return [stuck.remote(), stuck.remote()]

@ftray.remote
class Caller:
    def call(self, log):
        log.write.remote("never", "")

ftray.init(num_cpus=1)
log, caller = Log.remote(), Caller.remote()
refs = ftray.get([launch.remote(), caller.call.remote(log)])
stuck.remote()
"""
    with run_driver(PROGRAM + code) as driver:
        [line] = driver.err.splitlines()
    assert "ends with 4 unfinished tasks (stuck, Log.write)" in line


def test_a_break_out_of_an_iterator_is_silent() -> None:
    code = """
def first_only(number):
    if number:
        threading.Event().wait()

@ftray.remote(num_cpus=0)
def stream():
    yield 0
    threading.Event().wait()

@ftray.remote
class Member:
    def run(self, number):
        first_only(number)

ftray.init(num_cpus=2)
held = stream.remote()
pool = ftray.util.ActorPool([Member.remote()])
next(held)
next(pool.map(lambda actor, number: actor.run.remote(number), range(3)))
next(ftray.util.map_unordered(Member.remote().run, range(3)))
next(stream.remote())
stream.remote()
"""
    with run_driver(PROGRAM + code) as driver:
        assert driver.err == ""
