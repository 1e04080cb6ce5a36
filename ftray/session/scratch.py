"""Scratch folders that end with their program, such as for a test cluster's sessions and GCS state.

Role: shell. They are in this user's session root. Like sessions, those of dead programs are removed by the next node or
program that starts.

Rejected: the standard library's temporary folders (a killed process leaves them for ever).
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

from ftray.session import dir_lock, folders
from ftray.session.dir_lock import State

_PREFIX = "program_"


def make() -> str:
    """Creates a folder for this program, usable as a session root; returns its path. Raises SessionError."""
    root = folders.checked_root(folders.default_root())
    sweep()
    try:
        return dir_lock.make(root, f"{_PREFIX}{os.getpid()}")
    except OSError as error:
        raise folders.SessionError(f"cannot create a folder in {root}: {error.strerror}") from error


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


def sweep() -> None:
    """Removes the folders of dead programs. Never raises."""
    for path in folders.folders(folders.default_root(), _PREFIX):
        over = dir_lock.state_of(path) in (State.OVER, None)  # no holder: its removal has begun
        sessions = folders.folders(path)
        if over and all(folders.state_of(each) is State.OVER for each in sessions):
            for each in sessions:
                folders.clean_session(each)  # which may have spilled objects elsewhere
            folders.remove_tree(path)
