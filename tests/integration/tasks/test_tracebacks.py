"""Tracebacks of tasks show the user's frames, with source lines, also of functions that were defined in no file."""

from __future__ import annotations

from typing import Any

import pytest
from support.processes import Driver, run_driver


def test_a_variable_shows_the_frames_of_ftray_on_both_sides(session: Any) -> None:
    code = f"ftray.init({session['address']!r}); ftray.get(ftray.remote(lambda: 1 / 0).remote())"
    with Driver(code, {"FTRAY_FULL_TRACEBACKS": "1"}) as driver:
        assert driver.finish() == 1 and "objects/access.py" in driver.err and "task_runner.py" in driver.err


CELL = """
def helper(x):
    return 1 / x  # in the helper

@ftray.remote
def task(x):
    return helper(x)  # in the task

@ftray.remote
def call(function, x):
    return function(x)  # in call

@ftray.remote
class Actor:
    def __init__(self, x=1):
        helper(x)  # in the constructor

    def method(self):
        helper(0)  # in the method

    async def coroutine(self):
        helper(0)  # in the coroutine
"""


@pytest.mark.cold_starts
def test_of_notebooks_and_of_python_c(session: Any) -> None:
    code = f"""
    import linecache

    ftray.init({session["address"]!r})
    cell, name = {CELL!r}, "/tmp/ipykernel_7/123.py"
    linecache.cache[name] = len(cell), None, cell.splitlines(keepends=True), name
    exec(compile(cell, name, "exec"))

    @ftray.remote
    def plain():
        return {{}}["nothing"]  # in the program

    def fail(ref, *lines):
        try:
            ftray.get(ref)
        except Exception as error:
            missing = [line for line in lines if "# in " + line not in str(error)]
            assert not missing, (missing, str(error))
            assert "asyncio" not in str(error), str(error)
        else:
            assert False, lines

    fail(task.remote(0), "the task", "the helper")
    fail(call.remote(lambda x: helper(x), 0), "call", "the helper")
    fail(Actor.remote().method.remote(), "the method", "the helper")
    fail(Actor.remote().coroutine.remote(), "the coroutine", "the helper")
    fail(Actor.remote(0).method.remote(), "the constructor", "the helper")
    fail(plain.remote(), "the program")
    """
    run_driver(code).close()


PROGRAM = """
import sys

def helper():
    return 1 / 0

inner = ftray.remote(helper)

@ftray.remote
def outer():
    return ftray.get(inner.remote())

@ftray.remote
def items():
    yield helper()

@ftray.remote
class Actor:
    def __init__(self, fails=False):
        fails and helper()

    async def coroutine(self):
        await inner.remote()

with ftray.init(os.environ["ADDRESS"]):
    for ref in (next(items.remote()), Actor.remote().coroutine.remote(), Actor.remote(True).coroutine.remote()):
        try:
            ftray.get(ref)
        except Exception:
            sys.excepthook(*sys.exc_info())
            print("=====", file=sys.stderr)
    ftray.get(outer.remote())
"""


@pytest.mark.cold_starts
def test_an_uncaught_error_starts_with_what_failed_and_has_only_the_programs_frames(session: Any) -> None:
    with Driver(PROGRAM, {"ADDRESS": session["address"]}) as driver:
        assert driver.finish() == 1
        reports = [each.strip() for each in driver.err.split("=====")]
    failed = ["items", "helper (called by Actor.coroutine)", "Actor.__init__", "helper (called by outer)"]
    for report, what in zip(reports, failed, strict=True):
        assert report.startswith(f"{what} failed with ZeroDivisionError"), report
        assert report.count("in helper") == 1 and "/ftray/" not in report and "direct cause" not in report, report
