"""Makes a `Witness` of a folder on the driver's machine, and checks it on a node.

Role: shell. It only reads modification times, which may block on a network file system.

Rejected: writing a marker into the folder (it may be read-only, and is the user's); comparing all contents (a log file
that grows would make a shared folder look like another one).
"""

from __future__ import annotations

import os
from collections.abc import Mapping

from ftray.raylet.runtime_envs.project_description import Witness


def witness_of(times_ns: Mapping[str, int]) -> Witness:
    """`times_ns` has the modification time of at least one path. The anchor is the oldest source file, if any."""
    anchor = min(times_ns, key=lambda path: (not path.endswith((".py", ".toml", ".cfg")), times_ns[path]))
    newest = max(times_ns, key=times_ns.__getitem__)
    return Witness(anchor, times_ns[anchor], newest, times_ns[newest])


def is_here(witness: Witness) -> bool:
    """Whether this machine has the witnessed folder, as it was then or with later changes."""
    try:
        if os.stat(witness.anchor).st_mtime_ns != witness.anchor_ns:
            return False
        # Deleting a file changes the time of its folder.
        newest = witness.newest if os.path.exists(witness.newest) else os.path.dirname(witness.newest)
        return os.stat(newest).st_mtime_ns >= witness.newest_ns
    except (OSError, ValueError):
        return False
