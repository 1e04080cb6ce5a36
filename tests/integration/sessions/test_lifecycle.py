"""Sessions begin and end: by the book, by accident and by force; and nothing is left of them."""

from __future__ import annotations

import concurrent.futures
import json
import os
import signal
import stat
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from support.processes import (
    MARK,
    ROOT,
    Driver,
    is_running,
    marked,
    run_driver,
    session_leftovers,
    shm_files,
    wait_for_none,
    wait_until,
)

import ftray
from ftray import exceptions

pytestmark = [pytest.mark.heavy, pytest.mark.cold_starts]


@pytest.fixture(autouse=True)
def _no_session_left() -> Iterator[None]:
    yield
    ftray.shutdown()


@pytest.fixture
def mark(monkeypatch: pytest.MonkeyPatch) -> str:
    name = uuid.uuid4().hex
    monkeypatch.setenv(MARK, name)
    return name


def add_remote() -> Any:
    @ftray.remote
    def add(a: int, b: int) -> int:
        return a + b

    return add


# --- by the book ----------------------------------------------------------------------------------------------------


def test_a_session_works_and_leaves_nothing_at_shutdown(mark: str) -> None:
    shm = shm_files()
    assert not ftray.is_initialized()
    session = ftray.init(num_cpus=2)
    assert ftray.is_initialized()
    assert ftray.get(add_remote().remote(1, 2)) == 3
    assert marked(mark)
    folder = Path(session.session_dir)
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700
    assert stat.S_IMODE((folder / "token").stat().st_mode) == 0o600
    ftray.shutdown()
    assert not ftray.is_initialized()
    assert marked(mark) == {}
    assert session_leftovers(folder) == []
    assert (folder / "logs").is_dir()
    assert not {name for name in shm_files() - shm if "ftray" in name}
    ftray.shutdown()  # once more does nothing


def test_shutdown_does_not_wait_for_what_runs(mark: str, tmp_path: Path) -> None:
    ftray.init(num_cpus=2)
    started = tmp_path / "started"

    @ftray.remote
    def forever() -> None:
        started.touch()
        while True:
            time.sleep(0.01)

    @ftray.remote
    class Sleeper:
        def forever(self) -> None:
            time.sleep(1000)

    sleeper = Sleeper.remote()
    refs = [forever.remote() for _ in range(5)] + [sleeper.forever.remote()]
    wait_until(started.exists)
    begun = time.monotonic()
    ftray.shutdown()
    assert time.monotonic() - begun < 3.0
    assert marked(mark) == {}
    with pytest.raises(exceptions.NotInitializedError):
        ftray.get(refs[0])


def test_init_again_after_shutdown() -> None:
    add = add_remote()
    ftray.init(num_cpus=1)
    old = add.remote(1, 1)
    assert ftray.get(old) == 2
    ftray.shutdown()
    ftray.init(num_cpus=1)
    assert ftray.get(add.remote(2, 2)) == 4  # the same remote function, exported anew
    with pytest.raises(exceptions.ForeignRefError, match="session that has ended"):
        ftray.get(old)
    with pytest.raises(exceptions.ForeignRefError):
        ftray.wait([old])
    with pytest.raises(exceptions.ForeignRefError):
        add.remote(old, 1)


class Mute:
    pass


def test_a_session_is_a_context_manager(mark: str) -> None:
    with ftray.init(num_cpus=1) as session:
        assert ftray.get(add_remote().remote(1, 2)) == 3
        assert session.session_dir in repr(session) and "ended" not in repr(session)
        assert session["node_id"] == session.node_id
        actors = [ftray.remote(Mute).remote(), ftray.remote(Mute).remote()]
        ftray.kill(actors[0])
        assert ["dead" in repr(actor) for actor in actors] == [True, False]
    assert not ftray.is_initialized()
    assert "has ended" in repr(session) and "has ended" in repr(actors[1])
    with pytest.raises(KeyError, match="mine"), ftray.init(num_cpus=1):
        raise KeyError("mine")
    assert not ftray.is_initialized()
    assert marked(mark) == {}


