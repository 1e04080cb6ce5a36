"""The backups that commands keep of what they destroy, in the user's state folder.

Role: shell. Nothing ever deletes or replaces them.
"""

from __future__ import annotations

import os
import shlex
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from ftray import VERSION
from ftray.cli.output import tell
from ftray.gcs.state.errors import BackupError
from ftray.raylet.session.state_folder import backups_folder, make_private


def new_backup_path(name: str) -> str:
    """An unused path in a private folder. Raises OSError."""
    make_private(backups_folder())
    return str(backups_folder() / f"{name}-{time.strftime('%Y%m%d-%H%M%S')}-{os.urandom(2).hex()}.backup")


def back_up_stopped(name: str, directories: Sequence[Path]) -> dict[str, Any]:
    """Works like `back_up_directories`, for `ftray down`. Raises BackupError."""
    from ftray.cli.backup_of_stopped import back_up_directories  # The Raft library is slow to import.

    if not any(map(Path.exists, directories)):
        return {"file": "", "warnings": []}
    try:
        return back_up_directories(directories, new_backup_path(name), VERSION)
    except (BackupError, OSError) as error:
        raise BackupError(
            f"the heads are stopped, and keep their state, because it cannot be backed up: {error}. Fix the cause, or "
            "delete their journals to give the state up; then run `ftray down` again"
        ) from None


def show_backup(path: str, remedy: str) -> None:
    if path:
        tell(f"A backup of the former state is in {click.format_filename(path)}.")
        tell(f"  {remedy}: ftray heads restore {shlex.quote(click.format_filename(path))}")
