"""A signal handler that interrupts `get` may call ftray, and then return or raise."""

from __future__ import annotations

from integration.harness import run_driver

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