def test_init_twice_is_an_error_unless_told_otherwise() -> None:
    session = ftray.init(num_cpus=1)
    with pytest.raises(exceptions.AlreadyInitializedError, match=r"ftray\.shutdown\(\).*ignore_reinit_error"):
        ftray.init(num_cpus=1)
    assert ftray.init(num_cpus=4, ignore_reinit_error=True) is session
    assert ftray.get(add_remote().remote(1, 2)) == 3
    assert ftray.cluster_resources()["CPU"] == 1


QUESTIONS: list[Callable[[], Any]] = [
    ftray.list_named_actors, ftray.nodes, ftray.cluster_resources, ftray.available_resources, ftray.timeline,
]  # fmt: skip
"""Calls about a session, which begin none."""


def test_the_first_call_begins_a_session_by_itself() -> None:
    add = add_remote()

    @ftray.remote
    class Actor:
        def ping(self) -> str:
            return "pong"

    for question in QUESTIONS:
        with pytest.raises(exceptions.NotInitializedError, match=r"call ftray\.init\(\) first"):
            question()
    assert not ftray.is_initialized()
    # All but the first come after a shutdown.
    first: list[tuple[Callable[[], Any], Any]] = [
        (lambda: ftray.get(add.remote(1, 2)), 3),
        (lambda: ftray.get(Actor.remote().ping.remote()), "pong"),
        (lambda: ftray.get(ftray.put(7)), 7),
        (lambda: ftray.wait([]), ([], [])),
        (lambda: ftray.get_runtime_context().get_task_id(), None),
    ]
    for call, answer in first:
        assert call() == answer
        assert ftray.is_initialized()
        ftray.shutdown()
    with pytest.raises(ValueError, match="no live actor is named 'nobody'"):
        ftray.get_actor("nobody")
    with pytest.raises(exceptions.AlreadyInitializedError, match=r"an earlier call of ftray started one"):
        ftray.init(num_cpus=1)


