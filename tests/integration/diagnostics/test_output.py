"""What workers print reaches the driver's terminal and the session's files, and floods hurt nothing."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.processes import ROOT, Driver, run_driver, wait_until

pytestmark = pytest.mark.heavy


def test_prints_reach_the_terminal_with_a_prefix() -> None:
    code = """
    session = ftray.init(num_cpus=2)
    say("session", session.session_dir)

    @ftray.remote
    def speak(text):
        print("out", text)
        print("err", text, file=sys.stderr)
        return os.getpid()

    @ftray.remote
    class Speaker:
        def __init__(self):
            print("made")

        def speak(self):
            print("from the actor")
            print("no end of line", end="")
            return os.getpid()

    say("task", ftray.get(speak.remote("hello")))
    ftray.get(speak.options(name="first\\nsecond").remote("named"))
    speaker = Speaker.remote()
    say("actor", ftray.get(speaker.speak.remote()))
    os.write(1, b"unprefixed from the driver\\n")
    ftray.shutdown()
    """
    with run_driver(code) as driver:
        task = driver.wait_for("task ")
        actor = driver.wait_for("actor ")
        out = driver.out.splitlines()
        err = driver.err.splitlines()
        assert f"(speak pid={task}) out hello" in out
        assert f"(speak pid={task}) err hello" in err
        assert f"(first\\nsecond pid={task}) out named" in out
        assert f"(Speaker pid={actor}) made" in out
        assert f"(Speaker pid={actor}) from the actor" in out
        assert f"(Speaker pid={actor}) no end of line" in out
        assert "unprefixed from the driver" in out
        assert not {"\x01", "\x1b"} & set(driver.out + driver.err)
        logs = list(Path(driver.wait_for("session "), "logs").iterdir())
        texts = {path.name: path.read_text(errors="replace") for path in logs if path.is_file()}
        for text in ("out hello", "err hello", "from the actor", "no end of line"):
            names = [name for name, content in texts.items() if text in content]
            assert names, f"{text!r} is in none of {sorted(texts)}"
            assert any(pid in name for name in names for pid in (task, actor)), names


def test_an_actor_is_called_what_it_says() -> None:
    code = """
    ftray.init(num_cpus=1)

    @ftray.remote
    class Shard:
        def __init__(self, number):
            self.number = number

        def __repr__(self):
            return f"Shard({self.number})"

        def speak(self):
            print("here")
            thread = threading.Thread(target=print, args=("from a thread",))
            thread.start()
            thread.join()

    @ftray.remote
    class Waiter(Shard.__wrapped__):
        async def speak(self):
            print("here too")

    ftray.get([Shard.remote(3).speak.remote(), Waiter.remote(4).speak.remote()])
    """
    with run_driver(code) as driver:
        said = {re.sub(r"pid=\d+", "pid", line) for line in driver.out.splitlines()}
        assert said == {"(Shard(3) pid) here", "(Shard(3) pid) from a thread", "(Shard(4) pid) here too"}


def test_line_buffering_keeps_the_lines_of_an_unbuffered_driver_whole() -> None:
    """The manual's remedy, which `PRELUDE` applies to all test programs."""
    code = """
    @ftray.remote
    def speak():
        for number in range(100):
            print("line", number)
            time.sleep(0.003)  # so that the lines arrive in many batches

    ftray.init(num_cpus=1)
    speaking = speak.remote()
    while not ftray.wait([speaking], timeout=0)[0]:
        print("own", 1, 2, 3)
    """
    with run_driver(code, env={"PYTHONUNBUFFERED": "1"}) as driver:
        lines = set(driver.out.splitlines())
        forwarded = {line for line in lines if re.fullmatch(r"\(speak pid=\d+\) line \d+", line)}
        assert (len(forwarded), lines - forwarded) == (100, {"own 1 2 3"})


