"""A failure is reported once if nobody reads it, and not if it was read or intended."""

from __future__ import annotations

import logging
import os
import re
import signal
import time

import pytest
from support.simulation import simulated

import ftray
from ftray.base import system
from ftray.exceptions import FtrayError, OwnerDiedError
from ftray.features.current_core import get_core
from ftray.util.placement_group import placement_group, remove_placement_group


@ftray.remote
def fail(after_s=0):
    time.sleep(after_s)
    raise OSError("not saved")


@ftray.remote(max_retries=1)
def crash():
    system.kill(system.getpid(), signal.SIGKILL)


@ftray.remote
def produce():
    yield 1
    raise OSError("no second item")


@ftray.remote
def call(function, *args):
    return function(*args)


@ftray.remote
class Writer:
    def __init__(self, divisor=1):
        self.share = 1 / divisor

    def call(self, function, *args):
        return function(*args)


def read(refs):
    with pytest.raises(FtrayError):
        ftray.get(refs)


def fail_at_first():
    return 1 / ftray.get_runtime_context().get_attempt_number()


class Reported(logging.Handler):
    """Collects the reports of all simulated processes."""

    def __init__(self):
        super().__init__()
        self.names = []
        logging.getLogger("ftray").addHandler(self)

    def emit(self, record):
        self.names += re.findall(r"^Unhandled error in ([^,]+),", record.getMessage())

    def take(self):
        time.sleep(4)  # virtual time, in which tasks end and dropped references are noticed
        names = sorted(self.names)
        self.names.clear()
        return names


@simulated()
def test_each_unread_failure_is_reported_once(cluster):
    reported = Reported()
    fail.options(name="dropped").remote()
    ftray.wait([fail.options(name="waited").remote()])
    fail.options(name="three", num_returns=3).remote()
    fail.options(name="none", num_returns=0).remote()
    call.remote(str, call.remote(str, crash.remote()))
    assert reported.take() == ["crash", "dropped", "none", "three", "waited"]
    list(produce.remote())
    ftray.get(produce.options(name="dynamic", num_returns="dynamic").remote())
    Writer.remote(0).call.remote(int)
    ftray.get(call.remote(lambda: fail.options(name="nested").remote() and None))
    assert reported.take() == ["Writer.call", "dynamic", "nested", "produce"]
    held = [fail.options(name="held").remote(), Writer.remote(0), Writer.remote(fail.options(name="argument").remote())]
    assert reported.take() == []
    held.clear()
    assert reported.take() == ["Writer.__init__", "argument", "held"]
    Writer.options(name="detached", lifetime="detached").remote(0)
    assert reported.take() == ["Writer.__init__"]
    for _ in range(20):
        fail.remote()
    assert reported.take() == ["fail", "fail repeated 19 times (20 in all)"]
    assert not get_core().objects.unread.held


@simulated()
def test_an_error_that_is_read_is_not_reported(cluster):
    reported = Reported()
    read([fail.remote(), fail.remote(), fail.remote(1)])
    read(fail.options(num_returns=3).remote()[1])
    read(call.remote(str, call.remote(str, crash.remote())))
    read(list(produce.remote()))
    read(produce.remote().completed())
    read(list(ftray.get(produce.options(num_returns="dynamic").remote())))
    read(Writer.remote(0).call.remote(int))
    read(Writer.remote(fail.remote()).call.remote(int))
    ftray.get(call.remote(read, [fail.remote()]))
    read(ftray.get(call.remote(lambda: [fail.remote()])))
    ftray.get(call.options(retry_exceptions=True).remote(fail_at_first))
    assert reported.take() == []


@simulated()
def test_an_intended_failure_is_not_reported(cluster):
    reported = Reported()
    group = placement_group([{"CPU": 1}])
    actors = [Writer.remote(), Writer.options(max_restarts=1).remote(), Writer.options(placement_group=group).remote()]
    for actor in actors * 2:
        call.remote(str, actor.call.remote(time.sleep, 3))
    cancelled = [fail.remote(), fail.remote(100)]
    call.remote(str, cancelled[1])
    Writer.remote().call.remote(ftray.actor.exit_actor)
    time.sleep(2)
    ftray.kill(actors[0])
    ftray.kill(actors[1], no_restart=False)
    remove_placement_group(group)
    while cancelled:
        ftray.cancel(cancelled.pop())
    assert reported.take() == []


@simulated()
def test_rays_variable_turns_the_reports_off(cluster):
    reported = Reported()
    os.environ["RAY_IGNORE_UNHANDLED_ERRORS"] = "1"
    fail.remote()
    assert reported.take() == []


@simulated()
def test_a_constructors_error_is_reported_whenever_the_handle_is_dropped(cluster, tmp_path):
    def construct(self, name):
        (tmp_path / f"{name} began").touch()
        time.sleep(0.005)
        (tmp_path / f"{name}.__init__").touch()
        raise OSError("no database")

    reported = Reported()
    for step in range(16):
        name = f"Actor{step}"
        actor = ftray.remote(type(name, (), {"__init__": construct})).remote(name)
        while not (tmp_path / f"{name} began").exists():
            time.sleep(0.0005)
        time.sleep(step * 0.0005)
        del actor
        ftray.put(0)  # Any call releases the dropped handle.
    assert reported.take() == sorted(path.name for path in tmp_path.glob("*.__init__")) != []


@simulated(seeds=range(3))
def test_a_dropped_actor_that_misses_its_released_argument_is_not_reported(cluster):
    @ftray.remote
    class Model:
        def __init__(self, weights):
            self.size = len(weights)

    reported = Reported()
    for number in range(10):
        Model.options(name=f"model {number}").remote(ftray.put(bytes(300_000)))
    ftray.put(0)  # Any call releases the dropped handle.
    assert reported.take() == []


@simulated(seeds=range(3))
def test_a_dropped_actor_whose_constructor_meets_a_lost_object_is_reported(cluster, tmp_path):
    @ftray.remote
    class Model:
        def __init__(self, number):
            (tmp_path / str(number)).touch()
            raise OwnerDiedError("0" * 40, "its owner has crashed")

    reported = Reported()
    for number in range(4):
        Model.options(name=f"model {number}").remote(number)
    ftray.put(0)  # Any call releases the dropped handle.
    assert reported.take() == ["Model.__init__" for _ in tmp_path.iterdir()] != []