def test_threads_that_call_first_at_once_share_a_session(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    together = threading.Barrier(8)

    def call(number: int) -> tuple[int, str]:
        together.wait()
        return ftray.get(ftray.put(number)), ftray.get_runtime_context().get_node_id()

    with concurrent.futures.ThreadPoolExecutor(8) as threads:
        values, nodes = zip(*threads.map(call, range(8)), strict=True)
    assert values == tuple(range(8))
    assert len(set(nodes)) == 1
    ftray.shutdown()
    monkeypatch.setenv("FTRAY_SESSION_ROOT", str(tmp_path))
    monkeypatch.setenv("FTRAY_ADDRESS", "auto")
    with pytest.raises(exceptions.ClusterNotFoundError):
        ftray.put(1)


def test_what_belongs_to_a_session_that_is_over_begins_no_other() -> None:
    ftray.init(num_cpus=1)

    @ftray.remote
    class Counter:
        def add(self) -> int:
            return 1

    counter = Counter.remote()
    ref = ftray.put(1)
    assert ftray.get(counter.add.remote()) == 1
    ftray.shutdown()
    calls: list[Callable[[], Any]] = [
        lambda: ftray.get(ref), lambda: ftray.get([ref]), lambda: ftray.wait([ref]), lambda: ftray.cancel(ref),
        lambda: counter.add.remote(), lambda: ftray.kill(counter), *QUESTIONS,
    ]  # fmt: skip
    for call in calls:
        with pytest.raises(exceptions.NotInitializedError, match=r"ftray\.init\(\)"):
            call()
    assert not ftray.is_initialized()


def test_a_program_that_ends_begins_no_session_but_its_last_threads_may() -> None:
    code = """
    import atexit

    def late(where):
        try:
            ftray.put(1)
            say(where, "began")
        except ftray.exceptions.NotInitializedError as error:
            say(where, "refused:", error)

    class Last:
        def __del__(self):
            late("finaliser")

    atexit.register(late, "atexit")
    threading.Thread(target=lambda: (threading.main_thread().join(), late("thread"), ftray.shutdown())).start()
    last = Last()
    """
    with run_driver(code) as driver:
        said = [line.split(":")[0] for line in driver.out.splitlines()]
        assert said == ["thread began", "atexit refused", "finaliser refused"], driver.dump()


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ({"num_cpus": -1}, ValueError, "num_cpus"),
        ({"num_cpus": "two"}, TypeError, "num_cpus"),
        ({"num_gpus": -0.5}, ValueError, "num_gpus"),
        ({"resources": {"CPU": 1}}, ValueError, "num_cpus"),
        ({"resources": {"widget": -1}}, ValueError, "widget"),
        ({"object_store_memory": 10}, ValueError, "object_store_memory must be at least 1 MiB"),
        ({"object_store_memory": "1GB"}, TypeError, "object_store_memory must be a number of bytes"),
        ({"labels": {"zone": 1}}, TypeError, "labels"),
        ({"object_store_memory": float("nan")}, ValueError, "object_store_memory must be at least 1 MiB"),
        ({"labels": "zone"}, TypeError, "labels"),
        ({"resources": ["disk"]}, TypeError, "resources"),
        ({"address": 1}, TypeError, "address must be a string"),
        ({"namespace": 123}, TypeError, "namespace must be a string"),
        ({"namespace": b"team"}, TypeError, "namespace must be a string"),
        ({"namespace": "caf\udce9"}, ValueError, "namespace must be valid UTF-8"),
        ({"labels": {"zone": "caf\udce9"}}, ValueError, "labels must be valid UTF-8"),
        ({"resources": {"caf\udce9": 1}}, ValueError, "a name must be valid UTF-8 text"),
        ({"log_to_driver": "no"}, TypeError, "log_to_driver must be True or False"),
        ({"ignore_reinit_error": "no"}, TypeError, "ignore_reinit_error must be True or False"),
        ({"local_mode": "yes"}, TypeError, "local_mode must be True or False"),
        ({"local_mode": True, "address": "auto"}, ValueError, "local_mode=True runs everything in this process"),
        ({"logging_level": "loud"}, ValueError, "loud"),
        ({"logging_level": 1.5}, TypeError, "logging_level"),
        ({"runtime_env": "env"}, TypeError, "runtime_env must be a dict"),
        ({"_system_config": "fast"}, TypeError, "_system_config must be a dict"),
        ({"address": "auto", "num_cpus": 2}, ValueError, "num_cpus describe a new node"),
        ({"address": "no address"}, ValueError, "host:port"),
        ({"_system_config": {"no_such_setting": 1}}, ValueError, "no_such_setting"),
        ({"num_cpu": 1}, TypeError, "num_cpu"),
    ],
)
def test_wrong_arguments_of_init_are_refused_before_anything_starts(
    arguments: dict[str, Any], error: type[Exception], text: str, mark: str
) -> None:
    with pytest.raises(error, match=text):
        ftray.init(**arguments)
    assert marked(mark) == {}
    assert not ftray.is_initialized()


def test_programs_in_odd_places(tmp_path: Path) -> None:
    """With more files open than `select.select` knows, where names are not UTF-8, and where there is no directory."""
    place = os.fsencode(tmp_path) + b"/caf\xe9"
    os.mkdir(place)
    module = """
def seven():
    return 7

def fails():
    raise KeyError(7)

def waits(started, over):
    started.set()
    over.wait()
"""
    Path(os.fsdecode(place), "mine.py").write_text(module)
    code = f"""
    import resource, shutil, subprocess

    resource.setrlimit(resource.RLIMIT_NOFILE, (4096, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    files = [os.open(os.devnull, os.O_RDONLY) for _ in range(1100)]
    place = os.fsdecode({place!r})
    sys.argv.append(place)
    sys.path.insert(0, place)
    os.chdir(place)
    os.environ["COLUMNS"] = "400"  # the tables of the command line cut long paths
    import mine

    def cwd():
        return os.getcwd()

    with ftray.init(num_cpus=1) as session:
        assert ftray.get(ftray.remote(mine.seven).remote()) == 7
        assert ftray.get(ftray.remote(cwd).remote()) == place
        try:
            ftray.get(ftray.remote(mine.fails).remote())
        except KeyError as error:
            assert place in str(error)
        started, over = threading.Event(), threading.Event()
        threading.Thread(target=mine.waits, args=(started, over)).start()
        started.wait()
        for words, shown in ((["stack"], "caf\ufffd/mine.py"), (["list", "drivers"], "caf\ufffd")):
            command = [sys.executable, "-m", "ftray.cli", *words, "--address", session["address"]]
            assert shown in subprocess.run(command, capture_output=True, text=True, check=True).stdout
        over.set()
    shutil.rmtree(place)
    with ftray.init(num_cpus=1):
        assert ftray.get(ftray.remote(abs).remote(-7)) == 7
    """
    run_driver(code).close()


