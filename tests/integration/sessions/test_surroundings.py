"""Whole sessions where a system is not as usual: it refuses calls, shows nothing of other processes, has odd names, or
has no place for what others expect."""

from __future__ import annotations

import os
import pwd
import shutil
from pathlib import Path
from typing import Any

import pytest
from support import refusals
from support.processes import Driver, run_driver

import ftray

pytestmark = [pytest.mark.heavy, pytest.mark.python_build, pytest.mark.cold_starts]

WHOLE = """
import numpy as np
from ftray.util.multiprocessing import Pool

@ftray.remote
def add(a, b):
    return a + b

@ftray.remote
class Sum:
    def __init__(self):
        self.total = 0.0

    def add(self, array):
        self.total += array.sum()
        return self.total

with ftray.init(num_cpus=2, object_store_memory=64 << 20) as session:
    say("session", session.session_dir)
    assert ftray.get([add.remote(x, 1) for x in range(50)]) == list(range(1, 51))
    total = Sum.remote()
    assert ftray.get(total.add.remote(ftray.put(np.ones(500_000)))) == 500_000
    assert ftray.get(add.remote(np.ones(500_000), 1)).sum() == 1_000_000
    with Pool(2) as pool:
        assert pool.map(abs, range(-10, 0)) == list(range(10, 0, -1))
say("all done")
"""
"""Most of what a session does."""


def run_whole(under: list[str], **environ: str) -> str:
    """Runs `WHOLE`, which must leave nothing behind; returns the log of its node."""
    with run_driver(WHOLE, 40, environ, under) as driver:
        assert "all done" in driver.out, driver.dump()
        session_dir = driver.wait_for("session")
        driver.check_clean(session_dir)
        return Path(session_dir, "logs", "raylet.log").read_text()


@pytest.mark.parametrize(
    "refused",
    [
        ("ENOSYS:memfd_create", "ENOSYS:pidfd_open", "ENOSYS:eventfd2"),
        ("EPERM:memfd_create", "EPERM:pidfd_open", "EPERM:eventfd2"),
    ],
    ids=["an old kernel", "a sandbox"],
)
def test_a_system_that_refuses_calls_has_whole_sessions(refused: tuple[str, ...]) -> None:
    if why_not := refusals.why_not():
        pytest.skip(why_not)
    log = run_whole(refusals.command(*refused))
    assert "Traceback" not in log, log
    assert "killing it" not in log, log


def test_without_a_memfd_a_worker_that_holds_the_gil_shows_its_stack() -> None:
    if why_not := refusals.why_not():
        pytest.skip(why_not)
    code = """
    import re, subprocess, tempfile
    from support.processes import wait_until

    def stuck():
        with tempfile.TemporaryFile():
            re.match(r"(a|aa)+$", "a" * 60 + "b")

    with ftray.init(num_cpus=1, object_store_memory=64 << 20) as session:
        ref = ftray.remote(stuck).remote()
        command = [sys.executable, "-m", "ftray.cli", "stack", "--json", "--address", session.session_dir]
        wait_until(lambda: "in stuck" in subprocess.run(command, capture_output=True, text=True).stdout, 30)
        ftray.cancel(ref, force=True)
    """
    with run_driver(code, 40, {}, refusals.command("EPERM:memfd_create")) as driver:
        driver.check_clean()


def test_a_program_with_fewer_rights_than_the_node_joins_it() -> None:
    """It may not look into the node's `/proc/<pid>/fd`."""
    if os.getuid() or not shutil.which("setpriv"):
        pytest.skip("rights are taken away by root, with the command setpriv (Debian's util-linux)")
    host_code = """
    with ftray.init(num_cpus=1) as session:
        say("node", session.address_info["pid"], session.session_dir)
        sys.stdin.read()
        signal.pause()
    """
    guest_code = """
    import numpy as np
    try:
        os.readlink("/proc/" + os.environ["NODE"] + "/fd/0")
    except PermissionError:
        say("closed")
    with ftray.init(address=os.environ["SESSION"]):
        say("sum", int(ftray.get(ftray.put(np.ones(500_000))).sum()))
    """
    with Driver(host_code) as host:
        pid, session_dir = host.wait_for("node").split()
        under = ["setpriv", "--bounding-set=-all", "--inh-caps=-all", "--no-new-privs"]
        with run_driver(guest_code, 20, {"NODE": pid, "SESSION": session_dir}, under) as guest:
            assert guest.out.splitlines() == ["closed", "sum 500000"], guest.dump()


# --- names and places -------------------------------------------------------------------------------------------------

ODD = b"caf\xe9"
"""A name from a time before UTF-8."""
ODD_TEXT = os.fsdecode(ODD)

PLACES = """
def places():
    try:
        here = os.getcwdb()
    except FileNotFoundError:
        here = b"gone"
    return os.path.basename(here), os.environb.get(b"ODD")

@ftray.remote
class Actor:
    def places(self):
        return places()

with ftray.init(num_cpus=1) as session:
    found = ftray.get(ftray.remote(places).remote())
    assert found == ftray.get(Actor.remote().places.remote()) == places(), found
    say("found", *found)
"""


def changing(directory: bytes, then: str = "") -> list[str]:
    """Runs what follows in a folder."""
    return ["sh", "-c", f'cd "$0" && {then or ":"} && exec "$@"', os.fsdecode(directory)]


@pytest.mark.parametrize("locale", ["C.UTF-8", "POSIX"])
def test_folders_arguments_and_variables_need_not_be_text(tmp_path: Path, locale: str) -> None:
    folder = os.path.join(os.fsencode(tmp_path), ODD)
    os.mkdir(folder)
    environ = {"ODD": ODD_TEXT, ODD_TEXT: "1", "LC_ALL": locale, "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    with run_driver(PLACES, env=environ, under=changing(folder)) as driver:
        assert driver.out.strip() == f"found {ODD!r} {ODD!r}"


def test_the_folder_where_a_program_starts_may_be_gone(tmp_path: Path) -> None:
    folder = tmp_path / "gone"
    folder.mkdir()
    under = changing(os.fsencode(folder), 'rmdir "$0"')
    with run_driver(PLACES, under=under) as driver:
        assert driver.out.strip() == "found b'gone' None"


def test_nobody_needs_a_home_or_a_name() -> None:
    if os.getuid() or not shutil.which("setpriv"):
        pytest.skip("another user is taken on by root, with the command setpriv (Debian's util-linux)")
    uid = 61_234
    with pytest.raises(KeyError):
        pwd.getpwuid(uid)
    # Who reads any file can use the interpreter wherever it is.
    under = ["env", "-u", "HOME", "-u", "USER", "-u", "LOGNAME", "TMPDIR=/nowhere", "setpriv", f"--reuid={uid}"]
    under += [f"--regid={uid}", "--clear-groups", "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
    try:
        run_whole(under)
    finally:
        shutil.rmtree(f"/tmp/ftray-{uid}")


def test_names_that_are_no_text_are_refused_where_they_are_given(session: Any) -> None:
    @ftray.remote
    def one() -> int:
        return 1

    @ftray.remote
    class Actor:
        pass

    for wrong in (
        lambda: one.options(name=ODD_TEXT).remote(),
        lambda: one.options(resources={ODD_TEXT: 1}).remote(),
        lambda: Actor.options(name=ODD_TEXT).remote(),
        lambda: Actor.options(concurrency_groups={ODD_TEXT: 1}).remote(),
        lambda: ftray.get_actor(ODD_TEXT),
    ):
        with pytest.raises(ValueError, match="valid UTF-8"):
            wrong()
    assert ftray.get(one.remote()) == 1
