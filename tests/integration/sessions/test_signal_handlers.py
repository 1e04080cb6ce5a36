"""A signal handler that interrupts `get` may call ftray, and then return or raise."""

from __future__ import annotations

from support.processes import run_driver

PROGRAM = """
import signal, sys, threading, time, ftray
ftray.init(num_cpus=2)

def interrupted():
    never = ftray.remote(num_cpus=0)(lambda: time.sleep(600)).remote()
    answers = []

    def handler(signum, frame):
        answers.append(ftray.get(ftray.remote(lambda: 7).remote()))
        if len(answers) == 2:
            raise TimeoutError("mine")

    def send():
        main = threading.main_thread().ident
        for count in range(2):
            while len(answers) < count or sys._current_frames()[main].f_code.co_name != "wait_events":
                time.sleep(0.001)
            signal.pthread_kill(main, signal.SIGUSR1)

    signal.signal(signal.SIGUSR1, handler)
    threading.Thread(target=send).start()
    try:
        ftray.get(never)
    except TimeoutError as error:
        return str(error), answers

assert interrupted() == ftray.get(ftray.remote(interrupted).remote()) == ("mine", [7, 7])
"""


def test_a_handler_may_call_ftray_before_it_returns_or_raises() -> None:
    run_driver(PROGRAM).close()


AT_EACH_LINE = """
import dataclasses, signal, sys, threading, ftray
from ftray.exceptions import SerializationError
from ftray.owner.shell.runtime.interrupts import RETRY_SIGNAL, DeferredHandler, deliver_signals
ftray.init(num_cpus=1)
signal.pthread_sigmask(signal.SIG_BLOCK, [RETRY_SIGNAL])  # It would take the trace function for a safe point.

def handler(signum, frame):
    raise TimeoutError("mine")

def swallowing_lines(operation):
    seen = set()
    while True:
        hit = []

        def trace(frame, event, argument):
            line = frame.f_globals.get("__name__", ""), frame.f_lineno
            is_pickling = line[0].startswith(("copyreg", "cloudpickle", "ftray.base.serialization.codec"))
            if event == "line" and is_pickling and line not in seen and not hit:
                seen.add(line)
                hit.append(line)
                sys.settrace(None)
                DeferredHandler(handler)(signal.SIGALRM, frame)
            return trace

        try:
            sys.settrace(trace)
            try:
                operation()
            except SerializationError:
                deliver_signals()
            sys.settrace(None)
        except TimeoutError:
            continue
        if not hit:
            assert seen
            return
        yield hit[0]

@dataclasses.dataclass
class Point:
    x: int

value = [object(), Point(1)]
ref = ftray.put(value)
length = ftray.remote(lambda items: len(items))
operations = {
    "put": lambda: ftray.put(value),
    "get": lambda: ftray.get(ref),
    "remote": lambda: length.remote([object()]),
    "refused": lambda: ftray.put([threading.Lock()]),
}
found = [(name, line) for name, operation in operations.items() for line in swallowing_lines(operation)]
assert not found, found
"""


def test_pickling_swallows_no_exception_of_a_handler() -> None:
    run_driver(AT_EACH_LINE).close()
