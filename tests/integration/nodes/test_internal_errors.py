"""An internal error ends a real worker or node with a report, and its users are told where that is."""

from __future__ import annotations

import contextlib
import gc
import itertools
import logging
import os
import queue
import re
import signal
import sys
import threading
import time
from pathlib import Path

import pytest
from support.processes import wait_until
from support.raylet_node import Driver, NodeProcess

import ftray
from ftray.base.wire.internal_errors import REPORT_PREFIX
from ftray.base.wire.messages import ExitWorker, WorkerIdle
from ftray.exceptions import ActorDiedError, TaskError, TaskUnschedulableError, WorkerCrashedError
from ftray.features.current_core import get_core
from ftray.raylet.leasing.leases import Leases


@pytest.fixture
def session():
    ftray.init(num_cpus=1, _system_config={"infeasible_timeout_ms": 50})
    yield
    ftray.shutdown()


def in_a_timer(callback):
    runtime = get_core().runtime
    with runtime.lock:
        runtime.reactor.call_later(0, callback)


def report_named_in(error):
    report = Path(re.search(r"the report is in (\S+\.(?:err|log))", str(error))[1]).read_text()
    assert "Traceback" in report and "ZeroDivisionError" in report
    return next(line for line in report.splitlines() if line.startswith(REPORT_PREFIX))


def test_a_worker_exits_with_a_report(session):
    @ftray.remote(max_retries=0)
    def broken():
        logging.disable()
        in_a_timer(lambda: 1 / 0)
        threading.Event().wait()

    with pytest.raises(WorkerCrashedError, match="code 70") as raised:
        ftray.get(broken.remote(), timeout=30)
    assert "a timer failed" in report_named_in(raised.value)
    assert ftray.get(ftray.remote(lambda: 1).remote(), timeout=30) == 1


@pytest.mark.parametrize("is_async", [False, True])
def test_an_error_in_a_thread_or_coroutine_of_an_actor_ends_it(session, is_async):
    class Threaded:
        def plant(self):
            mode = next(each for each in gc.get_objects() if type(each).__name__ in ("ThreadMode", "AsyncioMode"))
            setattr(mode, "name" if is_async else "call", lambda *_: 1 / 0)

        def ping(self):
            pass

    class Async(Threaded):
        async def other(self):
            pass

    actor = ftray.remote(max_concurrency=2)(Async if is_async else Threaded).remote()
    ftray.get(actor.plant.remote(), timeout=30)
    with pytest.raises(ActorDiedError, match="code 70"):
        ftray.get(actor.ping.remote(), timeout=30)


def test_an_exception_that_refuses_its_attributes_is_no_internal_error(session):
    class SecretError(Exception):
        def __getattribute__(self, name):
            raise RuntimeError(name)

    def fail(*_, chained=False):
        if chained:
            raise KeyError from SecretError("secret")
        raise SecretError("secret")

    async def fail_later(self):
        fail()

    def items():
        yield fail()

    refs = [ftray.remote(fail).remote(), next(ftray.remote(items).remote())]
    cases = [(fail, {}), (fail, {"max_concurrency": 2}), (fail, {"durable": True}), (fail_later, {})]
    actors = [ftray.remote(type("A", (), {"fail": method})).options(**options).remote() for method, options in cases]
    for ref in refs + [actor.fail.remote() for actor in actors]:
        with pytest.raises(TaskError, match="SecretError: secret"):
            ftray.get(ref, timeout=30)
    with pytest.raises(KeyError):
        ftray.get(ftray.remote(fail).remote(chained=True), timeout=30)


def test_a_users_logging_handler_that_raises_is_no_internal_error(session):
    @ftray.remote(max_retries=0)
    def logs():
        class Broken(logging.Handler):
            def emit(self, record):
                raise RuntimeError("the user's own")

        logging.getLogger("ftray").addHandler(Broken())
        logged = threading.Event()
        in_a_timer(lambda: (logging.getLogger("ftray.worker").warning("anything"), logged.set()))
        return logged.wait(30)

    assert ftray.get(logs.remote(), timeout=30)


@pytest.mark.parametrize("raises", [False, True])
def test_a_drivers_logging_handler_may_call_ftray_and_raise(session, raises):
    echo = ftray.remote(lambda text: text)
    forwarded = queue.SimpleQueue()

    class Forward(logging.Handler):
        def emit(self, record):
            forwarded.put(ftray.get(echo.remote(record.getMessage()), timeout=30))
            if raises:
                raise RuntimeError("the user's own")

    logging.getLogger("ftray").addHandler(handler := Forward())
    try:
        with pytest.raises(TaskUnschedulableError):
            ftray.get(echo.options(resources={"missing": 1}).remote(""), timeout=30)
        assert "cannot be scheduled" in forwarded.get(timeout=30)
    finally:
        logging.getLogger("ftray").removeHandler(handler)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGALRM])
def test_a_signal_handler_that_raises_between_calls_is_no_internal_error(session, number):
    @ftray.remote
    class Idle:
        def __init__(self):
            signal.signal(signal.SIGALRM, lambda *_: 1 / 0)
            signal.signal(signal.SIGINT, signal.default_int_handler)

        def pid(self):
            return os.getpid()

    actor = Idle.remote()
    pid = ftray.get(actor.pid.remote(), timeout=30)
    os.kill(pid, number)
    wait_until(lambda: not os.path.exists(f"/proc/{pid}"))
    with pytest.raises(ActorDiedError, match=r"KeyboardInterrupt|ZeroDivisionError") as raised:
        ftray.get(actor.pid.remote(), timeout=30)
    assert "bug in ftray" not in str(raised.value)


def test_an_interrupt_at_any_call_of_a_submission_leaks_no_reference(session):
    @ftray.remote
    def items():
        yield from (1, 2)

    def interrupted_at(number):
        calls = itertools.count()

        def count_call(frame, event, argument):
            if event == "call" and next(calls) == number:
                signal.raise_signal(signal.SIGUSR1)

        with contextlib.suppress(ZeroDivisionError):
            sys.setprofile(count_call)
            items.remote()
            sys.setprofile(None)
            if next(calls) <= number:
                return False
            time.sleep(30)  # until the deferred handler raises
            raise AssertionError("the signal was lost")
        sys.setprofile(None)
        return True

    assert ftray.get(list(items.remote()), timeout=30) == [1, 2]
    before = signal.signal(signal.SIGUSR1, lambda *_: 1 / 0)
    gc.disable()  # Python ignores an exception in a callback of the collector, such as that of hypothesis.
    try:
        assert len(list(itertools.takewhile(interrupted_at, itertools.count()))) > 5
    finally:
        gc.enable()
        signal.signal(signal.SIGUSR1, before)
    gc.collect()
    wait_until(lambda: ftray.get(ftray.put(0)) == 0 and len(get_core().runtime.entries) <= 1)


def plant(argument):
    Leases.on_worker_free = lambda *arguments: 1 / 0


def test_a_node_exits_with_a_report():
    node = NodeProcess(hooks=[("integration.nodes.test_internal_errors:plant", "")])
    driver = Driver(node)
    try:
        driver.say(WorkerIdle())
        assert "a message handler failed" in report_named_in(driver.take(ExitWorker)[0].reason)
        assert node.process.wait(30) == 70
    finally:
        driver.close()
        node.close()
