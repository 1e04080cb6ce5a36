"""Who holds a folder, as it is seen from the holder's own container, from others, and where locks can't be had.

Another container's view is made by giving the space of process ids another name. `test_containers.py` has real ones.
"""

from __future__ import annotations

import errno
import fcntl
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from support.processes import wait_until

from ftray.raylet.session import dir_lock
from ftray.raylet.session.dir_lock import State, state_of

HOLD = """
import os, sys
from ftray.raylet.session import dir_lock
os.write(1, dir_lock.make(sys.argv[1], "claimed").encode() + b"\\n")
if "fork" in sys.argv and os.fork() == 0:
    os.write(1, b"forked\\n")
sys.stdin.read()
"""


class Holder:
    """A process that claims a folder."""

    def __init__(self, root: Path, *arguments: str) -> None:
        command = [sys.executable, "-c", HOLD, str(root), *arguments]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.folder = self.read()

    def read(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline().decode().strip()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def close(self) -> None:
        """Ends what it has forked, too."""
        self.process.communicate()


@pytest.fixture
def holder(tmp_path: Path) -> Iterator[Holder]:
    made = Holder(tmp_path)
    yield made
    made.close()


@pytest.fixture
def elsewhere(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """From its call on, this process is in another container."""
    return lambda: monkeypatch.setattr(dir_lock, "processes", lambda: "another container")


def no_locks(fd: int, how: int) -> None:
    raise OSError(errno.ENOLCK, "No locks available")


def age(folder: str, seconds: float) -> None:
    """The holder has been silent for so long."""
    then = time.time() - seconds
    os.utime(os.path.join(folder, dir_lock.HOLDER), (then, then))


def test_a_folder_is_its_holders_until_that_ends(holder: Holder) -> None:
    assert state_of(holder.folder) is State.HERE
    holder.kill()
    assert state_of(holder.folder) is State.OVER
    assert state_of(os.path.dirname(holder.folder)) is None


def test_another_container_knows_it_by_the_lock(holder: Holder, elsewhere: Callable[[], None]) -> None:
    elsewhere()
    assert state_of(holder.folder) is State.ELSEWHERE
    holder.kill()
    assert state_of(holder.folder) is State.OVER


def test_a_recycled_process_id_holds_nothing(tmp_path: Path) -> None:
    folder = dir_lock.make(str(tmp_path), "mine")
    assert state_of(folder) is State.HERE
    path = Path(folder, dir_lock.HOLDER)
    said = json.loads(path.read_text())
    path.write_text(json.dumps({**said, "start_ticks": said["start_ticks"] + 1}))
    assert state_of(folder) is State.OVER
    dir_lock.release(folder)


def test_what_is_forked_from_the_holder_holds_nothing(tmp_path: Path, elsewhere: Callable[[], None]) -> None:
    """A node's template and workers are. None of them may keep a dead node's session."""
    holder = Holder(tmp_path, "fork")
    assert holder.read() == "forked"
    elsewhere()
    assert state_of(holder.folder) is State.ELSEWHERE
    holder.kill()
    assert state_of(holder.folder) is State.OVER, "its child lives on"
    holder.close()


@pytest.mark.parametrize("share", ["without locks", "with locks of each machine's own"])
def test_on_a_share_signs_of_life_count(
    share: str, holder: Holder, elsewhere: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    elsewhere()
    if share == "without locks":
        monkeypatch.setattr(fcntl, "flock", no_locks)
    else:
        holder.kill()  # a free lock is all that another machine sees of a holder that lives
        monkeypatch.setattr(dir_lock, "is_local", lambda folder: False)
    assert state_of(holder.folder) is State.ELSEWHERE
    age(holder.folder, dir_lock.SILENCE_S + 60)
    assert state_of(holder.folder) is State.OVER


def test_a_holder_gives_signs_of_life(tmp_path: Path) -> None:
    folder = dir_lock.make(str(tmp_path), "mine")
    age(folder, 1000)
    dir_lock.heartbeat()
    assert time.time() - os.stat(os.path.join(folder, dir_lock.HOLDER)).st_mtime < 900
    dir_lock.release(folder)


def test_where_no_locks_can_be_had_a_session_begins_all_the_same(
    tmp_path: Path, elsewhere: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fcntl, "flock", no_locks)
    folder = dir_lock.make(str(tmp_path), "mine")
    assert state_of(folder) is State.HERE
    monkeypatch.undo()
    elsewhere()
    assert state_of(folder) is State.ELSEWHERE, "its lock is free because it could not be taken"
    dir_lock.release(folder)


def test_names_that_are_taken_get_a_number(tmp_path: Path) -> None:
    folders = [dir_lock.make(str(tmp_path), "same") for _ in range(3)]
    assert [os.path.basename(folder) for folder in folders] == ["same", "same.1", "same.2"]
    for folder in folders:
        dir_lock.release(folder)
    assert len(os.listdir(tmp_path)) == 3


def test_what_cleans_up_old_files_spares_folders_that_are_held(tmp_path: Path) -> None:
    tool = shutil.which("systemd-tmpfiles")
    if tool is None:
        pytest.skip("this machine has no systemd-tmpfiles")
    (tmp_path / "root").mkdir()
    folder = dir_lock.make(str(tmp_path / "root"), "mine")
    spared = tmp_path / "root" / "spared"
    left = tmp_path / "root" / "left"
    for path in (Path(folder, "logs"), spared, left):
        path.mkdir()
        (path / "file").touch()
    dir_lock.spare(str(spared))
    rules = tmp_path / "rules"
    rules.write_text(f"e {tmp_path}/root - - - 0\n")
    subprocess.run([tool, "--clean", str(rules)], check=True)
    assert (Path(folder) / "logs" / "file").exists() and (spared / "file").exists() and not left.exists()
    for each in (folder, str(spared)):
        dir_lock.release(each)
    subprocess.run([tool, "--clean", str(rules)], check=True)
    assert not os.listdir(tmp_path / "root")


def test_a_zombie_has_not_exited_while_another_of_its_threads_runs():
    program = """
import ctypes, sys, threading
threading.Thread(target=sys.stdin.read).start()
ctypes.CDLL(None).pthread_exit(None)
"""
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE) as process:
        path = f"/proc/{process.pid}/stat"
        ticks = int(dir_lock.stat_fields(path)[19])
        wait_until(lambda: dir_lock.stat_fields(path)[0] == "Z")
        assert not dir_lock.has_exited(process.pid, ticks)
        process.kill()
        wait_until(lambda: dir_lock.has_exited(process.pid, ticks))
    assert dir_lock.has_exited(process.pid, ticks)
