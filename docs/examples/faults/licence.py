"""Runs a solver that only one task may use at a time.

Bug: a task that dies leaves its lock file behind, and all others wait for ever.
"""

import tempfile
import time
from pathlib import Path

import ftray


@ftray.remote
def solve(lock, number):
    while True:
        try:
            lock.touch(exist_ok=False)
            break
        except FileExistsError:
            time.sleep(0.02)
    try:
        time.sleep(0.1)  # the solver
        return number**2
    finally:
        lock.unlink()


ftray.init()
with tempfile.TemporaryDirectory() as folder:
    print("solutions:", ftray.get([solve.remote(Path(folder, "lock"), number) for number in range(6)]))
