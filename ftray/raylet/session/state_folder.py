"""The user's state folder, which keeps what must survive a reboot: heads' state, backups, and `ftray up`'s records.

Role: shell. The record of a cluster on SSH hosts has the cluster's name, which cannot contain an underscore. So all
other entries have one.

Rule: several machines may share the folder, as a home on NFS. What belongs to one machine is below its host name.
"""

from __future__ import annotations

import hashlib
import os
import socket
from pathlib import Path

from ftray.raylet.session.folders import default_root


def state_folder() -> Path:
    return Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"), "ftray").absolute()


def heads_folder(session_root: str) -> Path:
    """The parent of the directories of this machine's heads. Each session root stands for a machine of its own."""
    name = socket.gethostname()
    if (root := os.path.abspath(session_root)) != default_root():
        name += f"-{hashlib.sha256(os.fsencode(root)).hexdigest()[:8]}"
    return state_folder() / "head_states" / name


def backups_folder() -> Path:
    return state_folder() / "cluster_backups"


def make_private(folder: Path) -> None:
    """Creates a folder and its missing parents, each with mode 0700. Raises OSError."""
    if not folder.parent.exists():
        make_private(folder.parent)
    folder.mkdir(0o700, exist_ok=True)
