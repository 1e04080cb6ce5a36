"""Scratch folders that end with their program, such as for a test cluster's sessions and GCS state.

Role: shell. They are in FTRAY_SESSION_ROOT, or else this user's default root. Like sessions, those of dead programs are
removed by the next node or program that starts.

Rejected: the standard library's temporary folders (a killed process leaves them for ever).
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
from collections.abc import Iterator

from ftray.raylet.session import dir_lock, folders
from ftray.raylet.session.dir_lock import State

JOB_FILES = "job-files"
_PREFIX = "program_"
_LASTING_TMP = "/var/tmp"
_suffixes = itertools.cycle(["", *(f".{number}" for number in range(1, 100))])
"""A name is not reused at once, since the `sweep` of another program may still be removing the former folder."""


def make() -> str:
    """Creates a folder for this program, usable as a session root; returns its path. Raises SessionError."""
    name = f"{_PREFIX}{os.getpid()}"
    root = _named_root()
    if not folders.has_room_for_sockets(os.path.join(root, f"{name}.99")):
        logging.getLogger("ftray").warning(
            "FTRAY_SESSION_ROOT is ignored, and %s is used instead: %r is too long for the sockets of a cluster that a "
            "program starts. Choose a shorter one",
            folders.default_root(),
            root,
        )
        root = folders.default_root()
    root = folders.checked_root(root)
    sweep()
    try:
        return dir_lock.make(root, name + next(_suffixes))
    except OSError as error:
        raise folders.SessionError(f"cannot create a folder in {root}: {error.strerror}") from error


def _named_root() -> str:
    """Scratch folders do not nest: a program that was pointed at one makes its own beside it."""
    return _outside_scratch(os.environ.get("FTRAY_SESSION_ROOT") or folders.default_root())


def _outside_scratch(root: str) -> str:
    root = os.path.abspath(root)
    parent, name = os.path.split(root)
    return parent if name.startswith(_PREFIX) and dir_lock.state_of(root) is not None else root


def job_files_root(session_root: str) -> str:
    """Where the nodes of a session root keep jobs' files. These must outlive a scratch folder, and a reboot, which may
    empty `/tmp`. In a container with a read-only root, `/var/tmp` is not writable."""
    root = _outside_scratch(session_root)
    if root == folders.default_root() and os.access(_LASTING_TMP, os.W_OK):
        root = os.path.join(_LASTING_TMP, os.path.basename(root))
    return os.path.join(root, JOB_FILES)


def remove(made: str) -> None:
    """Removes a folder that `make` created. Never raises."""
    folders.remove_tree(made)
    dir_lock.release(made)


@contextlib.contextmanager
def folder() -> Iterator[str]:
    """A scratch folder for a `with` block."""
    made = make()
    try:
        yield made
    finally:
        remove(made)


def existing() -> list[str]:
    """The scratch folders of this user's programs, alive or dead."""
    named = _named_root()
    paths = folders.folders(folders.default_root(), _PREFIX)
    if named != folders.default_root():  # It may have the user's own folders too.
        paths += [path for path in folders.folders(named, _PREFIX) if dir_lock.state_of(path) is not None]
    return paths


def sweep() -> None:
    """Removes the folders of dead programs. Never raises."""
    for path in existing():
        over = dir_lock.state_of(path) in (State.OVER, None)  # no holder: its removal has begun
        sessions = folders.folders(path)
        if over and all(folders.state_of(each) is State.OVER for each in sessions):
            for each in sessions:
                folders.clean_session(each)  # which may have spilled objects elsewhere
            folders.remove_tree(path)
