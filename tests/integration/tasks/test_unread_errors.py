"""Unread errors reach the driver's stderr, also if the program ends at once."""

from __future__ import annotations

import re

import pytest
from support.processes import run_driver

PROGRAM = """
import asyncio, ftray
ftray.init(num_cpus=1, {options})

def failed(name):
    ref = ftray.remote(lambda: 1 / 0).options(name=name).remote()
    ftray.wait([ref])
    return ref

@ftray.remote
class Keeper:
    def keep(self):
        self.ref = failed("in_actor")

async def read():
    await asyncio.gather(failed("awaited"), return_exceptions=True)

asyncio.run(read())
failed("future").future().exception()
failed("dropped")
held = failed("held")
keeper = Keeper.remote()
ftray.get(keeper.keep.remote())
"""
CASES = {
    "default": ("", ["dropped", "held", "in_actor"]),
    "local": ("local_mode=True", ["dropped", "held", "in_actor"]),
    "unforwarded": ("log_to_driver=False", ["dropped", "held"]),
    "off": ("local_mode=True, _system_config={'report_unread_errors': 0}", []),
}


@pytest.mark.parametrize("case", CASES)
def test_unread_errors_are_printed(case: str) -> None:
    options, names = CASES[case]
    with run_driver(PROGRAM.format(options=options)) as driver:
        assert sorted(re.findall(r"Unhandled error in (\w+)", driver.err)) == names, driver.dump()
        assert driver.err.count("ZeroDivisionError") == len(names)


GATHER = """
import asyncio, ftray
from ftray.util.queue import Queue
ftray.init(num_cpus=2)
gate = Queue()
first = ftray.remote(lambda: 1 / 0).remote()
second = ftray.remote(lambda: 1 / gate.get()).remote()

async def main():
    try:
        await asyncio.gather(first, second)
    except ZeroDivisionError:
        print("handled")

asyncio.run(main())
gate.put(0)
ftray.wait([second])
"""


def test_an_awaited_result_counts_as_read_although_another_has_failed_first() -> None:
    with run_driver(GATHER) as driver:
        assert "handled" in driver.out and "Unhandled error" not in driver.err, driver.dump()


TIMEOUT = """
import asyncio, ftray
from ftray.util.queue import Queue
ftray.init(num_cpus=2)
gate = Queue()
late = ftray.remote(lambda: 1 / gate.get()).remote()
try:
    asyncio.run(asyncio.wait_for(late, 0.05))
except asyncio.TimeoutError:
    gate.put(0)
ftray.wait([late])
"""


def test_a_failure_after_an_await_has_timed_out_is_reported() -> None:
    with run_driver(TIMEOUT) as driver:
        assert "Unhandled error" in driver.err and "ZeroDivisionError" in driver.err, driver.dump()