def test_on_a_terminal_workers_have_colours() -> None:
    program = """
import ftray

@ftray.remote
def speak():
    print("hello")

ftray.init(num_cpus=1)
ftray.get(speak.remote())
"""
    at_terminal = f"import pty, sys; sys.exit(pty.spawn([sys.executable, '-c', {program!r}]) >> 8)"
    for variables, prefix in (({}, r"\x1b\[36m\(speak pid=\d+\)\x1b\[0m"), ({"NO_COLOR": "1"}, r"\(speak pid=\d+\)")):
        plain = {name: value for name, value in os.environ.items() if name not in ("NO_COLOR", "FORCE_COLOR")}
        done = subprocess.run(
            [sys.executable, "-c", at_terminal], cwd=ROOT, stdin=subprocess.DEVNULL, capture_output=True, text=True,
            timeout=50, check=True, env={**plain, "TERM": "xterm", **variables},
        )  # fmt: skip
        assert re.fullmatch(rf"{prefix} hello", done.stdout.strip()), done


@pytest.mark.parametrize("where", [0, 1], ids=["own node", "another node"])
def test_the_last_lines_are_waited_for_when_a_node_is_slow(where: int) -> None:
    code = f"""
    from ftray.cluster_utils import Cluster
    from ftray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
    from support.processes import freeze

    @ftray.remote
    class Speaker:
        def speak(self, text):
            print(text)

    with Cluster(heads=1, nodes={where} + 1, config=dict(heartbeat_timeout_ms=20_000)) as cluster:
        cluster.connect()
        node = cluster.nodes[{where}]
        speaker = Speaker.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node.node_id, False)).remote()
        ftray.get(speaker.speak.remote("first words"))
        freeze(node.pid)
        threading.Timer(0.7, os.kill, (node.pid, signal.SIGCONT)).start()
        ftray.get(speaker.speak.remote("last words"))
        ftray.shutdown()
    """
    with Driver(code) as driver:
        assert driver.finish() == 0 and "last words" in driver.out, driver.dump()


def test_progress_is_seen_while_the_task_runs(tmp_path: Path) -> None:
    code = f"""
    session = ftray.init(num_cpus=2)
    folder = {str(tmp_path)!r}

    def until(name):
        while not os.path.exists(os.path.join(folder, name)):
            time.sleep(0.001)

    @ftray.remote
    def bar():
        for percent in (20, 40):
            print(f"\\r{{percent}}%", end="", file=sys.stderr, flush=True)
        until("bar")
        print("\\r100%", file=sys.stderr)
        until("over")

    @ftray.remote
    def dots():
        print("loading", end=" ")
        until("dots")
        print("done")
        until("over")

    say("session", session.session_dir)
    ftray.get([bar.remote(), dots.remote()])
    """
    with Driver(code) as driver:

        def wait_for(line: str) -> None:
            wait_until(lambda: re.search(rf"^\({line}$", driver.out + driver.err, re.M), what=driver.dump())

        wait_for(r"bar pid=\d+\) 40%")
        wait_for(r"dots pid=\d+\) loading ")
        (tmp_path / "bar").touch()
        (tmp_path / "dots").touch()
        wait_for(r"bar pid=\d+\) 100%")
        wait_for(r"dots pid=\d+\) loading done")
        (tmp_path / "over").touch()
        assert driver.finish() == 0
        logs = Path(driver.wait_for("session "), "logs")
        assert any(path.read_bytes() == b"\r20%\r40%\r100%\n" for path in logs.glob("worker-*.err"))


def test_output_of_a_task_is_there_when_the_program_ends() -> None:
    code = """
    ftray.init(num_cpus=1)

    @ftray.remote
    def speak(i):
        print("line", i)

    ftray.get([speak.remote(i) for i in range(200)])
    """
    with run_driver(code) as driver:
        numbers = [int(n) for n in re.findall(r"\(speak pid=\d+\) line (\d+)", driver.out)]
        assert numbers == list(range(200))