# --- by accident and by force ---------------------------------------------------------------------------------------

BUSY = """
session = ftray.init(num_cpus=2)

@ftray.remote
def forever():
    while True:
        time.sleep(0.01)

@ftray.remote
class Actor:
    def ping(self):
        return "pong"

actor = Actor.remote()
assert ftray.get(actor.ping.remote()) == "pong"
big = ftray.put(bytes(1_000_000))
running = forever.remote()
print("session", session.session_dir)
print("node", session["pid"])
"""


@pytest.mark.parametrize(
    ("ending", "expected"),
    [
        ("", 0),
        ("sys.exit(3)", 3),
        ("os._exit(4)", 4),
        ("raise ValueError('mine')", 1),
        ("os.kill(os.getpid(), signal.SIGKILL)", -signal.SIGKILL),
        ("os.kill(os.getpid(), signal.SIGTERM)", -signal.SIGTERM),
    ],
)
def test_nothing_is_left_of_a_program_that_ends_without_shutdown(ending: str, expected: int) -> None:
    with Driver(BUSY + ending) as driver:
        session_dir = driver.wait_for("session ")
        assert driver.finish() == expected, driver.dump()
        driver.check_clean(session_dir)
        if expected == 0:
            assert "ends with 1 unfinished task (forever)" in driver.err
            assert len(driver.err.splitlines()) == 1


@pytest.mark.parametrize(
    "doing",
    [
        "ftray.get(running)",
        "ftray.wait([running])",
        "while True: pass",
        "time.sleep(1000)",
        "refs = [Actor.remote() for _ in range(1)]\nwhile True: refs = [forever.remote() for _ in range(100)]",
        "while True: ftray.get(actor.ping.remote())",
        "while True: ftray.put(bytes(200_000))",
    ],
)
def test_ctrl_c_ends_a_program_whatever_it_does(doing: str) -> None:
    with Driver(BUSY + "print('go')\n" + doing) as driver:
        session_dir = driver.wait_for("session ")
        driver.wait_for("go")
        # The line is printed before what comes after it: some microseconds in any of them.
        driver.signal(signal.SIGINT)
        assert driver.finish(10) == -signal.SIGINT, driver.dump()
        assert "KeyboardInterrupt" in driver.err
        driver.check_clean(session_dir)


def test_a_program_goes_on_after_ctrl_c() -> None:
    code = """
    session = ftray.init(num_cpus=2)

    @ftray.remote
    def add(a, b):
        return a + b

    @ftray.remote
    def forever():
        while True:
            time.sleep(0.01)

    running = forever.remote()
    caught = 0
    for _ in range(20):
        try:
            threading.Timer(0.01, os.kill, (os.getpid(), signal.SIGINT)).start()
            if caught % 2:
                ftray.get(running)
            else:
                while True:
                    refs = [add.remote(i, i) for i in range(20)]
                    assert ftray.get(refs) == [2 * i for i in range(20)]
        except KeyboardInterrupt:
            caught += 1
    assert ftray.get([add.remote(i, 1) for i in range(100)]) == list(range(1, 101))
    print("caught", caught)
    ftray.shutdown()
    """
    with run_driver(code) as driver:
        assert driver.wait_for("caught ") == "20"


