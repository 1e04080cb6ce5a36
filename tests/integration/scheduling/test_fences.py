"""Real workers that hold the GIL or crash, and a real driver that is stopped. `simulated/scheduling/test_fences.py` has
the variants."""

from __future__ import annotations

import ctypes
import os
import signal

from support.processes import Driver, freeze, wait_for_file, wait_until

import ftray

COUNT = 600
BAD = 400


@ftray.remote
def item(folder, number, fault):
    with open(f"{folder}/runs", "a") as file:
        file.write(f"{number}\n")
    if number == BAD:
        while fault == "hang" and not os.path.exists(f"{folder}/go"):
            # A call through PyDLL keeps the GIL, and opening a named pipe waits for its writer.
            os.close(ctypes.PyDLL(None).open(f"{folder}/pipe".encode(), os.O_RDONLY))
        if fault == "crash" and not os.path.exists(f"{folder}/crashed"):
            os.mkdir(f"{folder}/crashed")
            os._exit(1)
    return number


def runs(folder):
    return sorted(map(int, (folder / "runs").read_text().split()))


def test_tasks_pass_one_that_holds_the_gil(session, tmp_path):
    os.mkfifo(tmp_path / "pipe")
    refs = [item.remote(str(tmp_path), number, "hang") for number in range(COUNT)]
    assert ftray.wait(refs, num_returns=COUNT - 1, timeout=30)[1] == [refs[BAD]]
    (tmp_path / "go").touch()
    with open(tmp_path / "pipe", "r+b", buffering=0):
        assert ftray.get(refs, timeout=30) == runs(tmp_path) == list(range(COUNT))


def test_a_crash_repeats_only_the_task_that_was_running(session, tmp_path):
    refs = [item.remote(str(tmp_path), number, "crash") for number in range(COUNT)]
    assert ftray.get(refs, timeout=30) == list(range(COUNT))
    assert runs(tmp_path) == sorted([*range(COUNT), BAD])


def test_a_stopped_driver_keeps_no_idle_cpu(session, tmp_path):
    program = f"""
        ftray.init(address={session["address"]!r})

        @ftray.remote(max_retries=0)
        def work(number):
            with open("{tmp_path}/runs", "a") as file:
                print(number, file=file)
            while not os.path.exists("{tmp_path}/go"):
                time.sleep(0.01)

        ftray.get([work.remote(number) for number in range(8)])
    """
    with Driver(program) as other:
        wait_for_file(tmp_path / "runs")
        wait_until(lambda: len(runs(tmp_path)) == 2, what="the other driver has both CPUs")
        freeze(other.process.pid)
        (tmp_path / "go").touch()
        assert ftray.get(ftray.remote(num_cpus=2)(lambda: 1).remote(), timeout=30) == 1
        other.signal(signal.SIGCONT)
        assert other.finish() == 0, other.dump()
    assert runs(tmp_path) == list(range(8))