def test_output_of_subprocesses_and_native_code() -> None:
    code = """
    import subprocess
    ftray.init(num_cpus=1)

    @ftray.remote
    def speak():
        subprocess.run(["echo", "from a child"], check=True)
        os.write(2, b"from a descriptor\\n")

    @ftray.remote
    def before():
        print("before")

    ftray.get(before.remote())
    ftray.get(speak.remote())
    ftray.shutdown()
    """
    with run_driver(code) as driver:
        assert re.search(r"^\(speak pid=\d+\) from a child$", driver.out, re.M)
        assert re.search(r"^\(speak pid=\d+\) from a descriptor$", driver.err, re.M)


def test_log_to_driver_false_keeps_it_off_the_terminal() -> None:
    code = """
    session = ftray.init(num_cpus=1, log_to_driver=False)

    @ftray.remote
    def speak():
        print("quiet please")

    ftray.get(speak.remote())
    say("session", session.session_dir)
    ftray.shutdown()
    """
    with run_driver(code) as driver:
        assert "quiet" not in driver.out
        logs = Path(driver.wait_for("session "), "logs")
        assert any("quiet please" in path.read_text(errors="replace") for path in logs.iterdir() if path.is_file())


def test_odd_output_does_no_harm() -> None:
    code = r"""
    ftray.init(num_cpus=1)

    @ftray.remote
    def speak():
        print("umlaut \u00e4 and \U0001f600")
        os.write(1, b"\xff\xfe not text\n")
        os.write(1, b"\x00\x01\x02 control\n")
        print("lone \ud800 surrogate")
        print("\r\n\n")
        sys.stdout.buffer.write(b"raw bytes\n")
        sys.stdout.flush()
        print("x" * 300_000)
        print("last")
        return 1

    assert ftray.get(speak.remote()) == 1
    ftray.shutdown()
    """
    with run_driver(code) as driver:
        for text in ("umlaut \u00e4", "not text", "control", "surrogate", "raw bytes", "last"):
            assert text in driver.out, text


@pytest.mark.slow
def test_megabytes_of_output_hurt_nothing() -> None:
    code = """
    ftray.init(num_cpus=2)

    @ftray.remote
    def flood(megabytes):
        line = "x" * 99
        for _ in range(megabytes * 10_000):
            print(line)
        return megabytes

    @ftray.remote
    def add(a, b):
        return a + b

    ref = flood.remote(30)
    rounds = 0
    while not ftray.wait([ref], timeout=0)[0]:
        assert ftray.get([add.remote(i, 1) for i in range(20)], timeout=20) == list(range(1, 21))
        rounds += 1
    assert ftray.get(ref, timeout=30) == 30
    assert rounds > 0

    @ftray.remote
    def last():
        print("last words")

    ftray.get(last.remote(), timeout=20)
    # Not getrusage: that counts what the test's own process was before it became this one.
    status = open("/proc/self/status").read()
    say("peak", int(status.split("VmHWM:")[1].split()[0]) // 1024)
    ftray.shutdown()
    """
    with Driver(code) as driver:
        assert driver.finish(60) == 0, driver.dump()
        assert int(driver.wait_for("peak ")) < 250
        driver.check_clean()


def test_a_driver_whose_terminal_is_closed_goes_on() -> None:
    code = """
    session = ftray.init(num_cpus=1)

    @ftray.remote
    def speak(i):
        print("line", i)
        return i

    os.close(1)
    sys.stdout = open(os.devnull, "w")
    assert ftray.get([speak.remote(i) for i in range(20)]) == list(range(20))
    sys.stdout.close()
    assert ftray.get([speak.remote(i) for i in range(20)]) == list(range(20))
    sys.stdout = sys.__stdout__ = None
    ftray.shutdown()
    """
    with Driver(code, flags=()) as driver:
        assert driver.finish() == 0, driver.dump()
        driver.check_clean()
