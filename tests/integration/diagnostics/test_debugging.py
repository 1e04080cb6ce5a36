"""`breakpoint()` in tasks and actors, and `ftray debug`, which attaches to it."""

from __future__ import annotations

import asyncio
import json
import os
import pty
import signal
import sys
from collections.abc import Callable
from typing import Any

import pytest
from click.testing import CliRunner
from support.processes import ROOT, Driver, wait_until

import ftray
from ftray.cli import main

pytestmark = [pytest.mark.heavy, pytest.mark.python_build]

SESSION = {"num_cpus": 1, "log_to_driver": False}

Debug = Callable[..., str]


@pytest.fixture
def debug(session: Any) -> Debug:
    """Types lines at the breakpoint that waits or is about to; returns what is shown."""

    def run(*lines: str) -> str:
        wait_until(lambda: waiting(session), what="something waits at a breakpoint")
        typed = "".join(f"{line}\n" for line in lines)
        done = CliRunner().invoke(main, ["debug", "--address", session.session_dir], input=typed)
        assert done.exit_code == 0, done.output
        return done.output

    return run


def waiting(session: Any) -> list[dict[str, Any]]:
    shown = CliRunner().invoke(main, ["debug", "--address", session.session_dir, "--json"])
    found: list[dict[str, Any]] = json.loads(shown.output)["breakpoints"]
    return found


@ftray.remote
def doubled(x: int) -> int:
    breakpoint()
    y = 2 * ftray.get(ftray.put(x))
    return y


@ftray.remote
class Worker:
    def count(self, n: int) -> int:
        import pdb

        for i in range(n):
            pdb.set_trace()
            self.last = i
        return self.last

    def post_mortem(self) -> str:
        import pdb

        try:
            self.count("many")  # type: ignore[arg-type]
        except TypeError:
            pdb.post_mortem()
        return "looked at"


@ftray.remote
class AsyncWorker:
    async def wait(self) -> int:
        breakpoint()
        await asyncio.sleep(0.001)
        return os.getpid()


def test_a_task_is_looked_at_and_changed(session: Any, debug: Debug) -> None:
    ref = doubled.remote(3)
    shown = debug("p x", "!x = 10", "s", "s", "w", "c")
    assert f"doubled, process {os.getpid()}," not in shown and "doubled, process" in shown
    assert "(Pdb) 3\n" in shown and "-> return y" in shown and "has left its breakpoint" in shown
    assert "/ftray/" not in shown, "the runtime's frames are not the user's business"
    assert ftray.get(ref) == 20
    assert waiting(session) == []


def test_at_the_end_of_the_function_the_debugger_lets_go(debug: Debug) -> None:
    ref = doubled.remote(3)
    shown = debug("r", "n", "p 'too late'")
    assert "--Return--" in shown and "too late" not in shown
    assert ftray.get(ref) == 6
    assert ftray.get(ftray.remote(len).remote([1])) == 1


def test_one_may_leave_and_come_back(debug: Debug) -> None:
    worker = Worker.remote()
    ref = worker.count.remote(2)
    assert "stays at its breakpoint" in debug("p i + 100")
    assert "(Pdb) 101" not in debug("!print(i + 200)", "c")
    assert "1\n" in debug("p i", "c")
    assert ftray.get(ref) == 1


def test_post_mortem(debug: Debug) -> None:
    ref = Worker.remote().post_mortem.remote()
    assert "'many'" in debug("p n", "c")
    assert ftray.get(ref) == "looked at"


def test_a_coroutine_is_followed_over_its_pauses(debug: Debug) -> None:
    ref = AsyncWorker.remote().wait.remote()
    shown = debug("n", "n", "n", "n")
    assert "-> return os.getpid()" in shown
    assert isinstance(ftray.get(ref), int)


def test_quitting_fails_the_task_and_cancelling_ends_the_debugger(session: Any, debug: Debug) -> None:
    ref = doubled.remote(3)
    debug("q")
    with pytest.raises(ftray.exceptions.TaskError, match="BdbQuit"):
        ftray.get(ref)
    ref = doubled.remote(3)
    wait_until(lambda: waiting(session))
    ftray.cancel(ref)
    with pytest.raises(ftray.exceptions.TaskCancelledError):
        ftray.get(ref, timeout=20)
    wait_until(lambda: not waiting(session))


def test_a_process_that_waits_nowhere(session: Any) -> None:
    done = CliRunner().invoke(main, ["debug", "--address", session.session_dir, "1"])
    assert done.exit_code == 1 and "process 1 is not at a breakpoint" in done.output


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")  # The child only executes a program.
def test_at_a_terminal_until_ctrl_c_ends_the_program() -> None:
    code = """
    session = ftray.init(num_cpus=1)
    say("session", session.session_dir)

    @ftray.remote
    def halved(x):
        breakpoint()
        return x / 2

    ftray.get(halved.remote(7))
    """
    with Driver(code) as driver:
        command = ["-m", "ftray.cli", "debug", "--address", driver.wait_for("session ")]
        pid, terminal = pty.fork()
        if pid == 0:
            os.chdir(ROOT)
            os.execve(sys.executable, [sys.executable, *command], {**os.environ, "TERM": "dumb"})
        seen = b""

        def read_until(text: bytes) -> None:
            nonlocal seen
            while text not in seen:
                seen += os.read(terminal, 65536)

        read_until(b"(Pdb) ")
        os.write(terminal, b"p x * 111\r")
        read_until(b"777")
        driver.signal(signal.SIGINT)
        assert driver.finish() != 0 and "KeyboardInterrupt" in driver.err
        driver.check_clean()
        os.write(terminal, b"p x\r")
        read_until(b"has left its breakpoint")
        read_until(b"no active breakpoints")
        os.write(terminal, b"\x03")
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0, seen.decode()
        os.close(terminal)
