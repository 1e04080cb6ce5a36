"""Session folders, which hold a node's sockets, logs and journal, and let other processes find it.

Role: shell, without node imports, because the CLI and `init` use it before anything else is imported. Each node process
has one folder, `<root>/session_<YYYYmmdd-HHMMSS>_<pid>/`; docs/reference/sessions.md lists its contents.

Rules: root and folder are private to the user (mode 0700), since the token gives access to the cluster. `dir_lock.py`
decides whether a session is alive and local; only those can be joined or stopped. A starting node cleans up after
killed ones, but leaves alone any session that may be alive.
"""

from __future__ import annotations

import itertools
import json
import os
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ftray.base.atomic_files import replace_file
from ftray.base.wire.text import is_text
from ftray.exceptions import FtrayError
from ftray.raylet.session import dir_lock
from ftray.raylet.session.dir_lock import State
from ftray.raylet.session.log_folder import list_files

SOCKET_PATH_BYTES_MAX = 107
"""The kernel's limit for the path of a unix socket."""
_PREFIX = "session_"
_WHOLE_CLUSTER = "cluster-address"
_SPILL_PREFIX = "ftray-spill-"
_LONGEST_SOCKET = "/sockets/w-000000000000.sock"


class SessionError(FtrayError):
    """The session folder cannot be created, or must not be trusted."""


def default_root() -> str:
    """The root of this user's sessions."""
    return f"/tmp/ftray-{_user_id()}"


def _user_id() -> int:
    """Windows has no such ids, and gives 0 as the owner of each file."""
    return os.getuid() if hasattr(os, "getuid") else 0


def default_gcs_dir(root: str, host: str, port: int | str) -> str:
    """The directory of a replicated head that was given none."""
    return os.path.join(root, f"gcs-{host}-{port}")


def state_of(session_dir: str) -> State:
    """Whether the session's node is alive, and whether it is local. `clean_session` removes the token before the lock,
    so a folder with a token and no lock is not known to be dead."""
    has_token = os.path.lexists(os.path.join(session_dir, "token"))
    return dir_lock.state_of(session_dir) or (State.ELSEWHERE if has_token else State.OVER)


def create_session(root: str) -> str:
    """Creates this process's session folder with its subfolders; returns its path. The session lives as long as the
    process.

    Raises SessionError if the root is another user's, is not a directory, or is too long for sockets below it.
    """
    root = checked_root(root)
    name = f"{_PREFIX}{time.strftime('%Y%m%d-%H%M%S')}_{os.getpid()}"
    _check_length(os.path.join(root, name))
    try:
        path = dir_lock.make(root, name)
        _check_length(path)
        for sub in ("sockets", "logs", "gcs"):
            os.mkdir(os.path.join(path, sub), 0o700)
    except OSError as error:
        raise SessionError(f"cannot create the session folder {name} in {root}: {error.strerror}") from error
    return path


def has_room_for_sockets(root: str) -> bool:
    """Whether the root is short enough for the session of any process."""
    return _fits(os.path.join(root, f"{_PREFIX}YYYYmmdd-HHMMSS_{_pid_max()}"))


def _pid_max() -> str:
    try:
        with open("/proc/sys/kernel/pid_max") as file:
            return file.read().strip()
    except OSError:
        return "4194304"


def _fits(session_dir: str) -> bool:
    return len(os.fsencode(session_dir)) + len(_LONGEST_SOCKET) <= SOCKET_PATH_BYTES_MAX


def _check_length(session_dir: str) -> None:
    if not _fits(session_dir):
        raise SessionError(
            f"the session root {os.path.dirname(session_dir)!r} is too long: the path of a socket in it would exceed "
            f"{SOCKET_PATH_BYTES_MAX} bytes; choose a shorter one"
        )


def checked_root(root: str) -> str:
    """Creates the root if missing, and returns its absolute path. Raises SessionError like `create_session`."""
    if not is_text(root):
        raise SessionError(f"the session root {root!r} is not valid UTF-8, which addresses require: choose another one")
    try:
        os.makedirs(root, mode=0o700, exist_ok=True)
        status = os.stat(root)
    except OSError as error:
        raise SessionError(f"cannot use the session root {root!r}: {error.strerror}") from error
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.getuid():
        raise SessionError(f"the session root {root!r} belongs to another user: choose another one")
    if status.st_mode & 0o022:
        raise SessionError(f"others may write to the session root {root!r}: chmod 700 it, or choose another one")
    return os.path.abspath(root)


def write_token(session_dir: str, token: bytes) -> None:
    """Writes the cluster token (hex, mode 0600)."""
    replace_file(os.path.join(session_dir, "token"), token.hex().encode(), mode=0o600)


def write_node_json(session_dir: str, node: dict[str, Any]) -> None:
    """Announces the node: from now on `find_sessions` finds it."""
    replace_file(os.path.join(session_dir, "node.json"), json.dumps(node).encode())


def read_session(session_dir: str, state: State = State.HERE) -> dict[str, Any] | None:
    """The session's `node.json` plus `session_dir` and `token` (hex); None unless it is in that state. Only sessions in
    state HERE can be used."""
    try:
        with open(os.path.join(session_dir, "node.json"), encoding="utf-8") as file:
            node = json.load(file)
        with open(os.path.join(session_dir, "token"), encoding="ascii") as file:
            token = file.read().strip()
    except OSError, ValueError:
        return None
    if not isinstance(node, dict) or state_of(session_dir) is not state:
        return None
    return {**node, "session_dir": session_dir, "token": token}