def test_ctrl_c_ends_runs_of_asyncio_and_trio_in_good_order() -> None:
    code = """
    import asyncio, trio, trio.testing

    ftray.init(num_cpus=1)

    @ftray.remote
    def forever():
        while True:
            time.sleep(0.01)

    running = forever.remote()

    async def sleep(library, cancelled):
        try:
            await library.sleep(1000)
        except cancelled:
            say("tidied up")
            raise

    async def in_asyncio():
        other = asyncio.create_task(sleep(asyncio, asyncio.CancelledError))
        asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGINT)
        try:
            await running
        except asyncio.CancelledError:
            say("cancelled")
            raise

    async def in_trio():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sleep, trio, trio.Cancelled)
            nursery.start_soon(interrupt)
            await running

    async def interrupt():
        await trio.testing.wait_all_tasks_blocked()
        signal.raise_signal(signal.SIGINT)

    for run in (lambda: asyncio.run(in_asyncio()), lambda: trio.run(in_trio)):
        try:
            run()
        except* KeyboardInterrupt:
            say("interrupted")
    ftray.cancel(running)
    assert ftray.get(ftray.remote(abs).remote(-7)) == 7
    """
    with run_driver(code) as driver:
        assert driver.out.split("\n")[:-1] == ["cancelled", "tidied up", "interrupted", "tidied up", "interrupted"]


def test_the_node_and_its_workers_ignore_the_terminals_ctrl_c() -> None:
    """A terminal sends it to the foreground group, of which the node's processes are no members."""
    with Driver(BUSY + "print('go')\ntime.sleep(1000)") as driver:
        driver.wait_for("go")
        groups = {os.getpgid(pid) for pid in driver.left()}
        assert os.getpgid(driver.process.pid) not in groups


def test_a_child_that_outlives_its_program_does_not_keep_the_node() -> None:
    code = """
    import warnings
    warnings.simplefilter("ignore")
    session = ftray.init(num_cpus=1)
    print("session", session.session_dir)
    child = os.fork()
    if child == 0:
        time.sleep(1000)
    print("child", child)
    os.kill(os.getpid(), signal.SIGKILL)
    """
    with Driver(code) as driver:
        session_dir = driver.wait_for("session ")
        child = int(driver.wait_for("child "))
        driver.finish()
        wait_for_none(lambda: {pid for pid in driver.left() if pid != child}, 5.0, "processes")
        wait_for_none(lambda: session_leftovers(session_dir), 5.0)
        assert is_running(child)


def test_a_forked_child_that_exits_normally_leaves_its_parents_session_alone() -> None:
    code = """
    import warnings
    warnings.simplefilter("ignore")
    session = ftray.init(num_cpus=1)

    @ftray.remote
    def add(a, b):
        return a + b

    ref = add.remote(1, 2)
    child = os.fork()
    if child == 0:
        assert not ftray.is_initialized()
        try:
            ftray.get(ref)
        except ftray.exceptions.NotInitializedError as error:
            assert "os.fork" in str(error)
            sys.exit(7)
        sys.exit(1)
    _, status = os.waitpid(child, 0)
    print("child", os.waitstatus_to_exitcode(status))
    assert ftray.get(ref) == 3
    assert ftray.get([add.remote(i, 1) for i in range(50)]) == list(range(1, 51))
    ftray.shutdown()
    """
    with run_driver(code) as driver:
        assert driver.wait_for("child ") == "7", driver.dump()


