"""Session folders: made, found while their node lives, swept when it is dead."""

from __future__ import annotations

import errno
import inspect
import json
import os
import shutil
import signal
import stat
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from ftray.raylet.session import dir_lock as claims
from ftray.raylet.session import folders as session
from ftray.raylet.session.dir_lock import State

DEAD_PID = 2**22 + 1
"""Beyond the largest process id there is."""


@pytest.fixture
def root() -> Iterator[Path]:
    """Short, because paths of sockets must be."""
    path = tempfile.mkdtemp(prefix="ft-", dir="/tmp")
    yield Path(path)
    shutil.rmtree(path)


def dead_session(root: Path, name: str, *, announced: bool = True) -> Path:
    path = root / name
    for sub in ("sockets", "logs", "gcs"):
        (path / sub).mkdir(parents=True)
    (path / "token").write_text("00")
    (path / claims.HOLDER).write_text(json.dumps({"pid": DEAD_PID, "processes": claims.processes()}))
    (path / "logs" / "raylet.log").write_text("last words")
    (path / "sockets" / "raylet.sock").write_text("")
    (path / "gcs" / "gcs.journal").write_text("")
    if announced:
        (path / "node.json").write_text(json.dumps({"pid": DEAD_PID, "started": 1.0}))
    return path


def announced(root: Path, started: float, **more: object) -> str:
    path = session.create_session(str(root))
    session.write_token(path, b"\x01\x02")
    session.write_node_json(path, {"pid": os.getpid(), "started": started, **more})
    return path


def test_a_session_belongs_to_its_user_alone(root: Path) -> None:
    path = session.create_session(str(root / "root"))
    session.write_token(path, b"secret")
    for name, mode in (("", 0o700), ("sockets", 0o700), ("logs", 0o700), ("gcs", 0o700), ("token", 0o600)):
        assert stat.S_IMODE(os.stat(os.path.join(path, name)).st_mode) == mode
    assert os.path.basename(path).startswith("session_2")
    assert os.path.basename(path).endswith(f"_{os.getpid()}")
    assert stat.S_IMODE(os.stat(root / "root").st_mode) == 0o700


def test_two_sessions_of_one_process_in_one_second(root: Path) -> None:
    assert len({session.create_session(str(root)) for _ in range(3)}) == 3


def test_a_root_that_cannot_be_trusted_is_refused(root: Path) -> None:
    root.chmod(0o777)
    with pytest.raises(session.SessionError, match="others may write"):
        session.create_session(str(root))
    file = root / "file"
    file.write_text("")
    with pytest.raises(session.SessionError, match="cannot use"):
        session.create_session(str(file))


def test_a_root_that_is_too_long_for_sockets_is_refused(root: Path) -> None:
    with pytest.raises(session.SessionError, match="too long"):
        session.create_session(str(root / ("x" * 100)))


def test_the_newest_live_session_is_found(root: Path) -> None:
    older = announced(root, 100.0)
    newer = announced(root, 200.0, node_id="ab")
    dead_session(root, "session_29990101-000000_1")
    found = session.find_sessions(str(root))[0]
    assert found["session_dir"] == newer
    assert found["token"] == "0102"
    assert found["node_id"] == "ab"
    assert [each["session_dir"] for each in session.find_sessions(str(root))] == [newer, older]


def test_nothing_is_found_where_nothing_is(root: Path) -> None:
    assert not session.find_sessions(str(root / "missing"))
    (root / "session_x").mkdir()
    (root / "session_x" / "node.json").write_text("[not json")
    assert not session.find_sessions(str(root))


