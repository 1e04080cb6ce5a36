"""Whole scripts print the same with cluster workers as with the standard library's."""

from __future__ import annotations

import subprocess
import sys
import textwrap

import pytest

pytestmark = pytest.mark.heavy

STANDARD = """
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from functools import partial

Executor = partial(ProcessPoolExecutor, mp_context=multiprocessing.get_context("spawn"))
Pool = multiprocessing.get_context("spawn").Pool
"""
OURS = """
from functools import partial

import ftray.util

Executor = partial(ftray.util.FtrayExecutor, num_cpus=1)
Pool = partial(ftray.util.multiprocessing.Pool, ray_remote_args={"num_cpus": 0})
"""
both = pytest.mark.parametrize("imports", [pytest.param(STANDARD, marks=pytest.mark.long), OURS], ids=["std", "ours"])


def run(folder, *parts):
    (folder / "script.py").write_text("".join(map(textwrap.dedent, parts)))
    done = subprocess.run([sys.executable, "script.py"], cwd=folder, capture_output=True, text=True, timeout=50)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


@both
def test_workers_have_saved_their_data_when_the_wait_for_them_returns(tmp_path, imports):
    script = """
    import atexit, os, time
    from multiprocessing.util import Finalize
    from pathlib import Path

    log = None

    def leave_mark(path):
        time.sleep(0.2)  # A program that does not wait is then certain to miss it.
        path.write_text(path.suffix[1:])

    def begin(folder):
        global log
        log = open(folder / f"{os.getpid()}.log", "w")
        Finalize(None, leave_mark, (folder / f"{os.getpid()}.finalize",), exitpriority=0)
        atexit.register(leave_mark, folder / f"{os.getpid()}.atexit")

    def write(folder):
        if log is None:
            begin(folder)
        log.write("line ")

    def show(folder):
        words = [word for path in folder.iterdir() for word in path.read_text().split()]
        workers = len(list(folder.glob("*.log")))
        print(words.count("line"), words.count("finalize") == words.count("atexit") == workers)

    if __name__ == "__main__":
        for name in ("calls", "initializer", "pool"):
            folder = Path(name).resolve()
            folder.mkdir()
            setup = {} if name == "calls" else {"initializer": begin, "initargs": (folder,)}
            if name == "pool":
                pool = Pool(1, **setup)
                pool.map(write, [folder] * 20)
                pool.close()
                pool.join()
            else:
                with Executor(2, **setup) as executor:
                    list(executor.map(write, [folder] * 20))
            show(folder)
    """
    assert run(tmp_path, imports, script) == ["20 True"] * 3


@both
def test_a_call_can_pickle_the_definitions_of_the_main_program(tmp_path, imports):
    script = """
    import enum, pickle
    from dataclasses import dataclass

    class Side(enum.Enum):
        LEFT = 1

    @dataclass
    class Point:
        side: Side

    def copied(value):
        return pickle.loads(pickle.dumps((value, copied)))[0]

    if __name__ == "__main__":
        for make in (Executor, Pool):
            with make(1) as workers:
                print(*workers.map(copied, [Point(Side.LEFT)] * 2))
    """
    assert run(tmp_path, imports, script) == ["Point(side=<Side.LEFT: 1>) Point(side=<Side.LEFT: 1>)"] * 2


@both
def test_a_global_that_the_initializer_assigns_need_not_be_picklable(tmp_path, imports):
    script = """
    import sqlite3

    database = sqlite3.connect(":memory:")
    factor = 3

    def connect(new_factor):
        global database, factor
        database = sqlite3.connect(":memory:")
        database.execute("create table numbers as select 7")
        if new_factor:
            factor = new_factor

    def read(_):
        return database.execute("select * from numbers").fetchone()[0] * factor

    class Query:
        def run(self):
            return read(0)

    if __name__ == "__main__":
        for make in (Executor, Pool):
            with make(1, initializer=connect, initargs=(0,)) as workers:
                print(*workers.map(read, [0]), *workers.map(Query.run, [Query()]))
        database.close()
    """
    assert run(tmp_path, imports, script) == ["21 21"] * 2


@pytest.mark.parametrize("start", ["ftray.init(num_cpus=1)", "os.environ['FTRAY_ADDRESS'] = 'local'; ftray.init()"])
def test_a_forked_child_of_a_program_with_a_session_can_have_workers(tmp_path, start):
    script = f"""
    import multiprocessing, os
    import ftray
    from ftray.util import FtrayExecutor
    from ftray.util.multiprocessing import Pool

    def child():
        for make in (Pool, FtrayExecutor):
            with make() as workers:
                print(*workers.map(abs, [-1, -2]), flush=True)

    {start}
    held = ftray.put(0)
    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    process.join()
    """
    assert run(tmp_path, "import warnings; warnings.simplefilter('ignore')", script) == ["1 2"] * 2