def test_a_node_that_is_killed_is_reported_and_takes_its_workers_along() -> None:
    code = (
        BUSY
        + """
later = forever.remote()
print("go")
try:
    ftray.get(running)
except ftray.exceptions.LocalRayletDiedError as error:
    print("told", str(error).replace(chr(10), " "))
for call in (lambda: ftray.get(later), lambda: ftray.put(bytes(1_000_000)), lambda: ftray.get(forever.remote())):
    try:
        call()
    except ftray.exceptions.FtrayError as error:
        print("call", type(error).__name__, str(error).replace(chr(10), " "))
ftray.shutdown()
ftray.init(num_cpus=1)

@ftray.remote
def fine():
    return "again"

print("then", ftray.get(fine.remote()))
ftray.shutdown()
"""
    )
    with Driver(code) as driver:
        session_dir = driver.wait_for("session ")
        node = int(driver.wait_for("node "))
        driver.wait_for("go")
        old = set(driver.left())
        begun = time.monotonic()
        os.kill(node, signal.SIGKILL)
        told = driver.wait_for("told ")
        assert time.monotonic() - begun < 2.0
        assert "ftray.init()" in told
        wait_for_none(lambda: old & set(driver.left()), 5.0, "workers of the dead node")
        assert driver.wait_for("then ") == "again"
        assert driver.finish() == 0, driver.dump()
        calls = [line for line in driver.out.splitlines() if line.startswith("call ")]
        assert len(calls) == 3, driver.dump()
        assert all("LocalRayletDiedError" in line or "session is over" in line for line in calls), calls
        driver.check_clean()
        assert session_leftovers(session_dir) == [], "the next start sweeps what a dead node has left"


def test_a_worker_that_is_killed_while_idle_is_replaced() -> None:
    ftray.init(num_cpus=1)

    @ftray.remote
    def pid() -> int:
        return os.getpid()

    for _ in range(3):
        worker = ftray.get(pid.remote())
        os.kill(worker, signal.SIGKILL)
        wait_until(lambda worker=worker: not is_running(worker))
        assert ftray.get(pid.remote(), timeout=10) != worker


# --- joining --------------------------------------------------------------------------------------------------------