def test_a_session_of_another_container_is_neither_found_nor_swept(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = announced(root, time.time())
    monkeypatch.setattr(claims, "processes", lambda: "another container")
    assert not session.find_sessions(str(root))
    assert [each["session_dir"] for each in session.find_sessions(str(root), State.ELSEWHERE)] == [path]
    session.clean_dead_sessions(str(root), kept=0)
    assert os.path.exists(os.path.join(path, "token"))


def test_no_other_process_is_taken_for_the_node(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    announced(root, time.time())
    found = session.find_sessions(str(root))[0]
    refused = OSError(errno.EPERM, "as a security profile says it")
    for pidfd_open in (getattr(os, "pidfd_open", Mock(side_effect=AttributeError)), Mock(side_effect=refused)):
        monkeypatch.setattr(os, "pidfd_open", pidfd_open, raising=False)
        assert not session.send_signal(found, signal.SIGCONT)(), "the node is this process, which has not ended"
    monkeypatch.setattr(claims, "processes", lambda: "another container")
    with pytest.raises(ProcessLookupError):
        session.send_signal(found, signal.SIGCONT)


def test_a_session_that_has_lost_its_lock_file_is_not_swept(root: Path) -> None:
    path = announced(root, time.time())
    os.unlink(os.path.join(path, claims.HOLDER))
    session.clean_dead_sessions(str(root), kept=0)
    assert os.path.exists(os.path.join(path, "token"))


# --- what is swept ----------------------------------------------------------------------------------------------------


def test_cleaning_leaves_the_logs(root: Path) -> None:
    path = dead_session(root, "session_20200101-000000_1")
    session.clean_session(str(path))
    session.clean_session(str(path))
    assert [entry.name for entry in path.iterdir()] == ["logs"]
    assert (path / "logs" / "raylet.log").read_text() == "last words"


def test_folders_nested_more_deeply_than_calls_can_be_are_removed(root: Path) -> None:
    """A program can make them in its working directory. No later node of the user would start."""
    path = root / "session_2026_1"
    (path / "environments" / "/".join("d" * 200)).mkdir(parents=True)
    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(len(inspect.stack(0)) + 150)
    try:
        session.clean_session(str(path))
    finally:
        sys.setrecursionlimit(limit)
    assert not (path / "environments").exists()


def test_dead_sessions_are_swept_and_the_newest_kept(root: Path) -> None:
    alive = announced(root, time.time())
    starting = session.create_session(str(root))  # no node.json yet, but its process lives
    for minute in range(14):
        dead_session(root, f"session_20200101-00{minute:02}00_{DEAD_PID}", announced=minute % 2 == 0)
    session.clean_dead_sessions(str(root), kept=10)
    dead = sorted(path for path in root.iterdir() if path.name.startswith("session_2020"))
    assert len(dead) == 10
    assert dead[0].name.startswith("session_20200101-0004")
    assert all([entry.name for entry in path.iterdir()] == ["logs"] for path in dead)
    assert os.path.exists(os.path.join(alive, "node.json"))
    assert os.path.exists(os.path.join(starting, "sockets"))


def test_folders_whose_maker_was_killed_are_swept(root: Path) -> None:
    old = root / f"{claims.NEW}a"
    new = root / f"{claims.NEW}b"
    for path in (old, new):
        path.mkdir()
    os.utime(old, (0, 0))
    session.clean_dead_sessions(str(root), kept=10)
    assert not old.exists() and new.exists()


def test_spilled_objects_are_swept_by_whoever_sees_them(root: Path) -> None:
    """Another container may have another disk there, or none."""
    path = dead_session(root, f"session_20200101-000000_{DEAD_PID}")
    disk = root / "disk"
    disk.mkdir()
    session.spill_elsewhere(str(path), str(disk))
    [spilled] = disk.iterdir()
    disk.rename(root / "away")
    session.clean_dead_sessions(str(root), kept=10)
    (root / "away").rename(disk)
    session.clean_dead_sessions(str(root), kept=10)
    assert not spilled.exists()


def test_the_usual_root_is_nobodys_if_somebody_else_has_made_it(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Anybody can, in `/tmp`: who joined a session there, or swept it, would do as they like."""
    announced(root, time.time())
    monkeypatch.setattr(session, "default_root", lambda: str(root))
    assert session.find_sessions(str(root))
    monkeypatch.setattr(os, "getuid", lambda: os.geteuid() + 1)
    assert not session.find_sessions(str(root))


def test_what_a_link_leads_to_is_not_removed(root: Path) -> None:
    path = dead_session(root, f"session_20200101-000000_{DEAD_PID}")
    (root / "others").mkdir()
    (root / "others" / "file").touch()
    (path / "environments").symlink_to(root / "others")
    session.clean_session(str(path))
    assert not os.path.lexists(path / "environments") and (root / "others" / "file").exists()


@pytest.mark.parametrize(("bytes_max", "left"), [(300, 3), (250, 2), (1, 1)])
def test_old_sessions_go_once_their_logs_are_too_large(root: Path, bytes_max: int, left: int) -> None:
    names = [f"session_20260101-00000{number}_{DEAD_PID}" for number in range(3)]
    for name in names:
        (dead_session(root, name) / "logs" / "raylet.log").write_bytes(bytes(100))
    session.clean_dead_sessions(str(root), 10, bytes_max)
    assert sorted(os.listdir(root)) == names[-left:]