def find_sessions(root: str, state: State = State.HERE) -> list[dict[str, Any]]:
    """All sessions in that state under the root, newest first, as `read_session` gives them. Nodes that an autoscaler
    launched come last: a driver would keep such a node from being removed, or end with it."""
    found = [session for path in folders(root) if (session := read_session(path, state)) is not None]
    found.sort(key=lambda session: (not session.get("launched"), float(session.get("started", 0))), reverse=True)
    return found


def mark_whole_cluster(root: str, address: str) -> None:
    """Makes the address stand for its whole cluster under this root, even if it is that of a single head."""
    with open(os.path.join(root, _WHOLE_CLUSTER), "w", encoding="utf-8") as file:
        file.write(address)


def whole_cluster_address(root: str) -> str:
    """What `mark_whole_cluster` was given, or ''."""
    try:
        with open(os.path.join(root, _WHOLE_CLUSTER), encoding="utf-8") as file:
            return file.read()
    except OSError, ValueError:
        return ""


def send_signal(session: dict[str, Any], signum: int) -> Callable[[], bool]:
    """Signals the node of a session from `read_session`, and never another process. Returns a function that tells
    whether the node has exited. Raises ProcessLookupError if it already had."""
    pid: int = session["pid"]
    ticks = dir_lock.start_ticks(pid)
    # If it is HERE, it has had this pid throughout.
    if not dir_lock.signal_if(pid, signum, lambda: state_of(session["session_dir"]) is State.HERE):
        raise ProcessLookupError(f"process {pid} is no longer the node")
    return lambda: dir_lock.has_exited(pid, ticks)


def clean_session(session_dir: str) -> None:
    """Removes everything but the logs. Never raises."""
    for name in ("node.json", "node.json.new", "tokens.1", "tokens.1.new", "token.new", "token", dir_lock.HOLDER):
        _try_to(os.unlink, os.path.join(session_dir, name))
    for name in ("sockets", "gcs", "environments"):
        remove_tree(os.path.join(session_dir, name))
    spill = os.path.join(session_dir, "spill")
    if not os.path.islink(spill):
        remove_tree(spill)
    elif os.path.isdir(spill):  # else the target is in the node's container, whose next node cleans it up
        target = os.readlink(spill)
        if os.path.basename(target).startswith(_SPILL_PREFIX):
            remove_tree(target)
        _try_to(os.unlink, spill)


def spill_elsewhere(session_dir: str, parent: str) -> None:
    """Redirects this session's spill files to another directory, such as on a larger disk.

    They are still removed with the session, whose `spill` links there. Raises SessionError.
    """
    target = os.path.join(os.path.abspath(parent), f"{_SPILL_PREFIX}{os.urandom(8).hex()}")
    try:
        os.symlink(target, os.path.join(session_dir, "spill"))  # first, so that cleanup can always find it
        os.mkdir(target, 0o700)
    except OSError as error:
        raise SessionError(f"cannot spill objects to {parent!r} (FTRAY_SPILL_DIRECTORY): {error.strerror}") from error
    dir_lock.spare(target)


def clean_ended_sessions(root: str) -> list[str]:
    """Cleans the sessions whose nodes have ended, and returns them. A killed node leaves its token behind."""
    dead = [path for path in folders(root) if state_of(path) is State.OVER]
    for path in dead:
        clean_session(path)
    return dead


def clean_dead_sessions(root: str, kept: int, bytes_max: float = float("inf")) -> None:
    """Cleans dead sessions, and removes the folders of all but the newest `kept`. Those after the first also go once
    their logs total more than `bytes_max`. The root must have been checked."""
    dead = clean_ended_sessions(root)
    logs = (list_files(os.path.join(path, "logs")) for path in dead[:kept])
    totals = itertools.accumulate(sum(row["size_bytes"] for row in rows) for rows in logs)
    kept = min(kept, max(1, sum(total <= bytes_max for total in totals)))
    unmade = [path for path in folders(root, dir_lock.NEW) if dir_lock.is_silent(path, root)]
    for path in (*dead[kept:], *unmade):
        remove_tree(path)


def folders(root: str, prefix: str = _PREFIX) -> list[str]:
    """Session folders under the root, newest first by name; none if another user owns the default root in `/tmp`."""
    try:
        if root == default_root() and os.stat(root).st_uid != _user_id():
            return []
        names = [entry.name for entry in os.scandir(root) if entry.name.startswith(prefix) and entry.is_dir()]
    except OSError:
        return []
    return [os.path.join(root, name) for name in sorted(names, reverse=True)]


def _try_to(remove: Callable[[str], None], path: str) -> None:
    with suppress(OSError):
        remove(path)


def remove_tree(path: str) -> None:
    """Removes as much of a folder tree as possible. Never raises.

    Not `shutil.rmtree`, which is slow to import, and needs a descriptor for each level of nesting.
    """
    if os.path.islink(path):
        _try_to(os.unlink, path)
        return
    for folder, inner, names in os.walk(path, topdown=False):
        for name in (*names, *inner):  # `inner` includes the links to folders.
            _try_to(os.unlink, os.path.join(folder, name))
        for name in inner:
            _try_to(os.rmdir, os.path.join(folder, name))
    _try_to(os.rmdir, path)