def test_auto_without_a_cluster_says_how_to_start_one(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("FTRAY_SESSION_ROOT", str(tmp_path))
    with pytest.raises(exceptions.ClusterNotFoundError, match="ftray start --head"):
        ftray.init(address="auto")
    monkeypatch.delenv("FTRAY_TOKEN", raising=False)
    with pytest.raises(exceptions.ClusterNotFoundError, match=r"127\.0\.0\.1:6379 .* FTRAY_TOKEN is not set"):
        ftray.init(address="127.0.0.1:6379")
    monkeypatch.setenv("FTRAY_ADDRESS", "auto")
    with pytest.raises(exceptions.ClusterNotFoundError):
        ftray.init()
    assert not ftray.is_initialized()
    with tempfile.TemporaryDirectory(prefix="ftray-", dir="/tmp") as root:  # paths of sockets are short
        monkeypatch.setenv("FTRAY_SESSION_ROOT", root)
        with ftray.init(address="local", num_cpus=1) as session:
            assert os.path.dirname(session.session_dir) == root, "its folder is where the commands look for it"
    monkeypatch.delenv("FTRAY_SESSION_ROOT")
    ftray.init(address="local", num_cpus=1)
    assert ftray.get(add_remote().remote(1, 2)) == 3


def test_another_program_joins_the_session_of_a_program(
    monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> None:
    code = """
    session = ftray.init(num_cpus=2, namespace="team")

    @ftray.remote
    class Board:
        def __init__(self):
            self.notes = []
        def note(self, text):
            self.notes.append(text)
            return len(self.notes)

    board = Board.options(name="board").remote()
    assert ftray.get(board.note.remote("mine")) == 1
    print("address", session["address"])
    signal.pause()
    """
    root = str(tmp_path_factory.mktemp("s"))
    with Driver(code, {"FTRAY_SESSION_ROOT": root}) as host:
        address = host.wait_for("address ")
        with ftray.init(address=address, namespace="team") as joined:
            info = joined.address_info
            assert joined["address"] == info["gcs_address"] == address
            assert (info["node_ip_address"], info["webui_url"], info["redis_address"]) == ("127.0.0.1", "", None)
            assert os.path.exists(info["raylet_socket_name"])
            assert ftray.get(add_remote().remote(1, 2)) == 3
            board = ftray.get_actor("board")
            assert ftray.get(board.note.remote("yours")) == 2
            large = ftray.put(bytes(1_000_000))
            assert ftray.get(ftray.remote(len).remote(large)) == 1_000_000
            gcs_address = ftray.get_runtime_context().gcs_address
            assert ftray.get(ftray.remote(lambda: ftray.init(ignore_reinit_error=True)["address"]).remote()) == address
        monkeypatch.setenv("FTRAY_SESSION_ROOT", root)
        for each in ("auto", gcs_address):
            monkeypatch.setenv("FTRAY_ADDRESS", each)
            with ftray.init(namespace="team") as joined:
                assert joined["address"] == address
                board = ftray.get_actor("board")
                noted = ftray.get(board.note.remote("again"))
        assert noted == 4, "it went on while nobody had joined"
        with ftray.init(namespace="team"):
            waits = ftray.remote(time.sleep).remote(1000)
            host.signal(signal.SIGKILL)
            with pytest.raises(exceptions.LocalRayletDiedError, match="the program that had begun the session is gone"):
                ftray.get(waits, timeout=20)
        with pytest.raises(exceptions.ClusterNotFoundError):
            ftray.init(address=address)


@pytest.fixture
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    """A node that programs can join."""
    root = tmp_path_factory.mktemp("s")
    spec = {"head": True, "lifeline": True, "num_cpus": 2, "session_root": str(root), "port": 0}
    process = subprocess.Popen(
        [sys.executable, "-m", "ftray.operations.node.main"],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=ROOT, start_new_session=True,
    )  # fmt: skip
    assert process.stdin is not None and process.stdout is not None
    try:
        process.stdin.write(json.dumps(spec).encode() + b"\n")
        process.stdin.flush()
        yield {**json.loads(process.stdout.readline()), "root": str(root)}
    finally:
        process.stdin.close()
        process.stdout.close()
        try:
            process.wait(10)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
            raise


def test_joining_a_node_by_address(node: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FTRAY_SESSION_ROOT", node["root"])
    add = add_remote()
    with ftray.init(address="auto"):
        assert ftray.get(add.remote(1, 2)) == 3
        assert is_running(node["pid"])
    assert is_running(node["pid"]), "leaving does not end a node that somebody else has started"
    monkeypatch.setenv("FTRAY_ADDRESS", "auto")
    with ftray.init() as session:
        assert session.node_id == node["node_id"]
        assert ftray.get(add.remote(1, 2)) == 3
    monkeypatch.delenv("FTRAY_ADDRESS")
    tcp = next(each for each in node["gcs_endpoints"] if each.startswith("tcp:"))
    with ftray.init(address=tcp.removeprefix("tcp:")):
        assert ftray.get(add.remote(1, 2)) == 3
    monkeypatch.setenv("FTRAY_TOKEN", "00" * 32)
    with pytest.raises(exceptions.AuthenticationError, match="FTRAY_TOKEN"):
        ftray.init(address="auto")
    assert not ftray.is_initialized()


def test_two_programs_share_a_node_and_end_apart(node: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FTRAY_SESSION_ROOT", node["root"])
    code = """
    ftray.init(address="auto")

    @ftray.remote
    def forever():
        while True:
            time.sleep(0.01)

    refs = [forever.remote() for _ in range(10)]
    print("go")
    time.sleep(1000)
    """
    with Driver(code, {"FTRAY_SESSION_ROOT": node["root"]}) as other, ftray.init(address="auto"):
        other.wait_for("go")
        other.signal(signal.SIGKILL)
        other.finish()
        # Its tasks end with it: their CPUs are ours.
        assert ftray.get([add_remote().remote(i, 1) for i in range(20)], timeout=10) == list(range(1, 21))
        wait_until(lambda: ftray.available_resources().get("CPU") == 2, what="all CPUs free")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"num_cpu": 2}, "did you mean 'num_cpus'"),
        ({"runtime_env": {"env_var": {}}}, "did you mean 'env_vars'"),
    ],
)
def test_options_that_init_does_not_have(options: dict[str, Any], message: str) -> None:
    with pytest.raises(TypeError, match=message):
        ftray.init(**options)
    assert not ftray.is_initialized()
