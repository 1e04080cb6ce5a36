"""joblib's workers that are forked from the template are like those that loky executes."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap

import pytest
from support.processes import is_running, wait_for_none

pytest.importorskip("sklearn")
pytestmark = [pytest.mark.heavy, pytest.mark.python_build]

START = """
import os, sys
import joblib, psutil
from joblib import Parallel, delayed
from ftray.util.joblib import register_ftray

register_ftray()
template = psutil.Process().children()
joblib.parallel_config(sys.argv[1], n_jobs=2, inner_max_num_threads=1)

def is_forked():
    return "template_process" in " ".join(psutil.Process().cmdline())

def in_worker(function):
    return Parallel()([delayed(lambda: (is_forked(), function()))()])[0]
"""


def run(folder, script, backend="ftray", **variables):
    (folder / "script.py").write_text(START + textwrap.dedent(script))
    command = [sys.executable, "script.py", backend]
    done = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, timeout=50)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


@pytest.mark.slow
def test_workers_have_lokys_state_and_none_of_the_programs(tmp_path):
    script = """
        import signal, warnings
        import numpy as np, threadpoolctl
        import sklearn.svm
        from sklearn.utils.parallel import Parallel, delayed

        np.seterr(all="raise")
        np.random.seed(0)
        sklearn.svm.SVC.mark = 1
        program = os.getpid()

        def look():
            import gc, glob, random, time
            sys.unclosed = open(f"written-{os.getpid()}", "w")
            sys.unclosed.write("kept")
            while len(glob.glob("written-*")) % 2:  # Each call must have a worker of its own.
                time.sleep(0.001)
            threads = {each["num_threads"] for each in threadpoolctl.threadpool_info()}
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, [])
            state = np.geterr(), hasattr(sklearn.svm.SVC, "mark"), threads, mask, gc.isenabled(), sys.argv[0], sys.path
            return is_forked(), (*state, os.getppid() == program), np.random.rand(), random.random()

        forked, states, *numbers = zip(*Parallel()(delayed(look)() for _ in range(2)))
        print(forked, states, [len(set(each)) for each in numbers], sep="\\n")
    """
    forked, original = run(tmp_path, script), run(tmp_path, script, "loky")
    off = run(tmp_path, script, FTRAY_PRELOAD_LIBRARIES="0")
    assert [forked[0], off[0], original[0]] == ["(True, True)", "(False, False)", "(False, False)"]
    assert forked[1:] == off[1:] == original[1:]
    assert forked[2] == "[2, 2]"
    assert [path.read_text() for path in tmp_path.glob("written-*")] == ["kept"] * 6


@pytest.mark.parametrize(
    ("change", "look", "seen"),
    [
        ("os.environ['UNIT'] = 'km'", "os.getenv('UNIT')", "'km'"),
        ("os.umask(0o71)", "os.umask(0)", "57"),
        ("import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (99, 99))", "os.sysconf('SC_OPEN_MAX')", "99"),
        ("os.dup2(os.open('log', os.O_CREAT), 2)", "os.readlink('/proc/self/fd/2')[-3:]", "'log'"),
        ("import sklearn", "'sklearn' in sys.modules", "False"),
        ("template[0].kill()", "1", "1"),
    ],
    ids=["variable", "umask", "limit", "stream", "library", "death"],
)
def test_loky_executes_the_workers_if_the_template_does_not_suit(tmp_path, change, look, seen):
    script = f"{change}\nprint(in_worker(lambda: {look}), template[0].is_running())"
    assert run(tmp_path, script) == [f"(False, {seen}) False"]


def test_a_dead_worker_is_replaced_by_another_fork(tmp_path):
    script = """
        def die_once():
            if not os.path.exists("died"):
                open("died", "w").close()
                os._exit(3)

        print(in_worker(die_once), in_worker(lambda: (register_ftray(), psutil.Process().children())[1]))
    """
    assert run(tmp_path, script) == ["(True, None) (True, [])"]


def test_the_template_ends_with_a_killed_program():
    command = [sys.executable, "-c", f"{START}print(template[0].pid, flush=True)\ninput()", "ftray"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        pid = int(program.stdout.readline())
        program.kill()
    wait_for_none(lambda: is_running(pid) and [pid])
