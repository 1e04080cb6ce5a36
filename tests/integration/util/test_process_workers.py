"""What process workers add to the standard library's: recovery, code that cannot be imported, and ftray's API.

`property_tests/test_pool_programs.py` compares them with the originals.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import numpy as np
import pytest
from support.processes import is_running, wait_for_file, wait_for_none

from ftray.exceptions import ActorDiedError
from ftray.util.multiprocessing import Pool

pytestmark = [pytest.mark.heavy, pytest.mark.python_build]
METHODS = ["fork", "forkserver", "spawn"]


def run(folder, script, *arguments):
    (folder / "script.py").write_text(textwrap.dedent(script))
    done = subprocess.run(
        [sys.executable, "script.py", *arguments], cwd=folder, capture_output=True, text=True, timeout=50
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


def note_and_die_at(item):
    number, path, fatal = item
    with open(path, "a") as file:
        file.write(f"{number}\n")
    if number == fatal:
        os.kill(os.getpid(), signal.SIGKILL)
    return number


@pytest.mark.parametrize("retries", [0, 2])
def test_a_death_repeats_only_the_batch_that_was_running(tmp_path, retries):
    path = str(tmp_path / "runs")
    with Pool(2, max_retries=retries) as pool:
        results = pool.imap(note_and_die_at, [(number, path, 1500) for number in range(2000)])
        assert [next(results) for _ in range(1500)] == list(range(1500))
        with pytest.raises(ActorDiedError, match="SIGKILL"):
            next(results)
        assert list(results) == list(range(1501, 2000))
    assert sorted(map(int, Path(path).read_text().split())) == sorted([*range(2000), *[1500] * retries])


def wait_at(item):
    number, waiting, path = item
    if number == waiting:
        wait_for_file(path)
    return number


def test_a_blocked_batch_holds_up_no_other_of_its_bundle(tmp_path):
    with Pool(2) as pool:
        results = pool.imap_unordered(wait_at, [(number, 1500, str(tmp_path / "go")) for number in range(2000)])
        assert sorted(results.next(20) for _ in range(1999)) == [*range(1500), *range(1501, 2000)]
        (tmp_path / "go").touch()
        assert list(results) == [1500]


def pid_after_a_pause(pause_s):
    signal.sigtimedwait([], pause_s)
    return os.getpid()


def inverse_or_same(item):
    if item == 1200:
        os.kill(os.getpid(), signal.SIGKILL)
    return 1 / item if item == 0 else item


def test_scalars_that_are_read_as_a_bundle_keep_their_own_outcomes():
    others = [None, "", "\udc80", 10**400, "é" * 50_000, b"x" * 200_000, [1], *["text" * 100] * 600]
    with Pool(2, max_retries=0) as pool:
        results = pool.imap(inverse_or_same, [*range(-1000, 2000), *others])
        assert [next(results) for _ in range(1000)] == list(range(-1000, 0))
        with pytest.raises(ZeroDivisionError):
            next(results)
        assert [next(results) for _ in range(1199)] == list(range(1, 1200))
        with pytest.raises(ActorDiedError):
            next(results)
        assert list(results) == [*range(1201, 2000), *others]


def test_an_idle_worker_shares_the_rest_of_a_slow_batch():
    pauses = [0.0] * 140 + [0.02] * 20
    with Pool(2) as pool:
        assert len(set(pool.map(pid_after_a_pause, pauses)[-20:])) == 2
        assert len(set(pool.map(pid_after_a_pause, pauses, chunksize=20)[-20:])) == 1


def doubled_in_place(array):
    array *= 2
    return array


@pytest.mark.parametrize("size", [10, 10_000, 1_000_000])
def test_arrays_are_the_receivers_own(size):
    array = np.ones(size)
    array.flags.writeable = False
    with Pool(2) as pool:
        results = pool.map(doubled_in_place, [array, array[::2]], 1)
    results[0] += 1
    assert [set(each) for each in (array, *results)] == [{1}, {3}, {2}]


@pytest.mark.parametrize("method", METHODS)
def test_code_that_the_standard_library_cannot_send(tmp_path, method):
    script = """
    import multiprocessing, sys, threading
    from ftray.util.multiprocessing import Pool

    LOCK = threading.Lock()
    unit = None

    def scaled(x):
        return x * factor

    if __name__ == "__main__":
        def set_unit(given):
            global unit
            unit = given

        class Late:
            def __init__(self, x):
                self.x = x

        with Pool(2, set_unit, ("km",), context=multiprocessing.get_context(sys.argv[1])) as pool:
            factor = 3
            print(pool.map(scaled, [1, 2]))
            for step in (10, 20):
                print(pool.map(lambda x: (x + step, unit), [1]))
            print([isinstance(each, Late) and each.x for each in pool.map(lambda late: Late(late.x + 1), [Late(1)])])
    """
    assert run(tmp_path, script, method) == ["[3, 6]", "[(11, 'km')]", "[(21, 'km')]", "[2]"]


@pytest.mark.parametrize("method", METHODS)
def test_a_script_without_a_main_guard_runs_once(tmp_path, method):
    script = """
    import multiprocessing, sys
    from ftray.util import FtrayExecutor

    multiprocessing.set_start_method(sys.argv[1])
    print("started", flush=True)
    with FtrayExecutor(2) as executor:
        print(list(executor.map(lambda x: -x, [1, 2])))
    """
    assert run(tmp_path, script, method) == ["started", "[-1, -2]"]


def test_plain_work_imports_no_runtime(tmp_path):
    script = """
    import sys
    from ftray.util import FtrayExecutor
    from ftray.util.multiprocessing import Pool

    def square(x):
        return x * x

    with Pool(2) as pool, FtrayExecutor(2) as executor:
        print(pool.map(square, [2]), list(executor.map(square, [3])))
    print([name for name in ("msgspec", "cloudpickle", "ftray.features.current_core") if name in sys.modules])
    """
    assert run(tmp_path, script) == ["[4] [9]", "[]"]


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_calls_use_the_api_of_the_programs_session(tmp_path, method):
    script = """
    import multiprocessing, sys
    import ftray
    from ftray.util import FtrayExecutor
    from ftray.util.multiprocessing import Pool

    @ftray.remote
    def double(x):
        return 2 * x

    @ftray.remote
    class Counter:
        count = 0

        def add(self):
            self.count += 1
            return self.count

    def nested(x):
        ftray.init(ignore_reinit_error=True)
        return [ftray.put(bytes(ftray.get(double.remote(x))))]

    def add(counter):
        return ftray.get(counter.add.remote()), ftray.get(ftray.get_actor("named").add.remote())

    if __name__ == "__main__":
        context = multiprocessing.get_context(sys.argv[1])
        with FtrayExecutor(1, context) as executor:
            executor.submit(int).result()
            with Pool(1, context=context) as pool:
                (ref,) = pool.apply(nested, (200_000,))
                print(pool.apply(add, (Counter.options(name="named").remote(),)))
            print(executor.submit(len, ref).result())
        print(len(ftray.get(ref)))
    """
    assert run(tmp_path, script, method) == ["(1, 2)", "400000", "400000"]


def test_each_call_resumes_its_own_progress(tmp_path):
    script = """
    import os
    import ftray
    from ftray.util.multiprocessing import Pool

    def count(name):
        first = ftray.load_progress(0)
        for step in range(first, 4):
            ftray.save_progress(step + 1)
            if (name, step, first) == ("b", 1, 0):
                os._exit(1)
        return name, first

    with Pool(1) as pool:
        print(pool.map(count, "abc", chunksize=3), ftray.is_initialized())
    """
    assert run(tmp_path, script) == ["[('a', 4), ('b', 2), ('c', 0)] False"]


def test_idle_workers_end_with_a_killed_program():
    code = """
    import os, sys
    from ftray.util.multiprocessing import Pool

    pools = [Pool(1), Pool(1)]
    print(*(pool.apply(os.getpid) for pool in pools), flush=True)
    sys.stdin.read()
    """
    command = [sys.executable, "-c", textwrap.dedent(code)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        pids = list(map(int, program.stdout.readline().split()))
        program.kill()
    assert len(pids) == 2
    wait_for_none(lambda: [pid for pid in pids if is_running(pid)], what="workers")


def test_a_global_that_a_function_makes_on_first_use_is_each_workers_own(tmp_path):
    script = """
    import multiprocessing, os
    from ftray.util.multiprocessing import Pool

    def maker(_):
        global made_by
        try:
            return made_by
        except NameError:
            made_by = os.getpid()
            return made_by

    if __name__ == "__main__":
        maker(0)
        with Pool(1, context=multiprocessing.get_context("spawn")) as pool:
            print(pool.map(maker, [0]) == [pool.apply(os.getpid)])
    """
    assert run(tmp_path, script) == ["True"]


def leave_a_child_and_die(path):
    if not os.fork():
        wait_for_file(path)
        os._exit(0)
    os._exit(1)


@pytest.mark.skipif(not hasattr(os, "pidfd_open"), reason="needs os.pidfd_open")
def test_a_death_is_noticed_while_the_workers_child_lives(tmp_path):
    with Pool(1, max_retries=0) as pool, pytest.raises(ActorDiedError):
        pool.apply_async(leave_a_child_and_die, (str(tmp_path / "go"),)).get(10)
    (tmp_path / "go").touch()


def test_a_map_of_nothing_calls_no_callback():
    called = []
    with Pool(1) as pool:
        assert pool.map_async(abs, [], callback=called.append).get() == []
    assert called == []
