"""Imports pause the garbage collector, and do not keep it from the program's garbage."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import weakref
from ftray.base.importing import load

class Model:
    def __init__(self):
        self.itself = self

models = weakref.WeakSet()
for _ in range(10_000):
    models.add(Model())
    load("json")
print(len(models))
"""


def test_a_program_that_loads_again_and_again_has_its_cycles_collected():
    """It needs a process of its own, because this one has frozen objects."""
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    assert int(done.stdout) < 5_000
