"""Containers that share `/tmp`: what one has begun, the others neither take for their own nor sweep."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.machines import NAMESPACES, ROOT, Container, container, why_not

from ftray.raylet.session import folders
from ftray.raylet.session.dir_lock import State

WHY_NOT = why_not()
pytestmark = [pytest.mark.heavy, pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT), pytest.mark.needs("namespaces")]

START = ("start", "--head", "--port", "0", "--num-cpus", "1", "--object-store-memory", "16MB")


@pytest.fixture
def root(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The session root of all of them."""
    with tempfile.TemporaryDirectory(prefix="ft-", dir="/tmp") as root:
        for name in ("FTRAY_TOKEN", "FTRAY_ADDRESS"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("FTRAY_SESSION_ROOT", root)
        monkeypatch.setenv("PYTHONPATH", str(ROOT))
        yield Path(root)


@pytest.fixture
def other(root: Path) -> Iterator[Container]:
    with container() as made:
        yield made


def here(*arguments: str, code: int = 0) -> str:
    """What a command prints here."""
    command = [sys.executable, "-m", "ftray.cli", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def files(session_dir: str) -> set[str]:
    return {name for name in ("node.json", "token", "sockets", "gcs") if Path(session_dir, name).exists()}


@pytest.mark.slow
def test_a_node_of_another_container_is_left_alone_and_swept_when_it_is_dead(root: Path, other: Container) -> None:
    theirs: dict[str, Any] = other.ftray(*START)
    whole = files(theirs["session_dir"])
    assert "another container" in here("status", code=3)
    assert "run `ftray stop` there" in here("stop", code=3)
    mine = here(*START)
    assert "is ready" in mine
    assert files(theirs["session_dir"]) == whole
    assert theirs["node_id"][:12] not in here("status")
    assert "Stopped head node" in here("stop")
    assert other.ftray("status")["node"]["node_id"] == theirs["node_id"]
    other.stop()
    [dead] = [path for path in map(str, root.glob("session_*")) if folders.state_of(path) is State.OVER and files(path)]
    assert dead == theirs["session_dir"]
    folders.clean_dead_sessions(str(root), kept=10)
    assert not files(dead)


PROGRAM = """
import sys, ftray
session = ftray.init(num_cpus=1, object_store_memory=16 << 20)
print(session.session_dir, flush=True)
sys.stdin.readline()
print(ftray.get(ftray.remote(abs).remote(-7)), flush=True)
"""


def test_programs_of_two_containers_run_side_by_side(root: Path, other: Container) -> None:
    """The other one's session is newer: `auto` means that of this container all the same."""

    def join(address: str) -> subprocess.CompletedProcess[str]:
        code = "import ftray, sys; print(ftray.init(address=sys.argv[1]).session_dir)"
        return subprocess.run([sys.executable, "-c", code, address], capture_output=True, text=True, check=False)

    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    command = [sys.executable, "-c", PROGRAM]
    with subprocess.Popen(command, **pipes) as mine:
        folder = mine.stdout.readline().decode().strip()
        with other.start(*command, **pipes) as theirs:
            assert theirs.stdout is not None
            their_folder = theirs.stdout.readline().decode().strip()
            assert join("auto").stdout.strip() == folder
            assert "ClusterNotFoundError" in (said := join(their_folder).stderr) and "another container" in said
            assert theirs.communicate(b"\n", timeout=30)[0] == b"7\n"
        assert mine.communicate(b"\n", timeout=30)[0] == b"7\n"


def test_what_a_killed_container_leaves_is_swept_by_the_next(root: Path) -> None:
    with container() as first:
        dead = first.ftray(*START)["session_dir"]
    with container() as second:
        second.ftray(*START)
        assert not files(dead)


def test_the_first_process_of_a_container_ends_when_it_is_told_to(root: Path) -> None:
    command = ["unshare", *NAMESPACES, sys.executable, "-m", "ftray.cli", *START, "--block", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as unshare:
        assert unshare.stdout is not None
        ready = json.loads(unshare.stdout.readline())
        [first] = Path(f"/proc/{unshare.pid}/task/{unshare.pid}/children").read_text().split()
        os.kill(int(first), signal.SIGTERM)
        assert unshare.wait(20) == 0
        assert not files(ready["session_dir"])
