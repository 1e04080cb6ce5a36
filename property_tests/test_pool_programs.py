"""Small programs of the idioms of pools print and write the same with ftray's import as with the original's."""

from __future__ import annotations

import os
import random
import subprocess
import sys
import textwrap

import pytest

pytestmark = [pytest.mark.heavy, pytest.mark.python_build]

IMPORTS = {
    "pool": ("from multiprocessing import Pool as Workers", "from ftray.util.multiprocessing import Pool as Workers"),
    "executor": (
        "from concurrent.futures import ProcessPoolExecutor as Workers",
        "from ftray.util import FtrayExecutor as Workers",
    ),
}
MODULE = "TABLE = {}\ndef find(key): return TABLE.get(key)\n"
PRELUDE = """
import dataclasses, decimal, functools, multiprocessing as mp, os, pathlib, sys
from multiprocessing import shared_memory
import numpy as np
import lookup
{imports}

LEVEL = "imported"
CACHE = []

@dataclasses.dataclass
class Point:
    x: int
    def moved(self, by):
        self.x += by
        return self.x

class Refused(Exception):
    pass

def setup(given, shared):
    global GIVEN, COUNTER
    GIVEN, COUNTER = given, shared
    decimal.getcontext().prec = 5

def evaluate(expression):
    return eval(expression)

def call(function, *args):
    return function(*args)

def count(_):
    with COUNTER.get_lock():
        COUNTER.value += 1

def write(name):
    pathlib.Path(f"{{name}}.txt").write_text(os.environ.get("STAGE", ""))

def fill(item):
    memory = shared_memory.SharedMemory(item[0])
    memory.buf[item[1]] = 7
    memory.close()

def negate(array):
    array *= -1
    return array

def refuse(x):
    if x == 2:
        raise Refused("two", x)
    return x

def show(function, items, **options):
    try:
        print(list(workers.map(function, items, **options)), flush=True)
    except Exception as error:
        print(type(error).__name__, error.args if isinstance(error, Refused) else "", flush=True)

if __name__ == "__main__":
    mp.set_start_method("{method}")
    counter = mp.Value("i", 0)
"""
CHANGES = [
    'LEVEL = "changed {n}"',
    "CACHE.append({n})",
    "lookup.TABLE.update(a={n})",
    'os.environ["STAGE"] = "stage {n}"',
    'os.mkdir("folder{n}"); os.chdir("folder{n}")',
    'sys.argv.append("--flag{n}")',
    "decimal.getcontext().prec = 10 + {n}",
    "Point.unit = {n}",
]
USES = [
    'show(evaluate, ["LEVEL", "CACHE", "getattr(Point, \'unit\', 0)"])',
    'show(lookup.find, "ab")',
    'show(evaluate, ["os.environ.get(\'STAGE\')", "os.path.basename(os.getcwd())", "sys.argv[1:]"])',
    'show(evaluate, ["str(decimal.Decimal(1) / 3)", "globals().get(\'GIVEN\')"])',
    'print([each == hash("key") for each in workers.map(hash, ["key"])], flush=True)',
    'show(write, ["first{n}", "second{n}"])',
    "show(count, range(5)); print(counter.value)",
    "show(Point({n}).moved, [1] * 12)",
    "show(Point, range(3), chunksize=2)",
    "show(refuse, range(4))",
    "show(abs, [])",
    "print([each.sum() for each in workers.map(negate, [np.ones(3), np.ones((300, 200)).T])], flush=True)",
    "with mp.Manager() as manager:\n    found = manager.list()\n    show(found.append, [{n}])\n    print(list(found))",
    "memory = shared_memory.SharedMemory(create=True, size=2)\nshow(fill, [(memory.name, 0), (memory.name, 1)])\n"
    "print(bytes(memory.buf[:2]))\nmemory.close()\nmemory.unlink()",
]


def draw_body(rng):
    """Two pools in turn, with changes of the program's state before and during each."""
    numbers = iter(range(1000))

    def some(steps, count):
        return [step.format(n=next(numbers)) for step in rng.sample(steps, count)]

    lines = []
    for _ in range(2):
        lines += some(CHANGES, 4)
        setup = rng.choice(["", f", initializer=setup, initargs=({next(numbers)}, counter)"])
        lines.append(f"with Workers(1{setup}) as workers:")
        # The first call waits until the worker has started, so that no later change races with its start.
        inside = ["show(abs, [-1])", *some(USES, 6), *some(CHANGES, 2), *some(USES, 4)]
        lines += [textwrap.indent(step, "    ") for step in inside]
    return textwrap.indent("\n".join(lines), "    ")


def outcome(folder, script):
    folder.mkdir(parents=True)
    (folder / "script.py").write_text(script)
    (folder / "lookup.py").write_text(MODULE)
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONHASHSEED"}
    done = subprocess.run(
        [sys.executable, "script.py"], cwd=folder, env=environment, capture_output=True, text=True, timeout=50
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines(), {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*.txt")}


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 10))])
@pytest.mark.parametrize(
    "method", ["fork", *(pytest.param(x, marks=pytest.mark.slow) for x in ("forkserver", "spawn"))]
)
@pytest.mark.parametrize("interface", IMPORTS)
def test_a_program_gives_the_originals_output_and_files(tmp_path, interface, method, seed):
    body = draw_body(random.Random(f"{interface} {method} {seed}"))
    original, ours = (
        outcome(tmp_path / str(index) / "work", PRELUDE.format(imports=imports, method=method) + body)
        for index, imports in enumerate(IMPORTS[interface])
    )
    assert ours == original, body
