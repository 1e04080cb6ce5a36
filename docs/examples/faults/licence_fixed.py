"""Runs a solver that only one task may use at a time.

Fix: the kernel releases a lock from `flock` when its process dies.
"""

import fcntl
import tempfile
import time
from pathlib import Path

import ftray


@ftray.remote
def solve(lock, number):
    with open(lock, "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        time.sleep(0.1)  # the solver
        return number**2


ftray.init()
with tempfile.TemporaryDirectory() as folder:
    print("solutions:", ftray.get([solve.remote(Path(folder, "lock"), number) for number in range(6)]))
