"""The variables that user code changes, and exceptions in the harness."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import threading

import pytest

from chaos.harness.engine import WorkloadEngine
from ftray.chaos import suites
from ftray.chaos.engine import InvalidRunError
from ftray.chaos.evidence.variables import Snapshot

PROGRAM = """
import itertools, logging
from random import choice
IDS, LIMITS, log = itertools.count(), {"a": [1.5]}, logging.getLogger("desk")

class Ticket:
    numbers = 0
    def __init__(self): Ticket.numbers += 1

def remember(value, seen=[]): seen.append(value)

class Desk:
    opened = 0
    def __repr__(self): raise AssertionError
    def own(self): self.opened += LIMITS["a"][0]; log.debug("")
    def open(self): Ticket()
    def number(self): next(IDS)
    def note(self): remember(1)
    def raise_limit(self): LIMITS["a"][0] += 1

def draw(): return choice([1])
"""


@pytest.mark.parametrize(
    ("method", "changed"),
    [
        ("own", []), ("open", ["Ticket.numbers"]), ("number", ["the global IDS"]),
        ("note", ["a default argument of remember"]), ("raise_limit", ["the global LIMITS"]),
    ],
)  # fmt: skip
def test_state_outside_an_instance_is_named(method: str, changed: list[str]) -> None:
    names = {"__name__": "__main__"}
    exec(compile(PROGRAM, "/home/user/desk.py", "exec"), names)
    before = Snapshot(names["Desk"])
    getattr(names["Desk"](), method)()
    assert Snapshot(names["Desk"]).changed_since(before) == changed
    assert not before.draws_random and Snapshot(names["draw"]).draws_random


def in_thread() -> None:
    thread = threading.Thread(target=lambda: 1 / 0)
    thread.start()
    thread.join()


def in_process() -> None:
    code = "from ftray.chaos.harness_errors import guarded; guarded(lambda: 1 / 0)()"
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize(("fail", "program_fails"), [(in_thread, False), (in_thread, True), (in_process, False)])
def test_an_exception_in_a_helper_breaks_the_run(fail, program_fails: bool) -> None:
    class Failing(WorkloadEngine):
        def _with_cluster(self) -> None:
            fail()
            with contextlib.nullcontext() if program_fails else contextlib.suppress(InvalidRunError):
                raise InvalidRunError("the workload fails without any fault")

    run = Failing(suites.read_named("workers"), "workers", 1, "").go()
    assert run.exit_code == 2 and "ZeroDivisionError" in run.error
    assert run.headline == "Broken: internal error in the harness, not in the program"
