"""What is bound to the program's machine gives a clear error in a pool's worker on another one."""

from __future__ import annotations

import pytest
from support.machines import network

pytestmark = [pytest.mark.heavy, pytest.mark.needs("namespaces")]

PROGRAM = """
import multiprocessing
from multiprocessing.shared_memory import SharedMemory
import numpy as np
import ftray
from ftray.util import FtrayExecutor
from ftray.util.multiprocessing import Pool

def write(target):
    (target.buf if isinstance(target, SharedMemory) else target)[0] += 1

def log(_):
    write.file = open("/tmp/log", "a")
    write.file.write("line ")

with multiprocessing.get_context("fork").Manager() as manager:
    mapped, memory, shared = np.memmap("/tmp/out", "i8", "w+", shape=3), SharedMemory(None, True, 4), manager.list([0])
    ftray.init("auto")
    for place in ("here", "there"):
        options = {"resources": {place: 0.1}}
        for workers in (Pool(1, ray_remote_args=options), FtrayExecutor(1, **options)):
            with workers:
                for target in (mapped, memory, shared):
                    try:
                        list(workers.map(write, [target]))
                    except Exception as error:
                        print("refused:", place, repr(str(error)))
                print("read:", *workers.map(lambda each: int(each[0]), [mapped]))
    with FtrayExecutor(1, resources={"there": 1}) as executor:
        executor.submit(log, 0)
    print("written:", mapped[0], memory.buf[0], shared[0])
    input()
    memory.unlink()
"""


def test_a_write_on_another_machine_raises_and_names_what_is_bound() -> None:
    with network(2) as (here, there):
        head = here.ftray("start", "--head", "--host", here.address, "--resources", '{"here": 1}')
        there.ftray("start", "--address", head["address"], "--host", there.address, "--resources", '{"there": 1}')
        there.run("truncate", "--size", "24", "/tmp/out")  # Another file under the same path.
        program = here.program(PROGRAM)
        assert [program.read("read:") for _ in range(2)] == ["1", "2"]
        for _ in range(2):
            for name in ("memmap of /tmp/out", "SharedMemory", "Manager"):
                error = program.read("refused: there")
                assert name in error and "machine" in error
            assert program.read("read:") == "2"
        assert program.read("written:") == "2 2 2"
        assert there.run("cat", "/tmp/log") == "line "
        program.go_on()
        program.end()
