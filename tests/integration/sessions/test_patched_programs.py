"""Programs whose standard library is patched: by gevent, or by a test library that freezes time."""

from __future__ import annotations

import subprocess
import sys

import pytest
from support.processes import environ_without_settings

pytestmark = [pytest.mark.heavy, pytest.mark.cold_starts]

CLOCKS = """
import sys, threading, time
from unittest import mock
import freezegun, time_machine

now_s = time.time()
FREEZERS = {
    "freezegun": lambda: freezegun.freeze_time("2001-02-03"),
    "time-machine": lambda: time_machine.travel(0, tick=False),
    "mock": lambda: mock.patch.multiple(time, time=float, monotonic=float, perf_counter=float),
}
with FREEZERS["freezegun"]():
    import ftray
    from ftray.base import system
    from ftray.util import as_completed
    ftray.init(sys.argv[1])

def check(name, pending):
    from ftray.features.current_core import get_core

    with FREEZERS[name]():
        assert time.time() < 1e9 and system.wall_time() >= now_s
        assert ftray.wait(pending, timeout=0.02) == ([], pending)
        for wait in (ftray.get, as_completed):
            try:
                raise AssertionError(list(wait(pending, timeout=0.02)))
            except TimeoutError:
                pass
        if name == "freezegun":  # The background thread runs timers, also after it has become idle.
            fired = threading.Event()
            runtime = get_core().runtime
            with runtime.lock:
                runtime.reactor.call_later(20 if runtime.is_driver else 2_500, fired.set)
            assert fired.wait(20)

pending = [ftray.remote(lambda: time.sleep(3600)).remote()]
for name in FREEZERS:
    check(name, pending)
    ftray.get(ftray.remote(check).remote(name, pending))
ftray.cancel_all()
"""
GREENLETS = """
import gevent.monkey
gevent.monkey.patch_all()
import multiprocessing, os, signal, subprocess, sys
import gevent
import ftray

@ftray.remote(num_cpus=0)
class Meeting:
    def __init__(self):
        import asyncio
        self.barrier = asyncio.Barrier(20)

    async def meet(self, data):
        await self.barrier.wait()
        return len(data)

def request(size):
    ftray.init(num_cpus=1, object_store_memory=80_000_000, ignore_reinit_error=True)
    meeting = Meeting.options(name="meeting", get_if_exists=True, lifetime="detached").remote()
    return ftray.get(meeting.meet.remote(bytes(size)))

# No call returns unless all greenlets run while the others wait.
sizes = range(0, 400_000, 20_000)
assert [each.get() for each in [gevent.spawn(request, size) for size in sizes]] == list(sizes)

never = ftray.get_actor("meeting").meet.remote(b"")
assert ftray.wait([never], timeout=0.01) == ([], [never])
assert gevent.with_timeout(0.01, ftray.get, never, timeout_value="late") == "late"
try:
    gevent.spawn(os.kill, os.getpid(), signal.SIGINT)
    ftray.get(never)
except KeyboardInterrupt:
    pass
subprocess.run(["true"], check=True)
child = multiprocessing.get_context("fork").Process(target=gevent.sleep, args=(0.01,))
child.start()
child.join()
assert ftray.remote(lambda: 42).remote().future().result() == 42

waiting = gevent.spawn(ftray.wait, [never])
gevent.sleep(0)
ftray.shutdown()
waiting.join()
"""
REAL_THREADS = """
import gevent.monkey
gevent.monkey.patch_all(thread=False)
import sys
import ftray

ftray.init(sys.argv[1])
answer = ftray.remote(lambda: 42)
assert ftray.get(answer.remote()) == answer.remote().future().result() == 42
"""
LATE_PATCH = """
import ftray
answer = ftray.remote(lambda: 42)
import gevent.monkey
gevent.monkey.patch_all()
try:
    answer.remote()
except ftray.exceptions.FtrayError as error:
    print(error)
"""


def run(program, *arguments):
    command = [sys.executable, "-c", program, *arguments]
    done = subprocess.run(
        command, env=environ_without_settings(), capture_output=True, text=True, timeout=50, check=False
    )
    assert done.returncode == 0, done.stderr
    return done


def test_timeouts_hold_in_drivers_and_tasks_while_time_is_frozen(session):
    assert run(CLOCKS, session["address"]).stderr == ""


def test_greenlets_share_a_session_and_wait_side_by_side():
    assert "ftray-loop" not in run(GREENLETS).stderr


def test_a_driver_works_if_gevent_leaves_threads_alone(session):
    assert run(REAL_THREADS, session["address"]).stderr == ""


def test_a_patch_that_comes_too_late_is_explained():
    assert "before `import ftray`" in run(LATE_PATCH).stdout
